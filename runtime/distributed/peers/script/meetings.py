"""Barriers and all-gathers among the live machines, between two steps of a script."""

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.peers.script.session import PeerSession, Phase
from offbeat.runtime.distributed.peers.thread.ledger import NEVER, Gathered, Posting
from offbeat.runtime.distributed.state.run_position import RunPosition


class PeerMeetings:
    """A machine's ``RoundMeetings``, on which ``averaged()`` and ``all_gather()`` wait."""

    def __init__(self, session: PeerSession, position: RunPosition) -> None:
        self._session = session
        self._position = position
        self._place = 0, 0

    def reach_common_round(self) -> None:
        """Wait until the model has the batches that the live machines took before this step."""
        session = self._session
        if not session.has_started or session.phase is Phase.SKIPPED:
            return
        if self._position.is_in_step:
            raise ConfigError(
                "batches(): averaged(), synchronize(), state_dict() and close() wait for all "
                "batches of a step. Move them behind the loop over the batches."
            )
        if session.script.pending is not None:  # the copied state is already past this barrier
            return
        step = self._position.step
        session.flush()
        with session.requesting() as requests:
            requests.meeting = step
        session.wait(
            lambda: session.applied.met >= step or session.script.pending is not None or None
        )

    def pass_place(self, is_last: bool = False) -> tuple[int, int]:
        """Advance to the next ``Place`` before this step, or to the last one, and return it."""
        step = self._position.step
        calls = self._place[1] if self._place[0] == step else 0
        self._place = step, NEVER if is_last else calls + 1
        return self._place

    def gather(
        self,
        purpose: str,
        data: bytes | None,
        waits_for_copies: bool = False,
        waits_for_overdue: bool = False,
    ) -> Gathered | None:
        """Gather ``data`` from the live machines at this point of the script.

        Return None without ``data``, inside a step, or outside the run. With ``waits_for_copies``,
        also wait for machines that are still copying the model. With ``waits_for_overdue``, wait
        however long a connected machine's script takes.
        """
        session = self._session
        if not session.is_connected or self._position.is_in_step:
            return None
        place = self.pass_place()
        posting = None
        if data is not None and not session.script.is_behind:
            posting = Posting(place, purpose, data, waits_for_copies, waits_for_overdue)
        with session.requesting() as requests:
            requests.place, requests.posting = place, posting
        if posting is None:
            return None
        gathered = session.wait(lambda: session.member.ledger.find_gathered(posting))
        with session.requesting() as requests:
            requests.posting = None
        return gathered

    def wait_for_end(self) -> None:
        self._session.finish()
