"""Processor time and throughput of the links between the machines of `offbeat launch`.

Each machine is a process on the loopback device. In a round it sends twelve arrays of 0.5 to 5 MB
to every other machine, and waits for theirs. The time per byte is that of the sender and the
receiver together. The baseline sends the same bytes through plain pyzmq sockets, in messages of
1 MiB that it neither acknowledges nor joins.
"""

import multiprocessing
import socket
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import zmq
from common import SAVE, ResultsTable, arguments, finish, where

from offbeat.core.system import retain_memory_of_threads
from offbeat.runtime.messaging.effects import Send
from offbeat.runtime.network.links import LinkEvent, PeerLinks
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.network.transport import keys

SIZES = np.linspace(500_000, 5_000_000, 12).astype(int).tolist()
MIB = 2**20
TIMEOUT_S = 30.0
Exchange = Callable[[int], None]  # runs the round with this number


def connect_links(me: int, peers: list[PeerAddress], folder: Path | None) -> tuple[Exchange, Any]:
    """Return the exchange by ``PeerLinks``, and what has to be closed after it."""
    has_input = threading.Event()
    options = folder, "benchmark", TIMEOUT_S, max(SIZES), has_input.set, dict
    links = PeerLinks(peers, me, peers[me].endpoint, *options)
    others = [node for node in range(len(peers)) if node != me]
    arrays = [np.full(size, me, np.uint8) for size in SIZES]
    arrived: Counter[int | str] = Counter()

    def wait_for(what: int | str, count: int) -> None:
        while arrived[what] < count:
            assert has_input.wait(TIMEOUT_S)
            has_input.clear()
            for item in links.receive():
                arrived["links" if isinstance(item, LinkEvent) else item.number] += 1

    def exchange(number: int) -> None:
        for array in arrays:
            links.send(Send(node, "part", number, (b"note", array)) for node in others)
        wait_for(number, len(arrays) * len(others))

    wait_for("links", len(others))
    return exchange, links


def connect_plain(me: int, peers: list[PeerAddress], folder: Path | None) -> tuple[Exchange, Any]:
    """Return the exchange by plain sockets, and what has to be closed after it."""
    context = zmq.Context()
    pull = context.socket(zmq.PULL)
    pushes = {peer: context.socket(zmq.PUSH) for peer in peers if peer != peers[me]}
    if folder is not None:
        own = keys.identity(folder, peers[me].name)
        pull.curve_secretkey, pull.curve_server = own.secret, True
        for peer, push in pushes.items():
            keys.as_client(push, own, keys.public(folder, peer.name))
    pull.bind(peers[me].endpoint)
    for peer, push in pushes.items():
        push.connect(peer.endpoint)
    data = np.full(sum(SIZES), me, np.uint8)
    pieces = [data[start : start + MIB] for start in range(0, len(data), MIB)]

    def exchange(number: int) -> None:
        for piece in pieces:
            for push in pushes.values():
                push.send(piece, copy=False)
        for _ in range(len(pieces) * len(pushes)):
            pull.recv(copy=False)

    return exchange, pull


def run_machine(connect: Any, place: tuple, rounds: int, barrier: Any, results: Any) -> None:
    retain_memory_of_threads()  # as `offbeat launch` does
    exchange, resource = connect(*place)
    with closing(resource):
        exchange(0)
        barrier.wait()
        began = np.array([time.process_time(), time.monotonic()])
        for number in range(1, rounds + 1):
            exchange(number)
        barrier.wait()
        results.put(np.array([time.process_time(), time.monotonic()]) - began)


def find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def measure(connect: Any, machines: int, rounds: int, has_keys: bool) -> tuple[float, float]:
    """Return the processor nanoseconds per byte, and the MB per second of all machines."""
    context = multiprocessing.get_context("fork")
    barrier, results = context.Barrier(machines), context.Queue()
    peers = [PeerAddress(f"n{i}", f"tcp://127.0.0.1:{find_free_port()}") for i in range(machines)]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for peer in peers:
            keys.new(folder, peer.name)
            keys.authorize(folder, peer.name, keys.show(folder, peer.name))
        for me in range(machines):
            given = connect, (me, peers, folder if has_keys else None), rounds, barrier, results
            context.Process(target=run_machine, args=given, daemon=True).start()
        processor_s, wall_s = np.transpose([results.get(timeout=10 * TIMEOUT_S) for _ in peers])
        for process in multiprocessing.active_children():
            process.join()
    nbytes = rounds * sum(SIZES) * machines * (machines - 1)
    return 1e9 * processor_s.sum() / nbytes, nbytes / wall_s.max() / 1e6


def main() -> None:
    args = arguments(
        __doc__,
        machines={"type": int, "nargs": "+", "default": [2, 4]},
        repeats={"type": int, "default": 3},
        save=SAVE,
    )
    print(where())
    table = ResultsTable(
        "Links",
        "Nanoseconds per byte",
        "Plain sockets",
        "MB per second of all machines",
        "Plain sockets",
    )
    figures = {}
    for machines in args.machines:
        rounds = max(2, 24 // (machines * (machines - 1)))
        for has_keys in (True, False):
            runs = [
                [measure(one, machines, rounds, has_keys) for one in (connect_links, connect_plain)]
                for _ in range(1 if args.quick else args.repeats)
            ]
            (cost, rate), (plain_cost, plain_rate) = np.median(runs, axis=0).tolist()
            name = f"{machines} machines, {'keys' if has_keys else 'no keys'}"
            table.add_row(name, f"{cost:.1f}", f"{plain_cost:.1f}", round(rate), round(plain_rate))
            figures[name] = {"ns": cost, "plain ns": plain_cost, "MB/s": rate}
    if args.save:
        table.save()
    finish(figures, {})


if __name__ == "__main__":
    main()
