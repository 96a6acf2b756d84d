"""ADIANA and 5GCS: against numpy, their invariants, their rounds."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.server import adiana, fivegcs
from offbeat.core.randomness import rng
from offbeat.workers.tasks import quadratic

RAND = "randk(4, unbiased=true)"


def qa(n, d, condition):
    return quadratic(d, workers=n, condition=condition, spread=5, axes=3)


def rounds(task, method, most, target=1e-8, every=10):
    stop = {"steps": most, "distance2": target * float(task.optimum @ task.optimum)}
    result = offbeat.run(task, method, task.workers, stop=stop, evaluate={"steps": every})
    return None if result.reason == "steps" else result.final["step"]


@pytest.mark.wide
@pytest.mark.parametrize(("condition", "known"), [(100, 205), (1000, 638), (10_000, 2080)])
def test_uncompressed_adiana_is_accelerated(condition, known):
    method = adiana(1.0, 1 / condition, compressor="identity", constants="first", boost=1.0)
    found = rounds(qa(10, 40, condition), method, 2 * known)
    assert known / 1.2 < found < known * 1.2


@pytest.mark.parametrize("constants", ["first", "refined"])
def test_adiana_by_hand(constants):
    task, n, d, steps = qa(6, 8, 20), 6, 8, 25
    method = adiana(1.0, 0.05, compressor=RAND, constants=constants, boost=10.0)
    ours = offbeat.run(task, method, n, stop={"steps": steps})
    method._set_constants(n, d)
    y, h, common, c = np.zeros(d), np.zeros((n, d)), np.zeros(d), COMPRESSORS.parse(RAND)
    z, w = y, y
    for k in range(steps):
        x = method.th1 * z + method.th2 * w + (1 - method.th1 - method.th2) * y
        at = np.arange(n), np.full(n, k)
        found = [task.gradient(np.tile(p, (n, 1)), *at)[1] for p in (x, w)]
        m, q = np.zeros((n, d)), np.zeros((n, d))
        for i in range(n):
            drawn = rng(0, "compress update", i, k)
            m[i], q[i] = (c.compress(g[i] - h[i], drawn).dense() for g in found)
        new = x - method.eta * (common + m.mean(axis=0))
        h, common = h + method.a * q, common + method.a * q.mean(axis=0)
        z = method.b * z + (1 - method.b) * x + method.gamma / method.eta * (new - x)
        if rng(0, "anchor", 0, k).random() < method.p:
            w = y if constants == "first" else new
        y = new
    np.testing.assert_allclose(ours.x, y, rtol=1e-9)
    np.testing.assert_allclose(common, h.mean(axis=0), atol=1e-12)


@pytest.mark.parametrize("method", [adiana, fivegcs])
def test_both_refuse_what_is_biased_or_no_curvature(method):
    with pytest.raises(ConfigError, match=r"topk.* is biased"):
        offbeat.run(qa(4, 8, 10), method(compressor="topk(2)"), 4, stop={"steps": 3})
    with pytest.raises(ConfigError, match=r"mu = 2\.0 must not exceed smooth = 1\.0"):
        method(1.0, 2.0)
    quoted = method(compressor="""blocks("randk(0.5, unbiased=true)", 4)""")
    assert offbeat.run(qa(4, 8, 10), quoted, 4, stop={"steps": 3}).reason == "steps"


@pytest.mark.wide
def test_a_hundred_workers_need_a_quarter_of_the_floats():
    """At kappa = 30; two messages a round, of 40 numbers each, or of 4."""
    task = qa(100, 40, 30)
    whole = rounds(task, adiana(1.0, 1 / 30, compressor="identity"), 100, 1e-4, every=5)
    few = rounds(task, adiana(1.0, 1 / 30, compressor=RAND, boost=300.0), 200, 1e-4, every=5)
    assert few * 8 < whole * 80 / 4


@pytest.mark.soak
def test_with_many_workers_compression_saves_in_total():
    """Floats a worker at kappa = 1,000: uncompressed acceleration 51,000, and a quarter of that."""
    bold = adiana(1.0, 1e-3, compressor=RAND, boost=200.0)
    assert rounds(qa(100, 40, 1000), bold, 1600, every=50) * 8 < 51_000 / 4
    few = rounds(qa(10, 40, 1000), adiana(1.0, 1e-3, compressor=RAND), 8000, every=50)
    assert 24_000 / 1.5 < few * 8 < 24_000 * 1.5


@pytest.mark.wide
@pytest.mark.each(3)
@pytest.mark.parametrize("condition", [20, 100, pytest.param(1000, marks=pytest.mark.soak)])
def test_5gcs_takes_the_rounds_that_are_known(condition):
    """1564 at kappa = 1,000, and as the root of it."""
    known = 1564 * (condition / 1000) ** 0.5
    found = rounds(qa(20, 20, condition), fivegcs(1.0, 1 / condition), 2500, 1e-10)
    assert known / 1.2 < found < known * 1.2


@pytest.mark.wide
def test_a_better_solved_subproblem_takes_as_many_rounds():
    class Thorough(type(fivegcs())):
        def begin(self, server):
            super().begin(server)
            self.steps *= 3

    task, method = qa(20, 20, 20), fivegcs(1.0, 0.05)
    usual = rounds(task, method, 500)
    method.__class__ = Thorough
    assert rounds(task, method, 500) == pytest.approx(usual, rel=0.05)


@pytest.mark.soak
def test_compressed_5gcs_sends_half():
    """31,280 floats a worker, and 14,682 two at a time, were known at kappa = 1,000."""
    sent = [
        k * rounds(qa(20, 20, 100), fivegcs(1.0, 0.01, compressor=compressor), 4000, 1e-10)
        for k, compressor in ((20, "identity"), (2, "randk(2, unbiased=true)"))
    ]
    assert sent[1] / sent[0] == pytest.approx(14_682 / 31_280, rel=0.1)


@pytest.mark.parametrize("method", [adiana, fivegcs])
def test_runs_of_other_seeds_draw_other_messages(method):
    made, task = method(1.0, 0.1, compressor=RAND), qa(4, 8, 10)
    ends = [offbeat.run(task, made, 4, stop={"steps": 1}, seed=seed).x for seed in (1, 1, 2)]
    np.testing.assert_array_equal(ends[0], ends[1])
    assert np.abs(ends[0] - ends[2]).max() > 1e-3


def test_5gcs_by_hand():
    task, n, d = qa(6, 8, 20), 6, 8
    ours = offbeat.run(task, fivegcs(1.0, 0.05, compressor=RAND), n, stop={"steps": 25})
    c, mu, omega = COMPRESSORS.parse(RAND), 0.05, 1.0
    tau = 8 / 3 * np.sqrt(mu * (omega + 1) / (n * n * (1 + omega / n)))
    gamma = 1 / (2 * tau * n * (1 + omega / n))
    steps = int(np.ceil((0.75 * np.sqrt(20) + 2) * np.log(80)))
    x, u = np.zeros(d), np.zeros((n, d))
    for k in range(25):
        xh = (x - gamma * u.sum(axis=0)) / (1 + gamma * mu)
        y = np.tile(xh, (n, 1))
        for last in [False] * (steps - 1) + [True]:
            slope = (task.gradient(y, np.arange(n), np.zeros(n, int))[1] - mu * y) / n
            if not last:
                y = y - (slope + tau * (y - xh) - u) / ((1 - mu) / n + tau)
        draws = [rng(0, "compress update", i, k * steps) for i in range(n)]
        q = np.array([c.compress(v, g).dense() for v, g in zip(slope - u, draws, strict=True)])
        u = u + q / (1 + omega)
        x = xh - gamma * q.sum(axis=0)
    np.testing.assert_allclose(ours.x, x, rtol=1e-9)


@pytest.mark.wide
@pytest.mark.parametrize("options", [{"cohort": 3}, {"chances": [0.2, 0.5] * 4}])
def test_the_sum_of_duals_is_the_servers(options, monkeypatch):
    from offbeat.runtime.server.scheduler import JobScheduler

    apart, arrived = [], JobScheduler._commit

    def seen(ledger, job):
        arrived(ledger, job)
        ledger.watched = ledger.store.rows["own"].sum(axis=0)

    monkeypatch.setattr(JobScheduler, "_commit", seen)

    class Watching(type(fivegcs())):
        def close(self, server, got):
            super().close(server, got)
            apart.append(np.abs(self.v - server._workers.watched).max())

    made = fivegcs(1.0, 0.1, compressor="randk(5, unbiased=true)", **options)
    made.__class__ = Watching
    spans = [offbeat.Outage(worker=2, from_s=90.0, to_s=300.0)]
    fleet = offbeat.Fleet(workers=8, speeds="1..3", outages=spans, on_outage="lose")
    result = offbeat.run(qa(8, 10, 10), made, fleet, stop={"steps": 600})
    assert max(apart) < 1e-10
    assert result.final["distance2"] < 1e-12 * result.metrics[0]["distance2"]
