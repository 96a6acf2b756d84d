"""Inject faults into runs of real processes, and measure the lost work and the recovery time.

There are three kinds of run: a server with 32 workers, a server with two islands of two torchrun
processes each, and a ring of 16 asynchronous gossip peers. Each host is a network namespace.
Without root, all hosts share this machine's network and cannot be partitioned. One run of each kind
goes on in parallel for every fault rate, and the first rate is zero.

Faults follow a seeded Poisson process. A fault kills a process and restarts it after a second, or
stops it or partitions its host for up to ten seconds. It costs that host's share of the run, or all
of it at the server. Jobs take one emulated second and no CPU time, so goodput (lasting updates
relative to the fault-free run) reflects only the faults. A run has recovered when every member has
made progress since the fault ended.

With ``--torch``, workers and peers train a small network from a task file instead of a quadratic.
Workers then make local steps of AdamW. Each process imports torch, so there are only 4 workers and
4 peers, and a restart takes longer.

With ``--engine zmq`` or ``--engine ray``, it runs the storm of ``storm_stalls.py`` instead: also
all-reduce runs, SIGTERM, and jobs and method steps that hang, fail or outlast every timeout.

Faults are logged in ``faults.jsonl`` and applied updates in the run's traces. The final check
requires that no update counts twice, that none is missing except those a killed server reported as
lost, and that a replay ends with the same bits. Islands and restarted peers cannot be replayed. For
them, model copies must be equal and tracked sums preserved, as in ``tests/support/peering.py``.
"""

import json
import math
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import storm_stalls
import tomli_w
from common import arguments, finish, where
from numpy.typing import NDArray

sys.path.insert(0, str(Path(__file__).parent.parent / "tests" / "support"))
import namespaces
import peering

import offbeat
from offbeat.runtime.api import api
from offbeat.runtime.cli import status as status_command
from offbeat.runtime.run.records import TRACE_COLUMNS, get_column, hash_prefix, read_trace

JOB = TRACE_COLUMNS.index("job")
JOB_S = 1.0  # emulated duration of a job
AGAIN_S = 1.0  # delay before a killed process restarts
SHORTEST_S, LONGEST_S = 0.5, 10.0  # duration of a stop or a partition
LOOK_S = 0.5  # interval between status polls
LAG_S = 0.75  # progress seen this soon after a fault may predate it
SAVE_S = 5.0  # checkpoint interval, which bounds the work that a server or peer can lose
SUSPECT_S = "2"  # the failure timeout of serve and peer
LIMIT_S = 600.0  # timeout for a run to start, recover or end
ENDLESS = 10**8  # steps
JUDGING = threading.Lock()  # replays of torch tasks would share torch's global generator
CALM = 30  # rounds that the peers complete together after the last fault


class Fault(NamedTuple):
    """A fault on one host: "kill", "stop" or "cut"."""

    at_s: float
    what: str
    host: int
    lasts_s: float


def storm(seed: int, an_hour: float, seconds: float, hosts: int, kinds: Sequence[str]) -> list[Any]:
    """Draw faults at a mean hourly rate, deterministically for a seed."""
    g, found, at_s = random.Random(f"{seed} {an_hour}"), [], 0.0
    while an_hour and (at_s := at_s + g.expovariate(an_hour / 3600)) < seconds:
        what, host, lasts_s = g.choice(kinds), g.randrange(hosts), g.uniform(SHORTEST_S, LONGEST_S)
        found.append(Fault(at_s, what, host, 0.0 if what == "kill" else lasts_s))
    return found


def unsound(trace: NDArray, state: Mapping[str, Any]) -> list[str]:
    """Describe the updates of a server run that were counted twice or lost.

    Args:
        trace: The run's arrivals, ``[k, 7]``.
        state: The run's last checkpoint.
    """
    workers = state["loop"]["workers"]["state"]
    numbers = (get_column(trace, name).astype(int).tolist() for name in ("worker", "job"))
    seen = Counter(zip(*numbers, strict=True))
    seen.update((job["worker"], job["number"]) for job in workers["jobs"])  # still outstanding
    assigned = Counter(
        (worker, number)
        for worker, count in enumerate(workers["counters"]["_numbers"])
        for number in range(count)
    )
    more, less = seen - assigned, assigned - seen
    return [f"job {number} of worker {worker} counts twice" for worker, number in more] + [
        f"job {number} of worker {worker} is gone without a word" for worker, number in less
    ]


def check_server(folder: Path) -> list[str]:
    """Return ``unsound`` for a server's run folder."""
    return unsound(read_trace(folder / "trace.jsonl"), api.read_checkpoint(folder))


class Cluster(ABC):
    """The processes of a run, one per host. Dead processes are restarted.

    Args:
        folder: The folder for everything that they write.
        stack: Collects the resources to release afterwards.
    """

    size, letter = 0, ""  # the number of members, and the prefix of their names
    first: tuple[str, ...] = ()  # the number of hosts before the members

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.members = tuple(f"{self.letter}{number}" for number in range(self.size))
        self.names = self.first + self.members
        self.asked = range(len(self.first) or self.size)  # the hosts that report on members
        self.folder, count = folder, len(self.names)
        self.net = None if namespaces.WHY else stack.enter_context(namespaces.Net(count))
        self.places = [
            ("127.0.0.1", peering.free_port()) if self.net is None
            else (self.net[host].address, namespaces.PORT)
            for host in range(count)
        ]  # fmt: skip
        peering.keyring(folder / "keys", self.names)
        self.write(None)
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.said: list[list[Path]] = [[] for _ in self.names]  # one file per process
        self._died_s: dict[int, float] = {}
        self._counts: dict[str, int] = {}
        self._moved_s: dict[str, float] = {}  # member -> when it last made progress
        self.wrong: list[str] = []
        self._log = stack.enter_context((folder / "faults.jsonl").open("w", buffering=1))
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._follow, args=(h,)) for h in self.asked]
        stack.callback(self._close)
        self._began_s = time.monotonic()

    @abstractmethod
    def write(self, steps: int | None) -> None:
        """Write the experiment, which ends after ``steps`` or on request."""

    @abstractmethod
    def words(self, host: int) -> tuple[str, ...]:
        """Return the Python arguments for a host's process."""

    def offbeat(self, host: int, *words: str) -> tuple[str, ...]:
        """Return an offbeat command line that uses a host's keys."""
        own = "--keys", str(self.keys(host)), "--log", "json"
        return "-m", "offbeat.runtime.cli.start", *words, *own

    @abstractmethod
    def counts(self, status: Mapping[str, Any]) -> dict[str, int]:
        """Return each member's progress."""

    def endpoint(self, host: int) -> str:
        return "tcp://{}:{}".format(*self.places[host])

    def keys(self, host: int) -> Path:
        return self.folder / "keys" / self.names[host]

    def on(self, host: int) -> Any:
        """Return a context in which new processes start on the given host."""
        return nullcontext() if self.net is None else self.net[host].entered()

    def tell(self, **row: Any) -> None:
        """Log an event."""
        self._log.write(json.dumps({"at_s": time.monotonic() - self._began_s, **row}) + "\n")

    # -- Processes -------------------------------------------------------------------------------

    def begin(self, host: int) -> None:
        path = self.folder / f"{self.names[host]}-{len(self.said[host]) + 1}.said"
        self.said[host].append(path)
        with self.on(host), path.open("w") as file:
            self.processes[host] = subprocess.Popen(
                [sys.executable, *self.words(host)], stdout=file, stderr=file
            )

    def begin_all(self) -> None:
        """Start all processes, and wait until every member has made progress."""
        for host in range(len(self.names)):
            self.begin(host)
        for thread in self._threads:
            thread.start()
        end_s = time.monotonic() + LIMIT_S
        while len(self._moved_s) < len(self.members):
            if time.monotonic() > end_s:
                raise TimeoutError(f"{self.folder}: does not begin")
            time.sleep(LOOK_S)

    def _tend(self, now_s: float) -> None:
        """Restart dead processes."""
        for host, process in self.processes.items():
            if process.poll() is None:
                continue
            if host not in self._died_s:
                self._died_s[host] = now_s
                if process.returncode != -signal.SIGKILL:
                    last = self.said[host][-1].read_text().splitlines()[-1:]
                    text = f"{self.names[host]} ended with {process.returncode}: {last}"
                    self.wrong.append(text)
                    self.tell(ended=self.names[host], why=text)
            elif now_s >= self._died_s[host] + AGAIN_S:
                del self._died_s[host]
                self.begin(host)

    def _follow(self, host: int) -> None:
        """Poll the status of ``host`` with the keys of the preceding host."""
        with self.on(host):
            while not self._over.is_set():
                of = self.endpoint(host), self.keys(host - 1), self.names[host - 1]
                with (
                    suppress(offbeat.OffbeatError),
                    status_command.StatusClient(*of, self.names[host]) as ask,
                ):
                    while not self._over.wait(LOOK_S):
                        for member, count in self.counts(ask()).items():
                            if count and count != self._counts.get(member):
                                self._counts[member] = count
                                self._moved_s[member] = time.monotonic()

    def _close(self) -> None:
        self._over.set()
        for thread in self._threads:
            if thread.is_alive():
                thread.join()
        for host, process in self.processes.items():
            for one in (process, *self.victims(host)):
                with suppress(psutil.NoSuchProcess):
                    one.kill()
            process.wait()

    def stop_all(self, hosts: Sequence[int]) -> None:
        """Ask processes to stop, and wait for them."""
        for host in hosts:
            self.processes[host].send_signal(signal.SIGTERM)
        self.ended(hosts, 130)

    def ended(self, hosts: Sequence[int], code: int) -> None:
        """Wait for processes to exit with status ``code``."""
        for host in hosts:
            try:
                found: Any = self.processes[host].wait(LIMIT_S)
            except subprocess.TimeoutExpired:
                found = "nothing"
            if found != code:
                self.wrong.append(f"{self.names[host]} was to end with {code}, not {found}")

    # -- Faults ----------------------------------------------------------------------------------

    def victims(self, host: int) -> list[Any]:
        """Return the processes of a host that faults apply to."""
        return [self.processes[host]]

    def _befall(self, fault: Fault) -> None:
        if fault.what == "cut":
            assert self.net is not None
            for way in ("in", "out"):
                self.net[fault.host].fault(way)
        else:
            number = signal.SIGKILL if fault.what == "kill" else signal.SIGSTOP
            for one in self.victims(fault.host)[-1:]:
                one.send_signal(number)

    def _relieve(self, fault: Fault) -> None:
        if fault.what == "cut":
            assert self.net is not None
            self.net[fault.host].heal()
        elif fault.what == "stop":
            for one in self.victims(fault.host):
                one.send_signal(signal.SIGCONT)

    def suffer(self, faults: Sequence[Fault], seconds: float) -> list[float]:
        """Inject all faults, wait for the run to recover, and return each recovery time."""
        coming, lasting, over = deque(faults), dict[Fault, float](), dict[Fault, float]()
        took: list[float] = []
        began_s = self._began_s = now_s = time.monotonic()
        while coming or lasting or over or now_s < began_s + seconds:
            while coming and now_s >= began_s + coming[0].at_s:
                fault = coming.popleft()
                self.tell(**fault._asdict() | {"host": self.names[fault.host]})
                self._befall(fault)
                lasting[fault] = now_s + fault.lasts_s
            for fault in [fault for fault, end_s in lasting.items() if now_s >= end_s]:
                del lasting[fault]
                if all(fault[1:3] != other[1:3] for other in lasting):
                    self._relieve(fault)
                over[fault] = now_s
            self._tend(now_s)
            whole_s = min(self._moved_s.values())
            for fault in [fault for fault, end_s in over.items() if whole_s > end_s + LAG_S]:
                took.append(whole_s - over.pop(fault))
                self.tell(recovered=fault.at_s, after_s=took[-1])
            if over and now_s > max(over.values()) + LIMIT_S:
                self.wrong.append(f"does not recover from {[*over]}")
                break
            time.sleep(LOOK_S / 2)
            now_s = time.monotonic()
        return took


class Served(Cluster):
    """A server and its workers."""

    size, letter, first = 32, "w", ("server",)
    parts: Mapping[str, str] = {"task": "quadratic(20, noise=0.3)", "algorithm": "pure(lr=0.01)"}

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        super().__init__(folder, stack)
        self.out = folder / "run"
        # Left by servers that died, as recorded by ``begin``.
        self.left: list[tuple[int, str, int]] = []
        self._steps = deque([0, 0], maxlen=2)  # the server's status at the last two polls

    def write(self, steps: int | None) -> None:
        ends = {"stop": {"steps": steps or ENDLESS}, "evaluate": {"steps": 1000}}
        # With the optimiser's state, without which a replay could not follow a killed worker.
        ends["record"] = {"save_every_s": SAVE_S, "moments": "optimizer" in self.parts}
        table = {**self.parts, "fleet": f"{len(self.members)} {JOB_S}", "seed": 5, **ends}
        (self.folder / "run.toml").write_text(tomli_w.dumps(table))

    def words(self, host: int) -> tuple[str, ...]:
        if host:
            return self.offbeat(host, "join", self.endpoint(0), "--name", self.names[host])
        file, out = str(self.folder / "run.toml"), str(self.out)
        own = "--bind", self.endpoint(0), "--suspect-after-s", SUSPECT_S
        return self.offbeat(host, "serve", file, "--out", out, *own)

    def counts(self, status: Mapping[str, Any]) -> dict[str, int]:
        self._steps.append(status["step"])
        return {row["node"]: row["jobs"] for row in status["workers"]}

    def begin(self, host: int) -> None:
        """Record what a dead server left behind, then start the next one.

        The record holds the trace length at the checkpoint, its digest, and the results after it.
        """
        if host == 0 and self.said[0]:
            trace = self.out / "trace.jsonl"
            state = api.read_checkpoint(self.out)
            length = state["records"]["lengths"][trace.name]
            behind = trace.read_bytes()[length:].splitlines()
            lost = sum(line.startswith(b"[") for line in behind)
            self.left.append((length, hash_prefix(trace, length).hexdigest(), lost))
            self.tell(saved_bytes=length, results_lost=lost)
            if (seen := self._steps[0] - state["step"]) > lost:
                self.wrong.append(f"{seen} steps were seen behind a checkpoint, {lost} are told")
            self._steps.extend([0, 0])
        super().begin(host)

    def end(self) -> int:
        """End the run, and return the number of lasting updates."""
        self.stop_all([0])
        return int(api.read_checkpoint(self.out)["records"]["flushed"])

    def judge(self) -> Iterator[str]:
        """Return the problems found in the run's records."""
        trace, state = self.out / "trace.jsonl", api.read_checkpoint(self.out)
        yield from unsound(read_trace(trace), state)
        for (length, digest, lost), path in zip(self.left, self.said[0][1:], strict=True):
            if hash_prefix(trace, length).hexdigest() != digest:
                yield f"of the {length} bytes of the trace that were saved, not all are there"
            lines = [line for line in path.read_text().splitlines() if line.startswith("{")]
            for row in map(json.loads, lines):
                if row["event"] == "resumed" and row["lost"] != lost:
                    yield f"{lost} results were lost, and the server spoke of {row['lost']}"
        yield from self.replay(state["x"])

    def replay(self, x: NDArray) -> Iterator[str]:
        """Replay the run, and compare the outcome with the model ``x [d]``."""
        if not np.array_equal(offbeat.replay(self.out).x, x):
            yield "its replay ends with another model"


LOOP = """
import os, sys
import torch
import torch.distributed as dist
import offbeat

os.environ["GLOO_SOCKET_IFNAME"] = "lo"
torch.set_num_threads(1)
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
steps = torch.optim.SGD(model.parameters(), lr=0.01)
address, name, keys = sys.argv[1:]
with offbeat.join(address, model, steps, name=name, keys=keys, patience_s=None) as run:
    while not run.over:
        steps.zero_grad()
        loss = model(torch.randn(8, 3)).pow(2).mean()
        loss.backward()
        steps.step()
        run.step(loss)
"""


class Islands(Served):
    """A server with workers of two processes each, which share one model."""

    size, letter = 2, "i"
    parts: Mapping[str, str] = {
        "task": "external(4)", "work": "own-loop(steps=5)", "algorithm": "async-local-sgd(lr=0.5)"
    }  # fmt: skip

    def words(self, host: int) -> tuple[str, ...]:
        if host == 0:
            return super().words(host)
        file = self.folder / "loop.py"
        file.write_text(LOOP)
        how = "--standalone", "--local_addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=9999"
        own = self.endpoint(0), self.names[host], str(self.keys(host))
        return "-m", "torch.distributed.run", *how, str(file), *own

    def victims(self, host: int) -> list[Any]:
        """Spare torchrun, which restarts the other processes."""
        process = self.processes[host]
        if host == 0 or process.poll() is not None:
            return [process]
        return psutil.Process(process.pid).children()

    def replay(self, x: NDArray) -> Iterator[str]:
        return iter(())


class Peers(Cluster):
    """A ring of gossip peers."""

    size, letter = 16, "n"
    parts: Mapping[str, str] = {}  # settings that replace those of ``peering.table``

    def write(self, steps: int | None) -> None:
        more = {"fleet": f"{len(self.names)} {JOB_S}", "mode": "asynchronous"}
        more["record"] = {"save_every_s": SAVE_S}
        self.table = peering.table(steps or ENDLESS, **more) | dict(self.parts)
        (self.folder / "run.toml").write_text(tomli_w.dumps(self.table))
        hosts = [
            {"name": name, "address": address, "port": port}
            for name, (address, port) in zip(self.names, self.places, strict=True)
        ]
        (self.folder / "hosts.toml").write_text(tomli_w.dumps({"hosts": hosts}))

    def words(self, host: int) -> tuple[str, ...]:
        file, hosts, name = self.folder / "run.toml", self.folder / "hosts.toml", self.names[host]
        out = str(self.folder / name)
        words = "peer", str(file), "--hosts", str(hosts), "--node", name, "--out", out
        return self.offbeat(host, *words, "--suspect-after-s", SUSPECT_S)

    def counts(self, status: Mapping[str, Any]) -> dict[str, int]:
        return {status["node"]: status["round"]}

    def end(self) -> int:
        """End the run after some joint rounds, and return the number of jobs before those."""
        self.stop_all(self.asked)
        states = [api.read_checkpoint(self.folder / name) for name in self.names]
        self.steps = max(state["step"] for state in states) + CALM
        self.write(self.steps)
        for host in self.asked:
            self.begin(host)
        self.ended(self.asked, 0)
        return sum(state["records"]["flushed"] for state in states)

    def judge(self) -> Iterator[str]:
        """Return the problems found in the peers' records."""
        for name in self.names:
            seen: set[int] = set()
            for line in (self.folder / name / "trace.jsonl").read_text().splitlines()[1:]:
                if isinstance(row := json.loads(line), list):
                    if row[JOB] in seen:
                        yield f"job {row[JOB]} of {name} counts twice"
                    seen.add(row[JOB])
                elif any(i[0] == "start" and i[2] for i in row.get("inputs", {}).get(name[1:], ())):
                    seen.clear()  # it restarted from its neighbours' model
        try:
            peering.sound(peering.Ring(self.table, self.folder, len(self.names)), self.steps)
        except AssertionError as error:
            yield f"copies differ, or sums were not kept: {error}"


MODEL = """
import torch
from torch import nn


def make():
    inputs = torch.randn(512, 8).double()  # the peers' sums are checked to 1e-9
    data = torch.utils.data.TensorDataset(inputs, (inputs[:, 0] * inputs[:, 1] > 0).long())
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 2)).double()
    return model, nn.CrossEntropyLoss(), data
"""


def write_task_file(folder: Path) -> str:
    """Write model.py into a run's folder, and return the task that names it."""
    (folder / "model.py").write_text(MODEL)
    return f"torch:{folder / 'model.py'}"


class TorchServed(Served):
    """A server, and workers that are given the task file with ``--task``."""

    size = 4

    def write(self, steps: int | None) -> None:
        self.parts = {
            "task": write_task_file(self.folder),
            "algorithm": "async-local-sgd(lr=0.1)",
            "work": "local-steps(steps=2)",
            "optimizer": "AdamW(lr=1e-3)",
        }
        super().write(steps)

    def words(self, host: int) -> tuple[str, ...]:
        task = ("--task", str(self.folder / "model.py")) if host else ()
        return *super().words(host), *task


class TorchPeers(Peers):
    """A ring of gossip peers that train the network of a task file."""

    size = 4

    def write(self, steps: int | None) -> None:
        self.parts = {"task": write_task_file(self.folder)}
        super().write(steps)


class Outcome(NamedTuple):
    """The outcome of one run."""

    faults: Counter[str]
    a_second: float  # lasting updates
    recoveries: list[float]
    wrong: list[str]


def once(
    kind: type[Cluster],
    an_hour: float,
    seconds: float,
    seed: int,
    folder: Path,
    others: threading.Barrier,
) -> Outcome:
    """Perform one run at a fault rate.

    Timing pauses while one of the ``others`` starts or ends, because that uses every core.
    """
    with ExitStack() as stack:
        stack.callback(others.abort)  # do not keep the others waiting for a failed run
        folder.mkdir(parents=True)
        cluster: Any = kind(folder, stack)
        kinds = ("kill", "stop") if cluster.net is None else ("kill", "stop", "cut")
        faults = storm(seed, an_hour, seconds, len(cluster.names), kinds)
        cluster.begin_all()
        with suppress(threading.BrokenBarrierError):
            others.wait()
        time.sleep(4 * LOOK_S)  # wait for fresh counts
        before, began_s = sum(cluster._counts.values()), time.monotonic()
        recoveries = cluster.suffer(faults, seconds)
        with suppress(threading.BrokenBarrierError):
            others.wait()
        took_s = time.monotonic() - began_s
        last = cluster.end()
        with JUDGING:
            wrong = [*cluster.wrong, *cluster.judge()]
    return Outcome(Counter(f.what for f in faults), (last - before) / took_s, recoveries, wrong)


def outcome(run: Future[Outcome]) -> Outcome:
    """Return a run's outcome even if it failed, so that the other runs are not lost."""
    if (error := run.exception()) is None:
        return run.result()
    return Outcome(Counter(), math.nan, [], [repr(error)])


RUNS: dict[str, type[Cluster]] = {"workers": Served, "islands": Islands, "peers": Peers}
TORCH_RUNS = RUNS | {"workers": TorchServed, "peers": TorchPeers}


def main() -> None:
    given = arguments(
        str(__doc__).split("\n")[0],
        runs={"nargs": "+", "choices": RUNS, "default": [*RUNS], "help": "of which kinds"},
        minutes={"type": float, "default": 60.0},
        rates={"type": float, "nargs": "+", "default": [30.0, 60.0, 120.0], "help": "an hour"},
        torch={"action": "store_true", "help": "train a torch model from a task file"},
        engine={"choices": ["zmq", "ray"], "help": "stalls and SIGTERM on this engine"},
        seed={"type": int, "default": 0},
        out={"type": Path, "help": "a new folder for all runs"},
    )
    status_command.STATUS_TIMEOUT_S = 1.0  # killed processes do not answer
    # Otherwise islands try to reach their dead processes.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    minutes, rates = (0.5, [600.0]) if given.quick else (given.minutes, given.rates)
    out = given.out or Path(tempfile.mkdtemp(prefix="offbeat-storm-"))
    print(f"{where()}\n{minutes:g} minutes, seed {given.seed}, in {out}")
    if given.engine:
        finish(*storm_stalls.run_storm(given.engine, minutes, given.seed, out, check_server))
    if namespaces.WHY:
        print(f"no partitions: {namespaces.WHY}")
    figures: dict[str, Any] = {}
    targets = {}
    together = threading.Barrier(len(given.runs) * (1 + len(rates)))
    with ThreadPoolExecutor(together.parties) as pool:
        runs = {
            (name, an_hour): pool.submit(
                *(once, (TORCH_RUNS if given.torch else RUNS)[name], an_hour, 60 * minutes),
                *(given.seed, out / f"{name}-{an_hour:g}", together),
            )
            for name in given.runs
            for an_hour in (0.0, *rates)
        }
        for (name, an_hour), run in runs.items():
            faults, a_second, recoveries, wrong = outcome(run)
            goodput = a_second / outcome(runs[name, 0.0]).a_second
            median, worst = statistics.median(recoveries or [0.0]), max(recoveries, default=0.0)
            about = f"{name}, {an_hour:g} an hour"
            figures[about] = [dict(faults), a_second, goodput, median, worst]
            targets[f"{about}: nothing twice, nothing lost"] = not wrong
            if (
                0 < an_hour <= 120 and name != "islands" and not given.torch
            ):  # those have few members
                targets[f"{about}: 0.97 of the run without faults"] = goodput >= 0.97
            print(
                f"{about:20s} {faults.total():4d} faults  {a_second:5.1f}/s  {goodput:.3f}x  "
                f"recovery {median:4.1f} s, at worst {worst:5.1f} s",
                *wrong,
                sep="\n    ",
                flush=True,
            )
    finish(figures, targets)


if __name__ == "__main__":
    main()
