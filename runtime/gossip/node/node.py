"""The base class of live gossip nodes: messages and gradients go in, effects come out.

The caller carries out the effects that each method returns. It delivers a ``Send``, and passes
the result of a ``Compute`` to ``computed``. Messages may be late, duplicated or reordered. While
both ends are alive and their link is up, each message must eventually arrive; ``again`` returns
those that may need retransmission.

Links are open at the start. ``down(j)`` reports that neighbour j is unreachable. The link then
closes from the current round on, its weight moves to the diagonal, and its state is discarded.
``up(j)`` reports that j is reachable again, and both ends reopen the link with a handshake:

    open(promise, (mine, theirs, progress, round), model)

``mine`` counts this end's attempts to open and ``theirs`` is the other end's last known count,
so a late message is never mistaken for a reply. The promise is the first round that this end has
not begun, where it will wait for the other; for asynchronous nodes it is an unused exchange
number. The link is open at one end once it knows that the other has its promise, and is used
from the later of the two promises on. A node that has lost its state (``joining``) asks all
reachable neighbours for their models, and starts from their mean at the latest of their rounds.

The caller must eventually report ``down`` at both ends, even if the failure is one-way; that is
why heartbeats list whom their sender can hear. A handshake from a node that is down is ignored.

Guarantees: every node's weights always sum to 1. The two ends may close a link one round apart,
since no message can settle which round was the last; the mean of the models then moves by at
most that one exchange. The sums of ``conserved`` channels stay exact, because each end gives
back all that it took over the link. Both ends have equal copies whenever a link is open.

A method that all-reduces or whose weights must not change, or any method but push-sum on a directed
graph, cannot tolerate a closed link. Its nodes ignore ``down`` and wait; but see ``surviving``.
"""

from abc import ABC, abstractmethod
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, TypedDict

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, PeerError, make_divergence_error
from offbeat.core.state import Stateful, check_keys
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.compute.worker_state import merge_worker_state
from offbeat.runtime.gossip.node.formulas import is_sliced
from offbeat.runtime.gossip.node.method_node import OPTIMIZER_STATE, MethodNode
from offbeat.runtime.gossip.node.network import LocalView, Network
from offbeat.runtime.gossip.node.slices import call_in_slices
from offbeat.runtime.messaging.effects import Compute, Effect, Send
from offbeat.runtime.messaging.items import Item, decode_items, load_vector
from offbeat.runtime.messaging.vectors import Vectors
from offbeat.workers.fleet.balance import BatchPlan
from offbeat.workers.run_progress import RunProgress, use_progress
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.buffers import BUFFERS, mix_buffers
from offbeat.workers.work.balanced import DONE, repeat_plan, write_plans
from offbeat.workers.work.contract import Work, WorkerState, copy_rows, make_worker_state, updated
from offbeat.workers.work.device_state import move_worker_state
from offbeat.workers.work.optimizers.step_length import RATE_FACTOR, read_metrics

if TYPE_CHECKING:
    import torch

MAX_OPENINGS = 2**32  # of one link by one incarnation of a node
SAMPLES = "samples.{}"  # the key of a node's count of samples, in a run with ``balance``
CACHED_VIEWS = 64  # rounds whose graphs a node caches
HELLO = "open"  # the kind of a handshake message

# The progress of a handshake's sender.
JOINING = 0  # it has no state
WAITING = 1
LINK_IS_OPEN = 2


class EdgeState(Enum):
    """Whether a link is in use, as one end sees it."""

    OPEN = "open"
    OPENING = "opening"
    CLOSED = "closed"


OPEN, OPENING, CLOSED = EdgeState  # module-level names are faster to look up


class Edge:
    """One end of a link."""

    def __init__(self, state: EdgeState) -> None:
        self.state = state
        self.mine = 0  # this end's attempts to open the link
        self.theirs = 0  # the other end's, as far as is known
        self.since = 0  # the first round in which the link is used
        self.blank = False  # whether the other end has lost its state
        self.needs_whole_value = False  # whether the next message must carry the whole value

    def dump(self) -> dict[str, Any]:
        """Return the attributes under their checkpoint keys."""
        fields = vars(self) | {"state": self.state.value}
        fields["anew"] = fields.pop("needs_whole_value")
        return fields

    def load(self, fields: Mapping[str, Any]) -> None:
        """Restore the attributes from the result of ``dump``."""
        check_keys("a link", fields, self.dump())
        vars(self).update(fields, state=EdgeState(fields["state"]))
        self.needs_whole_value = vars(self).pop("anew")


class NodeOptions(TypedDict, total=False):
    """The keyword arguments of ``GossipNode``, which its subclasses pass on."""

    incarnation: int
    joining: bool
    closes: bool


class GossipNode(ABC, Stateful):
    """The base class of synchronous and asynchronous nodes, with links, jobs and checkpoints.

    The methods ``down``, ``up``, ``meet``, ``forget``, ``extend``, ``follow``, ``set_batch`` and
    ``again`` are called by name from recorded traces, so their names are part of the trace format.

    Args:
        network: The run's graph and method.
        i: The node's index.
        incarnation: How many times it was started before. Older incarnations are ignored.
        joining: Whether it has lost its state and must take its neighbours' models.
        closes: Whether links may close and reopen, as they do between processes.
    """

    def __init__(
        self,
        network: Network,
        i: int,
        *,
        incarnation: int = 0,
        joining: bool = False,
        closes: bool = True,
    ) -> None:
        self.network = network
        self.method = network.method
        self.seed = network.seed
        self.i = i
        self.device = network.device  # of its vectors; None if they are arrays
        self.n = network.topology.n
        may_reweight = self.method.pushes or (self.method.varying and not network.topology.directed)
        self.tolerates_failures = closes and may_reweight and network.all_reduce is None
        self.incarnation = incarnation
        self.joining = joining
        self.limit: float = np.inf  # it may begin rounds below this
        self.round = 0  # the current or next round
        self.jobs = 0  # the number of the next job
        self.job: Compute | None = None  # in progress
        # A round, and the run's progress at its start; None unless the schedule follows the run.
        self.followed: tuple[int, RunProgress] | None = None
        if network.settings.first_progress is not None:
            self.followed = 0, network.settings.first_progress
        self.job_progress: RunProgress | None = None  # when the current job was requested
        self.newcomer = joining  # if so, links are closed until they are reported up
        self.links: defaultdict[int, Edge] = defaultdict(
            lambda: Edge(CLOSED if self.newcomer else OPEN)
        )
        self.heard: dict[int, int] = {}  # each neighbour's highest known incarnation
        # The neighbours' models and rounds, collected while joining.
        self.models: dict[int, NDArray] = {}
        self.ages: dict[int, int] = {}
        self.counts: Counter[str] = Counter()
        # Optimiser state and buffers, ``[1, ...]``. Under the virtual clock the loop holds them.
        self._owns_state = closes
        self.worker_state: WorkerState = {}
        if closes:
            self.worker_state = make_worker_state(network.settings.work, 1, network.start)
            network.release_start()
        self._state_after: WorkerState | None = None  # applied once the current job counts
        self._cached_view = lru_cache(CACHED_VIEWS)(
            lambda key: LocalView.of(network.graph_for_key(key), i)
        )

    @cached_property
    def task(self) -> Task:
        """The task on which this node computes its jobs. A training loop's node has none."""
        assert self.network.settings.task is not None
        return guarded(self.network.settings.task)

    # -- Inputs ----------------------------------------------------------------------------------

    def start(self, x: NDArray | None = None) -> list[Effect]:
        """Start the run from the common initial model, or from this node's own ``x [d]``."""
        if self.joining:
            return []
        self._create(self._copy_start() if x is None else x, common=x is None)
        return self._initialize_method()

    def receive(
        self, sender: int, kind: str, number: int, items: Sequence[Item], incarnation: int = 0
    ) -> list[Effect]:
        """Handle a message from the given ``incarnation`` of node ``sender``.

        Raises:
            PeerError: The message is invalid. None of it was used.
        """
        if not 0 <= sender < self.n or sender == self.i:
            raise PeerError(f"there is no other node {sender}; the nodes are 0..{self.n - 1}")
        known = self.heard.get(sender, 0)
        if incarnation < known:
            return self._drop_message("former")
        if kind == HELLO:
            self._validate_handshake(number, items)
            if incarnation > known:
                self.heard[sender] = incarnation
                self.links[sender].theirs = 0
                if not self.joining:
                    self._on_neighbour_reset(sender)
            return self._on_handshake(sender, number, items)
        if incarnation > known:
            return self._drop_message("unknown")
        if self.joining:
            return self._drop_message("closed")
        return self._on_message(sender, kind, number, items)

    def computed(self, number: int, losses: Sequence[float], result: Vectors) -> list[Effect]:
        """Receive the result of job ``number``: a gradient for each of its points.

        Raises:
            Diverged: A loss, a gradient or the model is not finite.
        """
        if self.job is None or number != self.job.number:
            return self._drop_message("jobs")
        gradients: tuple[Array, ...] = result if isinstance(result, tuple) else (result,)
        if not all(np.isfinite(losses)) or not all(is_finite(g) for g in gradients):
            gradients = self._replace_bad_result(gradients)
        if is_tensor(gradients[0]) and self.device is None and self.network.is_builtin:
            self._move_to(gradients[0].device)  # a training loop's first result shows its device
        try:
            return self.accept(gradients)
        except ConfigError:
            if is_finite(self.node.x):
                raise
            when = f"after round {self.round}"
            raise make_divergence_error(f"the model of node {self.i}", when) from None

    def _replace_bad_result(self, gradients: tuple[Array, ...]) -> tuple[Array, ...]:
        """Raise Diverged, unless the method can go on after a job that is not finite."""
        what = f"the gradient or loss of node {self.i}"
        raise make_divergence_error(what, f"in round {self.round}")

    @abstractmethod
    def accept(self, gradients: tuple[Array, ...]) -> list[Effect]:
        """Apply the gradients of the current job, which the caller has checked to be finite."""

    def _close_job(self, gradients: tuple[Array, ...]) -> Vectors:
        """Keep the state that the job has left, and return its result as the method takes it."""
        self.job = None
        if self._state_after is not None:
            self.worker_state = self._state_after
            self._state_after = None
            if DONE in self.worker_state:
                steps = self.network.settings.work.steps
                self.counts[SAMPLES.format(self.i)] += steps * int(self.worker_state[DONE][0])
        return gradients if len(gradients) > 1 else gradients[0]

    def repeat(self) -> list[Effect]:
        """Request the current job again on a new minibatch, because it was lost."""
        assert self.job is not None
        return [self._request_job(self.job.points)]

    def down(self, j: int) -> list[Effect]:
        """Close the link to ``j``, which is unreachable."""
        if self.links[j].state is CLOSED or not self.tolerates_failures:
            return []
        self._close_link(j)
        return self._try_join() if self.joining else self._advance()

    def up(self, j: int) -> list[Effect]:
        """Start opening the link to ``j``, which has become reachable."""
        if self.links[j].state is CLOSED:
            self._start_opening(j)
        return [self._make_handshake(j)] if self.links[j].state is OPENING else []

    def meet(self, j: int, incarnation: int) -> list[Effect]:
        """Record the incarnation with which ``j`` starts or resumes, with its state intact."""
        self.heard[j] = max(incarnation, self.heard.get(j, 0))
        return []

    def forget(self, j: int) -> list[Effect]:
        """Discard the state of the closed link to ``j``, because it is older than j's."""
        self._on_neighbour_reset(j)
        return []

    def extend(self, limit: float) -> list[Effect]:
        """Allow the node to begin rounds below ``limit``."""
        self.limit = limit
        return [] if self.joining else self._advance()

    def follow(self, k: int, position: float, rate: float, total: float) -> list[Effect]:
        """Set the run's ``RunProgress`` at the start of this node's round ``k``."""
        self.followed = k, RunProgress(position, rate, total)
        return []

    @property
    def progress(self) -> RunProgress | None:
        """The run's progress at the start of the current round, as far as the node knows."""
        if self.followed is None:
            return None
        k, progress = self.followed
        return progress.advance((self.round - k) * self.network.settings.work.steps)

    def set_batch(
        self, size: int, micro: int, deadline_s: float = 0.0, mean_size: float = 0.0
    ) -> list[Effect]:
        """Set the ``BatchPlan`` of the current job, and of later ones."""
        write_plans(self.worker_state, slice(None), [BatchPlan(size, micro, deadline_s, mean_size)])
        return []

    def again(self) -> Sequence[Effect]:
        """Return earlier messages that may not have arrived, for retransmission."""
        hellos = [
            self._make_handshake(j) for j, link in self.links.items() if link.state is OPENING
        ]
        if self.joining:
            return hellos
        return [*hellos, *self._unacknowledged()]

    @property
    def job_work(self) -> Work:
        """The update rule of the current job."""
        return self.network.settings.work

    @property
    def job_round(self) -> int:
        """The round in which the current job started."""
        return self.round

    @property
    def job_delay(self) -> int:
        """How many rounds after the current one the result of the current job is sent."""
        return 0

    def compute_job(self, job: Compute, in_place: bool = False) -> tuple[list[float], Vectors]:
        """Compute ``job`` here, and return the losses and gradients to pass to ``computed``.

        Args:
            job: The current job.
            in_place: Update the optimiser's state without a copy. The caller must not hold a
                ``state`` of this node, or take one before it has called ``computed``.
        """
        work = self.job_work
        steps = np.array([work.steps])
        rows = np.array([self.i])
        draw = self.network.find_first_draw(job.number)
        draws = np.array([draw])
        states = [self.worker_state if in_place else copy_rows(self.worker_state)]
        states += [copy_rows(self.worker_state) for _ in job.points[1:]]
        points = (load_vector(x, self.device)[None] for x in job.points)
        starts = [] if self.job_progress is None else [(draw, self.job_progress)]
        with use_progress(lambda shard: starts):
            updates = [
                updated(work, self.task, x, rows, draws, steps, repeat_plan(state, states[0]))
                for x, state in zip(points, states, strict=True)
            ]
        self._state_after = states[0]
        losses = [float(loss[0]) for loss, _ in updates]
        gradients = tuple(gradient[0] for _, gradient in updates)
        return losses, gradients if len(gradients) > 1 else gradients[0]

    @cached_property
    def neighbours(self) -> frozenset[int]:
        """All nodes with which this node has a link in some round."""
        return self._find_neighbours()

    def _find_neighbours(self) -> frozenset[int]:
        receivers, senders = self.network.find_links(self.i)
        return frozenset([*receivers, *senders])

    @property
    def max_item_size(self) -> int:
        """The length of the longest item in a message, in numbers of the model's type."""
        return max(self.network.reduced_sizes)

    @property
    def model(self) -> Array:
        """The node's model ``[d]``, on its device."""
        return self.method.models(self.node)

    @property
    def buffers(self) -> NDArray | None:
        """A copy of the model's buffers; None if the task has none."""
        return self.worker_state[BUFFERS][0].copy() if BUFFERS in self.worker_state else None

    @property
    def rate_factor(self) -> float | None:
        """The measured factor of its optimiser's rate; None if the method measures none."""
        node = getattr(self, "node", None)  # a process reports before it has its model
        return read_metrics([getattr(node, OPTIMIZER_STATE, {})]).get(RATE_FACTOR)

    @property
    def reached(self) -> int:
        """The number of rounds that this node has begun."""
        return self.round

    @property
    @abstractmethod
    def is_paused(self) -> bool:
        """Whether the node has stopped at its limit, with no job or exchange in progress."""

    # -- Implemented by synchronous and asynchronous nodes ---------------------------------------

    node: MethodNode
    """The node that the method sees."""

    @abstractmethod
    def _create_node(self, x: Array, *, common: bool) -> None:
        """Create ``node`` with the model ``x [d]``, which all nodes share if ``common``."""

    @abstractmethod
    def _on_initialized(self) -> list[Effect]:
        """Called when the method's initialisation is complete."""

    @abstractmethod
    def _on_message(
        self, sender: int, kind: str, number: int, items: Sequence[Item]
    ) -> list[Effect]:
        """Handle a message that is not a handshake."""

    @abstractmethod
    def _advance(self) -> list[Effect]:
        """Advance as far as possible without further input."""

    @abstractmethod
    def _on_link_closed(self, j: int) -> None:
        """Called when the link to ``j`` has closed."""

    @abstractmethod
    def _on_link_opened(self, j: int) -> None:
        """Called when the link to ``j`` has opened, for rounds from its ``since`` on."""

    @abstractmethod
    def _on_neighbour_reset(self, j: int) -> None:
        """Called when ``j`` has lost its state for the link to this node."""

    @abstractmethod
    def _promise(self, j: int) -> int:
        """Return the first round or exchange in which the reopened link to ``j`` may be used."""

    @abstractmethod
    def _joining_round(self, link: Edge) -> int:
        """Return the round at which a neighbour that joins over ``link`` should start."""

    @abstractmethod
    def _unacknowledged(self) -> Sequence[Send]:
        """Return the sent messages that may not have arrived."""

    # -- The method ----------------------------------------------------------------------------

    def _copy_start(self) -> NDArray:
        x = self.network.start.copy()
        if self._owns_state:  # then no other node shares the network
            self.network.release_start()
        return x

    def _create(self, x: NDArray, *, common: bool) -> None:
        """Create ``node`` with the model ``x [d]``, and move all state to the device."""
        self._create_node(load_vector(x, self.device), common=common)
        self._move_worker_state()

    def _move_to(self, device: "torch.device") -> None:
        """Make the node's vectors tensors on ``device``. Messages move when they are used."""
        self.device = device
        self.node._move_to(device, {})

    def _move_worker_state(self) -> None:
        if self.device is not None and self._owns_state:
            work = self.network.settings.work
            self.worker_state = move_worker_state(work, self.worker_state, self.device)

    def _call_method(self, hook: Callable[..., Any], *arguments: Vectors) -> Any:
        """Return the result of the method's ``ask`` or ``tell``."""
        self.network.set_learning_rate(self.round, self.progress)
        if self.network.is_elementwise and is_sliced(self.node.x):
            return call_in_slices(hook, self.node, *arguments)
        return hook(self.node, *arguments)

    def _ask(self) -> Compute:
        return self._request_job(self._call_method(self.method.ask))

    def _tell_first(self, gradient: Vectors) -> None:
        self.network.set_learning_rate(self.round, self.progress)
        self.method.begin(self.node, self._load_gradient(gradient))

    def _load_gradient(self, gradient: Vectors) -> Vectors:
        """Return the gradient, or a tuple of gradients, on the node's device."""
        if isinstance(gradient, tuple):
            return tuple(map(self._load_gradient, gradient))  # type: ignore[arg-type]
        if self.device is not None:
            return load_vector(gradient, self.device)
        return gradient if isinstance(gradient, np.ndarray) else to_numpy(gradient)

    def _pack_buffers(self) -> list[NDArray]:
        """Return the model's buffers as a message's last item; no item unless they are mixed."""
        if not (floats := self.network.mixed_buffers):
            return []
        return [self.worker_state[BUFFERS][0, :floats].astype(self.network.dtype)]

    def _unpack_buffers(self, items: Sequence[Item]) -> tuple[Sequence[Item], NDArray | None]:
        """Return a message's items for the channels, and its sender's buffers.

        Raises:
            PeerError: The buffers are missing or malformed.
        """
        if not (floats := self.network.mixed_buffers):
            return items, None
        (buffers,) = decode_items(items[-1:], [floats], self.network.dtype)
        if buffers.value is None:
            raise PeerError("a message has no buffers")
        return items[:-1], load_vector(buffers.value, None)

    def _mix_buffers(self, own_weight: float, received: list[tuple[float, NDArray]]) -> None:
        mix_buffers(self.worker_state[BUFFERS][0], own_weight, received)

    def _initialize_method(self) -> list[Effect]:
        wanted = self.method.init(self.node)
        return self._on_initialized() if wanted is None else [self._request_job(wanted)]

    def _request_job(self, points: Vectors) -> Compute:
        self.job = Compute(self.jobs, points if isinstance(points, tuple) else (points,))
        self.jobs += 1
        if self.followed is not None:
            self.job_progress = self.progress
        return self.job

    def _drop_message(self, why: str) -> list[Effect]:
        self.counts[f"dropped, {why}"] += 1
        return []

    # -- Links ---------------------------------------------------------------------------------

    def view(self, k: int) -> LocalView:
        """Return this node's neighbours and weights in round ``k``, with all links open."""
        return self._cached_view(self.network.graph_key(k))

    def _close_link(self, j: int) -> None:
        link = self.links[j]
        self.counts["closed"] += link.state is OPEN
        link.state = CLOSED
        link.needs_whole_value = False
        self.models.pop(j, None)
        if not self.joining:
            self._on_link_closed(j)

    def _start_opening(self, j: int) -> None:
        link = self.links[j]
        link.state = OPENING
        link.mine = max(link.mine, self.incarnation * MAX_OPENINGS) + 1
        link.since = -1 if self.joining else self._promise(j)

    def _make_handshake(self, j: int) -> Send:
        link = self.links[j]
        model = None
        if self.joining:
            progress = JOINING
            round_ = 0
        else:
            progress = LINK_IS_OPEN if link.state is OPEN else WAITING
            round_ = self._joining_round(link)
            if link.blank:
                model = to_numpy(self.model)
        header = np.array([link.mine, link.theirs, progress, round_])
        return Send(j, HELLO, link.since, (header, model))

    def _validate_handshake(self, promise: int, items: Sequence[Item]) -> None:
        """Raise PeerError unless the message is a valid handshake."""
        header, x = items if len(items) == 2 else (None, None)
        if not isinstance(header, np.ndarray) or header.dtype != np.int64 or header.shape != (4,):
            raise PeerError("a handshake has no valid header")
        if x is not None and not (
            isinstance(x, np.ndarray)
            and x.shape == (self.network.settings.model.dim,)
            and x.dtype.kind == "f"
            and is_finite(x)
        ):
            raise PeerError("a handshake's model is not a finite vector of the right size")
        _, _, progress, round_ = header.tolist()
        min_promise = -1 if progress == JOINING else 0
        if promise < min_promise or not JOINING <= progress <= LINK_IS_OPEN or round_ < 0:
            raise PeerError(f"a handshake promises {promise} in round {round_}")

    def _on_handshake(self, j: int, promise: int, items: Sequence[Item]) -> list[Effect]:
        """Handle a handshake from ``j``, and reply if it still needs information."""
        their_attempt, acknowledged_attempt, progress, round_ = np.asarray(items[0]).tolist()
        link = self.links[j]
        if their_attempt < link.theirs or not self.tolerates_failures:
            return self._drop_message("stale")
        is_new = their_attempt > link.theirs
        link.theirs = their_attempt
        link.blank = progress == JOINING
        if link.state is CLOSED:  # it stays so until ``up``
            return self._drop_message("closed")
        if is_new and link.state is OPEN:
            self._close_link(j)
            self._start_opening(j)
        if self.joining:
            if isinstance(items[1], np.ndarray):
                self.models[j] = items[1]
                self.ages[j] = round_
            reply: list[Effect] = [self._make_handshake(j)] if is_new else []
            return reply + self._try_join()
        was_open = link.state is OPEN
        is_acknowledged = acknowledged_attempt == link.mine
        if link.state is OPENING and is_acknowledged and progress != JOINING:
            link.state = OPEN
            link.since = max(link.since, promise)
            self.counts["opened"] += 1
            self._on_link_opened(j)
        needs_reply = progress != LINK_IS_OPEN and (is_new or not is_acknowledged or was_open)
        reply = [self._make_handshake(j)] if needs_reply else []
        return reply + self._advance()

    def _try_join(self) -> list[Effect]:
        """Start from the mean of the neighbours' models, once all reachable ones have replied."""
        asked = {j: link for j, link in self.links.items() if link.state is OPENING}
        all_replied = all(j in self.models or link.blank for j, link in asked.items())
        if not (self.models and all_replied):
            return []
        x = np.mean(list(self.models.values()), axis=0)
        self.round = max(self.ages[j] for j in self.models)
        self.jobs = self.round  # so that it does not reuse its predecessor's minibatches
        self.joining = False
        self.models.clear()
        self.counts["joined"] += 1
        self._create(x, common=False)
        for j in asked:
            self._start_opening(j)
        return [*self._initialize_method(), *(self._make_handshake(j) for j in asked)]

    # -- Checkpoints ---------------------------------------------------------------------------

    # These attribute names are checkpoint keys.
    _STATE: Sequence[str] = ("joining", "round", "jobs", "heard", "newcomer")

    def state(self) -> dict[str, Any]:
        state: dict[str, Any] = {}
        if isinstance(self.method, IsolatedGossip) and not self.joining:
            instance = self.method.dump_state(self.node)
            if instance:
                state["instance"] = instance
        if self._owns_state and self.worker_state:
            # A job replaces these arrays. Only the buffers are also changed in place.
            state["worker_state"] = {
                name: row.copy() if name == BUFFERS else to_numpy(row)
                for name, row in self.worker_state.items()
            }
        links = [[j, link.dump()] for j, link in self.links.items()]
        job = None if self.job is None else [self.job.number, list(map(to_numpy, self.job.points))]
        return state | {
            "node": None if self.joining else self._node_state(),
            "links": links,
            "job": job,
            "counts": dict(self.counts),
            "fields": super().state(),
        }

    def restore(self, state: Mapping[str, Any]) -> list[Effect]:
        """Continue from a checkpoint, instead of ``start``."""
        super().restore(state["fields"])
        for j, fields in state["links"]:
            link = self.links[j] = Edge(OPEN)
            link.load(fields)
        self.counts = Counter(state["counts"])
        saved = state["worker_state"] if self._owns_state and self.worker_state else None
        if saved is not None:  # an early format did not save it
            rows = {name: row.copy() for name, row in saved.items()}
            self.worker_state = merge_worker_state(self.worker_state, rows)
        if (job := state["job"]) is not None:
            self.job = Compute(job[0], tuple(job[1]))
            self.job_progress = self.progress
        if state["node"] is not None:
            self._create(self._copy_start(), common=True)
            self._restore_node(state["node"])
            if self.device is not None:
                self._move_to(self.device)
            if "instance" in state:
                self.method.load_state(self.node, state["instance"])
        effects: list[Effect] = [] if self.job is None else [self.job]
        effects += self.again()
        if not self.joining:
            effects += self._advance()
        return effects

    @abstractmethod
    def _node_state(self) -> dict[str, Any]:
        """Return the state of ``node`` and of the subclass's protocol."""

    @abstractmethod
    def _restore_node(self, state: dict[str, Any]) -> None:
        """Load what ``_node_state`` returned."""
