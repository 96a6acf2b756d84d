"""Makes a script's batches take the time that they take on a worker of the fleet.

The script pauses before its gradient leaves, so the other machines and ``balance`` see the delay.
A model of several buckets also pauses during its backward pass, in which those leave one by one.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from typing import NamedTuple

from offbeat.runtime.emulation.protocol import Report, to_s
from offbeat.runtime.emulation.turns import ScriptTurns
from offbeat.workers.fleet.speeds import Clock

BACKWARD_SHARE = 2 / 3  # of a batch's time
TIMED_SHARES = 5


class Averaging(Enum):
    """The kinds of all-reduce of "ddp"."""

    PLAIN = auto()
    COMPRESSED = auto()  # by a hook
    REPEATED = auto()  # it is free, since the step's gradients have been averaged before


class WorkCosts(NamedTuple):
    """The seconds of a method's own work.

    Attributes:
        share_s: Copying and compressing after each share of a step.
        update_s: Decoding and adding each gradient or mean that arrives.
        step_s: A step of the optimiser on it. One step per share is part of the batch's time.
        thread_s: The host's work on the buckets that a GPU sends during its backward pass.
        overlap: The share of that pass that is left when the first bucket is complete.
    """

    share_s: float = 0.0
    update_s: float = 0.0
    step_s: float = 0.0
    thread_s: float = 0.0
    overlap: float = 0.0


class BatchPacer(ABC):
    """Pauses a ``script``, and counts its batches in the machine's ``report``.

    ``sizes`` are the bytes of its parameters if they leave in several buckets, and otherwise empty.

    Attributes:
        share_s: The time of the last share, as far as it is known.
        has_free_evaluations: Whether the fleet has ``evaluations=free``.
        evaluation_share: During such an evaluation, the ``round_share`` of ``evaluating``.
        averaging: With "ddp", the kind of the all-reduce that is under way.
        batch_share: The size of the next batches, as a multiple of the script's own.
    """

    def __init__(self, script: ScriptTurns, report: Report, sizes: Sequence[int]) -> None:
        self._script = script
        self._report = report
        self.share_s = 0.0
        self._has_buckets = bool(sizes)
        self._batches = 0  # of the current share
        self.has_free_evaluations = False
        self.evaluation_share: float | None = None
        self.averaging = Averaging.PLAIN
        self.batch_share = 1.0

    @property
    def backward_s(self) -> float:
        """The time of the current share's last backward pass, if its batches are alike."""
        return BACKWARD_SHARE * self.share_s / max(self._batches, 1)

    @contextmanager
    def evaluating(self, round_share: float) -> Iterator[None]:
        """Note that the script evaluates, which ends a round after that share of its steps."""
        if not self.has_free_evaluations:
            yield
            return
        self._report.is_evaluating, self.evaluation_share = True, round_share
        try:
            yield
        finally:
            self._report.is_evaluating, self.evaluation_share = False, None

    def wait_for_turn(self) -> None:
        """Let the emulated clock reach the script, which may have computed ahead of it."""
        self._script.wait_for_turn()

    def begin_fetching(self) -> None:
        """Note that the script's loader begins to fetch a share."""
        self._script.wait_for_turn()
        self._report.origin_ns = min(self._report.origin_ns, self._script.now_ns)

    @abstractmethod
    def begin_share(self, batches: int) -> None:
        """Note that the script gets so many ``batches`` now."""

    @abstractmethod
    def add_gradient(self, index: int) -> None:
        """Wait until a backward pass would have reached the parameter with this ``index``."""

    @abstractmethod
    def finish_work(self) -> None:
        """Wait until the share's gradient would be complete. It may be called again."""

    def add_wait(self, seconds: float) -> None:  # noqa: B027
        """Note that the script has waited for other ranks within its batch."""

    def finish_batch(self) -> None:
        """Like ``finish_work``, without the method's own work, since more batches may follow."""
        self.finish_work()

    @abstractmethod
    def add_updates(self, count: int) -> None:
        """Wait until the script would have applied so many gradients or means that have arrived."""

    def finish_before_step[T](self, closure: Callable[[], T] | None) -> Callable[[], T] | None:
        """Finish the work now, or return a ``closure`` that does so after it has computed."""
        if closure is None:
            self.finish_work()
            return None

        def compute_and_wait() -> T:
            loss = closure()
            self.finish_work()
            return loss

        return compute_and_wait

    def end_share(self) -> None:
        """Note that the script has left the share's loop body."""
        self.finish_work()
        self._batches = 0


class GivenTimes(BatchPacer):
    """A batch takes the time that ``speeds`` give the ``worker``, however long it really takes."""

    def __init__(
        self,
        script: ScriptTurns,
        report: Report,
        sizes: Sequence[int],
        speeds: Clock,
        worker: int,
        costs: WorkCosts,
    ) -> None:
        super().__init__(script, report, sizes)
        self._costs = costs
        self._has_free_step = False
        self._worker = worker
        self._sizes = sizes
        self._speeds = speeds
        self._pass_bytes: float = sum(sizes)  # that the last share's passes reached, per batch
        self._reached_bytes = 0
        self._end_s = math.inf  # until it has waited for that
        self._backward_s = 0.0

    def begin_share(self, batches: int) -> None:
        script, report = self._script, self._report
        script.wait_for_turn()  # the loader may have stalled
        first, report.batches = report.batches, report.batches + batches
        start_s = end_s = to_s(script.now_ns - report.origin_ns)
        for number in range(first, first + batches):
            start_s, end_s = end_s, self._speeds.finish(self._worker, number, end_s)
            end_s += (self.batch_share - 1) * (end_s - start_s)
        self._batches, self._reached_bytes, self._has_free_step = batches, 0, True
        self._end_s = to_s(report.origin_ns) + end_s
        self.share_s = self._end_s - script.now_s
        self._backward_s = BACKWARD_SHARE * (end_s - start_s) if self._has_buckets else 0.0
        script.run_ahead(self._end_s - self._backward_s)

    def add_gradient(self, index: int) -> None:
        if self._has_buckets and self._end_s < math.inf:
            self._reached_bytes += self._sizes[index]
            passes_left = max(self._batches - self._reached_bytes / self._pass_bytes, 0)
            if passes_left < 1:
                self._script.sleep_until(self._end_s - passes_left * self._backward_s)

    def add_wait(self, seconds: float) -> None:
        self._end_s += seconds

    def finish_batch(self) -> None:
        if self._end_s < math.inf:
            self._script.sleep_until(self._end_s)

    def finish_work(self) -> None:
        if self._end_s < math.inf:
            costs = self._costs
            late_s = max(costs.thread_s - costs.overlap * self._backward_s, 0.0)
            self._script.sleep_until(self._end_s + max(costs.share_s, late_s))
            self._end_s = math.inf
            self._pass_bytes = self._reached_bytes / self._batches or self._pass_bytes

    def add_updates(self, count: int) -> None:
        if count and self.averaging is not Averaging.REPEATED:
            steps, self._has_free_step = count - self._has_free_step, False
            seconds = count * self._costs.update_s + steps * self._costs.step_s
            seconds *= 1.0 if self.evaluation_share is None else self.evaluation_share
            self._script.sleep_until(self._script.now_s + seconds)


class MeasuredTimes(BatchPacer):
    """A batch takes ``factor`` times as long as it would with a core and the GPU to itself.

    The machines share the host's GPU, so with ``wait_for_gpu`` only one of them computes at a time.
    """

    def __init__(
        self,
        script: ScriptTurns,
        report: Report,
        sizes: Sequence[int],
        factor: float,
        wait_for_gpu: Callable[[], None] | None,
    ) -> None:
        super().__init__(script, report, sizes)
        self._factor = factor
        self._wait_for_gpu = wait_for_gpu
        report.runs_alone = wait_for_gpu is not None
        self._charged_s = 0.0  # the script's busy time for which it has waited
        self._began_s = 0.0  # the time at which the share began
        self._has_paused = False  # since then
        self._first_pauses_s: deque[float] = deque(maxlen=TIMED_SHARES)
        self._passes: Counter[int] = Counter()  # of the current share, by parameter

    @property
    def backward_s(self) -> float:
        """The time of the backward passes so far. The share's later batches are not timed yet."""
        return BACKWARD_SHARE * self.share_s / max(self._passes.values(), default=1)

    def begin_fetching(self) -> None:
        super().begin_fetching()
        self._charged_s = self._script.read_busy_s()

    def begin_share(self, batches: int) -> None:
        self._script.wait_for_turn()
        self._report.batches += batches
        self._batches, self._began_s, self._has_paused = batches, self._script.now_s, False
        self._passes.clear()
        if self._wait_for_gpu is None:  # the share takes at least as long as the fastest recent one
            passes = 1 if self._has_buckets else batches
            self._script.run_ahead(self._began_s + passes * min(self._first_pauses_s, default=0.0))

    def add_gradient(self, index: int) -> None:
        self._passes[index] += 1
        if self._has_buckets:
            self.finish_work()

    def finish_work(self) -> None:
        if not self._batches:
            return
        if self._wait_for_gpu is not None:
            self._wait_for_gpu()
        seconds = self._factor * (self._script.read_busy_s() - self._charged_s)
        if self._has_paused:
            self._script.sleep_until(self._script.now_s + seconds)
        else:
            self._first_pauses_s.append(seconds / (1 if self._has_buckets else self._batches))
            self._script.sleep_until(self._began_s + seconds)
        self._has_paused, self.share_s = True, self._script.now_s - self._began_s
        self._charged_s = self._script.read_busy_s()

    def add_updates(self, count: int) -> None:
        """Do nothing, since measured times need no estimate."""
