"""The rounds of gossip under ``offbeat launch``, where machines may join and leave.

A step needs no round: its messages go straight to the neighbours (``graph_messages.py``), so the
nodes are at different steps. For all else, the nodes make the same sequence of *calls*, which are
like collectives. A call ends in the round in which the last node has made it. Once in many steps
that is a SYNC, which counts and reserves batches while the scripts go on.

A machine enters a round only when it needs one, or when it is blocked on a neighbour that has
entered. So a round that one machine needs spreads along the edges, and costs nothing until then.

The graph is *outdated* once a link has gone down, or a machine has left or come. Then:

1. Each node stops waiting for its neighbours, and reports the last step that it has begun.
2. All continue without messages up to the step after the latest of these.
3. In that step they call JOIN, which also waits for the new machines, and begins a new graph.

A machine that was cut off may be ahead of that step, and its script cannot go back. The JOIN then
ends without it, and the nodes continue to that machine's step and call JOIN again.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import msgspec

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.quorum.attempt import RoundValues
from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.rounds.graph_messages import NeighbourMessages
from offbeat.runtime.distributed.rounds.mailbox import Handover, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, GraphNote, RoundNote, Speed
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates


class CallMismatch(ConfigError):
    """The machines' scripts have made different calls."""


class CallKind(IntEnum):
    """The kinds of calls. If the nodes' numbers in a JOIN or a COMPARE differ, a MEAN follows."""

    JOIN = 0  # begin a new graph, and compare the models' checksums
    COMPARE = 1  # compare the checksums of a vector
    MEAN = 2  # average a vector
    GATHER = 3  # share only the numbers
    STEP_MEAN = 4  # average a vector for a method's own all-reduce
    SYNC = 5  # share the speeds, in the background


# The calls that are part of a gossip step. An outdated graph takes no further step, and drops them.
STEP_CALLS = CallKind.STEP_MEAN, CallKind.SYNC


class GraphCall(NamedTuple):
    """One node's call, as its script hands it over.

    Attributes:
        kind: What the nodes do together.
        step: The step of the run.
        number: A number that all nodes receive, such as a checksum.
        speed: With ``balance``, this node's speed.
        values: The vector to average, if it has one.
    """

    kind: CallKind
    step: int
    number: float
    speed: Speed
    values: WeightedSum | None = None


class CallNote(msgspec.Struct, array_like=True):
    """The fields of one node's ``GraphCall`` that all nodes receive."""

    kind: int
    step: int
    number: float
    speed: Speed


class CallResult(NamedTuple):
    """The ``calls`` of all nodes, which have ended in the round with this ``number``."""

    calls: dict[int, CallNote]
    number: int
    is_outdated: bool  # whether the graph is, which a JOIN may just have begun

    @property
    def kind(self) -> int:
        """The kind that all the calls have."""
        return next(iter(self.calls.values())).kind

    @property
    def has_equal_numbers(self) -> bool:
        """Whether all nodes have passed the same ``number``."""
        return len({call.number for call in self.calls.values()}) == 1


class GraphState(msgspec.Struct, array_like=True):
    """The state of the calls, which is equal on all machines."""

    nodes: set[int] = set()  # the graph's nodes that still have their state
    size: int = 0  # the number of nodes with which the graph began
    calls: dict[int, CallNote] = {}  # the calls that have not ended, by node
    is_outdated: bool = False
    last_steps: dict[int, int] = {}  # that the nodes have begun in the outdated graph
    join_step: int | None = None  # in which the next graph begins, once all have reported those


class GraphUpdates(Updates[CallResult]):
    """Gossip's part on the round thread of machine ``me``, whose model has this ``layout``.

    Attributes:
        messages: Those between this machine and its neighbours.
        is_reset: Whether this machine has lost its node and its pending call, and has yet to report
            that to the other machines.
        last_step: The last step of the run that the script has begun in the graph. The script
            leaves it unchanged once the graph ``is_outdated``.
        copy_step: The earliest step of a peer's state that the script can use, while it needs one.
    """

    has_rare_rounds = True

    def __init__(self, layout: Layout, me: int, messages: NeighbourMessages) -> None:
        self.layouts = [layout]
        self.report_lengths = {3}
        self.messages = messages
        self.is_reset = False
        self.last_step = self.copy_step = 0
        self._me = me
        self._state = GraphState()
        self._has_view_ended = False  # since this machine's JOIN
        self._sum: Any = None  # of the vectors of the pending calls
        self._terms = 0.0

    def note_view_end(self) -> None:
        """Note that the members of the rounds are changing, so messages may have been lost."""
        self._has_view_ended = True

    @property
    def is_outdated(self) -> bool:
        """Whether this machine's graph takes no further step."""
        return self._has_view_ended or self._state.is_outdated

    @property
    def join_step(self) -> int | None:
        """The step in which the nodes of an outdated graph call JOIN; None until they know it."""
        return self._state.join_step

    @property
    def is_waiting(self) -> bool:
        state = self._state
        if self._me in state.nodes and self.is_outdated and state.join_step is None:
            return True
        return self._me in state.calls and state.calls[self._me].kind != CallKind.SYNC

    def list_missing(self, replicas: Sequence[int]) -> list[int]:
        neighbours = self.messages.list_missing(self.messages.awaited)
        return sorted(set(neighbours)) or [one for one in replicas if one not in self._state.calls]

    def describe_block(self, entered: Collection[int]) -> GraphNote | None:
        """Return a note if the script's wait for its neighbours needs a round.

        Args:
            entered: The machines that have entered the next round. Links keep their order, so the
                messages that they have posted before that are here.
        """
        if self.is_outdated:
            return None
        messages = self.messages
        awaited = [node for node in messages.list_missing(messages.awaited) if node in entered]
        other_step = messages.find_other_step()
        if not awaited and other_step is None:
            return None
        return GraphNote(awaited=awaited, step=self.last_step, other_step=other_step)

    def count_sendable(self, handovers: Sequence[Handover], number: int) -> int:
        # A round has one call. So all nodes count their batches up to the same step in a SYNC.
        places = (place for place, one in enumerate(handovers, 1) if one.payload is not None)
        return next(places, len(handovers))

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> RoundValues:
        payload = handovers[-1].payload if handovers else None
        is_joining = isinstance(payload, GraphCall) and payload.kind is CallKind.JOIN
        note.graph = payload if isinstance(payload, GraphNote) else GraphNote()
        note.graph.is_reset, self.is_reset = self.is_reset, False
        note.graph.copy_step = self.copy_step
        if is_joining or self._me not in self._state.nodes:
            self._has_view_ended = False  # the next graph begins in this view or a later one
        elif self.is_outdated:
            note.graph.last_step = self.last_step
        if not isinstance(payload, GraphCall):
            return None
        note.report, note.speed = [float(payload.kind), payload.step, payload.number], payload.speed
        return payload.values

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[CallResult] | None:
        state = self._state
        self._add_calls(finished)
        self._follow_members(finished)
        self._add_values(finished)
        if state.nodes and not state.is_outdated:
            _check_no_deadlock(state.calls, finished.notes)
        expected = state.nodes or self._list_joining(finished)
        if not (expected and expected.issubset(state.calls)):
            return None
        calls = {node: state.calls.pop(node) for node in sorted(expected)}
        if state.nodes:
            _check_same_calls(calls)
        else:
            is_outdated = expected != finished.active
            self._state = GraphState(expected, len(expected), is_outdated=is_outdated)
        return Step(self._take_mean(), CallResult(calls, finished.number, self._state.is_outdated))

    def _list_joining(self, finished: FinishedRound) -> set[int]:
        """Return the machines that a JOIN waits for: all that can reach its step."""
        step = min((call.step for call in self._state.calls.values()), default=0)
        notes = {node: _read_graph_note(finished.notes[node]) for node in finished.active}
        return {node for node, note in notes.items() if note.copy_step <= step}

    def _add_calls(self, finished: FinishedRound) -> None:
        state, notes = self._state, finished.notes
        staying = {node for node in finished.active if not _read_graph_note(notes[node]).is_reset}
        state.nodes &= staying
        state.calls = {node: call for node, call in state.calls.items() if node in staying}
        for node in finished.active:
            if report := notes[node].report:
                kind, step, number = report
                state.calls[node] = CallNote(round(kind), round(step), number, notes[node].speed)
                if kind == CallKind.JOIN:
                    state.nodes.discard(node)

    def _follow_members(self, finished: FinishedRound) -> None:
        """Find out whether the graph is outdated, and in which step the next one begins."""
        state = self._state
        for node in state.nodes:
            if (step := _read_graph_note(finished.notes[node]).last_step) is not None:
                state.last_steps[node] = step
        has_other_members = state.nodes != finished.active or len(state.nodes) < state.size
        state.is_outdated |= has_other_members or bool(state.last_steps)
        if not state.is_outdated:
            return
        state.calls = {node: one for node, one in state.calls.items() if one.kind not in STEP_CALLS}
        if state.join_step is None and state.nodes.issubset(state.last_steps):
            copy_steps = (_read_graph_note(note).copy_step for note in finished.notes.values())
            state.join_step = max(*copy_steps, *(step + 1 for step in state.last_steps.values()), 0)

    def _add_values(self, finished: FinishedRound) -> None:
        means = CallKind.MEAN, CallKind.STEP_MEAN
        if (mean := finished.mean) is not None:
            mean *= len(finished.notes)
            self._sum = mean if self._sum is None else self._sum + mean
            reports = (note.report for note in finished.notes.values() if note.report)
            self._terms += sum(number for kind, _, number in reports if kind in means)
        if not any(call.kind in means for call in self._state.calls.values()):
            self._sum, self._terms = None, 0.0

    def _take_mean(self) -> Array | None:
        """Return the mean of the call's vectors, including those of nodes lost since their call."""
        total, self._sum = self._sum, None
        if total is not None:
            total /= self._terms
        self._terms = 0.0
        return total

    def find_deadline_s(self, times: RoundTimes) -> float:
        # If an earlier round has had this node's SYNC, the next one is for those of the others.
        return times.requested_s if self._me in self._state.calls else math.inf

    def dump_state(self) -> Any:
        return msgspec.msgpack.encode(self._state)

    def load_state(self, state: Any) -> None:
        self._state, self.is_reset = decode_item(state, GraphState), True
        self._sum, self._terms = None, 0.0


def _read_graph_note(note: RoundNote) -> GraphNote:
    return note.graph or GraphNote()


def _check_no_deadlock(calls: Mapping[int, CallNote], notes: Mapping[int, RoundNote]) -> None:
    """Raise ConfigError if a node is blocked on a message that will never be sent."""
    for note in map(_read_graph_note, notes.values()):
        if note.other_step is not None:
            raise _make_mismatch_error([note.step, note.other_step])
        for node in note.awaited:
            if node in calls and calls[node].kind != CallKind.SYNC:
                raise _make_mismatch_error([note.step, calls[node].step])


def _check_same_calls(calls: Mapping[int, CallNote]) -> None:
    if len({(call.kind, call.step) for call in calls.values()}) > 1:
        raise _make_mismatch_error([call.step for call in calls.values()])


def _make_mismatch_error(steps: Sequence[int]) -> CallMismatch:
    return CallMismatch(
        f"gossip: the machines have made different calls, at the steps {list(steps)}. All must "
        "call step() for every batch, and averaged(), consensus_distance() and close() at the same "
        "steps. To skip a batch, call zero_grad() and then step()."
    )
