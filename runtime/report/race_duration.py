"""How long the rest of a race will take on this machine."""

import math

from offbeat.runtime.studies.study import Study

CONTENDERS = 2, 4  # methods that get all seeds: the safe choice, the winner, and some that fail
LONGER_RUNS = 3  # of each, if the race may lengthen them


def count_runs(study: Study, contenders: int, lengths: int) -> int:
    """Return the runs of a race in which so many methods try so many lengths on all seeds."""
    assert study.race_options is not None
    methods, seeds = len(study.settings()), len(study.seeds)
    candidates = math.prod(map(len, study.tune.grid.values())) if study.tune else 1
    each = seeds * lengths - 1 + (seeds if study.race_options.equal_speeds else 0)
    return methods * candidates + seeds - 1 + min(contenders, methods - 1) * each


def describe_duration(
    study: Study, finished: int, run_s: float, jobs: int, minutes: float | None
) -> str:
    """Return an estimate from the ``finished`` runs, which have taken ``run_s`` each.

    The lower end assumes that ``jobs`` runs at a time do not slow each other, and the upper end
    that they take turns.
    """
    assert study.race_options is not None
    lengths = LONGER_RUNS if study.race_options.length else 1
    fewest = max(1, count_runs(study, CONTENDERS[0], 1) - finished)
    most = max(fewest, count_runs(study, CONTENDERS[1], lengths) - finished)
    shortest, longest = math.ceil(fewest * run_s / jobs / 60), math.ceil(most * run_s / 60)
    duration = "a minute" if longest <= 1 else f"{_format_range(shortest, longest)} minutes"
    ending = "--minutes limits that" if minutes is None else f"It stops in {minutes:,.1f} minutes"
    return (
        f"A run takes {run_s:.0f} s. Expect {_format_range(fewest, most)} more, in about "
        f"{duration}. {ending}, and the same command continues."
    )


def _format_range(low: int, high: int) -> str:
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"
