"""Peak memory of servers, workers and gossip peers in multiples of the model, and save stalls.

Real processes train a float32 model over ZeroMQ on loopback, and write checkpoints. Each job of a
training loop is one SGD step followed by a sleep. "Models" is the growth of a process's peak
resident memory beyond its libraries and, for a loop, its own weights and gradient. The whole peak
is compared with ``estimate_memory``. With ``--task``, offbeat's own processes train the model from
a task file instead, and "models" includes the weights. Needs Linux or macOS, and 9 GB of memory.
"""

import logging
import multiprocessing
import resource
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import tomli_w
from common import SAVE, ResultsTable, arguments, finish, where

COLUMNS = 1000
RING = 3
SUSPECT_AFTER_S = 20.0
MAX_STALL = 0.05
MAX_ESTIMATE_ERROR = 0.3
SERVER_METHODS = ("async-local-sgd", "diloco")
TASK_FILE = """
import torch

def make():
    model = torch.nn.Linear({columns}, {rows}, bias=False)
    data = torch.utils.data.TensorDataset(torch.randn(32, {columns}), torch.randint(9, (32,)))
    return model, torch.nn.CrossEntropyLoss(), data
"""
PEER_AIMS = {"dsgd": 8, "motef": 14}


class Setup(NamedTuple):
    """What all processes of one measurement share."""

    parameters: int
    job_s: float
    rounds: int
    folder: str
    has_task: bool


class StallCounter(logging.Handler):
    """Collects the seconds for which each checkpoint held up training."""

    def __init__(self) -> None:
        super().__init__()
        self.stalls_s: list[float] = []

    def emit(self, record: logging.LogRecord) -> None:
        if getattr(record, "event", "") == "saved":
            self.stalls_s.append(vars(record)["fields"].get("stall_s", 0.0))


def read_peak_bytes() -> int:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else 1024 * peak


def measure(setup: Setup, train: Callable[[], object]) -> dict[str, float]:
    """Call ``train``, which may return the training's duration; return this process's figures."""
    stalls = StallCounter()
    logger = logging.getLogger("offbeat.net")
    logger.addHandler(stalls)
    logger.setLevel(logging.INFO)
    before = read_peak_bytes()
    began_s = time.monotonic()
    result = train()
    duration_s = result if isinstance(result, float) else time.monotonic() - began_s
    model_bytes = 4 * setup.parameters
    return {
        "models": (read_peak_bytes() - before) / model_bytes,
        "peak_bytes": read_peak_bytes(),
        "stall": sum(stalls.stalls_s[:-1]) / duration_s,  # the last one follows the training
        "saves": len(stalls.stalls_s),
    }


def serve(setup: Setup, file: Path, address: str) -> dict[str, float]:
    import offbeat.runtime.engines.zmq.server  # noqa: F401
    from offbeat.runtime.api.api import execute
    from offbeat.runtime.cli.network import read_served_experiment

    if setup.has_task:
        import torch  # noqa: F401

    def train() -> float:
        experiment, _ = read_served_experiment(file, {"bind": address}, [])
        return execute(experiment, Path(setup.folder, "server")).final["time_s"]

    return measure(setup, train)


def run_loop(setup: Setup, address: str, options: dict[str, Any]) -> dict[str, float]:
    import torch

    import offbeat
    import offbeat.runtime.join.peering
    import offbeat.runtime.join.run

    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(COLUMNS, setup.parameters // COLUMNS, bias=False)
    model.weight.grad = gradient = torch.randn_like(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    # The worst cases: a server's workers upload at once, and a slow peer has messages waiting.
    spread = 0.1 if "hosts" in options else 0.0

    def train() -> float:
        with offbeat.join(address, model, optimizer, **options) as run:
            began_s = time.monotonic()
            torch.manual_seed(run.worker)
            while not run.over:
                gradient.mul_(torch.randn(COLUMNS).sign())
                optimizer.step()
                time.sleep(setup.job_s * (1 + spread * run.worker))
                run.step(1.0)
            return time.monotonic() - began_s

    return measure(setup, train)


def run_worker(setup: Setup, address: str) -> dict[str, float]:
    import torch  # noqa: F401

    from offbeat.runtime.engines.zmq.worker import Worker

    return measure(setup, Worker(address, code=[Path(setup.folder, "model.py")]).run)


def run_peer(setup: Setup, file: Path, hosts: dict[str, str], me: int) -> dict[str, float]:
    import torch  # noqa: F401

    from offbeat.runtime.engines.zmq.peer import PeerProcess
    from offbeat.runtime.engines.zmq.peer_config import make_standalone
    from offbeat.runtime.experiment.loading import read
    from offbeat.runtime.network.peer_sockets import PeerAddress

    def train() -> None:
        experiment = make_standalone(read(file)[0])
        peers = [PeerAddress(*host) for host in hosts.items()]
        folder = Path(setup.folder, f"n{me}")
        PeerProcess(experiment, peers, me, folder, suspect_after_s=SUSPECT_AFTER_S).run()

    return measure(setup, train)


def find_addresses(count: int) -> list[str]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    addresses = [f"tcp://127.0.0.1:{one.getsockname()[1]}" for one in listeners]
    for one in listeners:
        one.close()
    return addresses


def run_processes(calls: list[tuple[Any, ...]]) -> list[Any]:
    """Make each call in a new process, all at once."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(calls), context) as pool:
        return [future.result() for future in [pool.submit(*call) for call in calls]]


def is_gossip(method: str) -> bool:
    from offbeat.algorithms.gossip import Gossip
    from offbeat.extend import ALGORITHMS

    return isinstance(ALGORITHMS.parse(method), Gossip)


def write_experiment(setup: Setup, method: str, n: int) -> Path:
    table: dict[str, Any] = {
        "algorithm": method,
        "task": f"external({setup.parameters})",
        "work": "own-loop(steps=1)",
        "fleet": f"{n} real",
        "engine": f"zmq(suspect_after_s={SUSPECT_AFTER_S})",
        "stop": {"steps": setup.rounds} if is_gossip(method) else {"gradients": setup.rounds * n},
    }
    if is_gossip(method):
        table["topology"] = "ring"
    if setup.has_task:
        model = Path(setup.folder, "model.py")
        model.write_text(TASK_FILE.format(columns=COLUMNS, rows=setup.parameters // COLUMNS))
        table["task"] = {"name": "torch", "file": str(model), "batch": 2}
        table["work"] = "local-steps(adamw, steps=1)"
    file = Path(setup.folder, "experiment.toml")
    file.write_text(tomli_w.dumps(table))
    return file


def run_server(setup: Setup, file: Path, workers: int) -> list[dict[str, float]]:
    (address,) = find_addresses(1)
    worker: tuple[Any, ...] = (run_loop, setup, address, {})
    if setup.has_task:
        worker = (run_worker, setup, address)
    return run_processes([(serve, setup, file, address), *[worker] * workers])


def run_ring(setup: Setup, file: Path) -> list[dict[str, float]]:
    hosts = {f"n{i}": address for i, address in enumerate(find_addresses(RING))}
    if setup.has_task:
        return run_processes([(run_peer, setup, file, hosts, i) for i in range(RING)])
    shared = {"hosts": hosts, "suspect_after_s": SUSPECT_AFTER_S}
    options = [shared | {"name": name, "folder": Path(setup.folder, name)} for name in hosts]
    return run_processes([(run_loop, setup, str(file), one) for one in options])


def estimate_bytes(file: Path) -> dict[str, int]:
    """Return the estimate for each role. The loops here use SGD, which has no state."""
    from offbeat.runtime.experiment import memory
    from offbeat.runtime.experiment.loading import read

    memory.ADAM_STATES = 0
    (experiment,) = read(file)
    roles: list[memory.Role] = ["server", "worker"] if experiment.topology is None else ["peer"]
    return {role: memory.estimate_experiment_memory(experiment, role) for role in roles}


def main() -> None:
    args = arguments(
        __doc__,
        parameters={"type": float, "default": 25e6, "help": "a multiple of 1000"},
        methods={"nargs": "+", "default": [*SERVER_METHODS, *PEER_AIMS]},
        workers={"type": int, "nargs": "+", "default": [2, 6], "help": "of a server"},
        job={"type": float, "default": 5.0, "help": "seconds that a job sleeps"},
        rounds={"type": int, "default": 12, "help": "jobs per worker"},
        task={"action": "store_true", "help": "a torch task with AdamW, instead of loops"},
        save=SAVE,
    )
    if args.quick:
        args.parameters, args.job, args.rounds, args.workers = 2e6, 0.1, 5, [2]
    parameters = int(args.parameters)
    print(f"{where()}; {parameters:,} parameters")
    table = ResultsTable(
        "Process", "Models", "Aim", "Peak, GB", "Estimate, GB", "Checkpoints", "Stall"
    )
    figures: dict[str, Any] = {}
    targets: dict[str, bool] = {}

    def report(name: str, rows: list[dict[str, float]], aim: int | None, estimate: int) -> None:
        worst = figures[name] = {key: max(row[key] for row in rows) for key in rows[0]}
        aim = None if args.task else aim
        gigabytes = [f"{nbytes / 1e9:.2f}" for nbytes in (worst["peak_bytes"], estimate)]
        models, stall = f"{worst['models']:.1f}", f"{worst['stall']:.1%}"
        table.add_row(name, models, aim or "", *gigabytes, worst["saves"], stall)
        if not args.quick:  # buffers of a fixed size dominate a small model
            targets[f"{name}: memory"] = aim is None or worst["models"] <= aim
            targets[f"{name}: stall"] = worst["stall"] < MAX_STALL
        error = abs(estimate / worst["peak_bytes"] - 1)
        targets[f"{name}: estimate"] = error <= MAX_ESTIMATE_ERROR

    for method in args.methods:
        for n in [RING] if is_gossip(method) else args.workers:
            with tempfile.TemporaryDirectory() as folder:
                setup = Setup(parameters, args.job, args.rounds, folder, args.task)
                file = write_experiment(setup, method, n)
                # In a child, because processes inherit their parent's peak when they start.
                (estimates,) = run_processes([(estimate_bytes, file)])
                if is_gossip(method):
                    rows = run_ring(setup, file)
                    report(f"{method} peer", rows, PEER_AIMS.get(method), estimates["peer"])
                    continue
                server, *rows = run_server(setup, file, n)
                report(f"{method} server, {n} workers", [server], n + 6, estimates["server"])
                report(f"{method} worker, one of {n}", rows, None, estimates["worker"])
    if args.save:
        table.save()
    finish(figures, targets)


if __name__ == "__main__":
    main()
