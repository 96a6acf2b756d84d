"""The links of a gossip run: a topology; some messages are lost, some nodes are away."""

import math
from bisect import bisect_right
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.algorithms.gossip import Gossip
from offbeat.core.instances import copy_instance
from offbeat.core.randomness import Streams, rng
from offbeat.core.state import Stateful
from offbeat.runtime.compute.isolation import IsolatedGossip, list_shared
from offbeat.runtime.experiment.checks import dropping
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.method_trial import adopt_class_state
from offbeat.workers.fleet.fleet import Fleet, Timing
from offbeat.workers.fleet.links import Links, Route
from offbeat.workers.fleet.traffic import Layers
from offbeat.workers.layout import find_tensor_shapes
from offbeat.workers.tasks.contract import guarded, ours

KEPT_ROUNDS = 64
MOST_PADDED = 4  # entries of a table of neighbours, for each neighbour
NOTHING: Any = 0.0  # what is mixed on a channel before anything is published


@dataclass(frozen=True)
class RoundGraph:
    """Who hears whom in one round: m messages, and the weights.

    Args:
        matrix: ``[n, n]``; the weights of links that fail are back on the diagonal.
        src, dst, weight: ``[m]``, of the messages that are sent, by dst.
        through: ``[m]``, those that are received; None for all.
        reach: ``[n]``, to how many each node sends, if to more than hear it now.
    """

    matrix: sparse.csr_array
    src: NDArray
    dst: NDArray
    weight: NDArray
    through: NDArray | None = None
    reach: NDArray | None = None

    @cached_property
    def out(self) -> NDArray:
        """``[n]``: how many messages each node sends."""
        if self.reach is not None:
            return self.reach
        return np.bincount(self.src, minlength=self.matrix.shape[0])

    @cached_property
    def messages(self) -> int:
        """How many all send together."""
        return int(self.out.sum())

    def alike(self, size: int) -> NDArray:
        """``[n]``: bytes that each sends if all messages have ``size``; made once."""
        if size not in self._alike:
            self._alike[size] = size * self.out
        return self._alike[size]

    @cached_property
    def _alike(self) -> dict[int, NDArray]:
        return {}

    @cached_property
    def _count(self) -> NDArray:
        return np.bincount(self.dst, minlength=self.matrix.shape[0])

    @cached_property
    def heard(self) -> bool:
        """Whether each node hears another."""
        return bool(self._count.all())

    @cached_property
    def _heard(self) -> NDArray:
        """``[most, n]``: whom each node hears; n stands for nobody."""
        n, count = self.matrix.shape[0], self._count
        first = np.cumsum(count) - count
        heard = np.full((count.max(initial=0), n), n)
        for place, row in enumerate(heard):
            longer = count > place
            row[longer] = self.src[first[longer] + place]
        return heard

    def latest(self, time_s: NDArray, sent_s: NDArray) -> NDArray:
        """``[n]``: ``time_s``, or the last ``sent_s`` of whom each hears, if that is later."""
        most = int(self._count.max(initial=0))
        if most * len(time_s) > MOST_PADDED * (len(self.dst) + len(time_s)):  # there is a hub
            latest = time_s.copy()
            np.maximum.at(latest, self.dst, sent_s[self.src])
            return latest
        if most * len(time_s) > len(self.dst):
            sent_s = np.append(sent_s, -np.inf)
        latest = np.maximum.reduce(sent_s.take(self._heard), axis=0, initial=-np.inf)
        return np.maximum(time_s, latest)

    def received(self, x: NDArray) -> NDArray:
        """``x [m, ...]`` of the messages that are received."""
        return x if self.through is None else x[self.through]


@dataclass
class LocalView:
    """What one node sees of a round."""

    gives: dict[int, float]
    """The weights with which others take this node's vector."""
    shares: dict[int, float]
    """The same, of all to whom messages are sent, whether they arrive or not."""
    takes: dict[int, float]
    """The weights with which this node takes theirs."""
    own: float

    @classmethod
    def of(cls, graph: RoundGraph, node: int) -> "LocalView":
        """What ``node`` sees of the round of all nodes."""
        got = np.ones(len(graph.src), bool) if graph.through is None else graph.through
        out, back = graph.src == node, graph.dst == node
        # Plain numbers: numpy's own would make single precision double.
        return cls(
            gives=_pairs(graph.dst, graph.weight, out & got),
            shares=_pairs(graph.dst, graph.weight, out),
            takes=_pairs(graph.src, graph.weight, back & got),
            own=float(graph.matrix.diagonal()[node]),
        )

    @cached_property
    def _chances(self) -> list[float]:
        chances = np.abs(list(self.takes.values()))
        total = (chances / chances.sum()).cumsum()
        return (total / total[-1]).tolist()

    def partner(self, draw: float) -> int:
        """Whom a ``draw`` in [0, 1) picks of those it hears, by their weights."""
        return list(self.takes)[bisect_right(self._chances, draw)]

    def without(self, gone: Sequence[int], pushes: bool) -> "LocalView":
        """The same without some nodes: their weight is this node's own."""
        gives, shares, takes = (
            {j: weight for j, weight in weights.items() if j not in gone}
            for weights in (self.gives, self.shares, self.takes)
        )
        before, after = (self.shares, shares) if pushes else (self.takes, takes)
        own = self.own + sum(weight for j, weight in before.items() if j not in after)
        return LocalView(gives, shares, takes, own)


def _pairs(node: NDArray, weight: NDArray, which: NDArray) -> dict[int, float]:
    return dict(zip(node[which].tolist(), weight[which].tolist(), strict=True))


class Network:
    """What all nodes of a gossip run share: it answers who hears whom in each round.

    Args:
        experiment: what is run.
    """

    def __init__(self, experiment: Experiment) -> None:
        e = self.experiment = experiment
        assert e.topology is not None
        assert isinstance(e.algorithm, Gossip)
        self._rates = e.bind_method_schedule()
        self._algorithm: Gossip = e.algorithm if self._rates is None else copy(e.algorithm)
        compressor = e.algorithm.compressor.for_shapes(find_tensor_shapes(e.task))
        if compressor is not e.algorithm.compressor:
            self._algorithm = copy(self._algorithm)
            self._algorithm.compressor = compressor
        self._lr: Any = getattr(e.algorithm, "lr", None)
        self.topology, self.loss = e.topology, e.fleet.loss
        layout = guarded(e.task).buffer_layout
        # How many numbers of its buffers a node sends with each message.
        self.mixed_buffers = layout.floats if layout is not None and e.averages_buffers else 0
        self._links = e.fleet.links
        if self._links is not None:
            self.loss = float(self._links.lossy)
        self._algorithm.meet(e.topology, e.task)
        self.method: Any = self._algorithm
        if not ours(self._algorithm):
            shared = list_shared(self._algorithm, e.task, e.topology)
            self._algorithm = copy_instance(self._algorithm, shared)
            adopt_class_state(self._algorithm, shared, e.task.dim)
            self.method = IsolatedGossip(self._algorithm, shared, scheduled=self._rates is not None)
        topology, self._pushes, self._asynchronous = e.topology, self.method.pushes, e.asynchronous
        self.dropping = dropping(e.fleet)
        steady = not (self.loss or self.dropping or self.method.pauses)
        self.fixed = topology.period == 1 and steady
        alike = self._asynchronous or not self.loss
        self._one = topology.period == 1 and alike and not self.method.pauses  # kind of rounds
        self._streams = Streams(e.seed, "loss", topology.n)
        self._whole = lru_cache(maxsize=min(topology.period or 1, KEPT_ROUNDS))(self._round)
        self._silent = lru_cache(maxsize=KEPT_ROUNDS)(self._nobody_speaks)

    def add_note(self, note: str) -> None:
        """Add a warning to the run's notes, once."""
        if note not in self.experiment.notes:
            self.experiment.notes.append(note)

    def set_learning_rate(self, k: int) -> None:
        """Give the method the scheduled learning rate of round ``k``, before it is called."""
        if self._rates is not None:
            algorithm: Any = self._algorithm  # one with a schedule has an ``lr``
            algorithm.lr = self._lr * self._rates.factor(k)

    @cached_property
    def start(self) -> NDArray:
        """``[d]``: where all nodes begin."""
        return self.experiment.task.initial(self.experiment.seed)

    def round(self, k: int, present: NDArray | None = None) -> RoundGraph:
        """Round ``k`` among the nodes ``present [n]`` (a mask; None for all)."""
        if self.method.pauses and self._silent(k):
            return self._silence
        whole = self.whole(k)
        if not self.loss and present is None:
            return whole
        n, src, dst, weight = self.topology.n, whole.src, whole.dst, whole.weight
        diagonal = whole.matrix.diagonal()
        if present is not None:
            there = present[src] & present[dst]
            # Who keeps a weight that goes nowhere: the giver of a share, the taker of an average.
            owner = src if self._pushes else dst
            np.add.at(diagonal, owner[~there], weight[~there])
            src, dst, weight = src[there], dst[there], weight[there]
        through = np.ones(len(src), bool)
        if self.loss:
            through = self._arrives(k, src, dst)
            if not self._pushes:
                through &= self._arrives(k, dst, src)  # paired: both ways, or neither
                np.add.at(diagonal, dst[~through], weight[~through])
        place = (
            np.concatenate([dst[through], np.arange(n)]),
            np.concatenate([src[through], np.arange(n)]),
        )
        values = np.concatenate([weight[through], diagonal])
        matrix = sparse.csr_array(sparse.coo_array((values, place), shape=(n, n)))
        return RoundGraph(matrix, src, dst, weight, through)

    def whole(self, k: int) -> RoundGraph:
        """Round ``k`` if nothing is lost and nobody away."""
        return self._whole(k if self.topology.period is None else k % self.topology.period)

    def place(self, k: int) -> int:
        """Which round this is to who sees all losses: one for all that are alike, -1 if silent."""
        if self._one:
            return 0
        if self.method.pauses and self._silent(k):
            return -1
        if self._asynchronous or not self.loss:
            return k if self.topology.period is None else k % self.topology.period
        return k

    def seen(self, place: int) -> RoundGraph:
        """What nodes see in such a round: between asynchronous ones, losses are of exchanges."""
        if place < 0:
            return self._silence
        return self.whole(place) if self._asynchronous or not self.loss else self.round(place)

    def _nobody_speaks(self, k: int) -> bool:
        return not self.method.speaks(k, rng(self.experiment.seed, "coin", 0, k))

    @cached_property
    def _silence(self) -> RoundGraph:
        nobody = np.zeros(0, np.int64)
        alone = sparse.eye_array(self.topology.n, format="csr")
        return RoundGraph(alone, nobody, nobody, np.zeros(0))

    def arrives(self, k: int, src: int, dst: int) -> bool:
        """Whether message ``k`` from ``src`` to ``dst`` is not lost."""
        return not self.loss or bool(self._arrives(k, np.array([src]), np.array([dst]))[0])

    def _round(self, k: int) -> RoundGraph:
        matrix = self.topology.matrix(k)
        coo = matrix.tocoo(copy=False)  # by rows, as dst is to be
        other = coo.row != coo.col
        return RoundGraph(matrix, coo.col[other], coo.row[other], coo.data[other])

    def _arrives(self, k: int, src: NDArray, dst: NDArray) -> NDArray:
        """Whether the message of round ``k`` over each link is not lost."""
        if not len(src):
            return np.zeros(0, bool)
        address = np.int64(k) * self.topology.n + dst
        loss: Any = self.loss
        if self._links is not None:
            pairs = zip(src.tolist(), dst.tolist(), strict=True)
            loss = np.array([self._links.route(i, j).loss for i, j in pairs])
        return self._streams.uniform(src, address, 1)[:, 0] >= loss


class Uplink(Stateful):
    """When what one node sends arrives: its link sends one message after the other.

    Args:
        fleet: whose links it uses.
        seed: of the run.
        i: the node.
    """

    def __init__(self, fleet: Fleet, seed: int, i: int) -> None:
        self._fleet, self._seed, self._i = fleet, seed, i
        alike = Route(fleet.latency_s, fleet.bandwidth or math.inf, fleet.jitter_s)
        self._alike = alike if fleet.links is None else None
        self.free_s = 0.0  # until when what it sends keeps its link busy
        self.serials: dict[int, int] = {}  # to whom -> of the next message

    def serial(self, to: int) -> int:
        """The number of the message at hand among those to this node."""
        serial = self.serials.get(to, 0)
        self.serials[to] = serial + 1
        return serial

    def route(self, to: int) -> Route:
        """To another node, where they differ."""
        links = self._fleet.links
        assert links is not None
        return links.route(self._i, to)

    def delay_s(self, now_s: float, to: int, nbytes: int, serial: int) -> float:
        """Seconds until a message of ``nbytes`` that is sent now is there."""
        route = self._alike or self.route(to)
        delay_s = route.latency_s
        if route.bandwidth < math.inf:
            self.free_s = max(self.free_s, now_s) + nbytes / route.bandwidth
            delay_s += self.free_s - now_s
        if route.jitter_s:
            at = self._i * self._fleet.workers + to
            delay_s += rng(self._seed, "message jitter", at, serial).exponential(route.jitter_s)
        return delay_s


class Crossing(Stateful):
    """When the messages of rounds arrive over a fleet's links.

    Args:
        links: that they cross.
        timing: of the nodes.
    """

    _STATE = ("layers",)

    def __init__(self, links: Links, timing: Timing) -> None:
        self._links, self._units = links, replace(timing, jitter_s=1.0)
        self.layers = Layers(links.capacity)
        self._graph: RoundGraph | None = None  # whose routes are known
        self._routes: list[Route] = []
        self._facts = np.zeros((3, 0))  # latency_s, seconds a byte, jitter_s of each, [3, m]

    def latest(
        self,
        now: RoundGraph,
        end_s: NDArray,
        nbytes: NDArray,
        number: int | None,
        sent: bool = True,
    ) -> NDArray:
        """``[n]``: when each node has all that it hears in a round.

        Args:
            now: who hears whom.
            end_s: ``[n]``, when each node is done, and sends.
            nbytes: ``[n]``, of each message that a node sends, one after the other.
            number: of the jobs after which they send; None: only the bytes take time.
            sent: whether they are; else the links carry later rounds as if nothing was.
        """
        if now is not self._graph:
            pairs = zip(now.src.tolist(), now.dst.tolist(), strict=True)
            self._graph, self._routes = now, [self._links.route(i, j) for i, j in pairs]
            facts = [(p.latency_s, 1 / p.bandwidth, p.jitter_s) for p in self._routes]
            self._facts = np.array(facts, float).reshape(-1, 3).T
        latency_s, byte_s, jitter_s = self._facts
        size = nbytes[now.src]
        if self._links.capacity:
            left = [*self.layers.left]
            sent_s = self.layers.through(end_s, now.src, size, self._routes)
            self.layers.left = self.layers.left if sent else left
        else:
            sent_s = end_s + np.bincount(now.src, size * byte_s, len(end_s))
        there_s = sent_s[now.src]
        if number is not None:
            there_s = there_s + latency_s
            if jitter_s.any():
                there_s += jitter_s * np.asarray(self._units.jitters(number))[now.src]
        latest = end_s.copy()
        np.maximum.at(latest, now.dst, there_s)
        return latest
