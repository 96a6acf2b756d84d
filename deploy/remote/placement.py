"""Turns a host list and the hosts' facts into a host file, and shares out GPUs and cores."""

import random
import socket
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.deploy.logins import Login
from offbeat.deploy.remote.host_lists import LOCALHOST, Slots, is_loopback, name_hosts
from offbeat.deploy.remote.probing import HostFacts
from offbeat.deploy.render import FIRST_PORT, PORTS
from offbeat.runtime.launch.supervisor import LOOPBACK
from offbeat.runtime.network.hosts import PORT, Hosts, from_table

PORT_TRIES = 100


class NodeShare(NamedTuple):
    """What a node gets of its host.

    Attributes:
        login: That of the host.
        device: The value of ``--device``. With "cpu", the host file decides.
        threads: For each process; 0 leaves the number as it is.
        is_first: Whether it is the host's first node.
        copy: The node in whose copy of the project it works.
    """

    login: Login
    device: str
    threads: int
    is_first: bool
    copy: str


def list_logins(listed: Hosts | Slots, local_home: Path) -> dict[str, Login]:
    """Return the login of each host, by its name."""
    local = Login(LOCALHOST, local_home=str(local_home))
    if not isinstance(listed, Hosts):
        logins = [local if host == LOCALHOST else Login(host) for host in listed]
        return dict(zip(name_hosts(list(listed)), logins, strict=True))
    if listed.through:
        raise ConfigError(
            f"--hosts needs direct connections, but the host file has through = {listed.through}. "
            "For a relay, use: offbeat deploy ssh train.py --nodes hosts.toml"
        )
    return {
        host.name: local if is_loopback(host.remote) else Login(host.remote)
        for host in listed.hosts
        if host.slots
    }


def propose_host_files(
    listed: Hosts | Slots, facts: Mapping[str, HostFacts], processes: int
) -> list[Hosts]:
    """Return the host files to try in turn.

    The hosts may reach each other as this machine reaches them, or only at private addresses.
    """
    if isinstance(listed, Hosts):
        return [Hosts(tuple(host for host in listed.hosts if host.slots))]
    slots = dict(zip(facts, (count // processes for count in listed.values()), strict=True))
    remote = [host for host in facts.values() if not host.login.local_home]
    if not remote:
        return [_make_host_file(slots, [LOOPBACK], _find_free_ports(sum(slots.values())))]
    here = remote[0].client_address or socket.getfqdn()
    private = [host.own_address or here for host in facts.values()]
    public = [
        host.ssh_address if host.ssh_address and not is_loopback(host.ssh_address) else address
        for host, address in zip(facts.values(), private, strict=True)
    ]
    choices = [public] if public == private else [public, private]
    return [_make_host_file(slots, addresses, PORT) for addresses in choices]


def _make_host_file(slots: Mapping[str, int], addresses: list[str], first_port: int) -> Hosts:
    used: Counter[str] = Counter()  # two aliases may be one host
    tables = []
    for (name, count), address in zip(slots.items(), addresses, strict=True):
        port = first_port + used[address]
        tables.append({"name": name, "address": address, "port": port, "slots": count})
        used[address] += count
    return from_table({"hosts": tables})


def _find_free_ports(count: int) -> int:
    """Return the first of so many consecutive ports on the loopback interface."""
    for first in random.sample(range(FIRST_PORT, FIRST_PORT + PORTS), PORT_TRIES):
        try:
            for port in range(first, first + count):
                socket.create_server((LOOPBACK, port)).close()
        except OSError as error:
            why = error.strerror
        else:
            return first
    raise ConfigError(f"--hosts: localhost has no free ports ({why}). Set one in hosts.toml.")


def share_hosts(
    hosts: Hosts,
    facts: Mapping[str, HostFacts],
    processes: int,
    kind: ScriptKind = ScriptKind.PORTED,
) -> tuple[dict[str, NodeShare], list[str]]:
    """Return each node's share, and notes on GPUs that are idle or shared.

    The ranks of an unchanged script share their host's GPUs and files, as under torchrun.
    """
    shares, notes = {}, []
    for login in dict.fromkeys(host.login for host in facts.values()):
        entries = [host for host in hosts.hosts if facts[host.name].login == login]
        cores, gpus = facts[entries[0].name].cores, facts[entries[0].name].gpus
        nodes = [node for host in entries for node in host.nodes()]
        size = max(host.nproc_per_node or processes for host in entries)
        total, groups = size * len(nodes), gpus // size
        assigns_gpus = all(host.device == "cpu" for host in entries)
        threads = max(cores // total, 1) if cores and len(nodes) > 1 else 0
        for index, node in enumerate(nodes):
            has_own_gpus = assigns_gpus and groups and len(nodes) > 1 and not kind.has_global_ranks
            device = f"cuda:{index % groups}" if has_own_gpus else "cpu"
            copy = nodes[0].name if kind.has_global_ranks else node.name
            shares[node.name] = NodeShare(login, device, threads, is_first=index == 0, copy=copy)
        if assigns_gpus and gpus not in (0, total):
            notes.append(
                f"{login.destination} has {gpus} GPUs for {total} processes. For one process on "
                f'each GPU, list it as "{login.destination} slots={gpus}".'
            )
    return shares, notes
