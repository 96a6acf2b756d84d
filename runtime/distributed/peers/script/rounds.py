"""The interface through which a stepper sends updates and awaits rounds under ``launch``."""

import math
from collections.abc import Callable, Sequence

import numpy as np
from torch import Tensor

from offbeat.core import clock
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import Download, is_finite, is_tensor
from offbeat.runtime.distributed.peers.script.meetings import PeerMeetings
from offbeat.runtime.distributed.peers.script.session import PeerSession
from offbeat.runtime.distributed.peers.thread.ledger import Distance
from offbeat.runtime.distributed.peers.thread.member import NOT_FINITE, Damage, HandoverLabel
from offbeat.runtime.distributed.reporting.journal import GraphBegan, journal
from offbeat.runtime.distributed.rounds.contract import UpdateSource
from offbeat.runtime.distributed.rounds.mailbox import EarlyUpdate, Handover
from offbeat.runtime.distributed.rounds.updates import Updates
from offbeat.runtime.run.loop_graphs import describe_graph

LONG_SHARE = 0.1  # an update above this share of the model's norm may be corrupt
MAX_BAD_UPDATES = 5  # after this many non-finite updates in a row, the model counts as damaged
EDITED = "its weights were changed outside the optimiser's step"
BACKWARD_BEFORE_LOOP = (
    "backward(): this method averages the gradients in the backward pass, but under offbeat launch "
    'the machines connect only when the loop begins. Train in "for batch in '
    'optimizer.batches(loader)", and put a backward pass before that loop, such as a warm-up, '
    "inside optimizer.no_sync()."
)


class PeerRounds:
    """A machine's ``Rounds``: checks each update, and passes it to the round thread."""

    def __init__(self, session: PeerSession, meetings: PeerMeetings) -> None:
        self._session = session
        self.meetings = meetings
        self.processes = session.island
        self.mailbox = session.mailbox
        self.replicas, self.index = len(session.launch.names), session.launch.index
        self.free_s = clock.read_s()
        self._bad_updates = 0  # in a row
        self._queued_sums: Download | None = None  # of the model's tensors, and of the values

    @property
    def version(self) -> int:
        return self._session.applied.version

    def use_updates(self, updates: Updates) -> None:
        for layout in updates.layouts if self.processes.is_leader else ():
            layout.prepare_device(self.processes.dtype)
        self._session.updates = updates

    @property
    def next_round(self) -> int:
        return self.mailbox.next_round

    def count_samples(self, own: int) -> int:
        return own * self.processes.size

    def expect_batch(self, has_batch: bool) -> None:
        self._session.state.is_in_batch, self.free_s = has_batch, clock.read_s()
        with self.mailbox.changed:
            self.mailbox.batch_began_s = self.free_s if has_batch else None

    def send_early(self, early: EarlyUpdate | None) -> None:
        session = self._session
        if session.is_connected and self.processes.is_leader:
            with self.mailbox.changed:
                self.mailbox.early = early if session.script.pending is None else None
            session.exchange.wake()

    def queue_check(self, model: Sequence[Tensor], values: Array) -> None:
        if is_tensor(values) and values.is_cuda and not self.processes.is_sharded:
            self._queued_sums = Download([self.processes.sum_pieces(model), values.sum()])

    def has_finite_values(self, values: Array) -> bool:
        sums = self._queued_sums
        return (sums is not None and math.isfinite(sums.wait()[1])) or is_finite(values)

    def hand_over(self, handover: Handover, source: UpdateSource | None = None) -> int:
        label = HandoverLabel() if source is None else self._check_update(source)
        self._queued_sums = None
        if source is not None and label.fault:
            handover = Handover(source.replacement if label.damage is Damage.GRADIENT else None)
        return self._session.add_handover(handover, label, source is not None and source.is_partial)

    def report_edit(self) -> None:
        """Report a fault in place of an update, because the script has replaced weights."""
        self._session.add_handover(Handover(), HandoverLabel(fault=EDITED, damage=Damage.MODEL))

    def leave_out_update(self) -> None:
        """Report a non-finite update, and undo its effect on buffers and optimiser state."""
        session = self._session
        session.state.undo_bad_batch()
        if self.processes.is_leader:
            why = f"{NOT_FINITE}. That update is left out."
            with self.mailbox.changed:
                session.member.add_event("rejected", self.index, why)

    def report_graph(self, members: Sequence[int], edges: Sequence[Sequence[int]]) -> None:
        """Log the new gossip graph of these ``members``, with edges (sender, receiver)."""
        if self.processes.is_leader:
            text = describe_graph(self._session.launch.names, members, edges)
            journal.note(GraphBegan, text)
            with self.mailbox.changed:
                self._session.member.add_graph(
                    text, self._session.script.step, is_whole=len(members) == self.replicas
                )

    def _check_update(self, source: UpdateSource) -> HandoverLabel:
        """Return an update's fingerprint, norm or fault. Only the first process's is used."""
        if not self._session.has_started:
            raise ConfigError(BACKWARD_BEFORE_LOOP)
        island, values, distance = self.processes, source.values, None
        sums = None if self._queued_sums is None else self._queued_sums.wait_for_tensors()[0]
        fingerprint = island.take_fingerprint(source.model, self.version, sums)
        if source.local_steps:
            norm = island.measure_norm(island.split(np.asarray(values))) / source.weight
            distance = Distance(norm, source.local_steps, norm > LONG_SHARE * island.norm)
            is_usable = math.isfinite(norm)
        else:
            is_usable = values is None or bool(island.rank) or self.has_finite_values(values)
        self._bad_updates = 0 if is_usable else self._bad_updates + 1
        if self._bad_updates >= MAX_BAD_UPDATES or not math.isfinite(fingerprint.total):
            return HandoverLabel(fault=NOT_FINITE, damage=Damage.MODEL)
        if not is_usable:
            damage = Damage.LOCAL_STEPS if source.local_steps else Damage.GRADIENT
            return HandoverLabel(fault=NOT_FINITE, damage=damage)
        return HandoverLabel(fingerprint if self._session.compares_models else None, distance)

    def catch_up(self) -> None:
        """Do nothing, since the wait for each batch applies the means."""

    def wait_for_rounds(self, rounds: int) -> None:
        mailbox = self.mailbox
        self._session.wait(lambda: not mailbox.handovers or mailbox.rounds >= rounds or None)
        self.free_s = clock.read_s()

    def is_absent(self, replica: int) -> bool:
        return replica in self._session.member.reasons

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        self._session.wait(
            lambda: is_done() or self._session.script.pending is not None or None, is_for_batch=True
        )

    def wait_for[T](self, decide: Callable[[], T | None]) -> T | None:
        """Return the first result of ``decide``; None if the machine leaves or loads a state."""
        session = self._session

        def decide_unless_pending() -> list[T] | None:
            if session.script.pending is not None:
                return []
            return None if (value := decide()) is None else [value]

        values = session.wait(decide_unless_pending, is_for_batch=True)
        return values[0] if values else None

    def wake_thread(self) -> None:
        """Wake the round thread. Only the machine's first process may call this."""
        self._session.exchange.wake()

    def count_wait(self, machine: int, seconds: float) -> None:
        """Add ``seconds`` to the time that the script has waited for a neighbour."""
        self._session.waited_for[self._session.launch.names[machine]] += seconds

    def close(self) -> None:
        why = "its script has left the optimiser with an exception"
        self._session.leave_alone(why, has_crashed=True)
