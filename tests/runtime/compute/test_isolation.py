"""User code that computes in place, with NumPy or torch, must not change shared memory."""

import copy
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from canonical import METHODS as GOSSIP
from modules import made
from servers import METHODS, WORKS, make
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import offbeat
from offbeat.algorithms.compression.identity import Identity
from offbeat.algorithms.gossip import Channel, Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import Runner
from offbeat.workers.fleet.speeds import Constant, Law
from offbeat.workers.tasks.empirical import EmpiricalRisk
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.shards import Shards
from offbeat.workers.work.compressed import Compressed
from offbeat.workers.work.contract import WORK, Gradient

Q = "quadratic(10, noise=0.1)"


class Positive(nn.Module):
    """A task that clamps its weights in place, as users commonly write it."""

    def __init__(self, graph=False):
        super().__init__()
        torch.manual_seed(0)
        self.w, self.graph = nn.Parameter(torch.randn(6, 3)), graph

    def forward(self, a):
        if self.graph:
            with torch.no_grad():
                self.w.clamp_(min=0)
        else:
            self.w.data.clamp_(min=0)
        return a @ self.w


def in_place(outputs, targets):
    targets.mul_(0.5)
    return F.mse_loss(outputs, targets)


class Rude:
    """A NumPy task that runs torch on its input and returns an array that it keeps."""

    spec, workers, dim = None, 3, 4

    def __init__(self):
        self.start, self.answer = np.full(4, 3.0), np.zeros((64, 4))

    def initial(self, seed):
        return self.start

    def gradient(self, x, worker, draw):
        t = torch.from_numpy(x).clamp_(max=1.0)
        found = self.answer[: len(x)]
        found[:] = t.numpy() - worker[:, None]
        return found.sum(1), found

    def evaluate(self, x):
        torch.from_numpy(x).mul_(0.5)
        return {"loss": float((x**2).sum())}


class Forgetful(Rude):
    def gradient(self, x, worker, draw):
        return np.zeros(len(x)), np.random.default_rng().random(x.shape)


@pytest.mark.parametrize("more", [{}, {"topology": "ring"}, {"engine": "ray"}])
def test_a_custom_task_with_unrepeatable_jobs_is_refused(more):
    method = "dsgd" if "topology" in more else "pure"
    with pytest.raises(offbeat.ConfigError, match="Forgetful: computing the same job again"):
        offbeat.run(Forgetful(), method, "3 1..3", stop={"steps": 5}, **more)


class Lacking(Rude):
    """A task that needs something this machine does not have."""

    def gradient(self, x, worker, draw):
        raise RuntimeError("no GPU")


class Elsewhere:
    spec, clocks = None, ("virtual",)

    def backend(self, experiment, folder=None):
        raise LookupError("processes are asked for")


@pytest.mark.parametrize(("engine", "met"), [("virtual", RuntimeError), (Elsewhere(), LookupError)])
def test_a_task_need_not_be_computable_on_the_server(engine, met):
    with pytest.raises(met):
        offbeat.run(Lacking(), "pure", "3", stop={"steps": 5}, engine=engine)


class Halving(Gradient):
    """A work that modifies the model it is given."""

    def update(self, task, x, worker, draw, steps, kept):
        torch.from_numpy(x).mul_(0.5)
        return task.gradient(x, worker, draw)


class Pure(Algorithm):
    """A method that computes in place."""

    def arrive(self, server, update):
        torch.from_numpy(update.x).fill_(100.0)
        torch.from_numpy(server.x).mul_(1.5)
        server.apply(0.1 * update.payload)
        torch.from_numpy(update.payload).fill_(100.0)
        server.assign(update.worker)


class Handing(Algorithm):
    """Hands out models, and modifies them afterwards if ``rude``."""

    def __init__(self, how, rude):
        self.how, self.rude, self.held = how, rude, None

    def arrive(self, server, update):
        server.apply(0.1 * update.payload)
        if self.held is None or not self.rude:
            self.held = np.zeros_like(server.x)
        self.held[:] = 0.5 * server.x
        how = {"at": self.held} if self.how == "at" else {"like": update}
        server.assign(update.worker, **how)
        if self.rude and self.how == "like":
            update.x[:] = 3.0


@pytest.mark.parametrize("how", ["at", "like"])
def test_models_handed_out_by_a_method_are_not_changed_later(how):
    runs = [offbeat.run(Q, Handing(how, rude), "4 1..4", stop={"steps": 50}) for rude in (0, 1)]
    np.testing.assert_array_equal(runs[0].x, runs[1].x)


def setting(server, update):
    server.x -= 0.1 * update.payload


WRONG = {
    "set": (setting, r"sets server\.x, which has no effect\. Call server\.apply\(delta\)"),
    "column": (lambda s, u: s.apply(u.payload[:, None]), r"of shape \[10, 1\], but the model"),
    "number": (lambda s, u: s.apply(0.1), r"a step of shape \[\], but the model has shape \[10\]"),
}


def by(does):
    return type("Mine", (Algorithm,), {"arrive": lambda self, server, update: does(server, update)})


@pytest.mark.parametrize("wrong", WRONG)
def test_misuse_of_the_server_is_reported(wrong):
    does, sentence = WRONG[wrong]
    with pytest.raises(offbeat.ConfigError, match=sentence):
        offbeat.run(Q, by(does)(), "4 1..4", stop={"steps": 50, "wall_s": 5})


@pytest.mark.wide
def test_a_step_of_another_precision_keeps_the_model_dtype():
    def apply(server, update):
        server.apply(torch.from_numpy(np.float64(0.1) * update.payload))
        server.assign(update.worker)

    task = made()
    one = offbeat.run(task, by(apply)(), "3 1..3", stop={"steps": 50})
    other = offbeat.run(task, "pure(lr=0.1)", "3 1..3", stop={"steps": 50})
    assert one.x.dtype == np.float32
    np.testing.assert_allclose(one.x, other.x, rtol=1e-4, atol=1e-6)


def derived(method):
    """Return a subclass that overrides nothing."""
    method = copy.deepcopy(method)
    method.__class__ = type("Mine", (type(method),), {"__module__": "mine"})
    return method


@pytest.mark.wide
@pytest.mark.parametrize("name", [*METHODS, *GOSSIP])
def test_a_subclass_of_a_builtin_method_gives_the_same_result(name):
    method = make(name) if name in METHODS else GOSSIP[name]
    more = {"work": WORKS.get(name)} if name in METHODS else {"topology": "complete"}
    modes = [{}] if name in METHODS else [{"mode": "synchronous"}, {"mode": "asynchronous"}]
    for mode in modes:
        if mode and not getattr(method, mode["mode"]):
            continue
        options = {"stop": {"steps": 30}, "evaluate": {"steps": 7}, **more, **mode}
        one, other = (
            offbeat.run("quadratic(10, noise=0.1, workers=8)", m, "8 1..8", **options)
            for m in (method, derived(method))
        )
        np.testing.assert_array_equal(one.x, other.x)
        assert one.metrics == other.metrics


class Dsgd(Gossip):
    """D-SGD that computes in place if ``rude``, and otherwise follows the contract."""

    def __init__(self, rude):
        super().__init__({"x": Channel()})
        self.rude = rude

    def sum(self, a, b):
        return np.add(a, b, out=a if self.rude else None)

    def init(self, node):
        node.publish("x", node.x)
        return node.x

    def begin(self, node, gradient):
        node.x = self.sum(node.x, -0.1 * gradient)

    def ask(self, node):
        mixed = node.mix("x")
        node.x = self.sum(node.x, self.sum(mixed, 0.1 * mixed))
        return node.x

    def tell(self, node, gradient):
        node.publish("x", node.x)
        node.x = self.sum(node.x, -0.1 * gradient)

    def models(self, node):
        return self.sum(node.x, 1.0)


@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
def test_a_custom_gossip_method_may_compute_in_place(mode):
    one, other = (
        offbeat.run(Q, Dsgd(rude), "4 1..4", topology="ring", mode=mode, stop={"steps": 50})
        for rude in (True, False)
    )
    assert one.metrics == other.metrics
    np.testing.assert_array_equal(one.x, other.x)


class Emptying(Identity):
    def _compress(self, x, rng):
        message = super()._compress(x.copy(), rng)
        x[:] = 0
        return message


def test_a_custom_compressor_cannot_modify_its_input():
    for x in (np.ones((2, 3)), torch.ones(2, 3)):
        np.testing.assert_array_equal(Emptying().compress(x).dense(), np.ones((2, 3)))
        np.testing.assert_array_equal(x, np.ones((2, 3)))


class Shouting(MLP):
    """A custom model that modifies the samples it is given."""

    def gradient(self, x, a, y, c):
        a *= 0.5
        y[:] = 0
        return super().gradient(x, a, y, c)


def test_a_custom_model_cannot_modify_the_data():
    a, y = np.random.default_rng(0).random((30, 4)), np.arange(30) % 3
    shards = Shards(a, y, [np.arange(15), np.arange(15, 30)], batch="full")
    task = EmpiricalRisk(shards, Shouting([4, 5, 3]))
    x = np.ones((1, task.dim))
    first = task.evaluate(x[0])
    for _ in range(2):
        task.gradient(x, np.array([1]), np.array([0]))
    assert task.evaluate(x[0]) == first
    np.testing.assert_array_equal(shards.features, a)
    np.testing.assert_array_equal(shards.labels, y)


def test_a_subclass_is_not_bypassed_by_its_parents_fast_path():
    class Late(Constant):
        def finish(self, worker, number, start_s, steps=1):
            return super().finish(worker, number, start_s, steps) + 5

    law = Law([1.0, 1.0], lambda means, seed: Late(means))
    timing = offbeat.Fleet(workers=2, speeds=law).timing(0, 0)
    np.testing.assert_array_equal(timing.finish_all(0, np.zeros(2)), [6.0, 6.0])

    class Rounded(Identity):
        pass

    method = Dsgd(True)
    assert method.exact
    method.compressor = Rounded()
    assert not method.exact
    with pytest.raises(offbeat.ConfigError, match="Override coded instead"):
        type("Mine", (Compressed,), {"update": lambda *job: job})


def regressing(module, **options):
    g = torch.Generator().manual_seed(0)
    data = TensorDataset(torch.randn(60, 6, generator=g), torch.rand(60, 3, generator=g))
    return made(module, in_place, data, **options)


RUDE = {
    "module": (lambda: regressing(Positive()), "gradient", "pure(lr=0.1)"),
    "no_grad": (lambda: regressing(Positive(graph=True)), "gradient", "pure(lr=0.1)"),
    "full": (lambda: regressing(Positive(), batch="full"), "gradient", "pure(lr=0.1)"),
    "local": (lambda: regressing(Positive()), "local-steps(sgd, steps=2)", "local-sgd"),
    "task": (Rude, "gradient", "pure(lr=0.1)"),
    "work": (Rude, Halving(), "pure(lr=0.1)"),
    "compressed": (Rude, "compressed(topk(0.5))", "pure(lr=0.1)"),
    "method": (made, "gradient", Pure()),
    "gossip": (lambda: regressing(Positive()), "gradient", "dsgd(lr=0.1)"),
    "gossip task": (Rude, Halving(), "dsgd(lr=0.1)"),
}


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable")
@pytest.mark.parametrize("kind", RUDE)
def test_more_frequent_evaluation_changes_nothing(kind):
    task, work, method = RUDE[kind]
    gossip = {"topology": "ring"} if "dsgd" in str(method) else {}
    options = {"work": work, "stop": {"steps": 120}, **gossip}
    results = [
        offbeat.run(task(), method, "3 1..3", evaluate={"steps": every}, **options)
        for every in (10, 40, 120)
    ]
    assert len({result.final["loss"] for result in results}) == 1
    for result in results[1:]:
        np.testing.assert_array_equal(result.x, results[0].x)
    if kind == "method":
        plain = offbeat.run(task(), "pure(lr=0.1)", "3 1..3", stop={"steps": 120})
        np.testing.assert_array_equal(results[0].x, plain.x)


@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable")
@pytest.mark.parametrize("work", ["gradient", "local-steps(sgd, steps=3)", Halving()])
@pytest.mark.parametrize("task", [Rude, lambda: regressing(Positive())])
def test_a_runner_does_not_modify_the_model(task, work):
    """On Ray the model is shared between processes. Checks one job and a batch, twice each."""
    work = WORK.parse(work) if isinstance(work, str) else work
    runner = Runner(task(), work)
    x = runner.task.initial(0) - 1
    before = x.copy()
    x.flags.writeable = False
    jobs = [Job(i, i, i, x).set_input(i, 7 * i, work.steps) for i in range(3)]
    together = [job.payload.copy() for job in runner.compute(jobs)]
    for job in jobs:
        job.worker_state = None
    singly = [runner.compute([job])[0].payload for job in jobs]
    np.testing.assert_array_equal(x, before)
    np.testing.assert_array_equal(together, singly)


# -- Two threads -----------------------------------------------------------------------------------


class Slow(nn.Module):
    """A model that lets another thread run between two reads of its parameters."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.inner = nn.Linear(6, 3)

    def forward(self, a):
        first = self.inner(a)
        time.sleep(0.002)
        return first + self.inner(a)


def test_concurrent_evaluation_does_not_change_gradients():
    """A peer evaluates in a separate thread."""

    class Own:
        spec, workers, dim = None, 3, 4

        def initial(self, seed):
            return np.arange(4.0)

        def gradient(self, x, worker, draw):
            self.at = x
            time.sleep(0.002)
            return np.zeros(len(x)), 2 * self.at

        def evaluate(self, x):
            self.at = x[None]
            time.sleep(0.002)
            return {"loss": float(self.at.sum())}

    for task in (made(Slow()), guarded(Own())):
        x = task.initial(0)
        job = x[None], np.array([1]), np.array([2])
        true, facts = task.gradient(*job)[1], task.evaluate(2 * x)
        with ThreadPoolExecutor(1) as side:
            seen = [side.submit(task.evaluate, 2 * x) for _ in range(10)]
            gradients = [task.gradient(*job)[1] for _ in range(30)]
        assert all(one.result() == facts for one in seen)
        for gradient in gradients:
            np.testing.assert_array_equal(gradient, true)
