"""A custom gossip method is computed one node at a time, unless stacking gives the same numbers."""

import copy
from collections import deque

import numpy as np
import pytest
from canonical import METHODS

import offbeat
from offbeat.algorithms.compression.identity import Identity
from offbeat.algorithms.gossip.dsgd import DSGD
from offbeat.extend import Capabilities, Channel, Gossip, Node
from offbeat.runtime.gossip.simulated.vectorized.waves import ExchangeWaves
from offbeat.testing import verify_capabilities
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.tasks import Quadratic

N = 8
D = 5
CENTRES = np.random.default_rng(0).standard_normal((N, D)) * np.arange(1, N + 1)[:, None]
NOISY = f"quadratic({D}, noise=0.3, workers={N})"
OUTAGE = [{"worker": 2, "from_s": 3.5, "to_s": 9.0}]
OUTAGES_FROM_START = [{"worker": 1, "from_s": 0.0, "to_s": 4.0}, *OUTAGE]
MODES = ["synchronous", "asynchronous"]


def run(method, task=NOISY, fleet=N, steps=20, topology="ring", **options):
    stop = {"steps": steps}
    return offbeat.run(task, method, fleet, topology, stop=stop, progress=False, **options)


class Descent(Gossip):
    """Mix, then step along ``direction``."""

    def __init__(self, compressor="identity"):
        super().__init__({"x": Channel(gain=0.5)}, compressor)
        self.lr = 0.1

    def init(self, node: Node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.x + 0.5 * node.mix("x")
        return node.x

    def tell(self, node, gradient):
        node.x = node.x - self.lr * self.direction(node, gradient)
        node.publish("x", node.x)

    def direction(self, node, g):
        return g


def make_method_class(rule, **members):
    return type("Mine", (Descent,), {"direction": rule, **members})


def normalize_every_25th_step(self, node, g):
    self.t = getattr(self, "t", 0) + 1
    return g / np.linalg.norm(g) if self.t % 25 == 0 else g


ONE_NODE_RULES = {
    "norm": lambda self, node, g: g / np.linalg.norm(g),
    "dot": lambda self, node, g: g / np.sqrt(g @ g),
    "max": lambda self, node, g: g / np.abs(g).max(),
    "clip": lambda self, node, g: g * min(1.0, 15.0 / np.linalg.norm(g)),
    "length": lambda self, node, g: g / len(g),
    "late": normalize_every_25th_step,
}


@pytest.mark.parametrize("name", ONE_NODE_RULES)
def test_a_method_for_one_node_matches_a_plain_loop(name):
    rule = ONE_NODE_RULES[name]
    task = Quadratic(CENTRES)
    w = TOPOLOGIES.parse("ring", n=N).matrix(0).toarray()
    x = np.tile(task.initial(0), (N, 1))
    selves = [Descent() for _ in range(N)]
    for _ in range(30):
        x = x + 0.5 * (w @ x - x)
        x = np.array([x[i] - 0.1 * rule(selves[i], None, x[i] - CENTRES[i]) for i in range(N)])
    np.testing.assert_allclose(
        run(make_method_class(rule)(), task, steps=30).x, x.mean(0), atol=1e-12
    )


def make_momentum_class(where):
    def momentum(self, node, g):
        owner, name = (self, "m") if where == "self" else (node, where)
        setattr(owner, name, 0.5 * getattr(owner, name, 0.0) + g)
        return getattr(owner, name)

    def init(self, node):
        node.m = 0 * node.x
        node.publish("x", node.x)

    return make_method_class(momentum, init=init)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("outages", [[], OUTAGE])
def test_state_on_self_belongs_to_one_node(mode, outages):
    fleet = {"workers": N, "speeds": "1..2", "outages": outages, "on_outage": "lose"}
    method = make_momentum_class("self")()
    on_self = run(method, fleet=fleet, mode=mode)
    np.testing.assert_array_equal(
        on_self.x, run(make_momentum_class("m")(), fleet=fleet, mode=mode).x
    )
    assert not hasattr(method, "m")
    assert on_self.notes == []


@pytest.mark.parametrize("mode", MODES)
def test_state_in_a_class_attribute_belongs_to_one_node(mode):
    def momentum(self, node, g):
        self.state["m"] = 0.5 * self.state["m"] + g
        return self.state["m"]

    kind = make_method_class(momentum, state={"m": 0.0})
    options = {"fleet": f"{N} 1..2", "mode": mode}
    np.testing.assert_array_equal(
        run(kind(), **options).x, run(make_momentum_class("m")(), **options).x
    )
    assert kind.state == {"m": 0.0}


def test_a_log_on_the_class_shows_the_run_and_not_the_trial():
    def record(self, node, g):
        self.shapes.append(g.shape)
        return g

    kind = make_method_class(record, shapes=[])
    run(kind(), steps=4)
    assert kind.shapes == 4 * [(N, D)]


def windowed(self, node, g):
    self.window = getattr(self, "window", deque(maxlen=3))
    self.window.append(g / np.linalg.norm(g))
    return sum(self.window)


class Noisy(Descent):
    def __init__(self, compressor):
        super().__init__(compressor)
        self.rng = np.random.default_rng(3)

    def direction(self, node, g):
        return g + self.rng.standard_normal(g.shape)


@pytest.mark.each(10)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    ("kind", "compressor"),
    [
        (make_momentum_class("self"), "identity"),
        (make_momentum_class("_m"), "identity"),
        (make_method_class(windowed), "randk(0.6)"),
        (Noisy, "identity"),
    ],
)
def test_state_is_resumed_and_replayed(kind, compressor, mode, tmp_path):
    whole = run(kind(compressor), fleet=f"{N} 1..2", mode=mode, steps=14)
    run(kind(compressor), fleet=f"{N} 1..2", mode=mode, steps=6, folder=tmp_path, evaluate={})
    resumed = offbeat.resume(tmp_path, algorithm=kind(compressor), overrides=["stop.steps=14"])
    np.testing.assert_array_equal(resumed.x, whole.x)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, algorithm=kind(compressor)).x, whole.x)


@pytest.mark.wide
@pytest.mark.parametrize("engine", ["ray", "zmq"])
def test_other_engines_compute_the_same(engine, tmp_path):
    kind = make_method_class(windowed)
    options = {"task": "quadratic(5, noise=0.3)", "fleet": 3}
    live = {"engine": engine, "clock": "real", "pace": 0.001, "folder": tmp_path}
    (tmp_path.parent / "windowed.py").write_text(WINDOWED_FILE)
    text = f"{tmp_path.parent / 'windowed.py'}:Windowed()"
    run(text, steps=6, **options, **live)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=14"])
    np.testing.assert_allclose(resumed.x, run(kind(), steps=14, **options).x, atol=1e-12)
    np.testing.assert_array_equal(offbeat.replay(tmp_path).x, resumed.x)


WINDOWED_FILE = """
import numpy as np
from offbeat.extend import Channel, Gossip

class Windowed(Gossip):
    def __init__(self):
        super().__init__({"x": Channel(gain=0.5)})
        self.window = []

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = node.x + 0.5 * node.mix("x")
        return node.x

    def tell(self, node, g):
        self.window = [*self.window[-2:], g / np.linalg.norm(g)]
        node.x = node.x - 0.1 * sum(self.window)
        node.publish("x", node.x)
"""


def test_state_that_cannot_be_saved_is_refused_on_resume_only(tmp_path):
    def rule(self, node, g):
        self.seen = frozenset([float(g.flat[0])])
        return g

    run(make_method_class(rule)(), folder=tmp_path)
    with pytest.raises(offbeat.ConfigError, match=r"Mine\.seen changes .* frozenset cannot"):
        offbeat.resume(tmp_path, algorithm=make_method_class(rule)(), overrides=["stop.steps=30"])


def shapes_in_run(rule, **members):
    """Return the shape of the gradients in the run's last round, and the result."""
    shapes = []

    def spy(self, node, g):
        shapes.append(g.shape)
        return rule(self, node, g)

    result = run(make_method_class(spy, **members)())
    return shapes[-1], result


RATES = np.linspace(0.5, 1, N)[:, None]


@pytest.mark.parametrize(
    "rule",
    [
        lambda self, node, g: g / np.linalg.norm(g, axis=-1, keepdims=True),
        lambda self, node, g: g / np.linalg.norm(g, axis=1)[:, None],
        lambda self, node, g: RATES * g,
        make_momentum_class("self").direction,
        lambda self, node, g: g + np.random.standard_normal(g.shape),
    ],
)
def test_a_method_for_stacked_nodes_stays_stacked(rule):
    np.random.seed(0)
    shape, result = shapes_in_run(rule)
    np.random.seed(0)
    _, declared = shapes_in_run(rule, capabilities=Capabilities(batch_invariant=True))
    assert (shape, result.notes) == ((N, D), [])
    np.testing.assert_array_equal(result.x, declared.x)


def test_declared_capabilities_apply_and_are_not_inherited():
    assert shapes_in_run(Descent.direction, capabilities=Capabilities())[0] == (D,)
    parent = make_method_class(Descent.direction, capabilities=Capabilities(batch_invariant=True))
    child = type("Child", (parent,), {"direction": ONE_NODE_RULES["norm"]})
    np.testing.assert_array_equal(
        run(child()).x, run(make_method_class(ONE_NODE_RULES["norm"])()).x
    )


def test_an_ambiguous_first_axis_gets_a_note():
    shape, result = shapes_in_run(lambda self, node, g: g - 0.5 * g.mean(axis=0))
    assert shape == (D,)
    assert "uses the first axis" in result.notes[0]


def test_mixing_what_was_just_published_gets_a_note():
    def rule(self, node, g):
        node.publish("x", node.x - g)
        return -node.mix("x")

    assert "mixes a channel after publishing" in run(make_method_class(rule)()).notes[0]


def test_a_node_may_skip_publishing():
    def tell(self, node, g):
        node.x = node.x - 0.1 * g
        if g[0] > 0:
            node.publish("x", node.x)

    task = Quadratic(CENTRES)
    w = TOPOLOGIES.parse("ring", n=N).matrix(0).toarray()
    x = public = np.tile(task.initial(0), (N, 1))
    for _ in range(20):
        x = x + 0.5 * (w @ public - public)
        g = x - CENTRES
        x = x - 0.1 * g
        public = np.where(g[:, :1] > 0, x, public)
    result = run(
        make_method_class(Descent.direction, tell=tell, capabilities=Capabilities())(), task
    )
    np.testing.assert_allclose(result.x, x.mean(0), atol=1e-12)
    assert result.final["consensus"] == pytest.approx(np.sqrt(x.var(0).sum()))


def with_capabilities(method, capabilities):
    method = copy.deepcopy(method)
    method.__class__ = type("Mine", (type(method),), {"capabilities": capabilities})
    method.__class__.__module__ = "mine"
    return method


@pytest.mark.each(10)
@pytest.mark.parametrize("name", [name for name in METHODS if METHODS[name].synchronous])
@pytest.mark.parametrize(
    "faults", [{}, {"loss": 0.2}, {"outages": OUTAGES_FROM_START, "on_outage": "lose"}]
)
def test_built_in_methods_give_the_same_numbers_node_by_node(name, faults):
    method = METHODS[name]
    fleet = {"workers": N, "bandwidth": 1e4, **(faults if method.varying else {})}
    options = {"fleet": fleet, "topology": "complete", "steps": 12}
    stacked = run(method, **options)
    plain = run(with_capabilities(method, Capabilities()), **options)
    np.testing.assert_array_equal(plain.x, stacked.x)
    assert plain.metrics == stacked.metrics


@pytest.mark.each(7)
@pytest.mark.parametrize("method", ["motef", "beer", "deepsqueeze"])
@pytest.mark.parametrize("compressor", ["identity", "topk(0.4)"])
def test_a_node_may_be_absent_before_it_has_published(method, compressor):
    task = Quadratic(np.tile(np.arange(5.0), (N, 1)))
    fleet = {"workers": N, "outages": OUTAGES_FROM_START, "on_outage": "lose"}
    result = run(f"{method}(lr=0.05, compressor='{compressor}')", task, fleet, 400, evaluate={})
    assert result.final["loss"] < 1e-3 * result.metrics[0]["loss"]


def test_a_stacked_checkpoint_continues_node_by_node(tmp_path):
    stacked = with_capabilities(
        make_momentum_class("self")("topk(0.4)"), Capabilities(batch_invariant=True)
    )
    run(stacked, steps=7, folder=tmp_path)
    plain = with_capabilities(make_momentum_class("self")("topk(0.4)"), Capabilities())
    resumed = offbeat.resume(tmp_path, algorithm=plain, overrides=["stop.steps=20"])
    np.testing.assert_array_equal(resumed.x, run(stacked).x)
    assert "continues one node at a time" in resumed.notes[0]


def test_a_declared_method_is_vectorised_asynchronously(monkeypatch):
    calls = []
    compute = ExchangeWaves.compute
    monkeypatch.setattr(ExchangeWaves, "compute", lambda waves: (calls.append(1), compute(waves)))
    method = DSGD(0.1, 0.5, "adapt-then-combine")
    options = {"fleet": f"{N} lognormal(0.5)", "mode": "asynchronous"}
    plain = run(with_capabilities(method, None), **options)
    assert not calls
    declared = Capabilities(batch_invariant=True, mutates_inputs=False)
    fast = run(with_capabilities(method, declared), **options)
    assert calls
    np.testing.assert_array_equal(fast.x, plain.x)


def in_place(self, node, g):
    node.publish("x", node.x)
    node.x -= 0.1 * g


@pytest.mark.wide
def test_declarations_are_verified():
    stacks = Capabilities(batch_invariant=True, mutates_inputs=False)
    verify_capabilities(make_method_class(Descent.direction, capabilities=stacks)())
    for rule in ("norm", "clip", "late"):
        with pytest.raises(AssertionError, match="Mine declares batch_invariant=True"):
            verify_capabilities(make_method_class(ONE_NODE_RULES[rule], capabilities=stacks)())
    with pytest.raises(AssertionError, match="Mine declares mutates_inputs=False"):
        verify_capabilities(
            make_method_class(Descent.direction, tell=in_place, capabilities=stacks)()
        )


class Thresholded(Identity):
    draws = False
    axis = None

    def _compress(self, x, rng):
        limit = 0.5 * np.abs(x).max(axis=self.axis, keepdims=True)
        return super()._compress(np.where(np.abs(x) >= limit, x, 0.0), rng)


@pytest.mark.parametrize("topology", ["ring", "matching"])
def test_a_custom_compressor_sees_one_node_at_a_time(topology):
    by_row = type("ByRow", (Thresholded,), {"axis": 1})
    plain, right = (run(Descent(kind()), topology=topology) for kind in (Thresholded, by_row))
    np.testing.assert_array_equal(plain.x, right.x)
    assert plain.final == right.final
