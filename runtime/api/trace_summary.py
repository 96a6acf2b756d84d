"""The timeline of a run, computed from its trace one chunk at a time."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.run.records import TRACE_COLUMNS, column

COMPUTE, COMMUNICATE, QUEUE = range(3)
JOBS = 1000  # that start within the window
WORKERS = 64  # drawn
SLOWEST = 2.5  # the window, in slowest jobs

Span = tuple[int, int, float, float, int]  # kind, worker, start, end, whether the job is odd


def summarize_timeline(
    read_chunks: Callable[[], Iterable[NDArray]], workers: int, gossip: bool
) -> dict[str, Any] | None:
    """Return spans of the first jobs, and the shares of the workers' time in all of them.

    A server's job is assigned when the model it starts from was made; until it starts, it is queued
    if its worker is busy, and on its way if not. What a gossip node waits for is not recorded, so
    messages on their way count as waiting.

    Args:
        read_chunks: Returns the trace in chunks ``[k, 7]``. It is called twice.
        workers: n.
        gossip: Whether there is no server.

    Returns:
        None if the trace is empty.
    """
    extent = _Extent()
    for chunk in filter(len, read_chunks()):
        extent.add(chunk)
    if not extent.arrivals:
        return None
    lanes = _Lanes(workers, extent.choose_window_s())
    history = _StepTimes(extent.staleness)
    for chunk in filter(len, read_chunks()):
        lanes.add(chunk, column(chunk, "start_s") if gossip else history.find_assigned(chunk))
    whole = workers * extent.last_arrival_s or 1.0
    compute, communicate = lanes.totals[COMPUTE] / whole, lanes.totals[COMMUNICATE] / whole
    shares = {
        "compute": compute,
        "communicate": communicate,
        "wait": max(0.0, 1 - compute - communicate),
        "queue": lanes.totals[QUEUE] / (whole / workers),
    }
    return {
        "workers": min(workers, WORKERS),
        "until_s": lanes.until_s,
        "unit": "seconds",
        "spans": sorted(lanes.spans, key=lambda span: span[1]),
        "shares": {key: float(value) for key, value in shares.items()},
    }


def find_first_arrivals(chunks: Iterable[NDArray], count: int) -> NDArray:
    """Return the ``count`` earliest rows of a trace, in the order of their times."""
    first = np.empty((0, len(TRACE_COLUMNS)))
    for chunk in chunks:
        first = np.concatenate([first, chunk])
        first = first[np.argsort(column(first, "time_s"), kind="stable")[:count]]
    return first


@dataclass
class _Extent:
    """What the first pass finds: the run's length, its slowest job and its first starts."""

    arrivals: int = 0
    longest_job_s: float = 0.0
    last_end_s: float = 0.0
    last_arrival_s: float = 0.0
    staleness: float = 0.0
    starts: NDArray = field(default_factory=lambda: np.empty(0))
    drawn_starts: NDArray = field(default_factory=lambda: np.empty(0))  # of the drawn workers

    def add(self, chunk: NDArray) -> None:
        start, end = column(chunk, "start_s"), column(chunk, "end_s")
        self.arrivals += len(chunk)
        self.longest_job_s = max(self.longest_job_s, float((end - start).max()))
        self.last_end_s = max(self.last_end_s, float(end.max()))
        self.last_arrival_s = max(self.last_arrival_s, float(column(chunk, "time_s").max()))
        staleness = column(chunk, "step") - column(chunk, "read_step")
        self.staleness = max(self.staleness, float(staleness.max()))
        self.starts = np.sort(np.append(self.starts, start))[: JOBS + 1]
        drawn = start[column(chunk, "worker") < WORKERS]
        self.drawn_starts = np.sort(np.append(self.drawn_starts, drawn))[: JOBS + 1]

    def choose_window_s(self) -> float:
        until_s = min(SLOWEST * self.longest_job_s, self.last_end_s) or 1.0
        for starts in (self.starts, self.drawn_starts):  # a large fleet starts JOBS jobs at once
            if len(starts) > JOBS and starts[JOBS] > 0:
                return min(until_s, float(starts[JOBS]))
        return until_s


class _StepTimes:
    """When each of the server's recent steps ended; older ones than any job reads are forgotten."""

    def __init__(self, staleness: float) -> None:
        self._staleness = staleness
        self._steps, self._times_s = np.array([-np.inf]), np.zeros(1)

    def find_assigned(self, chunk: NDArray) -> NDArray:
        order = np.argsort(column(chunk, "time_s"), kind="stable")
        steps = np.append(self._steps, column(chunk, "step")[order])
        times_s = np.append(self._times_s, column(chunk, "time_s")[order])
        before = np.searchsorted(steps, column(chunk, "read_step")) - 1
        keep = np.append(steps[1:] != steps[:-1], True)  # the last arrival of each step
        keep[: max(0, int(np.searchsorted(steps, steps[-1] - self._staleness)) - 1)] = False
        self._steps, self._times_s = steps[keep], times_s[keep]
        return times_s[before.clip(0)]


class _Lanes:
    """What the second pass finds: seconds of each kind, and the spans within the window."""

    def __init__(self, workers: int, until_s: float) -> None:
        self.until_s = until_s
        self.totals = np.zeros(3)
        self.spans: list[Span] = []
        self._free_s = np.zeros(workers)  # when each worker's last job ended
        self._drawn = [0] * WORKERS  # jobs of each

    def add(self, chunk: NDArray, assigned_s: NDArray) -> None:
        order = np.lexsort((column(chunk, "start_s"), column(chunk, "worker")))
        chunk = chunk[order]
        worker = column(chunk, "worker").astype(int)
        start, end, arrival = (column(chunk, name) for name in ("start_s", "end_s", "time_s"))
        is_first = np.append(True, worker[1:] != worker[:-1])
        is_last = np.roll(is_first, -1)
        free = np.where(is_first, self._free_s[worker], np.roll(end, 1))
        self._free_s[worker[is_last]] = end[is_last]
        came = np.minimum(assigned_s[order], start)
        queued = free > came
        self.totals[COMPUTE] += (end - start).sum()
        self.totals[QUEUE] += (start - came)[queued].sum()
        self.totals[COMMUNICATE] += (start - came)[~queued].sum() + (arrival - end).sum()
        for job in np.flatnonzero((worker < WORKERS) & (came <= self.until_s)):
            self._draw(
                int(worker[job]),
                (QUEUE if queued[job] else COMMUNICATE, came[job], start[job]),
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
