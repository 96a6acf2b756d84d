"""The ``Deployment`` that all recipes render: the run, its nodes, files and commands."""

import math
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import tomli_w

from offbeat.algorithms.gossip import Gossip
from offbeat.core.deprecation import old_names
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Reads
from offbeat.core.tables import read_text
from offbeat.runtime.engines.zmq.hosts import (
    MAX_HOSTS,
    MAX_NAME_LENGTH,
    PORT,
    Hosts,
    endpoint,
    matching,
    name,
)
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW
from offbeat.runtime.engines.zmq.protocol.wire import PIECE_BYTES
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.checks import find_remote_worker_errors, raise_first
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import read, read_toml
from offbeat.topologies.saved import PICKLE_SUFFIX, SAVED
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import OwnLoop

__all__ = ["Deployment", "as_run", "checked", "image", "plan", "server_endpoint", "word"]

SERVER = "server"  # the name of the server's keys
SHIPPED = "files"  # the folder for the files that the experiment reads
WORD = re.compile(r"[A-Za-z0-9_./~+][A-Za-z0-9_./~+-]*")
IMAGE = re.compile(
    r"[a-z0-9][a-z0-9.-]*(:\d{1,5})?(/[a-z0-9][a-z0-9._-]*)*(:[\w.-]+)?(@sha256:[0-9a-f]{64})?"
)
DEVICES = ("cpu", "cuda")
MIN_MEMORY_MB = 4096  # memory for Python, torch, and a task without files


@dataclass(frozen=True, kw_only=True)
class Deployment:
    """One run on several machines.

    Args:
        name: The run's name, used in the names of files, units and Kubernetes objects.
        text: The contents of the experiment file.
        peers: Whether it is a gossip run, which has peers and no server.
        engine: The engine that the experiment names.
        participants: The names of the workers or peers, in the order of their indices.
        device: What they compute on, "cpu" or "cuda".
        port: The port of the server, or of each peer.
        offbeat: The name or path of the offbeat program on the machines.
        experiment: The path of the experiment file on the machines.
        hosts: The machines, if they are known in advance.
        files: The files to ship: each path in the recipe's folder, and the local file to copy.
        notes: Warnings for the user.
        memory_mb: A node's memory limit, set above what its own bounded queues can use.
        data: Further files that every node has at these paths; Compose mounts them.
    """

    name: str
    text: str
    peers: bool
    engine: str
    participants: tuple[str, ...]
    device: str = "cpu"
    port: int = PORT
    offbeat: str = "offbeat"
    experiment: str = "experiment.toml"
    hosts: Hosts | None = None
    files: Mapping[str, Path] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    memory_mb: int = MIN_MEMORY_MB
    data: tuple[Path, ...] = ()

    @property
    def through(self) -> str:
        """The mailbox or relay through which nodes connect; "" if they connect directly."""
        return self.hosts.through if self.hosts else ""

    @property
    def keyed(self) -> bool:
        """Whether nodes authenticate with keys, which they do unless they use a mailbox."""
        return self.hosts is None or not self.hosts.mailbox

    @property
    def relay(self) -> bool:
        """Whether nodes connect through a relay, which has its own keys."""
        return self.hosts is not None and self.hosts.relay

    @property
    def cuda(self) -> bool:
        """Whether nodes compute on GPUs."""
        return self.device != "cpu"

    @property
    def about(self) -> str:
        """A description of the nodes, such as "a server and 4 workers"."""
        n = len(self.participants)
        return f"{n} peers" if self.peers else f"a server and {n} workers"

    @property
    def nodes(self) -> tuple[str, ...]:
        """The names of all nodes, starting with the server if there is one."""
        return self.participants if self.peers else (SERVER, *self.participants)

    def counted_hosts(self, address: Callable[[str], str]) -> str:
        """Return a host file with one machine per participant, at ``address(name)``."""
        device = "cuda:0" if self.cuda else "cpu"
        hosts = [
            {"name": node, "address": address(node), "port": self.port, "device": device}
            for node in self.participants
        ]
        return tomli_w.dumps({"hosts": hosts})

    def serve(self, port: int | str, keys: str, out: str) -> list[str]:
        """Return the arguments of ``offbeat`` that start the server."""
        bind = self.through or f"tcp://*:{port}"  # over IPv4 and IPv6
        return ["serve", self.experiment, "--bind", bind, *self.known(keys), "--out", out]

    def join(self, server: str, node: str, keys: str, device: str | None = None) -> list[str]:
        """Return the arguments of ``offbeat`` that start the worker ``node``."""
        on = device or ("cuda:0" if self.cuda else "cpu")
        return ["join", server, *self.known(keys), "--name", node, "--device", on]

    def peer(self, hosts: str, node: str, keys: str, out: str) -> list[str]:
        """Return the arguments of ``offbeat`` that start the peer ``node``."""
        who = ["--hosts", hosts, "--node", node]
        return ["peer", self.experiment, *who, *self.known(keys), "--out", out]

    def known(self, keys: str) -> list[str]:
        """Return the ``--keys`` argument, or nothing if nodes have no keys."""
        return ["--keys", keys] if self.keyed else []


def as_run(file: Path) -> tuple[str, list[Experiment]]:
    """Return the name of a file's engine, and its experiments as they would run on machines.

    A file with the virtual engine, or with none, is read as if it had ZeroMQ.

    Raises:
        ConfigError: The file is invalid, or workers on other machines could not run it.
    """
    try:
        given = read_toml(file).get("engine", "virtual")
    except (OSError, ValueError):
        return "virtual", read(file)  # which raises the proper error
    named = str(given.get("name") if isinstance(given, Mapping) else given).partition("(")[0]
    experiments = read(file, {"engine": "zmq"} if named == "virtual" else None)
    if named in ("virtual", "zmq"):
        for experiment in experiments:
            raise_first(find_remote_worker_errors(experiment))
    return named, experiments


def plan(
    file: Path,
    *,
    nodes: int | Hosts | None = None,
    run: str | None = None,
    prefix: tuple[str, str] = ("w", "n"),
    engine: str = "zmq",
    device: str = "cpu",
    port: int = PORT,
    offbeat: str = "offbeat",
    experiment: str = "experiment.toml",
    place: str = SHIPPED,
) -> Deployment:
    """Check that an experiment can be deployed, and work out its nodes and files.

    Args:
        file: An experiment file of a single run.
        nodes: The number of workers or peers, or the machines. By default as in the experiment.
            Gossip needs exactly as many as its graph has; a server's run may start with fewer.
        run: The run's name; by default derived from the file's.
        prefix: The start of generated worker names and of peer names; {run} is the run's name.
        engine: The engine that the recipe is for, "zmq" or "ray".
        device: What nodes compute on, "cpu" or "cuda".
        port: The port of the server, or of each peer.
        offbeat: The name or path of the offbeat program on the machines.
        experiment: The path of the experiment file on the machines.
        place: The folder of the shipped files on the machines; {run} is the run's name.

    Returns:
        The deployment, for the functions of ``offbeat.deploy.render``.

    Raises:
        ConfigError: The experiment does not suit these nodes, this engine or this device.
    """
    engine_name, experiments = as_run(file)
    if len(experiments) > 1:
        raise ConfigError(
            f"{file}: describes {len(experiments)} runs; use a file of one, with one algorithm, "
            "topology and mode"
        )
    settings = experiments[0]
    notes = _check_engine(file, settings, engine_name, engine, device)
    run_name = _check_name(run or _derive_name(file))
    peers = isinstance(settings.algorithm, Gossip)
    names = _name_participants(
        file, settings, nodes, prefix[peers].format(run=run_name), engine_name == "ray"
    )
    if engine_name != "ray" and len(names) < settings.fleet.workers:  # Ray places actors by itself
        missing = settings.fleet.workers - len(names)
        notes.append(
            f"the fleet has {settings.fleet.workers} workers; {missing} of them are unavailable "
            "until they join"
        )
    if device not in DEVICES:
        raise ConfigError(f'--device must be cpu or cuda, not "{device}"')
    listed = [node.device for node in nodes.nodes()] if isinstance(nodes, Hosts) else []
    for used in (device, *listed):
        _check_device(file, settings, used)
    text, shipped = _collect_files(file, place.format(run=run_name))
    return Deployment(
        name=run_name,
        text=text,
        peers=peers,
        engine=engine_name,
        participants=names,
        device=device,
        port=port,
        offbeat=word(offbeat, "--offbeat"),
        experiment=experiment,
        hosts=nodes if isinstance(nodes, Hosts) else None,
        files=shipped,
        notes=tuple(notes),
        memory_mb=_estimate_memory_mb(settings, shipped.values()),
    )


def _name_participants(
    file: Path, settings: Experiment, nodes: int | Hosts | None, stem: str, on_ray: bool
) -> tuple[str, ...]:
    """Return the names of the workers or peers: from the host file, or ``stem`` and a number."""
    peers = isinstance(settings.algorithm, Gossip)
    size = settings.fleet.workers
    if isinstance(nodes, Hosts):
        names = tuple(node.name for node in nodes.nodes())
        if not peers:
            nodes.serving()
    else:
        each = settings.engine.spec.options["workers_per_actor"] if on_ray else 1  # type: ignore[union-attr]
        count = math.ceil(size / each) if nodes is None else nodes
        if not 1 <= count <= MAX_HOSTS:
            raise ConfigError(f"--nodes must be from 1 to {MAX_HOSTS}, not {count}")
        names = tuple(f"{stem}{number}" for number in range(count))
        _check_name(names[-1])
    if peers and not on_ray:
        if len(names) != size:
            raise ConfigError(
                f"{file}: the graph has {size} nodes, but {len(names)} are to take part; gossip "
                "needs exactly as many"
            )
        names = tuple(settings.seat_hosts(dict(zip(names, names, strict=True))))
    if len(names) > size:
        raise ConfigError(
            f"{file}: the fleet has {size} workers, so of {len(names)} nodes "
            f"{len(names) - size} would have nothing to do; set fleet.workers"
        )
    return names


def _collect_files(file: Path, place: str) -> tuple[str, dict[str, Path]]:
    """Return the experiment's text with its paths moved to ``place``, and the files to ship.

    Each file option gets a folder named by its digest, so that files left from an earlier
    deployment are never mistaken for it.
    """
    sources: dict[str, Path] = {}

    def moved(given: str, reads: Reads) -> str:
        if not (paths := reads.found(given)):
            return given  # its reader reports the missing file
        prefix, path = reads.parts(given)
        root = reads.root(given)
        folder = files.hash_option(given, reads)[:12]
        sources.update({f"{SHIPPED}/{folder}/{one.relative_to(root)}": one for one in paths})
        relative = Path(path).expanduser().absolute().relative_to(root)
        return f"{prefix}{Path(place, folder, relative)}"

    table = files.rewrite_paths(files.resolve_relative_paths(read_toml(file), file.parent), moved)
    graph = table.get("topology")
    if isinstance(graph, dict) and graph.get("name") == SAVED:  # stored beside a run's settings
        table["topology"] = graph | {"path": moved(graph["path"], Reads())}
        if (function := Path(graph["path"]).with_suffix(PICKLE_SUFFIX)).is_file():
            sources[str(Path([*sources][-1]).with_suffix(PICKLE_SUFFIX))] = function
    table.pop("files", None)  # its digests are listed under local paths
    return (tomli_w.dumps(table) if sources else read_text(file)), sources


def _check_device(file: Path, settings: Experiment, device: str) -> None:
    """Raise ConfigError where nodes would hold a GPU that nothing computes on."""
    if isinstance(settings.work, OwnLoop):  # a training loop chooses its own device
        return
    try:
        devices.check(settings.task, device)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None


def _estimate_memory_mb(settings: Experiment, shipped: Collection[Path]) -> int:
    """Estimate a node's memory: the data as arrays, plus models or messages for each worker."""
    model = 8 * settings.task.dim
    each = max(4 * model, WINDOW * min(model, PIECE_BYTES))
    nbytes = sum(path.stat().st_size for path in shipped)
    return MIN_MEMORY_MB + (settings.fleet.workers * each + 8 * nbytes) // 2**20


def _check_engine(
    file: Path, settings: Experiment, engine_name: str, wanted: str, device: str
) -> list[str]:
    if wanted != "ray":
        if engine_name == "ray":
            raise ConfigError(f'{file}: has engine = "ray"; deploy it with kuberay, or use "zmq"')
        return []
    options = settings.engine.spec.options if settings.engine.spec else {}
    if engine_name != "ray":
        raise ConfigError(
            f'{file}: kuberay needs engine = "ray", but this has "{engine_name}"; use '
            'engine = { name = "ray", address = "auto" }'
        )
    if options["address"] != "auto":
        raise ConfigError(
            f"{file}: the engine would start its own Ray; to join the cluster, set [engine] "
            'address = "auto"'
        )
    if device != "cpu" and not (options["num_gpus"] and options["device"] != "cpu"):
        raise ConfigError(
            f"{file}: for actors to compute on the GPUs of --device {device}, set [engine] "
            'num_gpus = 1 and device = "cuda"'
        )
    if not options["num_cpus"]:
        return ["engine.num_cpus is 0, so actors may be placed on the head too; set it to 1"]
    return []


def _derive_name(file: Path) -> str:
    """Derive a run's name from its file's.

    >>> _derive_name(Path("examples/Async_Local.toml"))
    'async-local'
    """
    return re.sub(r"[^a-z0-9]+", "-", file.stem.lower()).strip("-")[:MAX_NAME_LENGTH].rstrip("-")


def _check_name(text: str) -> str:
    try:
        return name(text)
    except ConfigError as error:
        raise ConfigError(f"{error} Choose another with --name.") from None


def word(text: str, option: str) -> str:
    """Return ``text`` if it needs no quoting in shells, units or YAML; else raise ConfigError.

    >>> word("/opt/my runs", "--dir")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: --dir: "/opt/my runs" has characters that scripts would \
have to quote; use letters, digits and _ . / ~ + -
    """
    advice = "use letters, digits and _ . / ~ + -"
    return checked(option, WORD, text, f"has characters that scripts would have to quote; {advice}")


def checked(option: str, pattern: str | re.Pattern[str], text: str, sentence: str) -> str:
    """Return ``text`` if it matches ``pattern``; else raise ConfigError with ``sentence``."""
    try:
        return matching(pattern, text, sentence)
    except ConfigError as error:
        raise ConfigError(f"{option}: {error}") from None


def image(text: str) -> str:
    """Return ``text`` if it is a valid name of a container image; else raise ConfigError."""
    return checked("--image", IMAGE, text, "is not an image name; write registry/name:tag")


def server_endpoint(hosts: Hosts) -> str:
    """Return the address that workers connect to."""
    host = hosts.serving()
    return hosts.through or endpoint(host.address, host.port, host.streams)


__getattr__ = old_names(__name__)
