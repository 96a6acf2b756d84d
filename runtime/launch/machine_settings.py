"""Turns a list of hosts into the settings of one machine of ``offbeat launch``."""

from pathlib import Path
from typing import Any

from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.network.hosts import Hosts
from offbeat.runtime.network.peer_limits import check_peer_count
from offbeat.runtime.network.transport import keys


def make_launch_settings(hosts: Hosts, name: str, processes: int, **given: Any) -> LaunchSettings:
    """Return the settings of the node ``name``. Hosts that specify none have so many ``processes``.

    Raises:
        ConfigError: They cannot work.
    """
    system.require_posix("offbeat launch")
    nodes = hosts.nodes()
    names = [node.name for node in nodes]
    if not name:
        raise ConfigError(f"--name: say which machine this is, as in --name {names[0]}")
    node = hosts.node(name)
    is_open = given.get("keys") and not hosts.through
    defaults: dict[str, Any] = {
        "bind": keys.choose_bind(node.endpoint) if is_open else node.endpoint,
        "min_replicas": len(nodes) // 2 + 1,
    }
    if given.get("kind") is ScriptKind.UNCHANGED:
        computers = [host.address for host in hosts.hosts for _ in range(host.slots)]
        given |= {"computers": computers, "save_every_s": 0.0}
        defaults["min_replicas"] = len(nodes)
        # A rehearsal on localhost runs whatever an emulation runs.
        is_local = all(keys.loopback(one.endpoint) for one in nodes)
        defaults["maps_devices"] = is_local and not hosts.through
        given["max_batch"] = next(
            one.max_batch or 0 for one in hosts.hosts if one.name == node.host
        )
    counts = [host.nproc_per_node or processes for host in hosts.hosts for _ in range(host.slots)]
    endpoints = [one.endpoint for one in nodes]
    settings = LaunchSettings(names, endpoints, counts, names.index(name), **defaults | given)
    check_machines(len(nodes), settings.min_replicas, hosts.mailbox)
    if not settings.emulation:  # then it has a connection to each other machine
        check_peer_count(len(nodes) - 1)
    if settings.keys:  # before the script has spent minutes on its model
        keys.identity(Path(settings.keys), name)
        for other in set(names) - {name}:
            keys.public(Path(settings.keys), other)
    elif not all(map(keys.loopback, [settings.bind, *endpoints])):
        raise ConfigError(
            f"--keys: machines on a network need keys. Run offbeat keys new {name}, admit each "
            "other machine with offbeat keys authorize NAME KEY, and pass --keys FOLDER."
        )
    return settings


def check_machines(count: int, min_replicas: int, has_mailbox: bool) -> None:
    """Raise ConfigError if so many machines could never train a script."""
    if has_mailbox:
        raise ConfigError(
            "through: a folder or a bucket cannot carry the rounds of DistributedOptimizer. Use "
            'through = "relay://host:5556", or open a port on each machine.'
        )
    if min_replicas > count:
        raise ConfigError(
            f"min_replicas is {min_replicas}, but the number of machines is {count}. Lower it, or "
            "list more."
        )
