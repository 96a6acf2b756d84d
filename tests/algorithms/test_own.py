"""Duck-typed methods, tasks and update rules that have only the required members."""

from dataclasses import dataclass

import cloudpickle
import numpy as np
import pytest

import offbeat
from offbeat import ConfigError
from offbeat.algorithms.base import completed
from offbeat.algorithms.gossip import Channel, Gossip
from offbeat.algorithms.gossip.contract import own_gossip
from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import Finisher, Method, Schedule, StepSize
from offbeat.workers.work.compressed import compressed

STOP = {"steps": 200}
FLEETS = [
    "10 1..10",
    offbeat.Fleet(
        workers=10,
        speeds="1..10",
        on_outage="lose",
        outages=[offbeat.Outage(worker=0, from_s=7.5, to_s=20.0)],
    ),
]


class Own:
    """A server method with only ``start`` and ``arrive``, as in the README."""

    def __init__(self, lr):
        self.lr = np.float32(lr)

    def start(self, server):
        for worker in range(server.n):
            server.assign(worker)

    def arrive(self, server, update):
        server.apply(self.lr * update.payload)
        server.assign(update.worker)


class OwnGossip:
    channels = {"x": Channel(gain=0.4)}  # noqa: RUF012 - as a user writes it

    def __init__(self, compressor="identity"):
        self.compressor = compressor

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.x + 0.4 * node.mix("x")
        return node.x

    def tell(self, node, gradient):
        node.x = node.x - 0.1 * gradient
        node.publish("x", node.x)


class DerivedGossip(OwnGossip, Gossip):
    def __init__(self, compressor="identity"):
        Gossip.__init__(self, OwnGossip.channels, compressor)


class OwnTask:
    workers = 10
    dim = 3

    def initial(self, seed):
        return np.ones(3)

    def gradient(self, x, worker, draw):
        return (x * x).sum(axis=1) / 2, x.copy()

    def evaluate(self, x):
        return {"loss": float(x @ x / 2)}


class OwnWork:
    steps = 1

    def init_state(self, n, x):
        return {"sum": np.zeros((n, len(x)), x.dtype)}

    def update(self, task, x, worker, draw, steps, kept):
        losses, gradients = task.gradient(x, worker, draw)
        kept["sum"] += gradients
        return losses, gradients


@pytest.mark.parametrize("fleet", FLEETS)
def test_a_duck_typed_server_method_runs_and_resumes(fleet, tmp_path):
    method = Own(0.0625)
    found = offbeat.run(
        "quadratic(5, noise=0.1)", method, fleet, stop=STOP, folder=tmp_path / "run"
    )
    expected = offbeat.run("quadratic(5, noise=0.1)", "pure(lr=0.0625)", fleet, stop=STOP)
    assert np.array_equal(found.x, expected.x)
    assert (found.name, type(method)) == ("Own", Own)
    longer = offbeat.resume(tmp_path / "run", algorithm=Own(0.0625), overrides=["stop.steps=300"])
    whole = offbeat.run("quadratic(5, noise=0.1)", "pure(lr=0.0625)", fleet, stop={"steps": 300})
    assert np.array_equal(longer.x, whole.x)


@pytest.mark.each(6)
@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
@pytest.mark.parametrize("compressor", ["identity", "topk(0.2)"])
def test_a_duck_typed_gossip_method_equals_a_derived_one(mode, compressor):
    runs = [
        offbeat.run(
            "quadratic(5, noise=0.1)", kind(compressor), "6 1..6", "ring:6", stop=STOP, mode=mode
        )
        for kind in (OwnGossip, DerivedGossip)
    ]
    assert np.array_equal(runs[0].x, runs[1].x)
    assert runs[0].final["loss"] < 1.0


def test_an_adapted_gossip_method_can_be_pickled():
    made = own_gossip(OwnGossip("topk(0.2)"))
    again = cloudpickle.loads(cloudpickle.dumps(made))
    assert again.channels == made.channels
    assert str(again.compressor) == "topk(k=0.2)"
    assert again.varying


def test_a_duck_typed_task_and_update_rule_run_and_resume(tmp_path):
    own = {"task": OwnTask(), "work": OwnWork()}
    run = offbeat.run(
        own["task"], "shuffled(lr=0.1)", "10 1..10", work=own["work"], stop=STOP, folder=tmp_path
    )
    assert run.final["loss"] < 1e-4
    longer = offbeat.resume(tmp_path, **own, overrides=["stop.steps=300"])
    whole = offbeat.run(OwnTask(), "shuffled(lr=0.1)", "10 1..10", stop={"steps": 300})
    assert np.array_equal(longer.x, whole.x)


class OwnPlan:
    def start(self, server):
        Schedule(Finisher()).start(server)

    def arrived(self, server, update):
        server.assign(update.worker)


@pytest.mark.parametrize("fleet", FLEETS)
def test_a_duck_typed_plan_equals_the_built_in_one(fleet):
    runs = [
        offbeat.run("quadratic(5, noise=0.1)", Method(plan, [StepSize(0.0625)]), fleet, stop=STOP)
        for plan in (OwnPlan(), Schedule(Finisher()))
    ]
    assert np.array_equal(runs[0].x, runs[1].x)


@dataclass(slots=True)
class Slotted:
    lr: float

    def arrive(self, server, update): ...


def without(kind, name):
    return type("Less", (), {k: v for k, v in vars(kind).items() if k not in (name, "__dict__")})()


def with_overrides(kind, **other):
    return type("Other", (kind,), other)()


@pytest.mark.parametrize(
    ("parts", "expected_error"),
    [
        (
            {"algorithm": without(OwnGossip, "tell")},
            "Less has no tell.*abstract methods of .*Gossip",
        ),
        ({"algorithm": without(OwnGossip, "channels")}, "Less has no channels"),
        ({"algorithm": with_overrides(OwnGossip, channels=["x"])}, "Other has no channels"),
        (
            {"algorithm": with_overrides(OwnGossip, channels={"y": Channel()}), "topology": "ring"},
            'no channel "x"; known: y',
        ),
        (
            {"task": with_overrides(OwnTask, initial=lambda self, seed: [1.0])},
            r"point is list\[1\]\. Return .* \[3\]",
        ),
        (
            {"task": with_overrides(OwnTask, initial=lambda self, seed: np.ones(3, int))},
            r"is int64\[3\]\. Return an",
        ),
        (
            {"task": with_overrides(OwnTask, gradient=lambda self, x, *job: ((x * x).sum(), x))},
            r"the loss of one job is float64\[\]\. Return an array of floats \[1\]",
        ),
        (
            {"task": with_overrides(OwnTask, gradient=lambda self, x, *job: (x[:, 0], x[0]))},
            r"the gradient of one job is float64\[3\]\. Return an array of floats \[1, 3\]",
        ),
        (
            {"task": with_overrides(OwnTask, evaluate=lambda self, x: 0.5)},
            r"returned 0\.5\. Return a dict of numbers",
        ),
        (
            {"algorithm": Slotted(0.1)},
            "Slotted cannot be given default methods .*Derive it from .*Algorithm",
        ),
        ({"task": without(OwnTask, "evaluate")}, "Less is not a.*: it has no evaluate"),
        ({"task": without(OwnTask, "dim")}, "Less is not a.*: it has no dim"),
        ({"work": without(OwnWork, "init_state")}, "Less is not a.*: it has no init_state"),
        ({"work": without(OwnWork, "steps")}, "Less is not a.*: it has no steps"),
    ],
)
def test_a_missing_or_invalid_member_is_named_in_the_error(parts, expected_error):
    whole = {"task": "quadratic(5, noise=0.1)", "algorithm": "pure", "fleet": "10 1..10"} | parts
    with pytest.raises(ConfigError, match=expected_error):
        offbeat.run(**whole, stop=STOP)
    if "work" in parts:
        with pytest.raises(ConfigError, match=expected_error):
            compressed("topk(0.1)", parts["work"])


def test_a_derived_method_is_not_adapted():
    made = Method(Schedule(Finisher()), [])
    assert completed(made, Algorithm) is made
