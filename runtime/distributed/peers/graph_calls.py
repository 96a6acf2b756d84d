"""The script's side of the calls that ``rounds/graph_updates.py`` describes."""

import zlib
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from torch import Tensor

from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.peers.rounds import PeerRounds
from offbeat.runtime.distributed.rounds.graph_updates import (
    CallKind,
    CallResult,
    GraphCall,
    GraphUpdates,
)
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.state.run_position import RunPosition
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.gossip.node.buckets import Layout, WeightedSum
from offbeat.runtime.gossip.quorum.attempt import RoundValues


class GraphOutdated(Exception):
    """The members have changed, or this machine has left or has got another model."""


class Answer(NamedTuple):
    """The end of a call, with this process's part of its mean."""

    result: CallResult
    mean: Tensor | None


class JoinOffer(NamedTuple):
    """What a machine sends in a JOIN: its model's checksum, and whether it was in no graph."""

    checksum: int
    is_new: bool

    def encode(self) -> int:
        """Return both fields as a call's single number, whose sign is ``is_new``."""
        magnitude = 1 + self.checksum  # zero would have no sign
        return -magnitude if self.is_new else magnitude

    @staticmethod
    def read_is_new(number: float) -> bool:
        """Return the field ``is_new`` of an encoded offer."""
        return number < 0


class GraphCalls:
    """Makes one call at a time. All processes of the machine must make each.

    Attributes:
        members: The machines of the graph that it has joined; empty while it joins the next.
    """

    def __init__(
        self, rounds: PeerRounds, position: RunPosition, divider: MicroBatchDivider | None
    ) -> None:
        self.rounds = rounds
        self._position = position
        self._divider = divider
        self._updates = GraphUpdates(Layout(None, rounds.processes.sizes), rounds.index)
        rounds.use_updates(self._updates)
        self.members: list[int] = []
        self._open: list[Answer] | None = None  # gets the answer to the call that is under way

    def start(
        self,
        kind: CallKind,
        number: float = 0.0,
        make_values: Callable[[], RoundValues] | None = None,
        on_result: Callable[[CallResult], None] | None = None,
    ) -> Callable[[], Answer]:
        """Begin a call after the last has ended, and return a function that waits for its end.

        Both raise GraphOutdated if the machine's model is replaced meanwhile, or it leaves.
        """
        if self._open is not None:
            self._wait(self._open)
        if not (self.members or kind is CallKind.JOIN):
            raise GraphOutdated
        speed = (0.0, 0.0) if self._divider is None else self._divider.own_speed
        self._open = []
        self.rounds.hand_over(
            Handover(GraphCall(kind, self._position.step, number, speed, make_values, on_result))
        )
        return partial(self._wait, self._open)

    def _wait(self, answers: list[Answer]) -> Answer:
        if self._open is answers:
            self.rounds.wait_until(lambda: self._open is not answers)
        if not answers:
            self.members, self._open = [], None
            raise GraphOutdated
        return answers[0]

    def take_result(self, mean: Tensor | None, result: CallResult) -> None:
        """Note that a call has ended, which may be one of other machines."""
        if self._open is not None and self.rounds.index in result.calls:
            self._open.append(Answer(result, mean))
            self._open = None
            self.members = self.members or list(result.calls)  # at the end of a JOIN
            if self._divider is not None:
                self._divider.set_speeds({node: call.speed for node, call in result.calls.items()})

    def reset(self) -> None:
        """Leave the graph, because the machine's model was replaced."""
        self.members, self._open, self._updates.is_reset = [], None, True

    def join(self, model: Tensor) -> Tensor:
        """Wait for all live machines, and return the mean ``model`` of those that have stayed."""
        is_new = not self.members
        offer = JoinOffer(self._compute_checksum(model), is_new)
        self.members = []
        result, _ = self.start(CallKind.JOIN, offer.encode())()
        if result.has_equal_numbers:  # equal models, as at the start, are not sent
            return model
        are_all_new = all(JoinOffer.read_is_new(call.number) for call in result.calls.values())
        return self._fetch_mean(model, counts=not is_new or are_all_new)

    def average(self, vector: Tensor) -> Tensor:
        """Return the mean of a ``vector`` of the model's shape, over the graph's live nodes."""
        result, _ = self.start(CallKind.COMPARE, self._compute_checksum(vector))()
        return vector if result.has_equal_numbers else self._fetch_mean(vector, counts=True)

    def _compute_checksum(self, vector: Tensor) -> int:
        sums = self.rounds.processes.gather(compute_checksums([vector]))
        return zlib.crc32(repr(sums if self.rounds.processes.is_sharded else sums[:1]).encode())

    def _fetch_mean(self, vector: Tensor, counts: bool) -> Tensor:
        values = WeightedSum((self.rounds.processes.collect(vector.cpu().numpy()), 1.0))
        _, mean = self.start(CallKind.MEAN, float(counts), (lambda: values) if counts else None)()
        if mean is None:  # all that count were lost in the meantime
            self.members = []
            raise GraphOutdated
        return mean.to(vector.device)
