"""Race DistributedDataParallel (DDP) against offbeat on this machine's GPUs, and print one table.

Each GPU is a rank, and a single GPU is shared by two. They train a byte-level transformer of 122M
parameters with AdamW. The process group is NCCL. A step has four micro-batches per rank. In the
case "straggler", the last rank computes each micro-batch four times. One contender is DDP's own
code with `offbeat.patch_ddp` and two bits per entry. `make gpu` runs this after the device tests.

Each contender gets new processes, so one that fails or hangs costs only its own row. For several
machines, start this script with your own torchrun command; all contenders then share its processes.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from common import arguments, print_table, where
from gpu_race_training import CASES, MICRO_BATCHES, UNCHANGED, Record, Settings, time_contender
from gpu_ranks import select_gpu, start_ranks
from race_settings import DDP, POWER_SGD, SLOWDOWN
from real_size_settings import CONTENDERS, FLOAT16

import offbeat
from offbeat.workers.tasks.lm import SHAPES

FIELD = [
    FLOAT16,
    "allreduce",
    "allreduce, balance",
    "allreduce, int4",
    "allreduce, int4, balance",
    "allreduce, rotated2",
    "async-allreduce",
    "async-allreduce, balance",
    "async-allreduce, int4",
    "async-allreduce, int4, balance",
    "async-diloco, int4",
    "asgrad, int4",
    "asgrad, int4, balance",
    "delayed-nesterov-auto, int4",
    "motef-auto",
    "motef-auto, balance",
    "motef-pairs",
    UNCHANGED,
]
CHOICES = [name for name, one in CONTENDERS.items() if not one.is_launched and name != POWER_SGD]
CHOICES.append(UNCHANGED)
QUICK_FIELD = [FLOAT16, "allreduce, int4, balance", "async-allreduce", UNCHANGED]


def read_command(*command: str) -> str:
    """Return the first line that a command prints, or "unknown"."""
    with suppress(OSError, subprocess.SubprocessError):
        folder = Path(__file__).parent
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=30)
        if not done.returncode:
            return done.stdout.partition("\n")[0]
    return "unknown"


def describe_platform(device: str) -> list[str]:
    """Return the lines above the table that give this machine's hardware and versions."""
    revision = read_command("git", "describe", "--always", "--dirty")
    versions = f"offbeat {offbeat.__version__} ({revision}), torch {torch.__version__}"
    if device == "cpu":
        return [f"Host: {where()}", f"Versions: {versions}"]
    gpus = [torch.cuda.get_device_properties(index) for index in range(torch.cuda.device_count())]
    names = [f"{gpu.name} ({gpu.total_memory / 2**30:.0f} GiB)" for gpu in gpus]
    hardware = ", ".join(f"{names.count(name)} x {name}" for name in dict.fromkeys(names))
    if len(gpus) > 1:
        has_access = torch.cuda.can_device_access_peer(0, 1)
        hardware += f", {'with' if has_access else 'without'} peer access"
    driver = read_command("nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader")
    runtime = f"ROCm {torch.version.hip}" if torch.version.hip else f"CUDA {torch.version.cuda}"
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    return [
        f"GPUs: {hardware}",
        f"Host: {where()}",
        f"Versions: {versions}, {runtime}, NCCL {nccl}, driver {driver}",
    ]


def list_cases(ranks: int) -> list[str]:
    return list(CASES) if ranks > 1 else ["equal"]


def print_report(records: list[Record], names: list[str], ranks: int, settings: Settings) -> None:
    """Print the table. A contender has failed in a case of which it has no record."""
    found = {(one["contender"], one["case"]): one for one in records}

    def format_cells(name: str, case: str) -> list[str]:
        if (own := found.get((name, case))) is None:
            return ["failed", "", ""]
        ddp = found.get((DDP, case))
        speed = f"{ddp['step_s'] / own['step_s']:.2f}" if ddp else ""
        return [f"{own['step_s']:.3f}", speed, f"{own['loss']:.3f}"]

    lines = describe_platform(settings.device)
    backend = "gloo" if settings.device == "cpu" else "NCCL"
    lines.append(
        f"Run: world size {ranks}, {backend}, {settings.steps} timed steps of {MICRO_BATCHES} "
        f"micro-batches of {settings.batch} x {settings.length} tokens per rank"
    )
    if records:
        lines.append("Model: {parameters:,} parameters, computed in {dtype}".format(**records[0]))
    if (
        settings.device == "cuda"
        and int(os.environ.get("LOCAL_WORLD_SIZE", ranks)) > torch.cuda.device_count()
    ):
        lines.append("The ranks take turns on a GPU and send over TCP, so no speed is a cluster's.")
    if ranks > 1:
        lines.append(f"Straggler: one rank is {SLOWDOWN} times slower")
    else:
        lines.append("With one rank nothing is sent, so the table shows only fixed costs.")
    print("", *(f"- {line}" for line in lines), sep="\n")
    cases = list_cases(ranks)
    titles = [title for case in cases for title in (f"{case}: s per step", "speed", "loss")]
    rows = [[name, *(one for case in cases for one in format_cells(name, case))] for name in names]
    print_table(["Method", *titles], rows)


def race_on_rank(names: list[str], settings: Settings, results: Path | None) -> None:
    """Run the contenders as one of torchrun's ranks. The first reports, or adds to ``results``."""
    device = torch.device("cpu")
    if settings.device == "cuda":
        device = select_gpu()
    dist.init_process_group("gloo" if settings.device == "cpu" else "nccl")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    records = []
    try:
        for name in names:
            for case in list_cases(ranks):
                records.append(time_contender(name, case, settings, device))
                if rank == 0:
                    print(f"{name} | {case} | {records[-1]['step_s']:.3f} s", file=sys.stderr)
                if rank == 0 and results:
                    with results.open("a") as file:
                        print(json.dumps(records[-1]), file=file)
    finally:
        if rank == 0 and not results:
            print_report(records, names, ranks, settings)
    dist.destroy_process_group()


def start_contender(
    name: str, ranks: int, settings: Settings, results: Path, limit_s: float
) -> None:
    """Run one contender under torchrun, and end it after ``limit_s``."""
    options = [f"--{key}={value}" for key, value in settings._asdict().items()]
    options += ["--contenders", name, f"--results={results}"]
    with start_ranks(ranks, __file__, *options) as process:
        try:
            process.wait(limit_s)
        except subprocess.TimeoutExpired:
            print(f"{name} has not ended within --timeout {limit_s:g}.", file=sys.stderr)
        finally:
            process.terminate()  # torchrun ends its ranks


def count_ranks(args: argparse.Namespace) -> int:
    if args.device == "cpu":
        return args.ranks or 2
    gpus = torch.cuda.device_count()
    if not gpus:
        raise SystemExit("torch sees no GPU. To try the script, pass --device cpu --size 0.1M.")
    return args.ranks or max(gpus, 2)


def main() -> None:
    defaults: dict[str, Any] = Settings._field_defaults
    args = arguments(
        __doc__,
        quick_help="four contenders after DDP",
        contenders={
            "nargs": "+",
            "choices": CHOICES,
            "metavar": "CONTENDER",
            "help": "run these after DDP: " + "; ".join(CHOICES).replace("%", "%%"),
        },
        device={"choices": ["cuda", "cpu"], "default": defaults["device"]},
        ranks={"type": int, "help": "by default one for each GPU, and at least two"},
        size={"choices": list(SHAPES), "default": defaults["size"], "help": "of the model"},
        batch={"type": int, "default": defaults["batch"], "help": "windows in a micro-batch"},
        length={"type": int, "default": defaults["length"], "help": "tokens in a window"},
        steps={"type": int, "default": defaults["steps"], "help": "how many are timed"},
        timeout={"type": float, "default": 900.0, "help": "seconds for each contender"},
        results={"type": Path, "help": argparse.SUPPRESS},
    )
    if min(args.batch, args.length, args.timeout) <= 0 or (args.ranks or 0) < 0 or args.steps < 8:
        raise SystemExit(
            "--batch, --length, --ranks and --timeout must be positive, and --steps at least 8."
        )
    settings = Settings(*(getattr(args, field) for field in Settings._fields))
    chosen = args.contenders or (QUICK_FIELD if args.quick else FIELD)
    names = list(dict.fromkeys([DDP, *chosen]))
    names.sort(key=lambda name: name == UNCHANGED)  # last, since a process keeps its patch
    if dist.is_torchelastic_launched():
        race_on_rank(chosen if args.results else names, settings, args.results)
        return
    ranks = count_ranks(args)
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "results.jsonl")
        results.touch()
        for name in names:
            start_contender(name, ranks, settings, results, args.timeout)
        records = [json.loads(line) for line in results.read_text().splitlines()]
    print_report(records, names, ranks, settings)
    if len(records) < len(names) * len(list_cases(ranks)):
        raise SystemExit("Some runs have failed. Their errors are above the table.")


if __name__ == "__main__":
    main()
