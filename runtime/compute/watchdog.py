"""Decides when a process is reported or replaced: for slow jobs, silence and repeated failures.

Every engine applies these rules. It tells the watchdog what its processes are doing, a few times
per second, so nothing is added to the path of a job.
"""

import math
import statistics
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass

from offbeat.core.errors import ComputeError
from offbeat.core.logs import report_fault

CHECK_INTERVAL_S = 0.25
MAX_GAP_S = 2.0  # of a longer gap between checks, the rest is this process's own stall
MIN_REPORT_S = 10.0  # no shorter job or silence is reported
FIRST_JOB_REPORT_S = 60.0  # the same, while no job has finished
SLOW_FACTOR = 10  # times the usual duration, from which a job is reported
MAX_DURATIONS = 5  # per process; their median is its usual duration
SILENCE_LIMIT_S = 30.0  # after which a process is replaced, unless job_timeout_s is set
HANG_S = 300.0  # no shorter job counts as hung, unless job_timeout_s is set
FIRST_JOB_HANG_S = 3600.0  # the same, while no job has finished
MAX_REPLACEMENTS = 2  # in a row, of a process whose jobs fail or time out
MAX_REMEMBERED_FAILURES = 1024  # jobs, per process


@dataclass
class Stall:
    """For how long a process has been at one job or request, and when that is reported next."""

    token: Hashable
    seconds: float = 0.0
    report_s: float = 0.0


class Watchdog:
    """Watches the numbered processes of one run.

    Args:
        describe: Returns a process's name for messages, such as "worker 3".
        notes: Receives what is reported.
        job_timeout_s: How long a job may take before its process is replaced; None for no limit.
        silence_limit_s: The same for silence, if there is no ``job_timeout_s``.
        detects_hangs: Without it, replace a process whose job takes far longer than any before.
    """

    def __init__(
        self,
        describe: Callable[[int], str],
        notes: list[str],
        job_timeout_s: float | None = None,
        silence_limit_s: float = 0.0,
        detects_hangs: bool = False,
    ) -> None:
        self._describe = describe
        self._notes = notes
        self._job_timeout_s = job_timeout_s or math.inf
        self._silence_limit_s = job_timeout_s or max(silence_limit_s, SILENCE_LIMIT_S)
        self._detects_hangs = detects_hangs and job_timeout_s is None
        self._longest_s: dict[int, float] = {}  # not the median: a replacement compiles again
        self._checked_s = time.monotonic()
        self._jobs: dict[int, Stall] = {}
        self._silences: dict[int, Stall] = {}
        self._durations: dict[int, deque[float]] = {}
        self._failed_jobs: defaultdict[int, set[int]] = defaultdict(set)
        self._replacements: Counter[int] = Counter()

    def is_due(self) -> bool:
        """Return whether it is time to call ``check``."""
        return time.monotonic() >= self._checked_s + CHECK_INTERVAL_S

    def check(
        self, busy: Mapping[int, Hashable], unanswered: Mapping[int, Hashable]
    ) -> dict[int, str]:
        """Report slow and silent processes, and return those to replace, each with the reason.

        Args:
            busy: For each process that has work, a value that changes when a job ends.
            unanswered: For each that owes a sign of life, a value that changes when it gives one.
        """
        now_s = time.monotonic()
        elapsed_s = min(now_s - self._checked_s, MAX_GAP_S)
        self._checked_s = now_s
        for process, stall in _advance_stalls(self._jobs, busy, elapsed_s).items():
            durations = self._durations.setdefault(process, deque(maxlen=MAX_DURATIONS))
            durations.append(stall.seconds)
            self._longest_s[process] = max(stall.seconds, self._longest_s.get(process, 0.0))
        _advance_stalls(self._silences, unanswered, elapsed_s)
        overdue = {}
        for process, stall in self._jobs.items():
            if stall.seconds > self._job_timeout_s:
                overdue[process] = f"its job exceeded job_timeout_s = {self._job_timeout_s:g}"
            elif self._detects_hangs and stall.seconds > self._find_hang_limit_s(process):
                overdue[process] = (
                    f"its job has hung for {stall.seconds:.0f} s; job_timeout_s sets another limit"
                )
            elif stall.seconds >= MIN_REPORT_S and not self.is_silent(process, MAX_GAP_S):
                self._report_if_slow(process, stall)
        for process, stall in self._silences.items():
            if stall.seconds > self._silence_limit_s:
                overdue[process] = f"its process was silent for {stall.seconds:.0f} s"
            elif stall.seconds >= max(MIN_REPORT_S, stall.report_s):
                stall.report_s = 2 * stall.seconds
                text = f"{self._describe(process)} has been silent for {stall.seconds:.0f} s"
                report_fault(self._notes, "stalled", text, seconds=stall.seconds)
        for process in overdue:
            self.forget(process)
        return overdue

    def is_silent(self, process: int, seconds: float) -> bool:
        """Return whether a process has owed a sign of life for longer than ``seconds``."""
        return process in self._silences and self._silences[process].seconds > seconds

    def _find_hang_limit_s(self, process: int) -> float:
        if process not in self._longest_s:
            return FIRST_JOB_HANG_S
        return max(HANG_S, SLOW_FACTOR * self._longest_s[process])

    def _report_if_slow(self, process: int, stall: Stall) -> None:
        usual_s = self._find_usual_s(process)
        limit_s = FIRST_JOB_REPORT_S if usual_s is None else SLOW_FACTOR * usual_s
        if stall.seconds < max(limit_s, stall.report_s):
            return
        stall.report_s = 2 * stall.seconds
        text = f"{self._describe(process)} has been at one job for {stall.seconds:.0f} s"
        if usual_s is not None:
            text += f"; its jobs usually take at most {math.floor(usual_s) + 1} s"
        if self._job_timeout_s == math.inf and not self._detects_hangs:
            text += ". Set the engine's job_timeout_s to replace a process whose job hangs."
        report_fault(self._notes, "stalled", text, seconds=stall.seconds)

    def _find_usual_s(self, process: int) -> float | None:
        """Return the usual duration of a process's jobs, or else of the slowest other's."""
        own = self._durations.get(process)
        known = self._durations.values() if own is None else [own]
        return max(map(statistics.median_high, known), default=None)

    def record_progress(self, *processes: int) -> None:
        """Note that these are past their first job. ``check`` misses jobs between two calls."""
        for process in processes:
            self._longest_s.setdefault(process, 0.0)

    def forget(self, process: int) -> None:
        """Discard what was seen of a process that has ended."""
        self._jobs.pop(process, None)
        self._silences.pop(process, None)
        self._failed_jobs.pop(process, None)

    def count_failure(self, process: int, job: int) -> bool:
        """Record that a job raised, and return whether it has done so in this process before.

        After a CUDA error every call fails, and only a new process helps.
        """
        failed = self._failed_jobs[process]
        is_repeated = job in failed
        if len(failed) >= MAX_REMEMBERED_FAILURES:
            failed.clear()
        failed.add(job)
        return is_repeated

    def report_replacement(self, process: int, why: str, made_progress: bool) -> None:
        """Report that a process is replaced because of its jobs.

        Raises:
            ComputeError: Its predecessors were replaced too, and it has finished no job either.
        """
        self.forget(process)
        count = self._replacements[process] = 1 + self._replacements[process] * (not made_progress)
        name = self._describe(process)
        if count > MAX_REPLACEMENTS:
            raise ComputeError(f"{name} failed in {count} processes in a row. In the last, {why}")
        report_fault(self._notes, "replaced", f"{name} is replaced: {why}", why=why)


def _advance_stalls(
    stalls: dict[int, Stall], tokens: Mapping[int, Hashable], elapsed_s: float
) -> dict[int, Stall]:
    """Update ``stalls`` with the current tokens, and return those that have ended."""
    ended = {key: stall for key, stall in stalls.items() if tokens.get(key) != stall.token}
    for process in ended:
        del stalls[process]
    for process, token in tokens.items():
        if process in stalls:
            stalls[process].seconds += elapsed_s
        else:
            stalls[process] = Stall(token)
    return ended


def describe_failure(traceback: str) -> str:
    """Return the reason for replacing a process whose job raised this error."""
    last_line = traceback.strip().rpartition("\n")[2]
    return f"its job failed with {last_line}"


def describe_members(kind: str, numbers: Sequence[int]) -> str:
    """Return the name of a process, given the workers or nodes that it hosts.

    >>> describe_members("worker", [3]), describe_members("node", [0, 2, 4])
    ('worker 3', 'node 0 (with 2 more in its process)')
    """
    others = f" (with {len(numbers) - 1} more in its process)" if len(numbers) > 1 else ""
    return f"{kind} {numbers[0]}{others}"
