"""Old and new member names are interchangeable, and unrelated members keep working."""

import copy
import functools
import logging

import cloudpickle
import numpy as np
import pytest
from typing_extensions import override

import offbeat
from offbeat.algorithms.compression.sign import Sign
from offbeat.algorithms.gossip.adom import Adom
from offbeat.algorithms.gossip.contract import Gossip
from offbeat.algorithms.gossip.dsgd import DSGD
from offbeat.algorithms.server import Algorithm, Server
from offbeat.core.renamed_members import RenamedMethod
from offbeat.workers.tasks import quadratic
from offbeat.workers.tasks.contract import PROX, Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.work.compressed import compressed
from offbeat.workers.work.contract import Gradient, Work, as_work

METHODS = [
    (Gossip, "meet", "setup", "topology, task"),
    (Gossip, "suits", "validate_compressor", "d"),
    (Gossip, "speaks", "should_communicate", "k, rng"),
    (Server, "answers", "apply_attacks", "got"),
    (Server, "carry", "transfer_model", "region, back, token"),
    (Work, "keep", "init_state", "n, x"),
    (Work, "hears", "server_input_shapes", "d"),
    (Work, "width", "update_size", "d"),
    (Task, "right", "correct_predictions", "x, worker, noise, draw"),
    (Task, "nearest", "prox", "z, y, rho, worker"),
    (Task, "expect", "prefetch", "worker, draw"),
]
every_method = pytest.mark.parametrize(("base", "old", "new", "parameters"), METHODS)


def derive(base, source):
    """Return a concrete subclass of ``base`` whose body is the one-line ``source``."""
    namespace = {"Base": base, "__name__": __name__}
    exec(f"class Derived(Base):\n    {source}", namespace)
    cls = namespace["Derived"]
    cls.__abstractmethods__ = frozenset()
    return cls


def call_hook(target, old, new, parameters):
    """Call a hook as the runtime does."""
    names = tuple(parameters.split(", "))
    return RenamedMethod(old, new, names).find(target)(*[0] * len(names))


@every_method
def test_overrides_of_either_name_chain_through_super(base, old, new, parameters):
    cls = derive(base, f"def {new}(self, {parameters}): return ['first']")
    for name in (old, new, old):
        body = f"return [*super().{name}({parameters}), '{name}']"
        cls = derive(cls, f"def {name}(self, {parameters}): {body}")
    instance = object.__new__(cls)
    for name in (old, new):
        assert getattr(instance, name)(*parameters.split(",")) == ["first", old, new, old]


@every_method
def test_an_old_override_in_a_mixin_is_called(base, old, new, parameters):
    mixin = derive(object, f"def {old}(self, {parameters}): return 'mixin'")
    cls = type(base)("Mixed", (mixin, base), {})
    cls.__abstractmethods__ = frozenset()
    assert call_hook(object.__new__(cls), old, new, parameters) == "mixin"


@every_method
def test_an_unrelated_method_with_the_new_name_stays_the_users(base, old, new, parameters, caplog):
    parent = derive(base, f"def {old}(self, {parameters}): return 'hook'")
    with caplog.at_level(logging.WARNING, "offbeat"):
        cls = derive(parent, f"def {new}(self, other=1): return 'unrelated'")
    instance = object.__new__(cls)
    assert getattr(instance, new)() == "unrelated"
    assert call_hook(instance, old, new, parameters) == "hook"


@every_method
def test_an_unrelated_attribute_with_the_new_name_stays_the_users(base, old, new, parameters):
    instance = object.__new__(derive(base, f"def {old}(self, {parameters}): return 'hook'"))
    setattr(instance, new, 3)
    assert getattr(copy.deepcopy(instance), new) == 3
    assert vars(instance) == {new: 3}
    assert call_hook(instance, old, new, parameters) == "hook"


def test_a_method_that_is_not_taken_for_the_hook_is_reported(caplog):
    class Misspelt(DSGD):
        def setup(self, graph): ...

    assert "does not call Misspelt.setup" in caplog.text


def test_compatible_work_is_stored_under_its_checkpoint_key():
    method = object.__new__(derive(Algorithm, "compatible_work = ('gradient',)"))
    assert method.needs == method.compatible_work == ("gradient",)
    method.compatible_work = ("local-steps",)
    assert vars(method) == {"needs": ("local-steps",)}
    assert derive(Algorithm, "needs = ('dual',)").compatible_work == ("dual",)


def run_gossip(method):
    options = {"fleet": {"workers": 4}, "topology": "ring", "stop": {"steps": 5}, "progress": False}
    return offbeat.run("quadratic(3)", method, **options).x


def test_a_run_calls_the_old_hook_that_uses_its_own_setup():
    class Old(Adom):
        def setup(self, boost):
            self.boost = boost

        def meet(self, topology, task):
            self.setup(2.0)
            super().meet(topology, task)

    expected = run_gossip(Adom(boost=2.0))
    assert not np.array_equal(expected, run_gossip(Adom()))
    np.testing.assert_array_equal(run_gossip(Old()), expected)
    np.testing.assert_array_equal(run_gossip(cloudpickle.loads(cloudpickle.dumps(Old()))), expected)


def test_a_guarded_task_passes_on_an_unrelated_member():
    class Old:
        workers = 1
        dim = 3

        def prox(self, v, step):
            return "unrelated"

        def nearest(self, z, y, rho, worker):
            return y

    task = guarded(Old())
    assert task.prox(0, 0) == "unrelated"
    y = np.ones((1, 3))
    np.testing.assert_array_equal(PROX.find(task)(y, y, 1.0, [0]), y)


@pytest.mark.parametrize("names", [("keep", "width"), ("init_state", "update_size")])
def test_duck_typed_work_may_use_either_name(names):
    members = {
        "steps": 1,
        "update": lambda self, task, x, worker, draw, steps, kept: task.gradient(x, worker, draw),
        names[0]: lambda self, n, x: {"count": np.zeros(n)},
        names[1]: lambda self, d: d,
    }
    duck = type("Duck", (), members)()
    work = as_work(duck)
    assert list(work.init_state(2, np.zeros(3))) == ["count"]
    assert (work.update_size(3), work.server_input_shapes(3), work.half) == (3, {}, False)
    options = {"fleet": {"workers": 2}, "stop": {"steps": 6}, "progress": False}
    result = offbeat.run(quadratic(3, workers=2), "pure", work=duck, **options)
    expected = offbeat.run(quadratic(3, workers=2), "pure", **options)
    np.testing.assert_array_equal(result.x, expected.x)


@every_method
def test_a_hook_that_is_replaced_later_is_called(base, old, new, parameters):
    for name in (old, new):
        instance = object.__new__(derive(base, "pass"))
        setattr(instance, name, eval(f"lambda {parameters}: 'replaced'"))
        assert call_hook(instance, old, new, parameters) == "replaced"


class OldSteps(Work):
    """An update rule of an early release, whose own members have today's names of its hooks."""

    update_size = 0.5
    server_input_shapes = "none"

    def init_state(self, n):
        return {"calls": np.zeros(n)}

    def keep(self, n, x):
        return self.init_state(n)

    def update(self, task, x, worker, draw, steps, kept):
        kept["calls"] += 1
        losses, gradients = task.gradient(x, worker, draw)
        return losses, 2 * self.update_size * gradients


@pytest.mark.parametrize(
    ("method", "wrap"),
    [("pure", copy.copy), ("dsgd", copy.copy), ("pure", lambda work: compressed("identity", work))],
)
def test_a_run_leaves_unrelated_members_of_a_work_alone(method, wrap):
    options = {"fleet": {"workers": 4}, "stop": {"steps": 8}, "progress": False}
    if method == "dsgd":
        options["topology"] = "ring"
    result = offbeat.run("quadratic(3)", method, work=wrap(OldSteps()), **options)
    expected = offbeat.run("quadratic(3)", method, work=wrap(Gradient()), **options)
    np.testing.assert_array_equal(result.x, expected.x)


@pytest.mark.parametrize("name", ["apart", "compresses_on_device"])
def test_a_compressor_declares_tensors_under_either_name(name):
    declared = derive(Sign, f"{name} = True")
    assert declared.apart is declared.compresses_on_device is True
    inherited = derive(Sign, "pass")
    assert inherited.apart is inherited.compresses_on_device is False


@pytest.mark.parametrize("name", ["apart", "computes_on_device"])
def test_a_renamed_property_chains_through_super(name):
    task = object.__new__(
        derive(Task, f"@property\n    def {name}(self): return not super().{name}")
    )
    assert task.apart is task.computes_on_device is True
    assert guarded(type("Duck", (), {name: True})()).computes_on_device


@pytest.mark.parametrize("declared", ["lr", "d, lr", "d, factor=2", "*args, **kwargs"])
def test_an_unmarked_method_with_other_parameters_is_unrelated(declared):
    cls = derive(Work, f"def update_size(self, {declared}): return 'unrelated'")
    assert call_hook(object.__new__(cls), "width", "update_size", "d") == 0


def test_a_hook_need_not_be_a_plain_function():
    work = Gradient()
    work.update_size = functools.partial(lambda extra, d: d + extra, 2)
    assert call_hook(work, "width", "update_size", "d") == 2


def test_a_marked_override_may_name_its_parameters_freely():
    class Marked(Adom):
        @override
        def setup(self, graph, problem):
            self.boost = 2.0
            super().setup(graph, problem)

    expected = run_gossip(Adom(boost=2.0))
    for method in (Marked(), cloudpickle.loads(cloudpickle.dumps(Marked()))):
        np.testing.assert_array_equal(run_gossip(method), expected)


def test_a_marked_override_of_an_unrelated_method_is_unrelated():
    class Child(derive(Gradient, "def update_size(self, lr): return 'parent'")):
        @override
        def update_size(self, lr):
            return "child"

    assert call_hook(Child(), "width", "update_size", "d") == 0
