"""Follows a run of ``offbeat launch --hosts --ddp``, whose machines start and end together."""

from collections.abc import Mapping
from functools import cached_property

from offbeat.core.errors import ComputeError, OffbeatError
from offbeat.deploy.remote.following import KILLED, RunFollower, show_line
from offbeat.deploy.remote.launcher import ALIVE, UNREACHABLE, ExitCode
from offbeat.runtime.launch.endings import STOPPED, RunEnd
from offbeat.runtime.launch.supervisor import INTERRUPTED


class UnchangedFollower(RunFollower):
    """Restarts no node, and stops all once the run has failed."""

    _max_restarts = 0
    _stop_note = ""

    @cached_property
    def _end(self) -> RunEnd:
        return RunEnd(list(self._states), self._min_replicas)

    def _note_ends(self) -> None:
        """A node without ssh may still train. If it does not, the others fail."""
        for node, state in self._states.items():
            was_asked = node in self._stopping and state in (*STOPPED, KILLED)
            if state not in (*ALIVE, UNREACHABLE) and not was_asked:
                self._end.codes[node] = state if isinstance(state, ExitCode) else None

    def _choose_shown_node(self) -> None:
        """Keep the first, since the run ends with it."""

    def _show_failure(self, node: str) -> None:
        if self._states[node] != ComputeError.exit_code:  # else it probably follows from another
            super()._show_failure(node)

    def _should_stop(self) -> bool:
        self._note_ends()
        if self._is_interrupted or (self._end.codes and not self._list_nodes(*ALIVE)):
            return True
        return self._end.should_stop()

    def _judge_end(self, has_arrived: Mapping[str, bool]) -> int:
        again = "The same command runs the script again."
        if self._is_interrupted:
            show_line(f"the run is stopped. {again}")
            return INTERRUPTED
        self._note_ends()
        if not self._end.has_failed:
            return 0 if all(has_arrived.values()) else OffbeatError.exit_code
        self._end.codes |= dict.fromkeys(self._list_nodes(UNREACHABLE))
        verdict = self._end.judge()
        state = self._states[verdict.machine]
        if state == ComputeError.exit_code or verdict.machine in self._stopping:
            super()._show_failure(verdict.machine)
        show_line(f"{verdict.text}. {again}")
        return verdict.code
