"""Measure how well 100 MB models fill a 1 Gbit/s link with 50 ms delay, by number of streams.

The server and the worker run in separate network namespaces on this machine. One process per
direction paces and delays the packets, and drops those that would queue for more than 100 ms. TCP
is the kernel's own with default settings. The worker computes nothing and has three jobs
outstanding, so models and updates travel at the same time. This needs root and ``ip``.

*Share* is the fraction of the link's raw rate that carries models, in each direction. *Bytes*
compares the bytes on the link with those that the run counts.
"""

import ctypes
import fcntl
import math
import os
import random
import select
import signal
import socket
import struct
import subprocess
import tempfile
import threading
import time
from collections import deque
from contextlib import suppress
from functools import partial
from multiprocessing.sharedctypes import RawArray
from pathlib import Path
from typing import Any

import numpy as np
from common import arguments, finish, where
from zmq_engine import Echo, forked, reap

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.runtime.compute.backend import ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq import worker
from offbeat.runtime.engines.zmq.server import ZmqBackend
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.network.protocol.messages import kinds
from offbeat.runtime.network.routes.relay import RELAY, Relay
from offbeat.runtime.network.transport import keys

RATE, DELAY_S, QUEUE_S = 125e6, 0.05, 0.1  # bytes per second, one-way delay, queue limit
SERVER, WORKER = "10.98.0.1", "10.98.0.2"
AT_ONCE = 3  # outstanding jobs: one in each direction and one being handled
WARMUP_S, BARE_S = 4.0, 5.0  # warm-up time, and measurement time for the plain sockets
NAMESPACE = 0x40000000  # CLONE_NEWNET
WITH_PARENT = 1, signal.SIGKILL  # prctl: exit with the parent
libc = ctypes.CDLL(None)
# From linux/if_tun.h: a TUN device without link headers and with virtio headers, which let
# the kernel pass many TCP segments as one packet.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
PACKETS, SEGMENTS = 0x1 | 0x1000 | 0x4000, 0x1 | 0x2 | 0x4
VIRTIO = struct.Struct("=BBHHHH")  # flags, GSO type, header length, segment size, checksum fields
LINUX = {"tcp_rmem": "4096 131072 6291456", "tcp_wmem": "4096 16384 4194304"}
UP = (
    "link set lo up",
    "addr add {0}/24 dev line",
    "link set line up txqueuelen 10000",
    "route replace 10.98.0.0/24 dev line src {0} congctl cubic",
)


def host(address: str) -> int:
    """Move this process to a new network namespace, and return its end of the link."""
    assert not libc.unshare(NAMESPACE), "only root may make network namespaces"
    end = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", b"line", PACKETS))
    fcntl.ioctl(end, TUNSETOFFLOAD, SEGMENTS)
    for words in UP:
        subprocess.run(["ip", *words.format(address).split()], check=True)
    for name, value in LINUX.items():
        Path("/proc/sys/net/ipv4", name).write_text(value)
    return end


def on_line(packet: bytes) -> int:
    """Return the bytes that ``packet`` occupies on the link after segmentation."""
    _, segments, header, size, *_ = VIRTIO.unpack_from(packet)
    length = len(packet) - VIRTIO.size
    return length + (math.ceil((length - header) / size) - 1) * header if segments else length


def carry(
    source: int, sink: int, seen: Any, loss: float, slower: float, delay_s: float = DELAY_S
) -> None:
    """Forward one direction of the link forever, counting bytes and drops in ``seen``."""
    libc.prctl(*WITH_PARENT)
    under_way: deque[tuple[float, bytes]] = deque()
    free_s = 0.0  # when the link is next free
    while True:
        now_s = time.monotonic()
        while under_way and under_way[0][0] <= now_s:
            os.write(sink, under_way.popleft()[1])
        left_s = under_way[0][0] - now_s if under_way else None
        if not select.select([source], [], [], left_s and max(0.0, left_s))[0]:
            continue
        packet, now_s = os.read(source, 2**17), time.monotonic()
        if free_s - now_s > slower * QUEUE_S or random.random() < loss:
            seen[1] += 1
            continue
        size = on_line(packet)
        seen[0] += size
        free_s = max(free_s, now_s) + slower * size / RATE
        under_way.append((free_s + slower * delay_s, packet))


def bare(streams: int, there: int, seen: Any) -> float:
    """Return the share of the link that plain sockets achieve in each direction."""

    def pump(one: socket.socket) -> None:
        def send() -> None:
            with suppress(OSError):  # the connection was closed
                while True:
                    one.sendall(bytes(2**20))

        threading.Thread(target=send, daemon=True).start()
        with suppress(OSError):
            while one.recv(2**20):
                pass

    def far() -> None:
        libc.prctl(*WITH_PARENT)
        libc.setns(there, NAMESPACE)
        begin([socket.create_connection((SERVER, 5556)) for _ in range(streams)])
        time.sleep(60.0)

    def begin(ends: list[socket.socket]) -> None:
        for one in ends:
            threading.Thread(target=pump, args=(one,), daemon=True).start()

    with socket.create_server((SERVER, 5556)) as door:
        pid = forked(far)
        begin([door.accept()[0] for _ in range(streams)])
    time.sleep(WARMUP_S)
    before, began_s = sum(way[0] for way in seen), time.monotonic()
    time.sleep(BARE_S)
    share = (sum(way[0] for way in seen) - before) / 2 / RATE / (time.monotonic() - began_s)
    reap([pid])
    return share


class Compressing(Echo):
    """A runner that computes nothing but compresses every result."""

    def __init__(self, d: int, compressor: str) -> None:
        super().__init__(d)
        self._compress = COMPRESSORS.parse(compressor).compress
        self._payload = np.random.default_rng(0).standard_normal(d)

    def compute(self, jobs: list[Job]) -> list[Job]:
        return [job.set_result(0.0, self._compress(self._payload).encode()[0]) for job in jobs]


def exchanged(
    streams: int, d: int, jobs: int, there: int, folder: Path, compressor: str
) -> tuple[float, int]:
    """Return the model bytes per second each way and the run's byte count. 0 streams: a relay."""
    address = f"tcp://{SERVER}:5555?streams={streams}" if streams else f"relay://{SERVER}:5556"
    relay = [] if streams else [forked(lambda: Relay(f"tcp://{SERVER}:5556", folder).run())]

    def work() -> None:
        libc.prctl(*WITH_PARENT)
        libc.setns(there, NAMESPACE)
        runner = Compressing(d, compressor) if compressor else Echo(d)
        # Replace the task in this forked process, so that only messages are timed.
        worker.build_from_welcome = lambda text, device: (runner, kinds(np.zeros(d), {}))  # type: ignore[assignment]
        worker.Worker(address, "w", folder).run()

    pid = forked(work)
    table = {"task": f"quadratic({d})", "algorithm": "pure", "fleet": {"workers": 1}}
    (experiment,) = from_table(table)
    engine = ENGINES["zmq"](address, keys=str(folder), processes=0, suspect_after_s=5.0)
    backend = ZmqBackend(experiment, engine, None)
    while not any(isinstance(event, ProcessReady) for event in backend.collect(1.0)):
        pass
    models = [np.zeros(d) for _ in range(AT_ONCE + 1)]  # a repeated model would not be sent again

    def give(serial: int) -> None:
        backend.submit(Job(serial, 0, serial, models[serial % len(models)], serial))

    for serial in range(AT_ONCE):
        give(serial)
    came: list[float] = []
    warm_s, before = time.perf_counter() + WARMUP_S, 0  # warm-up results while TCP ramps up
    while len(came) <= before + jobs:
        for _ in backend.collect(1.0):
            came.append(time.perf_counter())
            before += came[-1] < warm_s
            give(len(came) + AT_ONCE - 1)
    status = backend.status()
    print(f"{streams} streams: resends {status['resends']}, duplicates {status['duplicates']}")
    reap([pid, *relay])
    backend.close()
    return jobs * d * 8 / (came[-1] - came[before]), status["bytes_in"] + status["bytes_out"]


def main() -> None:
    asked = arguments(
        str(__doc__).split("\n")[0],
        streams={"type": int, "nargs": "+", "default": [1, 8], "help": "0: a relay"},
        loss={"type": float, "default": 0.0, "help": "share of packets that are lost"},
        delay={"type": float, "default": DELAY_S, "help": "seconds, each way"},
        compressor={"default": "", "help": "of results, as absmax(4); the share is the models'"},
        bare={"action": "store_true", "help": "what sockets use without any protocol, too"},
        slower={
            "type": float,
            "default": 1.0,
            "help": "times: less a second, and later, so that the line holds as much; for a "
            "machine whose cores, which encrypt, would be the limit",
        },
    )
    print(where())
    began_s = time.monotonic()
    d, figures, targets = 10**8 // 8, {}, {}
    ends = [host(WORKER)]
    there = os.open("/proc/self/ns/net", os.O_RDONLY)
    ends.append(host(SERVER))
    seen = [RawArray(ctypes.c_uint64, 2) for _ in ends]
    ways = zip(ends, reversed(ends), seen, strict=True)
    relays = [forked(partial(carry, *way, asked.loss, asked.slower, asked.delay)) for way in ways]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for one in (keys.SERVER, "w", RELAY):
            keys.new(folder, one)
            keys.authorize(folder, one, keys.show(folder, one))
        for streams in asked.streams:
            if asked.bare and streams:
                share = asked.slower * bare(streams, there, seen)
                print(f"{streams} bare sockets: {share:.2f} of the line", flush=True)
            before = sum(way[0] for way in seen)
            jobs = (2 if asked.quick else 5) * (1 if streams < 2 else 4)
            rate, counted = exchanged(streams, d, jobs, there, folder, asked.compressor)
            share, extra = (
                asked.slower * rate / RATE,
                (sum(way[0] for way in seen) - before) / counted,
            )
            dropped = sum(way[1] for way in seen)
            told = f"{share:.2f} of the line, bytes {extra:.3f}, dropped packets {dropped}"
            print(f"{streams} streams: {told}", flush=True)
            figures[f"{streams} streams"] = [share, extra]
            targets[f"{streams} streams: bytes within 5%"] = abs(extra - 1) < 0.05
    reap(relays)
    *spent_s, _ = os.times()
    print(f"{sum(spent_s) / (time.monotonic() - began_s):.1f} cores were busy")
    targets["0.8 of the line"] = max(share for share, _ in figures.values()) >= 0.8
    finish(figures, targets)


if __name__ == "__main__":
    main()
