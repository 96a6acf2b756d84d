"""Gives an epoch the same length on all machines, although their own loaders may differ.

The live machines exchange their lengths at the start of each epoch. The results are part of the
run's position, so a machine that returns passes through the epochs as the others have taken them.
"""

import msgspec

from offbeat.runtime.allreduce.quorum.rounds import decode_item
from offbeat.runtime.distributed.loop.epoch_length import count_epoch_steps, warn_of_unequal_lengths
from offbeat.runtime.distributed.peers.script.meetings import PeerMeetings
from offbeat.runtime.distributed.peers.script.session import PeerSession
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.run_position import read_epoch_lengths


class LoaderLengths(msgspec.Struct, array_like=True):
    """The lengths of a machine's loaders, which it sends at the start of an epoch."""

    by_process: list[int]
    has_changed: bool  # since its last epoch


class EpochLengths:
    """Finds the length of each epoch. All processes of the machine must make each call."""

    def __init__(
        self, context: ReplicaContext, session: PeerSession, meetings: PeerMeetings
    ) -> None:
        self._connection = context.connection
        self._position = context.position
        self._session = session
        self._meetings = meetings
        self._own: list[int] = []  # the lengths of this machine's loaders in its last epoch

    def agree(self, length: int, is_given: bool) -> int:
        """Return the steps of the epoch that begins or resumes now.

        Args:
            length: This process's batches in an epoch.
            is_given: Whether the script has passed that as ``steps``.
        """
        position, step = self._position, self._position.step
        before, self._own = self._own, self._session.island.gather(length)
        own = LoaderLengths(self._own, has_changed=bool(before) and before != self._own)
        steps = self._find_known_steps()
        if steps is None:
            steps = self._exchange(own, is_given)
            steps = self._find_known_steps() or steps  # a peer's state may have come meanwhile
        earlier = [entry for entry in position.epoch_lengths if entry[0] < step]
        is_new = not earlier or earlier[-1][1] != steps
        position.epoch_lengths = [*earlier, (step, steps)] if is_new else earlier
        return steps

    def _find_known_steps(self) -> int | None:
        """Return the length of this epoch if the run has begun it already, and has recorded it."""
        position, script = self._position, self._session.script
        has_begun = position.epochs.taken < position.epochs.total
        if script.pending is not None:
            of_step = script.pending["of step"]
            position.epoch_lengths = read_epoch_lengths(of_step["position"])
            has_begun |= script.is_behind or of_step["is in step"]
        return self._get_last_steps() if has_begun else None

    def _get_last_steps(self) -> int | None:
        """Return the recorded length of the last epoch that has started up to the script's step."""
        entries = reversed(self._position.epoch_lengths)
        return next((steps for first, steps in entries if first <= self._position.step), None)

    def _exchange(self, own: LoaderLengths, is_given: bool) -> int:
        session = self._session
        # At the start, most machines copy the model of one, and their lengths must count too.
        gathered = self._meetings.gather(
            "epoch", msgspec.msgpack.encode(own), waits_for_copies=not session.has_dealt
        )
        posted = [] if gathered is None else filter(None, gathered.values.values())
        machines = [decode_item(data, LoaderLengths) for data in posted] or [own]
        is_complete = len(machines) == len(session.launch.names)
        has_changed = any(machine.has_changed for machine in machines)
        if not (is_complete or has_changed) and (last := self._get_last_steps()):
            return last  # so that a lost machine does not change the length of the run
        lengths = [length for machine in machines for length in machine.by_process]
        if not is_given:
            warn_of_unequal_lengths(self._connection, lengths)
        return count_epoch_steps(lengths)
