"""The rounds of gossip under ``offbeat launch``, where machines may join and leave.

The nodes of the graph all make the same sequence of *calls*, which are like collectives. A call
ends in the round in which the last node has made it, and its result shows whether the graph is
outdated. If so, all nodes call JOIN in their next step, which also waits for the new machines, and
begins a new graph.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

import msgspec
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.rounds.mailbox import Handover, Step
from offbeat.runtime.distributed.rounds.notes import FinishedRound, RoundNote, Speed
from offbeat.runtime.distributed.rounds.updates import RoundTimes, Updates
from offbeat.runtime.gossip.node.buckets import Layout
from offbeat.runtime.gossip.quorum.attempt import RoundValues
from offbeat.runtime.gossip.quorum.rounds import decode_item


class CallKind(IntEnum):
    """The kinds of calls. If the nodes' numbers in a JOIN or a COMPARE differ, a MEAN follows."""

    JOIN = 0  # begin a new graph, and compare the models' checksums
    COMPARE = 1  # compare the checksums of a vector
    MEAN = 2  # average a vector
    EXCHANGE = 3  # send messages along the edges
    GATHER = 4  # share only the numbers


class GraphCall(NamedTuple):
    """One node's call, as its script hands it over.

    Attributes:
        kind: What the nodes do together.
        step: The step of the run.
        number: A number that all nodes receive, such as a checksum.
        speed: With ``balance``, this node's speed.
        make_values: Returns the messages by receiver, or the vector to average. It runs on the
            round thread.
        on_result: Receives the result on the round thread, before the script does.
    """

    kind: CallKind
    step: int
    number: float
    speed: Speed
    make_values: Callable[[], RoundValues] | None
    on_result: Callable[["CallResult"], None] | None = None


class CallNote(msgspec.Struct, array_like=True):
    """The fields of one node's ``GraphCall`` that all nodes receive."""

    kind: int
    step: int
    number: float
    speed: Speed


class CallResult(NamedTuple):
    """The result of a call that all nodes have made.

    Attributes:
        calls: Each node's call.
        messages: The messages for this node, by sender.
        is_outdated: Whether machines have joined or left since the graph was made.
    """

    calls: dict[int, CallNote]
    messages: dict[int, NDArray]
    is_outdated: bool

    @property
    def has_equal_numbers(self) -> bool:
        """Whether all nodes have passed the same ``number``."""
        return len({call.number for call in self.calls.values()}) == 1


class GraphState(msgspec.Struct, array_like=True):
    """The state of the calls, which is equal on all machines."""

    nodes: set[int] = set()  # the graph's nodes that still have their state
    size: int = 0  # the number of nodes with which the graph began
    calls: dict[int, CallNote] = {}  # the calls that have not ended, by node
    is_averaging: bool = False  # whether the next call is a MEAN


class GraphUpdates(Updates[CallResult]):
    """Gossip's part on the round thread of machine ``me``, whose model has this ``layout``.

    Attributes:
        is_reset: Whether this machine has lost its node and its pending call, and has yet to report
            that to the other machines.
    """

    def __init__(self, layout: Layout, me: int) -> None:
        self.layouts = [Layout(None, (), is_addressed=True), layout]
        self.report_lengths = {3}
        self.is_reset = False
        self._me = me
        self._on_result: Callable[[CallResult], None] | None = None
        self._state = GraphState()
        self._clear_values()

    def _clear_values(self) -> None:
        self._messages: dict[int, NDArray] = {}
        self._sum: Any = None
        self._terms = 0.0

    def choose_layout(self, number: int) -> int:
        return 1 if self._state.is_averaging else 0  # the model's layout, or addressed messages

    @property
    def is_waiting(self) -> bool:
        return self._me in self._state.calls

    def list_missing(self, replicas: Sequence[int]) -> list[int]:
        return [node for node in replicas if node not in self._state.calls]

    def make_values(
        self, handovers: Sequence[Handover], note: RoundNote, number: int
    ) -> RoundValues:
        if self.is_reset:
            note.is_reset, self.is_reset = True, False
        calls: list[GraphCall] = [handover.payload for handover in handovers if handover.payload]
        if not calls:
            return None
        (call,) = calls
        self._on_result = call.on_result
        note.report, note.speed = [float(call.kind), call.step, call.number], call.speed
        return None if call.make_values is None else call.make_values()

    def make_step(self, finished: FinishedRound, transfer_s: float) -> Step[CallResult] | None:
        state = self._state
        self._add_round(finished)
        expected = state.nodes or finished.active
        if not (expected and expected.issubset(state.calls)):
            return None
        calls = {node: state.calls.pop(node) for node in sorted(expected)}
        if not state.nodes:
            state.nodes, state.size = set(expected), len(expected)
        else:
            _check_same_calls(calls)
        is_outdated = state.nodes != finished.active or len(state.nodes) < state.size
        kind = calls[min(calls)].kind
        result = CallResult(calls, self._messages, is_outdated)
        mean = self._take_mean() if kind == CallKind.MEAN else None
        self._messages = {}
        is_comparison = kind <= CallKind.COMPARE  # a JOIN compares too
        state.is_averaging = is_comparison and not result.has_equal_numbers
        if self._me in calls and self._on_result is not None:
            self._on_result(result)
            self._on_result = None
        return Step(mean, result)

    def _add_round(self, finished: FinishedRound) -> None:
        state, notes = self._state, finished.notes
        staying = {node for node in finished.active if not notes[node].is_reset}
        state.nodes &= staying
        state.calls = {node: call for node, call in state.calls.items() if node in staying}
        for node in finished.active:
            if report := notes[node].report:
                kind, step, number = report
                state.calls[node] = CallNote(round(kind), round(step), number, notes[node].speed)
                if kind == CallKind.JOIN:
                    state.nodes.discard(node)
        self._messages |= finished.messages
        if (mean := finished.mean) is not None:
            mean *= len(notes)
            self._sum = mean if self._sum is None else self._sum + mean
            reports = (note.report for note in notes.values() if note.report)
            self._terms += sum(number for kind, _, number in reports if kind == CallKind.MEAN)
        if not state.nodes:
            state.is_averaging = False
            self._clear_values()

    def _take_mean(self) -> Array | None:
        """Return the mean of the call's vectors, including those of nodes lost since their call."""
        total, terms = self._sum, self._terms
        self._clear_values()
        if total is not None:
            total /= terms
        return total

    def find_deadline_s(self, times: RoundTimes) -> float:
        return math.inf

    def dump_state(self) -> Any:
        return msgspec.msgpack.encode(self._state)

    def load_state(self, state: Any) -> None:
        self._state, self.is_reset = decode_item(state, GraphState), True
        self._clear_values()


def _check_same_calls(calls: Mapping[int, CallNote]) -> None:
    if len({(call.kind, call.step) for call in calls.values()}) > 1:
        steps = [call.step for call in calls.values()]
        raise ConfigError(
            f"gossip: the machines have made different calls, at the steps {steps}. All must call "
            "step() for every batch, and averaged(), consensus_distance() and close() at the same "
            "steps. To skip a batch, call zero_grad() and then step()."
        )
