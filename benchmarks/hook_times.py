"""Compare the emulated times of DDP and its hooks with PyTorch's own, on really limited links.

The layers sleep in place of computing, but the hooks' work is real. The emulation knows the model,
the nominal step, the link's payload rate, and the rates that `offbeat calibrate` measures on this
machine. Nothing is fitted. It needs iproute2, and takes about three minutes.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

import torch
import torch.distributed as dist
from common import SAVE, ResultsTable, arguments, finish, where
from race_cluster import enter_cluster, run_commands, run_ranks, shape_links
from race_training import OrderedPowerSGD
from real_size_settings import LAYERS
from real_size_training import SleepingModel
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook

import offbeat
from offbeat.core import clock
from offbeat.runtime.calibration.rates import measure_rates

MAX_ERROR = 0.15
PAYLOAD_SHARE = 0.96  # of Ethernet's rate
WARM_STEPS, TIMED_STEPS = 3, 4  # PowerSGD begins with the third step
BURST_S = 0.002  # for which an idle link may pass data at once
PLAIN, BF16, POWER_SGD = "ddp", "ddp(hook=bf16)", "ddp(hook=powersgd, rank=4)"
ALL = PLAIN, BF16, POWER_SGD


class Case(NamedTuple):
    """A cluster, and a model of square layers whose forward and backward pass take ``pass_s``."""

    ranks: int
    width: int
    pass_s: float
    megabits: float  # per second
    methods: tuple[str, ...]


CASES = [
    Case(4, 256, 0.2, 100, ALL),
    Case(4, 256, 0.2, 4, (POWER_SGD,)),  # so slow that even PowerSGD mostly waits
    Case(4, 512, 1.0, 200, ALL),
    Case(2, 1024, 1.0, 1000, ALL),
]


def time_real_step(case: Case, method: str) -> float | None:
    """Train as one rank of torch's DDP. The first returns the seconds of a step."""
    model = torch.nn.parallel.DistributedDataParallel(SleepingModel(case.width))
    if method == BF16:
        # Without NCCL, DDP refuses a hook of that name, although gloo can add bfloat16.
        model.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
    elif method == POWER_SGD:
        model.register_comm_hook(OrderedPowerSGD(), OrderedPowerSGD.reduce_bucket)

    def take_steps(steps: int, pass_s: float) -> None:
        for _ in range(steps):
            model.zero_grad()
            model(pass_s).backward()

    take_steps(WARM_STEPS, pass_s=0.0)
    if dist.get_rank() == 0:
        rate = case.megabits * 1e6 / 8
        shape_links(case.ranks, rate, max(round(BURST_S * rate), 3200))
    dist.barrier()
    take_steps(1, case.pass_s)  # TCP adapts to the link
    began_s = time.monotonic()
    take_steps(TIMED_STEPS, case.pass_s)
    return None if dist.get_rank() else (time.monotonic() - began_s) / TIMED_STEPS


def train_emulated(width: int, methods: list[str]) -> None:
    """Be the script of ``offbeat launch``, and write each method's seconds of a step."""
    dist.init_process_group("gloo")
    seconds = []
    for method in methods:
        model = SleepingModel(width)
        sgd = torch.optim.SGD(model.parameters())
        optimizer = offbeat.DistributedOptimizer(model, sgd, method)
        ends_s = []
        for _ in range(optimizer.run_step, WARM_STEPS + TIMED_STEPS):
            for _ in optimizer.batches(lambda: ()):
                optimizer.zero_grad()
                model(0.0).backward()
                optimizer.step()
            ends_s.append(clock.read_s())
        optimizer.close()
        seconds.append((ends_s[-1] - ends_s[WARM_STEPS - 1]) / TIMED_STEPS)
    if offbeat.get_rank() == 0:
        Path("seconds.json").write_text(json.dumps(seconds))


def time_emulated_steps(case: Case, host_pass: float) -> list[float]:
    """Return the emulated seconds of a step with each of the case's methods."""
    link = f"bandwidth={PAYLOAD_SHARE * case.megabits}Mbit/s rates={{host_pass={host_pass}}}"
    command = [sys.executable, "-m", "offbeat", "launch", "--out", "run"]
    command += ["--fleet", f"{case.ranks} {case.pass_s} {link}"]
    command += ["--script", str(Path(__file__).absolute()), "--", str(case.width), *case.methods]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        return json.loads(Path(folder, "seconds.json").read_text())


def main() -> None:
    args = arguments(__doc__, quick_help="only the first case", save=SAVE)
    enter_cluster(max(case.ranks for case in CASES))
    run_commands(["ip link set lo up"])
    host_pass = measure_rates(2)["host_pass"]
    print(f"{where()}, host_pass = {host_pass:.3g}")
    headings = "Workers", "Parameters", "Pass, s", "Mbit/s", "Method", "Real, s", "Emulated, s"
    table, errors = ResultsTable(*headings, "Error"), {}
    for case in CASES[: 1 if args.quick else None]:
        real = [
            run_ranks(partial(time_real_step, case, method), case.ranks, None)
            for method in case.methods
        ]
        emulated = time_emulated_steps(case, host_pass)
        size = f"{LAYERS * case.width**2 / 1e6:.1f}M"
        for method, real_s, emulated_s in zip(case.methods, real, emulated, strict=True):
            error = errors[f"{method} at {case.megabits} Mbit/s"] = emulated_s / real_s - 1
            times = f"{real_s:.2f}", f"{emulated_s:.2f}", f"{error:+.0%}"
            table.add_row(case.ranks, size, case.pass_s, case.megabits, f"`{method}`", *times)
    if args.save:
        table.save()
    finish(errors, {name: abs(error) <= MAX_ERROR for name, error in errors.items()})


if __name__ == "__main__":
    if "OFFBEAT_LAUNCH" in os.environ:
        train_emulated(int(sys.argv[1]), sys.argv[2:])
    else:
        main()
