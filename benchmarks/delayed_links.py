"""A cluster like that of ``race_cluster.py``, whose packets arrive after a delay.

Each rank's link is a TUN device, whose rate the kernel limits. One process passes the packets on,
since not every kernel has netem. What several ranks send to one does not queue at the receiver.
"""

import fcntl
import multiprocessing
import os
import selectors
import struct
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from race_cluster import SUBNET, run_commands

TUNSETIFF, IP_PACKETS = 0x400454CA, 0x1001  # from linux/if_tun.h
MTU, HEADER_BYTES = 9000, 52
PAYLOAD_SHARE = 1 - HEADER_BYTES / MTU
DESTINATION = slice(16, 20)  # in an IPv4 header


def forward_packets(devices: list[int], delay_s: float) -> None:
    """Write each packet to the device of its destination, after the delay."""
    prefix = [int(part) for part in SUBNET.split(".")]
    by_address = {bytes([*prefix, rank + 1]): device for rank, device in enumerate(devices)}
    selector = selectors.DefaultSelector()
    for device in devices:
        selector.register(device, selectors.EVENT_READ)
    travelling: deque[tuple[float, bytes]] = deque()
    while True:
        for key, _ in selector.select(travelling[0][0] - time.monotonic() if travelling else None):
            if (packet := os.read(key.fd, MTU))[DESTINATION] in by_address:
                travelling.append((time.monotonic() + delay_s, packet))
        while travelling and travelling[0][0] <= time.monotonic():
            _, packet = travelling.popleft()
            os.write(by_address[packet[DESTINATION]], packet)


@contextmanager
def connect_ranks(ranks: int, bandwidth: float, delay_s: float) -> Iterator[None]:
    """Give each rank a namespace and a link within the block. Call ``enter_cluster(0)`` first."""
    devices = []
    queue = f"tbf rate {8 * bandwidth:.0f}bit burst {4 * MTU} latency 1s"
    for rank in range(ranks):
        devices.append(os.open("/dev/net/tun", os.O_RDWR))
        fcntl.ioctl(devices[-1], TUNSETIFF, struct.pack("16sH22x", b"eth", IP_PACKETS))
        run_commands(
            [
                f"ip netns add rank{rank}",
                f"ip link set eth netns rank{rank}",
                f"ip -n rank{rank} address add {SUBNET}.{rank + 1}/24 dev eth",
                f"ip -n rank{rank} link set eth up mtu {MTU} txqueuelen 10000",
                f"ip -n rank{rank} link set lo up",
                f"tc -n rank{rank} qdisc replace dev eth root {queue}",
            ]
        )
    context = multiprocessing.get_context("fork")
    router = context.Process(target=forward_packets, args=(devices, delay_s), daemon=True)
    router.start()
    try:
        yield
    finally:
        router.kill()
        router.join()
        for device in devices:
            os.close(device)
        run_commands([f"ip netns delete rank{rank}" for rank in range(ranks)])
