"""The commands ``offbeat deploy`` and ``offbeat doctor``."""

import shlex
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, TypedDict, Unpack

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from offbeat.core.errors import ConfigError
from offbeat.core.logs import is_terminal
from offbeat.core.script_kinds import ScriptKind
from offbeat.core.shared_options import Default, expand_options
from offbeat.deploy import render
from offbeat.deploy.plan import SHIPPED, Deployment, image, plan, word
from offbeat.deploy.script_plan import plan_script
from offbeat.deploy.scripts import parse_script
from offbeat.runtime.join.placement import ADDRESS
from offbeat.runtime.network.hosts import PORT, read_hosts

deploy = typer.Typer(help="Write the files that launch a run on a cluster.", no_args_is_help=True)
DEFAULT_WIDTH = 140  # characters per line, if the output is not a terminal
console = Console(
    width=None if is_terminal() else DEFAULT_WIDTH, highlight=False, markup=False, emoji=False
)


def _restore_default(context: typer.Context, option: typer.CallbackParam, value: object) -> object:
    """Return the default object itself for an omitted option, since parsing makes a plain copy."""
    source = context.get_parameter_source(str(option.name))
    return option.default if source is not None and source.name == "DEFAULT" else value


File = Annotated[
    Path,
    typer.Argument(
        metavar="EXPERIMENT.toml|SCRIPT.py",
        help="A file of a single run, or a script with DistributedOptimizer.",
    ),
]
Out = Annotated[Path | None, typer.Option(help="The folder to write (default: NAME-RECIPE).")]
Overwrite = Annotated[bool, typer.Option("--overwrite", help="Replace existing files.")]
Run = Annotated[str | None, typer.Option("--name", help="The run's name (default: the file's).")]
Count = Annotated[
    int | None, typer.Option("--nodes", help="Workers or peers (default: as in the experiment).")
]
Machines = Annotated[Path, typer.Option("--nodes", metavar="HOSTS.toml", help="A host file.")]
Device = Annotated[str, typer.Option(help="cpu, or cuda for one GPU per node.")]
Port = Annotated[int, typer.Option(min=1, max=65535, help="The server's or each peer's port.")]
Program = Annotated[str, typer.Option(help="The name or path of the offbeat program on the hosts.")]
Image = Annotated[
    str, typer.Option("--image", help="The container image; a Dockerfile for it is written.")
]
Cpus = Annotated[
    float,
    typer.Option(
        help="CPUs per pod (default: enough for its processes).",
        show_default=False,
        callback=_restore_default,
    ),
]
Memory = Annotated[str, typer.Option(help="Memory per node, such as 16Gi (default: estimated).")]
ServerMemory = Annotated[str, typer.Option(help="The server's memory, if not that of --memory.")]
ScriptFile = Annotated[
    Path | None, typer.Option(metavar="FILE.py", help='The training script, for work = "own-loop".')
]
ScriptArguments = Annotated[
    str, typer.Option(help="The script's arguments. {address} becomes the address to join.")
]
Processes = Annotated[
    int, typer.Option(min=1, help="The script's processes and GPUs per node, under torchrun.")
]
Include = Annotated[
    list[Path] | None,
    typer.Option(metavar="PATH", help="Also ship this file or folder from beside your code."),
]
Overrides = Annotated[
    list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a setting.")
]
Storage = Annotated[
    str,
    typer.Option(
        help="The size of the run folder's volume (default: 10Gi; for a script, "
        "enough for --memory).",
        show_default=False,
        callback=_restore_default,
    ),
]
TokenAuth = Annotated[
    bool,
    typer.Option(
        "--token-auth/--no-token-auth",
        help="Require Ray's token (KubeRay 1.6); always on from Ray 2.61.",
    ),
]
Grace = Annotated[
    int | None, typer.Option(min=1, help="Seconds for a stopped node to save (default: estimated).")
]
Unchanged = Annotated[
    bool, typer.Option("--ddp", help="The script is an unchanged one for torchrun.")
]
IMAGE = "offbeat:latest"
# Where a container finds the experiment file, and the user's files that are shipped with it.
IN_CONTAINERS: dict[str, Any] = {"experiment": "/config/experiment.toml", "place": f"/{SHIPPED}"}
PUSHED = "docker build --target offbeat-{device} --tag {image} . && docker push {image}"
NEXT = {  # the commands that a user runs next, in the recipe's folder
    "slurm": "sbatch offbeat.sbatch",
    "systemd": "./keys.sh && ./push.sh",
    "compose": "./prepare.sh && docker compose build && docker compose up",
    "kubernetes": f"{PUSHED} && ./apply.sh",
    "kuberay": f"{PUSHED} && kubectl apply -f rayjob.yaml",
    "ssh": "./launch.sh keys && ./launch.sh push && ./launch.sh start",
}
COLOURS = {"good": "green", "note": "yellow", "wrong": "bold red"}


class OutputOptions(TypedDict, total=False):
    """What the files are called, and where they are written."""

    name: Annotated[Run, Default(None)]
    out: Annotated[Out, Default(None)]
    overwrite: Annotated[Overwrite, Default(False)]


class ScriptOptions(TypedDict, total=False):
    """The training script that each node runs."""

    script: Annotated[ScriptFile, Default(None)]
    script_args: Annotated[ScriptArguments, Default(ADDRESS)]
    nproc_per_node: Annotated[Processes, Default(1)]


class ExperimentOptions(TypedDict, total=False):
    """Additions to the experiment file."""

    include: Annotated[Include, Default(None)]
    overrides: Annotated[Overrides, Default(None)]


class ServerMemoryOption(TypedDict, total=False):
    """The memory limit of the server."""

    server_memory: Annotated[ServerMemory, Default("")]


class NodeMemoryOption(TypedDict, total=False):
    """The memory limit of each node."""

    memory: Annotated[Memory, Default("")]


class GraceOption(TypedDict, total=False):
    """The time for the last save."""

    grace_s: Annotated[Grace, Default(None)]


class UnchangedOption(TypedDict, total=False):
    """For the recipes that can leave all restarts to ``offbeat launch``."""

    ddp: Annotated[Unchanged, Default(False)]


class LauncherOptions(OutputOptions, ScriptOptions, ExperimentOptions):
    """The options of every recipe that can run a script."""


class SshOptions(LauncherOptions, GraceOption, UnchangedOption):
    """The options of the ssh launcher."""


class ServiceOptions(LauncherOptions, NodeMemoryOption, ServerMemoryOption, GraceOption):
    """The options of Slurm, systemd and Compose, which also limit memory."""


class SlurmOptions(ServiceOptions, UnchangedOption):
    """The options of Slurm."""


class KubernetesOptions(LauncherOptions, ServerMemoryOption, GraceOption):
    """The options of Kubernetes. The command declares ``memory`` itself, next to ``cpus``."""


class KubeRayOptions(OutputOptions, ExperimentOptions, ServerMemoryOption, total=False):
    """The options of KubeRay, which runs a script only in place of an experiment file."""

    script_args: Annotated[ScriptArguments, Default(ADDRESS)]
    nproc_per_node: Annotated[Processes, Default(1)]
    grace_s: Annotated[Grace, Default(None)]
    token_auth: Annotated[TokenAuth, Default(True)]


def _add_recipe[Command: Callable[..., None]](command: Command) -> Command:
    """Add a subcommand of ``offbeat deploy``, with a flag for each of its ``**options``."""
    return deploy.command()(expand_options(command, positional=True))


def _plan(file: Path, options: Mapping[str, Any], **settings: Any) -> Deployment:
    """Plan a deployment from the shared ``options`` that a recipe has, and its own ``settings``."""
    settings |= {key: options[key] for key in ("memory", "server_memory") if key in options}
    settings |= {key: options[key] or () for key in ("include", "overrides")}
    if file.suffix == ".py":
        if options.get("script") is not None:
            raise ConfigError(
                f"{file}: --script needs an experiment file. Deploy a script with "
                f"DistributedOptimizer as in: offbeat deploy kubernetes {file} --nodes 4"
            )
        arguments = "" if options["script_args"] == ADDRESS else options["script_args"]
        script = parse_script(file, arguments, options["nproc_per_node"])
        assert script is not None
        settings["kind"] = ScriptKind.UNCHANGED if options.get("ddp") else ScriptKind.PORTED
        return plan_script(script, run=options["name"], grace_s=options["grace_s"], **settings)
    if options.get("ddp"):
        raise ConfigError(f"--ddp is for a Python script, but {file} is not one. Leave it out.")
    if "script" in options:
        settings["script"] = parse_script(
            options["script"], options["script_args"], options["nproc_per_node"]
        )
    elif options["script_args"] != ADDRESS or options["nproc_per_node"] != 1:
        raise ConfigError(
            f"--script-args and --nproc-per-node apply to a script, but {file} is an experiment. "
            "Leave them out, or write: offbeat deploy kuberay train.py --nodes 4"
        )
    return replace(plan(file, run=options["name"], **settings), grace_s=options["grace_s"])


@_add_recipe
def slurm(
    file: File,
    nodes: Count = None,
    per_machine: Annotated[int, typer.Option(help="Tasks per machine.")] = 1,
    cpus: Annotated[
        int,
        typer.Option(
            min=1,
            help="CPUs per task (default: enough for its processes).",
            show_default=False,
            callback=_restore_default,
        ),
    ] = render.DEFAULT_CPUS,
    time: Annotated[str, typer.Option(help="The job's time limit.")] = "1-00:00:00",
    partition: Annotated[str | None, typer.Option(help="The Slurm partition.")] = None,
    device: Device = "cpu",
    offbeat: Program = "offbeat",
    **options: Unpack[SlurmOptions],
) -> None:
    """Write a Slurm job script that starts all nodes with new keys, and requeues at its limit."""
    deployment = _plan(file, options, nodes=nodes, device=device, offbeat=offbeat)
    files = render.slurm(
        deployment, per_machine=per_machine, cpus=cpus, time=time, partition=partition
    )
    _write_recipe(deployment, "slurm", files, options)


@_add_recipe
def systemd(
    file: File,
    nodes: Machines,
    user: Annotated[str, typer.Option(help="The user that the nodes run as.")] = "offbeat",
    offbeat: Program = "/opt/offbeat/bin/offbeat",
    **options: Unpack[ServiceOptions],
) -> None:
    """Write sandboxed systemd units that restart the server and the workers or peers."""
    place = f"/etc/offbeat/{{run}}/{SHIPPED}"
    deployment = _plan(file, options, nodes=read_hosts(nodes), offbeat=offbeat, place=place)
    _write_recipe(deployment, "systemd", render.systemd(deployment, user=user), options)


@_add_recipe
def compose(
    file: File,
    nodes: Count = None,
    image_: Image = IMAGE,
    device: Device = "cpu",
    port: Port = PORT,
    **options: Unpack[ServiceOptions],
) -> None:
    """Write a Docker Compose file and a Dockerfile, for containers on one machine."""
    deployment = _plan(file, options, nodes=nodes, device=device, port=port, **IN_CONTAINERS)
    _write_recipe(deployment, "compose", render.compose(deployment, image=image(image_)), options)


@_add_recipe
def kubernetes(
    file: File,
    nodes: Count = None,
    image_: Image = IMAGE,
    cpus: Cpus = render.DEFAULT_CPUS,
    memory: Memory = "",
    storage: Storage = render.DEFAULT_STORAGE,
    device: Device = "cpu",
    port: Port = PORT,
    **options: Unpack[KubernetesOptions],
) -> None:
    """Write Kubernetes StatefulSets with a headless service, disruption budgets and probes."""
    deployment = _plan(
        file,
        options,
        nodes=nodes,
        prefix=("{run}-worker-", "{run}-peer-"),
        device=device,
        port=port,
        memory=memory,
        **IN_CONTAINERS,
    )
    common_memory = _get_common_memory(memory, options["server_memory"])
    files = render.kubernetes(
        deployment, image=image(image_), cpus=cpus, memory=common_memory, storage=storage
    )
    _write_recipe(deployment, "kubernetes", files, options, image_)


@_add_recipe
def kuberay(
    file: File,
    nodes: Count = None,
    image_: Image = IMAGE,
    cpus: Cpus = render.DEFAULT_CPUS,
    memory: Memory = "",
    storage: Storage = render.DEFAULT_STORAGE,
    device: Device = "cpu",
    **options: Unpack[KubeRayOptions],
) -> None:
    """Write a KubeRay RayJob, for a script or for an experiment with engine = "ray"."""
    deployment = _plan(
        file, options, nodes=nodes, engine="ray", device=device, memory=memory, **IN_CONTAINERS
    )
    common_memory = _get_common_memory(memory, options["server_memory"])
    files = render.kuberay(
        deployment,
        image=image(image_),
        cpus=cpus,
        memory=common_memory,
        storage=storage,
        token_auth=options["token_auth"],
    )
    _write_recipe(deployment, "kuberay", files, options, image_)


@_add_recipe
def ssh(
    file: File,
    nodes: Machines,
    folder: Annotated[
        str | None, typer.Option("--dir", help="The folder on the hosts (default: ~/offbeat-NAME).")
    ] = None,
    offbeat: Program = "offbeat",
    **options: Unpack[SshOptions],
) -> None:
    """Write an ssh launcher with the commands keys, push, start, stop, status and logs."""
    remote_folder = "offbeat-{run}" if folder is None else word(folder, "--dir")
    place = f"{remote_folder if remote_folder[0] in '/~' else '~/' + remote_folder}/{SHIPPED}"
    deployment = _plan(file, options, nodes=read_hosts(nodes), offbeat=offbeat, place=place)
    files = render.ssh(deployment, folder=remote_folder.format(run=deployment.name))
    _write_recipe(deployment, "ssh", files, options)


def doctor(
    file: Annotated[Path, typer.Argument(metavar="HOSTS.toml", help="A host file.")],
    experiment: Annotated[
        Path | None,
        typer.Option(help="The experiment file or the script; with --from-all, inside --dir."),
    ] = None,
    keys: Annotated[
        Path | None,
        typer.Option(
            help="A key folder, or one with a folder per node; with --from-all, in --dir."
        ),
    ] = None,
    host: Annotated[str | None, typer.Option(help="This machine's name in the host file.")] = None,
    from_all: Annotated[
        bool, typer.Option("--from-all", help="Check from every host over ssh; stop the run first.")
    ] = False,
    folder: Annotated[str, typer.Option("--dir", help="The run's folder on every host.")] = ".",
    offbeat: Program = "offbeat",
    json_: Annotated[bool, typer.Option("--json", help="Print one line of JSON.")] = False,
    listen: Annotated[
        bool, typer.Option("--listen", help="Accept checks from other hosts.", hidden=True)
    ] = False,
    bandwidth: Annotated[bool, typer.Option(help="With --json, measure it.", hidden=True)] = True,
) -> None:
    """Check hosts, ports, keys and versions before a run; exit with 2 on a problem."""
    from offbeat.deploy import doctor as checks
    from offbeat.deploy import everywhere

    hosts = read_hosts(file)
    if experiment is not None and checks.is_gossip(experiment):
        hosts = hosts._replace(server=None)
    if from_all:
        notes = everywhere.everywhere(
            hosts,
            offbeat=word(offbeat, "--offbeat"),
            folder=word(folder, "--dir"),
            keys=None if keys is None else word(str(keys), "--keys"),
            experiment=None if experiment is None else word(str(experiment), "--experiment"),
        )
    else:
        here = checks.this_host(hosts, host)
        if json_ or listen:
            if here is None:
                raise ConfigError("this machine matches no host, or several; pass --host NAME")
            if listen:
                return everywhere.listen(hosts, here)
            return print(everywhere.report(hosts, here, keys, experiment, bandwidth=bandwidth))
        notes = checks.look(hosts, here, keys=keys, experiment=experiment)
    table = Table(box=None, header_style="bold", pad_edge=False)
    for title in ("from", "check", "", "found", "fix"):
        table.add_column(title, overflow="fold")
    for note in notes:
        state = Text(note.state, COLOURS[note.state])
        table.add_row(note.host, note.check, state, note.said, note.mend)
    console.print(table)
    wrong = sum(note.state == "wrong" for note in notes)
    console.print(f"{wrong} of {len(notes)} checks found something wrong")
    if wrong:
        raise typer.Exit(ConfigError.exit_code)


def count_gpus() -> None:
    """Print how many GPUs this machine's torch finds, for offbeat launch --hosts."""
    import torch

    print(f"offbeat-gpus {torch.cuda.device_count()}")


def _get_common_memory(memory: str, server_memory: str) -> str:
    """Return the memory of every pod, or "" to use the deployment's size for each role."""
    return "" if server_memory else memory


def _describe_memory(deployment: Deployment) -> str:
    role = "peer" if deployment.peers else "worker"
    server = "" if deployment.peers else f" and the server {deployment.server_mb:,} MiB"
    if deployment.launch_options:
        return f"each machine may use {deployment.memory_mb:,} MiB; set --memory for your model"
    caveat = ", counting no frozen weights" if deployment.script else ""
    return (
        f"each {role} may use {deployment.memory_mb:,} MiB{server}; the default is an estimate"
        f"{caveat}, which --memory overrides"
    )


def _write_recipe(
    deployment: Deployment,
    recipe: str,
    files: render.Files,
    output: OutputOptions,
    image: str = IMAGE,
) -> None:
    """Write a recipe's files, and print the notes and the command that the user runs next."""
    folder = output["out"] or Path(f"{deployment.name}-{recipe}")
    files = {**files, **deployment.files}
    render.write(files, folder, overwrite=output["overwrite"])
    for note in deployment.notes:
        console.print(f"note: {note}", soft_wrap=True)
    if any(Path(path).parts[0] == "wheels" for path in files):
        console.print(
            "note: the image needs a wheel of offbeat; build it first: pip wheel "
            f"--no-deps --wheel-dir {shlex.quote(str(folder / 'wheels'))} PATH-OF-OFFBEAT",
            soft_wrap=True,
        )
    if recipe != "ssh":  # which sets no limit
        console.print(f"note: {_describe_memory(deployment)}", soft_wrap=True)
    if deployment.launch_options and deployment.kind.keeps_state:
        has_volume = recipe in ("kubernetes", "kuberay")
        volume = "Each volume (--storage)" if has_volume else "Each run folder"
        console.print(
            f"note: a state takes 12 bytes per parameter with float32 AdamW. {volume} needs room "
            "for two, and --grace-s must be long enough to write one.",
            soft_wrap=True,
        )
    if PUSHED in NEXT[recipe] and "/" not in image:
        console.print("note: to push the image, name a registry: --image REGISTRY/offbeat:TAG")
    console.print(f"{deployment.about}: {len(files)} files in {folder}", soft_wrap=True)
    next_step = NEXT[recipe].format(device=deployment.device, image=image)
    if not deployment.keyed:  # nodes that meet in a folder or bucket need no keys
        next_step = next_step.partition(" && ")[2]  # drop the command that creates them
    if deployment.relay:
        port = deployment.through.rpartition(":")[2]
        console.print(
            f"note: at {deployment.through}, with the folder keys/relay that the next step makes: "
            f'offbeat relay --bind "tcp://*:{port}" --keys keys/relay',
            soft_wrap=True,
        )
    console.print(f"next: cd {shlex.quote(str(folder))} && {next_step}", soft_wrap=True)
