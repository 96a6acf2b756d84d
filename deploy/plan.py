"""The ``Deployment`` that all recipes render: the run, its nodes, files and commands."""

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import tomli_w

from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Unset
from offbeat.core.script_kinds import ScriptKind
from offbeat.core.text_files import read_text
from offbeat.deploy.resources import (
    CORES_PER_GPU,
    MIN_MEMORY_MB,
    NETWORK_CORES,
    parse_memory_mb,
    request_memory_mb,
)
from offbeat.deploy.scripts import Script, check_script, ship_loop_module, ship_script
from offbeat.deploy.shipping import SHIPPED, Shipment, list_tracker_requirements
from offbeat.runtime.engines.zmq.peer_config import check_portable
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.checks import find_remote_worker_errors, raise_first
from offbeat.runtime.experiment.code_files import list_worker_code
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import read, read_toml
from offbeat.runtime.experiment.memory import Role
from offbeat.runtime.experiment.overrides import apply_overrides
from offbeat.runtime.network.hosts import (
    MAX_HOSTS,
    MAX_NAME_LENGTH,
    PORT,
    Hosts,
    endpoint,
    matching,
    name,
)
from offbeat.workers.tasks.external import ELSEWHERE, External
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import OwnLoop

SERVER = "server"  # the name of the server's keys
WORD = re.compile(r"[A-Za-z0-9_./~+][A-Za-z0-9_./~+-]*")
IMAGE = re.compile(
    r"[a-z0-9][a-z0-9.-]*(:\d{1,5})?(/[a-z0-9][a-z0-9._-]*)*(:[\w.-]+)?(@sha256:[0-9a-f]{64})?"
)
DEVICES = ("cpu", "cuda")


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
        memory_mb: The memory limit of each worker or peer, in MiB.
        data: Further files that every node has at these paths; Compose mounts them.
        server_memory_mb: The memory limit of the server; None for that of a worker.
        task_files: The paths on the machines of the Python files that workers are allowed to run.
        script: The training script that workers or peers start, with its path on the machines.
        python_path: The folder on the machines from which Ray imports a training loop.
        requirements: The packages that an image needs for the user's code and the trackers.
        loaders: The data loaders that each process starts.
        launch_options: Those of ``offbeat launch``, if the script has a ``DistributedOptimizer``.
        grace_s: The time from SIGTERM to SIGKILL, for the last save; None for the recipe's default.
        kind: How the script was written.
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
    server_memory_mb: int | None = None
    task_files: tuple[str, ...] = ()
    script: Script | None = None
    python_path: str = ""
    requirements: tuple[str, ...] = ()
    loaders: int = 0
    launch_options: Mapping[str, str] = field(default_factory=dict)
    grace_s: int | None = None
    kind: ScriptKind = ScriptKind.PORTED

    @property
    def server_mb(self) -> int:
        """The memory limit of the server, in MiB."""
        return self.server_memory_mb or self.memory_mb

    @property
    def processes(self) -> int:
        """The number of processes of each worker or peer, and of its GPUs if it has any."""
        return self.script.processes if self.script else 1

    @property
    def cores(self) -> int:
        """The cores that each worker or peer needs for its processes and data loaders."""
        if self.script is not None and self.cuda:  # it does not show how many loaders it has
            return self.processes * CORES_PER_GPU + NETWORK_CORES
        return self.processes * (1 + self.loaders)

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
        words = [server, *self.known(keys), "--name", node, "--device", on]
        if self.script is not None:
            return self._launch(self.script, words)
        return ["join", *words, *(word for path in self.task_files for word in ("--task", path))]

    def peer(
        self, hosts: str, node: str, keys: str, out: str, device: str | None = None
    ) -> list[str]:
        """Return the arguments of ``offbeat`` that start the peer ``node``.

        Only a script needs ``device``; other peers read theirs from the host file.
        """
        run = [hosts] if self.launch_options else [self.experiment, "--hosts", hosts]
        words = [*run, "--node", node, *self.known(keys), "--out", out]
        words += self._list_launch_options()
        if self.script is None:
            return ["peer", *words]
        if self.kind.has_global_ranks:  # it chooses its own GPUs
            return self._launch(self.script, words)
        on = device or ("cuda:0" if self.cuda else "cpu")
        return self._launch(self.script, [*words, "--device", on])

    def launch_fleet(self, cpus: float, *, options: Sequence[str] = ()) -> list[str]:
        """Return the arguments of ``offbeat`` that run the script on Ray, on ``cpus`` per node.

        ``options`` are further ones of ``offbeat launch``.
        """
        assert self.script is not None
        gpus = f", num_gpus={self.processes}" if self.cuda else ""
        engine = f"ray(address=auto, num_cpus={cpus:g}{gpus})"
        words = ["--fleet", str(len(self.participants)), "--engine", engine, *options]
        return self._launch(self.script, [*words, *self._list_launch_options()])

    def _list_launch_options(self) -> list[str]:
        return [f"--{key.replace('_', '-')}={one}" for key, one in self.launch_options.items()]

    def _launch(self, script: Script, words: list[str]) -> list[str]:
        several = ["--nproc-per-node", str(script.processes)] if script.processes > 1 else []
        option = self.kind.option
        return ["launch", *words, *several, option, script.path, "--", *script.arguments]

    def known(self, keys: str) -> list[str]:
        """Return the ``--keys`` argument, or nothing if nodes have no keys."""
        return ["--keys", keys] if self.keyed else []


def as_run(file: Path, overrides: Sequence[str] = ()) -> tuple[str, list[Experiment]]:
    """Return the name of a file's engine, and its experiments as they would run on machines.

    A file with the virtual engine, or with none, is read as if it had ZeroMQ. ``overrides`` change
    its settings, as in ``"fleet.workers=20"``.

    Raises:
        ConfigError: The file is invalid, or workers on other machines could not run it.
    """
    try:
        table = read_toml(file)
        apply_overrides(table, {}, overrides)
    except OSError, ValueError:
        return "virtual", read(file, None, overrides)  # which raises the proper error
    given = table.get("engine", "virtual")
    named = str(given.get("name") if isinstance(given, Mapping) else given).partition("(")[0]
    experiments = read(file, {"engine": "zmq"} if named == "virtual" else None, overrides)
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
    script: Script | None = None,
    include: Sequence[Path] = (),
    overrides: Sequence[str] = (),
    memory: str = "",
    server_memory: str = "",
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
        script: The training script of a run whose work is "own-loop".
        include: Files and folders beside the task file or the script, to ship with it.
        overrides: Changes to the file's settings, such as "fleet.workers=20".
        memory: The memory of each node, such as "16Gi"; by default estimated for each role.
        server_memory: The memory of the server, if it is not ``memory``.

    Returns:
        The deployment, for the functions of ``offbeat.deploy.render``.

    Raises:
        ConfigError: The experiment does not suit these nodes, this engine or this device, or its
            task cannot be built from the files that would be shipped.
    """
    engine_name, experiments = as_run(file, overrides)
    if len(experiments) > 1:
        raise ConfigError(
            f"{file}: describes {len(experiments)} runs; use a file of one, with one algorithm, "
            "topology and mode"
        )
    settings = experiments[0]
    notes = _check_engine(file, settings, engine_name, engine, device)
    on_ray = engine_name == "ray"
    check_script(file, settings, script, on_ray)
    _check_workers(file, settings, on_ray)
    run_name = name_run(run, file)
    peers = isinstance(settings.algorithm, Gossip)
    names = _name_participants(file, settings, nodes, prefix[peers].format(run=run_name), on_ray)
    if not on_ray and len(names) < settings.fleet.workers:  # Ray places actors by itself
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
    shipment = Shipment(place.format(run=run_name), include)
    shipped = _ship(file, settings, shipment, script, overrides, on_ray)
    requirements, of_shipment = shipment.describe_needs(settings.own_loops)
    notes += of_shipment
    memory_mb, server_memory_mb = _request_memory(settings, shipment, memory, server_memory)
    if script is not None and not memory:
        memory_mb *= script.processes
    return Deployment(
        name=run_name,
        peers=peers,
        engine=engine_name,
        participants=names,
        device=device,
        port=port,
        offbeat=word(offbeat, "--offbeat"),
        experiment=experiment,
        hosts=nodes if isinstance(nodes, Hosts) else None,
        notes=tuple(notes),
        memory_mb=memory_mb,
        server_memory_mb=server_memory_mb,
        requirements=(*requirements, *list_tracker_requirements(settings.record.track)),
        loaders=getattr(settings.task, "num_workers", 0),
        **shipped,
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
        names = count_names(stem, count)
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


def name_run(given: str | None, file: Path) -> str:
    """Return the run's name: the ``given`` one, or else one like that of its ``file``."""
    return _check_name(given or _derive_name(file))


def count_names(stem: str, count: int) -> tuple[str, ...]:
    """Return that many numbered names of nodes."""
    if not 1 <= count <= MAX_HOSTS:
        raise ConfigError(f"--nodes must be from 1 to {MAX_HOSTS}, not {count}")
    names = tuple(f"{stem}{number}" for number in range(count))
    _check_name(names[-1])
    return names


def _ship(
    file: Path,
    settings: Experiment,
    shipment: Shipment,
    script: Script | None,
    overrides: Sequence[str],
    on_ray: bool,
) -> dict[str, Any]:
    """Fill ``shipment``, and return the fields of the ``Deployment`` that follow from it."""
    table = files.resolve_relative_paths(read_toml(file), file.parent)
    apply_overrides(table, {}, overrides)
    table = shipment.add_experiment(table)
    is_changed = bool(shipment.sources or overrides)
    fields: dict[str, Any] = {"text": tomli_w.dumps(table) if is_changed else read_text(file)}
    if script is not None:
        fields["script"] = ship_script(script, shipment)
    elif isinstance(settings.work, OwnLoop):
        fields["python_path"] = ship_loop_module(file, str(settings.work.loop), shipment)
    elif not on_ray and not isinstance(settings.algorithm, Gossip):  # peers read the experiment
        fields["task_files"] = tuple(list_worker_code(table))
    shipment.check_included()
    if settings.own_loops:
        shipment.check_script_paths(shipment.code[-1])
    shipment.check_task(settings)
    return fields | {"files": shipment.sources}


def _request_memory(
    settings: Experiment, shipment: Shipment, memory: str, server_memory: str
) -> tuple[int, int]:
    """Return the MiB for each worker or peer, and for the server."""
    data = {*shipment.sources.values()} - {*shipment.included}  # those may be read piece by piece

    def request(role: Role, given: str, option: str) -> int:
        return parse_memory_mb(given, option) if given else request_memory_mb(settings, role, data)

    if isinstance(settings.algorithm, Gossip):
        if server_memory:
            raise ConfigError("--server-memory: a gossip run has no server. Use --memory.")
        return (request("peer", memory, "--memory"),) * 2
    worker_mb = request("worker", memory, "--memory")
    return worker_mb, request("server", server_memory or memory, "--server-memory")


def _check_workers(file: Path, settings: Experiment, on_ray: bool) -> None:
    """Raise ConfigError if no worker or peer could compute the experiment's jobs."""
    if isinstance(settings.task, External) and not settings.own_loops:
        raise ConfigError(f"{file}: external: {ELSEWHERE}")
    if not on_ray and not isinstance(settings.algorithm, Gossip):
        check_portable(settings, "workers")


def _check_device(file: Path, settings: Experiment, device: str) -> None:
    """Raise ConfigError where nodes would hold a GPU that nothing computes on."""
    if isinstance(settings.work, OwnLoop):  # a training loop chooses its own device
        return
    try:
        devices.check(settings.task, device)
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None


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
    stays_on_cpu = options["device"] == "cpu" and not isinstance(options["device"], Unset)
    if device != "cpu" and (stays_on_cpu or not options["num_gpus"]):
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
