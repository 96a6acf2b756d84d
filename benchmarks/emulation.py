"""Compare ``offbeat launch --fleet`` with the same script on really limited links.

Four machines train 4M parameters, with four micro-batches of 200 ms per step. In the real run each
has a network namespace, the kernel limits its link, and its layers sleep in place of a GPU. In the
emulated run the layers do not sleep. That runs once more beside two busy processes.

It needs an idle Linux machine with `unshare`, `ip` and `tc`, and takes about ten minutes.
"""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch
from race_cluster import enter_cluster, run_commands, shape_links
from race_training import accumulate_gradients
from real_size_settings import RANKS
from real_size_training import SAMPLES, SleepingModel, launch_machines
from torch.utils.data import DataLoader

import offbeat

SCRIPT = Path(__file__).resolve()
WIDTH, STEPS, MICRO_BATCHES, BATCH_S = 408, 8, 4, 0.2
BURST_BYTES = 2**17


class Case(NamedTuple):
    """The method, how much slower the last machine is, and each link's Mbit/s."""

    method: str
    balance: str | None
    slowdown: int
    mbits: int


CASES = [
    Case("allreduce", None, 4, 1000),
    Case("allreduce", None, 1, 100),
    Case("allreduce", None, 4, 100),
    Case("allreduce", "micro-batches", 4, 100),
    Case("async-allreduce", None, 4, 100),
]


def train(case: Case, batch_s: float, folder: Path) -> None:
    """Train as one machine, and write when it really began and ended."""
    torch.distributed.init_process_group("gloo")
    model, rank = SleepingModel(WIDTH), offbeat.get_rank()
    sgd = torch.optim.SGD(model.parameters(), lr=1e-3)
    optimizer = offbeat.DistributedOptimizer(model, sgd, case.method, balance=case.balance)
    loader = DataLoader(SAMPLES, batch_sampler=offbeat.SharedBatchSampler(SAMPLES, 1))
    pass_s = batch_s * (case.slowdown if rank == RANKS - 1 else 1)
    starts_s = []
    for _ in range(optimizer.run_step, STEPS):
        for share in optimizer.batches(loader, accumulate=MICRO_BATCHES):
            starts_s.append(time.monotonic())
            accumulate_gradients(model, optimizer, share, lambda _: model(pass_s))
            optimizer.step()
    (folder / f"{rank}.json").write_text(json.dumps([starts_s[0], time.monotonic()]))
    optimizer.close()
    torch.distributed.destroy_process_group()


def time_real_step(case: Case) -> float:
    shape_links(RANKS, case.mbits * 1e6 / 8, BURST_BYTES)
    with tempfile.TemporaryDirectory() as folder:
        launch_machines(SCRIPT, [json.dumps(case), str(BATCH_S), folder], Path(folder))
        spans = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(RANKS)]
    return (max(end for _, end in spans) - min(start for start, _ in spans)) / STEPS


def time_emulated_step(case: Case, busy_processes: int) -> float:
    fleet = f"{RANKS} {BATCH_S} stragglers=1x{case.slowdown} bandwidth={case.mbits}Mbit/s"
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for _ in range(busy_processes):
            busy = stack.enter_context(subprocess.Popen(["yes"], stdout=subprocess.DEVNULL))
            stack.callback(busy.kill)
        command = [sys.executable, "-m", "offbeat", "launch", "--fleet", fleet]
        command += ["--out", f"{folder}/run", "--script", str(SCRIPT)]
        done = subprocess.run([*command, "--", json.dumps(case), "0", folder], capture_output=True)
        if done.returncode:
            raise ChildProcessError(f"{case} failed:\n{done.stderr.decode()}")
        return json.loads(Path(folder, "run", "summary.json").read_text())["time_s"] / STEPS


def main() -> None:
    enter_cluster(RANKS)
    run_commands(["ip link set lo up"])
    print("| Method | Straggler | Mbit/s | Real, s per step | Emulated | Beside busy processes |")
    print("|---" * 6 + "|")
    for case in CASES:
        real_s = time_real_step(case)
        quiet_s, busy_s = (time_emulated_step(case, count) for count in (0, 2))
        print(
            f"| `{case.method}`{' with `balance`' if case.balance else ''} | {case.slowdown}x | "
            f"{case.mbits} | {real_s:.2f} | {quiet_s:.2f} ({quiet_s / real_s - 1:+.0%}) | "
            f"{busy_s:.2f} ({busy_s / quiet_s - 1:+.0%}) |",
            flush=True,
        )


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            main()
        case [settings, seconds, place]:
            train(Case(*json.loads(settings)), float(seconds), Path(place))
        case _:
            print(__doc__)
