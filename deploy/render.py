"""Renders a ``Deployment`` as the files of a recipe, from the templates in ``recipes/``.

Each recipe's function returns the files by their relative paths, for ``write``. None contains a
secret: the rendered ``keys.sh`` creates the keys where it is run.
"""

import json
import math
import re
import shlex
import shutil
import stat
import sysconfig
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.registry import Unset
from offbeat.deploy.logins import SSH, Login
from offbeat.deploy.plan import IMAGE, SERVER, Deployment, checked, server_endpoint, word
from offbeat.deploy.resources import (
    MIN_MEMORY_MB,
    estimate_grace_s,
    parse_memory_mb,
    request_storage_gb,
)
from offbeat.deploy.scripts import ARGUMENT
from offbeat.runtime.network.hosts import THROUGH, Host, Hosts

# From this release on, torch has no build for CUDA 12.6. Its default build, which every release
# has, needs a driver for CUDA 13.
FIRST_CUDA_13_TORCH = (2, 15)
FIRST_RAY_REQUIRING_TOKEN = (2, 61)
RAY_SHUTDOWN_S = 5  # of a pod's grace time, for Ray to end its processes after the drain
# Slurm jobs choose among PORTS ports from FIRST_PORT on, which lie below the ephemeral ports.
FIRST_PORT = 20000
PORTS = 12000
MAX_TASKS_PER_MACHINE = 100
SLURM_GRACE_S = 180  # before a job's time limit, to save and requeue
SHORT_JOB_S = 300  # a job with a lower limit has a quarter of it for that
LINGER_S = 120  # for a server to exit after its workers, or the other way round
# The folders that a sandboxed systemd unit cannot see.
HIDDEN = ("/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/")
GRACE_S = 90  # from SIGTERM to SIGKILL: to finish a job and save
SSH_GRACE_S = 60
REQUEUE_S = 20  # of Slurm's grace time, which the nodes do not get
UID = 10001  # of the image's user
MAX_PODS = 1000  # whose keys fit into one secret of 1 MiB


class _UnsetCount(int):
    """A default that differs from the same number given explicitly, as ``Unset`` does for text."""


# A recipe may raise these defaults, but never an equal value that the user has given.
DEFAULT_STORAGE: str = Unset("10Gi")
DEFAULT_CPUS: int = _UnsetCount(1)

Files = dict[str, str | Path]  # relative path -> its contents, or a file to copy

_environment = Environment(
    loader=FileSystemLoader(Path(__file__).parent / "recipes"),
    undefined=StrictUndefined,
    autoescape=False,  # see ``_check_words`` and the filters
    trim_blocks=True,
    lstrip_blocks=True,
    keep_trailing_newline=True,
    comment_start_string="<#",  # {# is the length of a variable in shells
    comment_end_string="#>",
)


def _to_yaml_block(text: str) -> str:
    """Return ``text`` as a YAML value indented by two spaces, as a literal block if possible."""
    import yaml

    value: str = yaml.safe_dump(text, default_style="|", width=math.inf)
    if value.endswith("\n...\n"):  # drop the end-of-document marker
        value = value[:-4]
    return value.removesuffix("\n").replace("\n", "\n  ")


_environment.filters |= {"json": json.dumps, "block": _to_yaml_block, "join_words": shlex.join}
_environment.filters["quote"] = shlex.quote
_environment.filters["in_double_quotes"] = lambda text: re.sub(r'[\\$`"]', r"\\\g<0>", text)


def _escape_for_unit(text: str) -> str:
    """Return ``text`` without systemd's specifiers, such as %l, and variables."""
    return text.replace("%", "%%").replace("$", "$$")


def _check_words(values: Mapping[str, Any]) -> None:
    """Refuse text that a template would have to quote, from Python as from the command line.

    These values pass through several shells, or have a ~ that the last one has to expand, so only
    characters that no shell, unit or YAML file interprets are allowed.
    """
    if (plan := values.get("plan")) is not None:
        for node in (plan.name, *plan.participants):
            checked("name", r"[A-Za-z0-9][A-Za-z0-9_.-]*", node, "is not a valid run or node name")
        for option in ("offbeat", "experiment", "device"):
            word(getattr(plan, option), f"--{option}")
        for path in (*plan.task_files, *([plan.script.path] if plan.script else [])):
            word(path, "the name of a task file or script")
        for argument in plan.script.arguments if plan.script else ():
            checked("--script-args", ARGUMENT, argument, "would have to be quoted")
        for key, value in plan.launch_options.items():
            checked("--set", ARGUMENT, f"{key}={value}", "would have to be quoted")
        if plan.python_path:
            word(plan.python_path, "python_path")
        if plan.through:
            checked("through", THROUGH, plan.through, "is not a folder, bucket or relay")
    if "dir" in values:
        word(values["dir"], "--dir")
    if "image" in values:
        checked("--image", IMAGE, values["image"], "is not an image name; write registry/name:tag")


def _render(template: str, **values: object) -> str:
    _check_words(values)
    return _environment.get_template(template).render(values)


def slurm(
    plan: Deployment,
    *,
    per_machine: int = 1,
    cpus: int = DEFAULT_CPUS,
    time: str = "1-00:00:00",
    partition: str | None = None,
) -> Files:
    """Return a Slurm job script and the scripts that its tasks run.

    Args:
        plan: The deployment. Slurm chooses the hosts.
        per_machine: Tasks per machine.
        cpus: CPUs per task. The default is raised to ``plan.cores``.
        time: The time limit in Slurm's notation. The job then requeues itself and resumes.
        partition: The Slurm partition.
    """
    if not 1 <= per_machine <= MAX_TASKS_PER_MACHINE:
        raise ConfigError(
            f"--per-machine must be from 1 to {MAX_TASKS_PER_MACHINE}, not {per_machine}"
        )
    if plan.kind.has_global_ranks and plan.cuda and per_machine > 1:
        raise ConfigError(
            "--per-machine shows each task only its own GPUs, but with --ddp a machine's ranks "
            f"must see all. Pass --nproc-per-node {per_machine} in its place."
        )
    problem = "is not a Slurm time; write 12:00:00 or 2-00:00:00"
    checked("--time", r"(\d+-)?\d+(:\d+){0,2}", time, problem)
    if partition is not None:
        checked("--partition", r"[\w-]+(,[\w-]+)*", partition, "is not a partition name")
    cpus = plan.cores if cpus is DEFAULT_CPUS else cpus
    # All machines of a job get the same resources, so a server that needs no GPU, or much more
    # memory, becomes a component of its own.
    separate_server = not plan.peers and (plan.cuda or plan.server_mb > 2 * plan.memory_mb)
    tasks = len(plan.participants if separate_server else plan.nodes)
    machine_mb = plan.memory_mb * min(per_machine, tasks)
    if not plan.peers and not separate_server:
        machine_mb += max(0, plan.server_mb - plan.memory_mb)
    grace_s = _choose_slurm_grace_s(plan, _parse_slurm_time(time))
    commands = {
        "server": plan.serve("$OFFBEAT_PORT", "$keys", "run"),
        "worker": plan.join("tcp://$OFFBEAT_SERVER:$OFFBEAT_PORT", "$name", "$keys"),
        "peer": plan.peer("hosts.toml", "$name", "$keys", "run/$name"),
    }
    values = {
        "plan": plan,
        "separate_server": separate_server,
        "tasks": tasks,
        "machines": math.ceil(tasks / per_machine),
        "per_machine": min(per_machine, tasks),
        "machine_mb": machine_mb,
        "commands": {role: _join_with_variables(words) for role, words in commands.items()},
        "cpus": cpus,
        # The same for every step, so that tasks land on the same machines. srun does not inherit
        # sbatch's --cpus-per-task.
        "layout": f"--distribution=block --cpus-per-task={cpus}",
        "time": time,
        "partition": partition,
        "grace_s": grace_s,
        "linger_s": LINGER_S,
        "first_port": FIRST_PORT,
        "ports": PORTS,
        "device": "cuda:0" if plan.cuda else "cpu",  # Slurm shows each task its own
    }
    return _render_common_files(plan, plan.offbeat) | {
        "offbeat.sbatch": _render("slurm/offbeat.sbatch", **values),
        "task.sh": _render("slurm/task.sh", **values),
        "keep.sh": _render(
            "shared/keep.sh", plan=plan, patience_s=grace_s - min(REQUEUE_S, grace_s // 4)
        ),
    }


def _choose_grace_s(plan: Deployment, least_s: int, writers: int = 1) -> int:
    """Return the time for the last save, if so many ``writers`` share a volume."""
    if plan.grace_s is not None:
        if plan.grace_s < 1:
            raise ConfigError(f"--grace-s must be at least 1, not {plan.grace_s}")
        return plan.grace_s
    return max(least_s, estimate_grace_s(writers * plan.memory_mb) if plan.launch_options else 0)


def _choose_slurm_grace_s(plan: Deployment, limit_s: int) -> int:
    grace_s = _choose_grace_s(plan, SLURM_GRACE_S, len(plan.participants))
    if plan.grace_s is None and limit_s:
        return min(grace_s, max(limit_s // 4, 0 if limit_s < SHORT_JOB_S else SLURM_GRACE_S))
    if 0 < limit_s <= grace_s:
        raise ConfigError(
            f"--grace-s {grace_s} leaves no time to train. Lower it, or raise --time."
        )
    return grace_s


def _parse_slurm_time(time: str) -> int:
    """Return a time limit in seconds, rounded up to minutes as Slurm does; 0 means no limit.

    >>> [_parse_slurm_time(time) for time in ("5", "1:30", "2:00:00", "1-2", "1-0:30")]
    [300, 120, 7200, 93600, 88200]
    """
    days, _, clock = time.rpartition("-")
    parts = [int(part) for part in clock.split(":")]
    units_s = (3600, 60, 1) if days or len(parts) == 3 else (60, 1)
    seconds = sum(part * unit_s for part, unit_s in zip(parts, units_s, strict=False))
    return 86400 * int(days or 0) + 60 * math.ceil(seconds / 60)


def _join_with_variables(words: list[str]) -> str:
    """Return a command line in which the shell expands variables, and nothing else."""
    return " ".join(f'"{one}"' if "$" in one else shlex.quote(one) for one in words)


def systemd(plan: Deployment, *, user: str = "offbeat") -> Files:
    """Return systemd units, and scripts that install them on the hosts.

    Args:
        plan: The deployment, with hosts.
        user: The user that the nodes run as; created if it does not exist.
    """
    if not plan.offbeat.startswith("/"):
        raise ConfigError(
            f'--offbeat: units need the absolute path of the program, not "{plan.offbeat}"'
        )
    if plan.offbeat.startswith(HIDDEN):
        raise ConfigError(
            f"units cannot see {', '.join(HIDDEN)}, so not {plan.offbeat}; install it elsewhere, "
            "such as in /opt/offbeat"
        )
    checked("--user", r"[a-z_][a-z0-9_-]{0,30}", user, "is not a valid user name")
    machines, hosts, nodes_of = _group_by_host(plan)
    shared = plan.through if plan.through.startswith("/") else ""
    if f"{shared}/".startswith(HIDDEN):
        raise ConfigError(f"units cannot see {', '.join(HIDDEN)}, so not {shared}; move it")
    etc = f"/etc/offbeat/{plan.name}"
    values: dict[str, Any] = {"plan": plan, "user": user, "hosts": hosts, "nodes_of": nodes_of}
    values |= {"shared": shared, "grace_s": _choose_grace_s(plan, GRACE_S)}
    # unit name -> (description, command, environment file, whether it needs a GPU)
    roles: dict[str, tuple[str, list[str], str | None, bool]]
    device = "${OFFBEAT_DEVICE}"
    # %i is the node that an instance of a template unit stands for.
    if plan.peers:
        command = plan.peer(f"{etc}/hosts.toml", "%i", f"{etc}/keys/%i", "run-%i", device)
        variables = f"{etc}/%i.env" if plan.script else None
        roles = {"peer@": ("peer %i", command, variables, _any_cuda(hosts))}
    else:
        port = machines.serving().port
        server = _escape_for_unit(server_endpoint(machines))
        join = plan.join(server, "%i", f"{etc}/keys/%i", device)
        roles = {
            "server": ("the server", plan.serve(port, f"{etc}/keys/{SERVER}", "run"), None, False),
            "worker@": ("worker %i", join, f"{etc}/%i.env", _any_cuda(hosts)),
        }
    files = _render_common_files(plan) | {"hosts.toml": machines.toml()}
    for role, (description, command, environment, cuda) in roles.items():
        files[f"units/offbeat-{plan.name}-{role}.service"] = _render(
            "systemd/node.service",
            **values,
            description=f"{description} of {plan.name}",
            command=command,
            environment=environment,
            cuda=cuda,
            memory_mb=plan.server_mb if role == "server" else plan.memory_mb,
        )
    if plan.script or not plan.peers:
        files |= {
            f"env/{node.name}": f"OFFBEAT_DEVICE={node.device}\n"
            for host in hosts
            for node in host.nodes()
        }
    return files | {
        "install.sh": _render("systemd/install.sh", **values),
        "push.sh": _render("systemd/push.sh", **values),
    }


def compose(plan: Deployment, *, image: str) -> Files:
    """Return a Compose file, the Dockerfile of ``image``, and a script that prepares the keys."""
    files = {"hosts.toml": plan.counted_hosts(lambda node: node)} if plan.peers else {}
    document = _render("compose/compose.yaml", **_make_container_values(plan, image))
    prepare = _render("compose/prepare.sh")
    files |= {"compose.yaml": document, "prepare.sh": prepare}
    return _render_common_files(plan) | _render_dockerfile(plan, image) | files


def kubernetes(
    plan: Deployment,
    *,
    image: str,
    cpus: float = DEFAULT_CPUS,
    memory: str = "",
    storage: str = DEFAULT_STORAGE,
) -> Files:
    """Return the Kubernetes manifest, a Dockerfile, and a script that creates the secrets.

    Args:
        plan: The deployment.
        image: The container image of all pods.
        cpus: CPUs per pod. The default is raised to ``plan.cores``.
        memory: Memory per pod, such as "4Gi"; by default the deployment's estimate.
        storage: The size of each run folder's volume. For a script, the default is raised to fit
            two states that fill its memory.
    """
    values = _make_container_values(plan, image) | _check_resources(plan, cpus, memory, storage)
    hosts = plan.counted_hosts(lambda node: f"{node}.{plan.name}") if plan.peers else None
    document = _render("kubernetes/offbeat.yaml", **values, hosts=hosts, done="/tmp/done")
    files = {"offbeat.yaml": document, "apply.sh": _render("kubernetes/apply.sh", plan=plan)}
    return _render_common_files(plan) | _render_dockerfile(plan, image) | files


def kuberay(
    plan: Deployment,
    *,
    image: str,
    cpus: float = DEFAULT_CPUS,
    memory: str = "",
    storage: str = DEFAULT_STORAGE,
    token_auth: bool = True,
) -> Files:
    """Return a RayJob manifest and a Dockerfile. Ray uses the cluster's network, without keys.

    Args:
        plan: The deployment.
        image: The container image of all pods.
        cpus: CPUs per pod. The default is raised to ``plan.cores``.
        memory: Memory per pod, such as "4Gi"; by default the deployment's estimate.
        storage: The size of the run folder's volume. For a script, the default is raised to fit
            two states that fill a worker's memory.
        token_auth: Whether Ray accepts only requests with a token that KubeRay generates. It is
            always on from Ray 2.61, which does not start without a token.
    """
    ray = version("ray")
    values: dict[str, Any] = _make_container_values(plan, image) | _check_resources(
        plan, cpus, memory, storage
    )
    if plan.launch_options:  # KubeRay rounds a pod's CPUs up, and a machine takes them all
        options = "--out", f"/run-folder/{plan.name}", "--grace-s", str(values["grace_s"])
        values["command"] = plan.launch_fleet(math.ceil(float(values["cpus"])), options=options)
    document = _render(
        "kuberay/rayjob.yaml",
        **values,
        ray=ray,
        token_auth=token_auth or _read_release("ray") >= FIRST_RAY_REQUIRING_TOKEN,
        drain_s=values["grace_s"] - min(RAY_SHUTDOWN_S, values["grace_s"] // 10),
    )
    return _render_dockerfile(plan, image) | {"rayjob.yaml": document}


def _read_release(package: str) -> tuple[int, ...]:
    """Return the major and minor version of an installed package, which the recipes pin."""
    return tuple(map(int, version(package).split(".")[:2]))


def _make_container_values(plan: Deployment, image: str) -> dict[str, Any]:
    """Return the values that all container templates need."""
    listening = f"socket.create_connection(('127.0.0.1', {plan.port}), timeout=3).close()"
    connected = (
        "sys.exit(not any(c.status == 'ESTABLISHED' and c.raddr and c.raddr.port == "
        f"{plan.port} for c in psutil.net_connections('tcp')))"
    )
    return {
        "plan": plan,
        "image": image,
        "uid": UID,
        "grace_s": _choose_grace_s(plan, GRACE_S),
        # Health checks: that a server or peer listens, and that a worker is connected.
        "listening": ["python3", "-c", f"import socket; {listening}"],
        "connected": ["python3", "-c", f"import psutil, sys; {connected}"],
    }


def ssh(plan: Deployment, *, folder: str | None = None) -> Files:
    """Return a launcher script that controls the nodes over ssh, and its host file.

    Args:
        plan: The deployment, with hosts.
        folder: The run's folder on every host, relative to the home folder. By default
            offbeat-NAME.
    """
    machines, hosts, nodes_of = _group_by_host(plan)
    logins: dict[str, Login] = {}
    commands: dict[str, list[str]] = {}
    for host in hosts:
        logins |= {node: Login(host.remote) for node in nodes_of[host.name]}
        for node in host.nodes():
            keys = f"keys/{node.name}"
            if plan.peers:
                out = f"run-{node.name}"
                commands[node.name] = plan.peer("hosts.toml", node.name, keys, out, node.device)
            else:
                server = server_endpoint(machines)
                commands[node.name] = plan.join(server, node.name, keys, node.device)
    status_arguments: list[str] = []  # for ``launch.sh live``, which asks the server
    if not plan.peers:
        port = machines.serving().port
        keys = f"keys/{SERVER}"
        commands[SERVER] = plan.serve(port, keys, "run")
        address = plan.through or f"tcp://127.0.0.1:{port}"
        status_arguments = ["status", address, *plan.known(keys)]
    return _render_common_files(plan) | render_ssh_launcher(
        plan,
        folder or f"offbeat-{plan.name}",
        logins,
        {node: f"{plan.offbeat} {shlex.join(words)}" for node, words in commands.items()},
        live=shlex.join(status_arguments),
    )


class CopyPlaces(NamedTuple):
    """The working directory within a node's copy of a project, and that of release 0.9."""

    place: str
    first_place: str
    owners: Mapping[str, str]  # for each node that works in another's copy, that other node


def render_ssh_launcher(
    plan: Deployment,
    folder: str,
    logins: Mapping[str, Login],
    commands: Mapping[str, str],
    *,
    live: str = "",
    code: CopyPlaces | None = None,
) -> Files:
    """Return launch.sh, and the files that it pushes to every host.

    Args:
        plan: The deployment, with hosts.
        folder: The run's folder on every host.
        logins: How each node's host is reached.
        commands: The shell command of each node.
        live: The arguments of ``offbeat`` that ask the server for its status.
        code: For ``offbeat launch --hosts``, where the script works in each node's copy. The
            launcher then also has the commands that copy a project, follow a node and fetch files.
    """
    assert plan.hosts is not None
    grace_s = _choose_grace_s(plan, SSH_GRACE_S)
    return {
        "experiment.toml": plan.text,
        "hosts.toml": plan.hosts.toml(),
        "keep.sh": _render("shared/keep.sh", plan=plan, patience_s=grace_s),
        "launch.sh": _render(
            "ssh/launch.sh",
            plan=plan,
            dir=folder,
            logins=logins,
            ssh=SSH,
            grace_s=grace_s,
            commands=commands,
            live=live,
            code=code,
        ),
    }


def _render_common_files(plan: Deployment, program: str = "offbeat") -> Files:
    """Return the experiment file, and the script that creates keys by calling ``program``."""
    if not plan.keyed:
        return {"experiment.toml": plan.text}
    keys = _render("shared/keys.sh", plan=plan, program=program)
    return {"experiment.toml": plan.text, "keys.sh": keys}


def _render_dockerfile(plan: Deployment, image: str) -> Files:
    torch = version("torch").partition("+")[0]
    on_ray = plan.engine == "ray"
    ray = [f"ray[default]=={version('ray')}"] if on_ray else []
    return {
        "Dockerfile": _render(
            "shared/Dockerfile",
            plan=plan,
            image=image,
            uid=UID,
            version=version("offbeat"),
            python=sysconfig.get_python_version(),
            needs_cuda_13=_read_release("torch") >= FIRST_CUDA_13_TORCH,
            torch=torch,
            ray=on_ray,
        ),
        "wheels/requirements.txt": "\n".join([f"torch=={torch}", *ray, *plan.requirements, ""]),
        ".dockerignore": "*\n!wheels\n!files\n",
        "wheels/README": "Put wheels here that no package index has; see ../Dockerfile.\n",
    }


def _group_by_host(plan: Deployment) -> tuple[Hosts, list[Host], dict[str, list[str]]]:
    """Return the host file, the hosts that run a node, and the names of each host's nodes."""
    if plan.hosts is None:
        raise ConfigError("this recipe needs the machines: pass --nodes hosts.toml")
    server = None if plan.peers else plan.hosts.serving()
    nodes_of = {
        host.name: ([SERVER] if host is server else []) + [node.name for node in host.nodes()]
        for host in plan.hosts.hosts
    }
    busy = [host for host in plan.hosts.hosts if nodes_of[host.name]]
    return plan.hosts, busy, nodes_of


def _any_cuda(hosts: list[Host]) -> bool:
    return any(host.device != "cpu" and host.slots for host in hosts)


def _check_resources(plan: Deployment, cpus: float, memory: str, storage: str) -> dict[str, str]:
    """Validate and return a pod's resources. A given ``memory`` applies to the server too."""
    if plan.launch_options and storage is DEFAULT_STORAGE:
        memory_mb = parse_memory_mb(memory, "--memory") if memory else plan.memory_mb
        storage = f"{request_storage_gb(max(memory_mb, MIN_MEMORY_MB))}Gi"
    server_memory = memory or f"{plan.server_mb}Mi"
    memory = memory or f"{plan.memory_mb}Mi"
    if not 0 < cpus <= 1024:
        raise ConfigError(f"--cpus must be above 0 and at most 1024, not {cpus}")
    for option, size in (("--memory", memory), ("--storage", storage)):
        problem = "is not a size; write 4Gi or 512Mi"
        checked(option, r"[1-9]\d*(\.\d+)?(Ki|Mi|Gi|Ti)", size, problem)
    if len(plan.participants) > MAX_PODS:
        raise ConfigError(f"{len(plan.participants)} pods; at most {MAX_PODS}")
    return {
        "cpus": f"{plan.cores if cpus is DEFAULT_CPUS else cpus:g}",
        "memory": memory,
        "server_memory": server_memory,
        "storage": storage,
    }


def write(files: Mapping[str, str | Path], folder: Path, *, overwrite: bool = False) -> None:
    """Write or copy files into ``folder``; scripts can be executed.

    Raises:
        ConfigError: One of them exists already, and ``overwrite`` is not set.
        StorageError: the folder cannot be written.
    """
    existing = [name for name in files if (folder / name).exists()]
    if existing and not overwrite:
        raise ConfigError(
            f"{folder}: already has {existing[0]}; use another --out, or --overwrite, which leaves "
            "keys and runs alone"
        )
    try:
        for name, source in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(source, str):
                path.write_text(source, encoding="utf-8")
            else:
                shutil.copy2(source, path)
            # A service or a container reads them as another user, who gets the private ones.
            is_program = name.endswith(".sh") or path.stat().st_mode & 0o100
            is_private = not (isinstance(source, str) or source.stat().st_mode & stat.S_IROTH)
            path.chmod((0o755 if is_program else 0o644) & (0o700 if is_private else 0o777))
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
