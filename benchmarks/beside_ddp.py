"""Milliseconds per step of two real processes, beside DistributedDataParallel over gloo.

All rows train the same model with batches of 32 and one thread per process. They use AdamW, except
`motef`, which has its own step. Compressed methods send the top 1%. "alone" does not communicate.
"zmq" and "ray" are started by `offbeat.run`, and "peers" are two `offbeat peer` commands over TCP.
"optimizer" is `offbeat.DistributedOptimizer` over gloo. "decent-dp" needs `pip install decent-dp`,
and is left out otherwise. "plain motef" is a hand-written loop over gloo.
Each round of measurements runs every row once; the table has the medians.

The slow link is the loopback device of a new network namespace, which the kernel limits to
1 Gbit/s for both directions together. That needs Linux with `unshare`, `ip` and `tc`.
"""

import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}

import ddp_models
import numpy as np
import tomli_w
import torch
import torch.distributed as dist
from common import arguments, finish, where
from plain_motef import PlainMotef
from shaped_links import run_in_namespace, shape_shared_link
from torch.nn.parallel import DistributedDataParallel

import offbeat
from offbeat.core.system import retain_freed_memory
from offbeat.runtime.run.records import get_column, read_trace

PROCESSES = 2
BATCH = 32
WARM_UP_STEPS = 5
LEARNING_RATE = 1e-4
METHODS = {
    "allreduce": "allreduce",
    "dsgd": "dsgd",
    "overlapped dsgd": "dsgd(order='combine-then-adapt')",
    "choco": "choco(compressor='topk(0.01)', order='overlapped')",
    "motef": "motef(lr=1e-3, compressor='topk(0.01)')",
}


class Setting(NamedTuple):
    """A model on a link, with the speed relative to DDP at which each row aims, if any."""

    model: str
    is_slow: bool
    aims: dict[str, float | None]


def list_loopback_rows(aim: float) -> dict[str, float | None]:
    dense = {f"{engine} {name}": aim for engine in ("zmq", "ray") for name in ("allreduce", "dsgd")}
    others = dict.fromkeys(["alone", "ddp", *(["decent-dp"] if find_spec("decent_dp") else [])])
    in_loop = {"optimizer allreduce": 0.9, "optimizer overlapped dsgd": 1.0}
    return {**others, **in_loop, **dense, "plain motef": None, "zmq motef": None}


SLOW_ROWS = {"ddp": None, "optimizer motef": 4.5, "peers choco": 3.5, "peers motef": 4.5}
SETTINGS = {
    "mlp": Setting("mlp", False, list_loopback_rows(0.9)),
    "slow": Setting("mlp", True, SLOW_ROWS),
    "transformer": Setting("transformer", False, list_loopback_rows(1.0)),
}


# -- Training loops ------------------------------------------------------------------------------


def make_adamw(named: Any) -> torch.optim.AdamW:
    return torch.optim.AdamW([parameter for _, parameter in named], lr=LEARNING_RATE)


def wrap_for_row(row: str, model: Any) -> tuple[Any, Any]:
    """Return the model and the optimiser of a loop; no optimiser if the model's hooks step."""
    if row == "decent-dp":
        from decent_dp.ddp import DecentralizedDataParallel

        return DecentralizedDataParallel(model, make_adamw, _local_world_size=PROCESSES), None
    if row == "plain motef":
        return model, PlainMotef(model)
    optimizer = make_adamw(model.named_parameters())
    if row == "ddp":
        return DistributedDataParallel(model, gradient_as_bucket_view=True), optimizer
    if row == "alone":
        return model, optimizer
    method = row.partition(" ")[2]
    inner = None if method == "motef" else optimizer
    topology = None if method == "allreduce" else "complete"
    return model, offbeat.DistributedOptimizer(model, inner, METHODS[method], topology)


def train_rank(rank: int, row: str, model_name: str, steps: int, folder: Path) -> None:
    retain_freed_memory()  # offbeat does this, so the other rows do too
    model, criterion, data = getattr(ddp_models, model_name)()
    store = f"file://{folder / 'store'}"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=PROCESSES)
    model, optimizer = wrap_for_row(row, model)
    torch.manual_seed(rank)
    ends_s = []
    for _ in range(WARM_UP_STEPS + steps):
        inputs, labels = data[torch.randint(len(data), (BATCH,))]
        criterion(model(inputs), labels).backward()
        if optimizer is not None:
            optimizer.step()
            optimizer.zero_grad()
        ends_s.append(time.perf_counter())
    np.save(folder / f"{rank}.npy", ends_s)
    dist.barrier()
    dist.destroy_process_group()


def run_ranks(row: str, model: str, steps: int, folder: Path) -> list[np.ndarray]:
    torch.multiprocessing.spawn(train_rank, (row, model, steps, folder), PROCESSES)
    return [np.load(folder / f"{rank}.npy") for rank in range(PROCESSES)]


# -- offbeat's engines ---------------------------------------------------------------------------


def describe_experiment(method: str, model: str, steps: int) -> dict[str, Any]:
    settings: dict[str, Any] = {
        "task": f"torch('{ddp_models.__file__}', make='{model}', batch={BATCH})",
        "algorithm": METHODS[method],
        "fleet": {"workers": PROCESSES, "speeds": "real"},
        "stop": {"steps": WARM_UP_STEPS + steps},
        "evaluate": {"steps": WARM_UP_STEPS + steps},
        "record": {"save_every_s": 10**5},  # DDP writes no checkpoints either
    }
    if method != "allreduce":
        settings["topology"] = "complete"
    if method != "motef":
        settings["optimizer"] = f"AdamW(lr={LEARNING_RATE})"
    return settings


def list_job_ends(trace: np.ndarray) -> list[np.ndarray]:
    workers = get_column(trace, "worker")
    return [get_column(trace, "end_s")[workers == worker] for worker in np.unique(workers)]


def run_engine(engine: str, settings: dict[str, Any]) -> list[np.ndarray]:
    return list_job_ends(offbeat.run(**settings, engine=engine, progress=False).trace)


def find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def run_peers(settings: dict[str, Any], folder: Path) -> list[np.ndarray]:
    names = [f"node-{index}" for index in range(PROCESSES)]
    hosts = [{"name": name, "address": "127.0.0.1", "port": find_free_port()} for name in names]
    (folder / "hosts.toml").write_text(tomli_w.dumps({"hosts": hosts}))
    (folder / "run.toml").write_text(tomli_w.dumps(settings))
    command = [sys.executable, "-m", "offbeat", "peer", "run.toml", "--hosts", "hosts.toml"]
    command += ["--task", ddp_models.__file__]
    captured: dict[str, Any] = {
        "stdout": subprocess.PIPE,
        "stderr": subprocess.STDOUT,
        "text": True,
    }
    peers = [
        subprocess.Popen([*command, "--node", name, "--out", name], cwd=folder, **captured)
        for name in names
    ]
    logs = [peer.communicate()[0] for peer in peers]
    if any(peer.returncode for peer in peers):
        raise SystemExit("\n".join(["a peer failed:", *logs]))
    return [list_job_ends(read_trace(folder / name / "trace.jsonl"))[0] for name in names]


# -- The table -----------------------------------------------------------------------------------


def measure_step_ms(row: str, model: str, steps: int) -> float:
    """Return the mean time of the last ``steps`` steps of the slower process."""
    engine, _, method = row.partition(" ")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if engine == "peers":
            ends_s = run_peers(describe_experiment(method, model, steps), folder)
        elif engine in ("zmq", "ray"):
            ends_s = run_engine(engine, describe_experiment(method, model, steps))
        else:
            ends_s = run_ranks(row, model, steps, folder)
    return max(1000 * float(ends[-1] - ends[-1 - steps]) / steps for ends in ends_s)


def measure_on_slow_link(row: str, model: str, steps: int) -> float:
    """Measure a row in a process that has its own network."""
    script = [sys.executable, __file__, "--steps", str(steps), "--single", row, model]
    return float(run_in_namespace(script, shape_shared_link(1e9)))


def main() -> None:
    args = arguments(
        __doc__,
        settings={"nargs": "+", "choices": SETTINGS, "default": list(SETTINGS)},
        rows={"nargs": "+", "help": 'only these, such as "zmq dsgd"; "ddp" is always measured'},
        steps={"type": int, "default": 30},
        rounds={"type": int, "default": 3},
        single={"nargs": 2, "metavar": ("ROW", "MODEL"), "help": "print one row's time"},
    )
    if args.single:
        print(measure_step_ms(*args.single, args.steps))
        return
    if args.quick:
        args.settings, args.rows, args.steps, args.rounds = ["mlp"], ["optimizer allreduce"], 10, 1
    print(f"{where()}, torch {torch.__version__}")
    figures = {}
    targets = {}
    for name in args.settings:
        model, is_slow, aims = SETTINGS[name]
        rows = [row for row in aims if row == "ddp" or not args.rows or row in args.rows]
        measure = measure_on_slow_link if is_slow else measure_step_ms
        rounds = [
            {row: measure(row, model, args.steps) for row in rows} for _ in range(args.rounds)
        ]
        print(f"\n{model}, {'1 Gbit/s' if is_slow else 'loopback'}")
        print(f"{'':26}{'ms':>8}{'vs. DDP':>10}{'aim':>6}  each round")
        for row in rows:
            step_ms = statistics.median(times[row] for times in rounds)
            ratios = [times["ddp"] / times[row] for times in rounds]
            ratio = statistics.median(ratios)
            each = " ".join(f"{one:.2f}" for one in ratios)
            aim = aims[row]
            print(f"{row:26}{step_ms:8.0f}{ratio:10.2f}{aim or '':>6}  {each}", flush=True)
            figures[f"{name}: {row}"] = {"ms": round(step_ms, 1), "ratio": round(ratio, 2)}
            if aim is not None:
                targets[f"{name}: {row}"] = ratio >= aim
    finish(figures, targets)


if __name__ == "__main__":
    main()
