"""``offbeat advise --hosts``, which races a script on the real machines and prints the advice."""

import math
import os
import shlex
from dataclasses import replace
from pathlib import Path

import typer

from offbeat.core.errors import ConfigError
from offbeat.deploy.remote.following import show_line
from offbeat.deploy.remote.measuring import driving_temporarily
from offbeat.deploy.remote.racing import RacingDriver
from offbeat.deploy.remote.request import HostsRequest
from offbeat.runtime.advice.host_race import MINUTES, REFERENCE, HostRace
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.runs import INTERRUPTED, console, print_plain
from offbeat.runtime.launch.method_options import check_method_options
from offbeat.runtime.report.race_verdict import format_time

STEPS = 1000  # of the projection, if the user gives none
OPTIONS = {"hosts", "ddp", "script", "include", "exclude", "env", "minutes", "steps", "also"}


def advise_hosts(request: HostsRequest, context: typer.Context) -> None:
    """Race with the options of the command, and print the advice."""
    given = {}
    for parameter in context.command.params:
        name = str(parameter.name)
        source = context.get_parameter_source(name)
        if source is None or source.name == "DEFAULT" or not parameter.opts[0].startswith("-"):
            continue
        if name not in OPTIONS:
            raise ConfigError(
                f"{parameter.opts[0]} cannot be combined with --hosts, which only times the "
                "methods. Leave it out, or put it after -- if it is the script's."
            )
        given[name] = context.params[name]
    minutes, steps, further = given.get("minutes"), given.get("steps"), given.get("also", ())
    for option, value in ("--minutes", minutes), ("--steps", steps):
        if value is not None and not 0 < value < math.inf:
            raise ConfigError(f"{option} must be a positive number with --hosts, not {value:g}.")
    for text in further:
        check_method_options({"algorithm": text, "kind": request.kind})
    race = HostRace(request.kind, minutes or MINUTES, further)
    # The project's copy has the files that the options name, as in "rule.py:MyRule".
    with_files = replace(request, forwarded={"algorithm": ", ".join(further)})
    try:
        with driving_temporarily(RacingDriver, with_files) as driver:
            race.run(driver.time_run, show_line)
    except KeyboardInterrupt:
        print_plain("interrupted.")
        raise typer.Exit(INTERRUPTED) from None
    finally:
        if race.times:
            _print_advice(race, request, steps or STEPS)


def _print_advice(race: HostRace, request: HostsRequest, steps: int) -> None:
    def project(step_s: float) -> str:
        return format_time(steps * step_s)

    best, ddp = race.choose(), race.times[REFERENCE]
    if best != REFERENCE:
        print_plain(
            f"\nOn {request.hosts}, {race.name(best)} takes DDP's steps {race.find_gain(best):.2f} "
            f"times as fast: {steps:,} steps in {project(race.times[best].step_s)}, against "
            f"{project(ddp.step_s)}.\n\nRun it:\n{_write_command(race, request)}\n"
        )
    elif race.is_decided:
        print_plain(
            f"\nOn {request.hosts}, keep DDP: it takes {steps:,} steps in {project(ddp.step_s)}, "
            "and no timed method that keeps its loss is clearly faster.\n"
        )
    else:
        print_plain("\nThe race has ended too soon for advice. Raise --minutes.\n")
    rows = [
        [
            race.name(choice),
            "DDP's" if choice.keeps_loss else "untested",
            f"{time.step_s:.3g}",
            f"{race.find_gain(choice):.2f}",
            project(time.step_s),
            f"{time.steps:,}",
        ]
        for choice, time in sorted(race.times.items(), key=lambda item: item[1].step_s)
    ]
    header = ["method", "loss", "s per step", "speed", f"{steps:,} steps", "timed steps"]
    console.print(build_table(header, rows, text_columns=2))
    for note in _list_notes(race):
        console.print(note, style="yellow", markup=False, highlight=False)


def _list_notes(race: HostRace) -> list[str]:
    names_by_problem: dict[str, list[str]] = {}
    for choice, problem in race.problems.items():
        names_by_problem.setdefault(problem, []).append(race.name(choice))
    notes = [f"No result for {'; '.join(names)}: {why}" for why, names in names_by_problem.items()]
    if not all(choice.keeps_loss for choice in race.times):
        notes.append(
            "An untested method may need more steps than DDP. To compare the losses, run offbeat "
            "calibrate on these hosts, and then the command that it prints."
        )
    if any(time.has_pauses for time in race.times.values()):
        notes.append("A few long steps were taken for evaluations or checkpoints, and left out.")
    notes.append("The projection assumes that all steps are like the first, with the same layers.")
    return notes


def _write_command(race: HostRace, request: HostsRequest) -> str:
    arguments = [word.replace("{seed}", "0").replace("{out}", "out") for word in request.arguments]
    variables = [
        name if os.environ.get(name) == value else f"{name}={value}"
        for name, value in request.variables.items()
    ]
    options = race.list_options(race.choose())
    options |= {"include": request.include, "exclude": request.exclude, "env": variables}
    launch = replace(request, forwarded=options, arguments=arguments)
    words = launch.list_launch_words(workdir=Path.cwd())
    return shlex.join(["offbeat", "launch", "--hosts", request.hosts, *words]).removesuffix(" --")
