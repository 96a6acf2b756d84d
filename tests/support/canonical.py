"""The canonical problem for comparing gossip methods, and helpers to run them on it."""

from functools import cache

import numpy as np

from offbeat.algorithms.gossip import (
    adom,
    adom_plus,
    beer,
    cedas,
    choco,
    deepsqueeze,
    dsgd,
    dsgt,
    exact_diffusion,
    gradient_push,
    graph_scaffnew,
    innovation,
    momentum_tracking,
    motef,
    motef_auto,
    motef_vr,
    noloco,
    sparta,
)
from offbeat.runtime.experiment.components import make_work
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.gossip.node.asynchronous import ANSWERED
from offbeat.runtime.gossip.node.channels import NodeChannels
from offbeat.runtime.gossip.node.experiment_network import ExperimentNetwork
from offbeat.runtime.gossip.node.network import LocalView
from offbeat.runtime.gossip.simulated.asynchronous import AsynchronousLoop
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.runtime.run.records import Records
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import LeastSquares

N, D = 8, 20


def canonical(n=N, d=D, m=30, seed=0, het=1.0, noise=0.0):
    r = np.random.RandomState(seed)
    xs = r.randn(d)
    a = r.randn(n, m, d) / np.sqrt(m)
    b = np.empty((n, m))
    for i in range(n):
        xi = xs + het * r.randn(d)
        b[i] = a[i] @ xi + 0.1 * r.randn(m)
    return LeastSquares(a, b, noise)


L = canonical().smoothness


def ctad(lr, **more):
    return dsgd(lr=lr, order="combine-then-adapt", **more)


# One configuration per method, stable on the canonical problem with noise 0.1.
METHODS = {
    "dsgd": dsgd(lr=0.03),
    "dsgd, combine first": ctad(0.03, momentum=0.9),
    "dsgt": dsgt(lr=0.03),
    "dsgt, combine first": dsgt(lr=0.02, order="combine-then-adapt"),
    "momentum-tracking": momentum_tracking(lr=0.005),
    "exact-diffusion": exact_diffusion(lr=0.03),
    "cedas": cedas(lr=0.03),
    "choco": choco(lr=0.03, compressor="topk(4)"),
    "choco, overlapped": choco(lr=0.03, order="overlapped"),
    "deepsqueeze": deepsqueeze(lr=0.03, compressor="qsgd(8)"),
    "beer": beer(lr=0.02, compressor="topk(4)"),
    "motef": motef(lr=0.02, gamma=0.3, compressor="qsgd(8)"),
    "motef-auto": motef_auto(lr=0.02, gamma=0.5),
    "motef-vr": motef_vr(lr=0.02, compressor="randk(0.3)"),
    "graph-scaffnew": graph_scaffnew(lr=0.1, p=0.6),
    "sparta": sparta(lr=0.03, share=0.3),
    "gradient-push": gradient_push(lr=0.03),
    "noloco": noloco(lr=0.02, momentum=0.5),
    "consensus-innovation": innovation(lr=0.1),
    "adom": adom(smooth=4.0, mu=0.02, boost=5.0),
    "adom-plus": adom_plus(smooth=4.0, mu=0.02),
}
GRAPHS = (
    *("ring", "star", "complete", "exponential", "random-regular", "one-peer-exponential"),
    *("base", "matching", "random-edge", "equidyn", "dropout(ring(8))", "mobile"),
)


@cache
def on(graph):
    """Return the named graph on the canonical problem's nodes."""
    return TOPOLOGIES.parse(graph, n=N)


def bears(method, graph, loss=0.0):
    """Return whether a method supports the setting. Conformance tests cover its refusals."""
    if not method.varying and (on(graph).period != 1 or on(graph).directed or loss):
        return False
    return not (loss and on(graph).directed and not method.pushes)


def experiment(task, method, topology="ring", fleet="8", **more):
    made = TOPOLOGIES.parse(topology, n=task.workers) if isinstance(topology, str) else topology
    fleet = Fleet.parse(fleet) if isinstance(fleet, str) else fleet
    ends = {"stop": Stop(steps=1), "evaluate": Evaluate(steps=1)}
    options = {"task": task, "algorithm": method, "topology": made, "fleet": fleet, **ends}
    options["work"] = make_work(None, method, 0)
    return Experiment(**options | more)


def engine(kind, *parts, steps=10**6, every=None, initial=None, **more):
    more |= {"stop": Stop(steps=steps), "evaluate": Evaluate(steps=every)}
    more |= {"mode": "asynchronous" if kind is AsynchronousLoop else "synchronous"}
    made = experiment(*parts, **more)
    return kind(made, Records(made.fleet, None), initial=initial)


def rounds(task, method, topology="ring", fleet=None, **more):
    """Return a started synchronous engine."""
    made = engine(SynchronousLoop, task, method, topology, fleet or f"{task.workers}", **more)
    made._start()
    return made


def pairs(task, method, topology="ring", fleet=None, **more):
    return engine(AsynchronousLoop, task, method, topology, fleet or f"{task.workers}", **more)


def under_way(made, name):
    """Return the amounts that half-finished exchanges or shares will still move."""
    total = np.zeros(1)
    for i, node in enumerate(made.nodes):
        if made.method.pushes:
            for j, given in node.node._out[name].items():
                total = total + given - made.nodes[j].node._back[name].get(i, 0.0)
            continue
        for j, at in node.exchanges.items():
            moved = at.phase is ANSWERED and made.nodes[j].exchanges[i].number > at.number
            if moved and name in at.mine.keys() & at.theirs.keys():
                total = total + at.weight * (at.theirs[name] - at.mine[name])
    return total


def mixed(made):
    """Return X as papers define it, after mixing in the last round's messages."""
    node, (name, channel) = made.node, next(iter(made.method.channels.items()))
    late = made.method.spec.options.get("order") in ("adapt-then-combine", "paper")
    if not late and made.method.spec.name != "deepsqueeze":
        return node.x
    node.exchange(made.network.round(made.round), made.network.parts)
    return node.x + channel.gain * node.mix(name)


class Peers:
    """All nodes of a run as separate objects, with messages passed between them."""

    def __init__(self, task, method, topology="ring", loss=0.0, initial=None):
        n = task.workers
        self.task, self.method, self.k = task, method, 0
        self.network = ExperimentNetwork(
            experiment(task, method, topology, Fleet(workers=n, loss=loss))
        )
        start = np.repeat(task.initial(0)[None], n, axis=0) if initial is None else initial
        self.nodes = [
            NodeChannels(self.network, i, start[i], common=initial is None) for i in range(n)
        ]
        for i, node in enumerate(self.nodes):
            wanted = method.init(node)
            node.end_start_phase()
            if wanted is not None:
                method.begin(node, self.gradient(i, wanted))

    def gradient(self, i, points):
        work, at = self.network.experiment.work, (np.array([i]), np.array([self.k]))

        def one(x):
            return work.update(self.task, x[None], *at, np.ones(1, int), {})[1][0]

        return tuple(map(one, points)) if isinstance(points, tuple) else one(points)

    def advance(self):
        now = self.network.round(self.k)
        self.k += 1  # indexed by draw
        links = [LocalView.of(now, i) for i in range(len(self.nodes))]
        sent = [node.outbox(mine) for node, mine in zip(self.nodes, links, strict=True)]
        for i, node in enumerate(self.nodes):
            node.inbox(links[i], {j: node.read(m[i]) for j, m in enumerate(sent) if i in m})
        for i, node in enumerate(self.nodes):
            self.method.tell(node, self.gradient(i, self.method.ask(node)))

    @property
    def x(self):
        return np.stack([self.method.models(node) for node in self.nodes])
