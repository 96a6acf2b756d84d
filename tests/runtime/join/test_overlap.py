"""Training loops that overlap communication with computation, or compress their downloads."""

from functools import partial

import numpy as np
import pytest
import torch
from loops import Net, digits_loop, little, serving, together

import offbeat
from offbeat.runtime.join import client
from offbeat.runtime.network.protocol.downloads import ModelSender
from offbeat.workers.tasks import TASKS

TASK = "mlp(digits, hidden=[16], batch=16, dtype=float64)"
SGD = partial(torch.optim.SGD, lr=0.1)
LINKS = {"links": {"name": "direct", "bandwidth": 2e5, "latency_s": 0.01}}


@pytest.fixture
def continued(monkeypatch):
    """Whether each job that the server assigned had been started from a forecast."""
    outcomes = []
    confirm = ModelSender.confirm_forecast

    def record(self, job):
        outcomes.append(confirm(self, job))
        return outcomes[-1]

    monkeypatch.setattr(ModelSender, "confirm_forecast", record)
    return outcomes


def train(method, workers, steps, fleet=None, **options):
    task = TASKS.parse(TASK, workers=workers)
    fleet = {"workers": workers, "speeds": "real", **(fleet or {})}
    settings = {"stop": {"steps": steps}, "record": {"trace": True}}
    with serving(TASK, method, fleet, **settings) as (address, ended):
        together(*[lambda: digits_loop(address, task, SGD, **options)] * workers)
    return ended["result"]


@pytest.mark.each(7)
@pytest.mark.parametrize(
    ("method", "workers", "fleet"),
    [
        ("streaming-diloco", 2, None),
        ("streaming-diloco(overlap=2)", 3, None),
        ("eager-diloco", 1, None),
        ("streaming-diloco", 2, LINKS),
        ("eager-diloco", 1, LINKS),
        ("streaming-diloco", 2, {"latency_s": 0.01, "bandwidth": 2e5}),
    ],
)
def test_loops_that_run_ahead_reach_the_simulators_model(method, workers, fleet, continued):
    work = "local-steps(sgd(lr=0.1), steps=5)"
    expected = offbeat.run(TASK, method, str(workers), work=work, stop={"steps": 8})
    result = train(method, workers, 8, fleet)
    np.testing.assert_allclose(result.x, expected.x, rtol=0, atol=1e-12)
    assert sum(continued) >= (7 if workers == 1 else workers)


def test_emulated_links_let_a_job_start_while_the_last_update_is_uploaded():
    first, second = train("eager-diloco", 1, 4, LINKS).trace[:2]
    first_arrival_s, second_start_s = first[0], second[5]
    assert second_start_s < first_arrival_s


@pytest.mark.wide
def test_a_result_is_delivered_although_the_loop_ends_right_after_it(monkeypatch):
    monkeypatch.setattr(client, "FAREWELL_S", 0.0)
    net = torch.nn.Linear(4200, 4200, bias=False)  # more pieces than may be in flight
    with (
        serving(f"external({4200**2})", "eager-diloco", "1 real", stop={"steps": 1}) as (at, ended),
        offbeat.join(at, net, SGD(net.parameters())) as run,
    ):
        for _ in range(5):
            run.step(1.0)
    assert ended["result"].reason == "steps"


@pytest.mark.wide
@pytest.mark.parametrize("method", ["streaming-diloco", "eager-diloco"])
def test_a_run_continues_when_a_loop_leaves_and_returns(method, continued):
    task = TASKS.parse(TASK, workers=2)

    def leave_once(address):
        net = Net(task)
        with offbeat.join(address, net, SGD(net.parameters())) as run:
            for _ in range(12):  # into the third job
                run.step(1.0)
        return digits_loop(address, task, SGD, download_bits=8)

    with serving(TASK, method, "2 real", stop={"gradients": 3000}) as (address, ended):
        together(lambda: leave_once(address), lambda: digits_loop(address, task, SGD))
    result = ended["result"]
    assert result.final["loss"] < 0.2 * result.metrics[0]["loss"]
    assert any(continued[-100:])


@pytest.mark.wide
@pytest.mark.parametrize("method", ["diloco", "streaming-diloco"])
def test_training_quality_holds_with_eight_bits_in_both_directions(method):
    exact = train(method, 2, 30)
    compressed = train(method, 2, 30, bits=8, download_bits=8)
    assert exact.final["loss"] < 0.2 * exact.metrics[0]["loss"]
    assert compressed.final["loss"] == pytest.approx(exact.final["loss"], rel=0.02)
    assert not np.array_equal(compressed.x, exact.x)


@pytest.mark.parametrize(
    ("address", "bits", "message"),
    [("tcp://127.0.0.1:1", 16, "download_bits = 16: use 8, 4"), ("ray", 8, "only to servers")],
)
def test_invalid_download_bits_are_refused(address, bits, message):
    net = little()
    with pytest.raises(offbeat.ConfigError, match=message):
        offbeat.join(address, net, SGD(net.parameters()), download_bits=bits)
