"""Compare an unchanged DDP script with its port, on workers whose delays come and go.

A perceptron learns a random teacher's labels with AdamW and a cosine schedule, for three epochs of
100 steps. An entry has how much sooner than DDP a run ends, and its held-out loss against DDP's.
The fleets are emulated, and the host need not be idle. With ``--real``, the ranks of torchrun sleep
for log-normal times instead. It takes about ten minutes.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from common import SAVE, ResultsTable, arguments, finish, where

SCRIPT = """
import json, random, sys, time, torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

way, method, ranks, sleep_s = sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4])
if way != "unchanged":
    import offbeat
if way == "patched":
    offbeat.patch_ddp(method)
torch.distributed.init_process_group("gloo")
rank = offbeat.get_rank() if way == "ported" else torch.distributed.get_rank()
torch.manual_seed(0)
inputs = torch.randn(100 * 16 * ranks + 4000, 32)
teacher = nn.Sequential(nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 10))
labels = torch.distributions.Categorical(logits=12 * teacher(inputs).detach()).sample()
data = TensorDataset(inputs[4000:], labels[4000:])
model = module = nn.Sequential(nn.Linear(32, 128), nn.ReLU(), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
if way == "ported":
    optimizer = offbeat.DistributedOptimizer(model, optimizer, method)
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 16))
else:
    model = nn.parallel.DistributedDataParallel(model)
    loader = DataLoader(data, 16, sampler=DistributedSampler(data))
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 300)
delays, times = random.Random(rank), []
for epoch in range(3):
    if way != "ported":
        loader.sampler.set_epoch(epoch)
    for x, y in optimizer.epoch(loader, scheduler=schedule) if way == "ported" else loader:
        times.append(time.monotonic())
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(x), y)
        time.sleep(sleep_s * delays.lognormvariate(-0.245, 0.7))
        loss.backward()
        optimizer.step()
        if way != "ported":
            schedule.step()
if way == "ported":
    optimizer.close()
if rank == 0:
    loss = nn.functional.cross_entropy(module(inputs[:4000]), labels[:4000]).item()
    json.dump({"loss": loss, "time_s": time.monotonic() - times[1]}, open("result.json", "w"))
torch.distributed.destroy_process_group()
"""
METHODS = "asgrad", "delayed-nesterov-auto", "async-allreduce", "async-diloco"
DELAYS = {
    "noisy": "lognormal(0.7, mean=0.05)",
    "slow phases": "markov(slowdown=6, fast_s=1.5, slow_s=0.5, mean=0.05)",
}
REAL = "noisy, real ranks"
REAL_BATCH_S = 0.05
PORTS_SHARE = 0.95  # of the port's gain


def train(delays: str, workers: int, method: str, is_ported: bool = False) -> dict[str, float]:
    """Return the seconds and the held-out loss of one run."""
    way = "ported" if is_ported else "unchanged"
    if delays == REAL:
        way = "patched" if way == "unchanged" and method != "ddp" else way
        words = ["torch.distributed.run", f"--nproc-per-node={workers}", "--master-addr=127.0.0.1"]
        words += ["train.py", way, method, str(workers), str(REAL_BATCH_S)]
    else:
        words = ["offbeat", "launch", "--fleet", f"{workers} {DELAYS[delays]}", "--out=run"]
        words += ["--script"] if is_ported else [f"--algorithm={method}", "--ddp"]
        words += ["train.py", "--", way, method, str(workers), "0"]
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).joinpath("train.py").write_text(SCRIPT)
        command = [sys.executable, "-m", *words]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        if done.returncode:
            sys.exit(done.stdout + done.stderr)
        result = json.loads((folder / "result.json").read_text())
        if delays != REAL:
            result["time_s"] = json.loads((folder / "run/summary.json").read_text())["time_s"]
        return result


def main() -> None:
    options = arguments(
        __doc__,
        "only async-allreduce, on noisy workers",
        save=SAVE,
        workers={"type": int, "nargs": "+", "default": [4], "help": "the sizes of the fleets"},
        real={"action": "store_true", "help": "also time four real ranks, on an idle host"},
    )
    os.environ |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    print(where())
    fleets = [(delays, workers) for workers in options.workers for delays in DELAYS]
    fleets = fleets[: 1 if options.quick else None] + [(REAL, 4)] * options.real
    table, shares = ResultsTable("Workers", "Method", "Unchanged", "Ported"), {}
    for delays, workers in fleets:
        ddp = train(delays, workers, "ddp")
        for method in ["async-allreduce"] if options.quick else METHODS:
            runs = [train(delays, workers, method, is_ported) for is_ported in (False, True)]
            cells = [
                f"{ddp['time_s'] / run['time_s']:.2f}, {run['loss'] / ddp['loss'] - 1:+.1%}"
                for run in runs
            ]
            table.add_row(f"{workers}, {delays}", f"`{method}`", *cells)
            shares[f"{method}, {workers}, {delays}"] = runs[1]["time_s"] / runs[0]["time_s"]
    if options.save:
        table.save()
    finish(shares, {"95% of the port's gain": min(shares.values()) >= PORTS_SHARE})


if __name__ == "__main__":
    main()
