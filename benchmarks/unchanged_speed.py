"""Compare an unchanged DDP script with its port, and with DDP beside an emulated straggler.

Two ranks train a perceptron of 25M parameters with AdamW, on batches of 32. Each time is the mean
of 16 steps after 8 others. Then a small perceptron takes 400 steps on an emulated fleet, with two
loader workers for each rank. It needs an idle machine, and takes about eight minutes.
"""

import json
import os
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

import torch
from common import SAVE, ResultsTable, arguments, finish, where

SCRIPT = """
import os, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

way, method = sys.argv[1:3]
width, batches, epochs, workers = map(int, sys.argv[3:])
graph = "ring" if "motef" in method else None
if way != "unchanged":
    import offbeat
if way == "patched":
    offbeat.patch_ddp(method, graph)
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(batches * 32 * int(os.environ.get("RANKS", 2)), width)
layers = [layer for _ in range(6) for layer in (nn.Linear(width, width), nn.Tanh())]
model = nn.Sequential(*layers)
optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
if way == "ported":
    optimizer = offbeat.DistributedOptimizer(model, optimizer, method, graph)
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 32))
else:
    model = nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(data, 32, sampler=DistributedSampler(data), num_workers=workers)
times = []
for epoch in range(epochs):
    for rows in optimizer.epoch(loader) if way == "ported" else loader:
        times.append(time.monotonic())
        optimizer.zero_grad()
        (model(rows) - rows).square().mean().backward()
        optimizer.step()
if way == "ported":
    optimizer.close()
if (offbeat.get_rank() if way == "ported" else torch.distributed.get_rank()) == 0:
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()[:10000].clone()
    torch.save({"step_s": (times[24] - times[8]) / 16, "weights": weights}, "result.pt")
torch.distributed.destroy_process_group()
"""
METHODS = "allreduce", "allreduce(compressor=int4)", "asgrad", "delayed-nesterov-auto", "motef-auto"
LARGE, SMALL = ("2048", "28", "1", "0"), ("32", "100", "4", "2")
FLEET = "4 50ms stragglers=1x4"
TORCHRUN = "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1", "train.py"


def train(*words: str, ranks: int = 2) -> dict:
    """Run a module with the script in its folder, and return the result and any summary."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "train.py").write_text(SCRIPT)
        done = subprocess.run(
            [sys.executable, "-m", *words],
            cwd=folder,
            env=os.environ | {"RANKS": str(ranks)},
            capture_output=True,
            text=True,
        )
        if done.returncode:
            sys.exit(done.stdout + done.stderr)
        summaries = [json.loads(path.read_text()) for path in folder.glob("run/summary.json")]
        return torch.load(folder / "result.pt") | {"summaries": summaries}


def launch(fleet: str, way: str, method: str, sizes: tuple[str, ...], *options: str) -> dict:
    flags = ["--script"] if way == "ported" else [f"--algorithm={method}", "--ddp"]
    command = "offbeat", "launch", "--fleet", fleet, "--out=run", *options, *flags, "train.py"
    return train(*command, "--", way, method, *sizes, ranks=int(fleet.split()[0]))


def time_step(launcher: str, method: str, is_ported: bool) -> float:
    if launcher == "torchrun":
        return train(*TORCHRUN, "ported" if is_ported else "patched", method, *LARGE)["step_s"]
    return launch("2", "ported" if is_ported else "unchanged", method, LARGE)["step_s"]


def main() -> None:
    options = arguments(__doc__, "only allreduce", save=SAVE)
    os.environ |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    print(where())
    table = ResultsTable("Method", "Launcher", "Ported, s", "Unchanged, s", "Ratio")
    ddp_s = train(*TORCHRUN, "unchanged", "ddp", *LARGE)["step_s"]
    table.add_row("PyTorch's DDP", "torchrun", "", f"{ddp_s:.3f}", "")
    ratios = {}
    for method, launcher in product(
        METHODS[: 1 if options.quick else None], ["torchrun", "launch"]
    ):
        ported_s, unchanged_s = (time_step(launcher, method, one) for one in (True, False))
        ratio = ratios[f"{method} {launcher}"] = unchanged_s / ported_s
        table.add_row(
            f"`{method}`", launcher, f"{ported_s:.3f}", f"{unchanged_s:.3f}", f"{ratio:.2f}"
        )
    if options.save:
        table.save()

    ddp = launch(FLEET, "unchanged", "ddp", SMALL)
    resized = launch(FLEET, "unchanged", "allreduce", SMALL, "--balance=batch-size")
    gain = ddp["summaries"][0]["time_s"] / resized["summaries"][0]["time_s"]
    difference = float((ddp["weights"] - resized["weights"]).abs().max())
    print(
        f"\nOn {FLEET}, it ends {gain:.2f} times sooner, within {difference:.1g} of DDP's weights."
    )
    targets = {
        "within 10% of the port": max(ratios.values()) <= 1.1,
        "2.9 times sooner": gain >= 2.9,
    }
    finish(ratios | {"gain": gain, "difference": difference}, targets)


if __name__ == "__main__":
    main()
