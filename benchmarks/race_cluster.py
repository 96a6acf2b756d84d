"""The cluster of the races: gloo ranks on one switch, each in a network namespace of its own.

All of it lives inside a private namespace, so it needs no root and changes nothing outside.
"""

import ctypes
import gc
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from multiprocessing.connection import wait
from pathlib import Path

import torch.distributed as dist

from offbeat.core.system import retain_freed_memory
from offbeat.runtime.network.transport import keys

INSIDE = "OFFBEAT_RACE_NAMESPACE"  # an environment variable
SUBNET = "192.0.2"
STORE_PORT = 29500
TIMEOUT = timedelta(seconds=60)
BURST_BYTES = 3200  # two packets; an idle link lets this much pass at once


def run_commands(lines: list[str]) -> None:
    subprocess.run(["sh", "-ec", "\n".join(lines)], check=True)


def enter_cluster(ranks: int) -> None:
    """Restart this program in a private namespace, and build the switch there."""
    if os.environ.get(INSIDE) != str(os.getpid()):
        os.environ[INSIDE] = str(os.getpid())
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", "--mount", *sys.orig_argv])
    lines = ["mount -t tmpfs none /run", "ip link add switch up type bridge"]
    lines.append(f"ip netns attach switch {os.getpid()}")  # so that a rank can shape the links
    for rank in range(ranks):
        lines += [
            f"ip netns add rank{rank}",
            f"ip link add port{rank} type veth peer name eth netns rank{rank}",
            f"ip link set port{rank} master switch up",
            f"ip -n rank{rank} address add {SUBNET}.{rank + 1}/24 dev eth",
            f"ip -n rank{rank} link set eth up",
            f"ip -n rank{rank} link set lo up",
        ]
    run_commands(lines)


def shape_links(ranks: int, bandwidth: float | None, burst_bytes: int = BURST_BYTES) -> None:
    """Limit each rank's link to ``bandwidth`` bytes per second in each direction."""
    queue = "pfifo"
    if bandwidth is not None:
        queue = f"tbf rate {8 * bandwidth:.0f}bit burst {burst_bytes} latency 1s"
    lines = [f"tc -n switch qdisc replace dev port{rank} root {queue}" for rank in range(ranks)]
    lines += [f"tc -n rank{rank} qdisc replace dev eth root {queue}" for rank in range(ranks)]
    run_commands(lines)


@contextmanager
def split_into_sites(ranks: int, bandwidth: float, burst_bytes: int) -> Iterator[None]:
    """Within the block, the second half of the ranks is behind one link of that ``bandwidth``."""
    ports = [f"port{rank}" for rank in range(ranks // 2, ranks)]
    queue = f"tbf rate {8 * bandwidth:.0f}bit burst {burst_bytes} latency 1s"
    lines = ["ip link add site up type bridge", "ip link add near type veth peer name far"]
    lines += ["ip link set near master switch up", "ip link set far master site up"]
    lines += [f"tc qdisc replace dev {end} root {queue}" for end in ("near", "far")]
    run_commands([*lines, *(f"ip link set {port} master site" for port in ports)])
    yield
    lines = [f"ip link set {port} master switch" for port in ports]
    run_commands([*lines, "ip link delete near", "ip link delete site"])


def write_hosts(folder: Path, machines: int) -> tuple[Path, Path]:
    """Return a new host file and key folder for ``offbeat launch``, with machines m0, m1, ..."""
    hosts, key_folder = folder / "hosts.toml", folder / "keys"
    table = '[[hosts]]\nname = "m{}"\naddress = "{}.{}"\n'
    hosts.write_text("".join(table.format(i, SUBNET, i + 1) for i in range(machines)))
    for name in (f"m{i}" for i in range(machines)):
        keys.new(key_folder, name)
        keys.authorize(key_folder, name, keys.show(key_folder, name))
    return hosts, key_folder


def prepare_rank(rank: int) -> None:
    """Move this process behind its link, with the same system settings for every contender."""
    with open(f"/run/netns/rank{rank}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter the namespace of rank {rank}")
    os.environ["GLOO_SOCKET_IFNAME"] = "eth"
    # With more ranks than cores, an all-reduce is much slower if gloo's threads preempt each other.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    retain_freed_memory()  # offbeat does this, so the baselines do too


def run_ranks[T](function: Callable[[], T | None], ranks: int, bandwidth: float | None) -> T:
    """Limit the links to ``bandwidth``, and return the result of ``fork_ranks``."""
    shape_links(ranks, bandwidth)
    return fork_ranks(function, ranks)


def fork_ranks[T](function: Callable[[], T | None], ranks: int) -> T:
    """Call ``function`` on each rank of a new gloo group, until one of them returns a result."""
    context = multiprocessing.get_context("fork")  # the ranks need not load torch and the data
    receiver, sender = context.Pipe(duplex=False)
    store_is_open = context.Event()

    def run_rank(rank: int) -> None:
        gc.freeze()  # a collection would copy all inherited objects, in the middle of a run
        prepare_rank(rank)
        if rank > 0:
            store_is_open.wait(TIMEOUT.seconds)
        store = dist.TCPStore(
            f"{SUBNET}.1", STORE_PORT, ranks, rank == 0, TIMEOUT, wait_for_workers=False
        )
        store_is_open.set()
        dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks, timeout=TIMEOUT)
        if (result := function()) is not None:
            sender.send(result)
        time.sleep(TIMEOUT.seconds)  # the others may still need this rank's connections

    processes = [context.Process(target=run_rank, args=(rank,)) for rank in range(ranks)]
    for process in processes:
        process.start()
    try:
        wait([receiver, *(process.sentinel for process in processes)])
        if not receiver.poll():
            raise ChildProcessError(f"a rank failed in {function}")
        return receiver.recv()
    finally:
        for process in processes:
            process.kill()
        for process in processes:
            process.join()
