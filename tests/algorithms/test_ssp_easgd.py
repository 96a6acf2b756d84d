"""The identities of stale-synchronous parallel SGD and of elastic averaging."""

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server.easgd import ElasticAveraging
from offbeat.core.errors import ConfigError
from offbeat.runtime.run.records import get_column
from offbeat.workers.tasks import Quadratic, quadratic

TASK = quadratic(5, workers=4, noise=0.3)
CENTRES = np.random.default_rng(0).standard_normal((4, 3))


def train(method, fleet="4 lognormal(1.0) stragglers=1x5", task=TASK, stop=None, **options):
    return offbeat.run(task, method, fleet, stop=stop or {"steps": 80}, progress=False, **options)


@pytest.mark.parametrize(("staleness", "other"), [(0, "minibatch"), (10**6, "pure")])
def test_ssp_lies_between_minibatch_and_asynchronous_sgd(staleness, other):
    ssp, reference = train(f"ssp(lr=0.05, staleness={staleness})"), train(f"{other}(lr=0.05)")
    np.testing.assert_allclose(ssp.x, reference.x, rtol=0, atol=1e-13)
    assert ssp.final["time_s"] == reference.final["time_s"]


@pytest.mark.parametrize("staleness", [0, 1, 4])
def test_ssp_reaches_its_bound_and_never_exceeds_it(staleness):
    workers = get_column(train(f"ssp(staleness={staleness})").trace, "worker").astype(int)
    clocks = np.eye(4)[workers].cumsum(axis=0)
    assert np.ptp(clocks, axis=1).max() == staleness + 1


def test_ssp_neither_waits_for_an_absent_worker_nor_for_it_to_catch_up():
    outages = [{"worker": 0, "from_s": 3.5, "to_s": 20.0}]
    fleet = {"workers": 4, "outages": outages, "on_outage": "lose"}
    trace = train("ssp(staleness=1)", fleet, stop={"seconds": 40.5}).trace
    counts = np.bincount(get_column(trace, "worker").astype(int))
    assert counts[0] >= 23
    assert counts[1:].min() >= 40


class Watched(ElasticAveraging):
    """Checks after each exchange that only the local steps have moved the sum of all models."""

    def start(self, server):
        super().start(server)
        self.total = 5 * server.x

    def arrive(self, server, update):
        np.testing.assert_array_equal(update.x, self.models[update.worker])
        super().arrive(server, update)
        self.total = self.total - update.payload
        if self.pull is None:
            np.testing.assert_allclose(server.x + sum(self.models.values()), self.total, atol=1e-12)


@pytest.mark.parametrize("synchronous", [False, True])
@pytest.mark.parametrize("period", [1, 3])
def test_an_elastic_exchange_keeps_the_sum(period, synchronous):
    assert train(Watched(period=period, synchronous=synchronous)).final["step"] == 80


def test_synchronous_easgd_follows_the_papers_rule_to_its_fixed_point():
    task = Quadratic(CENTRES)
    method = "easgd(lr=0.3, period=1, alpha=0.2, synchronous=true)"
    z = task.initial(0)
    x = np.tile(z, (4, 1))
    for step in range(1, 201):
        pull = 0.2 * (x - z)
        x, z = x - 0.3 * (x - CENTRES) - pull, z + pull.sum(axis=0)
        if step in (5, 200):
            np.testing.assert_allclose(train(method, task=task, stop={"steps": step}).x, z)
    np.testing.assert_allclose(z, CENTRES.mean(axis=0))
    np.testing.assert_allclose(x, (0.3 * CENTRES + 0.2 * z) / (0.3 + 0.2))


@pytest.mark.parametrize("name", ["ssp", "easgd"])
def test_torch_sgd_replaces_the_methods_learning_rate(name):
    with_optimizer = train(name, optimizer="SGD(lr=0.02)")
    np.testing.assert_allclose(with_optimizer.x, train(f"{name}(lr=0.02)").x, atol=1e-12)
    assert "is ignored" in train(f"{name}(lr=0.5)", optimizer="SGD(lr=0.02)").notes[0]


def test_easgd_refuses_contradictory_and_divergent_settings():
    with pytest.raises(ConfigError, match="period=10, but the work takes 3"):
        train("easgd(period=10)", work="local-steps(steps=3)")
    with pytest.raises(ConfigError, match=r"Set alpha below 0\.4"):
        train("easgd(alpha=0.5, synchronous=true)")
