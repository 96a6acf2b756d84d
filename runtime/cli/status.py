"""``offbeat status``: asks a running server or peer for its progress, and prints it."""

import json
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Annotated, Any

import typer
import zmq
from rich.console import Console
from rich.live import Live
from rich.table import Table

from offbeat.core.errors import ComputeError
from offbeat.core.names import replace_unprintable
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.cli.options import Keys
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.hosts import HostNode, read_hosts
from offbeat.runtime.network.protocol import messages, wire
from offbeat.runtime.network.routes.resolve import make_outgoing_route
from offbeat.runtime.network.transport import keys, sockets

STATUS_TIMEOUT_S = 5.0  # timeout of a status request
MAX_ASKED = 32  # nodes of a host file at a time


def status(
    address: Annotated[
        str, typer.Argument(help="A server or peer: tcp://host:5555; or a host file, for any peer.")
    ],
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
    if "://" not in address and (path := Path(address).expanduser()).is_file():
        address, other = _find_live_node(path, folder, name)
    with StatusClient(address, folder, name, other) as ask:
        if as_json:
            typer.echo(json.dumps(ask()))
        elif not watch:
            Console().print(build_status_table(ask()))
        else:
            with Live(build_status_table(ask())) as live:
                while True:
                    time.sleep(1.0)
                    live.update(build_status_table(ask()))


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


def _build_machine_table(status: dict[str, Any]) -> Table:
    means = "".join(f", {name} {mean:.4g}" for name, mean in status["means"].items())
    why = status["why"] and f": {status['why']}"
    title = f"{status['node']}: {status['state']} at step {status['step']:,}{means}{why}"
    rows = [
        [
            *(replace_unprintable(row[key]) for key in ("node", "state", "why")),
            f"{row['steps']:,}",
            f"{row['seconds_waited']:.1f}",
            f"{row['bytes'] / 1e6:,.1f}",
            "-" if row.get("save_age_s") is None else f"{row['save_age_s']:,.0f} s ago",
        ]
        for row in status["machines"]
    ]
    heads = ("machine", "state", "why", "steps", "waited s", "MB sent", "saved")
    return build_table(heads, rows, 3, replace_unprintable(title))


def _find_live_node(path: Path, folder: Path | None, name: str) -> tuple[str, str]:
    """Return the address and the name of the node of a host file that replies first."""

    def ask_node(node: HostNode) -> tuple[str, str]:
        with StatusClient(node.endpoint, folder, name, node.name, cancelled) as ask:
            ask()
        return node.endpoint, node.name

    nodes, cancelled = read_hosts(path).nodes(), threading.Event()
    with ThreadPoolExecutor(min(len(nodes), MAX_ASKED)) as pool:
        try:
            for future in as_completed([pool.submit(ask_node, node) for node in nodes]):
                if not isinstance(future.exception(), ComputeError):
                    return future.result()
        finally:
            cancelled.set()
    raise ComputeError(
        f"{path}: no machine replies within {STATUS_TIMEOUT_S:.0f} s. Check that one is running, "
        "and that the key of --keys and --name is authorised there."
    )


class StatusClient:
    """A connection to a server or peer; ``with`` gives a function that fetches the status."""

    def __init__(
        self,
        address: str,
        folder: Path | None,
        name: str,
        other: str = keys.SERVER,
        cancelled: threading.Event | None = None,
    ) -> None:
        self._cancelled = cancelled or threading.Event()
        own = None
        if folder:
            key = keys.public(folder, other)
            if not name and (folder / f"{keys.SERVER}.key_secret").exists():
                name = keys.SERVER
            own = keys.identity(folder, name), key
            name = own[0].name
        self._address = address
        self._context = zmq.Context()
        self._route = make_outgoing_route(address, folder, name)
        self._socket = sockets.make_socket(self._context, zmq.DEALER, Liveness())
        self._socket.linger = 0
        self._socket.reconnect_ivl_max = 0  # exponential back-off would use up the timeout
        if own is not None:
            keys.as_client(self._socket, *own)
        self._name = name or keys.SERVER
        self._reader = wire.Reader("", messages.HANDSHAKE_KINDS)

    def __enter__(self) -> Callable[[], dict[str, Any]]:
        sockets.connect(self._socket, self._route.endpoint)
        return self._ask

    def __exit__(self, *error: object) -> None:
        self._context.destroy(0)
        self._route.close()

    def _ask(self) -> dict[str, Any]:
        (parcel,) = wire.split_message("ask", messages.StatusRequest())
        end_s = time.monotonic() + STATUS_TIMEOUT_S
        while time.monotonic() < end_s and not self._cancelled.is_set():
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
            f"{self._address}: no reply within {STATUS_TIMEOUT_S:.0f} s; check the address, and "
            "that this node's key is authorised there under this name"
        )


def build_status_table(status: dict[str, Any]) -> Table:
    """Return a server's or a peer's status as a table."""
    if "machines" in status:
        return _build_machine_table(status)
    if "neighbours" in status:
        return _build_peer_table(status)
    title = (
        f"{status['jobs']:,} jobs done, step {status['step']:,}, {status['out']} out; workers: "
        f"{status['alive']} of {status['slots']} alive, {status['taking_part']} with a job; "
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
