"""The host file: which machines take part in a run, and where each is reached."""

import ipaddress
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import tomli_w
from pydantic import AfterValidator, Field

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import settings
from offbeat.core.toml_files import load_toml
from offbeat.runtime.network.protocol.wire import MAX_STREAMS
from offbeat.runtime.network.routes.direct import STREAMS

PORT = 5555
MAX_HOSTS = 4096
MAX_SLOTS = 128  # per host
MAX_NAME_LENGTH = 40  # with any suffix, it still fits a DNS label of 63 characters
NAME = re.compile(rf"[a-z]([a-z0-9-]{{0,{MAX_NAME_LENGTH - 2}}}[a-z0-9])?")
LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9])?"
ADDRESS = rf"{LABEL}(\.{LABEL})*"
RELAY = "relay://"
OTHER_SCHEMES = (
    "relay|tcp|ipc|inproc|file|local|memory"  # URL schemes that are not shared object stores
)
THROUGH = (
    rf"{RELAY}({ADDRESS}|\[[0-9a-f:.]+\]):\d{{1,5}}"
    rf"|(?!({OTHER_SCHEMES})://)[a-z][a-z0-9+]*://[A-Za-z0-9_.@/+-]+|(/[A-Za-z0-9_.+-]+)+"
)


def matching(pattern: str | re.Pattern[str], text: str, sentence: str) -> str:
    """Validate ``text`` against a regular expression.

    Args:
        pattern: Must match the whole text.
        text: The value to check.
        sentence: The rest of the error message, which starts with the quoted text.

    Returns:
        ``text``.

    Raises:
        ConfigError: It does not match.
    """
    if not re.fullmatch(pattern, text):
        raise ConfigError(f'"{text}" {sentence}')
    return text


def name(text: str) -> str:
    """Return ``text`` if it is valid as a file, service and DNS name; else raise ConfigError.

    >>> name("gpu-1")
    'gpu-1'
    >>> name("GPU 1")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: "GPU 1" is not a valid name. Use lower-case letters, digits and \
hyphens, starting with a letter, at most 40.
    """
    rule = (
        f"lower-case letters, digits and hyphens, starting with a letter, at most {MAX_NAME_LENGTH}"
    )
    return matching(NAME, text, f"is not a valid name. Use {rule}.")


def _address(text: str) -> str:
    if ":" in text and "%" in text:  # Python accepts any characters as the zone
        problem = "is not a valid address. An IPv6 zone names an interface, as in fe80::1%eth0."
        matching(r"[^%]+%[A-Za-z0-9_.-]{1,15}", text, problem)
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        host_name = rf"(?![\d.]+$){ADDRESS}"
        problem = "is not a valid address. Use a host name, or an IPv4 or IPv6 address."
        return matching(host_name, text, problem)


def _device(text: str) -> str:
    problem = "is not a valid device. Use cpu, cuda (one GPU per slot), cuda:0 or mps."
    return matching(r"cpu|mps|cuda|cuda:\d{1,2}", text, problem)


def _remote(text: str) -> str:
    problem = "is not a valid ssh destination. Use host or user@host."
    return matching(rf"([a-z_][a-z0-9_-]*@)?{ADDRESS}", text, problem)


def _check_route(text: str) -> str:
    problem = (
        "is not a valid route. Use a folder (/shared/run), a bucket (s3://bucket/run) or "
        "relay://host:5556."
    )
    return matching(THROUGH, text.rstrip("/"), problem)


Name = Annotated[str, AfterValidator(name)]
Port = Annotated[int, Field(ge=1, le=65535)]


@settings
class Host:
    """One machine in a host file.

    Args:
        name: The host's name, and its node's if it has one slot.
        address: The address at which the other hosts reach it.
        port: The port of its first node, and of the server if it has one. Other nodes follow.
        device: "cpu", "cuda" (slot 0 on cuda:0, slot 1 on cuda:1, ...) or one GPU, such as
            "cuda:0" or a Mac's "mps".
        slots: How many nodes run on it; 0 if it only hosts the server.
        ssh: How the launcher logs in, as user@host; by default its address.
        streams: Parallel TCP connections to each of its nodes. Use 8 for a fast but distant host.
        nproc_per_node: The processes, one per GPU, in each of its nodes that runs a script with
            ``DistributedOptimizer``; by default the option of ``offbeat launch``.
        max_batch: The most samples that ``--balance batch-size`` gives one of its ranks in a batch,
            in place of the bound ``max_growth``.
    """

    name: Name
    address: Annotated[str, AfterValidator(_address)]
    port: Port = PORT
    device: Annotated[str, AfterValidator(_device)] = "cpu"
    slots: Annotated[int, Field(ge=0, le=MAX_SLOTS)] = 1
    ssh: Annotated[str, AfterValidator(_remote)] | None = None
    streams: Annotated[int, Field(ge=1, le=MAX_STREAMS)] = 1
    nproc_per_node: Annotated[int, Field(ge=1, le=MAX_SLOTS)] | None = None
    max_batch: Annotated[int, Field(ge=1)] | None = None

    @property
    def remote(self) -> str:
        """The ssh destination."""
        return self.ssh or self.address

    def nodes(self) -> "list[HostNode]":
        """Return its nodes in order, named ``gpu1``, or ``gpu1-0``, ``gpu1-1`` and so on."""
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
    """One process on a host: a worker of a server, or a peer."""

    name: str
    host: str
    address: str
    port: int
    device: str
    streams: int = 1
    through: str = ""

    @property
    def endpoint(self) -> str:
        """The address at which it is reached.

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
    """The machines of a run. ``server`` is the host of the server, if the method has one."""

    hosts: tuple[Host, ...]
    server: Host | None = None
    through: str = ""
    """The folder, bucket or relay through which they communicate; "" for direct connections."""

    @property
    def mailbox(self) -> bool:
        """Whether they communicate through a folder or bucket, which uses no keys."""
        return bool(self.through) and not self.relay

    @property
    def relay(self) -> bool:
        """Whether they communicate through a relay."""
        return self.through.startswith(RELAY)

    def nodes(self) -> list[HostNode]:
        """Return all nodes in the file's order. A topology with node names may reorder them."""
        nodes = [node for host in self.hosts for node in host.nodes()]
        return [node._replace(through=self.through) for node in nodes]

    def node(self, wanted: str) -> HostNode:
        """Return the node named ``wanted``, or raise ConfigError."""
        nodes = self.nodes()
        for node in nodes:
            if node.name == wanted:
                return node
        raise ConfigError(
            f'no node is called "{wanted}"{suggest_name(wanted, [n.name for n in nodes])}'
        )

    def toml(self) -> str:
        """Return the text of an equivalent host file."""
        head = {"server": self.server.name} if self.server else {}
        head |= {"through": self.through} if self.through else {}
        omitted = COMMON if self.through else ()
        tables = [
            {k: v for k, v in vars(host).items() if v is not None and k not in omitted}
            for host in self.hosts
        ]
        return tomli_w.dumps({**head, "hosts": tables})

    def serving(self) -> Host:
        """Return the host of the server, or raise ConfigError if the file names none."""
        if self.server is None:
            raise ConfigError(
                "the method has a server. Specify the host that it runs on, as "
                f'server = "{self.hosts[0].name}"'
            )
        return self.server


def endpoint(address: str, port: int, streams: int = 1) -> str:
    """Return ``tcp://address:port``, with brackets for IPv6 and a suffix for several streams."""
    host = f"[{address}]" if ":" in address else address
    return f"tcp://{host}:{port}" + (f"{STREAMS}{streams}" if streams > 1 else "")


def read_hosts(path: Path) -> Hosts:
    """Read a host file.

    It is TOML with a ``[[hosts]]`` table for each machine, holding the fields of ``Host``. At
    the top, ``server = "name"`` selects the server's host, and ``port`` and ``streams`` set
    defaults. If no port can be opened, ``through = "/shared/run"`` names a route to use instead.

    Args:
        path: The file.

    Returns:
        Its machines.

    Raises:
        ConfigError: It is invalid. The message lists every mistake.
    """
    table = load_toml(path)
    try:
        return from_table(table)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None


COMMON = ("port", "streams")
KEYS = ("server", "through", *COMMON, "hosts")


def from_table(table: Mapping[str, Any]) -> Hosts:
    """Return the machines in a parsed host file, or raise a ConfigError that lists all mistakes."""
    mistakes = [f'unknown key "{key}"{suggest_name(key, KEYS)}' for key in table if key not in KEYS]
    tables = table.get("hosts")
    if not isinstance(tables, list) or not tables or not all(isinstance(t, dict) for t in tables):
        example = 'name = "a", address = "10.0.0.1"'
        raise ConfigError(
            "\n".join([*mistakes, f"list the hosts, each as [[hosts]] with {example}"])
        )
    if len(tables) > MAX_HOSTS:
        raise ConfigError(f"{len(tables)} hosts; at most {MAX_HOSTS}")
    default = {key: table[key] for key in COMMON if key in table}
    hosts = []
    for number, fields in enumerate(tables):
        try:
            hosts.append(Host(**{**default, **fields}))
        except ConfigError as error:
            mistakes.append(f"hosts[{number}]: {error}")
    server = next((host for host in hosts if host.name == table.get("server")), None)
    if "server" in table and server is None and not mistakes:
        names = [host.name for host in hosts]
        mistakes.append(
            "server: no host is called "
            f'"{table["server"]}"{suggest_name(str(table["server"]), names)}'
        )
    through = ""
    if "through" in table:
        try:
            through = _check_route(str(table["through"]))
        except ConfigError as error:
            mistakes.append(f"through: {error}")
        mistakes += [
            f"{key}: has no effect with through, because no node listens. Remove it."
            for key in COMMON
            if any(key in fields for fields in (table, *tables))
        ]
    mistakes += _find_conflicts(hosts, server, through)
    if mistakes:
        raise ConfigError("\n".join(mistakes))
    return Hosts(tuple(hosts), server, through)


def _find_conflicts(hosts: list[Host], server: Host | None, through: str) -> list[str]:
    """Return the mistakes that involve more than one host."""
    mistakes = []
    nodes = [node for host in hosts for node in host.nodes()]
    if server is not None and any(node.name == "server" for node in nodes):
        mistakes.append('no node can be called "server", which names the server\'s key. Rename it.')
    if through.startswith(RELAY) and any(node.name == "relay" for node in nodes):
        mistakes.append('no node can be called "relay", which names the relay\'s key. Rename it.')
    if hosts and not nodes:
        mistakes.append("no host has a slot, so nothing would compute")
    names = [node.name for node in nodes] + [host.name for host in hosts if host.slots != 1]
    mistakes += [f'"{name}" appears {n} times' for name, n in Counter(names).items() if n > 1]
    if through:
        return mistakes
    listeners = [(node.address, node.port) for node in nodes]
    if server is not None and server.slots == 0:
        listeners.append((server.address, server.port))
    mistakes += [
        f"{n} nodes would listen on {endpoint(*listener)}. Give their hosts different ports."
        for listener, n in Counter(listeners).items()
        if n > 1
    ]
    mistakes += [
        f'"{node.name}" would listen on port {node.port}. Give its host a lower port.'
        for node in nodes
        if node.port > 65535
    ]
    return mistakes
