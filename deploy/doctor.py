"""``offbeat doctor``: checks whether a run can work on the machines of a host file.

Each check adds findings, and each problem comes with a fix. This module checks one machine and its
connections to the others; ``everywhere.py`` runs it on every host.
"""

import ast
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
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.system import read_container_memory_limits
from offbeat.deploy.bandwidth import MeasuredLink, choose_targets, send_stream
from offbeat.deploy.plan import SERVER, as_run
from offbeat.deploy.resources import MARGIN
from offbeat.runtime.allreduce.quorum.rounds import count_majority
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.code_files import hash_shared_option
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.memory import estimate_experiment_memory
from offbeat.runtime.launch.machine_settings import check_machines
from offbeat.runtime.network.hosts import Host, Hosts, endpoint
from offbeat.runtime.network.routes.mailbox import MIN_DELIVERIES
from offbeat.runtime.network.routes.mailbox_store import Letters
from offbeat.runtime.network.routes.relay import RELAY
from offbeat.runtime.network.transport import keys as keyring
from offbeat.workers.tasks.torch.task_file import imported

CONNECT_S = 3.0  # connection timeout
TRIES = 3  # connections, of which the fastest gives the latency
MAX_CONNECTIONS = 32  # connections in parallel
PACKAGES = ("offbeat", "torch", "numpy", "pyzmq", "msgspec")
DOCTOR = b"offbeat doctor\n"  # the greeting of a listening doctor
# A ZeroMQ connection starts with this; bytes 12 to 31 of the reply name the security mechanism.
SIGNATURE = b"\xff\0\0\0\0\0\0\0\x01\x7f\x03"
Address = tuple[str, int]


class Finding(NamedTuple):
    """The result of one check."""

    host: str
    """The host that ran the check."""
    check: str
    state: str
    """One of "good", "note" and "wrong"."""
    said: str
    """What was found."""
    mend: str = ""
    """How to fix it. The field names are the keys of ``offbeat doctor --json``."""


class Found:
    """Collects findings of one host, and its ``links`` to the doctors of the others by name."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.all: list[Finding] = []
        self.links: dict[str, MeasuredLink] = {}

    def good(self, check: str, text: str) -> None:
        """Record a check that passed."""
        self.all.append(Finding(self.host, check, "good", text))

    def note(self, check: str, text: str, fix: str = "") -> None:
        """Record something unusual that may be intended; ``fix`` applies if it is not."""
        self.all.append(Finding(self.host, check, "note", text, fix))

    def wrong(self, check: str, text: str, fix: str) -> None:
        """Record a problem that would stop the run, and how to fix it."""
        self.all.append(Finding(self.host, check, "wrong", text, fix))


def this_host(hosts: Hosts, named: str | None) -> Host | None:
    """Return the host ``named``, or else the only one with this machine's address, or None."""
    if named is not None:
        names = {host.name: host for host in hosts.hosts}
        if named not in names:
            raise ConfigError(f'no host is called "{named}"{suggest_name(named, names)}')
        return names[named]
    local = {a.address for addresses in psutil.net_if_addrs().values() for a in addresses}
    local |= {socket.gethostname(), socket.getfqdn()}
    matches = [host for host in hosts.hosts if host.address in local]
    return matches[0] if len(matches) == 1 else None


def list_listening_addresses(hosts: Hosts, host: Host) -> list[Address]:
    """Return the addresses at which the nodes of ``host`` listen. Workers of a server do not."""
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
    bandwidth: bool = True,
) -> list[Finding]:
    """Run all checks that are possible from this machine, and return their findings.

    Args:
        hosts: The host file.
        here: This machine's entry in it, or None.
        keys: The key folder of its node, or a folder with one such folder per node.
        experiment: The experiment file or the training script, to check that it can be read.
        bind: Also check that this machine's own ports can be bound.
        bandwidth: Also measure the bandwidth to the listening doctors; among more than eight
            hosts, to four of them.
    """
    return run_checks(hosts, here, keys, experiment, bind, bandwidth).all


def run_checks(
    hosts: Hosts,
    here: Host | None,
    keys: Path | None,
    experiment: Path | None,
    bind: bool,
    bandwidth: bool,
) -> Found:
    """Return the findings and the links of this machine. ``look`` describes the arguments."""
    notes = Found(here.name if here else "here")
    if here is None:
        text = "this machine matches no host, or several: only the connections are checked"
        notes.note("host", text, "name it: --host NAME")
    _check_versions(notes)
    if experiment is not None and experiment.suffix == ".py":
        _check_script(notes, experiment, hosts, here)
    elif experiment is not None:
        _check_experiment(notes, experiment, hosts, here)
    if here is not None:
        if keys is not None:
            _check_keys(notes, hosts, here, keys)
        if bind:
            for address in list_listening_addresses(hosts, here):
                with listening(notes, address):
                    pass
    if hosts.mailbox:
        _check_mailbox(notes, hosts, here)
    elif hosts.relay:
        _check_relay(notes, hosts.through)
    known = [host for host in hosts.hosts if not hosts.through and _check_name(notes, host)]
    others = [
        (host, address)
        for host in known
        if host is not here
        for address in list_listening_addresses(hosts, host)
    ]
    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        replies = list(pool.map(_connect, [address for _, address in others]))
    targets = list(hosts.hosts)
    if here is not None and hosts.server is None:
        targets = choose_targets(targets, targets.index(here))
    for (host, address), reply in zip(others, replies, strict=True):
        rate = None
        if reply.greeting.startswith(DOCTOR) and host.name not in notes.links:
            if bandwidth and host in targets:
                rate = send_stream(address, reply.latency_s)
            notes.links[host.name] = MeasuredLink(reply.latency_s / 2, rate)
        _report_connection(notes, reply, keys is not None, rate)
    return notes


def versions() -> dict[str, str]:
    """Return the versions of Python, libzmq and the packages that a run depends on."""
    numbers = {"python": platform.python_version(), "libzmq": zmq.zmq_version()}
    for package in PACKAGES:
        try:
            numbers[package] = version(package)
        except PackageNotFoundError:
            numbers[package] = "missing"
    return numbers


def _check_versions(notes: Found) -> None:
    numbers = versions()
    if missing := [package for package, number in numbers.items() if number == "missing"]:
        source = "PATH/TO/offbeat" if missing[0] == "offbeat" else missing[0]  # it is on no index
        notes.wrong("versions", f"{missing[0]} is not installed", f"pip install {source}")
    elif not zmq.has("curve"):
        text = f"libzmq {zmq.zmq_version()} has no CURVE, so nothing can be encrypted"
        notes.wrong("versions", text, "install pyzmq from its wheel: pip install pyzmq")
    else:
        notes.good("versions", ", ".join(f"{name} {number}" for name, number in numbers.items()))


def fingerprint(experiment: Path) -> dict[str, Any]:
    """Return the settings of an experiment file by dotted key, with files as their digests."""
    if experiment.suffix == ".py":
        return {path.name: files.hash_file(path) for path in imported(experiment)}
    _, (one, *others) = as_run(experiment)
    if others:
        raise ConfigError(f"{experiment}: describes {1 + len(others)} runs; use a file of one run")
    table = files.rewrite_paths(one.table(), hash_shared_option)  # paths may differ between hosts
    return {key: value for key, value in files.flatten(table) if not key.startswith("files.")}


def is_gossip(experiment: Path) -> bool:
    """Return whether an experiment file describes gossip; False if it cannot be read."""
    if experiment.suffix == ".py":  # a script's machines have no server either
        return True
    try:
        return all(isinstance(one.algorithm, Gossip) for one in as_run(experiment)[1])
    except ConfigError:  # the check of the experiment reports it
        return False


def digest(settings: Mapping[str, Any]) -> str:
    """Return a hash of twelve hexadecimal digits that identifies these settings.

    >>> digest({"a": 1, "b": 2}) == digest({"b": 2, "a": 1}) != digest({"a": 1})
    True
    """
    text = json.dumps(settings, sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _check_experiment(notes: Found, experiment: Path, hosts: Hosts, here: Host | None) -> None:
    try:
        known = digest(fingerprint(experiment))
        one = as_run(experiment)[1][0]
        if isinstance(one.algorithm, Gossip) and one.topology is not None:
            one.seat_hosts({node.name: node for node in hosts.nodes()})
        notes.good("experiment", f"{experiment} is {known}")
        if read := one.files():
            size = sum(path.stat().st_size for path in read) / 1e6
            notes.good("files", f"{len(read)} that it reads are present, {size:,.1f} MB")
        if here is not None:
            _check_memory(notes, one, len(here.nodes()), serves=here is hosts.server)
    except ConfigError as error:
        notes.wrong("experiment", str(error), "fix the file, and copy it to all hosts")


def _check_script(notes: Found, script: Path, hosts: Hosts, here: Host | None) -> None:
    """Check a script with ``DistributedOptimizer``, without running it."""
    count = len(hosts.nodes())
    try:
        ast.parse(script.read_bytes(), script)
        check_machines(count, 1, hosts.mailbox)
        notes.good("experiment", f"{script} with its modules is {digest(fingerprint(script))}")
    except (OSError, SyntaxError, ValueError) as error:
        notes.wrong("experiment", f"{script}: {error}", "fix the file, and copy it to all hosts")
    if spare := count - count_majority(count):
        notes.good("machines", f"the run continues without any {spare} of its {count} machines")
    else:
        fix = "use three machines, or launch two with --min-replicas 1"
        notes.note("machines", "the run pauses whenever a machine is lost", fix)
    if here is not None and here.device.startswith("cuda"):
        import torch

        groups = 1 + max((int(node.device.partition(":")[2]) for node in here.nodes()), default=-1)
        needed, found = groups * (here.nproc_per_node or 1), torch.cuda.device_count()
        text = f"its nodes need {needed} GPUs, and torch finds {found}"
        if found < needed:
            notes.wrong("gpus", text, "lower slots or nproc_per_node, or install torch with CUDA")
        else:
            notes.good("gpus", text)


def _check_memory(notes: Found, experiment: Experiment, nodes: int, serves: bool) -> None:
    """Compare this machine's memory with the estimate for its ``nodes`` and its server."""
    if isinstance(experiment.algorithm, Gossip):
        needed = nodes * estimate_experiment_memory(experiment, "peer")
    else:
        needed = nodes * estimate_experiment_memory(experiment, "worker")
        needed += estimate_experiment_memory(experiment, "server") if serves else 0
    total = min([psutil.virtual_memory().total, *read_container_memory_limits()])
    text = f"its nodes need about {needed / 2**30:,.1f} of {total / 2**30:,.1f} GiB, without data"
    fix = "give this host fewer slots, or use one with more memory"
    if needed > MARGIN * total:
        notes.wrong("memory", text, fix)
    elif MARGIN * needed > total:
        notes.note("memory", text, fix)
    else:
        notes.good("memory", text)


def _find_key_folders(hosts: Hosts, here: Host, folder: Path) -> dict[str, Path]:
    """Return the key folder of each node on the host ``here``."""
    node_names = [node.name for node in here.nodes()] + [SERVER] * (here is hosts.server)
    return {node: folder / node if (folder / node).is_dir() else folder for node in node_names}


def public_keys(hosts: Hosts, here: Host, folder: Path) -> dict[str, dict[str, str]]:
    """Return, for each node on ``here``, its own and its authorised public keys by name."""
    ring = {}
    for node, inner in _find_key_folders(hosts, here, folder).items():
        with suppress(ConfigError):  # the check of the keys reports it
            listed = {name: key.decode() for key, name in keyring.authorized(inner).items()}
            ring[node] = listed | {node: keyring.show(inner, node)}
    return ring


def _check_keys(notes: Found, hosts: Hosts, here: Host, folder: Path) -> None:
    """Check that each node has a private secret key, and the public keys that it needs."""
    if hosts.mailbox:
        text = "a mailbox has no keys: anyone who can write to it takes part"
        return notes.wrong("keys", text, "leave --keys out")
    names = [node.name for node in hosts.nodes()]
    for node, inner in _find_key_folders(hosts, here, folder).items():
        if hosts.server is None:
            needed = [name for name in names if name != node]
        else:
            needed = names if node == SERVER else [SERVER]
        needed = [*needed, RELAY] if hosts.relay else needed
        _check_node_keys(notes, node, inner, needed)
    return None


def _check_node_keys(notes: Found, node: str, folder: Path, needed: Iterable[str]) -> None:
    secret = folder / f"{node}.key_secret"
    try:
        mode = stat.S_IMODE(secret.stat().st_mode)
        public, private = load_certificate(secret)
    except OSError as error:
        text = f"{secret}: cannot be read ({error.strerror})"
        return notes.wrong("keys", text, f"offbeat keys new {node} --keys {folder}")
    except ValueError as error:
        text = f"{secret}: is not a key ({error})"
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
        fix = f"offbeat keys authorize {lacking[0]} KEY --keys {folder}"
        return notes.wrong("keys", text, fix)
    return notes.good("keys", f"{folder}: has the keys of {node} and of the nodes it talks to")


def _check_name(notes: Found, host: Host) -> bool:
    try:
        to = {str(info[4][0]) for info in socket.getaddrinfo(host.address, host.port)}
    except OSError as error:
        text = f"{host.name}: {host.address} cannot be resolved here ({error.strerror})"
        notes.wrong("names", text, "enter it in DNS or /etc/hosts, or use an IP address")
        return False
    if to != {host.address}:
        notes.good("names", f"{host.name}: {host.address} is {', '.join(sorted(to))}")
    return True


@contextmanager
def listening(notes: Found, address: Address) -> Iterator[socket.socket | None]:
    """Listen on the port of ``address`` as a node would, and record whether that works.

    Yields:
        The listening socket, or None if the port cannot be bound.
    """
    where = endpoint(*address)
    with ExitStack() as stack:
        server = None
        try:
            family, _, _, _, to = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
            both = socket.has_dualstack_ipv6()
            everywhere = socket.AF_INET6 if both else socket.AF_INET
            server = stack.enter_context(
                socket.create_server(("", address[1]), family=everywhere, dualstack_ipv6=both)
            )
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.bind((to[0], 0))
            notes.good("bind", f"{where} can be bound")
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                notes.note(
                    "bind",
                    f"{where} is in use",
                    "fine if it is the run; otherwise stop that process, or use another port",
                )
            elif error.errno == errno.EADDRNOTAVAIL:
                notes.note(
                    "bind",
                    f"{where} is not an address of this machine",
                    "fine if it is forwarded here; otherwise use the address at which the others "
                    "reach it (ip address shows its own)",
                )
            elif error.errno == errno.EACCES:
                notes.wrong("bind", f"{where} is not allowed", "use a port above 1023")
            else:
                notes.wrong("bind", f"{where}: {error.strerror}", "fix its address or port")
        yield server


def get_mailbox_subfolder(host: Host) -> str:
    """Return the mailbox subfolder in which ``host`` leaves a test message for the others."""
    return hashlib.sha256(host.name.encode()).hexdigest()[:16]


def _check_mailbox(notes: Found, hosts: Hosts, here: Host | None) -> None:
    """Check that the mailbox works and, with --from-all, that all hosts see the same one."""
    where = hosts.through
    try:
        letters = Letters(where)
        took_s = letters.trial()
        letters.clear(letters.box)
        seen = {host.name for host in hosts.hosts if letters.waiting(get_mailbox_subfolder(host))}
        served = _is_lease_renewed(letters)
    except ConfigError as error:
        return notes.wrong("mailbox", str(error), "install the package that it names, or fix it")
    except Exception as error:  # each object store has its own exception classes
        text = f"{where}: cannot be used as a mailbox ({type(error).__name__}: {error})"
        return notes.wrong("mailbox", text, "create it where all hosts can read and write it")
    text = (
        f"{where}: a message takes {took_s:.2g} s; suspect_after_s has to be "
        f"{MIN_DELIVERIES * took_s:.2g}"
    )
    notes.good("mailbox", f"{text} or more")
    if served is not None:
        if served:
            text = f"{where}: a server is renewing its lease there"
        else:
            text = f"{where}: has a lease that nobody renews; its server is gone"
        notes.note("mailbox", text, "fine if it is this run; another run needs another folder")
    if here is None or here.name not in seen:
        text = f"{where}: only --from-all can check that it is the same at all hosts"
        return notes.note("mailbox", text)
    if blind := [host.name for host in hosts.hosts if host.name not in seen]:
        text = f"{where}: what {', '.join(blind[:5])} wrote there is not seen here"
        return notes.wrong("mailbox", text, "mount the same disk at all hosts")
    return notes.good("mailbox", f"{where}: is the same at all hosts")


def _is_lease_renewed(letters: Letters) -> bool | None:
    """Return whether the lease on a mailbox is being renewed; None if there is no lease."""
    if (lease := letters.lease()) is None:
        return None
    end_s = time.monotonic() + lease.lasts_s
    while (now := letters.lease()) == lease and time.monotonic() < end_s:
        time.sleep(lease.lasts_s / 8)
    return now != lease


def _check_relay(notes: Found, where: str) -> None:
    at = urlsplit(where)
    assert at.hostname is not None
    assert at.port is not None
    reached = _connect((at.hostname, at.port))
    if isinstance(reached.error, ConnectionRefusedError):
        fix = "start it there: offbeat relay --keys keys/relay"
        return notes.wrong("reach", f"{where}: nobody listens there", fix)
    _report_connection(notes, reached, keys=True)
    text = "the relay's list of keys is not checked; a node that it rejects logs that"
    return notes.note("relay", text)


class Reached(NamedTuple):
    """The result of connecting to an address: an error, or the latency and the greeting."""

    ear: Address
    """The address."""
    error: OSError | None
    latency_s: float
    greeting: bytes = b""


def _connect(address: Address) -> Reached:
    latency_s = float("inf")
    greeting = b""
    for left in reversed(range(TRIES)):
        start_s = time.monotonic()
        try:
            one = socket.create_connection(address, CONNECT_S)
        except OSError as error:
            return Reached(address, error, time.monotonic() - start_s)
        with one:
            latency_s = min(latency_s, time.monotonic() - start_s)
            if not left:
                greeting = _read_greeting(one)
    return Reached(address, None, latency_s, greeting)


def _read_greeting(one: socket.socket) -> bytes:
    """Send ZeroMQ's signature and return the start of the reply; b"" if there is none."""
    greeting = b""
    try:
        one.sendall(SIGNATURE)
        while len(greeting) < 32 and not greeting.startswith(DOCTOR):
            if not (part := one.recv(64)):
                break
            greeting += part
    except OSError:  # a timeout or a closed connection; judge by what has arrived
        pass
    return greeting


def _report_connection(
    notes: Found, reached: Reached, keys: bool, bandwidth: float | None = None
) -> None:
    where = endpoint(*reached.ear)
    error = reached.error
    ms = 1000 * reached.latency_s
    if isinstance(error, ConnectionRefusedError):
        text = f"{where} replies in {ms:.1f} ms, but nobody listens there"
        return notes.note("reach", text, "start the node, or check from all hosts: --from-all")
    if isinstance(error, TimeoutError):
        text = f"{where} does not reply in {CONNECT_S:g} s"
        fix = f"is it up? let TCP port {reached.ear[1]} through the firewalls on the way"
        return notes.wrong("reach", text, fix)
    if error is not None:
        text = f"{where}: {error.strerror or error}"
        return notes.wrong("reach", text, "is it up, and is there a route to it?")
    greeting = reached.greeting
    if greeting.startswith(DOCTOR):
        text = f"{where} in {ms:.1f} ms"
        if bandwidth is not None:
            text += f", {bandwidth / 1e6:,.{0 if bandwidth >= 1e7 else 2}f} MB/s"
        return notes.good("reach", text)
    if not greeting:
        text = f"{where} accepts connections, but sends nothing in {CONNECT_S:g} s"
        return notes.wrong("reach", text, "see what listens there, and whether it hangs: ss -ltnp")
    if len(greeting) < 32 or greeting[0] != 0xFF:
        text = f"{where} is used by something that is not offbeat"
        return notes.wrong("reach", text, "stop it, or give the host another port")
    mechanism = greeting[12:32].rstrip(b"\0").decode("ascii", "replace")
    if keys and mechanism != "CURVE":
        text = f"{where} listens without keys ({mechanism})"
        return notes.wrong("reach", text, "start it with --keys, too")
    return notes.good("reach", f"{where} in {ms:.1f} ms, {mechanism}")
