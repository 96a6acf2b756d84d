"""The command ``offbeat launch``, which starts a user's training script as a node of a run."""

import os
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from offbeat.core.errors import ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.core.streams import ignore_closed_pipes
from offbeat.core.toml_files import load_toml
from offbeat.runtime.cli.options import Keys
from offbeat.runtime.cli.runs import choose_run_folder
from offbeat.runtime.cli.threads import release_torch_threads
from offbeat.runtime.distributed.peers.launch_settings import (
    HANG_TIMEOUT_S,
    SAVE_EVERY_S,
    TIMEOUT_S,
    LaunchSettings,
)
from offbeat.runtime.join.placement import ADDRESS, Placement
from offbeat.runtime.launch.machine_settings import make_launch_settings
from offbeat.runtime.launch.method_options import check_method_options
from offbeat.runtime.launch.modules import find_ddp_script, find_script, name_script
from offbeat.runtime.launch.start_method import StartMethod, choose_start_method
from offbeat.runtime.launch.supervisor import MAX_RESTARTS, Supervisor, choose_max_restarts
from offbeat.runtime.network.hosts import read_hosts
from offbeat.runtime.network.routes.direct import is_direct
from offbeat.runtime.run.printed_metrics import check_metrics

RUNNER = "offbeat.runtime.launch.script"
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
# The panels of the help, below the options that an unchanged script needs first:
LONG_RUNS, COPYING, FLEETS = "Long runs", "What the hosts get", "With --fleet"
PORTS, ONE_MACHINE = "For a ported script", "If you start each machine yourself"


def _option(panel: str | None, text: str, least: float | None = None) -> Any:
    return typer.Option(help=text, min=least, rich_help_panel=panel)


def launch(
    address: Annotated[
        str | None,
        typer.Argument(
            help="For --ddp and DistributedOptimizer, the host file. For offbeat.join, the server "
            "(tcp://host:5555) or a gossip experiment's file. Leave it out to start all machines."
        ),
    ] = None,
    arguments: Annotated[
        list[str] | None,
        typer.Argument(help="The script's arguments, after --. {address} becomes the address."),
    ] = None,
    ddp: Annotated[
        str | None,
        typer.Option(help="An unchanged script for torchrun: train.py, or a module's name."),
    ] = None,
    fleet: Annotated[
        str | None,
        _option(
            None,
            "Start all machines, in place of a host file: their number, or a fleet to emulate, as "
            'text ("8 100ms stragglers=2x4 bandwidth=200Mbit/s") or as a file.',
        ),
    ] = None,
    hosts: Annotated[
        str | None,
        typer.Option(
            help="Start the script on all these machines over ssh: gpu1,gpu2 or a host file. With "
            "a gossip experiment, its host file."
        ),
    ] = None,
    algorithm: Annotated[
        str | None,
        _option(
            None,
            "The method, such as allreduce(compressor=int4), motef-pairs or ddp (default: "
            "allreduce, or a ported script's own).",
        ),
    ] = None,
    balance: Annotated[
        str | None,
        _option(
            None,
            "Give slow ranks less of each step: batch-size with --ddp, micro-batches with "
            "--script, or none.",
        ),
    ] = None,
    metric: Annotated[
        list[str] | None,
        _option(
            None,
            "With --ddp, record the number that rank 0 prints after this text or regular "
            "expression. It may be repeated.",
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(help="The run folder of this machine or node, or of all machines."),
    ] = None,
    nproc_per_node: Annotated[
        int, typer.Option(min=1, help="Start this many processes, one per GPU, as one node.")
    ] = 1,
    local_steps: Annotated[
        int | None, _option(None, "The steps between the rounds of a method with local steps.", 1)
    ] = None,
    topology: Annotated[
        str | None, _option(None, "The graph of a gossip method, such as ring.")
    ] = None,
    min_replicas: Annotated[
        int | None,
        _option(
            LONG_RUNS,
            "Train on while so many machines are left (default: a majority; with --ddp, all).",
            1,
        ),
    ] = None,
    max_restarts: Annotated[
        int | None,
        _option(
            LONG_RUNS,
            f"Restarts in a row after which the run has not advanced ({MAX_RESTARTS}). With --ddp, "
            "restarts of all ranks (0).",
            0,
        ),
    ] = None,
    grace_s: Annotated[
        float | None,
        _option(LONG_RUNS, "The time that a script has to save when it is stopped (90).", 0),
    ] = None,
    timeout_s: Annotated[
        float | None,
        _option(LONG_RUNS, f"Go on without a machine that is silent so long ({TIMEOUT_S:g}).", 0.1),
    ] = None,
    hang_timeout_s: Annotated[
        float | None,
        _option(LONG_RUNS, f"Restart a script whose batch takes longer ({HANG_TIMEOUT_S:g}).", 1),
    ] = None,
    metrics: Annotated[
        str | None, _option(LONG_RUNS, "Serve Prometheus metrics at this port, or host:port.")
    ] = None,
    include: Annotated[
        list[str] | None,
        _option(
            COPYING, "With --hosts or on Ray, also copy this path or pattern. It may be repeated."
        ),
    ] = None,
    exclude: Annotated[
        list[str] | None,
        _option(COPYING, "With --hosts or on Ray, do not copy what matches this .gitignore line."),
    ] = None,
    env: Annotated[
        list[str] | None,
        _option(COPYING, "With --hosts, give all workers this variable: NAME or NAME=VALUE."),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="With --hosts, list the files that would be copied, and start nothing.",
            rich_help_panel=COPYING,
        ),
    ] = False,
    engine: Annotated[
        str | None,
        _option(FLEETS, "With --fleet, ray or \"ray(address='auto')\" (default: plain processes)."),
    ] = None,
    pace: Annotated[
        float | None,
        _option(FLEETS, "Least real seconds per emulated second (default: as fast as possible)."),
    ] = None,
    seed: Annotated[
        int | None,
        _option(FLEETS, "The seed of a fleet's speeds, jitter and outages (0).", 0),
    ] = None,
    start_method: Annotated[
        StartMethod | None,
        _option(
            FLEETS,
            "Fork the script from a process that has imported torch, or spawn a new interpreter "
            "(default: fork for a fleet on one Linux host, otherwise spawn).",
        ),
    ] = None,
    script: Annotated[
        Path | None,
        typer.Option(
            rich_help_panel=PORTS, help="A script with DistributedOptimizer or offbeat.join."
        ),
    ] = None,
    module: Annotated[
        str,
        typer.Option(
            "--module",
            "-m",
            rich_help_panel=PORTS,
            help="In place of --script, a module as for python -m.",
        ),
    ] = "",
    save_every_s: Annotated[
        float | None,
        _option(
            PORTS, f"Save the state in the run folder so often ({SAVE_EVERY_S:g}); 0 never.", 0
        ),
    ] = None,
    continues: Annotated[
        bool,
        typer.Option(
            "--continue",
            help="Train on from the saved state, although request_stop() has finished the run.",
            rich_help_panel=PORTS,
        ),
    ] = False,
    device: Annotated[
        str,
        typer.Option(
            rich_help_panel=PORTS,
            show_default=False,
            help="cuda:K shows the script only the K-th GPU, or group of GPUs. An unchanged "
            "script chooses its own, by LOCAL_RANK.",
        ),
    ] = "cpu",
    name: Annotated[
        str,
        typer.Option(
            "--name",
            "--node",
            rich_help_panel=ONE_MACHINE,
            help="The name of this node and of its key.",
        ),
    ] = "",
    folder: Keys = None,
    run: Annotated[
        str | None,
        _option(ONE_MACHINE, "A name for this run. Machines with another cannot join it."),
    ] = None,
    bind: Annotated[
        str | None, _option(ONE_MACHINE, "Where to listen, if not at the port in the host file.")
    ] = None,
    copy: Annotated[
        Path | None, typer.Option(help="For --hosts, the host's copy of the project.", hidden=True)
    ] = None,
    time_batches: Annotated[
        float | None, typer.Option(help="For calibrate, time them alone so long.", hidden=True)
    ] = None,
    race_steps: Annotated[
        int, typer.Option(help="For advise, time so many steps of the method instead.", hidden=True)
    ] = 0,
    ported: Annotated[
        bool, typer.Option(help="For advise, --ddp has DistributedOptimizer.", hidden=True)
    ] = False,
) -> None:
    """Run a training script as one machine of a run, or on a whole fleet of machines."""
    if ddp is None:
        script = find_script(script, module)
    else:
        _check_ddp_options(
            script=script,
            module=module or None,
            save_every_s=save_every_s,
            **{"continue": continues or None},
        )
        script, module = find_ddp_script(ddp)
    if metric and ddp is None:
        raise ConfigError(
            "--metric is for --ddp. In a script with DistributedOptimizer, call "
            "optimizer.record(val_loss=...) inside optimizer.averaged()."
        )
    check_metrics(metric or ())
    paths = [str(Path(one).expanduser().absolute()) if one else "" for one in (folder, hosts, out)]
    options = {
        "min_replicas": min_replicas,
        "run": run,
        "timeout_s": timeout_s,
        "hang_timeout_s": hang_timeout_s,
        "save_every_s": save_every_s,
        "bind": bind,
        "metrics": metrics,
        "algorithm": algorithm,
        "topology": topology,
        "balance": balance,
        "local_steps": local_steps,
        "metric": metric or None,
    }
    given = {key: value for key, value in options.items() if value is not None}
    kind = ScriptKind.PORTED
    if ddp is not None:
        given["kind"] = kind = ScriptKind.UNCHANGED
    check_method_options(given)
    release_torch_threads()
    if fleet is not None or hosts is not None or ddp is not None:
        ignore_closed_pipes()
    # Without an address, the parser takes the script's first argument for one.
    words = [] if address is None else [address, *(arguments or ())]
    has_keys = folder is not None and folder != Path(os.environ.get("OFFBEAT_KEYS", ""))
    supervision = {"max_restarts": max_restarts, "start_method": start_method}
    if hosts is not None and fleet is None and not _names_experiment(words, name):
        from offbeat.deploy.remote.driver import list_project, run_on_hosts
        from offbeat.deploy.remote.request import HostsRequest
        from offbeat.deploy.remote.variables import parse_variables

        _check_hosts_options(
            words,
            name=name or None,
            keys=folder if has_keys else None,
            device=None if device == "cpu" else device,
            bind=bind,
            engine=engine,
            pace=pace,
            seed=seed,
        )
        request = HostsRequest(
            hosts=str(hosts),
            script=script,
            module=module,
            arguments=words,
            out=out.expanduser() if out else choose_run_folder(script.stem),
            processes=nproc_per_node,
            grace_s=grace_s,
            # Each machine's own offbeat launch gets these options.
            forwarded={**options, **supervision, "continue": continues},
            include=include or (),
            exclude=exclude or (),
            variables=parse_variables(env or ()),
            kind=kind,
        )
        raise typer.Exit(list_project(request) if dry_run else run_on_hosts(request))
    copying = {"env": env, "dry-run": dry_run}
    copying |= {} if engine else {"include": include, "exclude": exclude}
    for option in filter(copying.get, copying):
        raise ConfigError(
            f"--{option} is for --hosts gpu1,gpu2, which copies the project to those machines. "
            "Leave it out, or put it after -- if it is an argument of the script."
        )
    if continues:
        _check_can_continue(address, fleet)
        given["continues"] = True
    if fleet is not None:
        from offbeat.runtime.emulation.fleets import parse_fleet
        from offbeat.runtime.launch.fleet.driver import run_fleet
        from offbeat.runtime.launch.fleet.plan import FleetPlan, parse_engine

        _check_fleet_options(words, device, name=name, keys=has_keys, hosts=hosts, bind=bind)
        plan = FleetPlan(
            fleet=parse_fleet(fleet),
            fleet_text=fleet,
            engine=parse_engine(engine),
            script=script,
            arguments=list(map(_expand_home, words)),
            out=out.expanduser() if out else choose_run_folder(script.stem),
            processes=nproc_per_node,
            max_restarts=max_restarts,
            options=given,
            pace=pace,
            given_start_method=start_method,
            grace_s=grace_s,
            seed=seed,
            module=module,
            include=include or (),
            exclude=exclude or (),
        )
        raise typer.Exit(run_fleet(plan))
    if pace is not None:
        raise ConfigError('--pace is for an emulation. Add --fleet "4 100ms", or leave it out.')
    if seed is not None:
        raise ConfigError(
            "--seed selects the random draws of an emulated --fleet. If it is an argument of the "
            "script, put it after --."
        )
    if grace_s is not None and kind.keeps_state:
        raise ConfigError(
            "--grace-s is for --fleet, --hosts and --ddp. One machine waits for its script; leave "
            "it out."
        )
    if grace_s is not None:
        given["grace_s"] = grace_s
    if copy is not None and time_batches is None:
        given["copy"] = str(copy.absolute())
        if copy.name == f"work-{name}":  # and not that of the host's first machine
            given["copy_lists"] = str(copy.absolute().with_name(name))
    if engine is not None:
        raise ConfigError(
            "--engine starts the machines of a fleet. Add --fleet 4, or leave it out."
        )
    if address is None:
        raise ConfigError(
            "say where the script runs: pass --fleet 4 to start four machines here or --hosts "
            "gpu1,gpu2 to start them over ssh, or give a host file or a server's address."
        )
    if is_host_file(address):
        listed = read_hosts(Path(address).expanduser())
        given |= {"keys": paths[0], "folder": paths[2]}
        settings = make_launch_settings(listed, name, nproc_per_node, **given)
        processes, node = settings.processes[settings.index], listed.node(name)
        if ddp is None:
            print(describe_ranks(settings), file=sys.stderr, flush=True)
            _show_gpus(node.device if device == "cpu" else device, processes)
        elif device != "cpu":
            raise ConfigError(
                "--device cannot be combined with --ddp, whose script chooses its GPU by "
                f"LOCAL_RANK. To offer it only some, set {VISIBLE_GPUS}."
            )
        elif listed.through and settings.uses_own_backend:
            raise ConfigError(
                "--algorithm ddp is PyTorch's own, which cannot pass a relay. Use allreduce."
            )
        words = [*name_script(script, module), *map(_expand_home, arguments or ())]
        restarts = choose_max_restarts(max_restarts, settings)
        start_method = choose_start_method(start_method, is_local_fleet=False)
        if time_batches is not None:
            from offbeat.runtime.launch.timing import time_script

            raise typer.Exit(time_script(words, settings, listed, time_batches, race_steps, ported))
        raise typer.Exit(Supervisor(words, settings, restarts, start_method).run())
    if ddp is not None:
        raise ConfigError(
            f'--ddp: "{address}" is not a host file. Pass one, or --fleet 4, or --hosts gpu1,gpu2, '
            "and put the script's arguments after --."
        )
    if unused := [*given, *(key for key, value in supervision.items() if value is not None)]:
        option = unused[0].replace("_", "-")
        raise ConfigError(
            f'--{option} is for a script with DistributedOptimizer, but "{address}" is not a host '
            "file. Write: offbeat launch hosts.toml --name NAME --script train.py"
        )
    place = address if "://" in address else resolve_join_path(address, has_hosts=bool(hosts))
    os.environ |= Placement(place, name, *paths).to_environment()
    _show_gpus(device, nproc_per_node)
    words = [_expand_home(word).replace(ADDRESS, place) for word in arguments or ()]
    command = [sys.executable, "-P", "-m", RUNNER, *name_script(script, module), *words]
    if nproc_per_node > 1:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"]
        flags = ["--local-addr=127.0.0.1", f"--nproc-per-node={nproc_per_node}"]
        command = [*torchrun, *flags, "--", *command]
    os.execv(sys.executable, command)


def _check_ddp_options(**unused: object) -> None:
    """Raise ConfigError for an option that has no meaning for an unchanged script."""
    for key in (key for key, value in unused.items() if value is not None):
        reason = (
            "it names the script itself. Keep one of them"
            if key in ("script", "module")
            else "such a script resumes from its own checkpoints. Leave it out"
        )
        raise ConfigError(f"--{key.replace('_', '-')} cannot be combined with --ddp: {reason}.")


def _check_can_continue(address: str | None, fleet: str | None) -> None:
    """Raise ConfigError if this kind of launch has no saved state for ``--continue``."""
    if fleet is not None:
        raise ConfigError(
            "--continue cannot be combined with --fleet, which continues an unfinished run by "
            "itself, and never a finished one. Leave it out."
        )
    if address is not None and not is_host_file(address):
        raise ConfigError(
            f'--continue is for a script with DistributedOptimizer, but "{address}" is not a host '
            "file. Give the host file, or for a script with offbeat.join leave --continue out."
        )


def has_address(words: list[str]) -> bool:
    """Return whether the first of the positional ``words`` stands before any --."""
    after_dashes = sys.argv[sys.argv.index("--") + 1 :] if "--" in sys.argv else []
    return len(words) > len(after_dashes)


def _names_experiment(words: list[str], name: str) -> bool:
    """Return whether a command with --hosts starts one node of a run of ``offbeat.join``."""
    if not words or not (name or has_address(words)):
        return False
    return "/" in words[0] or words[0].endswith(".toml") or os.path.isfile(words[0])


def _check_hosts_options(words: list[str], **unused: object) -> None:
    """Raise ConfigError for what has no meaning when --hosts starts all machines."""
    if has_address(words):
        raise ConfigError(
            f'--hosts takes one word, so "{words[0]}" has no use. Join the hosts by commas without '
            "spaces, as in gpu1,gpu2, and put the script's arguments after --."
        )
    if given := [option for option, value in unused.items() if value is not None]:
        raise ConfigError(
            f"--{given[0]} cannot be combined with --hosts, which starts real machines and chooses "
            "their names, keys and GPUs. Leave it out, or put it after -- if it is the script's."
        )


def _check_fleet_options(words: list[str], device: str, **unused: object) -> None:
    """Raise ConfigError for what only a single machine takes. The ``words`` are positional."""
    if has_address(words):
        raise ConfigError(
            f'--fleet takes the place of a host file or an address, so "{words[0]}" has no use. '
            "Remove it, or put it after -- if it is an argument of the script."
        )
    if given := [option for option, value in unused.items() if value]:
        raise ConfigError(
            f"--{given[0]} cannot be combined with --fleet, which chooses the machines' names, "
            "addresses and keys. Leave it out."
        )
    if device != "cpu":
        raise ConfigError(
            "--device cannot be combined with --fleet. To give each machine a GPU of its own, pass "
            '--engine "ray(num_gpus=1)".'
        )


def describe_ranks(settings: LaunchSettings) -> str:
    """Return which ranks of the run this machine has, and that torch counts differently."""
    first, count = settings.first_rank, settings.processes[settings.index]
    ranks = f"rank {first}" if count == 1 else f"ranks {first} to {first + count - 1}"
    return (
        f"offbeat: {settings.name} has {ranks} of {settings.world_size}. RANK, WORLD_SIZE={count} "
        "and torch.distributed count only this machine. For seeds, samplers and batch sizes, use "
        "offbeat.get_rank() and offbeat.get_world_size()."
    )


def is_host_file(address: str) -> bool:
    """Return whether ``address`` is the path of a host file, and not of an experiment."""
    path = Path(address).expanduser()
    return "://" not in address and path.is_file() and "hosts" in load_toml(path)


def resolve_join_path(address: str, has_hosts: bool) -> str:
    """Return what ``offbeat.join`` gets for a path: a gossip experiment's file, or a mailbox's URL.

    Raises:
        ConfigError: The address lacks its scheme, or names a TOML file that does not exist.
    """
    path = Path(address).expanduser().absolute()
    if path.suffix == ".toml" and not path.exists():
        raise ConfigError(
            f"there is no file {path}. Give the path of the host file, or of a gossip experiment."
        )
    if is_direct(address) and not has_hosts:
        raise ConfigError(
            f'"{address}" is not a server\'s address or a host file. Write tcp://host:5555, or '
            "pass --hosts with a gossip experiment."
        )
    if not has_hosts and not path.is_dir():
        # This can work, since a script may pass its own hosts and a server may start later.
        problem = "has no [[hosts]]" if path.exists() else "does not exist"
        print(
            f"offbeat: {path} {problem}, so it is passed to offbeat.join. "
            "A script with DistributedOptimizer needs a host file in its place.",
            file=sys.stderr,
            flush=True,
        )
    # offbeat.join reads a plain path as a gossip experiment, so a mailbox becomes a URL.
    return str(path) if has_hosts or path.is_file() else f"file://{path}"


def _show_gpus(device: str, processes: int) -> None:
    if device.startswith("cuda:"):
        os.environ[VISIBLE_GPUS] = select_gpus(device, processes, os.environ.get(VISIBLE_GPUS))


def _expand_home(argument: str) -> str:
    """Expand the ~ of "~/file" and of "--option=~/file", which recipes quote."""
    return "=".join(map(os.path.expanduser, argument.split("=", 1)))


def select_gpus(device: str, count: int, visible: str | None) -> str:
    """Return CUDA_VISIBLE_DEVICES for the K-th group of ``count`` GPUs, where device is cuda:K.

    >>> select_gpus("cuda:1", 2, None), select_gpus("cuda:0", 2, "5,7,9")
    ('2,3', '5,7')

    Raises:
        ConfigError: The device is invalid, or the ``visible`` GPUs do not include that group.
    """
    index = device.removeprefix("cuda:")
    if not index.isdecimal():
        raise ConfigError(f'--device: "{device}" is not a device. Use cpu or cuda:0.')
    numbers = range(int(index) * count, (int(index) + 1) * count)
    if visible is None:
        return ",".join(map(str, numbers))
    gpus = [gpu for gpu in visible.split(",") if gpu]
    if len(gpus) < numbers.stop:
        raise ConfigError(
            f"--device {device} with {count} processes needs {numbers.stop} GPUs, but "
            f'{VISIBLE_GPUS} is "{visible}". Request more GPUs, or lower --nproc-per-node.'
        )
    return ",".join(gpus[number] for number in numbers)
