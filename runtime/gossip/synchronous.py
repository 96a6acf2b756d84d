"""Synchronous gossip under a virtual clock: all nodes do every round, as one stacked computation.

A node waits for its neighbours only.  It begins a round when it has done the last one and has the
messages of all whom it hears in this one:

    start_i(k) = max(end_i(k-1), max_j end_j(k-1) + delay_j) ;  end_i(k) = start_i(k) + work_i(k)

so a slow node slows its neighbours at once, and those at distance r after r rounds.  Methods whose
messages travel during the gradient wait for them at its end instead.  A message that is lost is
missed when it would have come.  A node's link sends to its neighbours one after the other:
delay_j = latency + all its bytes / bandwidth + jitter.
"""

import logging
import math
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import HEADER, Message, together
from offbeat.algorithms.gossip import Points
from offbeat.core.errors import ConfigError, not_finite
from offbeat.core.tensors import fetch, finite, keep_freed
from offbeat.runtime.compute.isolation import IsolatedGossip
from offbeat.runtime.gossip.loop import COUNTS, VirtualGossip
from offbeat.runtime.gossip.node.network import Crossing, RoundGraph
from offbeat.runtime.gossip.separate import SeparateNodes, needs_separate_nodes
from offbeat.runtime.gossip.stacked import FEW, Broadcast, PerEdge, Shares, Stacked, Wire
from offbeat.topologies import Topology
from offbeat.workers.fleet.speeds import Constant
from offbeat.workers.tasks.torch.buffers import BUFFERS, mix_buffers
from offbeat.workers.work.batching import choose_compressor_batching, update_jobs
from offbeat.workers.work.contract import Gradient, Kept

log = logging.getLogger("offbeat")

MOST_THERE = 2**12  # nodes mixed on a device, whose weights are dense there
FEWEST = 4  # rounds that are worth a block
BLOCK = 16 * FEW  # numbers of the models in one; four times that where it keeps no messages


class Rounds(VirtualGossip):
    """One synchronous run of a gossip method; see ``VirtualGossip``.

    What stands behind compressed differences where the graph changes are copies kept by the two
    ends of every link, or with ``replicas = "global"``, every message reaches all who are ever
    neighbours, in every round.
    """

    _STATE = (
        *(*VirtualGossip._STATE, *COUNTS, "round", "node"),
        *("end_s", "free_s", "_sent", "_kept", "_crossing"),
    )

    def __init__(self, *run: Any, **around: Any) -> None:
        super().__init__(*run, **around)
        e, method = self.experiment, self.method
        self.bytes = self.messages = self.messages_lost = 0
        self._absences = e.fleet.absences(e.seed) if self.network.dropping else None
        self._reach: NDArray | None = None  # [n], who must hear every message
        if e.replicas == "global" and not self.network.fixed and not method.exact:
            self._reach = _reach(self.network.topology)
        for note in choose_compressor_batching(method.compressor, len(self.network.start)):
            self.network.add_note(note)
        wires = {name: self._wire(name, e.seed) for name in method.channels}
        start, initial = self.network.start, self._initial
        x = np.repeat(start[None], self.n, axis=0) if initial is None else np.array(initial)
        self._kept = self.work.keep(self.n, start)  # by the nodes, between rounds
        self.node = Stacked(self.task.load(x) if self._there() else x, wires, initial is None)
        # In place of ``node``, where a custom method is called one node at a time.
        self._separate: SeparateNodes | None = None
        if needs_separate_nodes(self.network):
            self._separate = SeparateNodes(method, self.node)
        self.round = 0
        self.end_s = np.zeros(self.n)  # of each node's last round
        self._timed, self._time_s = self.end_s, 0.0
        self.free_s = np.zeros(self.n)  # when what it sent then has arrived, but for the bytes
        self._last: NDArray | None = None  # [n], bytes that each sent in the last round,
        self._bytes = 0  # their sum,
        self._sent = np.zeros(self.n)  # and the seconds they took, or they where there are links,
        links = e.fleet.links
        self._crossing = None if links is None else Crossing(links, self.timing)
        self._apart = links is not None or self.network.dropping  # of one message of each
        # Whether rounds take the time that is known before them.
        self._steady = (
            (self.network.fixed and not method.pushes)
            and (links is None and not e.fleet.jitter_s)
            and (method.exact or e.fleet.bandwidth is None)
            and not self.network.mixed_buffers
            and self._separate is None
        )
        self._steps = np.full(self.n, self.work.steps)
        self._all, self._draws = np.arange(self.n), np.zeros(self.n, np.int64)

    def _there(self) -> bool:
        """Whether nodes are mixed on the device where their gradients are computed."""
        method, plain = self.method, not (self._kept or self.network.dropping)
        return (
            (self.task.apart and self._backend is None and plain and self.n <= MOST_THERE)
            and (method.exact and not method.pushes)
            and type(method) is not IsolatedGossip
        )

    def _wire(self, name: str, seed: int) -> Wire:
        method, n = self.method, self.n
        channel = method.channels[name]
        if method.pushes:
            return Shares(n, lossy=self.network.loss > 0)
        still = self.network.fixed or self._reach is not None or not channel.memory
        if method.exact or still:
            return Broadcast(method.compressor, channel, method.exact, n, seed, name)
        return PerEdge(method.compressor, n, seed, name)

    @property
    def _nodes(self) -> Stacked | SeparateNodes:
        return self.node if self._separate is None else self._separate

    @property
    def step(self) -> int:
        return self.round

    @property
    def time_s(self) -> float:
        """When the last node was done with the last round."""
        if self._timed is not self.end_s:  # which is replaced, never changed
            self._timed, self._time_s = self.end_s, float(self.end_s.max())
        return self._time_s

    # -- Rounds --------------------------------------------------------------------------------

    def counts(self) -> dict[str, int]:
        return {key: getattr(self, key) for key in COUNTS}

    def _start(self) -> None:
        separate = self._separate
        wanted = self.method.init(self.node) if separate is None else separate.init()
        if wanted is not None:
            self._nodes.begun()
            self.network.set_learning_rate(0)
            if separate is None:
                self.method.begin(self.node, self._gradients(wanted, 0))
            else:
                separate.begin(self._gradients(wanted, 0))
            self._spend(0, np.zeros(self.n), None)

    def _advance(self) -> bool:
        node, k = self.node, self.round
        present = None
        if (away := self._away(k)) is not None:
            back_s, would_s = away
            present = back_s == 0
            if not present.any():
                if (soonest_s := back_s.min()) == math.inf:
                    return False
                self.end_s = np.full(self.n, max(self.time_s, soonest_s))
                return True
        now = self.network.round(k, present)
        self._send(now)
        ready = self._ready(now)  # now: what it keeps must not take a piece of a freed [n, d]
        if present is not None:  # who is away follows the clock of whom it would hear
            ready = np.where(present, ready, would_s)
        before = node.snapshot() if present is not None and self._separate is None else None
        if self._separate is not None:
            self._separate.present = present
        kept = {} if present is None else {name: held.copy() for name, held in self._kept.items()}
        received = self._receive_buffers(now)
        if not self.method.overlap:
            self._mix_buffers(now, received)
        self._compute()
        if self.method.overlap:  # the messages came while the nodes computed
            self._mix_buffers(now, received)
        self._spend(k + 1, ready, present)
        if present is not None:
            if before is not None:
                node.keep(before, ~present)
            for name, held in kept.items():
                self._kept[name][~present] = held[~present]
        self.round += 1
        if self.round == 1:  # what is made once is there: nothing will take a piece of an [n, d]
            keep_freed()
        return True

    def _receive_buffers(self, now: RoundGraph) -> dict[int, list[tuple[float, NDArray]]]:
        """Return the weights and buffers that each node receives, where buffers are averaged."""
        received: dict[int, list[tuple[float, NDArray]]] = {}
        if floats := self.network.mixed_buffers:
            sent = self._kept[BUFFERS][:, :floats].astype(self.network.start.dtype)
            links = (now.received(column).tolist() for column in (now.src, now.dst, now.weight))
            for sender, receiver, weight in zip(*links, strict=True):
                received.setdefault(receiver, []).append((weight, sent[sender]))
        return received

    def _mix_buffers(
        self, now: RoundGraph, received: dict[int, list[tuple[float, NDArray]]]
    ) -> None:
        own_weights = now.matrix.diagonal().tolist() if received else []
        for node, messages in received.items():
            mix_buffers(self._kept[BUFFERS][node], own_weights[node], messages)

    def _compute(self) -> None:
        """The arithmetic of a round."""
        self.network.set_learning_rate(self.round)
        try:
            if self._separate is not None:
                self._separate.tell(self._gradients(self._separate.ask(), self.round + 1))
                return
            # What is asked for is not held on to here: it may be the last to hold a whole [n, d].
            gradient = self._gradients(self.method.ask(self.node), self.round + 1)
            self.method.tell(self.node, gradient)
        except ConfigError:
            if self._sound():
                raise
            raise not_finite("a node's model", f"after round {self.round}") from None

    # -- Blocks of rounds that differ in nothing but the models --------------------------------

    def _proceed(self) -> bool:
        known = self.method.exact or None not in self.node.said()
        clock: Any = self.timing.clock  # another than at first, where a run is replayed
        if not (self.round and self._steady and type(clock) is Constant and known):
            return self._advance()
        stop, each = self.stop, self.n * self.work.steps
        steps = min(self._next_step, stop.steps or math.inf) - self.round
        gradients = min(self._next_gradients, stop.gradients or math.inf) - self.gradients
        mark_s = min(self._next_s, stop.seconds or math.inf)
        slowest = clock.means.argmax()
        work_s = self.work.steps * clock.means.item(slowest)
        left = (mark_s - self.end_s.item(slowest)) / work_s if work_s else math.inf
        n, d = self.node.x.shape
        few = BLOCK // (n * (math.ceil(d / 4) if self.method.exact else d))
        most = math.ceil(min(few, steps, gradients / each, left + 1))
        if most < FEWEST:
            return self._advance()
        self._block(most, mark_s)
        return True

    def _block(self, most: int, mark_s: float) -> None:
        """So many rounds, or up to the first that ends at ``mark_s``; what they took is counted."""
        now, first, said = self.network.round(self.round), self.round, list[Message]()
        draws = self.work.steps * np.arange(first + 1, first + most + 1)
        self.task.expect(np.tile(self._all, most), draws.repeat(self.n))
        compressed = not self.method.exact
        self._send(now)
        spans = self._spans(now, most)
        late = np.flatnonzero(spans[2].max(axis=1) >= mark_s)
        start_s, done_s, ends_s = spans.repeat(self.n // spans.shape[2], axis=2)
        try:
            for end_s in ends_s[: late[0] + 1] if len(late) else ends_s:
                if compressed and self.round > first:
                    said += self.node.said()
                self._compute()
                self.end_s = end_s
                self.round += 1
                if time.monotonic() >= self._alarm_s:
                    break
        finally:
            done = self.round - first
            more = max(done - 1, 0)  # rounds whose messages are not counted yet
            self.free_s = self.end_s + self.fleet.latency_s
            self.records.rounds(first, start_s[:done], done_s[:done])
            self.messages += more * now.messages
            if said:
                self.bytes += int((together(said).sizes.reshape(-1, self.n) @ now.out).sum())
            else:
                self.bytes += more * self._bytes

    def _spans(self, now: RoundGraph, most: int) -> NDArray:
        """``[3, most, n or 1]``: when nodes begin and end so many jobs, and when they go on."""
        clock: Any = self.timing.clock
        state: Any = self.end_s, self.free_s, self._sent, self.work.steps * clock.means
        latest: Any = now.latest
        larger: Any = np.maximum
        if now.heard and all((one == one[0]).all() for one in state):  # one node stands for all
            state, latest, larger = [one.item(0) for one in state], max, max
        end_s, free_s, sent_s, work_s = state
        overlap, wait_s, spans = self.method.overlap, self.fleet.latency_s, list[Any]()
        for _ in range(most):
            ready_s = latest(end_s, free_s + sent_s)
            start_s = end_s if overlap else ready_s
            done_s = start_s + work_s
            end_s = larger(done_s, ready_s) if overlap else done_s
            free_s = end_s + wait_s
            spans += start_s, done_s, end_s
        return np.array(spans).reshape(most, 3, -1).swapaxes(0, 1)

    def _gradients(self, wanted: Points, draw: int) -> Any:
        self._draws.fill(draw * self.work.steps)
        if type(self.work) is Gradient and not isinstance(wanted, tuple):  # nobody asks for losses
            losses, gradients = self.task.slopes(wanted, self._all, self._draws)
            return self._checked(losses, gradients)
        job = self._all, self._draws, self._steps, self._kept
        if isinstance(wanted, tuple):
            return tuple(self._checked(*answer) for answer in self._answers(wanted, *job))
        return self._checked(*update_jobs(self.work, self.task, wanted, *job))

    def _checked(self, losses: NDArray | None, gradients: NDArray) -> NDArray:
        if losses is not None and not math.isfinite(losses.dot(losses)):
            good = np.isfinite(fetch(losses)) & np.isfinite(fetch(gradients)).all(axis=1)
            if not good.all():
                when = f"in round {self.round} ({self.time_s:.6g} s)"
                raise not_finite(f"the gradient or loss of node {int(good.argmin())}", when)
        return gradients

    def _send(self, now: RoundGraph) -> None:
        """The messages of the last round travel."""
        if self._reach is not None:  # whoever may ever need it hears it
            now = replace(now, reach=self._reach)
        sent = self._nodes.exchange(now)
        if floats := self.network.mixed_buffers:
            sent = sent + now.alike(HEADER + floats * self.network.start.itemsize)
        if sent is not self._last:  # as it is where a round sends what the one before did
            self._last, self._bytes = sent, int(sent.sum())
            bandwidth = self.fleet.bandwidth
            if bandwidth is not None or self._crossing is not None:
                sent = sent if bandwidth is None else sent / bandwidth
                if self._apart:  # who sends nothing is known by what it said before
                    sent = np.where(now.out, sent / np.maximum(now.out, 1), self._sent)
                self._sent = sent
        self.bytes += self._bytes
        self.messages += now.messages
        if now.through is not None:
            self.messages_lost += len(now.src) - int(now.through.sum())

    def _ready(self, now: RoundGraph, sent: bool = True) -> NDArray:
        """``[n]``: when each node has what it needs for this round, or would if it was ``sent``."""
        if self._crossing is not None:
            number = self.round if self.free_s.any() else None  # what is said first is there
            return self._crossing.latest(now, self.end_s, self._sent, number, sent)
        sent_s = self._sent * now.out if self._apart else self._sent
        return now.latest(self.end_s, self.free_s + sent_s)

    def _spend(self, number: int, ready: NDArray, present: NDArray | None) -> None:
        """Job ``number`` of every node that is there takes its time."""
        start = self.end_s if self.method.overlap else ready
        end = self.timing.finish_all(number, start, self.work.steps)
        if present is None:
            self.records.round(self.round, number, None, start, end)
        else:
            there = np.flatnonzero(present)
            self.records.round(self.round, number, there, start[there], end[there])
            end = np.where(present, end, ready)
        if self.method.overlap:
            end = np.maximum(end, ready)
        self.end_s = end
        self.free_s = end + (self.fleet.latency_s + self.timing.jitters(number))

    def _away(self, k: int) -> tuple[NDArray, NDArray] | None:
        """When those are back who are away as round ``k`` begins, ``[n]``, 0 of others, and when
        each would have heard all its neighbours; None: all are there."""
        if self._absences is None:
            return None
        ready, back_s = self._ready(self.network.round(k), sent=False), np.zeros(self.n)
        for node in self._absences.subject(self._all):
            if (soonest_s := self._absences[node].back_s(ready.item(node))) > ready.item(node):
                back_s[node] = soonest_s
        return (back_s, self._ready(self.network.whole(k), sent=False)) if back_s.any() else None

    # -- Records -------------------------------------------------------------------------------

    def models(self) -> NDArray:
        if self._separate is not None:
            return self._separate.models()
        return fetch(self.method.models(self.node))

    def _worker_state(self) -> Kept:
        return self._kept

    def _ages(self) -> dict[str, float]:
        return {}  # all is of the last round

    def _sound(self) -> bool:
        return finite(self._nodes.x)

    # -- Checkpoints ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        state = super().state()
        if self._separate is not None:
            del state["loop"]["node"]
            state["separate_nodes"] = self._separate.state()
        elif isinstance(self.method, IsolatedGossip) and (own := self.method.dump_state(self.node)):
            state["instance"] = own
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        if "separate_nodes" in state:  # which stand in for the stacked node
            state = {**state, "loop": state["loop"] | {"node": {"state": self.node.state()}}}
        super().restore(state)
        if "separate_nodes" in state:
            self._separate = self._separate or SeparateNodes(self.method, self.node)
            self._separate.restore(state["separate_nodes"])
            self._steady = False
        elif self._separate is not None:
            self._separate.take_rows(state.get("instance", {}))
            note = (
                f"{type(self.method.template).__name__} was computed for all nodes at once until "
                "this checkpoint, and continues one node at a time, which may give other numbers."
            )
            log.warning("%s", note)
            self.network.add_note(note)
        elif "instance" in state:
            self.method.load_state(self.node, state["instance"])


def _reach(topology: Topology) -> NDArray:
    """``[n]``: to how many others each node's messages must go, if they must reach all in time."""
    if topology.period is None:
        return np.full(topology.n, topology.n - 1)
    union = sum(abs(topology.matrix(k)) for k in range(topology.period))
    union.setdiag(0)
    union.eliminate_zeros()
    return np.bincount(union.nonzero()[1], minlength=topology.n)
