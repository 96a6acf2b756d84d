"""A machine joins a run under offbeat launch with a state of 2 GB, over a link of 1 Gbit/s.

Two machines train a model of 2M parameters with async-allreduce, and sleep for 0.5 s per batch in
place of a GPU. The rest of their state is a registered table, since rounds of a model of that size
would take minutes on this link. The third machine has two processes. The script reports the speed
of the first two during the copy, and the memory that the third needs beyond its own state.

It needs an idle Linux machine with `unshare`, `ip` and `tc`, and 14 GB of memory.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from common import finish, where
from race_cluster import enter_cluster, prepare_rank, shape_links, write_hosts
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import offbeat

MACHINES = 3
WIDTH = 1448  # of the one layer
BATCH_S = 0.5
BYTES_PER_S = 1e9 / 8
PART_BYTES = 2**26
TIMED_S = 12.0  # before the join
TIMEOUT_S = 600.0


class Table:
    """Stands for the bulk of a large state."""

    def __init__(self, nbytes: float, value: float) -> None:
        count = round(nbytes / PART_BYTES)
        self.parts = [torch.full((PART_BYTES // 4,), value) for _ in range(count)]

    def state_dict(self) -> dict:
        return {"parts": self.parts}

    def load_state_dict(self, state: dict) -> None:
        for own, saved in zip(self.parts, state["parts"], strict=True):
            own.copy_(saved)


def train(folder: Path, name: str, nbytes: float) -> None:
    def report(event: str, **fields: object) -> None:
        with (folder / f"{name}.jsonl").open("a") as file:
            file.write(json.dumps({"event": event, "time_s": time.monotonic(), **fields}) + "\n")

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    is_late = name == f"m{MACHINES - 1}"
    model = nn.parallel.DistributedDataParallel(nn.Linear(WIDTH, WIDTH))
    inner = torch.optim.AdamW(model.parameters(), 1e-4)
    optimizer = offbeat.DistributedOptimizer(model, inner, "async-allreduce")
    table = Table(nbytes, 0.0 if is_late else 1.0)
    optimizer.register_state(table=table)
    data = TensorDataset(torch.randn(256, WIDTH))
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 4))
    report("ready")
    while is_late and not (folder / "join").exists():
        time.sleep(0.05)
    for _ in range(optimizer.run_step, 10**6):
        for (inputs,) in optimizer.batches(loader):
            report("batch", has_table=bool(table.parts[-1][-1] == 1))
            time.sleep(BATCH_S)
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
        if optimizer.should_stop:
            break


def measure_memory(supervisor: int) -> int:
    """Return the private memory of a machine's processes, and that of their shared files."""
    private, files = 0, {}
    for process in psutil.Process(supervisor).children():
        info = process.memory_info()
        private += info.rss - info.shared
        for path in Path(f"/proc/{process.pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # it has just been closed
                if os.readlink(path).startswith("/memfd:"):
                    status = path.stat()
                    files[status.st_ino] = status.st_size
    return private + sum(files.values())


def read_reports(folder: Path, machine: int, event: str) -> list[dict]:
    path = folder / f"m{machine}.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [row for row in map(json.loads, lines) if row["event"] == event]


def measure_speed(folder: Path, start_s: float, end_s: float) -> float:
    """Return the batches per second of the first two machines, between whole batches."""
    speed = 0.0
    for machine in range(2):
        times_s = [row["time_s"] for row in read_reports(folder, machine, "batch")]
        inside = [one for one in times_s if start_s <= one <= end_s]
        speed += (len(inside) - 1) / (inside[-1] - inside[0])
    return speed


def measure(folder: Path, machines: list[subprocess.Popen], nbytes: float) -> dict:
    def wait_until(is_done: Callable[[], object]) -> None:
        end_s = time.monotonic() + TIMEOUT_S
        while not is_done():
            if time.monotonic() > end_s or any(one.poll() is not None for one in machines):
                raise ChildProcessError((folder / "log").read_text())
            time.sleep(0.1)

    def has_joined() -> bool:
        memory.append(measure_memory(machines[-1].pid))
        return len(read_reports(folder, 2, "batch")) >= 2

    wait_until(lambda: len(read_reports(folder, 2, "ready")) == 2)
    wait_until(lambda: all(len(read_reports(folder, one, "batch")) > 4 for one in range(2)))
    began_s = time.monotonic()
    time.sleep(TIMED_S)
    memory, asked_s = [measure_memory(machines[-1].pid)], time.monotonic()
    (folder / "join").touch()
    wait_until(has_joined)
    joined_s = read_reports(folder, 2, "batch")[0]["time_s"]
    before = measure_speed(folder, began_s, asked_s)
    return {
        "seconds until the first batch": joined_s - asked_s,
        "speed of the others": measure_speed(folder, asked_s, joined_s) / before,
        "further states of memory": (max(memory) - memory[0]) / nbytes,
        "has the state": all(row["has_table"] for row in read_reports(folder, 2, "batch")),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bytes", type=float, default=2e9, help="the size of the state")
    nbytes = parser.parse_args().bytes
    enter_cluster(MACHINES)
    shape_links(MACHINES, BYTES_PER_S, burst_bytes=2**17)
    print(where())
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        hosts, keys = write_hosts(folder, MACHINES)
        hosts.write_text(hosts.read_text() + "nproc_per_node = 2\n")
        command = [sys.executable, "-m", "offbeat", "launch", hosts, "--keys", keys]
        command += ["--max-restarts=0", "--timeout-s=5", "--script", Path(__file__).resolve()]
        with (folder / "log").open("w") as log:
            machines = [
                subprocess.Popen(
                    [*command, f"--name=m{rank}", "--", "script", folder, f"m{rank}", str(nbytes)],
                    env=os.environ | {"OMP_NUM_THREADS": "1"},
                    preexec_fn=partial(prepare_rank, rank),
                    stdout=log,
                    stderr=log,
                )
                for rank in range(MACHINES)
            ]
        try:
            figures = measure(folder, machines, nbytes)
        finally:
            for machine in machines:
                machine.kill()
                machine.wait()
    targets = {
        "the state arrives": figures["has the state"],
        "the others keep 80% of their speed": figures["speed of the others"] >= 0.8,
        "at most 1.2 further states": figures["further states of memory"] <= 1.2,
    }
    finish(figures, targets)


if __name__ == "__main__":
    if sys.argv[1:2] == ["script"]:
        train(Path(sys.argv[2]), sys.argv[3], float(sys.argv[4]))
    else:
        main()
