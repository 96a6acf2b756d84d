"""A fast path for studies: synchronous cells that differ only in their fleet train once.

Without lost messages or outages, speeds and links do not change what synchronous nodes compute.
One cell is trained, and the sizes of its messages are recorded. For each other fleet, only the
clocks are simulated. The results are bitwise those of separate runs.

The runs must neither stop nor evaluate by time, and the study must keep no run folders.
"""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from numpy.typing import NDArray

from offbeat.algorithms.gossip import ALGORITHMS, Gossip
from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.fast_paths import use_fast_path
from offbeat.runtime.api import api
from offbeat.runtime.experiment.components import make_fleet, make_part
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.sizes import check_run_memory
from offbeat.runtime.experiment.training import has_unequal_jobs
from offbeat.runtime.gossip.node.network import RoundGraph
from offbeat.runtime.gossip.simulated.round_arithmetic import RoundArithmetic
from offbeat.runtime.gossip.simulated.synchronous import SynchronousLoop
from offbeat.runtime.run.records import Records
from offbeat.runtime.studies.cell import CellJob, build_experiment, round_curve, summarize_result
from offbeat.runtime.studies.lines import Line, encode_line, start_line
from offbeat.workers.run_progress import RunProgress


@dataclass
class Recording:
    """What the times of a synchronous run depend on."""

    has_first_job: bool = False
    sent: list[list[NDArray]] = field(default_factory=list)  # bytes ``[n]``, by round and part
    all_reduced: list[bool] = field(default_factory=list)  # by round


class RecordingArithmetic(RoundArithmetic):
    """Trains as usual, and fills ``recording``."""

    recording: Recording

    def initialize(self, plan_progress: Callable[[], RunProgress | None]) -> bool:
        self.recording = Recording(super().initialize(plan_progress))
        return self.recording.has_first_job

    def exchange(self, graph: RoundGraph) -> list[NDArray]:
        self.recording.sent.append(super().exchange(graph))
        return self.recording.sent[-1]

    def all_reduce(self) -> bool:
        self.recording.all_reduced.append(super().all_reduce())
        return self.recording.all_reduced[-1]


class RecordedArithmetic(RoundArithmetic):
    """Computes nothing, and repeats ``recording`` instead."""

    recording: Recording
    _round = 0

    def initialize(self, plan_progress: Callable[[], RunProgress | None]) -> bool:
        return self.recording.has_first_job

    def exchange(self, graph: RoundGraph) -> list[NDArray]:
        return self.recording.sent[self._round]

    def compute_round(self, k: int, progress: RunProgress | None) -> None:
        self._round = k + 1

    def all_reduce(self) -> bool:
        return self.recording.all_reduced[self._round - 1]


class RecordingLoop(SynchronousLoop):
    """A synchronous run that remembers what its times depend on."""

    arithmetic_class = RecordingArithmetic
    arithmetic: RecordingArithmetic

    def __init__(self, experiment: Experiment) -> None:
        super().__init__(experiment, _make_records(experiment))

    def find_obstacle(self) -> str | None:
        return "each round's messages are recorded"


class RetimedLoop(SynchronousLoop):
    """Simulates the clocks of a recorded run on the fleet of ``experiment``, without training."""

    arithmetic_class = RecordedArithmetic
    arithmetic: RecordedArithmetic

    def __init__(self, experiment: Experiment, recorded: RecordingLoop) -> None:
        super().__init__(experiment, _make_records(experiment))
        self.arithmetic.recording = recorded.arithmetic.recording

    def measure_times(self, rounds: Sequence[int]) -> Iterator[dict[str, float]]:
        """Yield the metrics that depend on the fleet, after each of the ascending ``rounds``."""
        self._start()
        for last in rounds:
            while self.round < last:
                self._advance()
            self.records.flush()
            yield {"time_s": self.time_s, "busy": self.records.busy(self.time_s)}


def _make_records(experiment: Experiment) -> Records:
    return Records(experiment.fleet, None, False, experiment.record.nodes, experiment.seed)


def group_by_training(cells: Sequence[CellJob]) -> list[list[CellJob]]:
    """Return the groups of several cells that may share one training run."""
    alike: dict[str, list[CellJob]] = defaultdict(list)
    for job in cells:
        alike[json.dumps(job.table | {"fleet": None}, sort_keys=True, default=str)].append(job)
    groups: dict[tuple[str, int], list[CellJob]] = defaultdict(list)
    for key, jobs in alike.items():
        for job in jobs if len(jobs) > 1 else ():
            if use_fast_path("shared training", find_obstacle(job)):
                groups[key, make_fleet(job.table["fleet"]).workers].append(job)
    return [group for group in groups.values() if len(group) > 1]


def find_obstacle(job: CellJob) -> str | None:
    """Return why a cell's settings rule out sharing its training, or None if they do not."""
    table = job.table
    if job.folder is not None:
        return "each cell keeps a run folder"
    if other_keys := table.keys() & {"engine", "clock", "between", "balance"}:
        return f"the experiment sets {min(other_keys)}"
    if table["record"].get("track"):
        return "an experiment tracker is enabled"
    stop = table.get("stop", {})
    if stop.keys() & {"seconds", "wall_s"} or "seconds" in table.get("evaluate", {}):
        return "the run stops or evaluates by time"
    try:
        method = make_part(ALGORITHMS, table["algorithm"])
        fleet = make_fleet(table["fleet"])
    except ConfigError:  # the cell will report the error when it runs alone
        return "the settings are invalid"
    if not isinstance(method, Gossip) or not method.synchronous:
        return "the method is not synchronous gossip or all-reduce"
    if has_unequal_jobs(method):
        return "the method's rounds have several jobs"
    if table.get("mode") == "asynchronous":
        return "the nodes are asynchronous"
    if fleet.lossy or fleet.unsteady or fleet.attackers:
        return "the fleet has lost messages, outages or attackers"
    return None


def run_shared_training(group: Sequence[CellJob]) -> dict[str, bytes]:
    """Run a group of cells, and return each one's encoded line by its key.

    Cells are missing from the result if they cannot share after all, or if the training failed.
    The caller then runs them alone.
    """
    started_s = time.perf_counter()
    try:
        first = build_experiment(group[0].table)
        check_run_memory(first.fleet.workers, first.task.dim, True)
        recording = RecordingLoop(first)
        result = api.run_loop(recording)
        summary = summarize_result(result, group[0].metric)
        summaries = {group[0].cell: summary}
        for job in group[1:]:
            experiment = build_experiment(job.table)
            if _describe_nodes(experiment) != _describe_nodes(first):
                continue
            rounds = [int(row["step"]) for row in result.rows]
            times = list(RetimedLoop(experiment, recording).measure_times(rounds))
            summaries[job.cell] = _replace_times(summary, times)
    except OffbeatError:
        return {}
    timing = {"wall_s": (time.perf_counter() - started_s) / len(group), "stacked": len(group)}
    return {
        job.cell: encode_line(start_line(job.cell, job.table) | summaries[job.cell] | timing)
        for job in group
        if job.cell in summaries
    }


def _describe_nodes(experiment: Experiment) -> tuple[object, ...]:
    """Return what a fleet may change about the nodes: their number, and by a trace their sites."""
    return experiment.fleet.workers, experiment.worker_names


def _replace_times(summary: Line, times: Sequence[dict[str, float]]) -> Line:
    """Return a cell's summary with other values of some metrics, given for each evaluation."""
    curves = {
        name: round_curve([row[name] for row in times])
        for name in times[-1]
        if name in summary["curve"]
    }
    return summary | {"curve": summary["curve"] | curves, "final": summary["final"] | times[-1]}
