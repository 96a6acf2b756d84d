"""The commands that run many experiments, or analyse recorded ones."""

import math
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import FrameType
from typing import Annotated, Literal

import typer

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log as logger
from offbeat.runtime.api.seed_groups import X_AXES, Comparison, write_curves
from offbeat.runtime.api.seed_tables import write_table
from offbeat.runtime.api.shown import build_table, split_table_to_width
from offbeat.runtime.cli.runs import INTERRUPTED, console, print_plain
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.experiment.exchange_paths import describe_rates
from offbeat.runtime.experiment.overrides import apply_override
from offbeat.runtime.experiment.splits import read_splits
from offbeat.runtime.report import recorded, studied
from offbeat.runtime.report.collection import collect_runs
from offbeat.runtime.report.verdict import describe_verdict
from offbeat.runtime.studies.lines import read_cells
from offbeat.runtime.studies.study import Study
from offbeat.runtime.studies.table import TO_TARGET, Target
from offbeat.workers.fleet.fleet import Fleet

PIPED_WIDTH = 100  # characters per line of a study's summary, if the output is not a terminal
DIRECTION_SIGNS: dict[str, Literal["lower", "higher"]] = {"<": "lower", ">": "higher"}

Folders = Annotated[list[Path], typer.Argument(help="Folders of runs, comparisons or studies.")]
Where = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KEY=VALUE",
        help="Keep only settings with this value, as topology=ring. Repeat it to allow several.",
    ),
]


TargetOption = Annotated[
    str | None,
    typer.Option(
        metavar="METRIC=VALUE", help="Compare the runs by their time to this, as val_loss=2.75."
    ),
]
BalanceRule = Annotated[
    str | None, typer.Option(help="A rule such as micro-batches, for the methods that can use it.")
]


def mount(app: typer.Typer) -> None:
    """Add this module's commands to ``app``."""
    for command in (study, plan, report, plot, table, watch, whatif, export):
        app.command()(command)


def study(
    file: Annotated[Path, typer.Argument(help="The study file (TOML).")],
    out: Annotated[
        Path | None, typer.Option(help="The folder for the results. The default is runs/NAME.")
    ] = None,
    jobs: Annotated[int, typer.Option("--jobs", "-j", help="Runs at a time.", min=1)] = 2,
    quick: Annotated[
        bool, typer.Option("--quick", help="Apply the file's section named quick.")
    ] = False,
    retry: Annotated[bool, typer.Option("--retry", help="Repeat runs that failed.")] = False,
    folders: Annotated[
        bool, typer.Option("--folders", help="Keep a run folder, with its trace, for every run.")
    ] = False,
    engine: Annotated[
        str, typer.Option(help="Where runs are computed: processes, ray or ray:ADDRESS.")
    ] = "processes",
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Override a key of the file."),
    ] = None,
    minutes: Annotated[
        float | None,
        typer.Option(help="Stop with the first run that ends after so many minutes.", min=0),
    ] = None,
) -> None:
    """Run or continue a sweep of a script or a task, and write its table and report."""
    sweep = Study.read(file, overrides or [], quick)
    folder = studied.find_study_folder(sweep.name, out)
    with exit_on_interrupt(folder):
        result = studied.study(
            sweep, folder, jobs=jobs, engine=engine, retry=retry, folders=folders, minutes=minutes
        )
    print_study(result, result.reused)
    if minutes is not None and (missing := sweep.plan(sweep.read_done(folder))[0]):
        print_plain(f"At least {len(missing):,} runs are missing. The same command continues.")


@contextmanager
def exit_on_interrupt(folder: Path) -> Iterator[None]:
    """After Ctrl-C or SIGTERM, say how to continue the study in ``folder``, and exit."""
    previous_handler = signal.signal(signal.SIGTERM, _raise_interrupt)
    try:
        yield
    except KeyboardInterrupt:
        done = len(read_cells(folder))
        print_plain(
            f"interrupted; {done:,} runs are done and saved. Run the same command to continue."
        )
        raise typer.Exit(INTERRUPTED) from None
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def print_study(result: studied.StudyResult, reused: int) -> None:
    """Print a study's summary, a script's verdict, and the paths of the files."""
    folder = result.folder
    collection = None if result.study.script is None else collect_runs([folder])
    if collection is not None and collection.race is not None:
        from offbeat.runtime.cli.race_summary import print_race

        print_race(collection.race, collection)
    else:
        _print_summary(result)
    for error in result._unwritten.values():  # for a command, the files are the result
        raise error
    if reused:
        print_plain(f"{reused:,} of {len(result.rows):,} runs were reused from {folder}.")
    if collection is not None and collection.race is None:
        if len(result.study.settings()) > 1:
            collection.set_default_target()
        for text in filter(None, [describe_verdict(collection), *collection.caveats]):
            print_plain(text)
    print_plain(f"table: {folder / 'results.csv'} and .parquet ({len(result.rows):,} rows)")
    print_plain(f"report: {folder / 'report.html'}")


def _raise_interrupt(signal_number: int, frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def _print_summary(result: studied.StudyResult) -> None:
    """Print a study's medians, how it was tuned, and its failures."""
    headings, text_columns, lines = result.summary()
    shown = lines[: studied.MAX_SHOWN]
    width = console.width if console.is_terminal else min(console.width, PIPED_WIDTH)
    for index, part in enumerate(split_table_to_width(headings, shown, width, text_columns)):
        if index:
            console.print()
        console.print(part, width=width)
    if len(lines) > len(shown):
        print_plain(f"... and {len(lines) - len(shown)} more settings")
    if len(result.study.seeds) > 1:
        print_plain(f"The table shows medians over {len(result.study.seeds)} seeds.")
    if result.tuning is not None:
        print_plain(result.tuning)
    errors = [row["error"] for row in result.rows if row["error"]]
    if errors:
        print_plain(f"{len(errors)} of {len(result.rows)} cells failed; the first: {errors[0]}")


def plan(
    fleet: Annotated[
        str,
        typer.Argument(
            help='The fleet, such as "64 0.5 latency_s=0.05 bandwidth=1e8" or '
            '"fleet.toml workers=64".'
        ),
    ],
    parameters: Annotated[
        float | None, typer.Option(help="The model's number of parameters.", min=1)
    ] = None,
    measure: Annotated[
        str | None,
        typer.Option(help="A task whose size and step time are measured on this machine."),
    ] = None,
    algorithm: Annotated[
        list[str] | None, typer.Option(help="A method to compare. Repeat it for several.")
    ] = None,
    local: Annotated[
        list[int] | None, typer.Option("--local", help="Local steps per job to compare.", min=1)
    ] = None,
    compressor: Annotated[
        list[str] | None, typer.Option(help="A compressor to compare. List the most exact first.")
    ] = None,
    steps: Annotated[
        int, typer.Option(help="The length of the planned run, in local steps per worker.", min=1)
    ] = 100_000,
    within: Annotated[
        float,
        typer.Option(help="How much utilisation the recommendation may give up.", min=0, max=1),
    ] = 0.05,
    rounds: Annotated[
        int, typer.Option(help="Jobs per worker in the first, shortest simulations.", min=1)
    ] = 50,
    out: Annotated[
        Path, typer.Option(help="The output folder. Simulations that it has are not repeated.")
    ] = Path("runs/plan"),
    topology: Annotated[
        str | None, typer.Option(help="The graph of gossip methods. The default is a ring.")
    ] = None,
    balance: BalanceRule = None,
    gpus: Annotated[
        bool, typer.Option("--gpus/--cpus", help="What the workers compute on.")
    ] = True,
) -> None:
    """Predict a cluster's utilisation, traffic and run time, and recommend a setting."""
    from offbeat.runtime.studies import plan as planning

    cluster = Fleet.parse(fleet)
    if parameters is None and measure is None and cluster.costs is not None:
        parameters = cluster.costs.parameters
    if (parameters is None) == (measure is None):
        raise ConfigError("Pass either --parameters or --measure TASK, to set the model's size.")
    if measure is not None:
        if cluster.speeds != 1.0:
            raise ConfigError("--measure determines the step time. Remove the fleet's speeds.")
        parameters, step_s = planning.measure_task(measure)
        print_plain(f"{measure}: {parameters:,} parameters, {step_s:.3g} s per step")
        cluster = replace(cluster, speeds=step_s)
    elif cluster.speeds == 1.0:
        print_plain('Assuming one second per step. Set another time in the fleet, as in "64 0.35".')
    assert parameters is not None
    if cluster.links is None and not (cluster.latency_s or cluster.bandwidth):
        print_plain(
            "Messages take no time, because the fleet has no latency_s, bandwidth or links."
        )
    print_plain(describe_rates(cluster, gpus))
    methods = algorithm or planning.METHODS
    compressors = compressor or planning.COMPRESSOR_SPECS
    for note in planning.describe_cost_gaps(cluster, int(parameters), methods, compressors):
        print_plain(note)
    predictions = planning.plan(
        cluster,
        int(parameters),
        out,
        methods,
        local or planning.STEPS,
        compressors,
        wanted=steps,
        rounds=rounds,
        topology=topology,
        balance=balance,
        has_gpus=gpus,
    )
    best = planning.choose_setting(predictions, within)
    headings = ["method", "local\nsteps", "compressor", "limited by", "busy", "GB\nper day"]
    headings.append(f"days to\n{steps:,} steps")
    rows = [planning.format_row(prediction, prediction is best) for prediction in predictions]
    console.print(build_table(headings, rows, text_columns=4))
    for name in dict.fromkeys(prediction.algorithm for prediction in predictions):
        print_plain(planning.describe_memory(name, int(parameters), cluster.workers, topology))
    planning.write_experiment(best, cluster, measure, out / "chosen.toml", topology, balance)
    print_plain(f"chosen (*): {out / 'chosen.toml'}")
    print_plain(f"picture: {planning.draw(predictions, best, out / 'plan.png')}")


def report(
    folders: Folders,
    out: Annotated[
        Path | None, typer.Option(help="The file. The default is report.html in the first folder.")
    ] = None,
    figures: Annotated[
        bool,
        typer.Option("--figures/--no-figures", help="Also write each figure as PNG, SVG and PDF."),
    ] = True,
    target: TargetOption = None,
) -> None:
    """Write a self-contained HTML report of runs or studies."""
    from offbeat.runtime.report.report import write

    path = out or folders[0] / "report.html"
    page = write(folders, path, figures=figures, target=_parse_target(target))
    print_plain(f"report: {page}")
    if figures:
        print_plain(f"figures: {page.with_suffix('')}-figures")


def plot(
    folders: Folders,
    metric: Annotated[
        str | None,
        typer.Option(
            help="The metric, such as test_accuracy. The default is a study's, or the loss."
        ),
    ] = None,
    x: Annotated[str, typer.Option("--x", help=f"The x axis: {', '.join(X_AXES)}.")] = "time",
    out: Annotated[Path, typer.Option(help="The file to write: .pdf, .svg or .png.")] = Path(
        "figure.pdf"
    ),
    where: Where = None,
    size: Annotated[
        tuple[float, float] | None, typer.Option(metavar="WIDTH HEIGHT", help="The size in inches.")
    ] = None,
    log: Annotated[
        bool | None,
        typer.Option("--log/--linear", help="The y axis. The default is log if lower is better."),
    ] = None,
    target: TargetOption = None,
) -> None:
    """Plot one metric for a paper, as the mean and standard deviation over seeds."""
    comparison = _compare(folders, where, target)
    print_plain(f"figure: {write_curves(comparison, out, metric, x, size, log)}")


def table(
    folders: Folders,
    metric: Annotated[
        list[str] | None,
        typer.Option(
            help="A column, such as test_accuracy or seconds_to_target. Repeat it for more."
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="The file to write: .csv, .md or .tex. The default is to print."),
    ] = None,
    where: Where = None,
    table_format: Annotated[
        str | None,
        typer.Option(
            "--format", help="csv, markdown or latex. The default follows the file's suffix."
        ),
    ] = None,
    target: TargetOption = None,
) -> None:
    """Tabulate the mean and standard deviation over seeds, as CSV, Markdown or LaTeX."""
    text = write_table(_compare(folders, where, target, metric or ()), out, metric, table_format)
    if out is None:
        typer.echo(text, nl=False)
    else:
        print_plain(f"table: {out}")


def _parse_target(text: str | None) -> Target | None:
    if text is None:
        return None
    metric, _, level = text.rpartition("=")
    better = DIRECTION_SIGNS.get(metric[-1:])
    metric = metric.rstrip("<>")
    with suppress(ValueError):
        if metric.strip() and math.isfinite(float(level)):
            return Target(metric=metric.strip(), level=float(level), better=better)
    raise ConfigError(f'--target must be METRIC=VALUE, as val_loss=2.75, not "{text}".')


def _compare(
    folders: Sequence[Path],
    conditions: Sequence[str] | None,
    target: str | None = None,
    columns: Sequence[str] = (),
) -> Comparison:
    """Read the folders, log what a reader should know, and group the selected runs by setting."""
    where: dict[str, list[str]] = {}
    for condition in conditions or ():
        key, separator, value = condition.partition("=")
        if not separator:
            raise ConfigError(f'--where must be KEY=VALUE, as topology=ring, not "{condition}".')
        where.setdefault(key.strip(), []).append(value.strip())
    collection = collect_runs(folders, _parse_target(target))
    if TO_TARGET.keys() & set(columns):
        collection.set_default_target()
    if collection.has_default_target and (chosen := collection.target) is not None:
        text = "The target is %s=%g, the best that all runs which learn have reached."
        logger.warning(text, chosen.metric, chosen.level)
    for warning in collection.warnings:
        logger.warning("%s", warning)
    return collection.compare(where)


def watch(
    folder: Annotated[Path, typer.Argument(help="The folder of a run, a comparison or a study.")],
    web: Annotated[
        bool, typer.Option("--web", help="Serve a live report on this machine instead.")
    ] = False,
    port: Annotated[int, typer.Option(help="The port for --web; 0 picks a free one.", min=0)] = 0,
    every: Annotated[float, typer.Option(help="Seconds between updates.", min=0.1)] = 2.0,
) -> None:
    """Show the progress of a run or study, until it ends or you press Ctrl-C."""
    from offbeat.runtime.report import watch as watching

    if web:
        watching.serve(folder, port, every, print_plain)
    else:
        watching.follow(folder, every, console)


def whatif(
    folder: Annotated[Path, typer.Argument(help="The folder of a run with a trace.")],
    algorithm: Annotated[
        list[str] | None, typer.Option(help="A method to try instead of the recorded one.")
    ] = None,
    topology: Annotated[list[str] | None, typer.Option(help="A graph to try.")] = None,
    workers: Annotated[
        list[str] | None, typer.Option(help="A number of workers to try, or a change: 16, +2, -1.")
    ] = None,
    target: Annotated[
        str | None,
        typer.Option(help="The target, as accuracy=0.9. The default is the run's final loss."),
    ] = None,
    seeds: Annotated[int, typer.Option(help="Simulations of each candidate.", min=1)] = 3,
    fleet: Annotated[
        str | None, typer.Option(help="A fleet file whose links and costs replace the run's.")
    ] = None,
    balance: BalanceRule = None,
) -> None:
    """Predict the time to a target with other methods, graphs or workers from a recorded trace."""
    from offbeat.runtime.report.whatif import predict, tabulate_predictions

    release_torch_threads()
    levels: dict[str, float] = {}
    if target is not None:
        apply_override(levels, target)
    candidates = algorithm or [], topology or [], workers or []
    found = predict(folder, *candidates, levels or None, seeds, calibrated=fleet, balance=balance)
    console.print(tabulate_predictions(*found, read_splits(recorded.read_settings(folder))))


def export(
    folder: Annotated[Path, typer.Argument(help="The folder of a run or a comparison.")],
    out: Annotated[
        Path | None, typer.Option(help="The file. The default is timeline.json in the folder.")
    ] = None,
) -> None:
    """Export the workers' timelines for ui.perfetto.dev."""
    from offbeat.runtime.report import timeline

    path = out or folder / "timeline.json"
    print_plain(f"timeline: {path} ({timeline.export(folder, path):,} events)")
