"""Custom inner optimisers, work, feedback and tasks see one worker's whole vector at a time."""

import numpy as np
import pytest

import offbeat
from offbeat.extend import Capabilities, InnerOptimizer
from offbeat.testing import verify_capabilities
from offbeat.workers.feedback import Feedback
from offbeat.workers.tasks import Quadratic
from offbeat.workers.work.compressed import compressed
from offbeat.workers.work.contract import Gradient
from offbeat.workers.work.optimizers.coordinate_clip import CoordinateClip
from offbeat.workers.work.steps import LocalSteps

N = 4
CENTRES = np.random.default_rng(0).standard_normal((N, 6)) * np.arange(1, N + 1)[:, None]
RUNS = {
    "server": ("local-sgd", {}),
    "asynchronous server": ("pure(lr=0.5)", {}),
    "gossip": ("dsgd(lr=1.0)", {"topology": "ring"}),
    "asynchronous gossip": ("dsgd(lr=1.0)", {"topology": "ring", "mode": "asynchronous"}),
}


def run(work, kind="server", task=None, steps=10, **more):
    method, options = RUNS[kind]
    options = {"work": work, "stop": {"steps": steps}, "progress": False, **options, **more}
    return offbeat.run(task or Quadratic(CENTRES), method, f"{N} 1..2", **options)


def normalise(g, axis):
    return g / np.linalg.norm(g, axis=axis, keepdims=True)


class Normalised(InnerOptimizer):
    lr = 0.1

    def __init__(self, axis=None):
        self.axis = axis

    def step(self, y, g, rate, t):
        y -= rate * normalise(g, self.axis)


@pytest.mark.parametrize("axis", [None, 1])
@pytest.mark.parametrize("wrapped", [False, True])
def test_a_normalised_step_has_the_length_of_the_rate_on_a_large_model(axis, wrapped):
    centres = np.random.default_rng(0).standard_normal((N, 40_000))
    task = Quadratic(centres)
    inner = Normalised(axis)
    work = LocalSteps(CoordinateClip(inner, 0.0) if wrapped else inner, 1)
    x = np.zeros_like(centres)
    _, moved = work.update(task, x, np.arange(N), np.zeros(N, int), np.ones(N, int), {})
    np.testing.assert_allclose(moved, 0.1 * normalise(-centres, 1), atol=1e-15)


def test_an_elementwise_optimiser_keeps_stacks_and_blocks():
    shapes = []

    class Sign(InnerOptimizer):
        lr = 0.1

        def step(self, y, g, rate, t):
            shapes.append(y.shape)
            y -= rate * np.sign(g)

    run(LocalSteps(Sign(), 1), "gossip", Quadratic(np.ones((N, 2**14))), steps=1)
    assert shapes[-1] == (N, 2**13)


class MomentumOnSelf(InnerOptimizer):
    lr = 0.1

    def __init__(self):
        self.m = None

    def step(self, y, g, rate, t):
        self.m = g.copy() if self.m is None else 0.9 * self.m + g
        y -= rate * self.m


@pytest.mark.parametrize("kind", RUNS)
def test_state_on_self_belongs_to_one_worker_and_is_resumed(kind, tmp_path):
    right = run("local-steps(momentum(0.1), steps=2)", kind).x
    task = Quadratic(CENTRES)
    run(LocalSteps(MomentumOnSelf(), 2), kind, steps=4, folder=tmp_path)
    objects = {"task": task, "work": LocalSteps(MomentumOnSelf(), 2)}
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=10"], **objects)
    np.testing.assert_array_equal(resumed.x, right)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, **objects).x, right)


@pytest.mark.wide
@pytest.mark.parametrize("kind", ["server", "gossip"])
def test_state_on_self_on_ray(kind):
    inner = type("Mine", (InnerOptimizer,), {"lr": 0.1, "m": None, "step": _make_momentum_step()})()
    live = run(LocalSteps(inner, 2), kind, engine="ray", clock="real", pace=0.001)
    right = run("local-steps(momentum(0.1), steps=2)", kind)
    np.testing.assert_allclose(live.x, right.x, atol=1e-12)


def _make_momentum_step():
    def step(self, y, g, rate, t):
        self.m = g.copy() if self.m is None else 0.9 * self.m + g
        y -= rate * self.m

    return step


def test_fresh_instances_start_every_job():
    right = run("local-steps(momentum(0.1), steps=3, fresh=true)")
    np.testing.assert_array_equal(run(LocalSteps(MomentumOnSelf(), 3, fresh=True)).x, right.x)


class Logging(InnerOptimizer):
    lr = 0.1

    def __init__(self, reads):
        self.log = []
        self.reads = reads

    def step(self, y, g, rate, t):
        self.log.append(g.copy())
        y -= rate * (sum(self.log) if self.reads else g)


def test_growing_state_is_refused_only_if_steps_depend_on_it():
    inner = Logging(reads=False)
    np.testing.assert_array_equal(run(LocalSteps(inner, 2)).x, run("local-steps(steps=2)").x)
    assert inner.log
    with pytest.raises(offbeat.ConfigError, match=r"state on self that grows .*\(log\)"):
        run(LocalSteps(Logging(reads=True), 20))


class NormalisedWork(Gradient):
    def __init__(self, axis):
        self.axis = axis

    def update(self, task, x, worker, draw, steps, kept):
        losses, g = task.gradient(x, worker, draw)
        return losses, 0.1 * normalise(g, self.axis)


class NormalisedFeedback(Feedback):
    def __init__(self, axis):
        self.axis = axis

    def send(self, u, h, rows, jobs):
        return 0.1 * normalise(u, self.axis)


class NormalisedTask(Quadratic):
    def __init__(self, axis):
        super().__init__(CENTRES)
        self.axis = axis

    def gradient(self, x, worker, draw):
        losses, g = super().gradient(x, worker, draw)
        return losses, 0.1 * normalise(g, self.axis)


PARTS = {
    "work": lambda axis: {"work": NormalisedWork(axis)},
    "wrapped work": lambda axis: {"work": NormalisedWork(axis), "weight_decay": 0.1},
    "task": lambda axis: {"work": "gradient", "task": NormalisedTask(axis)},
    "feedback": lambda axis: {"work": compressed("topk(0.5)", feedback=NormalisedFeedback(axis))},
}


@pytest.mark.parametrize(
    ("part", "kind"),
    [(part, "asynchronous server") for part in PARTS]
    + [(part, kind) for part in ("work", "task") for kind in ("gossip", "asynchronous gossip")],
)
def test_a_norm_without_an_axis_is_of_one_job(part, kind):
    plain, by_row = (run(kind=kind, **PARTS[part](axis)) for axis in (None, 1))
    np.testing.assert_allclose(plain.x, by_row.x, atol=1e-14)


def test_work_that_shares_state_between_workers_gets_a_note():
    class Leaking(Gradient):
        m = 0.0

        def update(self, task, x, worker, draw, steps, kept):
            losses, g = task.gradient(x, worker, draw)
            self.m = 0.5 * self.m + g.mean(axis=0)
            return losses, 0.1 * (g + self.m)

    assert "Leaking.m changes from job to job" in run(Leaking(), "asynchronous server").notes[0]


@pytest.mark.parametrize("kind", [Normalised, NormalisedWork, NormalisedFeedback, NormalisedTask])
def test_batch_invariance_is_verified(kind):
    declaring = type("Mine", (kind,), {"capabilities": Capabilities(batch_invariant=True)})
    verify_capabilities(declaring(1))
    with pytest.raises(AssertionError, match="Mine declares batch_invariant=True"):
        verify_capabilities(declaring(None))


def test_elementwise_is_verified():
    declaring = type("Mine", (Normalised,), {"capabilities": Capabilities(elementwise=True)})
    with pytest.raises(AssertionError, match="Mine declares elementwise=True"):
        verify_capabilities(declaring(1))
