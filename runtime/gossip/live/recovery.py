"""Rolls a live run back to its last checkpoint when it cannot continue without a failed node."""

import time
from abc import abstractmethod
from collections.abc import Callable, Mapping
from copy import deepcopy
from typing import Any, Unpack

from offbeat.core.errors import ComputeError
from offbeat.core.logs import report_fault
from offbeat.runtime.experiment.engines import LoopHooks, uses_process_group
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.loop import GossipLoop
from offbeat.runtime.run import signals
from offbeat.runtime.run.checkpoint import MAX_SAVING_SHARE
from offbeat.runtime.run.records import Records
from offbeat.runtime.run.saver import CheckpointSaver

MAX_ROLLBACKS = 10  # in a row, without getting further than before
MAX_RECOVERY_PARAMETERS = 2**25  # of all nodes together, for checkpoints that are kept in memory


class NodeLost(ComputeError):
    """A node has failed, and the others cannot continue without it.

    Args:
        message: The error, if the run does not recover.
        node: The node's index.
        why: How it failed, as a clause.
        max_rollbacks: How many rollbacks in a row are worth trying.
    """

    def __init__(
        self, message: str, node: int = 0, why: str = "", max_rollbacks: int = MAX_ROLLBACKS
    ) -> None:
        super().__init__(message)
        self.node = node
        self.why = why
        self.max_rollbacks = max_rollbacks


class RecoveringLoop(GossipLoop):
    """A live gossip run that can restart all its processes from the last checkpoint.

    That is a resume without a new driver, so the records of later steps are discarded too.

    Args:
        experiment: The run's settings.
        records: Receives the trace and the metrics.
        recovers: Whether the processes can be restarted.
        keeps_state: Whether a small run without a folder keeps its checkpoints in memory.
        **hooks: Callbacks for checkpoints and progress.

    Attributes:
        restarts: How many failed processes have been replaced.
    """

    def __init__(
        self,
        experiment: Experiment,
        records: Records,
        recovers: bool,
        keeps_state: bool,
        **hooks: Unpack[LoopHooks],
    ) -> None:
        super().__init__(experiment, records, **hooks)
        self.restarts = 0
        self._recovers = recovers
        is_small = self.n * experiment.task.dim <= MAX_RECOVERY_PARAMETERS
        self._saves_in_memory = recovers and keeps_state and is_small and self._save is None
        # The last checkpoint, unless this process has written it, and its rows of metrics.
        self._recovery_point: tuple[dict[str, Any], int] | None = None
        self._keep_again_s = 0.0
        self._empty_records: dict[str, Any] = {}
        self._furthest_step = -1  # at any failure
        self._rollbacks = 0  # since the run last got further

    @abstractmethod
    def _launch(self) -> None:
        """Start all processes, and wait until their nodes are ready."""

    @abstractmethod
    def _fetch_stopped(self, with_states: bool) -> None:
        """Fetch the models of the stopped nodes, and perhaps their states for a checkpoint."""

    @abstractmethod
    def _stop_processes(self, lost: NodeLost) -> None:
        """Kill all processes and forget their progress; raise ComputeError to end the run."""

    @abstractmethod
    def _load(self, state: Mapping[str, Any]) -> None:
        """Load the subclass's part of a checkpoint. The processes start later."""

    def _start(self) -> None:
        def launch() -> None:
            self._launch()
            began_s = time.monotonic()
            self._fetch_stopped(self._save is not None or self._saves_in_memory)
            # Every checkpoint repeats this transfer, which on slow links takes several rounds.
            self._saves.expect_duration(time.monotonic() - began_s)

        self._call_with_recovery(launch)

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(_copy_mutable_parts(state))
        self._load(state)
        if self._recovers:
            self._recovery_point = dict(state), len(self.records.metrics)

    def _checkpoint(self) -> None:
        began_s = time.monotonic()
        if self._saves_in_memory and not self._interrupted and began_s >= self._keep_again_s:
            is_redundant = self._waits_for_save and self._recovery_point  # the run is ending
            if not is_redundant:
                self._recovery_point = _copy_mutable_parts(self.state()), len(self.records.metrics)
            self._keep_again_s = began_s + (time.monotonic() - began_s) / MAX_SAVING_SHARE
        super()._checkpoint()
        if isinstance(self._save, CheckpointSaver) and self._save.has_saved:
            self._recovery_point = None

    def _call_with_recovery[T](self, action: Callable[[], T]) -> T:
        """Return ``action()``. After each failure of a node, roll back and call it again."""
        if not self.records.metrics:
            self._empty_records = deepcopy(self.records.state())
        while True:
            try:
                return action()
            except ComputeError as error:
                if signals.is_terminating():  # the scheduler has signalled the other processes too
                    raise signals.Abandoned from error
                if not (self._recovers and isinstance(error, NodeLost)):
                    raise
                self._roll_back(error)

    def _find_failed_step(self, lost: NodeLost) -> int:
        """Return how far the run is known to have come before a failure."""
        return self.step

    def _roll_back(self, lost: NodeLost) -> None:
        failed_step = self._find_failed_step(lost)
        self._rollbacks = 1 if failed_step > self._furthest_step else self._rollbacks + 1
        self._furthest_step = max(self._furthest_step, failed_step)
        if self._rollbacks > lost.max_rollbacks:
            raise ComputeError(
                f"the run failed {self._rollbacks} times without getting beyond step "
                f"{self._furthest_step}. The last time, {lost}"
            )
        events = self.records.events
        restarts = self.restarts
        self._stop_processes(lost)
        if self.records.metrics:
            self._restore_last_checkpoint(lost)
        else:  # the run is still starting
            self.records.restore(deepcopy(self._empty_records))
        self.restarts = restarts + 1
        unsaved = events[len(self.records.events) :]
        gone = {"event": "gone", "worker": lost.node, "why": lost.why}
        for event in [*unsaved, gone, {"event": "back", "worker": lost.node}]:
            self.records.event(event | {"time_s": self.time_s}, self.time_s)
        text = (
            f"node {lost.node} failed at step {failed_step} ({lost.why}). All nodes continue from "
            f"the checkpoint of step {self.step}."
        )
        experiment = self.experiment
        could_survive = experiment.can_lose_nodes and not uses_process_group(experiment.engine)
        if could_survive and not experiment.has_quorum_rounds:
            text += " In a run with min_replicas, the others would go on without it."
        report_fault(self.notes, "rolled_back", text, step=self.step)

    def _restore_last_checkpoint(self, lost: NodeLost) -> None:
        self._saves.finish_pending()
        if isinstance(self._save, CheckpointSaver) and self._save.has_saved:
            self.restore(self._save.read())
            self._recovery_point = None
        elif self._recovery_point is not None:
            state, rows = self._recovery_point
            del self.records.metrics[rows:]
            self.restore(state)
        else:
            raise ComputeError(
                f"node {lost.node} failed ({lost.why}), and the run has no checkpoint to return "
                "to. Give it a folder."
            )
        self.saved_at = None


def _copy_mutable_parts(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state that does not share the counters which a run modifies in place."""
    return {**state, "records": deepcopy(state["records"]), "loop": deepcopy(state["loop"])}
