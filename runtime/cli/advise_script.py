"""``offbeat advise`` with ``--ddp`` or ``--script``, which writes a study of it and runs that."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import typer

from offbeat.runtime.advice.choices import Choice
from offbeat.runtime.advice.script_race import STUDY_FILE, make_study, run_race
from offbeat.runtime.advice.script_study import Request
from offbeat.runtime.cli.runs import print_plain
from offbeat.runtime.cli.studies import exit_on_interrupt, print_study
from offbeat.runtime.report import studied
from offbeat.runtime.report.collection import collect_runs
from offbeat.runtime.report.race_verdict import write_launch_line, write_script_lines
from offbeat.runtime.report.verdict import Verdict
from offbeat.runtime.studies.script_command import find_script_kind


def advise_script(
    request: Request, out: Path | None, overrides: Sequence[str], minutes: float | None = None
) -> bool:
    """Compare the methods on an emulated fleet, and return whether no run is missing."""
    folder = studied.find_study_folder(make_study(request, overrides).name, out)
    with exit_on_interrupt(folder):
        result, choices = run_race(request, folder, overrides, minutes)
    study = result.study
    print_study(result, result.reused)
    if (race := result.study.race) is None:
        _print_line_for_target(folder, choices)
    elif not race.is_finished:
        return False
    elif not race.has_result:
        raise typer.Exit(1)
    if study.script is not None and "seed" in study.script.placeholders:
        words = [str(folder / STUDY_FILE), *(["--out", str(out)] if out else [])]
        more = len(study.seeds) + 2
        print_plain(f"For more seeds: offbeat study {shlex.join(words)} --set seeds={more}")
    return True


def _print_line_for_target(folder: Path, choices: Mapping[str, Choice]) -> None:
    """Print the script's line for the method that is first at a target."""
    collection = collect_runs([folder])
    collection.set_default_target()
    if collection.judge.target is None:
        print_plain("No evaluation has improved, so there is no verdict. Train for longer.")
    elif ranking := Verdict(collection).ranking:
        run = ranking[0].runs[0]
        if not find_script_kind(run.line["settings"]).wraps_optimizer:
            cell = collection.studies[0].planned[run.line["cell"]]
            print_plain(f"\nFor {ranking[0].name}, run:\n{write_launch_line(cell.table)}\n")
            return
        choice = choices[str(run.axes["label.method"])]
        axes = {"algorithm": choice.algorithm, "balance": choice.is_balanced}
        code = "\n".join(write_script_lines(axes, run.line["settings"]))
        print_plain(f"\nFor {ranking[0].name}, put this into your script:\n{code}\n")
        if dropped := run.line["settings"].get("dropped"):
            print_plain(f"It runs without the script's {', '.join(dropped)}.")
