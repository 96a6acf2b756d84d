"""The commands that start the processes of a ZeroMQ run: serve, join, relay and peer."""

import logging
import os
import sys
from collections.abc import Sequence
from logging import getLogger
from pathlib import Path
from typing import Annotated, Any

import typer

from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ConfigError, Diverged
from offbeat.core.logs import log_events
from offbeat.core.toml_files import load_toml
from offbeat.runtime.cli.options import (
    Address,
    FailedSaves,
    FailOnDivergence,
    Folder,
    JobTimeout,
    Keys,
    LogFormat,
    Metrics,
)
from offbeat.runtime.cli.runs import INTERRUPTED, choose_run_folder, run_and_report
from offbeat.runtime.engines.zmq.replacement import allow_replacement
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.engines import ENGINES, Liveness
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import read
from offbeat.runtime.network.hosts import PORT, read_hosts
from offbeat.runtime.network.transport import keys
from offbeat.workers.tasks.torch import device as devices

log = getLogger("offbeat")
TaskFiles = Annotated[
    list[Path] | None,
    typer.Option(
        "--task",
        metavar="FILE.py",
        help="This machine's copy of a Python file that the experiment names; can be repeated.",
    ),
]


def read_zmq_engine(file: Path) -> dict[str, Any]:
    """Return the engine table of an experiment file if that engine is ZeroMQ; else empty."""
    try:
        engine = load_toml(file).get("engine", "")
    except OSError, ValueError:  # reported when the experiment is read
        return {}
    try:
        spec = make_part(ENGINES, engine).spec if engine else None
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None
    return spec.table() if spec is not None and spec.name == "zmq" else {}


def read_served_experiment(
    file: Path, given: dict[str, Any], overrides: list[str], folder: Path | None = None
) -> tuple[Experiment, dict[str, Any]]:
    """Read an experiment with a ZeroMQ engine that has these options; also return its table.

    If ``folder`` has a run, the file is read as it was when that run started.
    """
    from offbeat.runtime.run.folders import read_original_rules

    original = {} if folder is None else read_original_rules(folder)
    table = read_zmq_engine(file) or {"name": "zmq", "bind": f"tcp://127.0.0.1:{PORT}"}
    table |= {"processes": 0} | given
    runs = read(file, {"engine": table, **original}, overrides)
    if len(runs) > 1:
        raise ConfigError(f"{file}: is a comparison of {len(runs)} runs; serve one at a time")
    if isinstance(runs[0].algorithm, Gossip):
        raise ConfigError(f"{file}: a gossip method has no server; see offbeat peer")
    return runs[0], table


def _override_failed_saves(limit: int | None) -> list[str]:
    return [] if limit is None else [f"record.max_failed_saves={limit}"]


def _read_device(name: str) -> str | None:
    """Return where to move a task; None for "cpu", the default, which leaves it on its device."""
    return None if name == "cpu" else name


def _allow_replacement(command: str) -> None:
    """Let this process replace itself, unless it belongs to a program that calls the command."""
    if sys.argv[1:2] == [command]:
        allow_replacement(is_supervised=False)


def serve(
    file: Annotated[Path, typer.Argument(help="An experiment file (TOML).")],
    bind: Annotated[
        str | None,
        typer.Option(help="Where to listen: tcp://0.0.0.0:5555; or a mailbox, s3://bucket/run."),
    ] = None,
    folder: Keys = None,
    processes: Annotated[int, typer.Option(help="Workers to start on this machine.")] = 0,
    suspect_after_s: Annotated[
        float | None, typer.Option(help="Seconds of silence after which a worker is suspected.")
    ] = None,
    max_idle_s: Annotated[
        float | None, typer.Option(help="End the run after this many seconds without workers.")
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="Override a setting; record.save_every_s=5 loses less if the server is killed.",
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="The run folder. An existing run there is resumed.")
    ] = None,
    max_failed_saves: FailedSaves = None,
    metrics: Metrics = "",
    form: LogFormat = "text",
    device: Annotated[
        str | None, typer.Option(help="Where the server evaluates a torch task: cuda:0, ...")
    ] = None,
    job_timeout_s: JobTimeout = None,
    fail_on_divergence: FailOnDivergence = True,
) -> None:
    """Start or resume a parameter server that workers join."""
    options = {
        "bind": bind,
        "keys": str(folder) if folder else None,
        "processes": processes,
        "suspect_after_s": suspect_after_s,
        "most_idle_s": max_idle_s,
        "server_device": device,
        "job_timeout_s": job_timeout_s,
    }
    given = {key: value for key, value in options.items() if value is not None}
    from offbeat.runtime.api.api import load_experiment
    from offbeat.runtime.run.folders import check_matches_file

    with log_events(form):
        saves = _override_failed_saves(max_failed_saves)
        experiment, table = read_served_experiment(file, given, (overrides or []) + saves, out)
        place = out or choose_run_folder(file.stem)
        assert experiment.algorithm.spec is not None
        parts = {experiment.algorithm.spec.called: place}
        role = metrics, keys.SERVER, fail_on_divergence
        if (place / "experiment.toml").exists():
            check_matches_file(place, load_experiment(place), experiment)
            run_and_report(parts, place, None, *role, engine=table, overrides=saves)
        else:
            run_and_report(parts, place, experiment, *role)


def join(
    address: Address,
    name: Annotated[str, typer.Option(help="The name of this worker and of its key.")] = "",
    folder: Keys = None,
    device: Annotated[
        str, typer.Option(help="Where a torch task such as lm computes: cpu, cuda:0, ...")
    ] = "cpu",
    max_wait_s: Annotated[
        float | None, typer.Option(help="Give up after this many seconds without a server.")
    ] = None,
    metrics: Metrics = "",
    form: LogFormat = "text",
    task: TaskFiles = None,
) -> None:
    """Work for a server until its run ends, reconnecting if needed."""
    from offbeat.runtime.engines.zmq.worker import Worker

    target = _read_device(device)
    _allow_replacement("join")
    with log_events(form):
        Worker(address, name, folder, target, max_wait_s, metrics, code=task or ()).run()


def relay(
    folder: Folder = Path("keys"),
    bind: Annotated[str, typer.Option(help="Where to listen.")] = "tcp://*:5556",
    form: LogFormat = "text",
) -> None:
    """Forward encrypted traffic between machines that cannot accept connections."""
    from offbeat.runtime.network.routes.relay import Relay

    with log_events(form):
        Relay(bind, folder).run()


def peer(
    file: Annotated[Path, typer.Argument(help="An experiment file (TOML) of a gossip method.")],
    hosts: Annotated[Path, typer.Option(help="The host file: all nodes, and their addresses.")],
    node: Annotated[str, typer.Option(help="This node's name in the host file.")],
    folder: Keys = None,
    out: Annotated[
        Path | None,
        typer.Option(help="Its folder (default: runs/NAME-NODE); resumed if it exists."),
    ] = None,
    bind: Annotated[
        str, typer.Option(help="Where to listen, if not at the address in the host file.")
    ] = "",
    through: Annotated[
        str, typer.Option(help="Connect through a mailbox or relay: /dir, s3://..., relay://...")
    ] = "",
    device: Annotated[
        str | None, typer.Option(help="Where a torch task computes, if not as in the host file.")
    ] = None,
    suspect_after_s: Annotated[
        float | None,
        typer.Option(help="Seconds of silence until a neighbour is suspected; equal on all peers."),
    ] = None,
    overrides: Annotated[
        list[str] | None, typer.Option("--set", metavar="KEY=VALUE", help="Override a setting.")
    ] = None,
    max_failed_saves: FailedSaves = None,
    metrics: Metrics = "",
    form: LogFormat = "text",
    task: TaskFiles = None,
    job_timeout_s: JobTimeout = None,
    max_wait_s: Annotated[
        float | None,
        typer.Option(help="Seconds that an all-reduce waits for a missing peer (default: 1800)."),
    ] = None,
    fail_on_divergence: FailOnDivergence = True,
) -> None:
    """Run one node of a gossip run. After a restart it rejoins the run."""
    from offbeat.runtime.engines.zmq.peer import PeerProcess
    from offbeat.runtime.engines.zmq.peer_config import make_standalone
    from offbeat.runtime.network.peer_sockets import PeerAddress

    _allow_replacement("peer")
    with log_events(form):
        listed = read_hosts(hosts)
        listed = listed._replace(through=through.rstrip("/") or listed.through)
        this_node = listed.node(node)
        run_folder = out or Path("runs") / f"{file.stem}-{node}"
        overrides = (overrides or []) + _override_failed_saves(max_failed_saves)
        experiment = _read_peer_experiment(file, overrides, run_folder, task or ())
        addresses = {one.name: PeerAddress(one.name, one.endpoint) for one in listed.nodes()}
        ordered = experiment.seat_hosts(addresses)
        if suspect_after_s is None:
            usual = Liveness.suspect_after_s
            suspect_after_s = getattr(experiment.engine, "suspect_after_s", usual)
        if not bind and folder is not None and not listed.through:
            bind = keys.choose_bind(this_node.endpoint)
        target = _read_device(device or this_node.device)
        unused = getattr(experiment.engine, "device", None)
        if target is None and unused not in (None, "cpu"):
            log.warning(
                f'{file}: the engine\'s device="{unused}" is for peers that offbeat run starts. '
                "Pass --device, or set device in the host file."
            )
        experiment = make_standalone(experiment, job_timeout_s)
        devices.adopt_task(experiment.task, target)
        with devices.make_current(target):
            process = PeerProcess(
                experiment,
                ordered,
                ordered.index(addresses[node]),
                run_folder,
                bind=bind,
                keys_folder=folder,
                suspect_after_s=suspect_after_s,
                metrics=metrics,
                max_wait_s=max_wait_s,
            )
            reason = process.run()
        if fail_on_divergence and process.divergence and reason != "interrupted":
            raise Diverged(f"{node}: {process.divergence}")
    typer.echo(f"{node}: the run is over ({reason})")
    if reason == "interrupted" and process.is_busy:  # a normal exit would wait for that thread
        logging.shutdown()
        os._exit(INTERRUPTED)
    if reason == "interrupted":
        raise typer.Exit(INTERRUPTED)


def _read_peer_experiment(
    file: Path, overrides: list[str], folder: Path, code: Sequence[Path]
) -> Experiment:
    """Read the single experiment of ``file``, under a real clock, for the peer in ``folder``."""
    from offbeat.runtime.run.folders import read_original_rules

    engine = read_zmq_engine(file) or "zmq"
    given = {"engine": engine, "clock": "real", **read_original_rules(folder)}
    experiments = read(file, given, overrides, code=code)
    if len(experiments) > 1:
        raise ConfigError(f"{file}: is a comparison of {len(experiments)} runs; run one at a time")
    return experiments[0]
