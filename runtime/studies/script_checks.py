"""Finds the runs of a script's study that cannot be compared with its other runs."""

from collections import Counter
from collections.abc import Sequence
from difflib import get_close_matches

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.runtime.studies.lines import Done, Line, list_curve_names
from offbeat.runtime.studies.script_inputs import (
    BESIDE_SCRIPT,
    CHECKPOINT_SUFFIXES,
    KEEP_APART,
    SETTINGS_SUFFIXES,
    InputChecker,
)
from offbeat.runtime.studies.study import Study
from offbeat.runtime.studies.table import get_line_direction

OUTDATED = "outdated"  # in a failed line: the changed file, for which the next study repeats it
IS_MISTAKE = "is_mistake"  # in a failed line: other runs would fail alike
TYPO_SIMILARITY = 0.85


def find_unfair_runs(study: Study, done: Done, new_keys: set[str]) -> list[Line]:
    """Return a failed line for each planned run that has read a changed file, or has begun late.

    The runs with ``new_keys`` have only just ended. They fail only for code and settings, since a
    script's subprocess may have written another file.
    """
    lines = {key: done[key] for key in study.planned if key in done and OUTDATED not in done[key]}
    checker = InputChecker({name for line in lines.values() for name in line.get("outputs", ())})
    failed = []
    for key, line in lines.items():
        changed = checker.list_changed(line, study.planned[key].table["script"])
        if key in new_keys:
            changed = [path for path in changed if path.endswith(SETTINGS_SUFFIXES)]
        if changed:
            error = f"{changed[0]} is not as this run has read it. Run the study again."
            failed.append(line | {"error": error, OUTDATED: changed[0]})
    if failed:  # their first steps no longer count
        return failed
    steps = {key: line["first_step"] for key, line in lines.items() if "first_step" in line}
    for key, step in steps.items():
        if step > min(steps.values()) and "error" not in lines[key]:
            error = (
                f"the run has resumed a checkpoint at step {step}, while another began at step "
                f"{min(steps.values())}. {KEEP_APART}"
            )
            failed.append(lines[key] | {"error": error})
    return failed or _find_warm_starts(list(lines.values()))


def _find_warm_starts(lines: Sequence[Line]) -> list[Line]:
    """Return a failed line for each run that starts from weights that another has trained."""
    weights = [line["weights"] for line in lines if "weights" in line]
    trained = {(one["size"], checksum) for one in weights for checksum in one["trained"]}
    error = f"the run has resumed from weights that another run has trained. {KEEP_APART}"
    return [
        line | {"error": error}
        for line in lines
        if "weights" in line
        and "error" not in line
        and (line["weights"]["size"], line["weights"]["first"]) in trained
    ]


def check_target(study: Study, done: Done, is_final: bool) -> None:
    """Raise ConfigError if no run records the target's metric, or if it has no direction.

    A run may stop before it evaluates. So until the study ``is_final``, only a typo counts.
    """
    lines = [done[key] for key in study.planned if "curve" in done.get(key, {})]
    if study.target is None or not lines:
        return
    metric = study.target.metric
    for line in lines:
        if metric in list_curve_names(line):
            get_line_direction(line, metric)
            return
    names = list(dict.fromkeys(name for line in lines for name in list_curve_names(line)))
    if is_final or get_close_matches(metric, names, cutoff=TYPO_SIMILARITY):
        raise ConfigError(f'target: runs have no metric "{metric}"{suggest_name(metric, names)}')


def list_caveats(lines: Sequence[Line], stop_s: float | None) -> list[str]:
    """Return what may make these successful runs unequal, although it need not."""
    caveats = []
    writers = Counter(name for line in lines for name in line.get("outputs", ()))
    for name, count in writers.items():
        if count > 1 and name.endswith(CHECKPOINT_SUFFIXES):
            path = name.removeprefix(BESIDE_SCRIPT)
            caveats.append(f"Several runs write {path}, so one may load another's. {KEEP_APART}")
            break
    starts: dict[tuple[int, int], set[int]] = {}
    for line in lines:
        if weights := line.get("weights"):
            model = weights["seed"], weights["size"]
            starts.setdefault(model, set()).add(weights["first"])
    if any(len(checksums) > 1 for checksums in starts.values()):
        caveats.append(
            "Runs with the same seed have started with different weights. Unless a setting changes "
            f"those, the script does not seed its model, or loads another run's. {KEEP_APART}"
        )
    if step := min((line.get("first_step", 0) for line in lines), default=0):
        caveats.append(f"All runs have resumed a checkpoint, and are timed from step {step}.")
    elif loaded := [name for line in lines for name in line.get("loaded", ())]:
        caveats.append(
            f"The script loads {loaded[0]} before it trains. If that is the checkpoint of an "
            "earlier run, all runs have continued it; move it away to compare whole runs."
        )
    if stop_s and (short := sum(line["final"]["time_s"] < stop_s for line in lines)):
        caveats.append(
            f"In {short} of {len(lines)} runs, the script has ended before the {stop_s:g} s of "
            "stop. For equal time, give it more steps."
        )
    return caveats
