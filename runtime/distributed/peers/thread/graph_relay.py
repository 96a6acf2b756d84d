"""Carries gossip messages between a script and the network links, on the round thread."""

from collections.abc import Callable, Iterable

from offbeat.runtime.allreduce.quorum.rounds import QuorumRounds
from offbeat.runtime.distributed.peers.thread.member import HandoverLabel, RunMember
from offbeat.runtime.distributed.rounds.graph_updates import GraphUpdates
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Send


class GraphRelay:
    """Sends and receives for a gossip node. The round thread calls it without the mailbox lock."""

    def __init__(self, member: RunMember, updates: GraphUpdates, rounds: QuorumRounds) -> None:
        self._member = member
        self._changed = member.mailbox.changed
        self._updates = updates
        self._messages = updates.messages
        self._rounds = rounds
        self._view = 0  # the number of the view at the last call; 0 between views

    def receive(self, message: Envelope) -> None:
        """Store a neighbour's message, or raise PeerError. Wake the script if it has them all."""
        messages = self._messages
        with self._changed:
            messages.receive(message.frm, message.number, message.items)
            is_script_blocked = messages.awaited and messages.job is None
            if is_script_blocked and not messages.list_missing(messages.awaited):
                self._changed.notify_all()

    def forget(self, node: int) -> None:
        """Drop the messages of a machine whose link has gone down."""
        with self._changed:
            self._messages.forget(node)

    def flush(self, send: Callable[[Iterable[Send]], None]) -> None:
        """Send the script's queued messages, after encoding any that it left to this thread."""
        messages = self._messages
        with self._changed:
            encode = None
            if messages.job is not None:
                encode, messages.job.send = messages.job.send, None
        if encode is not None:
            encode()
        with self._changed:
            outbox, messages.outbox = messages.outbox, []
            is_outdated = self._updates.is_outdated  # then a link may be down, or a new one
        if outbox and not is_outdated:
            send(outbox)

    def advance(self, send: Callable[[Iterable[Send]], None]) -> None:
        """Send and mix pending messages. Call it after the rounds have read their own."""
        self._follow_view()
        request = self._member.requests.snapshot
        self._updates.copy_step = 0 if request is None else request.step
        self.flush(send)
        self._finish_job()
        self._enter_round_if_blocked()

    def _follow_view(self) -> None:
        view = self._rounds.views.own.last_view if self._rounds.members else 0
        if self._view and view != self._view:
            with self._changed:
                self._updates.note_view_end()
                self._changed.notify_all()
        self._view = view

    def _finish_job(self) -> None:
        messages = self._messages
        with self._changed:
            job = messages.job
            if job is None or job.send is not None or messages.list_missing(messages.open_posts):
                return
        job.receive()
        with self._changed:
            if messages.job is job:
                messages.job = None
                self._changed.notify_all()

    def _enter_round_if_blocked(self) -> None:
        """Hand over the batches so far, if a neighbour may be waiting for the next round."""
        with self._changed:
            is_free = self._rounds.is_ready and not self._member.mailbox.handovers
            if not (is_free and self._messages.awaited) or self._member.has_result:
                return
            if (note := self._updates.describe_block(self._rounds.list_entered())) is not None:
                self._member.hand_over(Handover(note), HandoverLabel())
