"""``offbeat demo``: what the project is for, in about a minute and without downloads."""

from importlib.util import find_spec
from pathlib import Path
from shlex import quote
from typing import Annotated, Any, NamedTuple

import typer

from offbeat.core.install import describe_install_command
from offbeat.runtime.cli.runs import (
    RUNS,
    console,
    prepare_comparison,
    print_plain,
    replace_run,
    run_and_report,
)
from offbeat.runtime.experiment.loading import from_table


class Part(NamedTuple):
    """One comparison of the demo: its folder, its heading, its setting, and what to look for."""

    name: str
    title: str
    setting: str
    lesson: str
    experiment: dict[str, Any]


DIGITS = {"name": "logistic", "data": "digits", "batch": 16, "l2": 0.001, "holdout": 0.2}
SHUFFLING = {
    "seed": 1,
    "task": DIGITS | {"partition": "sorted"},
    "algorithm": ["pure(lr=0.05)", "shuffled(lr=0.05)"],
}

PARTS = (
    Part(
        "stragglers",
        "AsGrad shuffling under stragglers",
        "Ten workers with non-IID data take 1 to 9 s per gradient, and one straggler takes 100 s.",
        "Plain asynchronous SGD (pure) makes far more steps, but fast workers dominate its model. "
        "Shuffled job assignment weights all workers equally and reaches a lower loss.",
        SHUFFLING
        | {
            "fleet": {"workers": 10, "speeds": "1..10", "stragglers": "1x10"},
            "stop": {"seconds": 20_000},
        },
    ),
    Part(
        "balance",
        "All-reduce that does not wait for stragglers",
        "Eight nodes with two classes each take about 1 s per gradient, and two of them 4 s. "
        "A fifth of that time does not shrink with the batch.",
        "Plain all-reduce waits for the slowest node in every round. With balance, slow nodes take "
        "smaller batches and late ones send what they have. It makes over 2.5 times the steps.",
        {
            "seed": 1,
            "task": DIGITS | {"partition": "classes(2)", "batch": 32},
            "algorithm": "allreduce(lr=0.3)",
            "balance": ["", "batch + deadline"],
            "fleet": {
                "workers": 8,
                "speeds": "lognormal(0.5)",
                "stragglers": "2x4",
                "fixed_cost": 0.2,
            },
            "stop": {"seconds": 300},
        },
    ),
    Part(
        "async-diloco",
        "Asynchronous DiLoCo with stragglers and slow links",
        "Eight nodes take 1 s per step, two of them 4 s, and an all-reduce takes another 4 s.",
        "DiLoCo waits for the stragglers and then for the links. With async-diloco, each node "
        "takes the steps that fit into a round, and goes on while the updates travel.",
        {
            "seed": 1,
            "task": DIGITS,
            "algorithm": ["diloco(allreduce=ring, momentum=0.5)", "async-diloco"],
            "work": "local-steps(adamw(lr=0.03), steps=8)",
            "fleet": {"workers": 8, "stragglers": "2x4", "latency_s": 0.28},
            "stop": {"seconds": 200},
        },
    ),
    Part(
        "local-sgd",
        "Asynchronous Local-SGD with delayed Nesterov momentum, beside DiLoCo",
        "Four devices train a small PyTorch language model, at 0.58 to 3.33 s per AdamW step.",
        "DiLoCo waits for the slowest device in every round. Delayed Nesterov gives slower devices "
        "fewer local steps, keeps all of them busy, and gets much further in the same time.",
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
        "Sixteen nodes with two classes each train without a server, by gossip.",
        "MoTEF sends the largest tenth of two vectors. It ends at a lower loss than uncompressed "
        "D-SGD with a quarter of the traffic. The time-varying graph halves the traffic again.",
        {
            "seed": 1,
            "task": DIGITS | {"partition": "classes(2)"},
            "algorithm": ["dsgd(lr=0.1)", "motef(lr=0.1, gamma=0.2, compressor='topk(0.1)')"],
            "topology": ["ring", "one-peer-exponential"],
            "fleet": {"workers": 16},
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
    """Show the three core methods and balancing, with tables and pictures, in about a minute."""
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


def run_part(part: Part, folder: Path) -> None:
    """Run one comparison into ``folder``, and print its table."""
    experiments = from_table(part.experiment)
    with replace_run(folder):
        run_and_report(prepare_comparison(experiments, folder), folder)
