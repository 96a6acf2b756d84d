"""The numbers of ``optimizer.record``, and their means over all ranks."""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from numbers import Real
from typing import NamedTuple

import torch
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.reporting.journal import COUNTERS
from offbeat.runtime.run.loop_evaluations import average_latest, name_evaluation

RECENT_STEPS = 20  # of the run, whose values make up a mean
READ_STEPS = 10  # between two reads from a GPU
MAX_VALUES = 4096  # that are recent under one name, or unread under all


class AppliedUpdate(NamedTuple):
    """An update that a server method has applied. Its staleness is ``step - start``.

    Attributes:
        rank: Its sender; under ``offbeat launch``, the index of a machine.
        start: The number of updates in the model from which it was computed.
        step: The number of updates that were applied before it.
        window: The number of its round. Updates with the same one have arrived together.
        local_steps: Those that it has; 1 for a gradient.
        run_step: The step of the run whose learning rate it had, or had last.
    """

    rank: int
    start: int
    step: int
    window: int
    local_steps: int
    run_step: int


class _RunStatsTuple(NamedTuple):
    """Scripts may unpack it, so it gets no further field."""

    means: dict[str, float]
    steps: list[int]
    seconds_waited: list[float]
    sums: dict[str, float]
    counts: dict[str, int]
    late: list[int]
    dropped: list[int]


class RunStats(_RunStatsTuple):
    """What the ranks have last reported, counted from the creation of the optimiser.

    Under ``offbeat launch``, the lists have one entry per machine, and not per rank.

    Attributes:
        means: For each recorded name, the mean over all ranks' values of their last 20 run steps.
            For a name that is recorded inside ``averaged()``, the mean of its last evaluation.
        steps: The optimiser steps that each rank has taken.
        seconds_waited: How long each has waited for others.
        sums: For each name, the sum of all its values.
        counts: For each name, their number.
        late: With "async-allreduce", each rank's gradients that have joined a later step.
        dropped: Those that were older than its ``max_delay``.
        shares: The part of all batches that each rank has taken. They add up to 1.
        staleness: With AsGrad or delayed Nesterov, the mean number of updates that were applied
            between the start and the arrival of each rank's own. With other methods it is empty.
        update_shares: With those methods, the part of all updates that each rank has sent.
        arrivals: Their last 10,000 updates that this rank has applied, in that order. Each has a
            ``rank``, ``start``, ``step``, ``window``, ``local_steps`` and ``run_step``.
        rate_factor: With the presets of AsGrad and MoTEF, the recent mean of the measured factor
            of the optimiser's rate. Otherwise it is None.
    """

    shares: Sequence[float] = ()
    staleness: Sequence[float] = ()
    update_shares: Sequence[float] = ()
    arrivals: Sequence[AppliedUpdate] = ()
    rate_factor: float | None = None

    def __repr__(self) -> str:
        text = f"{super().__repr__()[:-1]}, shares={self.shares}"
        if self.staleness:
            text += f", staleness={self.staleness}, update_shares={self.update_shares}"
        return f"{text})"


def summarize_statuses(statuses: Collection[RankStatus]) -> RunStats:
    """Combine what the ranks have published."""
    steps = [one.steps for one in statuses]
    waited_s = [one.seconds_waited for one in statuses]
    late, dropped = [one.late for one in statuses], [one.dropped for one in statuses]
    stats = RunStats({}, steps, waited_s, {}, {}, late, dropped)
    batches = [one.batches or one.steps for one in statuses]  # a plain loop shows only its steps
    total = max(sum(batches), 1)
    stats.shares = [count / total for count in batches]
    if updates := sum(one.updates for one in statuses):
        stats.staleness = [one.staleness / max(one.updates, 1) for one in statuses]
        stats.update_shares = [one.updates / updates for one in statuses]
    for name in sorted({name for one in statuses for name in one.records}):
        rows = [one.records[name] for one in statuses if name in one.records]
        recent_sum, recent_count, total, count = map(sum, zip(*rows, strict=True))
        if recent_count:
            stats.means[name] = recent_sum / recent_count
        stats.sums[name] = total
        stats.counts[name] = count
    evaluated = average_latest(value for one in statuses for value in one.evaluations)
    stats.means.update({name_evaluation(name, stats.means): one for name, one in evaluated.items()})
    return stats


def merge_statuses(current: Sequence[RankStatus], earlier: Sequence[RankStatus] = ()) -> RankStatus:
    """Return the status of a machine, given those of its ``current`` and ``earlier`` processes."""
    counted = [current[0], *earlier]
    merged = RankStatus(run_step=current[0].run_step)
    for field in "seconds_waited", "bytes_sent", "late", "dropped", *COUNTERS:
        setattr(merged, field, sum(getattr(one, field) for one in counted))
    for name, seconds in (pair for one in counted for pair in one.waited_for.items()):
        merged.waited_for[name] = merged.waited_for.get(name, 0.0) + seconds
    merged.evaluations = [value for one in current for value in one.evaluations]
    rows = [pair for one in current for pair in one.records.items()]
    rows += [(name, (0.0, 0, *row[2:])) for one in earlier for name, row in one.records.items()]
    for name, row in rows:
        old = merged.records.get(name, (0.0, 0, 0.0, 0))
        merged.records[name] = old[0] + row[0], old[1] + row[1], old[2] + row[2], old[3] + row[3]
    return merged


class Recorder:
    """Sums one rank's values into its ``status``. Those on a GPU are read several at a time."""

    def __init__(self, status: RankStatus) -> None:
        self._status = status
        self._records = status.records
        self._recent: dict[str, deque[tuple[int, float]]] = defaultdict(deque)
        self._unread: list[tuple[str, int, Tensor]] = []

    def record(self, step: int, values: Mapping[str, float | Tensor]) -> None:
        """Add the values of a batch in a ``step`` of the run.

        Raises:
            ConfigError: One is not a single number.
        """
        _check_numbers(values)
        for name, value in values.items():
            if not isinstance(value, Tensor):
                self._add(name, step, float(value))
            elif value.device.type == "cpu" or name not in self._records:
                self._add(name, step, float(value.detach()))
            else:
                self._unread.append((name, step, value.detach().float().reshape(1).clone()))

    def record_evaluation(self, step: int, values: Mapping[str, float | Tensor]) -> None:
        """Like ``record``, for values that are averaged only with those of the same ``step``."""
        _check_numbers(values)
        evaluations = self._status.evaluations
        # The run's log may not have read the evaluation before this one yet.
        before = max((one[0] for one in evaluations if one[0] < step), default=step)
        sums = {one[:2]: one[2:] for one in evaluations if before <= one[0] <= step}
        for name, value in values.items():
            number = float(value.detach() if isinstance(value, Tensor) else value)
            total, count = sums.get((step, name), (0.0, 0))
            sums[step, name] = total + number, count + 1
            recent_sum, recent_count, total, count = self._records.get(name, (0.0, 0, 0.0, 0))
            self._records[name] = recent_sum, recent_count, total + number, count + 1
        # A name keeps its last value also if later evaluations lack it.
        names = {name for _, name in sums}
        older = [one for one in evaluations if one[1] not in names and one[0] < before]
        self._status.evaluations = [*older, *((*key, *pair) for key, pair in sums.items())]

    def read_due_values(self, step: int) -> None:
        """Read the values on the GPU, if the oldest has waited long enough."""
        unread = self._unread
        if unread and (step - unread[0][1] >= READ_STEPS or len(unread) >= MAX_VALUES):
            self.read_values()

    def read_values(self) -> None:
        """Read the values on the GPU, in one copy."""
        unread, self._unread = self._unread, []
        if unread:
            device = unread[0][2].device
            numbers = torch.cat([tensor.to(device) for _, _, tensor in unread]).tolist()
            for (name, step, _), number in zip(unread, numbers, strict=True):
                self._add(name, step, number)

    def _add(self, name: str, step: int, number: float) -> None:
        recent = self._recent[name]
        recent.append((step, number))
        while abs(step - recent[0][0]) >= RECENT_STEPS or len(recent) > MAX_VALUES:
            recent.popleft()
        _, _, total, count = self._records.get(name, (0.0, 0, 0.0, 0))
        self._records[name] = sum(one for _, one in recent), len(recent), total + number, count + 1


def _check_numbers(values: Mapping[str, float | Tensor]) -> None:
    for name, value in values.items():
        if not (value.numel() == 1 if isinstance(value, Tensor) else isinstance(value, Real)):
            raise ConfigError(
                f"record(): {name} is not a single number. Pass a number or a tensor with one "
                "element, such as its mean."
            )
