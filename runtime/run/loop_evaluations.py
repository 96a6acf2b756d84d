"""The evaluations of a training loop: what its script records inside ``optimizer.averaged()``.

Each is one row of evaluations.jsonl, with its step and time. The ranks' values arrive one after the
other, so a later row with the same step and time replaces an earlier one.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Any, NamedTuple

from offbeat.runtime.run.loop_folder import RESERVED

EVALUATIONS = "evaluations.jsonl"
PREFIX = "eval_"  # of an evaluated name that the script also records outside its evaluations
MAX_OPEN_STEPS = 16  # the evaluations to which further ranks can still add their values
# The keys of a fleet's summary: the workers' mean share of the time in ``averaged()``, and whether
# the fleet has made its transfers free. A run that is not emulated lacks the second.
EVALUATION_SHARE, FREE_EVALUATIONS = "evaluation_share", "free_evaluations"
MAX_HARMLESS_SHARE = 0.1

# The step of the run, a name, and the sum and the count of one rank's values.
EvaluatedValue = tuple[int, str, float, int]


class Evaluation(NamedTuple):
    """A meeting of all ranks before this ``step``, at this time of the process's clock."""

    step: int
    time_s: float


def describe_evaluation_share(summary: Mapping[str, Any]) -> str:
    """Return what a run's evaluations have cost, with advice if that is much; "" for nothing.

    >>> describe_evaluation_share({"evaluation_share": 0.04})
    'Evaluations took 4% of the time, waits included.'
    """
    share = summary.get(EVALUATION_SHARE) or 0.0
    if not round(share, 2):
        return ""
    text = f"Evaluations took {share:.0%} of the time, waits included."
    if share <= MAX_HARMLESS_SHARE:
        return text
    if FREE_EVALUATIONS not in summary:
        return f"{text} Call averaged() less often."
    if summary[FREE_EVALUATIONS]:
        return (
            f"{text} With evaluations=free they still wait for slow workers and for updates, so "
            "call averaged() less often."
        )
    return f"{text} To compare methods without their transfers, add evaluations=free to the fleet."


def name_evaluation(name: str, training_names: Collection[str]) -> str:
    """Return the key of an evaluated value among a run's metrics.

    >>> name_evaluation("val_loss", ["loss"]), name_evaluation("loss", ["loss"])
    ('val_loss', 'eval_loss')
    """
    return PREFIX + name if name in training_names or name in RESERVED else name


def average_latest(values: Iterable[EvaluatedValue]) -> dict[str, float]:
    """Return the mean of each name's values in the latest step that has any."""
    latest: dict[str, tuple[int, float, int]] = {}
    for step, name, total, count in sorted(values, key=lambda value: value[0]):
        last_step, last_total, last_count = latest.get(name, (step, 0.0, 0))
        if last_step == step:
            total, count = total + last_total, count + last_count
        latest[name] = step, total, count
    return {name: total / count for name, (_, total, count) in latest.items()}


class EvaluationLog:
    """Combines the ranks' reports into rows.

    Attributes:
        latest: The value of each name in its last evaluation.
    """

    def __init__(self) -> None:
        self.latest: dict[str, float] = {}
        self._costs: dict[int, Mapping[str, float]] = {}  # by step, in the order of their times
        self._values: dict[int, dict[Hashable, list[EvaluatedValue]]] = {}  # by step and source
        self._reported: dict[Hashable, set[str]] = {}  # as text, in which a NaN equals itself

    def begin(self, step: int, costs: Mapping[str, float]) -> None:
        """Note the time and the counters at an evaluation, unless it is the latest already."""
        if step == next(reversed(self._costs), None):
            return
        kept = [earlier for earlier in self._costs if earlier < step][-MAX_OPEN_STEPS:]
        self._costs = {earlier: self._costs[earlier] for earlier in kept} | {step: costs}
        self._values = {earlier: self._values[earlier] for earlier in kept} | {step: {}}

    def list_new_steps(self, source: Hashable, values: Iterable[EvaluatedValue]) -> list[int]:
        """Return the steps in which a rank has other ``values`` than in its last report."""
        before = self._reported.get(source, set())
        return sorted({value[0] for value in values if repr(value) not in before})

    def has_begun(self, step: int) -> bool:
        """Return whether ``add`` takes values of that step."""
        return step in self._costs

    def add(self, source: Hashable, values: Collection[EvaluatedValue]) -> list[dict[str, object]]:
        """Take a rank's latest report, and return the rows that it changes."""
        rows: list[dict[str, object]] = []
        for step in filter(self.has_begun, self.list_new_steps(source, values)):
            by_source = self._values[step]
            by_source[source] = [value for value in values if value[0] == step]
            means = average_latest(value for own in by_source.values() for value in own)
            rows.append({**self._costs[step], "step": step, "values": means})
        self._reported[source] = {repr(value) for value in values if self.has_begun(value[0])}
        if rows:
            reports = (own for by_source in self._values.values() for own in by_source.values())
            self.latest |= average_latest(value for own in reports for value in own)
        return rows
