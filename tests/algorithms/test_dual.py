"""ADIANA and 5GCS: NumPy references, invariants and round counts."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.server import adiana, fivegcs
from offbeat.core.randomness import rng
from offbeat.workers.tasks import quadratic

RANDK = "randk(4, unbiased=true)"


def make_quadratic(n, d, condition):
    return quadratic(d, workers=n, condition=condition, spread=5, axes=3)


def count_rounds(task, method, max_rounds, target=1e-8, every=10):
    stop = {"steps": max_rounds, "distance2": target * float(task.optimum @ task.optimum)}
    result = offbeat.run(task, method, task.workers, stop=stop, evaluate={"steps": every})
    return None if result.reason == "steps" else result.final["step"]


@pytest.mark.wide
@pytest.mark.parametrize(("condition", "expected"), [(100, 205), (1000, 638), (10_000, 2080)])
def test_uncompressed_adiana_is_accelerated(condition, expected):
    method = adiana(1.0, 1 / condition, compressor="identity", constants="first", boost=1.0)
    found = count_rounds(make_quadratic(10, 40, condition), method, 2 * expected)
    assert expected / 1.2 < found < expected * 1.2


@pytest.mark.parametrize("constants", ["first", "refined"])
def test_adiana_matches_a_numpy_loop(constants):
    task = make_quadratic(6, 8, 20)
    n = 6
    d = 8
    steps = 25
    method = adiana(1.0, 0.05, compressor=RANDK, constants=constants, boost=10.0)
    ours = offbeat.run(task, method, n, stop={"steps": steps})
    method._set_constants(n, d)
    y = np.zeros(d)
    h = np.zeros((n, d))
    common = np.zeros(d)
    c = COMPRESSORS.parse(RANDK)
    z = y
    w = y
    for k in range(steps):
        x = method.th1 * z + method.th2 * w + (1 - method.th1 - method.th2) * y
        at = np.arange(n), np.full(n, k)
        found = [task.gradient(np.tile(p, (n, 1)), *at)[1] for p in (x, w)]
        m = np.zeros((n, d))
        q = np.zeros((n, d))
        for i in range(n):
            drawn = rng(0, "compress update", i, k)
            m[i], q[i] = (c.compress(g[i] - h[i], drawn).dense() for g in found)
        new = x - method.eta * (common + m.mean(axis=0))
        h = h + method.a * q
        common = common + method.a * q.mean(axis=0)
        z = method.b * z + (1 - method.b) * x + method.gamma / method.eta * (new - x)
        if rng(0, "anchor", 0, k).random() < method.p:
            w = y if constants == "first" else new
        y = new
    np.testing.assert_allclose(ours.x, y, rtol=1e-9)
    np.testing.assert_allclose(common, h.mean(axis=0), atol=1e-12)


@pytest.mark.parametrize("method", [adiana, fivegcs])
def test_biased_compressors_and_invalid_curvatures_are_refused(method):
    with pytest.raises(ConfigError, match=r"topk.* is biased"):
        offbeat.run(make_quadratic(4, 8, 10), method(compressor="topk(2)"), 4, stop={"steps": 3})
    with pytest.raises(ConfigError, match=r"mu = 2\.0 must not exceed smooth = 1\.0"):
        method(1.0, 2.0)
    quoted = method(compressor="""blocks("randk(0.5, unbiased=true)", 4)""")
    assert offbeat.run(make_quadratic(4, 8, 10), quoted, 4, stop={"steps": 3}).reason == "steps"


@pytest.mark.wide
def test_compression_cuts_traffic_to_a_quarter_with_a_hundred_workers():
    """At kappa = 30, each round has two messages of either 40 or 4 numbers."""
    task = make_quadratic(100, 40, 30)
    whole = count_rounds(task, adiana(1.0, 1 / 30, compressor="identity"), 100, 1e-4, every=5)
    few = count_rounds(task, adiana(1.0, 1 / 30, compressor=RANDK, boost=300.0), 200, 1e-4, every=5)
    assert few * 8 < whole * 80 / 4


@pytest.mark.soak
def test_with_many_workers_compression_saves_in_total():
    """At kappa = 1,000, uncompressed acceleration sends 51,000 floats per worker."""
    bold = adiana(1.0, 1e-3, compressor=RANDK, boost=200.0)
    assert count_rounds(make_quadratic(100, 40, 1000), bold, 1600, every=50) * 8 < 51_000 / 4
    few = count_rounds(
        make_quadratic(10, 40, 1000), adiana(1.0, 1e-3, compressor=RANDK), 8000, every=50
    )
    assert 24_000 / 1.5 < few * 8 < 24_000 * 1.5


@pytest.mark.wide
@pytest.mark.each(3)
@pytest.mark.parametrize(
    "condition",
    [pytest.param(20, marks=pytest.mark.brief), 100, pytest.param(1000, marks=pytest.mark.soak)],
)
def test_5gcs_needs_the_reference_number_of_rounds(condition):
    """The reference is 1564 at kappa = 1,000, and scales with sqrt(kappa)."""
    expected = 1564 * (condition / 1000) ** 0.5
    found = count_rounds(
        make_quadratic(20, 20, condition), fivegcs(1.0, 1 / condition), 2500, 1e-10
    )
    assert expected / 1.2 < found < expected * 1.2


@pytest.mark.wide
def test_more_local_steps_do_not_reduce_the_rounds_of_5gcs():
    class Thorough(type(fivegcs())):
        def begin(self, server):
            super().begin(server)
            self.steps *= 3

    task = make_quadratic(20, 20, 20)
    method = fivegcs(1.0, 0.05)
    usual = count_rounds(task, method, 500)
    method.__class__ = Thorough
    assert count_rounds(task, method, 500) == pytest.approx(usual, rel=0.05)


@pytest.mark.soak
def test_compressed_5gcs_sends_half():
    """The reference at kappa = 1,000 is 31,280 floats per worker, and 14,682 with randk(2)."""
    sent = [
        k
        * count_rounds(
            make_quadratic(20, 20, 100), fivegcs(1.0, 0.01, compressor=compressor), 4000, 1e-10
        )
        for k, compressor in ((20, "identity"), (2, "randk(2, unbiased=true)"))
    ]
    assert sent[1] / sent[0] == pytest.approx(14_682 / 31_280, rel=0.1)


@pytest.mark.parametrize("method", [adiana, fivegcs])
def test_compression_depends_on_the_runs_seed(method):
    made = method(1.0, 0.1, compressor=RANDK)
    task = make_quadratic(4, 8, 10)
    ends = [offbeat.run(task, made, 4, stop={"steps": 1}, seed=seed).x for seed in (1, 1, 2)]
    np.testing.assert_array_equal(ends[0], ends[1])
    assert np.abs(ends[0] - ends[2]).max() > 1e-3


def test_5gcs_matches_a_numpy_loop():
    task = make_quadratic(6, 8, 20)
    n = 6
    d = 8
    ours = offbeat.run(task, fivegcs(1.0, 0.05, compressor=RANDK), n, stop={"steps": 25})
    c = COMPRESSORS.parse(RANDK)
    mu = 0.05
    omega = 1.0
    tau = 8 / 3 * np.sqrt(mu * (omega + 1) / (n * n * (1 + omega / n)))
    gamma = 1 / (2 * tau * n * (1 + omega / n))
    steps = int(np.ceil((0.75 * np.sqrt(20) + 2) * np.log(80)))
    x = np.zeros(d)
    u = np.zeros((n, d))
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
def test_the_server_tracks_the_sum_of_the_workers_duals(options, monkeypatch):
    from offbeat.runtime.server.scheduler import JobScheduler

    distance = []
    arrived = JobScheduler._commit

    def seen(ledger, job):
        arrived(ledger, job)
        ledger.watched = ledger.store.rows["own"].sum(axis=0)

    monkeypatch.setattr(JobScheduler, "_commit", seen)

    class Watching(type(fivegcs())):
        def close(self, server, got):
            super().close(server, got)
            distance.append(np.abs(self.v - server._scheduler.watched).max())

    made = fivegcs(1.0, 0.1, compressor="randk(5, unbiased=true)", **options)
    made.__class__ = Watching
    spans = [offbeat.Outage(worker=2, from_s=90.0, to_s=300.0)]
    fleet = offbeat.Fleet(workers=8, speeds="1..3", outages=spans, on_outage="lose")
    result = offbeat.run(make_quadratic(8, 10, 10), made, fleet, stop={"steps": 600})
    assert max(distance) < 1e-10
    assert result.final["distance2"] < 1e-12 * result.metrics[0]["distance2"]
