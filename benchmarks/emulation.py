"""Compare ``offbeat launch --fleet`` with the same script on really limited links.

Four machines train 4M parameters, with four micro-batches of 200 ms per step. In the real run each
has a network namespace, the kernel limits its link, and its layers sleep in place of a GPU. The
emulated fleet has the links' payload rate, and this host's ``rates``.

It needs an idle Linux machine with `unshare`, `ip` and `tc`, and takes about six minutes.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import tomli_w
import torch
from race_cluster import enter_cluster, run_commands, shape_links
from race_training import accumulate_gradients
from real_size_settings import RANKS
from real_size_training import SAMPLES, SleepingModel, launch_machines
from torch.utils.data import DataLoader

import offbeat
from offbeat.core import clock
from offbeat.runtime.calibration.rates import measure_rates

SCRIPT = Path(__file__).resolve()
WIDTH, MICRO_BATCHES, BATCH_S = 408, 4, 0.2
BURST_BYTES = 2**17
PAYLOAD_SHARE = 1448 / 1514  # of an Ethernet frame, after the headers of TCP and IP


class Case(NamedTuple):
    """The method, how much slower the last machine is, and each link's Mbit/s."""

    method: str
    balance: str | None
    slowdown: int
    mbits: int
    steps: int = 4


CASES = [
    Case("allreduce", None, 4, 1000),
    Case("allreduce", None, 1, 100),
    Case("allreduce", None, 4, 100),
    Case("allreduce", "micro-batches", 4, 100),
    Case("async-allreduce", None, 4, 100),
    Case("shuffled-auto", "micro-batches", 4, 300, steps=6),
    Case("delayed-nesterov-auto", None, 4, 50, steps=16),
    Case("motef-auto", None, 1, 50, steps=6),
]


def train(case: Case, batch_s: float) -> tuple[float, float]:
    """Train as one machine, and return when it really began and ended."""
    model, rank = SleepingModel(WIDTH), offbeat.get_rank()
    adam = torch.optim.AdamW(model.parameters(), lr=1e-3)
    topology = "ring" if case.method.startswith("motef") else None
    optimizer = offbeat.DistributedOptimizer(
        model, adam, case.method, topology, balance=case.balance
    )
    loader = DataLoader(SAMPLES, batch_sampler=offbeat.SharedBatchSampler(SAMPLES, 1))
    pass_s = batch_s * (case.slowdown if rank == RANKS - 1 else 1)
    starts_s = []
    for _ in range(optimizer.run_step, case.steps):
        for share in optimizer.batches(loader, accumulate=MICRO_BATCHES):
            starts_s.append(clock.read_s())
            accumulate_gradients(model, optimizer, share, lambda _: model(pass_s))
            optimizer.step()
    ended_s = clock.read_s()
    optimizer.close()
    return starts_s[0], ended_s


def train_cases(cases: list[Case], is_real: bool, folder: Path) -> None:
    """Train one case after the other, and write their spans."""
    torch.distributed.init_process_group("gloo")
    rank, spans = offbeat.get_rank(), []
    for method in ("shuffled-auto", "motef-auto") if is_real else ():  # they compile their loops
        train(Case(method, None, 1, 0, steps=1), 0.0)
    for case in cases:
        if is_real and rank == 0:
            shape_links(RANKS, case.mbits * 1e6 / 8, BURST_BYTES)
        spans.append(train(case, BATCH_S if is_real else 0.0))
    (folder / f"{rank}.json").write_text(json.dumps(spans))
    torch.distributed.destroy_process_group()


def read_steps_s(cases: list[Case], folder: Path) -> list[float]:
    machines = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(RANKS)]
    return [
        (max(end for _, end in spans) - min(start for start, _ in spans)) / case.steps
        for case, *spans in zip(cases, *machines, strict=True)
    ]


def time_real_steps() -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        launch_machines(SCRIPT, [json.dumps(CASES), "real", folder], Path(folder))
        return read_steps_s(CASES, Path(folder))


def time_emulated_step(case: Case, rates: dict[str, float]) -> float:
    fleet = {
        "workers": RANKS,
        "speeds": BATCH_S,
        "stragglers": f"1x{case.slowdown}",
        "bandwidth": PAYLOAD_SHARE * case.mbits * 1e6 / 8,
        "rates": rates,
    }
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "fleet.toml").write_text(tomli_w.dumps({"fleet": fleet}))
        command = [sys.executable, "-m", "offbeat", "launch", "--fleet", f"{folder}/fleet.toml"]
        command += ["--out", f"{folder}/run", "--script", str(SCRIPT)]
        command += ["--", json.dumps([case]), "emulated", folder]
        if (done := subprocess.run(command, capture_output=True)).returncode:
            raise ChildProcessError(f"{case} failed:\n{done.stderr.decode()}")
        return read_steps_s([case], Path(folder))[0]


def main() -> None:
    enter_cluster(RANKS)
    run_commands(["ip link set lo up"])
    rates = measure_rates(RANKS)
    print(f"Rates: {rates}\n")
    print("| Method | Straggler | Mbit/s | Real, s per step | Emulated |")
    print("|---" * 5 + "|")
    for case, real_s in zip(CASES, time_real_steps(), strict=True):
        emulated_s = time_emulated_step(case, rates)
        print(
            f"| `{case.method}`{' with `balance`' if case.balance else ''} | {case.slowdown}x | "
            f"{case.mbits} | {real_s:.2f} | {emulated_s:.2f} ({emulated_s / real_s - 1:+.0%}) |",
            flush=True,
        )


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            main()
        case [settings, kind, place]:
            train_cases([Case(*one) for one in json.loads(settings)], kind == "real", Path(place))
        case _:
            print(__doc__)
