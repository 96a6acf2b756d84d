"""Lets each replica see how far the others' scripts are, and wait for a place in them.

DDP needs the same backward passes and collective calls on all ranks. So their counts name a place
in the script, even if a rank skips a step or evaluates alone.
"""

import math
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

import msgspec

from offbeat.core import clock
from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.distributed.reporting.journal import Blocked, journal
from offbeat.runtime.unchanged.ranks.channel import Bytes, Channel

MAX_LEAD = 16  # steps
LISTED_STEPS = MAX_LEAD + 8
END = 2**53  # the batches of a script that has ended its training


class Stage(IntEnum):
    """What a rank has come to since its last backward pass or collective call."""

    NOTHING = 0
    PARTIAL_CALL = 1  # that not all ranks need to make, such as a send
    LAST_STEP = 2  # of an epoch
    LOOP_END = 3
    DROPPED_GRADIENT = 4
    REPLACED_WEIGHTS = 5
    PARTIAL_CALL_IN_BATCH = 6
    LOCAL_LOOP_END = 7  # after a batch within no_sync(), which may follow all of the above


class Place(NamedTuple):
    """A point in the script, by the backward passes that DDP would average, and the collectives."""

    batches: int = 0
    calls: int = 0
    stage: int = Stage.NOTHING


class Progress(msgspec.Struct, array_like=True):
    """What a replica tells the others.

    Attributes:
        place: Where its script is.
        wanted: It needs to hear of every change in a replica that has not come that far.
        steps: The steps that it has begun.
        is_stepping: Whether it is still within the last of them.
        step_places: Where its latest steps have begun.
        needs_restart: At ``REPLACED_WEIGHTS``, whether the method cannot go on as it is.
    """

    place: Place = Place()
    wanted: Place = Place()
    steps: int = 0
    is_stepping: bool = False
    step_places: list[Place] = []
    needs_restart: bool = False

    def count_steps_before(self, place: Place) -> int:
        """Return the steps that it has begun before a place; 0 if that was too long ago."""
        later = sum(one >= place for one in self.step_places)
        return 0 if later == LISTED_STEPS else self.steps - later


class ProgressBoard:
    """The progress of all replicas. The script changes ``own`` and calls ``publish``.

    Hold ``changed`` while using it. Waits count among those of the ``transport``.
    """

    def __init__(self, channel: Channel, transport: Transport, timeout_s: float) -> None:
        self._channel = channel
        self._transport = transport
        self._timeout_s = timeout_s
        self.changed = channel.changed
        self.own = Progress()
        self.others = {peer: Progress() for peer in channel.peers}
        self._sent = {peer: Progress() for peer in channel.peers}
        self._arrivals = 0
        channel.listen(Progress, self._read_progress)
        channel.on_loss.append(self._forget)

    def _forget(self, peer: int) -> None:
        del self.others[peer]
        self._arrivals += 1

    def _read_progress(self, sender: int, progress: Progress, _: Bytes) -> None:
        self.others[sender] = progress
        self._arrivals += 1
        self._send_if_wanted(sender)

    def _send_if_wanted(self, peer: int, is_wanted: bool = False) -> None:
        sent = self._sent[peer]
        if (is_wanted or sent.place < self.others[peer].wanted) and sent != self.own:
            self._sent[peer] = msgspec.structs.replace(self.own)
            self._channel.send(peer, self.own)

    def publish(self, to_all: bool = False) -> None:
        """Send this replica's progress to those that wait for it, or ``to_all``."""
        for peer in self.others:
            self._send_if_wanted(peer, to_all)

    def begin_step(self) -> None:
        """Note that a step begins at this replica's place."""
        own = self.own
        own.steps, own.is_stepping = own.steps + 1, True
        own.step_places = [*own.step_places[1 - LISTED_STEPS :], own.place]
        self.publish()

    def have_reached(self, place: Place) -> bool:
        """Return whether all other replicas are known to have come that far."""
        return all(other.place >= place for other in self.others.values())

    def watch(self, place: Place) -> None:
        """Have the other replicas report their progress until they reach a ``place``."""
        self.own.wanted = place
        for peer, other in self.others.items():
            self._send_if_wanted(peer, other.place < place)

    def wait(self, is_done: Callable[[], object], patience_s: float | None = None) -> None:
        """Wait until ``is_done()`` is true, or at most ``patience_s``.

        Raises:
            ComputeError: Without ``patience_s``, no replica has moved within the group's timeout.
        """
        if is_done():
            return
        began_s, has_ended = clock.read_s(), self.own.place.batches == END
        if patience_s is not None:
            self._channel.wait(is_done, patience_s)
        while patience_s is None and not is_done():
            if not self._wait_for_news(math.inf if has_ended else self._timeout_s):
                last = min(self.others, key=lambda peer: self.others[peer].place)
                raise ComputeError(
                    f"worker {self._channel.index} has waited {self._timeout_s:g} s for worker "
                    f"{last}. Let all ranks take the same batches, or raise the timeout of "
                    "init_process_group()."
                )
        self._transport.waited_s += clock.read_s() - began_s
        journal.note(Blocked, began_s)

    def _wait_for_news(self, timeout_s: float) -> bool:
        before = self._arrivals
        return self._channel.wait(lambda: self._arrivals > before, timeout_s)
