"""`offbeat doctor`: what stands in the way of a run on the machines of a host file.

Every check answers findings; what is wrong comes with what to mend.  A machine looks at itself and
at the way to all others; ``deploy.everywhere`` has every machine do so.
"""

import errno
import hashlib
import json
import platform
import socket
import stat
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import psutil
import zmq
from zmq.auth import load_certificate

from offbeat.algorithms.gossip import Gossip
from offbeat.core.deprecation import accepts_old_arguments
from offbeat.core.errors import ConfigError, nearest
from offbeat.deploy.plan import SERVER, as_run
from offbeat.runtime.engines.zmq.hosts import Host, Hosts, endpoint
from offbeat.runtime.engines.zmq.routes.mailbox import WORTH
from offbeat.runtime.engines.zmq.routes.mailbox_store import Letters
from offbeat.runtime.engines.zmq.routes.relay import RELAY
from offbeat.runtime.engines.zmq.transport import keys as keyring
from offbeat.runtime.experiment import files

__all__ = [
    "Finding",
    "Found",
    "Reached",
    "box_of",
    "digest",
    "ears",
    "fingerprint",
    "is_gossip",
    "listening",
    "look",
    "public_keys",
    "this_host",
    "versions",
]

CONNECT_S = 3.0  # for a host to answer
TRIES = 3  # of which the fastest is the latency
AT_ONCE = 32  # connections
PROBE_BYTES = 2**24  # sent to measure bandwidth
PROBE_S = 10.0  # for that
PACKAGES = ("offbeat", "torch", "numpy", "pyzmq", "msgspec")
DOCTOR = b"offbeat doctor\n"  # what it says to who connects
# A connection of ZeroMQ begins with this; the answer's bytes 12 to 31 name the mechanism.
SIGNATURE = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03"
Address = tuple[str, int]


class Finding(NamedTuple):
    """What one check found."""

    host: str
    """Where it was looked."""
    check: str
    state: str
    """good, note or wrong"""
    said: str
    mend: str = ""


class Found:
    """Collects findings of one host."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.all: list[Finding] = []

    @accepts_old_arguments
    def good(self, check: str, text: str) -> None:
        """All is well."""
        self.all.append(Finding(self.host, check, "good", text))

    @accepts_old_arguments
    def note(self, check: str, text: str, mend: str = "") -> None:
        """It may be meant."""
        self.all.append(Finding(self.host, check, "note", text, mend))

    @accepts_old_arguments
    def wrong(self, check: str, text: str, mend: str) -> None:
        """The run would not work."""
        self.all.append(Finding(self.host, check, "wrong", text, mend))


def this_host(hosts: Hosts, named: str | None) -> Host | None:
    """The host this is: as it was named, else by its addresses; None: none of them."""
    if named is not None:
        names = {host.name: host for host in hosts.hosts}
        if named not in names:
            raise ConfigError(f'no host is called "{named}"{nearest(named, names)}')
        return names[named]
    own = {a.address for addresses in psutil.net_if_addrs().values() for a in addresses}
    own |= {socket.gethostname(), socket.getfqdn()}
    mine = [host for host in hosts.hosts if host.address in own]
    return mine[0] if len(mine) == 1 else None


def ears(hosts: Hosts, host: Host) -> list[Address]:
    """Where the nodes of ``host`` listen; only the server does, where there is one."""
    if hosts.through:
        return []
    if hosts.server is not None:
        return [(host.address, host.port)] if host is hosts.server else []
    return [(node.address, node.port) for node in host.nodes()]


def look(
    hosts: Hosts,
    here: Host | None,
    *,
    keys: Path | None = None,
    experiment: Path | None = None,
    bind: bool = True,
) -> list[Finding]:
    """All that can be checked from this machine.

    Args:
        hosts: of the run.
        here: the one this is, if it is one of them.
        keys: the folder of keys of its node; or one that has such a folder for every node.
        experiment: the file of the run, to see that it can be read.
        bind: try its own ports too.
    """
    notes = Found(here.name if here else "here")
    if here is None:
        text = "this machine is none of the hosts, or several: only the way to them is looked at"
        notes.note("host", text, "say which it is: --host NAME")
    _programs(notes)
    if experiment is not None:
        _experiment(notes, experiment, hosts)
    if here is not None:
        if keys is not None:
            _keys(notes, hosts, here, keys)
        if bind:
            for ear in ears(hosts, here):
                with listening(notes, ear):
                    pass
    if hosts.mailbox:
        _mailbox(notes, hosts, here)
    elif hosts.relay:
        _relay(notes, hosts.through)
    known = [host for host in hosts.hosts if not hosts.through and _resolves(notes, host)]
    others = [ear for host in known if host is not here for ear in ears(hosts, host)]
    with ThreadPoolExecutor(AT_ONCE) as pool:
        answers = list(pool.map(_reach, others))
    for answer in answers:
        _tell(notes, answer, keys is not None)
    return notes.all


def versions() -> dict[str, str]:
    """Of what a run depends on."""
    numbers = {"python": platform.python_version(), "libzmq": zmq.zmq_version()}
    for package in PACKAGES:
        try:
            numbers[package] = version(package)
        except PackageNotFoundError:
            numbers[package] = "missing"
    return numbers


def _programs(notes: Found) -> None:
    numbers = versions()
    if missing := [package for package, number in numbers.items() if number == "missing"]:
        notes.wrong("versions", f"{missing[0]} is not installed", f"pip install {missing[0]}")
    elif not zmq.has("curve"):
        said_zmq = f"libzmq {zmq.zmq_version()} has no CURVE, so nothing can be encrypted"
        notes.wrong("versions", said_zmq, "install pyzmq from its wheel: pip install pyzmq")
    else:
        notes.good("versions", ", ".join(f"{name} {number}" for name, number in numbers.items()))


def fingerprint(experiment: Path) -> dict[str, Any]:
    """Dotted key -> value of everything the run in a file depends on."""
    _, (one, *others) = as_run(experiment)
    if others:
        raise ConfigError(f"{experiment}: describes {1 + len(others)} runs; give a file of one")
    table = files.rewritten(one.table(), files.content)  # wherever they are on a host
    return {key: value for key, value in files.flat(table) if not key.startswith("files.")}


def is_gossip(experiment: Path) -> bool:
    """Whether the run in a file has peers only; False where the file cannot be read."""
    try:
        return all(isinstance(one.algorithm, Gossip) for one in as_run(experiment)[1])
    except ConfigError:  # one of the findings says so
        return False


def digest(settings: Mapping[str, Any]) -> str:
    """Twelve digits that tell configurations apart.

    >>> digest({"a": 1, "b": 2}) == digest({"b": 2, "a": 1}) != digest({"a": 1})
    True
    """
    text = json.dumps(settings, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _experiment(notes: Found, experiment: Path, hosts: Hosts) -> None:
    try:
        known = digest(fingerprint(experiment))
        one = as_run(experiment)[1][0]
        if isinstance(one.algorithm, Gossip) and one.topology is not None:
            one.seat_hosts({node.name: node for node in hosts.nodes()})
        notes.good("experiment", f"{experiment} is {known}")
        if read := one.files():
            size = sum(path.stat().st_size for path in read) / 1e6
            notes.good("files", f"{len(read)} that it reads are there, {size:,.1f} MB")
    except ConfigError as error:
        notes.wrong("experiment", str(error), "mend the file, and bring it to all hosts")


def _folders(hosts: Hosts, here: Host, folder: Path) -> dict[str, Path]:
    """Where the keys of each node of ``here`` are."""
    mine = [node.name for node in here.nodes()] + [SERVER] * (here is hosts.server)
    return {node: folder / node if (folder / node).is_dir() else folder for node in mine}


def public_keys(hosts: Hosts, here: Host, folder: Path) -> dict[str, dict[str, str]]:
    """For each node of ``here``: its own public key, and those it lists, by whose they are."""
    ring = {}
    for node, inner in _folders(hosts, here, folder).items():
        with suppress(ConfigError):  # what cannot be read is a finding
            listed = {name: key.decode() for key, name in keyring.authorized(inner).items()}
            ring[node] = listed | {node: keyring.show(inner, node)}
    return ring


def _keys(notes: Found, hosts: Hosts, here: Host, folder: Path) -> None:
    """The own secret, that nobody else can read it, and the public keys of who is spoken to."""
    if hosts.mailbox:
        text = "a mailbox has no keys: who may write there takes part"
        return notes.wrong("keys", text, "leave --keys out")
    names = [node.name for node in hosts.nodes()]
    for node, inner in _folders(hosts, here, folder).items():
        if hosts.server is None:
            needed = [name for name in names if name != node]
        else:
            needed = names if node == SERVER else [SERVER]
        needed = [*needed, RELAY] if hosts.relay else needed
        _keys_of(notes, node, inner, needed)
    return None


def _keys_of(notes: Found, node: str, folder: Path, needed: Iterable[str]) -> None:
    secret = folder / f"{node}.key_secret"
    try:
        mode = stat.S_IMODE(secret.stat().st_mode)
        public, private = load_certificate(secret)
    except OSError as error:
        text = f"{secret}: cannot be read ({error.strerror})"
        return notes.wrong("keys", text, f"offbeat keys new {node} --keys {folder}")
    except ValueError as error:
        text = f"{secret}: is no key ({error})"
        return notes.wrong("keys", text, f"remove it; offbeat keys new {node} --keys {folder}")
    if mode & 0o077:
        text = f"{secret}: others can read it (mode {mode:04o})"
        return notes.wrong("keys", text, f"chmod 600 {secret}; better, make new keys")
    if private is None or zmq.curve_public(private) != public:
        text = f"{secret}: its secret and its public key do not belong together"
        return notes.wrong("keys", text, f"remove it; offbeat keys new {node} --keys {folder}")
    lacking = [
        name
        for name in needed
        if not (folder / "authorized" / f"{name}.key").is_file()
        and not (folder / f"{name}.key").is_file()
    ]
    if lacking:
        text = f"{folder}: lacks the public key of {', '.join(lacking[:5])}"
        text += f" and {len(lacking) - 5} more" if len(lacking) > 5 else ""
        mend = f"offbeat keys authorize {lacking[0]} KEY --keys {folder}"
        return notes.wrong("keys", text, mend)
    return notes.good("keys", f"{folder}: those of {node}, and whom it has to know")


def _resolves(notes: Found, host: Host) -> bool:
    try:
        to = {str(info[4][0]) for info in socket.getaddrinfo(host.address, host.port)}
    except OSError as error:
        text = f"{host.name}: {host.address} is not known here ({error.strerror})"
        notes.wrong("names", text, "enter it in DNS or /etc/hosts, or give an IP address")
        return False
    if to != {host.address}:
        notes.good("names", f"{host.name}: {host.address} is {', '.join(sorted(to))}")
    return True


@accepts_old_arguments
@contextmanager
def listening(notes: Found, ear: Address) -> Iterator[socket.socket | None]:
    """Listens as nodes with keys do, at all addresses, and says whether that can be done."""
    where = endpoint(*ear)
    with ExitStack() as stack:
        server = None
        try:
            family, _, _, _, to = socket.getaddrinfo(*ear, type=socket.SOCK_STREAM)[0]
            both = socket.has_dualstack_ipv6()
            everywhere = socket.AF_INET6 if both else socket.AF_INET
            server = stack.enter_context(
                socket.create_server(("", ear[1]), family=everywhere, dualstack_ipv6=both)
            )
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.bind((to[0], 0))
            notes.good("bind", f"{where} can be bound")
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                notes.note(
                    "bind",
                    f"{where} is in use",
                    "fine if it is the run; else stop what listens there, or give another port",
                )
            elif error.errno == errno.EADDRNOTAVAIL:
                notes.note(
                    "bind",
                    f"{where} is no address of this machine",
                    "fine if it is forwarded here; else give the address at which the others "
                    "reach it (ip address shows its own)",
                )
            elif error.errno == errno.EACCES:
                notes.wrong("bind", f"{where} is not allowed", "give a port above 1023")
            else:
                notes.wrong("bind", f"{where}: {error.strerror}", "mend its address or port")
        yield server


def box_of(host: Host) -> str:
    """The box in a mailbox in which the doctor of ``host`` leaves a letter for all others."""
    return hashlib.sha256(host.name.encode()).hexdigest()[:16]


def _mailbox(notes: Found, hosts: Hosts, here: Host | None) -> None:
    """Whether letters arrive; where the doctors of all hosts listen, those of all others, too."""
    where = hosts.through
    try:
        letters = Letters(where)
        took_s = letters.trial()
        letters.clear(letters.box)
        seen = {host.name for host in hosts.hosts if letters.waiting(box_of(host))}
        served = _renewed(letters)
    except ConfigError as error:
        return notes.wrong("mailbox", str(error), "install the package that it names, or mend it")
    except Exception as error:  # a store has errors of its own
        text = f"{where}: cannot be used as a mailbox ({type(error).__name__}: {error})"
        return notes.wrong("mailbox", text, "make it, where all hosts share it and can write")
    text = f"{where}: a letter takes {took_s:.2g} s; suspect_after_s has to be {WORTH * took_s:.2g}"
    notes.good("mailbox", f"{text} or more")
    if served is not None:
        text = f"{where}: who serves there renews its lease" if served else ""
        text = text or f"{where}: has a lease that nobody renews; who served there is gone"
        notes.note("mailbox", text, "fine if it is the run; another run wants another folder")
    if here is None or here.name not in seen:
        text = f"{where}: whether it is the same at all hosts is only seen with --from-all"
        return notes.note("mailbox", text)
    if blind := [host.name for host in hosts.hosts if host.name not in seen]:
        text = f"{where}: what {', '.join(blind[:5])} wrote there is not seen here"
        return notes.wrong("mailbox", text, "mount the same disk at all hosts")
    return notes.good("mailbox", f"{where}: is the same at all hosts")


def _renewed(letters: Letters) -> bool | None:
    """Whether the lease on a mailbox is renewed, as seen from here; None: there is none."""
    if (lease := letters.lease()) is None:
        return None
    end_s = time.monotonic() + lease.lasts_s
    while (now := letters.lease()) == lease and time.monotonic() < end_s:
        time.sleep(lease.lasts_s / 8)
    return now != lease


def _relay(notes: Found, where: str) -> None:
    at = urlsplit(where)
    assert at.hostname is not None
    assert at.port is not None
    reached = _reach((at.hostname, at.port))
    if isinstance(reached.error, ConnectionRefusedError):
        mend = "start it there: offbeat relay --keys keys/relay"
        return notes.wrong("reach", f"{where}: nobody listens there", mend)
    _tell(notes, reached, keys=True)
    text = "whether the relay lists a node's key is not looked at; a node that it refuses says so"
    return notes.note("relay", text)


class Reached(NamedTuple):
    """How a connection went."""

    ear: Address
    error: OSError | None
    latency_s: float
    greeting: bytes = b""


def _reach(ear: Address) -> Reached:
    latency_s = float("inf")
    greeting = b""
    for left in reversed(range(TRIES)):
        began_s = time.monotonic()
        try:
            one = socket.create_connection(ear, CONNECT_S)
        except OSError as error:
            return Reached(ear, error, time.monotonic() - began_s)
        with one:
            latency_s = min(latency_s, time.monotonic() - began_s)
            if not left:
                greeting = _greeting(one)
    return Reached(ear, None, latency_s, greeting)


def _greeting(one: socket.socket) -> bytes:
    """What the other side says first; b"" if nothing."""
    greeting = b""
    try:
        one.sendall(SIGNATURE)
        while len(greeting) < 32 and not greeting.startswith(DOCTOR):
            if not (part := one.recv(64)):
                break
            greeting += part
    except OSError:  # too slow, or closed: what it said tells
        pass
    return greeting


def _tell(notes: Found, reached: Reached, keys: bool) -> None:
    where = endpoint(*reached.ear)
    error = reached.error
    ms = 1000 * reached.latency_s
    if isinstance(error, ConnectionRefusedError):
        text = f"{where} answers in {ms:.1f} ms, but nobody listens there"
        return notes.note("reach", text, "start the node, or look from all hosts: --from-all")
    if isinstance(error, TimeoutError):
        text = f"{where} does not answer in {CONNECT_S:g} s"
        mend = f"is it up? let TCP port {reached.ear[1]} through the firewalls on the way"
        return notes.wrong("reach", text, mend)
    if error is not None:
        text = f"{where}: {error.strerror or error}"
        return notes.wrong("reach", text, "is it up, and is there a route to it?")
    greeting = reached.greeting
    if greeting.startswith(DOCTOR):
        text = f"{where} in {ms:.1f} ms, {_bandwidth(reached.ear) / 1e6:,.0f} MB/s"
        return notes.good("reach", text)
    if not greeting:
        text = f"{where} takes connections, but says nothing in {CONNECT_S:g} s"
        return notes.wrong("reach", text, "see what listens there, and whether it hangs: ss -ltnp")
    if len(greeting) < 32 or greeting[0] != 0xFF:
        text = f"{where} is taken by something that is not offbeat"
        return notes.wrong("reach", text, "stop it, or give the host another port")
    mechanism = greeting[12:32].rstrip(b"\0").decode("ascii", "replace")
    if keys and mechanism != "CURVE":
        text = f"{where} listens without keys ({mechanism})"
        return notes.wrong("reach", text, "start it with --keys, too")
    return notes.good("reach", f"{where} in {ms:.1f} ms, {mechanism}")


def _bandwidth(ear: Address) -> float:
    """Bytes a second to a doctor that listens; 0 if it stopped."""
    began_s = time.monotonic()
    try:
        with socket.create_connection(ear, CONNECT_S) as one:
            one.settimeout(PROBE_S)
            one.sendall(bytes(PROBE_BYTES))
            one.shutdown(socket.SHUT_WR)
            while one.recv(64):  # its greeting; its end says that all has come
                pass
    except OSError:  # that it could be reached is said; this is a number beside it
        return 0.0
    return PROBE_BYTES / (time.monotonic() - began_s)
