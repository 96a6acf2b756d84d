"""Time the kernels that each method adds to a step of GPT-2 on a real GPU, fused and as array code.

Four ranks on NCCL step a model that has GPT-2's tensors and random gradients, with AdamW. The
profiler records the first rank's kernels, except those of NCCL and AdamW, and what a step without
any method has is subtracted. Ranks that share a GPU interrupt each other's kernels, so each kind of
kernel counts with its median time. The time to compile is that of two ranks' first and next run.
"""

import argparse
import json
import logging
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from common import SAVE, ResultsTable
from gpu_ranks import select_gpu, start_ranks
from torch.profiler import ProfilerActivity, profile

from offbeat import DistributedOptimizer
from offbeat.algorithms.compression import entry_scales
from offbeat.core.fused import FUSED_VARIABLE

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from step_counts import METHODS, Model, make_adamw, take_step

NAMES = [
    "allreduce(compressor=int4)",
    "allreduce(compressor=rotated2)",
    "asgrad(compressor=int4)",
    "motef-pairs",
    "motef-auto",
]
RANKS, COMPILING_RANKS = 4, 2
WARM_UP_STEPS, STEPS = 5, 8
FOREIGN_KERNELS = "nccl", "FusedAdam", "FusedOptimizer", "distribution_"
HEADINGS = (
    *("Method", "Kernels", "ms", "Further models"),
    *("Unfused: kernels", "ms", "Compiling: first run, s", "next run"),
)


def profile_steps(step: Callable[[], None], device: torch.device) -> dict[str, Any]:
    """Return the mean kernels and milliseconds of a ``step``, and the latter by kernel."""
    for _ in range(WARM_UP_STEPS):
        step()
    torch.cuda.synchronize(device)
    with profile(activities=[ProfilerActivity.CUDA]) as profiler:
        for _ in range(STEPS):
            step()
        torch.cuda.synchronize(device)
    with tempfile.NamedTemporaryFile(suffix=".json") as file:
        profiler.export_chrome_trace(file.name)
        events = json.loads(Path(file.name).read_text())["traceEvents"]
    times_us = defaultdict(list)
    for event in events:
        name, details = event.get("name", ""), event.get("args", {})
        is_own = event.get("cat") == "kernel" and not any(one in name for one in FOREIGN_KERNELS)
        if is_own or name.startswith("Memcpy DtoD"):
            times_us[name, str(details.get("grid")), details.get("bytes")].append(event["dur"])
    by_kernel: defaultdict[str, float] = defaultdict(float)
    for (name, *_), found in times_us.items():
        by_kernel[name] += median(found) * len(found) / STEPS / 1000
    kernels = sum(map(len, times_us.values())) / STEPS
    return {"kernels": kernels, "ms": sum(by_kernel.values()), "by kernel": by_kernel}


def open_method(name: str, model: Model, is_fused: bool) -> DistributedOptimizer:
    os.environ[FUSED_VARIABLE] = "" if is_fused else "0"
    return DistributedOptimizer(model, make_adamw(model), name, **METHODS[name][0])


def measure_method(name: str, model: Model, is_fused: bool, device: torch.device) -> dict[str, Any]:
    model_bytes = sum(parameter.nbytes for parameter in model.parameters())
    with open_method(name, model, is_fused) as optimizer:

        def step() -> None:
            # AsGrad looks ahead only in ``batches``.
            for _ in optimizer.batches(lambda: 0) if name.startswith("asgrad") else [0]:
                take_step(model, optimizer)

        torch.cuda.reset_peak_memory_stats(device)
        found = profile_steps(step, device)
        return found | {"memory": torch.cuda.max_memory_allocated(device) / model_bytes - 4}


def time_compiling(name: str, model: Model) -> float:
    """Return how much longer the method takes to open if it is fused."""
    times_s = []
    for is_fused in False, False, True:  # the first also connects
        began_s = time.monotonic()
        with open_method(name, model, is_fused):
            times_s.append(time.monotonic() - began_s)
    return times_s[2] - times_s[1]


def run_rank(task: str, names: list[str], results: Path) -> None:
    device = select_gpu()
    dist.init_process_group("nccl")
    logging.getLogger("offbeat").setLevel(logging.WARNING)
    found: Any
    if task == "compile":
        found = time_compiling(names[0], Model(16, device))
    else:
        entry_scales.EAGER_ROUNDS = 1  # leaves out the first rounds, which all update the scales
        model = Model(1, device)
        torch.cuda.manual_seed(dist.get_rank())
        found = {"plain": profile_steps(partial(take_step, model, make_adamw(model)), device)}
        for name in names:
            found[name] = [measure_method(name, model, fused, device) for fused in (True, False)]
    if not dist.get_rank():
        results.write_text(json.dumps(found))
    dist.destroy_process_group()


def run_task(task: str, names: list[str], ranks: int, **variables: str) -> Any:
    with tempfile.TemporaryDirectory() as folder:
        results = Path(folder, "results.json")
        arguments = f"--task={task}", f"--results={results}", "--methods", *names
        if start_ranks(ranks, __file__, *arguments, variables=variables).wait():
            raise SystemExit(f"The ranks of {', '.join(names)} have failed; see above.")
        return json.loads(results.read_text())


def time_two_runs(name: str) -> list[float]:
    with tempfile.TemporaryDirectory() as cache:
        caches = {"TORCHINDUCTOR_CACHE_DIR": cache, "TRITON_CACHE_DIR": f"{cache}/triton"}
        return [run_task("compile", [name], COMPILING_RANKS, **caches) for _ in range(2)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--methods", nargs="+", choices=NAMES, default=NAMES, metavar="METHOD")
    parser.add_argument("--kernels", action="store_true", help="also list the slowest kernels")
    parser.add_argument("--save", **SAVE)
    parser.add_argument("--task", help=argparse.SUPPRESS)
    parser.add_argument("--results", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.task:
        run_rank(args.task, args.methods, args.results)
        return
    if not torch.cuda.is_available():
        raise SystemExit("torch sees no GPU. benchmarks/step_cost.py counts a step without one.")
    with ThreadPoolExecutor(max((os.cpu_count() or 1) // (COMPILING_RANKS + 1), 1)) as pool:
        compiling_s = list(pool.map(time_two_runs, args.methods))
    found = run_task("steps", args.methods, RANKS)
    table, plain = ResultsTable(*HEADINGS), found["plain"]
    for name, times_s in zip(args.methods, compiling_s, strict=True):
        fused, unfused = (
            (f"{one['kernels'] - plain['kernels']:,.0f}", f"{one['ms'] - plain['ms']:.1f}")
            for one in found[name]
        )
        memory = f"{found[name][0]['memory']:.1f}"
        table.add_row(f"`{name}`", *fused, memory, *unfused, *(f"{one:.1f}" for one in times_s))
    for name in args.methods if args.kernels else ():
        slowest = sorted(found[name][0]["by kernel"].items(), key=lambda item: -item[1])[:12]
        print(f"\n{name}", *(f"{ms:6.2f} ms  {kernel[:90]}" for kernel, ms in slowest), sep="\n")
    if args.save:
        table.save(f"{torch.cuda.get_device_name()} with torch {torch.__version__}")


if __name__ == "__main__":
    main()
