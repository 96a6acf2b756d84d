"""``offbeat demo``: what the project is for, in about a minute and without downloads."""

from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from shlex import quote
from typing import Annotated, Any, NamedTuple

import typer

from offbeat.core.install import describe_install_command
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


DIGITS = {"name": "logistic", "data": "digits", "batch": 16, "l2": 0.001, "holdout": 0.2}
SHUFFLING = {
    "seed": 1,
    "task": DIGITS | {"partition": "sorted"},
    "algorithm": ["pure(lr=0.05)", "shuffled(lr=0.05)"],
}
ADAMW = {"seed": 1, "task": "mlp:digits", "optimizer": "AdamW(lr=0.01)"}
TO_TARGET = {"stop": {"loss": 0.1, "seconds": 5000}, "evaluate": {"steps": 1}}

PARTS = (
    Part(
        "async-allreduce",
        "Stragglers and slow links",
        "Eight nodes take 1 s per step, two of them 4 s, and an all-reduce takes another 4 s.",
        "allreduce trains as DistributedDataParallel does. async-allreduce does not wait for the "
        "stragglers, and int4 shortens its transfers. All three have the same learning rate.",
        0.1,
        ADAMW
        | TO_TARGET
        | {
            "algorithm": ["allreduce", "async-allreduce", "async-allreduce(compressor=int4)"],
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
    Part(
        "stragglers",
        "AsGrad shuffling, when a straggler has data of its own",
        "Ten workers with non-IID data take 1 to 9 s per gradient, and one straggler takes 100 s.",
        "Plain asynchronous SGD (pure) makes far more steps, but fast workers dominate its model. "
        "Shuffled job assignment weights all workers equally and reaches a lower loss.",
        0.5,
        SHUFFLING
        | {
            "fleet": {"workers": 10, "speeds": "1..10", "stragglers": "1x10"},
            "stop": {"seconds": 20_000},
        },
    ),
    Part(
        "local-sgd",
        "Asynchronous Local-SGD with delayed Nesterov momentum, beside DiLoCo",
        "Four devices train a small PyTorch language model, at 0.58 to 3.33 s per AdamW step.",
        "DiLoCo waits for the slowest device in every round. Delayed Nesterov gives slower devices "
        "fewer local steps, keeps all of them busy, and gets much further in the same time.",
        3.0,
        {
            "seed": 1,
            "task": "lm(length=32, batch=8, evaluated=64)",
            "algorithm": ["diloco", "delayed-nesterov(lr=0.4, dylu=true)"],
            "work": "local-steps(adamw(lr=0.003, weight_decay=0.1), steps=20, warmup=20)",
            "fleet": {"workers": 4, "speeds": [0.58, 0.75, 1.51, 3.33]},
            "stop": {"seconds": 270},
            "evaluate": {"seconds": 27},
        },
    ),
    Part(
        "gossip",
        "MoTEF on a ring and on a time-varying graph",
        "Sixteen nodes with two classes each train without a server, by gossip on slow links.",
        "MoTEF sends the largest tenth of two vectors. It ends at a lower loss than uncompressed "
        "D-SGD with a quarter of the traffic. The time-varying graph halves the traffic again.",
        0.45,
        {
            "seed": 1,
            "task": DIGITS | {"partition": "classes(2)"},
            "algorithm": ["dsgd(lr=0.1)", "motef(lr=0.1, gamma=0.2, compressor='topk(0.1)')"],
            "topology": ["ring", "one-peer-exponential"],
            "fleet": {"workers": 16, "bandwidth": 2000},
            "stop": {"steps": 1000},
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
        "algorithm": "shuffled(lr=0.5)",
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
        bool, typer.Option("--ray/--no-ray", help="Also run on Ray actors, if Ray is installed.")
    ] = True,
) -> None:
    """Race the methods with stragglers, slow links and a failure, in about a minute."""
    has_ray = find_spec("ray") is not None
    parts = [*PARTS, ON_RAY] if ray and has_ray else list(PARTS)
    for number, part in enumerate(parts, start=1):
        console.print(f"\n{number}. {part.title}", style="bold", highlight=False)
        console.print(part.setting, highlight=False)
        run_part(part, out / part.name)
        console.print(part.lesson, highlight=False)
    if ray and not has_ray:
        print_plain(f"\nTo see it on real Ray actors too: {describe_install_command('ray')}")
    print_plain(f"\nAn interactive report: offbeat report {quote(str(out / PARTS[0].name))}")
    print_plain("An experiment to start from: offbeat new experiment first")
    print_plain("The method for your cluster, from your model's size or from its file:")
    print_plain('  offbeat advise 125M "8 200ms stragglers=2x4 bandwidth=10Gbit/s"')


def run_part(part: Part, folder: Path) -> None:
    """Run one comparison into ``folder``, and print its table."""
    experiments = from_table(part.experiment)
    for index, one in enumerate(experiments):
        if one.fleet.outages and one.has_gradient_rounds:  # allreduce can only wait for the node
            experiments[index] = replace(one, fleet=replace(one.fleet, on_outage="lose"))
    with replace_run(folder):
        results = {}
        for label, run_folder in prepare_comparison(experiments, folder).items():
            results[label] = api.resume(run_folder)
            if results[label].reason == "interrupted":
                raise typer.Exit(INTERRUPTED)
        report_results(results, part.target, folder / "picture.png")
