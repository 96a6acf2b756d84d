"""The ZeroMQ gossip backend: peers on this machine, controlled by ``offbeat run``.

They are the same processes that ``offbeat peer`` starts, and exchange messages directly. The
driver polls each for a report and sets how far it may go. A peer that dies is restarted and
rejoins its neighbours.
"""

import json
import math
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import tomli_w
import zmq

from offbeat.core import defaults, system
from offbeat.core.errors import ComputeError, ConfigError, StorageError
from offbeat.core.state import deserialize_tree, load_state
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.engines.zmq.local_objects import (
    PEER_PARTS,
    choose_devices,
    dump_objects,
    get_device_of,
    has_python_objects,
    load_objects,
)
from offbeat.runtime.engines.zmq.protocol.messages import REPORT_KINDS, ReportChunk, ReportRequest
from offbeat.runtime.engines.zmq.protocol.wire import Buffer, Reader, pack, split_message
from offbeat.runtime.engines.zmq.transport import sockets
from offbeat.runtime.engines.zmq.transport.launcher import ProcessLauncher
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.backend import GossipBackend, States
from offbeat.runtime.gossip.messages import Command, NodeReport, encode_command
from offbeat.runtime.run import checkpoint
from offbeat.workers.tasks.torch import device as devices

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Zmq
    from offbeat.runtime.experiment.experiment import Experiment

START_S = 120.0  # for all peers to start
POLL_S = 0.1  # between checks of which have started
REPORT_INTERVAL_S = 0.05  # between two requests to a peer
SHARED_LINK_INTERVAL_S = (
    0.001  # the same, per peer, if messages wait for the driver to simulate shared links
)
RETRY_S = 2.0  # an unanswered request is repeated after this long
MAX_REPORT_BYTES = 2**34  # bytes
PLAN = "plan.json"
WATCHER = "watcher"
Event = NodeReport | ProcessLost | ProcessReady


def plan_peer(folder: Path, objects: bytes = b"") -> tuple[list[str], Callable[[str], object]]:
    """Return the names of the peers in ``folder``'s plan, and a function that runs one.

    ``objects`` is the pickled experiment, if it cannot be read from the folder.
    """
    from offbeat.runtime.engines.zmq.peer import PeerProcess
    from offbeat.runtime.engines.zmq.peer_config import PeerAddress
    from offbeat.runtime.engines.zmq.policies import DrivenPolicy
    from offbeat.runtime.experiment.loading import read

    plan = json.loads((folder / PLAN).read_text(encoding="utf-8"))
    file = folder / "experiment.toml"
    # Build the experiment once before forking, unless it uses torch: CUDA and the threads of
    # autograd do not survive a fork.
    shared = None if objects or plan["uses_torch"] else read(file)
    peers = [PeerAddress(*peer) for peer in plan["peers"]]
    names = [peer.name for peer in peers]

    def run(name: str) -> None:
        index = names.index(name)
        device = get_device_of(index, plan["devices"])
        with devices.make_current(device):
            (experiment,) = [load_objects(objects, device)] if objects else shared or read(file)
            devices.adopt_task(experiment.task, device)
            PeerProcess(
                experiment,
                peers,
                index,
                folder / name,
                suspect_after_s=plan["suspect_after_s"],
                policy=DrivenPolicy,
            ).run()

    return names, run


class PeerSlot:
    """The driver's connection to one peer."""

    def __init__(self, name: str, socket: zmq.Socket) -> None:
        self.name = name
        self.socket = socket
        self.commands: list[Command] = []  # to send with the next request
        self.asked: list[Buffer] | None = None  # the unanswered request
        self.question = 0
        self.asked_s = -math.inf
        self.data = bytearray()  # the part of the report received so far
        self.incarnation = 0  # 0 until it first reports
        self.began = False


class ZmqGossip(GossipBackend):
    """Starts one local peer process per node, and polls them.

    Args:
        experiment: The run's settings.
        options: The engine's options.

    Raises:
        ConfigError: The experiment cannot be pickled, or the options ask for other machines.
    """

    def __init__(self, experiment: "Experiment", options: "Zmq") -> None:
        from offbeat.runtime.engines.zmq.peer_config import PeerAddress

        n = experiment.fleet.workers
        if options.keys or not options.bind.startswith("tcp://127.0.0.1:"):
            raise ConfigError(
                "offbeat run starts all peers of a gossip method on this machine, where they need "
                "no keys. To use several machines, start each peer with offbeat peer."
            )
        if options.processes not in (None, n):
            raise ConfigError(
                f"processes = {options.processes}: a gossip run needs one for each of its {n} nodes"
            )
        if options.server_device is not None:
            raise ConfigError(
                'engine = "zmq": a gossip method has no server, so remove server_device. The run '
                "evaluates on the task's device."
            )
        device_names = choose_devices(experiment.task, options.device)
        self._liveness = Liveness(options.suspect_after_s)
        self._launcher: ProcessLauncher | None = None
        links = experiment.fleet.links
        self._report_interval_s = (
            min(REPORT_INTERVAL_S, SHARED_LINK_INTERVAL_S * n)
            if links and links.capacity
            else REPORT_INTERVAL_S
        )
        self.nodes = [[i] for i in range(n)]
        self._folder = Path(system.make_socket_folder())
        self._context = zmq.Context()
        try:
            names = [f"node-{i}" for i in range(n)]
            peers = [PeerAddress(name, f"ipc://{self._folder}/{name}.ipc") for name in names]
            needs_objects = has_python_objects(experiment, PEER_PARTS)
            task_device = devices.get_task_device(experiment.task)
            self._objects = dump_objects(experiment, task_device) if needs_objects else b""
            plan = {
                "peers": peers,
                "suspect_after_s": options.suspect_after_s,
                "uses_torch": hasattr(experiment.task, "to"),
                "devices": device_names,
            }
            (self._folder / PLAN).write_text(json.dumps(plan), encoding="utf-8")
            table, graph_files = experiment.serialize()
            for name, data in graph_files.items():
                (self._folder / name).write_bytes(data)
            table = {defaults.KEY: defaults.CURRENT, **table}  # it spells out its options
            (self._folder / "experiment.toml").write_text(tomli_w.dumps(table), encoding="utf-8")
            self._slots = [PeerSlot(peer.name, self._connect(peer.endpoint)) for peer in peers]
        except BaseException:
            self.close()
            raise
        self._reader = Reader("", REPORT_KINDS)
        self._poller = zmq.Poller()
        for slot in self._slots:
            self._poller.register(slot.socket, zmq.POLLIN)
        self._check_s = 0.0

    def _connect(self, endpoint: str) -> zmq.Socket:
        socket = sockets.make_socket(self._context, zmq.DEALER, self._liveness)
        socket.linger = 0
        socket.immediate = 0
        socket.reconnect_ivl_max = 500
        sockets.connect(socket, endpoint)
        return socket

    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        for i, state in (states or {}).items():
            folder = self._folder / self._slots[i].name
            folder.mkdir()
            unused = {"step": 0, "time_s": 0.0, "records": {"flushed": 0}}  # the format needs them
            checkpoint.write(folder / "checkpoint", 0, {"node": state, **unused})
            (folder / "exact").touch()
        self._launcher = ProcessLauncher("peer", str(self._folder), objects=self._objects)
        self._objects = b""  # the supervisor keeps them for restarts
        end_s = time.monotonic() + START_S
        while absent := [slot.name for slot in self._slots if not slot.incarnation]:
            if time.monotonic() > end_s:
                raise ComputeError(f"{', '.join(absent[:4])} did not start within {START_S:.0f} s")
            self.poll(POLL_S)

    # -- Requests and reports --------------------------------------------------------------------

    def send(self, process: int, *commands: Command) -> None:
        self._slots[process].commands += commands

    def poll(self, timeout_s: float) -> list[tuple[int, Event]]:
        end_s = time.monotonic() + timeout_s
        while True:
            now_s = time.monotonic()
            for slot in self._slots:
                self._request_report(slot, now_s)
            ready = self._poller.poll(
                max(1, round(1000 * min(self._report_interval_s, end_s - now_s)))
            )
            answered = {socket for socket, _ in ready}
            events = [
                (process, event)
                for process, slot in enumerate(self._slots)
                if slot.socket in answered
                for event in self._read(process, slot)
            ]
            if now_s >= self._check_s:
                self._check_s = now_s + self._liveness.heartbeat_s
                if self._launcher is not None:
                    self._launcher.check()
            if events or now_s >= end_s:
                return events

    def _request_report(self, slot: PeerSlot, now_s: float) -> None:
        if slot.asked is None:
            if now_s < slot.asked_s + self._report_interval_s and not slot.commands:
                return
            slot.question += 1
            commands = [encode_command(command) for command in slot.commands]
            slot.commands = []
            text = json.dumps([slot.incarnation, commands])
            (encoded,) = split_message("watch", ReportRequest(slot.question, text))
            slot.asked = pack(encoded, run="", node=WATCHER, incarnation=0)
        elif now_s < slot.asked_s + RETRY_S:
            return
        slot.asked_s = now_s
        with suppress(zmq.Again):
            slot.socket.send_multipart(slot.asked, zmq.NOBLOCK)

    def _read(self, process: int, slot: PeerSlot) -> Iterator[Event]:
        """Read the available report chunks, and yield the events of a complete report."""
        with suppress(zmq.Again):
            while True:
                frames = slot.socket.recv_multipart(zmq.NOBLOCK, copy=False)
                message = self._reader.read([frame.buffer for frame in frames])
                piece = message.body
                if not isinstance(piece, ReportChunk) or piece.question != slot.question:
                    continue
                if piece.offset == 0:
                    slot.data.clear()
                part = message.arrays["part"]
                if piece.offset != len(slot.data) or part is None:
                    continue
                slot.data += part.data
                if len(slot.data) > MAX_REPORT_BYTES:
                    raise ComputeError(f"{slot.name} reports more than {MAX_REPORT_BYTES} bytes")
                if piece.last and slot.asked is not None:
                    slot.asked = None
                    fields = load_state(None, deserialize_tree(bytes(slot.data)))
                    yield from self._on_report(process, slot, fields)

    def _on_report(self, process: int, slot: PeerSlot, fields: dict[str, Any]) -> Iterator[Event]:
        incarnation = fields.pop("incarnation")
        if incarnation != slot.incarnation:  # a new process has taken over this node
            if slot.began:
                yield ProcessLost(process, "its process died")
            slot.incarnation = incarnation
            slot.commands = []
            yield ProcessReady(process)
        report = NodeReport()
        vars(report).update(fields)
        report.rows = [tuple(row) for row in fields["rows"].tolist()]
        slot.began = report.began
        yield report

    def close(self) -> None:
        if self._context.closed:
            return
        if self._launcher is not None:
            self._launcher.close()
        self._context.destroy(0)
        try:
            shutil.rmtree(self._folder)
        except OSError as error:
            raise StorageError(
                f"{self._folder}: cannot be removed ({error.strerror}). It is safe to delete."
            ) from None
