"""Race DistributedDataParallel (DDP) and its hooks against offbeat, with a model of real size.

It reports seconds per step, and says nothing about the loss: ``time_to_loss.py`` measures that.
Four real ranks hold 25M parameters in 24 layers. Each layer sleeps in place of a GPU, forwards and
backwards, so that an all-reduce can overlap the backward pass. A step computes for 1.5 s. Cases:

    equal                 the bytes of one all-reduce take half a step, at 1.6 Gbit/s
    equal, micro-batches  the same, and a step has four micro-batches
    straggler             four micro-batches, and one rank is four times slower
    slow links            the bytes take four steps, at 200 Mbit/s
    both                  the straggler and the slow links
    two sites             equal, but the two pairs of ranks share one link of 200 Mbit/s

It needs an idle Linux machine with `unshare`, `ip` and `tc`.
"""

import json
import math
import os
import sys
import time
from pathlib import Path

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

import torch
from common import arguments, finish, where
from race_cluster import enter_cluster
from race_settings import DDP, POWER_SGD, SLOWDOWN
from real_size_report import Record, Table, print_tables, tabulate_records
from real_size_settings import CASES, CONTENDERS, FLOAT16, PARAMETERS, RANKS, STEP_S, Run
from real_size_training import Timing, time_run

import offbeat

BALANCED = "allreduce, balance"
DILOCO = "async-diloco, int4"
TWO_BITS = "allreduce, rotated2"
MOTEF, ONE_BIT = "motef-auto", "motef-pairs"
ASGRAD, NESTEROV = "asgrad, int4, balance", "delayed-nesterov-auto, int4"
LAUNCHED_INT4 = ["launch, int4", "launch, allreduce, int4"]
QUICK_FIELDS = {  # the contenders that run after DDP
    "equal": ["allreduce", "async-allreduce", "launch", MOTEF, f"launch, {MOTEF}", ONE_BIT],
    "equal, micro-batches": [BALANCED],
    "straggler": [BALANCED, f"{MOTEF}, balance", ASGRAD],
    "slow links": [
        POWER_SGD,
        "allreduce, int4",
        TWO_BITS,
        "async-allreduce, int4",
        *LAUNCHED_INT4,
        ONE_BIT,
        f"launch, {ONE_BIT}",
    ],
    "very slow links": [POWER_SGD, "allreduce, int4", TWO_BITS],
    "both": ["allreduce, int4, balance", NESTEROV],
    "two sites": ["motef-auto, rotated1"],
}
FURTHER_FIELDS = {  # those that a full race adds
    "equal": [
        FLOAT16,
        POWER_SGD,
        "allreduce, int4",
        TWO_BITS,
        "async-allreduce, int4",
        DILOCO,
        "dsgd",
        "motef-auto, rotated1, one peer",
    ],
    "equal, micro-batches": ["async-allreduce, balance", "launch"],
    "straggler": [
        POWER_SGD,
        "allreduce",
        "async-allreduce",
        "async-allreduce, balance",
        DILOCO,
        "dsgd",
        "launch",
        "launch, asgrad, int4, balance",
    ],
    "slow links": [
        FLOAT16,
        DILOCO,
        "dsgd",
        MOTEF,
        "asgrad, int4",
        "launch, asgrad, int4",
        "asgrad, rotated2",
        "launch, asgrad, rotated2",
        "launch, int4, overlap",
        "launch, motef-auto, rotated1",
        "launch, motef-auto, rotated1, one peer",
    ],
    "very slow links": ["launch, allreduce, int4", f"launch, {TWO_BITS}"],
    "both": [POWER_SGD, "async-allreduce, int4", "async-allreduce, int4, balance", DILOCO],
    "two sites": [POWER_SGD, "allreduce, int4", MOTEF],
}
README_FIELDS = {  # those of the docs' table of offbeat launch
    "equal": [
        "launch, allreduce, int4",
        "launch, asgrad, int4",
        f"launch, {NESTEROV}",
        f"launch, {MOTEF}",
    ],
    "straggler": [
        "launch, allreduce, int4, balance",
        f"launch, {ASGRAD}",
        f"launch, {NESTEROV}",
        f"launch, {MOTEF}, balance",
    ],
    "slow links": [
        POWER_SGD,
        "launch, allreduce, int4",
        "launch, asgrad, int4",
        f"launch, {NESTEROV}",
        f"launch, {ONE_BIT}",
    ],
}
AIMS = {  # in times DDP's speed
    ("equal", "allreduce"): 0.98,
    ("equal, micro-batches", BALANCED): 0.98,
    ("equal", "async-allreduce"): 0.95,
    ("equal", "launch"): 0.75,
    ("straggler", BALANCED): 2.3,
    ("slow links", "allreduce, int4"): 3.3,
    ("slow links", "async-allreduce, int4"): 3.3,
    ("slow links", "launch, int4"): 3.0,
    ("slow links", "launch, allreduce, int4"): 3.0,
    ("equal", MOTEF): 1.0,
    ("equal", ONE_BIT): 1.0,
    ("equal", f"launch, {MOTEF}"): 0.9,
    ("slow links", ONE_BIT): 4.0,
    ("slow links", f"launch, {ONE_BIT}"): 4.0,
    ("straggler", f"{MOTEF}, balance"): 2.6,
    ("straggler", ASGRAD): 2.0,
    ("both", NESTEROV): 4.0,
}
TIMED_STEPS = 5


def plan_run(name: str, case: str, steps: int, parameters: int, step_s: float) -> Run:
    """Return a run that times about ``steps``, or half as many where they are long and steady."""
    contender = CONTENDERS[name]
    if not contender.depends_on_time and (CASES[case].stragglers or CASES[case].transfer_steps > 1):
        steps = max(steps // 2, 1)
    if name.endswith(NESTEROV):  # its ranks wait once per job, so the span needs several
        steps = max(steps, 2 * contender.local_steps)
    elif contender.method.startswith("asgrad"):  # its queues come and go
        steps *= 2
    whole_rounds = contender.local_steps * math.ceil(steps / contender.local_steps)
    return Run(name, case, whole_rounds, parameters, step_s)


def describe_run(run: Run, timing: Timing, ddp: Timing) -> Record:
    """Return a line of the results file, which has all that is needed to predict the run."""
    case = CASES[run.case]
    contender = CONTENDERS[run.contender]
    return {
        "case": run.case,
        "contender": run.contender,
        "speed": ddp.step_s / timing.step_s,
        **timing._asdict(),
        "ddp_step_s": ddp.step_s,
        "timed_steps": run.steps,
        "ranks": RANKS,
        "parameters": run.parameters,
        "compute_s": run.step_s,
        "optimizer": run.optimizer,
        "micro_batches": case.micro_batches,
        "bytes_per_s": run.bandwidth,
        "stragglers": case.stragglers,
        "slowdown": SLOWDOWN if case.stragglers else 1,
        "hook": contender.hook,
        "method": contender.method,
        "topology": run.topology,
        "site_share": case.site_share,
        "options": contender.options,
        "is_launched": contender.is_launched,
    }


def race_case(runs: list[Run], path: Path) -> None:
    """Make the runs, of which the first is DDP's, and append each one to the results file."""
    timings = []
    for run in runs:
        start_s = time.monotonic()
        timings.append(time_run(run))
        record = describe_run(run, timings[-1], ddp=timings[0])
        record |= {"wall_s": time.monotonic() - start_s, "machine": where()}
        with path.open("a") as file:
            print(json.dumps(record), file=file)
        progress = "{case} | {contender} | {step_s:.2f} s ({speed:.2f}) | shares {shares}"
        print(progress.format(**record), f"| {record['wall_s']:.0f} s in all", file=sys.stderr)


def judge_aims(table: Table) -> dict[str, bool]:
    """Return whether each aim is met, of those that were measured."""
    return {
        f"{case}: {name} at {aim} times DDP's speed": table[case][name].speed >= aim
        for (case, name), aim in AIMS.items()
        if name in table.get(case, {})
    }


def main() -> None:
    args = arguments(
        __doc__,
        quick_help="fewer contenders in each case",
        cases={"nargs": "*", "choices": list(CASES), "metavar": "CASE", "help": "none: report"},
        contenders={
            "nargs": "+",
            "choices": list(CONTENDERS),
            "metavar": "CONTENDER",
            "help": "run these after DDP: " + "; ".join(CONTENDERS).replace("%", "%%"),
        },
        readme={"action": "store_true", "help": "run the rows of the docs' first table"},
        parameters={"type": float, "default": PARAMETERS, "help": "the links scale with it"},
        seconds={"type": float, "default": STEP_S, "help": "of computing per step"},
        optimizer={"choices": ["SGD", "AdamW"], "default": "SGD", "help": "of all contenders"},
        steps={"type": int, "default": TIMED_STEPS, "help": "how many are timed"},
        results={
            "type": Path,
            "default": Path("real_size.jsonl"),
            "help": "every run is added to it, and reported; delete it after changing the code",
        },
    )
    if min(args.parameters, args.seconds) <= 0 or args.steps < 3:
        raise SystemExit("--parameters and --seconds must be positive, and --steps at least 3.")
    cases = list(README_FIELDS if args.readme else CASES) if args.cases is None else args.cases
    sizes = args.steps, round(args.parameters), args.seconds
    if cases:
        enter_cluster(RANKS)
        print(f"{where()}, torch {torch.__version__}, {offbeat.__path__[0]}", flush=True)
    for case in cases:
        names = args.contenders or QUICK_FIELDS[case] + ([] if args.quick else FURTHER_FIELDS[case])
        names = README_FIELDS[case] if args.readme else names
        runs = [plan_run(name, case, *sizes) for name in dict.fromkeys([DDP, *names])]
        race_case([run._replace(optimizer=args.optimizer) for run in runs], args.results)

    lines = args.results.read_text().splitlines() if args.results.exists() else []
    size = plan_run(DDP, "equal", *sizes).parameters, args.seconds
    records = [
        one for one in map(json.loads, lines) if one.get("optimizer", "SGD") == args.optimizer
    ]
    table = tabulate_records(
        [one for one in records if (one["parameters"], one["compute_s"]) == size]
    )
    if not table:
        raise SystemExit(
            f"{args.results} has no runs with this --parameters, --seconds and --optimizer."
        )
    print_tables(table)
    figures = {
        case: {name: entry._asdict() for name, entry in entries.items()}
        for case, entries in table.items()
    }
    finish(figures, judge_aims(table))


if __name__ == "__main__":
    main()
