"""Follows a run of ``offbeat launch --hosts --ddp``, which needs all its machines to the end."""

import math
import time
from collections.abc import Mapping

from offbeat.core.errors import ComputeError, OffbeatError
from offbeat.deploy.remote.following import KILLED, STOPPED, RunFollower, show_line
from offbeat.deploy.remote.launcher import ALIVE, SUCCEEDED, UNREACHABLE, ExitCode, NodeState
from offbeat.runtime.launch.supervisor import INTERRUPTED

SETTLE_S = 5.0  # after a failure, for the other nodes to report theirs, which may be its cause


def find_cause(failures: Mapping[str, NodeState]) -> str:
    """Return the node whose end best explains those of the others.

    >>> find_cause({"a": 5, "b": 1, "c": 1}), find_cause({"a": 1, "b": "dead"})
    ('b', 'b')
    """

    def rank_cause(node: str) -> int:
        state = failures[node]
        if not isinstance(state, ExitCode) or state in STOPPED:
            return 0
        return 2 if state == ComputeError.exit_code else 1  # that code reports a lost peer

    return min(failures, key=rank_cause)


class UnchangedFollower(RunFollower):
    """Restarts no node, and stops all once one has failed."""

    _max_restarts = 0
    _stop_note = ""
    _stop_due_s = math.inf

    def _list_failures(self) -> dict[str, NodeState]:
        """Return the nodes that are lost, or that have ended early without being asked to."""
        return {
            node: state
            for node, state in self._states.items()
            if state not in (*ALIVE, SUCCEEDED)
            and not (node in self._stopping and state in (*STOPPED, KILLED))
        }

    def _has_failed(self) -> bool:
        """A node without ssh may still train. If it does not, the others fail."""
        return any(state != UNREACHABLE for state in self._list_failures().values())

    def _choose_shown_node(self) -> None:
        """Keep the first, since the run ends with it."""

    def _show_failure(self, node: str) -> None:
        if self._states[node] != ComputeError.exit_code:  # else it probably follows from another
            super()._show_failure(node)

    def _should_stop(self) -> bool:
        has_one_ended = len(self._list_nodes(*ALIVE, UNREACHABLE)) < len(self._states)
        if self._is_interrupted or (has_one_ended and not self._list_nodes(*ALIVE)):
            return True
        if self._has_failed():
            self._stop_due_s = min(self._stop_due_s, time.monotonic() + SETTLE_S)
        return time.monotonic() > self._stop_due_s

    def _judge_end(self, has_arrived: Mapping[str, bool]) -> int:
        again = "The same command runs the script again."
        if self._is_interrupted:
            show_line(f"the run is stopped. {again}")
            return INTERRUPTED
        if not self._has_failed():
            return 0 if all(has_arrived.values()) else OffbeatError.exit_code
        node = find_cause(failures := self._list_failures())
        if (state := failures[node]) in STOPPED:
            show_line(f"the run is stopped, because {node} was stopped on its host. {again}")
            return INTERRUPTED
        if not isinstance(state, ExitCode):
            show_line(f"the run has failed, because {node} was lost. {again}")
            return ComputeError.exit_code
        if state == ComputeError.exit_code:  # the node's own message says which peer it has lost
            super()._show_failure(node)
            show_line(f"the run has failed. {again}")
            return state
        if node in self._stopping:
            self._show_failure(node)
        show_line(f"the run has failed, because {node} has ended with exit code {state}. {again}")
        return state
