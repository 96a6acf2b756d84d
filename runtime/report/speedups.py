"""Finds the runs of ``ddp`` with which other runs can be compared, and the gains over them."""

from collections.abc import Mapping, Sequence

from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.studies.table import SPEEDUP

TIME = "seconds_to_target"


def is_ddp(run: RecordedRun) -> bool:
    """Return whether a run was timed as PyTorch's DistributedDataParallel, without a hook."""
    method = run.line["settings"]["algorithm"] if run.is_training_loop else {}
    return method.get("name") == "ddp" and "hook" not in method


def has_same_fleet(first: RecordedRun, second: RecordedRun) -> bool:
    """Return whether two runs had the same workers and links."""
    fleets = [run.line["settings"].get("fleet") for run in (first, second)]
    texts = [one.get("spec", one) if isinstance(one, Mapping) else one for one in fleets]
    return bool(texts[0] == texts[1])


def add_speedups(runs: Sequence[RecordedRun]) -> None:
    """Add the gain over ``ddp`` to each row, if ``ddp`` is among the runs and they have a target.

    A run is compared with the run of ``ddp`` that has its seed, its fleet and most of its other
    settings. Of several such runs, the fastest counts.
    """
    baselines = [run for run in runs if is_ddp(run) and TIME in run.row]
    for run in runs if baselines else ():
        times_by_likeness: dict[int, list[float | None]] = {}
        for ddp in baselines:
            if ddp.seed == run.seed and has_same_fleet(ddp, run):
                likeness = sum(ddp.axes.get(key) == value for key, value in run.axes.items())
                times_by_likeness.setdefault(likeness, []).append(ddp.row[TIME])
        closest = times_by_likeness[max(times_by_likeness)] if times_by_likeness else []
        ddp_s, own_s = min(filter(None, closest), default=None), run.row.get(TIME)
        run.row[SPEEDUP] = ddp_s / own_s if ddp_s and own_s else None
