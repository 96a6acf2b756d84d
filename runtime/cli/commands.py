"""The ``offbeat`` application: the commands for single runs, and where all others are attached."""

import logging
import os
import sys
from contextlib import nullcontext
from functools import partial
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.logging import RichHandler
from rich.table import Table
from rich.text import Text

from offbeat.algorithms.base import AGGREGATORS, ATTACKS, MANIFOLDS
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core import system
from offbeat.core.errors import ConfigError, OffbeatError, StorageError, suggest_name
from offbeat.core.logs import log_events
from offbeat.deploy.cli import count_gpus, deploy, doctor
from offbeat.runtime.api import api
from offbeat.runtime.cli import ABOUT, network
from offbeat.runtime.cli.advise import advise
from offbeat.runtime.cli.calibrate import calibrate
from offbeat.runtime.cli.demo import demo
from offbeat.runtime.cli.keys import keyring
from offbeat.runtime.cli.launch import launch
from offbeat.runtime.cli.new import new
from offbeat.runtime.cli.options import FailOnDivergence, Metrics
from offbeat.runtime.cli.ranks import follow_runs, is_following, run_under_torchrun
from offbeat.runtime.cli.runs import (
    RUNS,
    choose_run_folder,
    console,
    list_compared_runs,
    prepare_comparison,
    print_plain,
    replace_run,
    run_and_report,
)
from offbeat.runtime.cli.scale import scale
from offbeat.runtime.cli.status import status
from offbeat.runtime.cli.strict import StrictGroup
from offbeat.runtime.cli.studies import mount
from offbeat.runtime.cli.threads import limit_threads, release_torch_threads
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.engines import ENGINES, Torch
from offbeat.runtime.experiment.loading import from_table, read, read_toml
from offbeat.runtime.experiment.overrides import apply_overrides
from offbeat.runtime.gossip.live.replayed import ReplayStalled
from offbeat.topologies import TOPOLOGIES, WEIGHTS, facts
from offbeat.workers.data import images
from offbeat.workers.data.datasets import ACCEPTED_SOURCES, BUNDLED
from offbeat.workers.data.hub import KNOWN
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.feedback import FEEDBACK
from offbeat.workers.fleet.availability import AVAILABILITY
from offbeat.workers.fleet.links import LINKS
from offbeat.workers.fleet.speeds import SPEEDS
from offbeat.workers.probes import PROBES
from offbeat.workers.schedules import SCHEDULES
from offbeat.workers.tasks import TASKS
from offbeat.workers.work.contract import WORK
from offbeat.workers.work.optimizers.contract import INNERS

LISTS = {
    "algorithms": ALGORITHMS,
    "tasks": TASKS,
    "work": WORK,
    "inners": INNERS,
    "schedulers": SCHEDULES,
    "speeds": SPEEDS,
    "availability": AVAILABILITY,
    "links": LINKS,
    "partitions": PARTITIONS,
    "compressors": COMPRESSORS,
    "feedback": FEEDBACK,
    "aggregators": AGGREGATORS,
    "manifolds": MANIFOLDS,
    "attacks": ATTACKS,
    "probes": PROBES,
    "topologies": TOPOLOGIES,
    "weights": WEIGHTS,
    "engines": ENGINES,
}

app = typer.Typer(cls=StrictGroup, help=ABOUT, no_args_is_help=True, pretty_exceptions_enable=False)
Set = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override a setting, as fleet.workers=20."),
]

ALGORITHM = 'A method, such as shuffled or "pure(lr=0.5)". Repeat it to compare several.'
TOPOLOGY = "The graph of a gossip method, such as ring:16. Repeat it to compare several."
MODE = "The gossip mode: synchronous or asynchronous. Repeat it to compare both."
JOB = 'What a worker computes per job: gradient, or "local-steps(adamw, steps=50)".'
OPTIMIZER = 'A torch.optim class for the local steps, such as "SGD(lr=0.1, momentum=0.9)".'
SCHEDULER = (
    'A learning-rate schedule, such as "cosine(warmup=0.5, unit=epochs)" or '
    '"MultiStepLR(milestones=[300, 400])".'
)
BUFFERS = "Whether BatchNorm statistics and other buffers stay with each worker: local or average."
BALANCE = "How slow workers get less: micro-batches, batch, deadline, or 'batch + deadline'."
FLEET = 'Replaces the whole fleet: a fleet file, or text such as "8 real" or "16 lognormal(1.0)".'
PACE = "Time scale under a real clock: real seconds per second of the fleet."
OUT = "A new folder for the records and the picture (default: runs/NAME-NNN)."
EngineOption = Annotated[
    str | None,
    typer.Option(
        help='Where jobs are computed: virtual, zmq, "ray(num_cpus=1)", or torch under torchrun.'
    ),
]


def option(help_: str, *names: str) -> Any:
    """Return a command-line option with this help text."""
    return typer.Option(*names, help=help_)


@app.command()
def run(
    file: Annotated[Path | None, typer.Argument(help="An experiment file (TOML).")] = None,
    algorithm: Annotated[list[str] | None, option(ALGORITHM)] = None,
    task: Annotated[str | None, option("What to train, such as logistic:digits.")] = None,
    topology: Annotated[list[str] | None, option(TOPOLOGY)] = None,
    mode: Annotated[list[str] | None, option(MODE)] = None,
    workers: Annotated[int | None, option("The number of workers.")] = None,
    speeds: Annotated[str | None, option('Seconds per gradient: 1..10, "lognormal(1.0)".')] = None,
    stragglers: Annotated[str | None, option("2x10: two workers ten times slower.")] = None,
    work: Annotated[str | None, option(JOB)] = None,
    optimizer: Annotated[str | None, option(OPTIMIZER)] = None,
    scheduler: Annotated[str | None, option(SCHEDULER)] = None,
    weight_decay: Annotated[float | None, option("L2 weight decay, for any method.")] = None,
    buffers: Annotated[str | None, option(BUFFERS)] = None,
    balance: Annotated[str | None, option(BALANCE)] = None,
    steps: Annotated[int | None, option("Stop after this many server steps or rounds.")] = None,
    epochs: Annotated[float | None, option("Stop after this many passes over the data.")] = None,
    seconds: Annotated[float | None, option("Stop after this many (virtual) seconds.")] = None,
    seed: Annotated[int | None, option("The random seed.")] = None,
    engine: EngineOption = None,
    clock: Annotated[str | None, option("What orders arrivals: virtual or real.")] = None,
    pace: Annotated[float | None, option(PACE)] = None,
    overrides: Set = None,
    out: Annotated[Path | None, option(OUT)] = None,
    overwrite: Annotated[bool, option("Replace an existing run in --out.", "--overwrite")] = False,
    metrics: Metrics = "",
    fail_on_divergence: FailOnDivergence = True,
    fleet: Annotated[str | None, option(FLEET)] = None,
) -> None:
    """Run an experiment from a file or from options, and plot its results."""
    release_torch_threads()
    named: dict[str, object] = {
        "task": task,
        "algorithm": algorithm,
        "topology": topology,
        "mode": mode,
        "work": work,
        "engine": engine,
        "clock": clock,
        "pace": pace,
        "seed": seed,
        "fleet": fleet,
        "fleet.workers": workers,
        "fleet.speeds": speeds,
        "fleet.stragglers": stragglers,
        "stop.steps": steps,
        "stop.epochs": epochs,
        "stop.seconds": seconds,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "weight_decay": weight_decay,
        "buffers": buffers,
        "balance": balance,
    }
    given = {key: value for key, value in named.items() if value is not None}
    if file is None:
        table: dict[str, Any] = {}
        apply_overrides(table, given, overrides or [])
        experiments = from_table(table)
        stem = "run"
    else:
        if clash := [key for key in ("task", "algorithm", "topology", "mode") if key in given]:
            how = "mode=asynchronous" if clash[0] == "mode" else f"{clash[0]}.KEY=VALUE"
            raise ConfigError(f"{file} has its own {clash[0]}; change it with --set {how}")
        experiments = read(file, given, overrides or [])
        stem = file.stem
    if overwrite and out is None:
        raise ConfigError("--overwrite needs --out, the folder to replace")
    report = partial(run_and_report, metrics=metrics, fail_on_divergence=fail_on_divergence)
    if isinstance(experiments[0].engine, Torch):
        run_under_torchrun(experiments, stem, out, overwrite, report)
        return
    folder = out or choose_run_folder(stem)
    with replace_run(folder) if overwrite else nullcontext():
        if len(experiments) == 1:
            label = str(experiments[0].algorithm.spec.called)  # type: ignore[union-attr]
            report({label: folder}, folder, experiments[0])
        else:
            report(prepare_comparison(experiments, folder), folder)


@app.command()
def resume(
    folder: Annotated[Path, typer.Argument(help="The run folder.")],
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="A new stop rule: stop.steps=20000."),
    ] = None,
    engine: EngineOption = None,
    changed: Annotated[
        bool, typer.Option("--changed", help="Resume although settings, files or data changed.")
    ] = False,
    metrics: Metrics = "",
    fail_on_divergence: FailOnDivergence = True,
) -> None:
    """Continue a stopped run from its last checkpoint."""
    parts = list_compared_runs(folder)
    _restore_threads(parts or [folder])
    options: dict[str, Any] = {"overrides": overrides, "engine": engine, "changed": changed}
    if is_following((parts or [folder])[0], engine):
        follow_runs([partial(api.resume, one, **options) for one in parts or [folder]])
        return
    labels = {part.name: part for part in parts} or {folder.name: folder}
    is_served = engine is None and _was_served(folder)  # it then logs while it waits for workers
    with log_events("text") if is_served else nullcontext():
        run_and_report(
            labels, folder, metrics=metrics, fail_on_divergence=fail_on_divergence, **options
        )


def _was_served(folder: Path) -> bool:
    """Return whether a run's engine is ZeroMQ. Its options may be those of an earlier release."""
    path = folder / "experiment.toml"
    engine = read_toml(path).get("engine") if path.is_file() else None
    return isinstance(engine, dict) and engine.get("name") == "zmq"


@app.command()
def replay(folder: Annotated[Path, typer.Argument(help="The run folder.")]) -> None:
    """Recompute a run from its trace, and check that the model is bitwise identical."""
    parts = list_compared_runs(folder) or [folder]
    _restore_threads(parts)
    for part in parts:
        _compare_replay(part)


def _compare_replay(folder: Path) -> None:
    """Replay a run; raise StorageError if it differs, unless it would on every machine."""
    try:
        result, difference, is_expected = api.compare_replay(folder, {})
    except ReplayStalled as error:
        if api.explain_replay(folder) is None:
            raise
        print_plain(str(error))
        return
    if difference is None:
        print_plain(f"{folder}: the replay is bitwise identical ({len(result.x)} parameters)")
    elif is_expected:
        print_plain(f"{folder}: {difference}")
    else:
        raise StorageError(f"{folder}: {difference}")


def _restore_threads(folders: list[Path]) -> None:
    """Give torch all cores if the runs record how they compute, so that the results are the same.

    Folders without that record were written by a command line that used one thread.
    """
    paths = [folder / "experiment.toml" for folder in folders]
    if all(path.is_file() and "execution" in read_toml(path) for path in paths):
        release_torch_threads()


@app.command()
def topology(
    text: Annotated[str, typer.Argument(help='The topology, such as ring:16 or "torus(4, 5)".')],
    weights: Annotated[
        str | None,
        typer.Option(help='Mixing weights, such as metropolis or "lazy(best-constant)".'),
    ] = None,
    seed: Annotated[int | None, typer.Option(help="The seed of a random graph.")] = None,
    rounds: Annotated[int, typer.Option(help="Rounds of a time-varying graph to draw.", min=1)] = 8,
    out: Annotated[
        Path | None, typer.Option(help="The picture's file (default: runs/topology-NAME-N.png).")
    ] = None,
) -> None:
    """Print a topology's spectral gap and other properties, and draw it."""
    given = {k: v for k, v in {"weights": weights, "seed": seed}.items() if v is not None}
    graph = make_part(TOPOLOGIES, text, **given)
    if unused := [key for key, value in given.items() if graph.spec.options.get(key) != value]:
        raise ConfigError(f"--{unused[0]}: {graph.spec} does not take it, or already sets it")
    table = Table(box=None, show_header=False, pad_edge=False)
    for key, value in facts(graph).items():
        table.add_row(key.replace("_", " "), _format_property(value))
    console.print(str(graph.spec), style="bold", highlight=False, markup=False)
    console.print(table)
    from offbeat.runtime.api.graph_plots import draw_topology

    path = out or RUNS / f"topology-{graph.spec.called}-{graph.n}.png"
    drawn = draw_topology(graph, path, rounds)
    print_plain(f"picture: {drawn}")


@app.command()
def partition(
    task: Annotated[str, typer.Argument(help='Such as "logistic(digits, partition=classes(2))".')],
    workers: Annotated[int | None, option("The number of workers.")] = None,
    seed: Annotated[int | None, option("The seed of the partition.")] = None,
    out: Annotated[Path, option("The picture's file.")] = RUNS / "partition.png",
) -> None:
    """Print how a task's data are partitioned, and draw each worker's classes."""
    given = {k: v for k, v in {"workers": workers, "seed": seed}.items() if v is not None}
    made = make_part(TASKS, task, **given)
    if not hasattr(made, "held"):
        raise ConfigError(f"{made.spec.called} has no samples of classes; use logistic or mlp")
    held = made.held()
    sizes = held.sum(axis=1)
    shares = held / held.sum(axis=1, keepdims=True)
    skew = abs(shares - held.sum(axis=0) / held.sum()).sum(axis=1) / 2  # total variation distance
    for key, values in {"samples": sizes, "classes": (held > 0).sum(axis=1)}.items():
        print_plain(
            f"{key} per worker: {values.min():,} to {values.max():,}, mean {values.mean():,.1f}"
        )
    print_plain(
        f"distance of a worker's class distribution from the whole: {skew.mean():.2f} of at most 1"
    )
    from offbeat.runtime.api.graph_plots import draw_partition

    print_plain(
        f"picture: {draw_partition(held, out, str(made.spec.options.get('partition', '')))}"
    )


def _format_property(value: float | bool | None) -> str:
    if value is None:
        return "never"
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{value:.6g}" if isinstance(value, float) else f"{value:,}"


@app.command("list")
def list_(what: Annotated[str, typer.Argument(help=", ".join(LISTS) + " or data")]) -> None:
    """List the available methods, tasks, topologies and other components."""
    if what == "data":
        known = {name: f"{one.about}; downloaded once" for name, one in KNOWN.items()}
        for name, about in {**BUNDLED, **known}.items():
            console.print(Text.assemble((name, "bold"), f"  {about}"))
        print_plain(f"or {ACCEPTED_SOURCES}")
        print_plain(f"cnn and resnet take {', '.join(images.NAMES)}, or {images.ACCEPTED}")
        return
    if what not in LISTS:
        raise ConfigError(f'cannot list "{what}"{suggest_name(what, [*LISTS, "data"])}')
    for name, arguments, about in LISTS[what].describe():
        console.print(Text.assemble((name, "bold"), f"({arguments})"), soft_wrap=True)
        console.print(f"    {about}", highlight=False, soft_wrap=True)
    for name, spec in LISTS[what].presets.items():
        console.print(Text.assemble((name, "bold"), f" is a preset of {spec}"), soft_wrap=True)


# In the order in which --help lists them.
mount(app)
app.add_typer(keyring, name="keys")
for command in (network.serve, network.join, launch, network.relay, network.peer, status):
    app.command()(command)
app.command()(doctor)
app.command(hidden=True)(count_gpus)
app.command()(advise)
app.command()(calibrate)
app.command()(scale)
app.command()(demo)
app.command()(new)
app.add_typer(deploy, name="deploy")


def main() -> None:
    """Run the application, and turn each ``OffbeatError`` into a message and an exit code."""
    # If a standard stream is closed, the next file to be opened would take its descriptor.
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)
    system.escape_unencodable_output()
    limit_threads()
    logging.basicConfig(
        level="WARNING",
        format="%(message)s",
        handlers=[RichHandler(console=console, show_path=False)],
    )
    # "--ddp -m package.train" is torchrun's spelling of "--ddp package.train".
    for index, pair in enumerate(pairwise(takewhile("--".__ne__, sys.argv))):
        if pair in (("--ddp", "-m"), ("--ddp", "--module")):
            del sys.argv[index + 1]
    try:
        app()
    except OffbeatError as error:
        Console(stderr=True, soft_wrap=True, emoji=False).print(
            f"offbeat: {error}", highlight=False, markup=False
        )
        sys.exit(error.exit_code)
    except MemoryError as error:  # NumPy's message has the size
        Console(stderr=True, soft_wrap=True, emoji=False).print(
            f"offbeat: not enough memory: {error}", highlight=False, markup=False
        )
        sys.exit(OffbeatError.exit_code)


if __name__ == "__main__":
    main()
