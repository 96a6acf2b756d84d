"""The commands that start the processes of a ZeroMQ run: serve, join, relay and peer."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer
import zmq
from rich.console import Console
from rich.live import Live
from rich.table import Table

from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import FORM, telling
from offbeat.core.names import replace_unprintable
from offbeat.core.toml_files import load_toml
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.runs import INTERRUPTED, fresh, go_on
from offbeat.runtime.engines.zmq.hosts import read_hosts
from offbeat.runtime.engines.zmq.protocol import messages, wire
from offbeat.runtime.engines.zmq.routes.resolve import outward
from offbeat.runtime.engines.zmq.transport import keys, sockets
from offbeat.runtime.experiment.engines import ENGINES, Liveness
from offbeat.runtime.experiment.experiment import Experiment, make_part, read

PORT = 5555
STATUS_TIMEOUT_S = 5.0  # timeout of a status request
Keys = Annotated[
    Path | None,
    typer.Option("--keys", envvar="OFFBEAT_KEYS", help="A folder of keys; see offbeat keys."),
]
LogFormat = Annotated[
    str,
    typer.Option("--log", envvar=FORM, help="text, or json: one object per line on stderr."),
]
FailedSaves = Annotated[
    int | None, typer.Option(help="How many checkpoints in a row may fail before the run ends.")
]
Metrics = Annotated[str, typer.Option(help="Serve Prometheus metrics at this port, or host:port.")]
Address = Annotated[str, typer.Argument(help="The server: tcp://host:5555, or its mailbox.")]
Folder = Annotated[
    Path, typer.Option("--keys", envvar="OFFBEAT_KEYS", help="The folder of the keys.")
]
Name = Annotated[str, typer.Argument(help="The node's name.")]

keyring = typer.Typer(
    help="Create and authorise the keys of a networked run.", no_args_is_help=True
)


@keyring.command("new")
def new(name: Name, folder: Folder = Path("keys")) -> None:
    """Create a key pair. The server's name is "server"."""
    path = keys.new(folder, name)
    typer.echo(f"{path}: {keys.show(folder, name)}")


@keyring.command("show")
def show(name: Name, folder: Folder = Path("keys")) -> None:
    """Print a public key."""
    typer.echo(keys.show(folder, name))


@keyring.command("authorize", context_settings={"ignore_unknown_options": True})  # keys of "-..."
def authorize(
    name: Name,
    key: Annotated[str, typer.Argument(help="Its public key, as offbeat keys show prints it.")],
    folder: Folder = Path("keys"),
) -> None:
    """Authorise a node's public key. To revoke it, remove its file."""
    typer.echo(f"{keys.authorize(folder, name, key)}: {name} may take part")


def own_engine(file: Path) -> dict[str, Any]:
    """Return the engine table of an experiment file if that engine is ZeroMQ; else empty."""
    try:
        engine = load_toml(file).get("engine", "")
    except (OSError, ValueError):  # reported when the experiment is read
        return {}
    try:
        spec = make_part(ENGINES, engine).spec if engine else None
    except ConfigError as error:
        raise ConfigError(f"{file}: {error}") from None
    return spec.table() if spec is not None and spec.name == "zmq" else {}


def serving(
    file: Path, given: dict[str, Any], overrides: list[str]
) -> tuple[Experiment, dict[str, Any]]:
    """Read an experiment with a ZeroMQ engine that has these options; also return its table."""
    table = own_engine(file) or {"name": "zmq", "bind": f"tcp://127.0.0.1:{PORT}"}
    table |= {"processes": 0} | given
    runs = read(file, {"engine": table}, overrides)
    if len(runs) > 1:
        raise ConfigError(f"{file}: is a comparison of {len(runs)} runs; serve one at a time")
    if isinstance(runs[0].algorithm, Gossip):
        raise ConfigError(f"{file}: a gossip method has no server; see offbeat peer")
    return runs[0], table


def _override_failed_saves(limit: int | None) -> list[str]:
    return [] if limit is None else [f"record.max_failed_saves={limit}"]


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
) -> None:
    """Start or resume a parameter server that workers join."""
    options = {
        "bind": bind,
        "keys": str(folder) if folder else None,
        "processes": processes,
        "suspect_after_s": suspect_after_s,
        "most_idle_s": max_idle_s,
    }
    given = {key: value for key, value in options.items() if value is not None}
    from offbeat.runtime.api.api import load_experiment
    from offbeat.runtime.run.folders import check_given

    with telling(form):
        saves = _override_failed_saves(max_failed_saves)
        experiment, table = serving(file, given, (overrides or []) + saves)
        place = out or fresh(file.stem)
        assert experiment.algorithm.spec is not None
        parts = {experiment.algorithm.spec.called: place}
        if (place / "experiment.toml").exists():
            check_given(place, load_experiment(place), experiment)
            go_on(parts, place, None, metrics, keys.SERVER, engine=table, overrides=saves)
        else:
            go_on(parts, place, experiment, metrics, keys.SERVER)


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
) -> None:
    """Work for a server until its run ends, reconnecting if needed."""
    from offbeat.runtime.engines.zmq.worker import Worker

    with telling(form):
        Worker(address, name, folder, device, max_wait_s, metrics).run()


def relay(
    folder: Folder = Path("keys"),
    bind: Annotated[str, typer.Option(help="Where to listen.")] = "tcp://*:5556",
    form: LogFormat = "text",
) -> None:
    """Forward encrypted traffic between machines that cannot accept connections."""
    from offbeat.runtime.engines.zmq.routes.relay import Relay

    with telling(form):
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
) -> None:
    """Run one node of a gossip run. After a restart it rejoins the run."""
    from offbeat.runtime.engines.zmq.alike import PeerAddress, alone
    from offbeat.runtime.engines.zmq.peer import PeerProcess

    with telling(form):
        listed = read_hosts(hosts)
        listed = listed._replace(through=through.rstrip("/") or listed.through)
        this_node = listed.node(node)
        run_folder = out or Path("runs") / f"{file.stem}-{node}"
        experiment = _read_peer_experiment(
            file, (overrides or []) + _override_failed_saves(max_failed_saves), run_folder
        )
        addresses = {one.name: PeerAddress(one.name, one.endpoint) for one in listed.nodes()}
        ordered = experiment.seat_hosts(addresses)
        if suspect_after_s is None:
            usual = Liveness.suspect_after_s
            suspect_after_s = getattr(experiment.engine, "suspect_after_s", usual)
        if not bind and folder is not None and not listed.through:
            bind = f"tcp://*:{this_node.port}"
        reason = PeerProcess(
            alone(experiment),
            ordered,
            ordered.index(addresses[node]),
            run_folder,
            bind=bind,
            keys_folder=folder,
            device=device or this_node.device,
            suspect_after_s=suspect_after_s,
            metrics=metrics,
        ).run()
    typer.echo(f"{node}: the run is over ({reason})")
    if reason == "interrupted":
        raise typer.Exit(INTERRUPTED)


def _read_peer_experiment(file: Path, overrides: list[str], folder: Path) -> Experiment:
    """Read the single experiment of ``file``, under a real clock, for the peer in ``folder``."""
    from offbeat.runtime.run.folders import read_input_rules

    engine = own_engine(file) or "zmq"
    given = {"engine": engine, "clock": "real", **read_input_rules(folder)}
    experiments = read(file, given, overrides)
    if len(experiments) > 1:
        raise ConfigError(f"{file}: is a comparison of {len(experiments)} runs; run one at a time")
    return experiments[0]


def status(
    address: Address,
    folder: Keys = None,
    name: Annotated[
        str, typer.Option(help="Which key to use (default: the server's, or the only one).")
    ] = "",
    other: Annotated[
        str, typer.Option("--peer", help="The name of the peer at that address, if it is one.")
    ] = keys.SERVER,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh every second.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """Show the progress of a server and its workers, or of a peer and its neighbours."""
    with asking(address, folder, name, other) as ask:
        if as_json:
            typer.echo(json.dumps(ask()))
        elif not watch:
            Console().print(shown(ask()))
        else:
            with Live(shown(ask())) as live:
                while True:
                    time.sleep(1.0)
                    live.update(shown(ask()))


def _build_peer_table(status: dict[str, Any]) -> Table:
    loss = "" if status["loss"] is None else f"loss {status['loss']:.4g}, "
    title = (
        f"{status['node']}: {status['state']}, round {status['round']:,}, {loss}"
        f"{status['bytes'] / 1e6:.3g} MB sent, incarnation {status['incarnation']}"
    )
    rows = [
        [
            *(row[key] for key in ("node", "where", "state")),
            f"{row['round']:,}",
            f"{row['silent_s']:.1f}",
            str(row["waiting"]),
        ]
        for row in status["neighbours"]
    ]
    heads = ("neighbour", "where", "state", "round", "silent s", "waiting")
    return build_table(heads, rows, 3, title)


class asking:
    """A connection to a server or peer. As a context it gives a function that fetches the status."""

    def __init__(
        self, address: str, folder: Path | None, name: str, other: str = keys.SERVER
    ) -> None:
        own = None
        if folder:
            key = keys.public(folder, other)
            if not name and (folder / f"{keys.SERVER}.key_secret").exists():
                name = keys.SERVER
            own = keys.identity(folder, name), key
            name = own[0].name
        self._address = address
        self._context = zmq.Context()
        self._route = outward(address, folder, name)
        self._socket = sockets.limited(self._context, zmq.DEALER, Liveness())
        self._socket.linger = 0
        self._socket.reconnect_ivl_max = 0  # exponential back-off would use up the timeout
        if own is not None:
            keys.as_client(self._socket, *own)
        self._name = name or keys.SERVER
        self._reader = wire.Reader("", messages.GREETING)

    def __enter__(self) -> Callable[[], dict[str, Any]]:
        sockets.connected(self._socket, self._route.endpoint)
        return self._ask

    def __exit__(self, *error: object) -> None:
        self._context.destroy(0)
        self._route.close()

    def _ask(self) -> dict[str, Any]:
        (parcel,) = wire.parcels("ask", messages.Ask())
        end_s = time.monotonic() + STATUS_TIMEOUT_S
        while time.monotonic() < end_s:
            if not self._socket.poll(50, zmq.POLLOUT):
                continue
            if sockets.send(self._socket, wire.pack(parcel, "", self._name, incarnation=0)):
                continue
            if self._socket.poll(round(STATUS_TIMEOUT_S * 1000)):
                frames = self._socket.recv_multipart(copy=False)
                message = self._reader.read([frame.buffer for frame in frames])
                if message.head.kind == "status":
                    status = json.loads(message.body.text)
                    assert isinstance(status, dict)
                    return status
        raise ComputeError(
            f"{self._address}: no reply within {STATUS_TIMEOUT_S:.0f} s; check the address, and that this "
            "node's key is authorised there under this name"
        )


def shown(status: dict[str, Any]) -> Table:
    """Return a server's or a peer's status as a table."""
    if "neighbours" in status:
        return _build_peer_table(status)
    title = (
        f"{status['jobs']:,} jobs done, step {status['step']:,}, {status['out']} out; workers: "
        f"{status['alive']} of {status['slots']} alive, {status['taking_part']} taking part; "
        f"server {status['incarnation']}"
    )
    rows = [
        [
            str(row["worker"]),
            replace_unprintable(row["node"]),
            replace_unprintable(row["where"]),
            row["state"],
            f"{row['jobs']:,}",
            f"{row['jobs_s']:.4g}",
            f"{row['staleness']:.0f}",
            "" if row["loss"] is None else f"{row['loss']:.4g}",
            f"{row['bytes_s'] / 1e6:.3g}",
        ]
        for row in status["workers"]
    ]
    heads = ["worker", "node", "where", "state"]
    heads += ["jobs", "jobs/s", "staleness", "train loss", "MB/s"]
    return build_table(heads, rows, 4, title)
