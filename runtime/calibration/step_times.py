"""Turns the steps that the machines of a race have recorded into the time of a step."""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.peers.fleet.timed import (
    ScriptEnded,
    StepEnded,
    TimingEntry,
    select_timed_steps,
)

PAUSE_FACTOR = 3.0  # a step that is so much longer than the median has an evaluation


class StepTime(NamedTuple):
    """What a run of one method has measured.

    Attributes:
        step_s: The mean time for one of DDP's steps, on the slowest machine.
        steps: How many were timed there.
        batches: The mean number of a machine's batches in a step.
        has_pauses: Whether evaluations or checkpoints were left out.
    """

    step_s: float
    steps: int
    batches: float = 1.0
    has_pauses: bool = False


def summarize_steps(
    entries: Mapping[str, Sequence[TimingEntry]], min_steps: int, is_lock_step: bool
) -> StepTime:
    """Return the time of a step, from the entries of each machine.

    Only if the machines are in lock step can a pause be told from a wait that the method causes.

    Raises:
        ConfigError: A machine has timed fewer than ``min_steps``.
    """
    times = [_summarize_one(name, own, min_steps, is_lock_step) for name, own in entries.items()]
    slowest = max(times, key=lambda one: one.step_s)
    return slowest._replace(batches=fmean(one.batches for one in times))


def _summarize_one(
    name: str, entries: Sequence[TimingEntry], min_steps: int, is_lock_step: bool
) -> StepTime:
    ends = select_timed_steps([one for one in entries if isinstance(one, StepEnded)])
    if (steps := ends[-1].step - ends[0].step if ends else 0) < min_steps:
        for guard in (one for one in entries if isinstance(one, ScriptEnded)):
            raise ConfigError(f"it could not be timed on {name}, because {guard.reason}")
        raise ConfigError(
            f"on {name} it has timed {steps} of the {min_steps} steps that a measurement needs, "
            "after a warm-up of as many. Raise --minutes, or give it arguments for a longer run."
        )
    laps = [(b.step - a.step, b.time_s - a.time_s) for a, b in pairwise(ends)]
    limit_s = PAUSE_FACTOR * median(seconds / count for count, seconds in laps)
    kept = [lap for lap in laps if not is_lock_step or lap[1] / lap[0] <= limit_s]
    counted = sum(count for count, _ in kept)
    return StepTime(
        step_s=sum(seconds for _, seconds in kept) / counted,
        steps=counted,
        batches=(ends[-1].batches - ends[0].batches) / steps,
        has_pauses=counted < steps,
    )
