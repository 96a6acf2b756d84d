"""Who sends to whom in each round of a gossip run, and when the messages arrive."""

import math
from bisect import bisect_right
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.algorithms.gossip import Gossip
from offbeat.core.capabilities import get_declared
from offbeat.core.instances import copy_instance
from offbeat.core.randomness import Streams, rng
from offbeat.core.state import Stateful
from offbeat.runtime.allreduce.pacing import REPORT_FIELDS
from offbeat.runtime.compute.isolation import IsolatedGossip, list_shared
from offbeat.runtime.experiment.training import (
    count_warmup_rounds,
    has_gradient_rounds,
    has_outer_rounds,
    is_all_reduce_sgd,
)
from offbeat.runtime.gossip.node.method_trial import adopt_class_state
from offbeat.runtime.gossip.node.parts import divide_message
from offbeat.runtime.gossip.node.settings import NetworkSettings
from offbeat.runtime.gossip.node.slices import FormulaStepper
from offbeat.topologies.all_reduce import AllReduceSchedule
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import Route
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.passes import samples_in_passes

if TYPE_CHECKING:
    import torch

    from offbeat.algorithms.compression.partition import Partition

CACHED_ROUNDS = 64
GRADIENT_REPORT_FIELDS = 7  # those of ``gradient_round.Report``
MAX_PADDING = 4  # a padded neighbour table may have this many entries per message or node


@dataclass(frozen=True)
class RoundGraph:
    """The m messages of one round, and their mixing weights.

    Attributes:
        matrix: The mixing matrix ``[n, n]``. The weights of failed links are moved to the diagonal.
        src: The sender of each message, ``[m]``.
        dst: The receiver of each message, in ascending order.
        weight: The weight of each message.
        through: A mask of the messages that are not lost; None if all arrive.
        reach: ``[n]``, the number of receivers per node, if it sends to more than its neighbours.
    """

    matrix: sparse.csr_array
    src: NDArray
    dst: NDArray
    weight: NDArray
    through: NDArray | None = None
    reach: NDArray | None = None

    @cached_property
    def out(self) -> NDArray:
        """The number of messages that each node sends, ``[n]``."""
        if self.reach is not None:
            return self.reach
        return np.bincount(self.src, minlength=self.matrix.shape[0])

    @cached_property
    def messages(self) -> int:
        """The total number of messages."""
        return int(self.out.sum())

    def uniform_bytes(self, size: int) -> NDArray:
        """Return the bytes that each node sends if every message has ``size``. It is cached."""
        if size not in self._bytes_by_size:
            self._bytes_by_size[size] = size * self.out
        return self._bytes_by_size[size]

    @cached_property
    def _bytes_by_size(self) -> dict[int, NDArray]:
        return {}

    @cached_property
    def _in_degree(self) -> NDArray:
        return np.bincount(self.dst, minlength=self.matrix.shape[0])

    @cached_property
    def all_receive(self) -> bool:
        """Whether every node receives at least one message."""
        return bool(self._in_degree.all())

    @cached_property
    def _senders(self) -> NDArray:
        """The senders to each node, ``[max in-degree, n]``, padded with n."""
        n = self.matrix.shape[0]
        count = self._in_degree
        first = np.cumsum(count) - count
        senders = np.full((count.max(initial=0), n), n)
        for place, row in enumerate(senders):
            longer = count > place
            row[longer] = self.src[first[longer] + place]
        return senders

    def latest(self, time_s: NDArray, sent_s: NDArray) -> NDArray:
        """Return, for each node, the maximum of its ``time_s`` and its senders' ``sent_s``."""
        max_degree = int(self._in_degree.max(initial=0))
        if max_degree * len(time_s) > MAX_PADDING * (len(self.dst) + len(time_s)):  # there is a hub
            latest = time_s.copy()
            np.maximum.at(latest, self.dst, sent_s[self.src])
            return latest
        if max_degree * len(time_s) > len(self.dst):
            sent_s = np.append(sent_s, -np.inf)
        latest = np.maximum.reduce(sent_s.take(self._senders), axis=0, initial=-np.inf)
        return np.maximum(time_s, latest)

    def received(self, x: NDArray) -> NDArray:
        """Return the rows of ``x [m, ...]`` that belong to messages that are not lost."""
        return x if self.through is None else x[self.through]


@dataclass
class LocalView:
    """One node's part of a round's graph."""

    gives: dict[int, float]
    """The weight of this node's value at each neighbour that receives it."""
    shares: dict[int, float]
    """The same for all neighbours that it sends to, even if the message is lost."""
    takes: dict[int, float]
    """The weight of each neighbour's value that this node receives."""
    own: float
    """The weight of its own value."""

    @classmethod
    def of(cls, graph: RoundGraph, node: int) -> "LocalView":
        """Extract the view of ``node`` from ``graph``."""
        arrives = np.ones(len(graph.src), bool) if graph.through is None else graph.through
        outgoing = graph.src == node
        incoming = graph.dst == node
        # Python floats, because NumPy's float64 would promote a float32 model.
        return cls(
            gives=_map_weights(graph.dst, graph.weight, outgoing & arrives),
            shares=_map_weights(graph.dst, graph.weight, outgoing),
            takes=_map_weights(graph.src, graph.weight, incoming & arrives),
            own=float(graph.matrix.diagonal()[node]),
        )

    @cached_property
    def _chances(self) -> list[float]:
        chances = np.abs(list(self.takes.values()))
        total = (chances / chances.sum()).cumsum()
        return (total / total[-1]).tolist()

    def partner(self, draw: float) -> int:
        """Return the neighbour that ``draw`` in [0, 1) selects, in proportion to the weights."""
        return list(self.takes)[bisect_right(self._chances, draw)]

    def without(self, excluded: Sequence[int], pushes: bool) -> "LocalView":
        """Return this view without the nodes in ``excluded``, whose weight becomes its own."""
        gives, shares, takes = (
            {j: weight for j, weight in weights.items() if j not in excluded}
            for weights in (self.gives, self.shares, self.takes)
        )
        before, after = (self.shares, shares) if pushes else (self.takes, takes)
        own = self.own + sum(weight for j, weight in before.items() if j not in after)
        return LocalView(gives, shares, takes, own)


def _map_weights(node: NDArray, weight: NDArray, which: NDArray) -> dict[int, float]:
    return dict(zip(node[which].tolist(), weight[which].tolist(), strict=True))


class Network:
    """The gossip method and the graph of each round, which all nodes of a run share.

    Args:
        settings: The description of the run.
        is_pipelined: False sends messages and all-reduces undivided, to replay an old trace.

    Attributes:
        method: The gossip method, set up for this run; wrapped for isolation if it is custom.
        loss: The probability of losing a message; with links, 1.0 if any route is lossy.
        dropping: Whether nodes have outages that lose their jobs.
        fixed: Whether every round has the same graph.
        mixed_buffers: How many buffer entries a node sends with each message.
        topology: The part of the run's graph that the method uses.
        all_reduce: The schedule of the method's all-reduce, if it has one.
        reduced_sizes: The lengths of the all-reduced vectors: the model, any buffers and reports.
        report_fields: The length of each node's report in the all-reduce.
        bfloat16_from: The round from which the model is all-reduced in bfloat16; inf for never.
        warmup_rounds: The first rounds, which are one step on the mean gradient each.
        parts: The parts of a synchronous round's message.
        is_builtin: Whether the method is built in. A custom one is given NumPy arrays.
        is_elementwise: Whether its ``ask`` and ``tell`` may run on slices of the model.
    """

    def __init__(self, settings: NetworkSettings, is_pipelined: bool = True) -> None:
        model = settings.model
        topology = settings.method.select_topology(settings.topology)
        scheme = settings.method.allreduce_scheme
        self.all_reduce = None if scheme is None else AllReduceSchedule(scheme, topology.n)
        self.settings = settings
        self.seed = settings.seed
        self.topology = topology
        self._links = settings.links
        self.loss = settings.loss if self._links is None else float(self._links.lossy)
        self.dropping = settings.misses_rounds
        self.mixed_buffers = settings.mixed_buffers
        self.reduced_sizes = [model.dim, *([self.mixed_buffers] if self.mixed_buffers else [])]
        self.warmup_rounds = count_warmup_rounds(settings.method)
        self.bfloat16_from = math.inf
        self.report_fields = 0
        if has_outer_rounds(outer := settings.method):
            self.report_fields = REPORT_FIELDS
            if not (outer.exact or outer.adds_by_parts):
                self.bfloat16_from = outer.warmup_steps
        elif has_gradient_rounds(settings.method):
            self.report_fields = GRADIENT_REPORT_FIELDS
        if self.report_fields:
            self.reduced_sizes.append(topology.n * self.report_fields)

        # The given method is copied before anything in it is replaced.
        algorithm = settings.method
        scheduled = settings.is_scheduled
        compressor = algorithm.compressor.for_shapes(settings.shapes)
        is_changed_later = scheduled or algorithm.needs_work_lr
        mean_clip = settings.mean_clip
        steps_on_mean = settings.mean_optimizer is not None or mean_clip is not None
        is_completed = steps_on_mean or topology is not settings.topology
        if is_changed_later or is_completed or compressor is not algorithm.compressor:
            algorithm = copy(algorithm)
        if settings.mean_optimizer is not None:
            algorithm.mean_optimizer = settings.mean_optimizer
        if mean_clip is not None:
            algorithm.mean_clip = mean_clip  # type: ignore[attr-defined]
        if compressor is not algorithm.compressor:
            algorithm.compressor = compressor
        algorithm.setup(topology, model)
        self.method: Any = algorithm  # a ``Gossip``, or a wrapper with the same members
        shared = list_shared(algorithm, model, topology)
        self.parts = divide_message(algorithm, self.mixed_buffers > 0, is_pipelined)
        self.is_pipelined = is_pipelined
        self.is_builtin = is_builtin(algorithm)
        declared = get_declared(algorithm)
        self.is_elementwise = self.is_builtin and declared is not None and declared.elementwise
        if self.is_elementwise and settings.mean_optimizer is not None:
            algorithm.mean_optimizer = FormulaStepper(settings.mean_optimizer)
        if not self.is_builtin:
            algorithm = copy_instance(algorithm, shared)
            adopt_class_state(algorithm, shared, model.dim)
            self.method = IsolatedGossip(algorithm, shared, scheduled=scheduled)
        elif algorithm.has_neighbour_channels:  # it is called one node at a time
            self.method = IsolatedGossip(algorithm, shared, scheduled=scheduled, copies=False)
        self._algorithm = algorithm

        # Synchronous job 0 is for a method's first gradient. A pass must not lose its minibatches.
        has_first_job = type(settings.method).begin is not Gossip.begin
        is_idle_first = not (settings.is_asynchronous or has_first_job)
        has_passes = settings.task is not None and samples_in_passes(settings.task)
        self._unused_jobs = int(is_idle_first and has_passes)
        self._job_steps = settings.work.steps
        self._pushes = self.method.pushes
        self._asynchronous = settings.is_asynchronous
        is_static = topology.period == 1 and not self.method.pauses
        self.fixed = is_static and not (self.loss or self.dropping)
        self._has_one_view = is_static and (self._asynchronous or not self.loss)
        self._streams = Streams(settings.seed, "loss", topology.n)
        self._whole = lru_cache(maxsize=min(topology.period or 1, CACHED_ROUNDS))(self._build_graph)
        self._is_silent = lru_cache(maxsize=CACHED_ROUNDS)(self._skips_communication)

    def find_first_draw(self, number: int) -> int:
        """Return the index of the first minibatch of a node's job ``number``."""
        return (number - self._unused_jobs) * self._job_steps if number else 0

    def set_learning_rate(self, k: int, progress: RunProgress | None = None) -> None:
        """Give the method the scheduled learning rate of round ``k``, before it is called.

        By default there is no schedule: a training loop calls ``override_rate`` instead.

        Args:
            k: The node's round.
            progress: How far the run had come when that round began, if the schedule follows it.
        """

    def override_rate(self, name: str, rate: float) -> None:
        """Set the method's "lr" or "work_lr", where a training loop has the schedule."""
        setattr(self._algorithm, name, rate)
        if name == "lr" and isinstance(self.method, IsolatedGossip):
            self.method._scheduled = True

    @cached_property
    def start(self) -> NDArray:
        """The initial model ``[d]`` of all nodes."""
        return self.settings.model.initial(self.seed)

    @cached_property
    def dtype(self) -> np.dtype:
        """The dtype of the initial model."""
        return self.start.dtype

    @cached_property
    def device(self) -> "torch.device | None":
        """Where the nodes hold their vectors as tensors; None if they are NumPy arrays.

        On the plain CPU a tensor and an array share their memory, so arrays serve there.
        """
        return self.settings.find_device() if self.is_builtin else None

    @cached_property
    def partition(self) -> "Partition | None":
        """How a compressed all-reduce divides the model among the nodes; else None."""
        method = self.settings.method
        if not (
            is_all_reduce_sgd(method) or has_outer_rounds(method) or has_gradient_rounds(method)
        ):
            return None
        if not method.adds_by_parts:
            return None
        from offbeat.algorithms.compression.partition import Partition

        dim = self.settings.model.dim
        sizes = [math.prod(shape) for shape in self.settings.shapes]
        sizes = sizes if sum(sizes) == dim else [dim]  # a task need not list its tensors
        return Partition(
            method.compressor,
            sizes,
            self.dtype,
            self.topology.n,
            scales_entries=self.settings.is_adaptive,
            may_be_clipped=self.settings.clips_mean,
            list_fed_back=partial(list, [self.settings.gains_from_feedback] * len(sizes)),
        )

    def is_partitioned(self, k: int) -> bool:
        """Return whether round ``k`` uses ``partition``. A warm-up is not compressed."""
        return self.partition is not None and k >= self.warmup_rounds

    def release_start(self) -> None:
        """Free the initial model. It is built again if it is needed."""
        self.dtype = self.start.dtype
        del self.start

    def round(self, k: int, present: NDArray | None = None) -> RoundGraph:
        """Return the graph of round ``k`` after losses, among the nodes in the mask ``present``."""
        if self.method.pauses and self._is_silent(k):
            return self._silence
        whole = self.whole(k)
        if not self.loss and present is None:
            return whole
        n = self.topology.n
        src = whole.src
        dst = whole.dst
        weight = whole.weight
        diagonal = whole.matrix.diagonal()
        if present is not None:
            usable = present[src] & present[dst]
            # An unused weight stays with the sender of a share, or the receiver of an average.
            owner = src if self._pushes else dst
            np.add.at(diagonal, owner[~usable], weight[~usable])
            src = src[usable]
            dst = dst[usable]
            weight = weight[usable]
        through = np.ones(len(src), bool)
        if self.loss:
            through = self._arrives(k, src, dst)
            if not self._pushes:
                through &= self._arrives(k, dst, src)  # a link works both ways or not at all
                np.add.at(diagonal, dst[~through], weight[~through])
        place = (
            np.concatenate([dst[through], np.arange(n)]),
            np.concatenate([src[through], np.arange(n)]),
        )
        values = np.concatenate([weight[through], diagonal])
        matrix = sparse.csr_array(sparse.coo_array((values, place), shape=(n, n)))
        return RoundGraph(matrix, src, dst, weight, through)

    def whole(self, k: int) -> RoundGraph:
        """Return the graph of round ``k`` without losses or outages."""
        return self._whole(k if self.topology.period is None else k % self.topology.period)

    def find_links(self, i: int) -> tuple[list[int], list[int]]:
        """Return the nodes to which node ``i`` may send in any round, and those that send to it."""
        if self.topology.period is None:
            others = [j for j in range(self.topology.n) if j != i]
            return others, others
        views = [LocalView.of(self.whole(k), i) for k in range(self.topology.period)]
        receivers = {j for view in views for j in view.shares}
        return sorted(receivers), sorted({j for view in views for j in view.takes})

    def graph_key(self, k: int) -> int:
        """Return a cache key that rounds with the same graph share; -1 if nobody communicates."""
        if self._has_one_view:
            return 0
        if self.method.pauses and self._is_silent(k):
            return -1
        if self._asynchronous or not self.loss:
            return k if self.topology.period is None else k % self.topology.period
        return k

    def graph_for_key(self, key: int) -> RoundGraph:
        """Return the graph for a cache key. Asynchronous nodes apply losses to each exchange."""
        if key < 0:
            return self._silence
        return self.whole(key) if self._asynchronous or not self.loss else self.round(key)

    def _skips_communication(self, k: int) -> bool:
        return not self.method.should_communicate(k, rng(self.seed, "coin", 0, k))

    @cached_property
    def _silence(self) -> RoundGraph:
        nobody = np.zeros(0, np.int64)
        alone = sparse.eye_array(self.topology.n, format="csr")
        return RoundGraph(alone, nobody, nobody, np.zeros(0))

    def arrives(self, k: int, src: int, dst: int) -> bool:
        """Return whether the message of round ``k`` from ``src`` to ``dst`` is not lost."""
        return not self.loss or bool(self._arrives(k, np.array([src]), np.array([dst]))[0])

    def _build_graph(self, k: int) -> RoundGraph:
        matrix = self.topology.matrix(k)
        coo = matrix.tocoo(copy=False)  # sorted by row, which is the receiver
        other = coo.row != coo.col
        return RoundGraph(matrix, coo.col[other], coo.row[other], coo.data[other])

    def _arrives(self, k: int, src: NDArray, dst: NDArray) -> NDArray:
        """Return a mask of the links whose message of round ``k`` is not lost."""
        if not len(src):
            return np.zeros(0, bool)
        address = np.int64(k) * self.topology.n + dst
        loss: float | NDArray = self.loss
        if self._links is not None:
            pairs = zip(src.tolist(), dst.tolist(), strict=True)
            loss = np.array([self._links.route(i, j).loss for i, j in pairs])
        return self._streams.uniform(src, address, 1)[:, 0] >= loss


class Uplink(Stateful):
    """Computes the delays of one node's messages, which it sends one after the other.

    Args:
        fleet: Specifies the links.
        seed: The run's seed.
        i: The node's index.
    """

    def __init__(self, fleet: Fleet, seed: int, i: int) -> None:
        self._fleet = fleet
        self._seed = seed
        self._i = i
        self._common_route = Route(fleet.latency_s, fleet.bandwidth or math.inf, fleet.jitter_s)
        # These attribute names are checkpoint keys.
        self.free_s = 0.0  # when the link has transmitted all messages so far
        self.serials: dict[int, int] = {}  # of the next message, by receiver

    def next_serial(self, to: int) -> int:
        """Return the serial number for a new message to node ``to``."""
        serial = self.serials.get(to, 0)
        self.serials[to] = serial + 1
        return serial

    def route(self, to: int) -> Route:
        """Return the route to node ``to``."""
        links = self._fleet.links
        return self._common_route if links is None else links.route(self._i, to)

    def delay_s(self, now_s: float, to: int, nbytes: int, serial: int) -> float:
        """Queue a message of ``nbytes`` now, and return the seconds until it arrives."""
        route = self.route(to)
        delay_s = route.latency_s
        if route.bandwidth < math.inf:
            self.free_s = max(self.free_s, now_s) + nbytes / route.bandwidth
            delay_s += self.free_s - now_s
        if route.jitter_s:
            link = self._i * self._fleet.workers + to
            delay_s += rng(self._seed, "message jitter", link, serial).exponential(route.jitter_s)
        return delay_s
