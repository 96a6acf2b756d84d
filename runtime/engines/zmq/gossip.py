"""The ZeroMQ gossip backend: peers on this machine, controlled by ``offbeat run``.

They are the same processes that ``offbeat peer`` starts, and exchange messages directly. The
driver polls each for a report and sets how far it may go. When a peer exits, the driver
decides whether it is replaced or all are.
"""

import json
import math
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import tomli_w
import zmq

from offbeat.core import system
from offbeat.core.errors import FINAL_CODES, ComputeError, ConfigError, StorageError
from offbeat.core.state import load_state
from offbeat.runtime.compute.backend import ProcessLost, ProcessReady
from offbeat.runtime.compute.shipment import report_warning
from offbeat.runtime.engines.zmq.launcher import ProcessLauncher
from offbeat.runtime.engines.zmq.local_objects import (
    PEER_PARTS,
    choose_devices,
    compare_with_parent,
    dump_for_processes,
    get_device_of,
    has_python_objects,
    load_objects,
    may_need_slow_imports,
)
from offbeat.runtime.engines.zmq.peer_checkpoints import EXACT
from offbeat.runtime.engines.zmq.reports import decode_report
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.live.backend import GossipBackend, States
from offbeat.runtime.gossip.live.messages import Command, NodeReport, encode_command
from offbeat.runtime.network.protocol.messages import REPORT_KINDS, ReportChunk, ReportRequest
from offbeat.runtime.network.protocol.wire import Buffer, Reader, pack, split_message
from offbeat.runtime.network.transport import sockets
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.lock import RunLock
from offbeat.workers.tasks.torch import device as devices

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Zmq
    from offbeat.runtime.experiment.experiment import Experiment

START_S = 120.0  # for all peers to start
POLL_S = 0.1  # between checks of which have started or exited
MAX_FAILED_STARTS = 3  # per peer, before the run begins
REPORT_INTERVAL_S = 0.05  # between two requests to a peer
SHARED_LINK_INTERVAL_S = (
    0.001  # the same, per peer, if messages wait for the driver to simulate shared links
)
RETRY_S = 2.0  # an unanswered request is repeated after this long
DID_NOT_START = f"it did not report within {START_S:.0f} s"
MAX_REPORT_BYTES = 2**34  # bytes
PLAN = "plan.json"
WATCHER = "watcher"
Event = NodeReport | ProcessLost | ProcessReady


def choose_endpoint(folder: Path, name: str) -> str:
    """Return where a peer listens: at a Unix socket in the run's private folder."""
    return f"ipc://{folder}/{name}.ipc"


def plan_peer(folder: Path, objects: bytes = b"") -> tuple[list[str], Callable[[str], object]]:
    """Return the names of the peers in ``folder``'s plan, and a function that runs one.

    ``objects`` is the pickled experiment, unless all its parts are built in.
    """
    from offbeat.runtime.engines.zmq.peer import PeerProcess
    from offbeat.runtime.engines.zmq.policies import DrivenPolicy
    from offbeat.runtime.experiment.loading import read
    from offbeat.runtime.network.peer_sockets import PeerAddress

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
            sent = load_objects(objects, device) if objects else None
            (experiment,) = [sent] if sent else shared or read(file)
            devices.adopt_task(experiment.task, device)
            compare_with_parent(experiment.task)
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
    """The driver's connection to one process of a peer."""

    def __init__(self, name: str, socket: zmq.Socket, first_incarnation: int) -> None:
        self.name = name
        self.socket = socket
        self.first_incarnation = first_incarnation  # which the process starts with
        self.started_s = time.monotonic()
        self.commands: list[Command] = []  # to send with the next request
        self.asked: list[Buffer] | None = None  # the unanswered request
        self.question = 0
        self.asked_s = -math.inf
        self.data = bytearray()  # the part of the report received so far
        self.incarnation = 0  # 0 until it first reports


class ZmqGossip(GossipBackend):
    """Starts one local peer process per node, and polls them.

    Args:
        experiment: The run's settings.
        options: The engine's options.

    Raises:
        ConfigError: The experiment cannot be pickled, or the options ask for other machines.
    """

    restarts_processes = True

    def __init__(self, experiment: "Experiment", options: "Zmq") -> None:
        from offbeat.runtime.network.peer_sockets import PeerAddress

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
        self.job_timeout_s = options.job_timeout_s
        self.silence_limit_s = 2 * self._liveness.down_after_s
        self._launcher: ProcessLauncher | None = None
        self.notes = self._notes = list[str]()
        self._slots: dict[int, PeerSlot] = {}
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
            peers = [PeerAddress(name, choose_endpoint(self._folder, name)) for name in names]
            needs_objects = has_python_objects(experiment, PEER_PARTS)
            self._objects = dump_for_processes(experiment, experiment, needs_objects)
            self._preload = needs_objects or may_need_slow_imports(experiment)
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
            (self._folder / "experiment.toml").write_text(tomli_w.dumps(table), encoding="utf-8")
        except BaseException:
            self.close()
            raise
        self._reader = Reader("", REPORT_KINDS)
        self._poller = zmq.Poller()
        self._peers = peers
        self._check_s = 0.0

    def _connect(self, endpoint: str) -> zmq.Socket:
        socket = sockets.make_socket(self._context, zmq.DEALER, self._liveness)
        socket.linger = 0
        socket.immediate = 0
        socket.reconnect_ivl_max = 500
        sockets.connect(socket, endpoint)
        return socket

    # -- Processes -------------------------------------------------------------------------------

    def start(self, states: States | None, incarnations: Sequence[int]) -> None:
        firsts = [count + 1 for count in incarnations]
        for state in (states or {}).values():  # 0.2.0 counted processes that the driver never saw
            for j, heard in load_state(None, state["node"]["fields"]["heard"]).items():
                firsts[j] = max(firsts[j], heard)
        for i, first in enumerate(firsts):
            self._start_peer(i, first, None if states is None else states[i])
        if self._launcher is None:
            self._launcher = ProcessLauncher(
                "peer",
                str(self._folder),
                objects=self._objects,
                preload=self._preload,
                on_warning=partial(report_warning, self._notes),
            )
            self._objects = b""  # the supervisor keeps them for restarts
        failures: Counter[int] = Counter()
        while not all(slot.incarnation for slot in self._slots.values()):
            for i, event in self.poll(POLL_S):
                if not isinstance(event, ProcessLost):
                    continue
                failures[i] += 1
                if event.why == DID_NOT_START or failures[i] >= MAX_FAILED_STARTS:
                    raise ComputeError(f"{self._peers[i].name} cannot start: {event.why}")
                self._start_peer(i, firsts[i], None if states is None else states[i])

    def _start_peer(self, i: int, incarnation: int, state: dict[str, Any] | None) -> None:
        """Give peer ``i`` a new folder and connection. A new launcher starts it by itself."""
        name, endpoint = self._peers[i]
        folder = self._folder / name
        if folder.exists():
            shutil.rmtree(folder)
        folder.mkdir()
        with closing(RunLock(folder, "peer")) as lock:
            lock.take(incarnation - 1)
        if state is not None:
            unused = {"step": 0, "time_s": 0.0, "records": {"flushed": 0}}  # the format needs them
            checkpoint.write(folder / "checkpoint", 0, {"node": state, **unused})
            (folder / EXACT).touch()
        if i in self._slots:  # its queued commands were for the old process
            self._poller.unregister(self._slots[i].socket)
            self._slots[i].socket.close()
        self._slots[i] = PeerSlot(name, self._connect(endpoint), incarnation)
        self._poller.register(self._slots[i].socket, zmq.POLLIN)
        if self._launcher is not None:
            self._launcher.start(name)

    def replace(self, process: int, incarnation: int, why: str) -> None:
        assert self._launcher is not None
        slot = self._slots[process]
        self._launcher.kill(slot.name)
        self._start_peer(process, max(slot.incarnation, slot.first_incarnation) + 1, None)

    def stop_all(self, process: int, why: str) -> None:
        assert self._launcher is not None
        for slot in self._slots.values():
            self._launcher.kill(slot.name)

    def _find_lost(self, now_s: float) -> list[tuple[int, Event]]:
        """Return the peers that have exited or do not start."""
        assert self._launcher is not None
        exits = {ended.name: ended for ended in self._launcher.collect_exits()}
        lost: list[tuple[int, Event]] = []
        for i, slot in self._slots.items():
            if ended := exits.get(slot.name):
                if ended.code in FINAL_CODES:
                    raise self._launcher.make_error(ended.code)
                lost.append((i, ProcessLost(i, ended.describe())))
            elif not slot.incarnation and now_s - slot.started_s > START_S:
                lost.append((i, ProcessLost(i, DID_NOT_START)))
        return lost

    # -- Requests and reports --------------------------------------------------------------------

    def send(self, process: int, *commands: Command) -> None:
        self._slots[process].commands += commands

    def poll(self, timeout_s: float) -> list[tuple[int, Event]]:
        end_s = time.monotonic() + timeout_s
        while True:
            now_s = time.monotonic()
            for slot in self._slots.values():
                self._request_report(slot, now_s)
            ready = self._poller.poll(
                max(1, round(1000 * min(self._report_interval_s, end_s - now_s)))
            )
            answered = {socket for socket, _ in ready}
            events = [
                (process, event)
                for process, slot in self._slots.items()
                if slot.socket in answered
                for event in self._read(process, slot)
            ]
            if now_s >= self._check_s:
                self._check_s = now_s + POLL_S
                events += self._find_lost(now_s)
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
                    fields = decode_report(slot.data)
                    slot.data = bytearray()
                    yield from self._on_report(process, slot, fields)

    def _on_report(self, process: int, slot: PeerSlot, fields: dict[str, Any]) -> Iterator[Event]:
        incarnation = fields.pop("incarnation")
        if incarnation != slot.incarnation:  # its first report
            slot.incarnation = incarnation
            slot.commands = []
            yield ProcessReady(process)
        report = NodeReport()
        vars(report).update(fields)
        report.rows = [tuple(row) for row in fields["rows"].tolist()]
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
