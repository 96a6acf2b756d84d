"""The host file: which machines take part in a run, and where each of them is heard."""

import ipaddress
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import tomli_w
from pydantic import AfterValidator, Field

from offbeat.core.deprecation import old_names
from offbeat.core.errors import ConfigError, nearest
from offbeat.core.registry import settings
from offbeat.core.toml_files import load_toml
from offbeat.runtime.engines.zmq.protocol.wire import MOST_STREAMS
from offbeat.runtime.engines.zmq.routes.direct import STREAMS

__all__ = ["Host", "HostNode", "Hosts", "endpoint", "from_table", "matching", "name", "read_hosts"]

PORT = 5555
MOST_HOSTS = 4096
MOST_SLOTS = 128  # of one host
MOST_NAME = 40  # what is put behind it still makes a label of at most 63 characters
NAME = re.compile(rf"[a-z]([a-z0-9-]{{0,{MOST_NAME - 2}}}[a-z0-9])?")
LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?"
ADDRESS = rf"{LABEL}(\.{LABEL})*"
RELAY = "relay://"
OWN = "relay|tcp|ipc|inproc|file|local|memory"  # what is no store of objects that all reach
THROUGH = (
    rf"{RELAY}({ADDRESS}|\[[0-9a-f:.]+\]):\d{{1,5}}"
    rf"|(?!({OWN})://)[a-z][a-z0-9+]*://[A-Za-z0-9_.@/+-]+|(/[A-Za-z0-9_.+-]+)+"
)


def matching(pattern: str | re.Pattern[str], text: str, sentence: str) -> str:
    """``text``, if it is as ``pattern`` says; else a ConfigError: "text" ``sentence``."""
    if not re.fullmatch(pattern, text):
        raise ConfigError(f'"{text}" {sentence}')
    return text


def name(text: str) -> str:
    """``text``, which files, units and DNS can take as a name.

    >>> name("gpu-1")
    'gpu-1'
    >>> name("GPU 1")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: "GPU 1" is no name; take lower-case letters, digits and \
hyphens, a letter first, at most 40
    """
    taken = f"take lower-case letters, digits and hyphens, a letter first, at most {MOST_NAME}"
    return matching(NAME, text, f"is no name; {taken}")


def _address(text: str) -> str:
    if ":" in text and "%" in text:  # Python accepts any characters as the zone
        sentence = "is no address; an IPv6 zone names an interface, as in fe80::1%eth0"
        matching(r"[^%]+%[A-Za-z0-9_.-]{1,15}", text, sentence)
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        no_number = rf"(?![\d.]+$){ADDRESS}"
        return matching(no_number, text, "is no address; give a host name, IPv4 or IPv6 address")


def _device(text: str) -> str:
    sentence = "is no device; give cpu, cuda (one a slot) or cuda:0"
    return matching(r"cpu|cuda|cuda:\d{1,2}", text, sentence)


def _remote(text: str) -> str:
    sentence = "is nothing that ssh connects to; give host or user@host"
    return matching(rf"([a-z_][a-z0-9_-]*@)?{ADDRESS}", text, sentence)


def _through(text: str) -> str:
    give = "give a folder, /shared/run, a bucket, s3://bucket/run, or relay://host:5556"
    return matching(THROUGH, text.rstrip("/"), f"is nothing that all reach each other by; {give}")


Name = Annotated[str, AfterValidator(name)]
Port = Annotated[int, Field(ge=1, le=65535)]


@settings
class Host:
    """One machine.

    Args:
        name: of the host; of its node, too, where it has one slot.
        address: under which the other hosts reach it.
        port: of its first node; those of the others follow. The server listens on it, too.
        device: of its nodes: cpu, cuda (slot 0 on cuda:0, slot 1 on cuda:1, ...) or cuda:0.
        slots: nodes that run there; 0: it only serves.
        ssh: how the launcher gets there, as user@host; by its address, where nothing is said.
        streams: TCP connections that messages to each of its nodes go over, in turn; 8 for a
            host that is fast and far away.
    """

    name: Name
    address: Annotated[str, AfterValidator(_address)]
    port: Port = PORT
    device: Annotated[str, AfterValidator(_device)] = "cpu"
    slots: Annotated[int, Field(ge=0, le=MOST_SLOTS)] = 1
    ssh: Annotated[str, AfterValidator(_remote)] | None = None
    streams: Annotated[int, Field(ge=1, le=MOST_STREAMS)] = 1

    @property
    def remote(self) -> str:
        """What ssh connects to."""
        return self.ssh or self.address

    def nodes(self) -> "list[HostNode]":
        """Its nodes, ``gpu1`` or ``gpu1-0``, ``gpu1-1``, ..., in order."""
        return [
            HostNode(
                f"{self.name}-{slot}" if self.slots > 1 else self.name,
                self.name,
                self.address,
                self.port + slot,
                f"cuda:{slot}" if self.device == "cuda" else self.device,
                self.streams,
            )
            for slot in range(self.slots)
        ]


class HostNode(NamedTuple):
    """A participant: a worker of a server, or a peer."""

    name: str
    host: str
    address: str
    port: int
    device: str
    streams: int = 1
    through: str = ""

    @property
    def endpoint(self) -> str:
        """Where it is reached.

        >>> HostNode("a", "a", "::1", 5555, "cpu").endpoint
        'tcp://[::1]:5555'
        >>> HostNode("a", "a", "10.0.0.1", 5555, "cpu", streams=8).endpoint
        'tcp://10.0.0.1:5555?streams=8'
        >>> HostNode("a", "a", "10.0.0.1", 5555, "cpu", through="/shared/run").endpoint
        '/shared/run/a'
        """
        if self.through:
            return f"{self.through}/{self.name}"
        return endpoint(self.address, self.port, self.streams)


class Hosts(NamedTuple):
    """The machines of a run; ``server`` is the one that serves, where a method has a server."""

    hosts: tuple[Host, ...]
    server: Host | None = None
    through: str = ""
    """A folder, bucket or relay by which they reach each other; "": at their addresses."""

    @property
    def mailbox(self) -> bool:
        """Whether that is a folder or bucket, which has no keys."""
        return bool(self.through) and not self.relay

    @property
    def relay(self) -> bool:
        """Whether it is a relay."""
        return self.through.startswith(RELAY)

    def nodes(self) -> list[HostNode]:
        """All participants, in order; see ``Topology.seated`` for which node of a graph each is."""
        nodes = [node for host in self.hosts for node in host.nodes()]
        return [node._replace(through=self.through) for node in nodes]

    def node(self, wanted: str) -> HostNode:
        """A node, by its name."""
        nodes = self.nodes()
        for node in nodes:
            if node.name == wanted:
                return node
        raise ConfigError(f'no node is called "{wanted}"{nearest(wanted, [n.name for n in nodes])}')

    def toml(self) -> str:
        """The text of a host file that says the same."""
        head = {"server": self.server.name} if self.server else {}
        head |= {"through": self.through} if self.through else {}
        unsaid = COMMON if self.through else ()
        tables = [
            {k: v for k, v in vars(one).items() if v is not None and k not in unsaid}
            for one in self.hosts
        ]
        return tomli_w.dumps({**head, "hosts": tables})

    def serving(self) -> Host:
        """The host of the server; a ConfigError where the file names none."""
        if self.server is None:
            raise ConfigError(
                f"the method has a server: say on which host it runs, as "
                f'server = "{self.hosts[0].name}"'
            )
        return self.server


def endpoint(address: str, port: int, streams: int = 1) -> str:
    """``tcp://address:port``, an IPv6 address in brackets."""
    host = f"[{address}]" if ":" in address else address
    return f"tcp://{host}:{port}" + (f"{STREAMS}{streams}" if streams > 1 else "")


def read_hosts(path: Path) -> Hosts:
    """The machines that a host file lists.

    A host file is TOML: ``[[hosts]]`` with the fields of ``Host``; ``server = "name"`` says which
    of them serves; ``port = 6000`` and ``streams = 8`` are those of hosts that say none.  Where no
    port is open, ``through = "/shared/run"`` says what they reach each other by instead.

    Raises:
        ConfigError: naming the file, and every mistake in it.
    """
    table = load_toml(path)
    try:
        return from_table(table)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


COMMON = ("port", "streams")
KEYS = ("server", "through", *COMMON, "hosts")


def from_table(table: Mapping[str, Any]) -> Hosts:
    """The machines that a table describes; all its mistakes are told at once."""
    mistakes = [f'unknown key "{key}"{nearest(key, KEYS)}' for key in table if key not in KEYS]
    tables = table.get("hosts")
    if not isinstance(tables, list) or not tables or not all(isinstance(t, dict) for t in tables):
        example = 'name = "a", address = "10.0.0.1"'
        raise ConfigError(
            "\n".join([*mistakes, f"list the hosts, each as [[hosts]] with {example}"])
        )
    if len(tables) > MOST_HOSTS:
        raise ConfigError(f"{len(tables)} hosts; at most {MOST_HOSTS}")
    default = {key: table[key] for key in COMMON if key in table}
    hosts = []
    for number, one in enumerate(tables):
        try:
            hosts.append(Host(**{**default, **one}))
        except ConfigError as error:
            mistakes.append(f"hosts[{number}]: {error}")
    server = next((host for host in hosts if host.name == table.get("server")), None)
    if "server" in table and server is None and not mistakes:
        names = [host.name for host in hosts]
        mistakes.append(
            f'server: no host is called "{table["server"]}"{nearest(str(table["server"]), names)}'
        )
    through = ""
    if "through" in table:
        try:
            through = _through(str(table["through"]))
        except ConfigError as error:
            mistakes.append(f"through: {error}")
        mistakes += [
            f"{key}: nobody listens where all go through something else; leave it out"
            for key in COMMON
            if any(key in one for one in (table, *tables))
        ]
    mistakes += _clashes(hosts, server, through)
    if mistakes:
        raise ConfigError("\n".join(mistakes))
    return Hosts(tuple(hosts), server, through)


def _clashes(hosts: list[Host], server: Host | None, through: str) -> list[str]:
    """What no host can see alone."""
    wrong = []
    nodes = [node for host in hosts for node in host.nodes()]
    if server is not None and any(node.name == "server" for node in nodes):
        wrong.append('no node can be called "server": the keys of the server are; rename its host')
    if through.startswith(RELAY) and any(node.name == "relay" for node in nodes):
        wrong.append('no node can be called "relay": the keys of the relay are; rename its host')
    if hosts and not nodes:
        wrong.append("no host has a slot, so nobody would compute")
    names = [node.name for node in nodes] + [host.name for host in hosts if host.slots != 1]
    wrong += [f'"{name}" is there {n} times' for name, n in Counter(names).items() if n > 1]
    if through:
        return wrong
    ears = [(node.address, node.port) for node in nodes]
    if server is not None and server.slots == 0:
        ears.append((server.address, server.port))
    wrong += [
        f"{n} nodes would listen on {endpoint(*ear)}; give their hosts other ports"
        for ear, n in Counter(ears).items()
        if n > 1
    ]
    wrong += [
        f'"{node.name}" would listen on port {node.port}; give its host a lower port'
        for node in nodes
        if node.port > 65535
    ]
    return wrong


__getattr__ = old_names(__name__)
