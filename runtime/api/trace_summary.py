"""The timeline of a run, computed from its trace one chunk at a time."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NotRequired, TypedDict

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.run.records import TRACE_COLUMNS, get_column
from offbeat.workers.fleet.availability import Absence, Absences

COMPUTE, COMMUNICATE, QUEUE, AWAY = range(4)
MAX_JOBS = 1000  # drawn one by one; a longer run shows its first jobs, and a summary of all
MAX_WORKERS = 64  # drawn
JOBS_PER_LANE = 30  # the first jobs of a longer run: this many per worker,
SLOWEST_JOBS = 2.5  # or the time of this many of the slowest job, if that is longer
LOAD_BINS = 100  # time intervals of the summary

Span = tuple[int, int, float, float, int]  # kind, worker, start, end, whether the job is odd


class Timeline(TypedDict):
    """When each of the first ``workers`` workers was busy."""

    workers: int
    end_s: float  # of the run
    until_s: float  # the end of the window that ``spans`` cover
    spans: list[Span]
    # [workers, LOAD_BINS]: the share of each interval of the whole run that was spent computing
    load: list[list[float]]
    # Shares of all workers' time: compute, communicate and wait; and the mean length of the queue.
    shares: dict[str, float]
    name: NotRequired[str]
    colour: NotRequired[int]  # the index of its setting's colour, if it is drawn beside others
    is_script: NotRequired[bool]  # then it has no jobs, and the share "away" in place of a queue


def summarize_timeline(
    read_chunks: Callable[[], Iterable[NDArray]],
    workers: int,
    gossip: bool,
    busy: float | None = None,
    absences: Absences | None = None,
) -> Timeline | None:
    """Return the spans of the first jobs, and how the workers spent the whole run.

    A server's job is assigned when the model that it starts from is created. Until it starts, it is
    queued if its worker is busy, and in transit if not. A gossip trace has no messages, so their
    time in transit counts as waiting.

    Args:
        read_chunks: Returns the trace in chunks ``[k, 7]``. It is called twice.
        workers: The number of workers.
        gossip: Whether the run has no server.
        busy: The run's own ``busy`` metric. It replaces the compute share of the trace, which
            lacks the jobs that were cancelled or still running at the end.
        absences: The outages of the fleet. A job that one pauses does not compute meanwhile.

    Returns:
        None if the trace is empty.
    """
    extent = _Extent()
    for chunk in filter(len, read_chunks()):
        extent.add(chunk)
    if not extent.arrivals:
        return None
    drawn_workers = min(workers, MAX_WORKERS)
    end_s = extent.last_arrival_s or 1.0
    lanes = _Lanes(workers, extent.choose_window_s(drawn_workers))
    load = _Load(drawn_workers, end_s)
    history = _StepTimes(extent.staleness)
    for chunk in filter(len, read_chunks()):
        lanes.add(chunk, get_column(chunk, "start_s") if gossip else history.find_assigned(chunk))
        load.add(chunk, absences)
    compute = float(lanes.totals[COMPUTE]) / (workers * end_s) if busy is None else busy
    communicate = float(lanes.totals[COMMUNICATE]) / (workers * end_s)
    shares = {
        "compute": compute,
        "communicate": communicate,
        "wait": max(0.0, 1 - compute - communicate),
        "queue": float(lanes.totals[QUEUE]) / end_s,
    }
    spans = lanes.spans
    if absences:
        spans = _show_outages(spans, absences, drawn_workers, lanes.until_s)
    return Timeline(
        workers=drawn_workers,
        end_s=end_s,
        until_s=lanes.until_s,
        spans=sorted(spans, key=lambda span: span[1]),
        load=load.compute_shares().round(2).tolist(),
        shares=shares,
    )


def _split_by_outages(
    absence: Absence, start_s: float, end_s: float
) -> Iterator[tuple[bool, float, float]]:
    """Yield the pieces of a worker's interval, each with whether the worker is away in it."""
    while start_s < end_s:
        change_s = min(absence.next_s(start_s), end_s)
        yield absence.back_s(start_s) > start_s, start_s, change_s
        start_s = change_s


def _show_outages(
    spans: Iterable[Span], absences: Absences, workers: int, until_s: float
) -> list[Span]:
    """Return the ``spans`` without their parts during outages, and a span for each outage."""
    shown: list[Span] = [
        (kind, worker, from_s, to_s, is_odd)
        for kind, worker, start_s, end_s, is_odd in spans
        for is_away, from_s, to_s in _split_by_outages(absences[worker], start_s, end_s)
        if not is_away
    ]
    for worker in range(workers):
        pieces = _split_by_outages(absences[worker], 0.0, until_s)
        shown += [(AWAY, worker, from_s, to_s, 0) for is_away, from_s, to_s in pieces if is_away]
    return shown


def find_first_arrivals(chunks: Iterable[NDArray], count: int) -> NDArray:
    """Return the ``count`` earliest rows of a trace, in the order of their times."""
    first = np.empty((0, len(TRACE_COLUMNS)))
    for chunk in chunks:
        first = np.concatenate([first, chunk])
        first = first[np.argsort(get_column(first, "time_s"), kind="stable")[:count]]
    return first


@dataclass
class _Extent:
    """The result of the first pass: the run's length, its slowest job and its first starts."""

    arrivals: int = 0
    longest_job_s: float = 0.0
    last_arrival_s: float = 0.0
    staleness: float = 0.0
    drawn_starts: NDArray = field(default_factory=lambda: np.empty(0))  # of the drawn workers

    def add(self, chunk: NDArray) -> None:
        start = get_column(chunk, "start_s")
        end = get_column(chunk, "end_s")
        self.arrivals += len(chunk)
        self.longest_job_s = max(self.longest_job_s, float((end - start).max()))
        self.last_arrival_s = max(self.last_arrival_s, float(get_column(chunk, "time_s").max()))
        staleness = get_column(chunk, "step") - get_column(chunk, "read_step")
        self.staleness = max(self.staleness, float(staleness.max()))
        drawn = start[get_column(chunk, "worker") < MAX_WORKERS]
        self.drawn_starts = np.sort(np.append(self.drawn_starts, drawn))[: MAX_JOBS + 1]

    def choose_window_s(self, drawn_workers: int) -> float:
        """Return the end of the window in which jobs are drawn one by one."""
        if len(self.drawn_starts) <= MAX_JOBS:
            return self.last_arrival_s or 1.0
        enough = min(JOBS_PER_LANE * drawn_workers, MAX_JOBS)
        until_s = max(SLOWEST_JOBS * self.longest_job_s, float(self.drawn_starts[enough]))
        until_s = min(until_s, self.last_arrival_s) or 1.0
        if self.drawn_starts[MAX_JOBS] > 0:
            return min(until_s, float(self.drawn_starts[MAX_JOBS]))
        return until_s


class _Load:
    """The seconds that each drawn worker computes in each interval of the run.

    Up to time e, a job has computed for relu(e - start) - relu(e - end) seconds. Summed over jobs,
    that needs only the signed count and the signed sum of the starts and ends before each edge.
    """

    def __init__(self, workers: int, end_s: float) -> None:
        self._edges_s = np.linspace(0, end_s, LOAD_BINS + 1)
        self._counts = np.zeros((workers, LOAD_BINS + 2))
        self._sums_s = np.zeros((workers, LOAD_BINS + 2))

    def add(self, chunk: NDArray, absences: Absences | None) -> None:
        chunk = chunk[get_column(chunk, "worker") < len(self._counts)]
        jobs = np.column_stack([get_column(chunk, name) for name in ("worker", "start_s", "end_s")])
        if absences:
            pieces = [
                (index, from_s, to_s)
                for index, start_s, end_s in jobs.tolist()
                for is_away, from_s, to_s in _split_by_outages(absences[int(index)], start_s, end_s)
                if not is_away
            ]
            jobs = np.reshape(pieces, (-1, 3))
        worker = jobs[:, 0].astype(int)
        for times_s, sign in ((jobs[:, 1], 1), (jobs[:, 2], -1)):
            next_edge = np.searchsorted(self._edges_s, times_s)
            np.add.at(self._counts, (worker, next_edge), sign)
            np.add.at(self._sums_s, (worker, next_edge), sign * times_s)

    def compute_shares(self) -> NDArray:
        counts = self._counts.cumsum(axis=1)[:, :-1]
        sums_s = self._sums_s.cumsum(axis=1)[:, :-1]
        computed_s = counts * self._edges_s - sums_s
        shares: NDArray = np.diff(computed_s, axis=1) / self._edges_s[1]
        return shares.clip(0, 1)


class _StepTimes:
    """When each of the server's recent steps ended, as far back as a job can read."""

    def __init__(self, staleness: float) -> None:
        self._staleness = staleness
        self._steps = np.array([-np.inf])
        self._times_s = np.zeros(1)

    def find_assigned(self, chunk: NDArray) -> NDArray:
        order = np.argsort(get_column(chunk, "time_s"), kind="stable")
        steps = np.append(self._steps, get_column(chunk, "step")[order])
        times_s = np.append(self._times_s, get_column(chunk, "time_s")[order])
        before = np.searchsorted(steps, get_column(chunk, "read_step")) - 1
        keep = np.append(steps[1:] != steps[:-1], True)  # the last arrival of each step
        keep[: max(0, int(np.searchsorted(steps, steps[-1] - self._staleness)) - 1)] = False
        self._steps = steps[keep]
        self._times_s = times_s[keep]
        return times_s[before.clip(0)]


class _Lanes:
    """The result of the second pass: seconds of each kind, and the spans within the window."""

    def __init__(self, workers: int, until_s: float) -> None:
        self.until_s = until_s
        self.totals = np.zeros(3)
        self.spans: list[Span] = []
        self._free_s = np.zeros(workers)  # when each worker's last job ended
        self._drawn = [0] * MAX_WORKERS  # the number of jobs drawn per worker

    def add(self, chunk: NDArray, assigned_s: NDArray) -> None:
        order = np.lexsort((get_column(chunk, "start_s"), get_column(chunk, "worker")))
        chunk = chunk[order]
        worker = get_column(chunk, "worker").astype(int)
        start, end, arrival = (get_column(chunk, name) for name in ("start_s", "end_s", "time_s"))
        is_first = np.append(True, worker[1:] != worker[:-1])
        is_last = np.roll(is_first, -1)
        free = np.where(is_first, self._free_s[worker], np.roll(end, 1))
        self._free_s[worker[is_last]] = end[is_last]
        assigned = np.minimum(assigned_s[order], start)
        queued = free > assigned
        self.totals[COMPUTE] += (end - start).sum()
        self.totals[QUEUE] += (start - assigned)[queued].sum()
        self.totals[COMMUNICATE] += (start - assigned)[~queued].sum() + (arrival - end).sum()
        for job in np.flatnonzero((worker < MAX_WORKERS) & (assigned <= self.until_s)):
            self._draw(
                int(worker[job]),
                (QUEUE if queued[job] else COMMUNICATE, assigned[job], start[job]),
                (COMPUTE, start[job], end[job]),
                (COMMUNICATE, end[job], arrival[job]),
            )

    def _draw(self, worker: int, *bars: tuple[int, float, float]) -> None:
        odd = self._drawn[worker] % 2
        self._drawn[worker] += 1
        for kind, start_s, end_s in bars:
            if start_s < min(end_s, self.until_s):
                ends = float(f"{start_s:.7g}"), float(f"{min(end_s, self.until_s):.7g}")
                self.spans.append((kind, worker, *ends, odd))
