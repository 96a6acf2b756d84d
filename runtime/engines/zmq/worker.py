"""A worker process: runs the worker protocol on a DEALER socket and computes the jobs.

One thread does both. While it computes, ZeroMQ's I/O thread receives the next job, and a second
thread sends heartbeats over a separate connection.
"""

import errno
import math
import os
import platform
import random
import signal
import sys
import threading
import time
import tomllib
import traceback
from collections.abc import Sequence
from importlib.metadata import version
from logging import WARNING
from pathlib import Path
from shlex import quote
from types import FrameType
from typing import Any

import zmq

from offbeat.core import system
from offbeat.core.errors import ComputeError, ConfigError, OffbeatError, Refused
from offbeat.core.logs import FIRST_REMINDER_S, REMINDER_INTERVAL_S, log_event, set_log_identity
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.engines.zmq.replacement import replace_process
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol.channel import FEED_S
from offbeat.runtime.network.protocol.messages import Welcome, make_work_kinds
from offbeat.runtime.network.protocol.wire import Kind
from offbeat.runtime.network.protocol.worker import MustRestart, WorkerProtocol
from offbeat.runtime.network.routes.resolve import make_outgoing_route
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.network.transport.io_threads import IoThreads
from offbeat.runtime.run.prometheus import Exporter
from offbeat.runtime.run.signals import Abandoned, exit_after_sigterm
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.work.contract import Work

LEAVE_S = 10.0  # to finish the current job after SIGTERM or SIGINT
FAREWELL_S = 2.0  # for the server to acknowledge that the worker leaves
MAX_HANDSHAKE_FAILURES = 5  # consecutive unexplained handshake failures before giving up


class Worker:
    """One worker process of a ZeroMQ run.

    Args:
        endpoint: The server's address.
        name: The worker's name, which must be that of its key if there are keys.
        folder: The folder of keys, or None.
        device: Where a torch task computes; None for the device in its own settings.
        most_wait_s: How long to wait for a server; None waits forever.
        metrics: The address to serve Prometheus metrics at; "" for none.
        objects: The pickled task and work, from the run that started this process. If empty, they
            are built from the server's settings.
        code: This machine's copies of the Python files that those settings name.

    Raises:
        ConfigError: The device, the key, the address or a file is invalid.
    """

    def __init__(
        self,
        endpoint: str,
        name: str = "",
        folder: Path | None = None,
        device: str | None = None,
        most_wait_s: float | None = None,
        metrics: str = "",
        *,
        objects: bytes = b"",
        code: Sequence[Path] = (),
    ) -> None:
        for path in code:
            if not path.expanduser().is_file():
                raise ConfigError(f"--task: there is no file {path}")
        self._code = code
        system.require_posix("A ZeroMQ worker")
        if device not in (None, "cpu"):
            devices.found(device)
        self.endpoint = endpoint
        self._device = device
        self._objects = objects
        self._max_wait_s = most_wait_s
        self._waiting_since_s: float | None = None  # since when there has been no server
        self.own = keys.identity(folder, name) if folder is not None else None
        self._server_key = keys.public(folder, keys.SERVER) if folder is not None else b""
        where = f"{platform.node()[:32] or 'host'}:{os.getpid()}"
        nonce = random.SystemRandom().randrange(1, 2**52)
        self.name = self.own.name if self.own else name or f"{where}:{nonce % 16**4:04x}"
        set_log_identity(node=self.name)
        self._route = make_outgoing_route(endpoint, folder, name)
        self.protocol = WorkerProtocol(
            node=self.name,
            nonce=nonce,
            package=version("offbeat"),
            where=where,
            now_s=time.monotonic(),
            resend_s=sockets.PIECE_S,
            streams=len(self._route.streams),
        )
        cores = 1 if self.own is None else system.count_usable_cores()
        self._threads = IoThreads(cores, incoming=0, outgoing=len(self._route.streams))
        self._context = self._threads.context
        self._leaving = False
        self._computing = False
        self._runner: Runner | None = None
        self._built_from = ""  # the experiment that the runner was built from
        self._kinds: dict[str, Kind] = {}
        self._failed_handshakes = 0  # failures since the last success
        self._disconnected = False  # whether the last send or the monitor found no connection
        self._forgotten = False  # whether the server rejected a heartbeat as unknown
        self._reconnected_s = -math.inf  # time of the last reconnect or handshake
        self._stop = threading.Event()
        self._bytes_in = 0  # of whole messages
        self._bytes_out = 0
        self._spent_s = 0.0
        self._jobs_done = 0
        self._exporter: Exporter | None = None
        try:
            self._socket = self._make_socket()
            sockets.allow_slow_link(self._socket, len(self._route.streams))
            self.protocol.room = lambda: sockets.is_writable(self._socket)
            self._socket.rcvtimeo = round(1000 * self.protocol.liveness.tick_s)
            # Monitor only events that are read: libzmq blocks once unread ones fill the queue.
            events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | sockets.FAILED
            events |= zmq.EVENT_CONNECTED if len(self._route.streams) > 1 else 0
            self._monitor = self._socket.get_monitor_socket(events)
            self._connect()
            if metrics:
                self._exporter = Exporter(metrics, "worker")
        except BaseException:
            self._context.destroy(0)
            self._route.close()
            raise
        self._heartbeat_thread = threading.Thread(
            target=self._send_heartbeats, name="pulse", daemon=True
        )

    def _make_socket(self) -> zmq.Socket:
        socket = sockets.make_socket(self._context, zmq.DEALER, Liveness())
        if self.own is not None:
            keys.as_client(socket, self.own, self._server_key)
        return socket

    def _connect(self) -> None:
        for index, stream in enumerate(self._route.streams):
            self._threads.assign_outgoing(self._socket, index)
            sockets.connect(self._socket, stream)
        self._broken = True  # messages in flight may have been lost

    def run(self) -> None:
        """Compute jobs until the run is over or the process is asked to exit.

        Raises:
            Refused: The server does not admit this worker.
            Fenced: Another process has taken its place.
            ConfigError: It cannot build the task, or builds a different one than the server.
        """
        before = {n: signal.signal(n, self._on_signal) for n in (signal.SIGTERM, signal.SIGINT)}
        alarm = system.get_alarm_signal()
        before[alarm] = signal.signal(alarm, self._on_alarm)
        self._heartbeat_thread.start()
        try:
            with exit_after_sigterm(), devices.make_current(self._device):
                self._work()
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
            self.close()

    def close(self) -> None:
        """Close the sockets. It may be called more than once."""
        self._stop.set()
        if self._heartbeat_thread.is_alive():
            self._heartbeat_thread.join()
        if self._exporter is not None:
            self._exporter.close()
            self._exporter = None
        self._context.destroy(sockets.LINGER_MS)
        self._route.close()

    # -- The loop --------------------------------------------------------------------------------

    def _work(self) -> None:
        protocol = self.protocol
        tick_s = 0.0
        while True:
            self._drain(wait=not protocol.jobs or protocol.is_congested)
            if (now_s := time.monotonic()) >= tick_s:
                tick_s = now_s + protocol.liveness.tick_s
                self._socket.rcvtimeo = round(1000 * protocol.liveness.tick_s)
                self._read_monitor(now_s)
                self._reconnect_if_dropped(now_s)
                protocol.tick(now_s)
                if self._exporter is not None:
                    self._exporter.show(self.status())
                if self._has_no_server:
                    self._check_waiting(now_s)
                else:
                    self._waiting_since_s = None
            self._send()
            if isinstance(protocol.error, MustRestart) and not self._leaving:
                replace_process(protocol.error.why)
            if protocol.error is not None:
                raise protocol.error
            if protocol.state == "over":
                log_event("ended", protocol.why, reason=protocol.why)
                return
            if self._leaving:
                log_event("ended", "it was asked to leave", reason="interrupted")
                self._leave("it was asked to leave")
                return
            if protocol.welcome is not None:
                try:
                    self._build(protocol.welcome)
                except ConfigError as error:  # free its slot for another worker
                    self._leave(str(error))
                    raise
            elif not protocol.is_congested and (job := protocol.take()) is not None:
                self._compute(job)  # the previous result has been handed to ZeroMQ
                self._send()

    def status(self) -> dict[str, Any]:
        """Return the worker's counters, for the metrics endpoint."""
        protocol = self.protocol
        return {
            "node": self.name,
            "run": protocol.run,
            "incarnation": protocol.incarnation,
            "jobs": self._jobs_done,
            "spent_s": [self._spent_s, self._jobs_done],
            "orders": len(protocol.jobs),
            "bytes_in": self._bytes_in,
            "bytes_out": self._bytes_out,
            "counts": dict(protocol.counts),
        }

    @property
    def _has_no_server(self) -> bool:
        """Whether there is no server: none was found yet, or it has stopped or failed."""
        return self.protocol.state == "calling" or self._disconnected

    def _check_waiting(self, now_s: float) -> None:
        """While there is no server, log reminders and enforce the time limit."""
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
            self._remind_s = now_s + FIRST_REMINDER_S
            self._logged_reason = ""
        if self._max_wait_s is not None and now_s - self._waiting_since_s > self._max_wait_s:
            raise ComputeError(
                f"no server at {self.endpoint} for {self._max_wait_s:.0f} "
                f"s{self._explain_absence()}. Is it running?"
            )
        if now_s >= self._remind_s or self.protocol.last_said != self._logged_reason:
            self._remind_s, self._logged_reason = (
                now_s + REMINDER_INTERVAL_S,
                self.protocol.last_said,
            )
            reason = self._explain_absence() or ": no response"
            text = f"waiting for the server at {self.endpoint}{reason}"
            log_event("waiting", text, WARNING, here=[])

    def _explain_absence(self) -> str:
        """Return ": reason" for not reaching the server, or "" if none is known."""
        reason = self.protocol.last_said
        if not reason and self._has_no_server:
            reason = self._route.why or sockets.describe_unknown_host(self._route.endpoint)
        return f": {reason}" if reason else ""

    def _drain(self, wait: bool) -> None:
        """Handle the available messages. With ``wait``, block for the first until the next tick."""
        protocol = self.protocol
        if wait and protocol.held:
            self._socket.poll(round(1000 * FEED_S))
            wait = False
        for count in range(sockets.QUEUED):
            block = wait and not count
            frames = sockets.receive(self._socket, block)
            if frames is None:
                return
            self._bytes_in += sockets.size(frames)
            protocol.receive(frames, time.monotonic())
            if protocol.outbox:
                self._send()  # acknowledgements keep the other side's window open
            if block and protocol.jobs:
                return  # start the job before reading more

    def _send(self) -> None:
        while self.protocol.outbox or self.protocol.feed(time.monotonic()):
            outbox = self.protocol.outbox
            self.protocol.outbox = []
            for frames in outbox:
                if self.protocol.state == "over":  # the final acknowledgement is not retransmitted
                    self._socket.poll(sockets.LINGER_MS, zmq.POLLOUT)
                self._disconnected = bool(sockets.send(self._socket, frames))
                if self._disconnected:
                    self.protocol.counts["unsent"] += 1  # the channel retransmits it
                else:
                    self._bytes_out += sockets.size(frames)

    def _build(self, welcome: Welcome) -> None:
        """Build the task that the server described, and report that it is ready."""
        if self._runner is None or self._built_from != welcome.experiment:
            self._computing = True  # it may take long, so it can be abandoned like a job
            try:
                if self._objects:
                    built = build_from_objects(welcome.experiment, self._objects, self._device)
                else:
                    built = build_from_welcome(welcome.experiment, self._device, *self._code)
                self._runner, self._kinds = built
            except Abandoned:
                return
            finally:
                self._computing = False
            self._built_from = welcome.experiment
            if self._runner.task.computes_on_device:  # receive models in page-locked memory
                self.protocol.memory = self._runner.task.memory
        now_s = time.monotonic()
        self._forgotten = False
        if self.protocol.welcome is welcome:
            self.protocol.ready(self._kinds, now_s)
            set_log_identity(run=self.protocol.run, incarnation=self.protocol.incarnation)
            text = f"{self.name} is worker {welcome.slot} of {self.endpoint}"
            log_event("joined", text, server=self.endpoint, worker=welcome.slot)

    def _compute(self, job: Job) -> None:
        assert self._runner is not None
        self._computing = True
        try:
            self._runner.compute([job])
        except Abandoned:
            return
        except Exception:
            self.protocol.failed(job, traceback.format_exc(), time.monotonic())
        else:
            self._spent_s += job.spent_s
            self._jobs_done += 1
            self.protocol.answer(job, time.monotonic())
        finally:
            self._computing = False

    # -- Signals and connections -----------------------------------------------------------------

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """On SIGTERM or SIGINT, leave after the current job. A second Ctrl-C exits at once."""
        if self._leaving:
            if number == signal.SIGINT:
                raise KeyboardInterrupt
            return  # Slurm and a supervisor both send SIGTERM
        self._leaving = True
        system.set_alarm(LEAVE_S)

    def _on_alarm(self, number: int, frame: FrameType | None) -> None:
        if self._computing:
            raise Abandoned

    def _leave(self, why: str) -> None:
        system.set_alarm(0.0)
        end_s = time.monotonic() + FAREWELL_S
        self.protocol.leave(why, time.monotonic())
        while self.protocol.pending and time.monotonic() < end_s:
            self.protocol.tick(time.monotonic())
            self._send()
            self._drain(wait=True)

    def _reconnect_if_dropped(self, now_s: float) -> None:
        """Reconnect if the server is reachable but has dropped this worker.

        After a partition, TCP may take a long time to notice that the old connection is dead.
        """
        timeout_ms = sockets.HANDSHAKE_MS if self._broken else sockets.CONNECT_MS
        if self._forgotten and now_s - self._reconnected_s > timeout_ms / 1000:
            self._forgotten = False
            self._reconnected_s = now_s
            for stream in self._route.streams:
                self._socket.disconnect(stream)
            self._connect()

    def _read_monitor(self, now_s: float) -> None:
        """Handle the socket monitor's events about connections and handshakes.

        Raises:
            Refused: Authentication failed in a way that retrying cannot fix.
        """
        self._route.check()
        for event, value in sockets.read_events(self._monitor):
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._failed_handshakes = 0
                self._disconnected = False
                self._reconnected_s = now_s
                if self._broken:  # otherwise it is an additional stream
                    self._broken = False
                    self.protocol.lost(now_s)
            elif event == zmq.EVENT_CONNECTED:
                sockets.limit_kernel_queue(value)
            elif event == zmq.EVENT_DISCONNECTED:
                self._broken = True
                self._disconnected = True
                self.protocol.last_said = ""
            elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH and self.own is not None:
                raise Refused(
                    "this node's key is not authorised. On the server, run: "
                    f"offbeat keys authorize {self.name} {quote(self.own.public.decode())}"
                )
            elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                raise Refused(
                    f"the server at {self.endpoint} has no keys. If that is intended, omit --keys."
                    if self.own
                    else f"the server at {self.endpoint} requires keys. Pass --keys FOLDER."
                )
            elif event & sockets.FAILED and self.own is not None and value == errno.EPIPE:
                self._failed_handshakes += (
                    1  # a CURVE server with another key hangs up without a reason
                )
                if self._failed_handshakes >= MAX_HANDSHAKE_FAILURES:
                    raise Refused(
                        f"the server at {self.endpoint} has a different key than the one in "
                        f"{keys.AUTHORIZED}/{keys.SERVER}.key"
                    )

    def _send_heartbeats(self) -> None:
        """Send heartbeats, whatever the main thread is doing."""
        with self._make_socket() as socket:
            socket.linger = 0
            sockets.connect(socket, self._route.endpoint)
            while not self._stop.wait(self.protocol.liveness.heartbeat_s):
                frames = self.protocol.heartbeat
                if frames is not None and time.monotonic() > self.protocol.muted_until_s:
                    try:
                        socket.send_multipart(frames, zmq.NOBLOCK)
                    except zmq.Again:
                        continue  # not connected
                while socket.poll(0):
                    if why := self.protocol.read_restart_request(socket.recv_multipart()):
                        replace_process(why)  # the main thread may be stuck in its job
                    self._forgotten = True


def build_from_welcome(
    text: str, device: str | None, *code: Path
) -> tuple[Runner, dict[str, Kind]]:
    """Return the runner and the message kinds for the experiment in the TOML ``text``.

    It runs no Python file but those in ``code``.
    """
    from offbeat.runtime.experiment.loading import build_for_worker

    table = tomllib.loads(text)
    if table["work"]["name"] == "own-loop":
        raise ConfigError(
            "the workers of this run are training loops. Join it from one, with offbeat.join. "
            "Start that script with: offbeat launch ADDRESS --script SCRIPT.py"
        )
    try:
        task, work = build_for_worker(table, code)
    except OffbeatError as error:
        raise ConfigError(f"the server's experiment cannot be built here: {error}") from None
    except (FileNotFoundError, ImportError) as error:  # of a user's file; a restart would not help
        raise ConfigError(
            f"the server's experiment cannot be built here: {type(error).__name__}: {error}. Copy "
            "the data that the task reads to this machine, and install the packages it imports."
        ) from error
    return _make_runner(table, devices.adopt_task(task, device), work)


def build_from_objects(
    text: str, objects: bytes, device: str | None = None
) -> tuple[Runner, dict[str, Kind]]:
    """Like ``build_from_welcome``, with the task and the work that the parent process pickled."""
    from offbeat.runtime.engines.zmq.local_objects import compare_with_parent, load_objects

    parts = load_objects(objects, device)
    if parts is None:
        runner, kinds = build_from_welcome(text, device)
        compare_with_parent(runner.task)
        return runner, kinds
    task = devices.adopt_task(parts[0], device)
    compare_with_parent(task)
    return _make_runner(tomllib.loads(text), task, parts[1])


def _make_runner(table: dict[str, Any], task: Task, work: Work) -> tuple[Runner, dict[str, Kind]]:
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)
    x = task.initial(table["seed"])
    moments_stay = table.get("clock") != "virtual" and not table["record"].get("moments", True)
    return Runner(task, work), make_work_kinds(task, x, work, moments_stay)
