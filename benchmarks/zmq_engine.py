"""Compare the ZeroMQ engine's throughput with hand-written pyzmq loops and with gloo.

A job is one exchange: a model goes out and a result of the same size comes back. Workers reply with
an existing array, so only the transport is measured.

* *bare*: a ROUTER that is drained through its descriptor, and DEALERs that reply. Large vectors
  travel in 1 MB pieces that are copied into a reused buffer, which was the fastest variant tried.
* *ours*: the backend and worker of ``engine = "zmq"`` with all their checks: headers, sequence
  numbers, acknowledgements, the job table and finite results.
* *gloo*: two torch.distributed processes that send to each other and wait.
"""

import os
import select
import signal
import socket
import statistics
import tempfile
import time
import traceback
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import zmq
from common import SAVE, ResultsTable, arguments, finish, where

from offbeat.core.system import retain_freed_memory
from offbeat.runtime.compute.backend import ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.engines.zmq import worker
from offbeat.runtime.engines.zmq.server import ZmqBackend
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.network.protocol.messages import kinds
from offbeat.runtime.network.transport import keys
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.contract import gradient

PIECE = 2**20
LARGE = {"1 MB": 10**6 // 8, "10 MB": 10**7 // 8, "100 MB": 10**8 // 8}  # 8-byte values
TINY = 2


def port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def forked(call: Callable[[], None]) -> int:
    """Run ``call`` in a forked process, and return its pid."""
    if pid := os.fork():
        return pid
    try:
        call()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def reap(pids: list[int]) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def warm(n: int, jobs: int) -> int:
    """Return the number of warm-up jobs needed to touch the pages of every buffer."""
    return max(6 * n, jobs // 10)


# -- Hand-written loops ----------------------------------------------------------------------------


def dealer(address: str, d: int, own: Any, server: bytes) -> None:
    """Reply to every vector with one of the same size, forever."""
    made = zmq.Context().socket(zmq.DEALER)
    made.sndhwm = made.rcvhwm = 0
    if own is not None:
        keys.as_client(made, own, server)
    made.connect(address)
    buffer, payload = np.empty(d), np.zeros(d)
    made.send(b"here")
    into, out = buffer.data.cast("B"), payload.data.cast("B")
    while True:
        if d * 8 <= PIECE:
            np.copyto(buffer, np.frombuffer(made.recv(copy=False).buffer))
            made.send(out, copy=False)
            continue
        for at in range(0, d * 8, PIECE):
            part = made.recv(copy=False).buffer
            into[at : at + len(part)] = part
        for at in range(0, d * 8, PIECE):
            made.send(out[at : at + PIECE], copy=False)


def bare(n: int, d: int, jobs: int, folder: Path | None) -> float:
    """Return the hand-written loop's jobs per second."""
    address = f"tcp://127.0.0.1:{port()}"
    own = keys.identity(folder, "w") if folder else None
    server = keys.public(folder, keys.SERVER) if folder else b""
    pids = [forked(lambda: dealer(address, d, own, server)) for _ in range(n)]
    context = zmq.Context()
    gate = keys.Authenticator(context, folder) if folder else None
    router = context.socket(zmq.ROUTER)
    router.sndhwm = router.rcvhwm = 0
    if folder is not None:
        keys.as_server(router, keys.identity(folder, keys.SERVER))
    router.bind(address)
    x, buffer = np.zeros(d), np.empty(d)
    whole, into = x.data.cast("B"), buffer.data.cast("B")
    pieces = max(1, -(-d * 8 // PIECE))

    def give(who: bytes) -> None:
        if pieces == 1:
            router.send_multipart([who, whole], copy=False)
            return
        for at in range(0, d * 8, PIECE):
            router.send_multipart([who, whole[at : at + PIECE]], copy=False)

    here = [router.recv_multipart()[0] for _ in range(n)]
    began_s = 0.0
    got = dict.fromkeys(here, 0)
    done = -warm(n, jobs)
    for who in here:
        give(who)
    descriptor = router.fileno()
    while done < jobs:
        try:
            who = router.recv(zmq.NOBLOCK)
        except zmq.Again:
            if not router.getsockopt(zmq.EVENTS) & zmq.POLLIN:
                select.select([descriptor], [], [])
            continue
        part = router.recv(copy=False).buffer
        at = got[who] * PIECE
        into[at : at + len(part)] = part
        got[who] += 1
        if got[who] == pieces:
            got[who] = 0
            done += 1
            if done == 0:
                began_s = time.perf_counter()
            give(who)
    rate = jobs / (time.perf_counter() - began_s)
    reap(pids)
    if gate is not None:
        gate.close()
    context.destroy(0)
    return rate


# -- The engine ------------------------------------------------------------------------------------


class Echo(Runner):
    """A runner that computes nothing."""

    def __init__(self, d: int) -> None:
        super().__init__(quadratic(1), gradient())
        self._payload = np.zeros(d)

    def compute(self, jobs: list[Job]) -> list[Job]:
        return [job.set_result(0.0, self._payload) for job in jobs]


def ours(n: int, d: int, jobs: int, folder: Path | None) -> float:
    """Return the engine's jobs per second."""
    address = f"tcp://127.0.0.1:{port()}"

    def work(i: int) -> None:
        # Replace the task in this forked process, so that only messages are timed.
        worker.build_from_welcome = lambda text, device: (Echo(d), kinds(np.zeros(d), {}))  # type: ignore[assignment]
        worker.Worker(address, f"w{i}" if folder else "", folder).run()

    pids = [forked(lambda i=i: work(i)) for i in range(n)]  # type: ignore[misc]
    table = {"task": f"quadratic({d})", "algorithm": "pure", "fleet": {"workers": n}}
    (experiment,) = from_table(table)
    engine = ENGINES["zmq"](address, keys=str(folder or ""), processes=0)
    backend = ZmqBackend(experiment, engine, None)
    here = 0
    while here < n:
        here += sum(isinstance(event, ProcessReady) for event in backend.collect(1.0))
    models = [np.zeros(d) for _ in range(3)]
    turns = [cycle(models) for _ in range(n)]  # a repeated model would not be sent again
    serial, done, began_s = 0, -warm(n, jobs), 0.0

    def give(who: int) -> None:
        nonlocal serial
        serial += 1
        backend.submit(Job(serial, who, serial, next(turns[who]), serial))

    owner = {}
    for who in range(n):
        give(who)
        owner[serial] = who
    while done < jobs:
        for event in backend.collect(1.0):
            assert isinstance(event, Job)
            done += 1
            if done == 0:
                began_s = time.perf_counter()
            who = owner.pop(event.serial)
            give(who)
            owner[serial] = who
    rate = jobs / (time.perf_counter() - began_s)
    reap(pids)
    backend.close()
    return rate


def gloo(d: int, jobs: int) -> float:
    """Return the exchanges per second of two gloo processes."""
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)  # other threads would not survive the fork
    store = tempfile.mktemp(prefix="offbeat-gloo-")

    def side(rank: int, count: int) -> float:
        dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=2)
        out, into = torch.zeros(d, dtype=torch.float64), torch.empty(d, dtype=torch.float64)
        began_s = 0.0
        for k in range(-max(1, count // 10), count):
            if k == 0:
                began_s = time.perf_counter()
            sent = dist.isend(out, 1 - rank)
            dist.recv(into, 1 - rank)
            sent.wait()
        spent_s = time.perf_counter() - began_s
        dist.destroy_process_group()
        return count / spent_s

    pid = forked(lambda: print(end="", flush=bool(side(1, jobs))))
    rate = side(0, jobs)
    os.waitpid(pid, 0)
    return rate


def main() -> None:
    given = arguments(str(__doc__).split("\n")[0], rounds={"type": int, "default": 3}, save=SAVE)
    quick, rounds = given.quick, 1 if given.quick else given.rounds
    print(where())
    retain_freed_memory()  # every run does this, so the hand-written loops do too
    figures: dict[str, Any] = {}
    table = ResultsTable(
        "Messages", "Workers", "Security", "Throughput", "vs. a minimal pyzmq loop", "gloo"
    )
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for one in (keys.SERVER, "w", *(f"w{i}" for i in range(16))):
            keys.new(folder, one)
            keys.authorize(folder, one, keys.show(folder, one))
        for secure in (None, folder):
            told = "CURVE" if secure else "plain"
            for n in (2, 8) if quick else (2, 8, 16):
                pairs = [
                    (bare(n, TINY, jobs, secure), ours(n, TINY, jobs, secure))
                    for jobs in [3000 if quick else 30_000] * rounds
                ]
                rates = [statistics.median(column) for column in zip(*pairs, strict=True)]
                ratio = statistics.median(b / a for a, b in pairs)
                figures[f"tiny, {n} workers, {told}"] = [*rates, ratio]
                table.add_row("tiny", n, told, f"{rates[1]:,.0f} jobs/s", f"{ratio:.2f}", "")
            for size, d in LARGE.items():
                if quick and d > LARGE["10 MB"]:
                    continue
                jobs = max(6, (20 if quick else 200) * LARGE["10 MB"] // d // (4 if secure else 1))
                jobs = min(jobs, 1000)
                pairs = [
                    (bare(2, d, jobs, secure), ours(2, d, jobs, secure)) for _ in range(rounds)
                ]
                mb = 2 * d * 8 / 1e6  # both directions
                rates = [mb * statistics.median(column) for column in zip(*pairs, strict=True)]
                ratio = statistics.median(b / a for a, b in pairs)
                figures[f"{size}, {told}"] = [*rates, ratio]
                gloo_rate = ""
                if secure is None:
                    other = mb * statistics.median(gloo(d, jobs) for _ in range(rounds))
                    figures[f"{size}, gloo"] = other
                    gloo_rate = f"{other:,.0f} MB/s"
                table.add_row(size, 2, told, f"{rates[1]:,.0f} MB/s", f"{ratio:.2f}", gloo_rate)
    if given.save:
        table.save()
    finish(figures, {})


if __name__ == "__main__":
    main()
