"""The noise and loss-landscape probes reproduce known values."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.core.randomness import rng
from offbeat.workers.probes import PROBES
from offbeat.workers.probes.dropout import way
from offbeat.workers.probes.landscape import between, hill
from offbeat.workers.tasks import Quadratic, logistic, mlp, quadratic


def run_probe(text, task, x, models=None):
    return PROBES.parse(text).measure(task, x, x[None] if models is None else models)


class HeavyTails(Quadratic):
    """Student-t noise, whose tail index is its degrees of freedom."""

    def gradient(self, x, worker, draw):
        losses, g = super().gradient(x, worker, draw)
        jobs = zip(worker.tolist(), draw.tolist(), strict=True)
        return losses, g + [rng(0, "t", i, t).standard_t(1.5, self.dim) for i, t in jobs]


def test_the_noise_probe_measures_variance_and_tail_index():
    x = np.zeros(400)
    found = run_probe("noise-scale", quadratic(400, workers=3, noise=0.5), x)
    assert found["noise"] == pytest.approx(0.5, rel=0.02)
    assert found["tail"] > 4
    heavy = run_probe("noise-scale(top=0.01)", HeavyTails(np.zeros((3, 400))), x)
    assert heavy["tail"] == pytest.approx(1.5, abs=0.3)


@pytest.mark.wide
def test_the_bias_probe_measures_what_a_compressor_keeps():
    """Top-K aligns by the share of the square that it keeps, unbiased ones by 1."""
    task = quadratic(10, workers=1, condition=30, seed=3)
    x = np.zeros(10)
    g = np.sort(task.full(x[None], np.array([0]))[1][0] ** 2)
    kept = g[-2:].sum() / g.sum()
    assert run_probe("biased(topk(2))", task, x) == pytest.approx({"aligned": kept, "grown": kept})
    found = run_probe("biased('randk(5, unbiased=true)', draws=2000)", task, x)
    assert found == pytest.approx({"aligned": 1, "grown": 2}, rel=0.05)


def test_sharpness_is_the_curvature_along_the_gradient():
    h = np.array([1.0, 10.0])
    task = Quadratic(np.zeros((2, 2)), h)
    for x, expected in (([1.0, 0], 1), ([0, 1.0], 10), ([1.0, 1.0], 1001 / 101)):
        found = run_probe("sharpness", task, np.array(x))
        assert found["sharpness"] == pytest.approx(expected)


def test_alpha_beta_probe_on_parabolas(tmp_path):
    """With a common minimum the inner product is 2 f_i: beta is alpha - 2 above that, else 0."""
    task = Quadratic(np.zeros((3, 4)), np.geomspace(0.1, 1, 4))
    x = np.ones(4)
    np.save(tmp_path / "end.npy", np.zeros(4))
    for alpha, beta in ((1.0, 0), (2.0, 0), (2.7, 0.7)):
        found = run_probe(f"alpha-beta('{tmp_path}/end.npy', {alpha})", task, x)
        assert found["beta"] == pytest.approx(beta, abs=1e-12)
    with pytest.raises(ConfigError, match=r"end has the shape \[4\], the model \[1\]"):
        run_probe(f"alpha-beta('{tmp_path}/end.npy')", task, np.ones(1))
    with pytest.raises(ConfigError, match=r"no file .*; numpy.save\(path, result.x\) makes one"):
        offbeat.run("quadratic", "pure", evaluate={"probe": ["alpha-beta('nowhere.npy')"]})


def train(task, seed, steps=150):
    options = {"stop": {"steps": steps}, "seed": seed, "progress": False}
    return offbeat.run(task, "minibatch(lr=0.5)", task.workers, **options).x


@pytest.mark.wide
def test_wide_networks_are_dropout_stable_and_connected():
    """1.7 with 8 neurons, 0.04 with 256; a way through halves is nowhere above its corners."""
    lost = []
    for width in (8, 256):
        task = mlp("iris", workers=3, hidden=[width], dtype="float64")
        a = train(task, 1)
        b = train(task, 2)
        lost.append(run_probe("dropout-stability", task, a)["dropout"])
        corners = way(task, a, b)
        ends = [task.evaluate(x)["loss"] for x in corners]
        for at in range(len(corners) - 1):
            line = between(task, corners[at], corners[at + 1], 5)
            assert line.max() <= max(ends[at : at + 2]) + 1e-12
        np.testing.assert_array_equal(corners[-1], b)
    assert lost[1] < 0.2 * lost[0]


def test_barrier_is_zero_for_convex_losses_and_positive_for_networks():
    convex = logistic("iris", workers=3)
    deep = mlp("iris", workers=3, hidden=[8])
    found = [hill(between(t, train(t, 1), train(t, 2), 9)) for t in (convex, deep)]
    assert found[0] < 1e-6
    assert found[1] > 0.05
    run = {"topology": "ring", "stop": {"steps": 50}, "evaluate": {"probe": ["barrier"]}}
    assert abs(offbeat.run(deep, "dsgd(lr=0.1)", 3, **run).final["barrier"]) < 0.01
    with pytest.raises(ConfigError, match=r"one model only\. Use this probe with gossip"):
        offbeat.run(deep, "pure", 3, evaluate={"probe": ["barrier"]})
