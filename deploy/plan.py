"""What every recipe is told: which run, in which shape, by which nodes, and what they execute."""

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
    MOST_HOSTS,
    MOST_NAME,
    PORT,
    Hosts,
    endpoint,
    matching,
    name,
)
from offbeat.runtime.engines.zmq.protocol.channel import WINDOW
from offbeat.runtime.engines.zmq.protocol.wire import PIECE_BYTES
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.experiment import Experiment, read, read_toml
from offbeat.topologies.saved import PICKLE_SUFFIX, SAVED
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import OwnLoop

__all__ = ["Deployment", "as_run", "checked", "image", "plan", "server_endpoint", "word"]

SERVER = "server"  # the name of its keys
SHIPPED = "files"  # the folder of those that the experiment reads
WORD = re.compile(r"[A-Za-z0-9_./~+][A-Za-z0-9_./~+-]*")
IMAGE = re.compile(
    r"[a-z0-9][a-z0-9.-]*(:\d{1,5})?(/[a-z0-9][a-z0-9._-]*)*(:[\w.-]+)?(@sha256:[0-9a-f]{64})?"
)
DEVICES = ("cpu", "cuda")
LEAST_MB = 4096  # of memory: for Python, torch, and a task without files


@dataclass(frozen=True, kw_only=True)
class Deployment:
    """One run on many machines.

    Args:
        name: of the run, in files, units and objects.
        text: of the experiment's file.
        peers: whether it is gossip: peers only, without a server.
        engine: that the experiment names.
        participants: names of the workers, or peers, in the order of their numbers.
        device: of each of them, cpu or cuda.
        port: that the server, or a peer, listens on.
        offbeat: the program, as a name or path.
        experiment: where nodes find the experiment's file.
        hosts: the machines, where they are known beforehand.
        files: what the experiment reads: where it lies in what is deployed -> where it is here.
        notes: what its user has to see to.
        memory_mb: that a node is stopped at: behind the bounds that it keeps by itself.
        data: further files that every node has at these paths; Compose mounts them.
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
    memory_mb: int = LEAST_MB
    data: tuple[Path, ...] = ()

    @property
    def through(self) -> str:
        """By what nodes reach each other, where no port is open."""
        return self.hosts.through if self.hosts else ""

    @property
    def keyed(self) -> bool:
        """Whether nodes know each other by keys; a mailbox has none."""
        return self.hosts is None or not self.hosts.mailbox

    @property
    def relay(self) -> bool:
        """Whether they reach each other by a relay, which has keys of its own."""
        return self.hosts is not None and self.hosts.relay

    @property
    def cuda(self) -> bool:
        """Whether nodes compute on GPUs."""
        return self.device != "cpu"

    @property
    def about(self) -> str:
        """Who takes part, in words."""
        n = len(self.participants)
        return f"{n} peers" if self.peers else f"a server and {n} workers"

    @property
    def nodes(self) -> tuple[str, ...]:
        """All that need keys; the server is first."""
        return self.participants if self.peers else (SERVER, *self.participants)

    def counted_hosts(self, address: Callable[[str], str]) -> str:
        """A host file of the participants, each on a machine of its own."""
        device = "cuda:0" if self.cuda else "cpu"
        hosts = [
            {"name": node, "address": address(node), "port": self.port, "device": device}
            for node in self.participants
        ]
        return tomli_w.dumps({"hosts": hosts})

    def serve(self, port: int | str, keys: str, out: str) -> list[str]:
        """Arguments of the server's command."""
        bind = self.through or f"tcp://*:{port}"  # over IPv4 and IPv6
        return ["serve", self.experiment, "--bind", bind, *self.known(keys), "--out", out]

    def join(self, server: str, node: str, keys: str, device: str | None = None) -> list[str]:
        """Arguments of a worker's command."""
        on = device or ("cuda:0" if self.cuda else "cpu")
        return ["join", server, *self.known(keys), "--name", node, "--device", on]

    def peer(self, hosts: str, node: str, keys: str, out: str) -> list[str]:
        """Arguments of a peer's command; its device is in the host file."""
        who = ["--hosts", hosts, "--node", node]
        return ["peer", self.experiment, *who, *self.known(keys), "--out", out]

    def known(self, keys: str) -> list[str]:
        """Arguments by which a node is known, if it has keys."""
        return ["--keys", keys] if self.keyed else []


def as_run(file: Path) -> tuple[str, list[Experiment]]:
    """The engine that ``file`` names, and its experiments as ``serve`` and ``peer`` run them.

    A file that names none, or the virtual one, is one for machines as it is.

    Raises:
        ConfigError: as ``read``.
    """
    try:
        given = read_toml(file).get("engine", "virtual")
    except (OSError, ValueError):
        return "virtual", read(file)  # which says what is wrong
    named = str(given.get("name") if isinstance(given, Mapping) else given).partition("(")[0]
    return named, read(file, {"engine": "zmq"} if named == "virtual" else None)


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
    """What is to be run, checked.

    Args:
        file: the experiment; of one run.
        nodes: how many participants, or the machines; the experiment's own number where it is
            not said. Of gossip there are exactly as many as its graph has, of workers at most.
        run: the name of the run; the file's, where it is not said.
        prefix: of the names of workers, and of peers, that are counted; {run} is the run's.
        engine: that the recipe is for.
        device, port, offbeat, experiment: see ``Deployment``.
        place: where nodes have the files that the experiment reads; {run} is the run's name.

    Raises:
        ConfigError: what cannot be deployed, and why.
    """
    own, experiments = as_run(file)
    if len(experiments) > 1:
        raise ConfigError(
            f"{file}: describes {len(experiments)} runs; give a file of one, with one algorithm, "
            "topology and mode"
        )
    whole = experiments[0]
    notes = _engine_notes(file, whole, own, engine, device)
    called = _name(run or _named(file))
    peers = isinstance(whole.algorithm, Gossip)
    names = _participants(file, whole, nodes, prefix[peers].format(run=called), own == "ray")
    if own != "ray" and len(names) < whole.fleet.workers:  # actors find room where there is some
        away = whole.fleet.workers - len(names)
        notes.append(
            f"the fleet has {whole.fleet.workers} workers; {away} of them are away until they join"
        )
    if device not in DEVICES:
        raise ConfigError(f'--device must be cpu or cuda, not "{device}"')
    listed = [node.device for node in nodes.nodes()] if isinstance(nodes, Hosts) else []
    for used in (device, *listed):
        _check_device(file, whole, used)
    text, shipped = _shipped(file, place.format(run=called))
    return Deployment(
        name=called,
        text=text,
        peers=peers,
        engine=own,
        participants=names,
        device=device,
        port=port,
        offbeat=word(offbeat, "--offbeat"),
        experiment=experiment,
        hosts=nodes if isinstance(nodes, Hosts) else None,
        files=shipped,
        notes=tuple(notes),
        memory_mb=_memory_mb(whole, shipped.values()),
    )


def _participants(
    file: Path, whole: Experiment, nodes: int | Hosts | None, stem: str, on_ray: bool
) -> tuple[str, ...]:
    """The names of who takes part: of the machines, or counted after ``stem``."""
    peers = isinstance(whole.algorithm, Gossip)
    size = whole.fleet.workers
    if isinstance(nodes, Hosts):
        names = tuple(node.name for node in nodes.nodes())
        if not peers:
            nodes.serving()
    else:
        each = whole.engine.spec.options["workers_per_actor"] if on_ray else 1  # type: ignore[union-attr]
        count = math.ceil(size / each) if nodes is None else nodes
        if not 1 <= count <= MOST_HOSTS:
            raise ConfigError(f"--nodes must be from 1 to {MOST_HOSTS}, not {count}")
        names = tuple(f"{stem}{number}" for number in range(count))
        _name(names[-1])
    if peers and not on_ray:
        if len(names) != size:
            raise ConfigError(
                f"{file}: the graph has {size} nodes, but {len(names)} are to take part; gossip "
                "needs exactly as many"
            )
        names = tuple(whole.seat_hosts(dict(zip(names, names, strict=True))))
    if len(names) > size:
        raise ConfigError(
            f"{file}: the fleet has {size} workers, so of {len(names)} nodes "
            f"{len(names) - size} would have nothing to do; set fleet.workers"
        )
    return names


def _shipped(file: Path, place: str) -> tuple[str, dict[str, Path]]:
    """An experiment's text for nodes that have its files in ``place``, and what is to be there.

    Each text that names files has a folder that is called by what is in them, so that nothing that
    was there before is taken for one.
    """
    sources: dict[str, Path] = {}

    def moved(given: str, reads: Reads) -> str:
        if not (paths := reads.found(given)):
            return given  # who reads it says so
        (prefix, path) = reads.parts(given)
        root = reads.root(given)
        folder = files.content(given, reads)[:12]
        sources.update({f"{SHIPPED}/{folder}/{one.relative_to(root)}": one for one in paths})
        return (
            f"{prefix}{Path(place, folder, Path(path).expanduser().absolute().relative_to(root))}"
        )

    table = files.rewritten(files.locate(read_toml(file), file.parent), moved)
    graph = table.get("topology")
    if isinstance(graph, dict) and graph.get("name") == SAVED:  # a run's, which lies beside it
        table["topology"] = graph | {"path": moved(graph["path"], Reads())}
        if (function := Path(graph["path"]).with_suffix(PICKLE_SUFFIX)).is_file():
            sources[str(Path([*sources][-1]).with_suffix(PICKLE_SUFFIX))] = function
    table.pop("files", None)  # of paths that are none there
    return (tomli_w.dumps(table) if sources else read_text(file)), sources


def _check_device(file: Path, whole: Experiment, device: str) -> None:
    """Raise ConfigError where nodes would hold a GPU that nothing computes on."""
    if isinstance(whole.work, OwnLoop):  # whose model has a device of its own
        return
    try:
        devices.check(whole.task, device)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None


def _memory_mb(whole: Experiment, shipped: Collection[Path]) -> int:
    """For a node: files as arrays, and of each participant models, or what it has on its way."""
    model = 8 * whole.task.dim
    each = max(4 * model, WINDOW * min(model, PIECE_BYTES))
    nbytes = sum(path.stat().st_size for path in shipped)
    return LEAST_MB + (whole.fleet.workers * each + 8 * nbytes) // 2**20


def _engine_notes(file: Path, whole: Experiment, own: str, wanted: str, device: str) -> list[str]:
    if wanted != "ray":
        if own == "ray":
            raise ConfigError(f'{file}: has engine = "ray"; deploy it with kuberay, or take "zmq"')
        return []
    options = whole.engine.spec.options if whole.engine.spec else {}
    if own != "ray":
        raise ConfigError(
            f'{file}: kuberay runs what has engine = "ray"; this has "{own}"; take '
            'engine = { name = "ray", address = "auto" }'
        )
    if options["address"] != "auto":
        raise ConfigError(
            f"{file}: the engine begins a Ray of its own; to join the cluster, give [engine] "
            'address = "auto"'
        )
    if device != "cpu" and not (options["num_gpus"] and options["device"] != "cpu"):
        raise ConfigError(
            f"{file}: for actors to compute on the GPUs of --device {device}, give [engine] "
            'num_gpus = 1 and device = "cuda"'
        )
    if not options["num_cpus"]:
        return ["engine.num_cpus is 0, so actors may be put on the head too; give it 1"]
    return []


def _named(file: Path) -> str:
    """The name a file suggests.

    >>> _named(Path("examples/Async_Local.toml"))
    'async-local'
    """
    return re.sub(r"[^a-z0-9]+", "-", file.stem.lower()).strip("-")[:MOST_NAME].rstrip("-")


def _name(text: str) -> str:
    try:
        return name(text)
    except ConfigError as error:
        raise ConfigError(f"{error}; give another, with --name") from None


def word(text: str, option: str) -> str:
    """``text``, which shells, units and YAML take as it is; for paths and names of programs.

    >>> word("/opt/my runs", "--dir")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: --dir: "/opt/my runs" has characters that scripts would \
have to quote; take letters, digits and _ . / ~ + -
    """
    taken = "take letters, digits and _ . / ~ + -"
    return checked(option, WORD, text, f"has characters that scripts would have to quote; {taken}")


def checked(option: str, pattern: str | re.Pattern[str], text: str, sentence: str) -> str:
    """See ``hosts.matching``; the error names the ``option``."""
    try:
        return matching(pattern, text, sentence)
    except ConfigError as error:
        raise ConfigError(f"{option}: {error}") from None


def image(text: str) -> str:
    """``text``, if it can name a container image."""
    return checked("--image", IMAGE, text, "names no image; write registry/name:tag")


def server_endpoint(hosts: Hosts) -> str:
    """Where workers find the server."""
    host = hosts.serving()
    return hosts.through or endpoint(host.address, host.port, host.streams)


__getattr__ = old_names(__name__)
