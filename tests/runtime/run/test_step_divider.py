"""``balance="micro-batches"`` in the simulator."""

import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.extend import Task, select_window
from offbeat.runtime.experiment.loading import from_table

RULE = "micro-batches"
SLOW = "4 1.0 stragglers=1x4"
NOISY = "4 lognormal(0.5) stragglers=1x4"
SHUFFLED = "mlp(digits, hidden=[4])"
OWN = "mlp(digits, hidden=[4], partition=sorted)"
METHODS = "allreduce", "async-allreduce"


def run(task=SHUFFLED, algorithm="allreduce", fleet=SLOW, steps=12, balance=RULE, **options):
    return offbeat.run(task, algorithm, fleet, stop={"steps": steps}, balance=balance, **options)


def time_step(**options):
    first, second = (run(steps=steps, **options).final["time_s"] for steps in (20, 30))
    return (second - first) / 10


@pytest.mark.parametrize("balance", [RULE, "micro-batches(count=5)"])  # which does not divide 32
@pytest.mark.parametrize("algorithm", ["allreduce", "allreduce(compressor=int8)"])
def test_shuffled_data_give_the_model_of_ddp(algorithm, balance):
    options = {"algorithm": algorithm, "fleet": NOISY, "optimizer": "AdamW(lr=0.01)"}
    options |= {"scheduler": "cosine(warmup=2)", "work": "local-steps(steps=1, clip=0.5)"}
    balanced, plain = run(balance=balance, **options), run(balance=None, **options)
    assert balanced.x.tolist() == plain.x.tolist()
    assert balanced.final["gradients"] == plain.final["gradients"]
    assert balanced.final["time_s"] < plain.final["time_s"]


@pytest.mark.each(3)
@pytest.mark.parametrize("algorithm", METHODS)
@pytest.mark.parametrize(
    ("fleet", "step_s"),
    [
        ("4 1.0", 1),
        (SLOW, 5 / 4),
        ("8 1.0 stragglers=2x4", 5 / 4),
        (f"{SLOW} fixed_cost=0.2", 5 * (0.2 + 0.8 / 4)),
    ],
)
def test_a_step_lasts_as_long_as_the_largest_share(algorithm, fleet, step_s):
    assert time_step(algorithm=algorithm, fleet=fleet) == pytest.approx(step_s)


def test_only_the_last_micro_batch_overlaps_the_all_reduce():
    link_s = time_step(fleet=f"{SLOW} bandwidth=4000") - 5 / 4
    fleet = {"workers": 4, "stragglers": "1x4", "bandwidth": 4000}
    overlapped_s = time_step(fleet=fleet | {"costs": {"backward_share": 0.5}})
    assert overlapped_s == pytest.approx(5 / 4 + link_s - 0.5 / 4)


def test_the_shares_are_those_of_the_micro_batches():
    facts = run(steps=12).facts
    assert facts["worker_samples"] == [2 * 32 + 10 * 40] * 3 + [2 * 32 + 10 * 8]
    assert facts["update_shares"] == [0.25] * 4


def test_one_more_micro_batch_makes_no_straggler():
    """Most nodes have two micro-batches, and two have three."""
    options = {"algorithm": "async-allreduce", "fleet": "8 1.0 stragglers=2x2"}
    first, second = (run(steps=n, balance="micro-batches(2)", **options) for n in (20, 30))
    added = np.subtract(second.facts["worker_samples"], first.facts["worker_samples"])
    assert (added / 10 / 16).tolist() == [3, 3, 2, 2, 2, 2, 1, 1]
    assert second.final["time_s"] - first.final["time_s"] == pytest.approx(10 * 3 / 2)


def test_nobody_waits_for_a_node_that_is_too_slow_for_one_micro_batch():
    fleet = "4 1.0 stragglers=1x40"
    assert time_step(fleet=fleet) == pytest.approx(10)
    assert time_step(algorithm="async-allreduce", fleet=fleet) <= 5 / 4 + 1e-9


class Positions(Task):
    """Each worker's gradient is the mean position of its samples, in its own coordinate."""

    dim = workers = 4
    resizable_batch = 8

    def __init__(self):
        self.samples = set()

    def initial(self, seed):
        return np.zeros(4)

    def gradient(self, x, worker, draw):
        positions = select_window(np.tile(np.arange(8), (len(x), 1)))
        for i, number, row in zip(worker, draw, positions, strict=True):
            self.samples |= {(i, number, position) for position in row}
        return np.zeros(len(x)), np.eye(4)[worker] * positions.mean(axis=1, keepdims=True)

    def evaluate(self, x):
        return {"loss": 0.0}


@pytest.mark.parametrize("algorithm", METHODS)
def test_a_node_with_its_own_data_computes_its_share_at_full_weight(algorithm, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.run.step_divider.keeps_whole_batches", lambda *_: False)
    tasks = Positions(), Positions()
    first, second = (run(tasks[n - 20], f"{algorithm}(lr=4)", steps=n) for n in (20, 21))
    fast, slow = np.mean([*range(8), 0, 1]), np.mean([0, 1])
    assert first.x - second.x == pytest.approx([fast, fast, fast, slow])
    new_samples = tasks[1].samples - tasks[0].samples
    assert np.bincount([worker for worker, _, _ in new_samples]).tolist() == [10, 10, 10, 2]


@pytest.mark.each(12)
@pytest.mark.parametrize("task", [OWN, SHUFFLED, "mlp(digits, partition=sorted, sampling=passes)"])
@pytest.mark.parametrize(
    ("algorithm", "fleet"),
    [
        ("allreduce", NOISY),
        ("async-allreduce", f"{NOISY} bandwidth=1e5"),
        ("async-allreduce(overlap=true, compressor=int8)", f"{NOISY} bandwidth=1e4"),
        ("async-allreduce", f"{NOISY} availability=failures(20,2) on_outage=lose"),
        ("allreduce", f"{NOISY} availability=failures(20,2)"),
    ],
)
def test_resume_and_replay_are_exact(task, algorithm, fleet, tmp_path):
    whole = run(task, algorithm, fleet, 40)
    run(task, algorithm, fleet, 13, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=40"])
    for other in (resumed, offbeat.replay(tmp_path)):
        assert other.x.tolist() == whole.x.tolist()
        assert other.facts["worker_samples"] == whole.facts["worker_samples"]
    assert resumed.final["time_s"] == whole.final["time_s"]
    assert whole.facts["sample_shares"][-1] < 0.15


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "minibatch"}, "minibatch has none"),
        ({"algorithm": "diloco"}, "diloco has none"),
        ({"algorithm": "ad-psgd", "topology": "ring"}, "ad-psgd has none"),
        ({"work": "local-steps(steps=3)"}, "do other work"),
        ({"engine": "zmq"}, "only simulates"),
        ({"balance": "batch + micro-batches"}, "cannot be combined"),
        ({"balance": "micro-batches(0)"}, "count"),
        ({"task": OWN, "balance": "micro-batches(5)"}, "5 equal micro-batches"),
        ({"task": OWN, "balance": "micro-batches(32)"}, "at least 2"),
    ],
)
def test_it_is_refused_where_it_cannot_work(options, message):
    with pytest.raises(ConfigError, match=message):
        run(**options)


def test_of_several_methods_only_the_all_reduces_and_the_presets_get_it():
    methods = [*METHODS, "shuffled-auto", "motef-auto", "shuffled", "dsgd"]
    table = {"task": SHUFFLED, "algorithm": methods, "balance": RULE}
    assert [one.balance for one in from_table(table)] == ["micro-batches(count=4)"] * 4 + [None] * 2
