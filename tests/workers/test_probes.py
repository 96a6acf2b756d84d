"""Probes add metrics to evaluations without changing the run."""

import numpy as np
import pytest
import torch
from scipy.special import ndtr

import offbeat
from offbeat.workers.probes import PROBES, certify
from offbeat.workers.probes.certified import radius
from offbeat.workers.tasks import Quadratic, TorchTask, logistic

PROBE_FILE = """
class Farthest:
    def __init__(self, power: int = 1):
        self.power = power

    def measure(self, task, x, models):
        return {"farthest": float((abs(models - x) ** self.power).max()), "models": len(models)}
"""


@pytest.mark.parametrize("gossip", [False, True])
def test_a_custom_probe_adds_metrics_and_resumes(gossip, tmp_path):
    (tmp_path / "own.py").write_text(PROBE_FILE)
    method = {"algorithm": "dsgd(lr=0.1)", "topology": "ring"} if gossip else {"algorithm": "pure"}
    options = {"task": "quadratic(5)", "fleet": "6 1..3", "stop": {"steps": 200}, **method}
    plain = offbeat.run(**options)
    probe = [f"{tmp_path}/own.py:Farthest(power=2)"]
    seen = offbeat.run(**options, evaluate={"probe": probe}, folder=tmp_path / "r")
    np.testing.assert_array_equal(plain.x, seen.x)
    assert len(seen.metrics) == len(plain.metrics) > 100  # as many evaluations as without the probe
    assert seen.final["models"] == (6 if gossip else 1)
    assert (seen.final["farthest"] > 0) == gossip
    again = offbeat.resume(tmp_path / "r", overrides=["stop.steps=210"])
    assert again.final["models"] == seen.final["models"]


def test_an_unknown_probe_is_refused():
    with pytest.raises(offbeat.ConfigError, match='unknown probe "hessian"'):
        offbeat.run("quadratic", "pure", evaluate={"probe": ["hessian"]})


# -- Certified accuracy ----------------------------------------------------------------------------


def test_the_certified_radius_is_just_below_the_distance_to_a_plane():
    """The probability that Gaussian noise crosses the plane is known in closed form."""
    right = round(1e5 * ndtr(1.607 / 0.5))
    assert 1.607 * 0.95 < radius(np.array([right]), 10**5, 0.5, 1e-3)[0] < 1.607


def linear():
    """Return a linear task, its model, and each sample's signed distance to the boundary."""
    task = logistic("breast_cancer", workers=3, batch="full", dtype="float64")
    x = offbeat.run(task, "local-sgd(lr=1.0)", 3, stop={"steps": 20}).x
    return task, x, -(task.shards.features @ x) / np.linalg.norm(x)


def test_certified_radii_of_a_linear_model_are_valid():
    task, x, distances = linear()
    radii = certify(1.0, draws=400).radii(task, x, None)
    assert (radii <= np.maximum(distances, 0)).mean() > 0.998  # each with a risk of 0.001
    near = (distances > 0.7) & (distances < 1.5)
    assert 0.7 < (radii[near] / distances[near]).mean() < 1
    mine = task.shards.draws.share(1)
    np.testing.assert_array_equal(task.correct_predictions(x, 1), distances[mine] > 0)


def test_each_workers_model_is_certified_on_its_own_samples():
    task, x, _ = linear()
    probe = certify(1.0, draws=100)
    models = np.stack([x, x, -x])
    facts = probe.measure(task, x, models)
    first, last = (probe.radii(task, *job) > 0 for job in ((x, None), (-x, 2)))
    whole = np.concatenate([probe.radii(task, x, 0) > 0, probe.radii(task, x, 1) > 0, last])
    assert facts["certified"] == whole.mean() < first.mean()
    # Mixing gives 0.2 x, which classifies like x.
    half = certify(1.0, draws=100, mix=0.6).measure(task, x, models)
    assert half["certified"] > facts["certified"]
    common = certify(1.0, draws=100, mix=1.0, radius=1.5).measure(task, x, models)
    assert 0 < common["certified"] < half["certified"]


def test_certify_refuses_unsuitable_tasks():
    with pytest.raises(offbeat.ConfigError, match="certify: the task is not a classifier"):
        offbeat.run("quadratic", "pure", evaluate={"probe": ["certify"]})
    task = logistic("breast_cancer", workers=2, intercept=True)
    with pytest.raises(offbeat.ConfigError, match="no intercept"):
        offbeat.run(task, "pure", evaluate={"probe": ["certify"]})


@pytest.mark.wide
def test_torch_modules_can_be_certified():
    module = torch.nn.Linear(2, 2, bias=False)
    with torch.no_grad():
        module.weight.copy_(torch.tensor([[1.0, 0.0], [-1.0, 0.0]]))  # the plane a_0 = 0
    inputs = torch.tensor([[1.0, 0.0], [0.2, 5.0], [-1.0, 0.0], [3.0, 1.0]])
    data = torch.utils.data.TensorDataset(inputs, torch.tensor([0, 0, 0, 0]))
    task = TorchTask(module, torch.nn.functional.cross_entropy, data, workers=1)
    radii = certify(1.0, draws=1000).radii(task, task.initial(0), None)[
        np.argsort(task.data_division.order)
    ]
    assert radii[2] == 0
    assert 0.8 < radii[0] < 1
    assert radii[1] < 0.2
    assert radii[3] > 2


def test_sharpness_along_an_optimisers_update():
    """Without noise Adam's update is the sign of the gradient."""
    curvature = np.array([100.0, 1.0, 1.0, 1.0])
    task = Quadratic(np.zeros((2, 4)), curvature)
    x = np.ones(4)
    along_gradient = PROBES.parse("sharpness").measure(task, x, x[None])["sharpness"]
    along_adam = PROBES.parse("sharpness(adamw)").measure(task, x, x[None])["sharpness"]
    assert along_gradient == pytest.approx((curvature**3).sum() / (curvature**2).sum())
    assert along_adam == pytest.approx(curvature.mean())
