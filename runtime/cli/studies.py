"""Commands of many runs, and of what runs left: ``study``, ``plan``, ``report``, ``whatif``, ..."""

import signal
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

import typer

from offbeat.core.deprecation import load_wrapper
from offbeat.core.errors import ConfigError
from offbeat.runtime.api.shown import build_table, split_table_to_width
from offbeat.runtime.cli.runs import INTERRUPTED, console, say
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.experiment.overrides import apply_override
from offbeat.runtime.experiment.splits import read_splits
from offbeat.runtime.report import recorded, studied
from offbeat.runtime.studies import study as studies
from offbeat.runtime.studies.lines import read_cells
from offbeat.workers.fleet.fleet import Fleet


def mount(app: typer.Typer) -> None:
    """Add the commands to ``app``."""
    for command in (study, plan, report, watch, whatif, export):
        app.command()(command)


def study(
    file: Annotated[Path, typer.Argument(help="A study (TOML).")],
    out: Annotated[
        Path | None, typer.Option(help="The folder of its results (else runs/NAME); it grows.")
    ] = None,
    jobs: Annotated[int, typer.Option("--jobs", "-j", help="Cells at a time.", min=1)] = 2,
    quick: Annotated[
        bool, typer.Option("--quick", help="As the section quick of the file says.")
    ] = False,
    retry: Annotated[bool, typer.Option("--retry", help="Run failed cells again.")] = False,
    folders: Annotated[
        bool, typer.Option("--folders", help="Keep a run folder, with trace, of every cell.")
    ] = False,
    engine: Annotated[
        str, typer.Option(help="Where cells run: processes, ray or ray:ADDRESS.")
    ] = "processes",
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Override a key of the file."),
    ] = None,
) -> None:
    """Run the cells of a study that are not done yet; write its table and its report."""
    made = studies.Study.read(file, overrides or [], quick)
    folder = studied.find_study_folder(made, out)
    before = signal.signal(signal.SIGTERM, _interrupt)
    try:
        found = studied.study(made, folder, jobs=jobs, engine=engine, retry=retry, folders=folders)
    except KeyboardInterrupt:
        done = len(read_cells(folder))
        say(f"interrupted; {done:,} runs are done and stay; go on with the same command")
        raise typer.Exit(INTERRUPTED) from None
    finally:
        signal.signal(signal.SIGTERM, before)
    _print(found)
    rows, seeds = found.rows, len(found.study.seeds)
    if failed := [row for row in rows if row["error"]]:
        say(f"{len(failed)} of {len(rows)} cells failed; the first: {failed[0]['error']}")
    medians = f"; above, medians over {seeds} seeds" if seeds > 1 else ""
    say(f"table: {found.folder / 'results.csv'}, .parquet ({len(rows):,} rows{medians})")
    say(f"report: {found.report()}")


def plan(
    fleet: Annotated[str, typer.Argument(help='As "64 0.5 latency_s=0.05 bandwidth=1e8".')],
    parameters: Annotated[float | None, typer.Option(help="Of the model.", min=1)] = None,
    measure: Annotated[
        str | None, typer.Option(help="A task: its size, and its seconds a step on this machine.")
    ] = None,
    algorithm: Annotated[list[str] | None, typer.Option(help="A method to plan for.")] = None,
    local: Annotated[
        list[int] | None, typer.Option("--local", help="Local steps of a job.", min=1)
    ] = None,
    compressor: Annotated[
        list[str] | None, typer.Option(help="From the most exact to the least.")
    ] = None,
    steps: Annotated[
        int, typer.Option(help="Steps of each worker that are wanted.", min=1)
    ] = 100_000,
    within: Annotated[
        float,
        typer.Option(
            help="By how much less busy than the busiest the choice may be.", min=0, max=1
        ),
    ] = 0.05,
    rounds: Annotated[int, typer.Option(help="Jobs of each worker that are run.", min=1)] = 50,
    out: Annotated[Path, typer.Option(help="A folder; what is in it is not run again.")] = Path(
        "runs/plan"
    ),
) -> None:
    """Say how busy a fleet would be, what it would send, and until when; choose a setting."""
    from offbeat.runtime.studies import plan as plans

    made = Fleet.parse(fleet)
    if (parameters is None) == (measure is None):
        raise ConfigError("give --parameters, or --measure TASK, which has them")
    if measure is not None:
        if made.speeds != 1.0:
            raise ConfigError("--measure says how long a step takes; leave speeds out of the fleet")
        parameters, seconds = plans.measure_task(measure)
        say(f"{measure}: {parameters:,} parameters, {seconds:.3g} s a step")
        made = replace(made, speeds=seconds)
    elif made.speeds == 1.0:
        say('a step is taken to last a second; the fleet says it otherwise, as "64 0.35 ..."')
    assert parameters is not None
    if made.links is None and not (made.latency_s or made.bandwidth):
        say("messages take no time: the fleet has no latency_s, no bandwidth and no links")
    grid = (algorithm or plans.METHODS, local or plans.STEPS, compressor or plans.MESSAGES)
    found = plans.plan(made, int(parameters), out, *grid, wanted=steps, rounds=rounds)
    best = plans.choose_setting(found, within)
    heads = ["method", "local steps", "compressor", "busy", "GB a day", f"days to {steps:,} steps"]
    console.print(build_table(heads, [plans.format_row(one, one is best) for one in found], 3))
    plans.write_experiment(best, made, measure, out / "chosen.toml")
    say(f"chosen (*): {out / 'chosen.toml'}")
    say(f"picture: {plans.draw(found, best, out / 'plan.png')}")


def report(
    folders: Annotated[list[Path], typer.Argument(help="Runs, comparisons or studies.")],
    out: Annotated[
        Path | None, typer.Option(help="The page (else report.html in the first folder).")
    ] = None,
    figures: Annotated[
        bool, typer.Option("--figures/--no-figures", help="Also a PNG and an SVG of each figure.")
    ] = True,
) -> None:
    """Write one self-contained HTML page about runs or studies."""
    from offbeat.runtime.report.report import write

    page = write(folders, out or folders[0] / "report.html", figures=figures)
    say(f"report: {page}")
    if figures:
        say(f"figures: {page.with_suffix('')}-figures")


def watch(
    folder: Annotated[Path, typer.Argument(help="A run, a comparison or a study.")],
    web: Annotated[
        bool, typer.Option("--web", help="Serve its report on this machine, refreshing.")
    ] = False,
    port: Annotated[int, typer.Option(help="Of --web; 0: any that is free.", min=0)] = 0,
    every: Annotated[float, typer.Option(help="Seconds between two looks.", min=0.1)] = 2.0,
) -> None:
    """Follow a job that is running, until it ends or Ctrl-C."""
    from offbeat.runtime.report import watch as watching

    if web:
        watching.serve(folder, port, every, say)
    else:
        watching.follow(folder, every, console)


def whatif(
    folder: Annotated[Path, typer.Argument(help="A recorded run.")],
    algorithm: Annotated[
        list[str] | None, typer.Option(help="A method to try, instead of the recorded one.")
    ] = None,
    topology: Annotated[list[str] | None, typer.Option(help="A graph to try.")] = None,
    workers: Annotated[
        list[str] | None, typer.Option(help="+2: two more; -1: one less; 16: so many.")
    ] = None,
    target: Annotated[
        str | None, typer.Option(help="As accuracy=0.9 (else the loss that the run came to).")
    ] = None,
    seeds: Annotated[int, typer.Option(help="Predictions of each candidate.", min=1)] = 3,
    loss: Annotated[float | None, typer.Option(hidden=True)] = None,  # now --target loss=VALUE
) -> None:
    """Predict the time to a target with other methods, graphs or workers from a recorded trace."""
    from offbeat.runtime.report.whatif import predict, tabulate_predictions

    release_torch_threads()
    goal: dict[str, Any] = {}
    if loss is not None:
        target = load_wrapper("whatif loss")(loss, target)
    if target is not None:
        apply_override(goal, target)
    rows = predict(folder, algorithm or [], topology or [], workers or [], goal or None, seeds)
    console.print(tabulate_predictions(*rows, read_splits(recorded.read_settings(folder))))


def export(
    folder: Annotated[Path, typer.Argument(help="A run, or a comparison.")],
    out: Annotated[Path | None, typer.Option(help="The file (else timeline.json there).")] = None,
) -> None:
    """Write who worked when as a timeline for ui.perfetto.dev."""
    from offbeat.runtime.report.timeline import export as write

    path = out or folder / "timeline.json"
    say(f"timeline: {path} ({write(folder, path):,} events)")


def _interrupt(number: int, frame: Any) -> None:
    raise KeyboardInterrupt


def _print(found: studied.StudyResult) -> None:
    """Medians over the seeds, a line for each setting."""
    heads, names, lines = found.summary()
    console.print(*split_table_to_width(heads, lines[: studied.MAX_SHOWN], console.width, names))
    if len(lines) > studied.MAX_SHOWN:
        say(f"... and {len(lines) - studied.MAX_SHOWN} more settings")
