"""Runs the race of a request: first ``ddp`` alone, and then the methods that suit its run."""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from time import monotonic

import tomli_w

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError
from offbeat.runtime.advice import script_study
from offbeat.runtime.advice.choices import DDP, Choice
from offbeat.runtime.advice.script_study import Request
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.launch.fleet.folder import LOGS
from offbeat.runtime.report import studied
from offbeat.runtime.run.printed_metrics import describe_candidates
from offbeat.runtime.studies.runner import Progress, run_study
from offbeat.runtime.studies.script_command import METRIC
from offbeat.runtime.studies.stored import FOLDERS
from offbeat.runtime.studies.study import Study

STUDY_FILE = "methods.toml"


def make_study(
    request: Request,
    overrides: Sequence[str],
    choices: Mapping[str, Choice] = DDP,
    metric: str | None = None,
) -> Study:
    """Return the study of these methods. The ``overrides`` change its keys."""
    return Study.made(script_study.make_study_table(request, choices, metric), overrides)


def run_race(
    request: Request,
    folder: Path,
    overrides: Sequence[str] = (),
    minutes: float | None = None,
    progress: Progress | bool = True,
) -> tuple[studied.StudyResult, dict[str, Choice]]:
    """Return the study's result, which lacks runs if the ``minutes`` ran out, and its methods."""
    deadline_s = monotonic() + 60 * studied.check_minutes(minutes)
    first = make_study(request, overrides).for_folder(folder)
    first.seeds = first.seeds[:1]
    new_keys: set[str] = set()
    if progress is True:
        text = f"Running {request.script} with ddp, to see which settings suit this cluster."
        print(text, file=sys.stderr)
    runs = run_study(first, folder, retry=True, on_run=lambda cell, *_: new_keys.add(cell.key))
    cell, line = runs[0]
    if cell.table.get(METRIC) == [] and "error" not in line:
        output = (folder / FOLDERS / cell.key / LOGS / "w0.log").read_text("utf-8", "replace")
        raise ConfigError(
            f"--ddp needs --metric to compare the methods. {describe_candidates(output)}"
        )
    assert first.race_options is not None
    metric = script_study.choose_metric(line, first.race_options.metric)
    fleet = parse_fleet(cell.table["fleet"])
    ddp_folder = folder / FOLDERS / cell.key
    choices = script_study.choose_methods(fleet, ddp_folder, request.further, request.only)
    study = make_study(request, overrides, choices, metric)
    write_atomically(folder / STUDY_FILE, tomli_w.dumps(study.source).encode())
    left = None if minutes is None else max(0.0, deadline_s - monotonic()) / 60
    result = studied.study(study, folder, retry=True, minutes=left, progress=progress)
    counted = replace(
        result, reused=result.reused - sum(r["cell"] in new_keys for r in result.rows)
    )
    counted._unwritten.update(result._unwritten)
    return counted, choices
