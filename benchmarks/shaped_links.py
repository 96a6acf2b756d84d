"""Runs a command in a new network namespace, whose loopback device the kernel slows down.

It needs Linux with ``unshare``, ``ip`` and ``tc``, but not root, and changes nothing outside the
namespace. Rates are in bits per second.
"""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

PORTS = range(40000, 40256)  # on a switch, the kernel gives out only these
SERVER_PORT = 39999
PEER_PORTS = range(39900, 39932)


def shape_switch(rate: float, burst_bytes: int = 2**17) -> str:
    """Return the shell commands for a switch, where each process receives at ``rate``.

    Packets queue by the TCP port to which they go. A server that listens on ``SERVER_PORT`` also
    sends at that rate, to all its workers together.
    """
    matches = [f"{end} {SERVER_PORT}" for end in ("sport", "dport")]
    matches += [f"dport {port}" for port in (*PEER_PORTS, *PORTS)]
    limit = f"rate {rate:.0f}bit burst {burst_bytes} cburst {burst_bytes} quantum 65536"
    rules = ["qdisc add dev lo root handle 1: htb"]
    for index, match in enumerate(matches, 1):
        queue = f"1:{index:x}"
        rules.append(f"class add dev lo parent 1: classid {queue} htb {limit}")
        selector = f"protocol ip prio 1 u32 match ip {match} 0xffff"
        rules.append(f"filter add dev lo parent 1: {selector} flowid {queue}")
    return "\n".join(
        [
            f"echo {PORTS[0]} {PORTS[-1]} > /proc/sys/net/ipv4/ip_local_port_range",
            "echo 0 > /proc/sys/net/ipv4/tcp_max_tw_buckets",  # a closed port is free at once
            "tc -batch - <<END",
            *rules,
            "END",
        ]
    )


def connect_peers_by_tcp() -> None:
    """Make the gossip peers that this process starts with ``engine="zmq"`` use the shaped link.

    They otherwise use Unix sockets, which bypass it. Call this only inside a namespace, since the
    peers have no keys.
    """
    from offbeat.runtime.engines.zmq import gossip

    def choose_port(folder: Path, name: str) -> str:
        return f"tcp://127.0.0.1:{PEER_PORTS[int(name.removeprefix('node-'))]}"

    gossip.choose_endpoint = choose_port


def run_in_namespace(command: Sequence[str], shaping: str = "") -> Any:
    """Run ``command`` behind the link that ``shaping`` makes; return its last line as JSON."""
    script = f'set -e\nip link set lo up\n{shaping}\nexec "$@"'
    unshare = ["unshare", "--map-root-user", "--net", "sh", "-c", script, "sh"]
    done = subprocess.run([*unshare, *command], stdout=subprocess.PIPE, check=False)
    if done.returncode:  # reported without the script, which has hundreds of lines
        raise subprocess.CalledProcessError(done.returncode, command, done.stdout)
    return json.loads(done.stdout.splitlines()[-1])
