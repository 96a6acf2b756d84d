"""``offbeat advise`` with ``--ddp`` or ``--script``, which writes a study of it and runs that."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from time import monotonic

import tomli_w
import typer

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError
from offbeat.runtime.advice import script_study
from offbeat.runtime.advice.script_study import Choice, Request
from offbeat.runtime.cli.runs import print_plain
from offbeat.runtime.cli.studies import exit_on_interrupt, print_study
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.launch.fleet.folder import LOGS
from offbeat.runtime.report import studied
from offbeat.runtime.report.collection import collect_runs
from offbeat.runtime.report.race_verdict import write_launch_line, write_script_lines
from offbeat.runtime.report.verdict import Verdict
from offbeat.runtime.run.printed_metrics import describe_candidates
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.script_command import METRIC, is_unchanged_cell
from offbeat.runtime.studies.stored import FOLDERS
from offbeat.runtime.studies.study import Study

STUDY_FILE = "methods.toml"


def advise_script(
    request: Request, out: Path | None, overrides: Sequence[str], minutes: float | None = None
) -> None:
    """Compare the methods on an emulated fleet. The ``overrides`` change the study's keys."""

    def make_study(choices: Mapping[str, Choice], metric: str | None = None) -> Study:
        return Study.made(script_study.make_study_table(request, choices, metric), overrides)

    deadline_s = monotonic() + 60 * studied.check_minutes(minutes)
    first = make_study(script_study.DDP)
    folder = studied.find_study_folder(first.name, out)
    first = first.for_folder(folder)
    first.seeds = first.seeds[:1]
    new_keys: set[str] = set()
    with exit_on_interrupt(folder):
        print_plain(f"Running {request.script} with ddp, to see which settings suit this cluster.")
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
        choices = script_study.choose_methods(fleet, folder / FOLDERS / cell.key, request.further)
        study = make_study(choices, metric)
        write_atomically(folder / STUDY_FILE, tomli_w.dumps(study.source).encode())
        left = None if minutes is None else max(0.0, deadline_s - monotonic()) / 60
        result = studied.study(study, folder, retry=True, minutes=left)

    print_study(result, reused=result.reused - sum(row["cell"] in new_keys for row in result.rows))
    if (race := result.study.race) is None:
        _print_line_for_target(folder, choices)
    elif not race.is_finished:
        return
    elif not race.has_result:
        raise typer.Exit(1)
    if study.script is not None and "seed" in study.script.placeholders:
        words = [str(folder / STUDY_FILE), *(["--out", str(out)] if out else [])]
        more = len(study.seeds) + 2
        print_plain(f"For more seeds: offbeat study {shlex.join(words)} --set seeds={more}")


def _print_line_for_target(folder: Path, choices: Mapping[str, Choice]) -> None:
    """Print the script's line for the method that is first at a target."""
    collection = collect_runs([folder])
    collection.set_default_target()
    if collection.judge.target is None:
        print_plain("No evaluation has improved, so there is no verdict. Train for longer.")
    elif ranking := Verdict(collection).ranking:
        run = ranking[0].runs[0]
        if is_unchanged_cell(run.line["settings"]):
            cell = collection.studies[0].planned[run.line["cell"]]
            print_plain(f"\nFor {ranking[0].name}, run:\n{write_launch_line(cell.table)}\n")
            return
        choice = choices[str(run.axes["label.method"])]
        axes = {"algorithm": choice.algorithm, "balance": choice.is_balanced}
        code = "\n".join(write_script_lines(axes, run.line["settings"]))
        print_plain(f"\nFor {ranking[0].name}, put this into your script:\n{code}\n")
        if dropped := run.line["settings"].get("dropped"):
            print_plain(f"It runs without the script's {', '.join(dropped)}.")
