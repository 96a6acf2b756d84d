"""``offbeat demo``: what the project is for, in about two minutes and without downloads."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from importlib.util import find_spec
from logging import LogRecord
from pathlib import Path
from shlex import quote
from typing import Annotated, Any, NamedTuple

import typer

from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.core.install import describe_install_command
from offbeat.core.logs import log
from offbeat.runtime.api import api
from offbeat.runtime.cli.demo_results import report_results
from offbeat.runtime.cli.runs import (
    INTERRUPTED,
    RUNS,
    console,
    prepare_comparison,
    print_plain,
    replace_run,
)
from offbeat.runtime.experiment.loading import from_table


class Part(NamedTuple):
    """One comparison of the demo: its folder, its heading, its setting, and what to look for."""

    name: str
    title: str
    setting: str
    lesson: str
    target: float  # the loss to which its runs are timed
    experiment: dict[str, Any]
    runs: tuple[dict[str, Any], ...] = ({},)  # what each of its runs adds to the experiment


DIGITS = {"name": "logistic", "data": "digits", "batch": 16, "l2": 0.001, "holdout": 0.2}
SHUFFLING = {"seed": 1, "task": DIGITS | {"partition": "sorted"}}
ADAMW = {"seed": 1, "task": "mlp:digits", "optimizer": "AdamW(lr=0.01)"}
TO_TARGET = {"stop": {"loss": 0.1, "seconds": 5000}, "evaluate": {"steps": 1}}

PARTS = (
    Part(
        "asgrad",
        "AsGrad, when stragglers have data of their own",
        "Eight workers with different classes take 1 s per gradient, and two of them 4 s.",
        "allreduce trains as DistributedDataParallel does, and waits for the stragglers. Plain "
        "asynchronous SGD (pure) does not wait, but neglects their classes. asgrad gives "
        "all workers equally many jobs, with fewer micro-batches in those of the stragglers. With "
        "that balance, allreduce is as fast.",
        0.4,
        SHUFFLING | {"fleet": "8 1s stragglers=2x4 fixed_cost=0", "stop": {"seconds": 800}},
        (
            {"algorithm": ["allreduce(lr=0.8)", "pure(lr=0.1)"]},
            {
                "algorithm": ["allreduce(lr=0.8)", "asgrad(lr=0.8)"],
                "balance": "micro-batches",
            },
        ),
    ),
    Part(
        "delayed-nesterov",
        "Delayed Nesterov, with stragglers and slow links",
        "Eight workers take 1 s per AdamW step, two of them 4 s, and an all-reduce takes 4 s.",
        "delayed-nesterov-auto sends once in eight local steps, of which the stragglers take only "
        "two. It has the optimiser and the learning rate of allreduce.",
        0.1,
        ADAMW
        | TO_TARGET
        | {
            "algorithm": ["allreduce", "delayed-nesterov-auto"],
            "fleet": {"workers": 8, "stragglers": "2x4", "bandwidth": 8400},
        },
    ),
    Part(
        "motef",
        "MoTEF on a ring and on a changing graph",
        "Eight nodes with two classes each take 1 s per AdamW step, and an all-reduce takes 8 s.",
        "motef-auto sends four bits per entry, and only to a node's neighbours: two on the ring, "
        "and one on the changing graph. It needs more steps than allreduce. With int4 for both, it "
        "needs less time only on the changing graph.",
        0.2,
        ADAMW
        | {
            "task": "mlp(digits, partition=classes(2))",
            "fleet": {"workers": 8, "bandwidth": 4200},
            "stop": {"loss": 0.2, "seconds": 5000},
            "evaluate": {"steps": 2},
        },
        (
            {"algorithm": ["allreduce", "allreduce(compressor=int4)"]},
            {"algorithm": "motef-auto", "topology": ["ring", "one-peer-exponential"]},
        ),
    ),
    Part(
        "async-allreduce",
        "An all-reduce that does not wait",
        "Eight nodes take 1 s per step, two of them 4 s, and an all-reduce takes another 4 s.",
        "async-allreduce does not wait for the stragglers, and int4 shortens its transfers. "
        "All have the same learning rate.",
        0.1,
        ADAMW
        | TO_TARGET
        | {
            "algorithm": [
                "allreduce",
                "async-allreduce",
                "allreduce(compressor=int4)",
                "async-allreduce(compressor=int4)",
            ],
            "fleet": {"workers": 8, "stragglers": "2x4", "bandwidth": 8400},
        },
    ),
    Part(
        "async-diloco",
        "Very slow links",
        "Eight nodes take 1 s per step, and an uncompressed all-reduce takes 50 s.",
        "Even with int4, an exchange in every step takes most of the time. async-diloco exchanges "
        "once in eight steps, and goes on meanwhile. It needs more samples, but less time.",
        0.1,
        ADAMW
        | TO_TARGET
        | {
            "algorithm": ["async-allreduce(compressor=int4)", "async-diloco(compressor=int4)"],
            "work": "local-steps(steps=8)",
            "fleet": {"workers": 8, "bandwidth": 675},
        },
    ),
    Part(
        "failure",
        "A machine dies and returns",
        "One of eight nodes fails after 10 s, and is back 25 s later.",
        "allreduce stands still meanwhile. With async-allreduce the others go on, and the node "
        "rejoins with their model.",
        0.1,
        ADAMW
        | {
            "algorithm": ["allreduce", "async-allreduce"],
            "fleet": {"workers": 8, "outages": [{"worker": 7, "from_s": 10.5, "to_s": 35.5}]},
            "stop": {"seconds": 110},
            "evaluate": {"steps": 1},
        },
    ),
)

ON_RAY = Part(
    "ray",
    "AsGrad shuffling again, on real Ray actors",
    "Four actor processes take 1, 2, 3 and 16 s per gradient, run at 100 times that speed.",
    'The method\'s code is the same; only engine = "ray" changed. Real time never repeats exactly, '
    "but offbeat replay reproduces the model from the recorded arrivals.",
    1.0,
    SHUFFLING
    | {
        "algorithm": "asgrad(lr=2)",
        "engine": "ray",
        "pace": 0.01,
        "fleet": {"workers": 4, "speeds": "1..4", "stragglers": "1x4"},
        "stop": {"steps": 150},
    },
)


def demo(
    out: Annotated[
        Path, typer.Option(help="The folder for its runs; an earlier demo there is replaced.")
    ] = RUNS / "demo",
    ray: Annotated[
        bool, typer.Option("--ray/--no-ray", help="Run on Ray actors, if Ray is installed.")
    ] = True,
    all_parts: Annotated[
        bool, typer.Option("--all", help="Also run seven comparisons of further cases and methods.")
    ] = False,
) -> None:
    """Race the methods with stragglers, slow links and a failure, in about two minutes."""
    try:
        system.require_posix("Running a training script")
    except ConfigError as error:
        print_plain(f"{error} The demo's simulated parts follow.")
        _run_parts(PARTS, out, first_number=1)
        print_plain(f"\nAn interactive report: offbeat report {quote(str(out / PARTS[0].name))}")
        return
    from offbeat.runtime.cli import demo_script  # its imports are slow, and need POSIX

    on_ray = ray and find_spec("ray") is not None
    if ray and not on_ray:
        print_plain(
            f"Ray is not installed. To run on Ray actors: {describe_install_command('ray')}"
        )
    folder = out / "starter"
    console.print(("1. " if all_parts else "") + demo_script.TITLE, style="bold", highlight=False)
    demo_script.race_script(folder, on_ray)
    if all_parts:
        _run_parts([*PARTS, ON_RAY] if on_ray else PARTS, out, first_number=2)
    console.print(
        "\nConclusion" + (" of part 1" if all_parts else ""), style="bold", highlight=False
    )
    demo_script.conclude_race(folder)
    print_plain("To get the DDP script, and a study of it with three seeds: offbeat new ddp")
    print_plain(f"report: {folder / demo_script.REPORT}")


def _run_parts(parts: Sequence[Part], out: Path, first_number: int) -> None:
    for number, part in enumerate(parts, start=first_number):
        console.print(f"\n{number}. {part.title}", style="bold", highlight=False)
        console.print(part.setting, highlight=False)
        run_part(part, out / part.name)
        console.print(part.lesson, highlight=False)


def run_part(part: Part, folder: Path) -> None:
    """Run one comparison into ``folder``, and print its table."""
    experiments = [one for run in part.runs for one in from_table(part.experiment | run)]
    for index, one in enumerate(experiments):
        if one.fleet.outages and one.has_gradient_rounds:  # allreduce can only wait for the node
            experiments[index] = replace(one, fleet=replace(one.fleet, on_outage="lose"))
    notes = [note for one in experiments for note in one.notes]
    with replace_run(folder), _print_notes_once(notes):
        results = {}
        for label, run_folder in prepare_comparison(experiments, folder).items():
            results[label] = api.resume(run_folder)
            if results[label].reason == "interrupted":
                raise typer.Exit(INTERRUPTED)
        report_results(results, part.target, folder / "picture.png")


@contextmanager
def _print_notes_once(notes: list[str]) -> Iterator[None]:
    """Print what the presets have derived, in place of the same warning from each run."""

    def is_new(record: LogRecord) -> bool:
        return record.getMessage() not in notes

    for note in dict.fromkeys(notes):
        console.print(note, style="dim", highlight=False, markup=False)
    log.addFilter(is_new)
    try:
        yield
    finally:
        log.removeFilter(is_new)
