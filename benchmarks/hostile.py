"""Measure an honest worker's job rate and the server's peak memory while other clients flood it.

The server, the worker and the flooding clients are local processes. Jobs take 10 ms, so the
worker's rate reflects the server's load. The server evaluates often and reads nothing during each
0.2 s evaluation. Undisturbed runs before, alongside and after each flood give the reference rate,
and their models must match the flooded run's bit for bit.

Floods are bounded in bytes and in time. *Strangers* have no key, and *members* have their own.
"""

import itertools
import resource
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from typing import Any

import zmq
from common import SAVE, ResultsTable, arguments, finish, where
from zmq_engine import forked, port, reap

import offbeat
from offbeat.runtime.engines.zmq import worker
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.wire import pack, split_message
from offbeat.runtime.network.transport import keys

JOB_S = 0.01
BUSY_S = 0.2  # duration of an evaluation
FILES = 1024  # the server's limit on open files
MAX_BYTES = 2**30  # the most that one flooding client sends
MAX_S = 60.0  # the longest that it floods
MAX_MB = 400.0
MEMBER = "mallory"
Say = Callable[[zmq.Socket], Iterator[int]]


# -- Flooding clients ------------------------------------------------------------------------------


def address(endpoint: str) -> tuple[str, int]:
    host, _, number = endpoint.removeprefix("tcp://").rpartition(":")
    return host, int(number)


@contextmanager
def connection(endpoint: str, folder: Path | None) -> Iterator[zmq.Socket]:
    """Connect as a member, or anonymously if the run has no keys."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as made:
        made.linger, made.sndhwm, made.sndtimeo, made.immediate = 0, 16, 100, 1
        if folder is not None:
            keys.as_client(made, keys.identity(folder, MEMBER), keys.public(folder, keys.SERVER))
        made.connect(endpoint)
        yield made


def flood(endpoint: str, folder: Path | None, saying: Say) -> None:
    """Send messages until the flood's limit, reconnecting whenever the server disconnects."""
    sent, end_s = 0, time.monotonic() + MAX_S
    with connection(endpoint, folder) as made:
        while sent < MAX_BYTES and time.monotonic() < end_s:
            with suppress(zmq.Again):
                for nbytes in saying(made):
                    sent += nbytes
                    if sent >= MAX_BYTES:
                        break


def frames(made: zmq.Socket) -> Iterator[int]:
    """Flood with messages of 1,500 frames."""
    made.send_multipart([b"frame"] * 1500)
    yield 1500 * 5


def large(made: zmq.Socket) -> Iterator[int]:
    """Flood with large messages, faster than the server reads them."""
    made.send(bytes(2**20))
    yield 2**20


def unreadable(made: zmq.Socket) -> Iterator[int]:
    """Flood with invalid headers."""
    made.send(b"no header")
    yield 9


def stale(made: zmq.Socket) -> Iterator[int]:
    """Flood with heartbeats from an unknown process."""
    (parcel,) = split_message("pulse", messages.WorkerHeartbeat())
    made.send_multipart(pack(parcel, run="x", node=MEMBER, incarnation=7, to=9))
    yield 50


def asking(made: zmq.Socket) -> Iterator[int]:
    """Flood with status requests."""
    (parcel,) = split_message("ask", messages.StatusRequest())
    made.send_multipart(pack(parcel, run="", node=MEMBER, incarnation=0))
    while made.poll(0):
        made.recv_multipart()
    yield 50


def endless(endpoint: str, folder: Path | None) -> None:
    """Send a message that never ends. It is framed by hand, because no library would send it."""
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL".ljust(55, b"\0")
    ready = b"\x05READY\x0bSocket-Type" + (6).to_bytes(4) + b"DEALER"
    part = b"\x03" + (2**16).to_bytes(8) + bytes(2**16)
    sent, end_s = 0, time.monotonic() + MAX_S
    while sent < MAX_BYTES and time.monotonic() < end_s:
        with suppress(OSError), socket.create_connection(address(endpoint), 1.0) as made:
            made.sendall(greeting + bytes([4, len(ready)]) + ready)
            said = b""
            while b"READY" not in said:
                said += made.recv(4096) or b"READY"
            while sent < MAX_BYTES:
                made.sendall(part)
                sent += len(part)


def silent(endpoint: str, folder: Path | None) -> None:
    """Repeatedly open 1,260 connections that send nothing."""
    end_s = time.monotonic() + MAX_S
    while time.monotonic() < end_s:
        made = []
        for _ in range(1260):
            with suppress(OSError):
                made.append(socket.create_connection(address(endpoint), 1.0))
        time.sleep(1.0)
        for one in made:
            one.close()


def plan(quick: bool) -> dict[str, tuple[bool, Callable[[str, Path | None], None]]]:
    """Return, by scenario name, whether the run has keys and which clients flood it."""
    found: dict[str, tuple[bool, Callable[[str, Path | None], None]]] = {
        "1,260 silent connections without a key": (True, silent),
        "endless messages, no keys": (False, endless),
    }
    for keyed, (about, saying) in itertools.product(
        (True, False),
        {
            "messages of 1,500 frames": frames,
            "messages that wait unread": large,
            "malformed messages": unreadable,
            "heartbeats of unknown workers": stale,
            "status requests": asking,
        }.items(),
    ):
        if keyed or not quick:
            who = "with a key" if keyed else "no keys"
            found[f"{about}, {who}"] = keyed, lambda e, f, s=saying: flood(e, f, s)  # type: ignore[misc]
    return found


# -- The run -------------------------------------------------------------------------------------


def serve(endpoint: str, folder: Path | None, steps: int, told: Pipe) -> None:
    """Run the server, and report arrivals per second, the model's bytes and the peak MB."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES // 2, FILES))
    from offbeat.workers.tasks.quadratic import Quadratic

    evaluate = Quadratic.evaluate

    def slowly(self: Any, x: Any) -> Any:  # affects only this forked process
        time.sleep(BUSY_S)
        return evaluate(self, x)

    Quadratic.evaluate = slowly  # type: ignore[method-assign]
    engine = {"name": "zmq", "bind": endpoint, "processes": 0, "keys": str(folder or "")}
    result = offbeat.run(
        "quadratic(1000, noise=0.1)", "pure(lr=0.01)", f"1 {JOB_S}", engine=engine,
        stop={"steps": steps}, evaluate={"steps": steps // 4},
    )  # fmt: skip
    times = result.trace[:, 0].tolist()
    mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    told.send(((len(times) - 1) / (times[-1] - times[0]), result.x.tobytes(), mb))


def once(steps: int, folder: Path | None, who: Callable[[str, Path | None], None] | None) -> Any:
    """Perform one run, with or without a flood."""
    import multiprocessing

    endpoint = f"tcp://127.0.0.1:{port()}"
    ours, theirs = multiprocessing.Pipe()
    pids = [forked(lambda: serve(endpoint, folder, steps, theirs))]
    pids.append(forked(lambda: worker.Worker(endpoint, "w0" if folder else "", folder).run()))
    if who is not None:
        pids.append(forked(lambda: who(endpoint, folder)))
    try:
        if not ours.poll(MAX_S + JOB_S * steps):
            raise TimeoutError("the run does not end")
        return ours.recv()
    finally:
        reap(pids)


def main() -> None:
    given = arguments(str(__doc__).split("\n")[0], rounds={"type": int, "default": 3}, save=SAVE)
    rounds, steps = (1, 200) if given.quick else (given.rounds, 500)
    print(where())
    figures: dict[str, Any] = {}
    targets = {}
    table = ResultsTable(
        "Flood", "Share of the undisturbed job rate", "Server memory, MB", "Final model"
    )
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for one in (keys.SERVER, "w0", MEMBER):
            keys.new(folder, one)
            keys.authorize(folder, one, keys.show(folder, one))
        for about, (keyed, who) in plan(given.quick).items():
            secure = folder if keyed else None
            calm, hit = [once(steps, secure, None)], []
            for _ in range(rounds):
                hit.append(once(steps, secure, who))
                calm.append(once(steps, secure, None))
            ratio = statistics.median(
                2 * rate / (calm[k][0] + calm[k + 1][0]) for k, (rate, _, _) in enumerate(hit)
            )
            rate, mb = statistics.median(one[0] for one in hit), max(one[2] for one in hit)
            alike = len({model for _, model, _ in [*calm, *hit]}) == 1
            figures[about] = [rate, ratio, mb, alike]
            targets[f"{about}: 0.8 of undisturbed"] = ratio >= 0.8
            targets[f"{about}: below {MAX_MB:.0f} MB"] = mb < MAX_MB
            targets[f"{about}: the same model"] = alike
            same = "the same" if alike else "DIFFERENT"
            table.add_row(about, f"{ratio:.2f}", round(mb), same)
    if given.save:
        table.save()
    finish(figures, targets)


if __name__ == "__main__":
    main()
