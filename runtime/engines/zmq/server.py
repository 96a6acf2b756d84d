"""The ZeroMQ compute backend: runs the server protocol on a ROUTER socket.

The run's own thread waits on the socket's file descriptor, so there is no event loop and no
queue between threads. While the run evaluates or saves, messages wait in the socket.
"""

import platform
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from itertools import takewhile
from logging import WARNING, getLogger
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

import tomli_w

from offbeat.algorithms.server.contract import Algorithm
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core import shapes
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import (
    REMINDER_INTERVAL_S,
    Reminder,
    add_fault_note,
    log_event,
    set_log_identity,
)
from offbeat.core.system import wait_until_readable
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.backend import (
    ComputeBackend,
    ComputeEvent,
    JobFailed,
    ProcessLost,
    ProcessReady,
)
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.shipment import report_warning
from offbeat.runtime.compute.watchdog import (
    CHECK_INTERVAL_S,
    MIN_REPORT_S,
    Watchdog,
    describe_failure,
)
from offbeat.runtime.engines.zmq.launcher import ProcessLauncher
from offbeat.runtime.engines.zmq.local_objects import (
    choose_devices,
    dump_for_processes,
    may_need_slow_imports,
    workers_need_objects,
)
from offbeat.runtime.engines.zmq.local_workers import LocalWorkers
from offbeat.runtime.engines.zmq.peer_config import check_portable
from offbeat.runtime.experiment.code_files import describe_worker_code
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol.channel import FEED_S
from offbeat.runtime.network.protocol.messages import make_work_kinds
from offbeat.runtime.network.protocol.server import MAX_LISTED_WORKERS, SERVER, ServerProtocol
from offbeat.runtime.network.routes.resolve import make_incoming_route
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.network.transport.limiter import count_inflight_bytes
from offbeat.runtime.network.transport.listener import Listener
from offbeat.runtime.run import model_files
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.stored_loop_model import make_loop_model
from offbeat.workers.tasks.external import ELSEWHERE, External
from offbeat.workers.tasks.torch import device as devices

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Zmq
    from offbeat.runtime.experiment.experiment import Experiment

log = getLogger("offbeat.net")
MAX_TICK_DELAY = 2  # ticks by which timers may be late while the socket is being drained
WAIT_S = 0.5  # a wait for the first training loop is interrupted this often, to handle signals
MODEL_REQUEST = -1  # serial of the job that asks for the initial model; not a job of the run
START_S = 60.0  # for local workers to join
GOODBYE_S = 1.0  # for members to acknowledge that the server stops
FAREWELL_S = 60.0  # or that the run is over, which a busy worker does after its job


def _has_forecasts(experiment: "Experiment") -> bool:
    """Return whether the workers are training loops that the method lets run ahead."""
    hook = getattr(type(experiment.algorithm), "forecast_model", Algorithm.forecast_model)
    is_overridden = hook is not Algorithm.forecast_model
    return is_overridden and experiment.own_loops and experiment.clock == "real"


def format_join_command(endpoint: str, code: Iterable[str], own_loops: bool, has_keys: bool) -> str:
    """Return the command that starts a worker. Words in capitals are for the user to fill in.

    Args:
        endpoint: Where the server listens. A wildcard is replaced by this machine's name.
        code: The Python files of which a worker needs copies.
        own_loops: Whether the workers are the user's training scripts.
        has_keys: Whether the server admits only workers with a key.
    """
    host = platform.node() or "HOST"
    address = quote(re.sub(r"^tcp://(0\.0\.0\.0|\[::\]):", f"tcp://{host}:", endpoint))
    if own_loops:
        command = f"offbeat launch {address} --script SCRIPT.py"
    else:
        flags = "".join(f" --task {quote(Path(path).name)}" for path in code)
        command = f"offbeat join {address}{flags}"
    return f"{command} --keys FOLDER --name NAME" if has_keys else command


class ZmqBackend(ComputeBackend):
    """Computes jobs on workers that connect over ZeroMQ, from this machine or others.

    Args:
        experiment: The run's settings.
        options: The engine's options.
        folder: The run directory, if there is one.

    Raises:
        ConfigError: Workers cannot get the task, or the address is unavailable or needs keys.
        Fenced: Another server is using the folder.
        Refused: Authentication is not being enforced.
    """

    def __init__(self, experiment: "Experiment", options: "Zmq", folder: Path | None) -> None:
        liveness = Liveness(options.suspect_after_s)
        key_folder = Path(options.keys).expanduser() if options.keys else None
        self._route = make_incoming_route(options.bind, key_folder, keys.SERVER)
        self._objects = b""
        self._task = experiment.task
        self._task_device = devices.get_task_device(experiment.task)
        self._devices = choose_devices(self._task, options.device) if options.processes != 0 else []
        if options.device is not None and options.processes == 0:
            log.warning(
                f'engine = "zmq": device="{options.device}" is for workers that the server starts, '
                "and it starts none. Pass --device to offbeat "
                + ("launch." if experiment.own_loops else "join.")
            )
        if options.server_device is not None:
            devices.check(self._task, options.server_device, here=True)
        if experiment.own_loops or not options.starts_all(experiment.fleet.workers):
            check_portable(experiment, "workers")
        if not experiment.own_loops and options.processes != 0:
            parts = experiment.task, experiment.work
            self._objects = dump_for_processes(parts, experiment, workers_need_objects(experiment))
        table = experiment.worker_table()
        if not experiment.own_loops:
            table |= describe_worker_code(table, experiment.task)
        x = experiment.task.initial(experiment.seed)
        kinds = make_work_kinds(experiment.task, x, experiment.work, experiment.moments_stay)
        self._local: LocalWorkers | None = None
        self.notes = self._notes = list[str]()
        self._watchdog = Watchdog(
            self._describe_worker, self._notes, options.job_timeout_s, 2 * liveness.down_after_s
        )
        self._names: dict[int, str] = {}  # of each worker's current or last process
        self._absent: dict[int, Reminder] = {}  # the workers that have lost their process
        self._frozen: set[int] = set()  # those whose process is local, and has not exited
        self._restarted: set[str] = set()  # local processes that are new, and have not joined
        self._waits_for_all = not experiment.real or experiment.fleet.on_outage == "pause"
        self._done = False
        self._stop_reason = "the server is stopping"
        self._claim = RunLock(folder)
        set_log_identity(run=self._claim.run, node=SERVER, incarnation=self._claim.incarnation)
        self._listener = Listener(
            liveness, count_inflight_bytes(kinds), experiment.fleet.workers, key_folder, keys.SERVER
        )
        try:
            self._protocol = ServerProtocol(
                self._claim.run,
                tomli_w.dumps(table),
                kinds,
                experiment.fleet.workers,
                self._claim.incarnation,
                liveness,
                version("offbeat"),
                sockets.PIECE_S,
            )
            self.sends_forecasts = self._protocol.sends_forecasts = _has_forecasts(experiment)
            self._protocol.unsent = self._listener.limiter.unsent
            self._protocol.stall_s = liveness.stall_s
            self._listener.listen(self._protocol, self._route.endpoint, sockets.FAILED)
            self.endpoint = self._route.open(
                self._listener.endpoint, self._claim, options.suspect_after_s
            )
            self._join_command = format_join_command(
                self.endpoint, table.get("code", ()), experiment.own_loops, key_folder is not None
            )
            # Cached: it costs as much as a message.
            self._descriptor = self._listener.router.fileno()
            # The authenticator's self-test causes one refused handshake, which is not reported.
            self._self_test_refusals = int(self._listener.authenticator is not None)
            now_s = time.monotonic()
            self._next_tick_s = self._next_check_s = self._next_watch_s = now_s
            self._alone_s = now_s  # since when there has been no member
            self._reminder = Reminder()
            self._max_idle_s = options.most_idle_s
            text = f"server {self._claim.incarnation} listens at {self.endpoint}"
            log_event("listens", text, endpoint=self.endpoint)
            self._start_workers(experiment, options, folder)
            self._move_task(options.server_device or self._task_device)
        except BaseException:
            self.close()
            raise

    def _move_task(self, device: str) -> None:
        """Move the server's own task, which it only evaluates."""
        if devices.is_torch_task(self._task) and device != devices.get_task_device(self._task):
            self._task.to(device)  # type: ignore[attr-defined]

    def _start_workers(self, experiment: "Experiment", options: "Zmq", folder: Path | None) -> None:
        """Start the local workers, and wait until they or a training loop have joined."""
        slots = experiment.fleet.workers
        loops = experiment.own_loops
        count = options.processes
        if count and loops:
            raise ConfigError(f"processes = {count}: {ELSEWHERE}")
        if count is None:
            count = 0 if loops else slots
        if count:
            address = keys.make_local_address(self.endpoint)
            arguments = "worker", address, str(count), options.keys, *self._devices
            launcher = ProcessLauncher(
                *arguments,
                objects=self._objects,
                preload=may_need_slow_imports(experiment),
                on_warning=partial(report_warning, self._notes),
            )
            needs_all = self._waits_for_all and count == slots
            self._local = LocalWorkers(launcher, count, needs_all, self._notes)
            self._objects = b""  # the supervisor keeps them for restarts
            self._wait_for_workers(min(count, slots))
        if loops:
            self._await_loop_model(experiment, folder)

    def _wait_for_workers(self, count: int) -> None:
        """Wait until ``count`` workers have joined, or for START_S."""
        deadline_s = time.monotonic() + START_S
        with self._before_run() as joined:
            while len(joined) < count and time.monotonic() < deadline_s:
                for event in self.collect(sockets.LINGER_MS / 1000):
                    if isinstance(event, ProcessReady):
                        joined.add(event.worker)
                    elif isinstance(event, ProcessLost):
                        joined.discard(event.worker)

    @contextmanager
    def _before_run(self) -> Iterator[set[int]]:
        """Yield a set for the workers that join; the run later sees only the others as absent."""
        absent = [event for event in self._protocol.events if isinstance(event, ProcessLost)]
        self._protocol.events = []
        joined: set[int] = set()
        yield joined
        self._protocol.events[:0] = [event for event in absent if event.worker not in joined]

    def _await_loop_model(self, experiment: "Experiment", folder: Path | None) -> None:
        """Wait until the training loops' model is known: its shapes, constants and start."""
        protocol = self._protocol
        task = experiment.task
        self.loop_model = make_loop_model(folder)
        protocol.dim = len(task.initial(experiment.seed))
        if isinstance(task, External) and task.shapes:
            protocol.shapes = shapes.encode_shapes(task.shapes)
        constants = None
        if folder is not None and model_files.can_resume(folder):
            protocol.shapes = shapes.encode_shapes(model_files.read_layout(folder))
            protocol.frozen, protocol.changing = model_files.read_frozen(folder)
        else:
            constants = self._ask_for_model(experiment)
        layout = shapes.decode_shapes(protocol.shapes)
        if isinstance(task, External):
            task.arrange(layout)
        self.loop_model.start(layout, constants)

    def _ask_for_model(self, experiment: "Experiment") -> bytes | None:
        """Give the first loop a job of zero steps, and return the constants that it sends.

        Its result also has the loop's parameters, which the run starts from unless the task has
        its own.
        """
        task = experiment.task
        x = task.initial(experiment.seed)
        asked: int | None = None
        result: Job | None = None
        with self._before_run() as joined:
            while result is None:
                for event in self.collect(WAIT_S):
                    if isinstance(event, ProcessReady):
                        joined.add(event.worker)
                    elif isinstance(event, ProcessLost):
                        joined.discard(event.worker)
                        if asked == event.worker:
                            asked = None
                    elif isinstance(event, Job) and result is None:
                        if not isinstance(task, External) or task.start is not None:
                            result = event
                        elif is_finite(event.payload):
                            task.begin(x - event.payload)
                            result = event
                        else:
                            log.warning(
                                "the model of worker %s is not finite; waiting for another loop",
                                asked,
                            )
                if result is None and asked is None and joined:
                    asked = min(joined)
                    self.submit(Job(MODEL_REQUEST, asked, 0, x).set_input(asked, 0, 0))
        return result.constants

    # -- ComputeBackend ------------------------------------------------------------------------

    def submit(self, job: Job) -> None:
        self._protocol.submit(job, time.monotonic())
        self._send()

    def cancel(self, job: Job) -> None:
        self._protocol.cancel(job, time.monotonic())
        self._send()

    def send_forecast(self, job: Job, forecast: Forecast) -> int | None:
        nbytes = self._protocol.send_forecast(job, forecast, time.monotonic())
        self._send()
        return nbytes

    def count_download_bytes(self, job: Job) -> int | None:
        return self._protocol.count_download_bytes(job)

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        protocol = self._protocol
        descriptor = [self._descriptor]
        end_s = time.monotonic() + timeout_s
        while True:
            # Return each result at once, so that its worker gets a job while others are read.
            empty = self._listener.drain(self._send, until=protocol.events)
            # Retransmit only after reading all acknowledgements, but do not let a stream of
            # messages delay the timers for long.
            now_s = time.monotonic()
            allowed_delay_s = 0 if empty else MAX_TICK_DELAY * protocol.liveness.tick_s
            if now_s >= self._next_tick_s + allowed_delay_s:
                self._tick(now_s)
            if now_s >= self._next_watch_s:
                self._watch_processes(now_s)
            if protocol.events:
                self._send()
                events = self._take_events()
                for event in events:
                    if type(event) is not Job:
                        self._on_event(event)
                    elif self.loop_model is not None:
                        self.loop_model.update(event.worker, event.buffers)
                return events
            if now_s >= end_s:
                self._send()
                return []
            if protocol.outbox:
                # ZMQ_FD is edge-triggered and sending may consume the edge, so drain again.
                self._send()
            elif (left_s := min(end_s, self._next_tick_s) - time.monotonic()) > 0:
                wait_until_readable(descriptor, min(left_s, FEED_S) if protocol.held else left_s)
                if protocol.held:
                    self._send()

    def _take_events(self) -> list[ComputeEvent]:
        """Return the pending events, but hold back a departure until earlier results have counted.

        Nothing else may be held back: a rejoined worker would be sent a job without its state.
        """
        protocol = self._protocol
        events = list(takewhile(lambda event: type(event) is Job, protocol.events))
        if not events or any(
            type(event) is not ProcessLost for event in protocol.events[len(events) :]
        ):
            events = protocol.events
        protocol.events = protocol.events[len(events) :]
        return events

    def status(self) -> dict[str, Any]:
        return self._protocol.status(time.monotonic())

    def saving(self) -> None:
        """Check the run's lock: a server that was suspended may have been replaced."""
        self._claim.check()

    def ended(self, reason: str) -> None:
        self._done = reason != "interrupted"

    def diverged(self, why: str) -> None:
        self._protocol.diverged(why, time.monotonic())
        self._stop_reason = f"the run has diverged: {why}"

    def close(self) -> None:
        if self._listener.context.closed:
            return
        if hasattr(self, "_protocol"):
            self._announce_end()
        if self._local is not None:
            self._local.close()
        self._listener.close(sockets.LINGER_MS)
        self._route.close()
        self._claim.close()
        self._move_task(self._task_device)  # it may be the caller's

    def _announce_end(self) -> None:
        """Announce the end, and wait briefly for the acknowledgements."""
        waits = self._done and self._local is None  # local workers are terminated anyway
        protocol = self._protocol
        end_s = time.monotonic() + (FAREWELL_S if waits else GOODBYE_S)
        why = "the run is over" if self._done else self._stop_reason
        protocol.over(why, self._done, time.monotonic())
        while protocol.pending() and time.monotonic() < end_s:
            self._send()
            self._listener.router.poll(20)
            self._listener.drain(self._send)
            protocol.tick(time.monotonic())
        self._send()

    # -- Failures --------------------------------------------------------------------------------

    def _describe_worker(self, worker: int) -> str:
        return f"worker {worker} ({self._names.get(worker)})"

    def _on_event(self, event: ComputeEvent) -> None:
        """Follow the workers' processes, and replace one in which a job has failed twice."""
        if isinstance(event, JobFailed):
            if self._watchdog.count_failure(event.job.worker, event.job.serial):
                self._replace(event.job.worker, describe_failure(event.why))
        elif isinstance(event, ProcessReady):
            if (member := self._protocol.get_member(event.worker)) is not None:
                self._names[event.worker] = member.node
                self._restarted.discard(member.node)
            self._absent.pop(event.worker, None)
            self._frozen.discard(event.worker)
        elif isinstance(event, ProcessLost) and event.worker in self._names:
            name = self._describe_worker(event.worker)
            if f"{name} is replaced: {event.why}" not in self._notes[-1:]:
                add_fault_note(self._notes, f"{name} disconnected: {event.why}")
            self._watchdog.forget(event.worker)
            self._absent[event.worker] = Reminder(MIN_REPORT_S)
            if self._names[event.worker] not in self._restarted and self._is_local(event.worker):
                self._frozen.add(event.worker)

    def _is_local(self, worker: int) -> bool:
        return self._local is not None and self._names.get(worker) in self._local.names

    def _watch_processes(self, now_s: float) -> None:
        """Restart local processes that have exited, and report or replace those that are stuck."""
        self._next_watch_s = now_s + CHECK_INTERVAL_S
        for ended in [] if self._local is None else self._local.restart_exited():
            self._on_restarted(ended.name, ended.describe())
        members = self._protocol.members
        busy = {m.slot: (m.incarnation, m.results) for m in members.values() if m.jobs}
        silent = {worker: True for worker in self._frozen if self._names[worker] not in members}
        for worker, why in self._watchdog.check(busy, silent).items():
            self._replace(worker, why)
        for worker, reminder in self._absent.items():
            if self._waits_for_all and members and worker not in silent and reminder.due(now_s):
                text = f"waiting for {self._describe_worker(worker)}, or another in its place"
                log_event("waiting", text, WARNING, here=sorted(members)[:MAX_LISTED_WORKERS])

    def _on_restarted(self, name: str, why: str) -> None:
        """Forget the old process of a local worker, whose new one is starting."""
        for worker in [worker for worker in self._frozen if self._names[worker] == name]:
            self._frozen.remove(worker)
            self._absent[worker] = Reminder(MIN_REPORT_S)
        self._restarted.add(name)
        self._protocol.remove(name, why)

    def _replace(self, worker: int, why: str) -> None:
        """Have a worker's process replaced: by the supervisor if it is local, or else by itself."""
        member = self._protocol.get_member(worker)
        if member is None and worker not in self._frozen:
            return
        self._watchdog.report_replacement(worker, why, member is None or member.results > 0)
        if self._local is not None and self._is_local(worker):
            self._local.replace(self._names[worker])
            self._on_restarted(self._names[worker], why)
        elif member is not None:
            self._protocol.replace(member, why)
            self._send()

    # -- Bytes -----------------------------------------------------------------------------------

    def _send(self) -> None:
        protocol = self._protocol
        while protocol.outbox or (protocol.held and protocol.feed(time.monotonic())):
            posts = protocol.outbox
            protocol.outbox = []
            for post in posts:
                if why := self._listener.route(*post):
                    protocol.counts[why] += 1  # the channel retransmits it

    # -- Time ------------------------------------------------------------------------------------

    def _tick(self, now_s: float) -> None:
        protocol = self._protocol
        protocol.tick(now_s)
        self._next_tick_s = now_s + protocol.liveness.tick_s
        self._listener.tell()
        protocol.cuts.clear()
        if now_s < self._next_check_s:
            return
        self._next_check_s = now_s + protocol.liveness.heartbeat_s
        self._count_refused()
        self._claim.check(surely=False)
        self._route.check()
        if self._listener.authenticator is not None:
            for node in self._listener.authenticator.revoked():
                log_event("key_revoked", f"the key of {node} is no longer authorised", member=node)
                protocol.revoke(node)
        self._check_idle(now_s)

    def _count_refused(self) -> None:
        """Count the handshakes that failed."""
        count = sum(
            bool(event & sockets.FAILED) for _, event, _ in self._listener.limiter.read_events()
        )
        own = min(count, self._self_test_refusals)
        self._self_test_refusals -= own
        count -= own
        if count:
            self._protocol.counts["handshakes_refused"] += count
            text = f"{count} handshakes were refused"
            self._listener.seldom.tell("key_refused", text, count=count)

    def _check_idle(self, now_s: float) -> None:
        """While no worker is connected, log reminders and enforce the idle limit."""
        if self._protocol.members:
            self._alone_s = now_s
            self._reminder = Reminder()
            return
        if self._max_idle_s is not None and now_s - self._alone_s > self._max_idle_s:
            raise ComputeError(
                f"no worker has been connected for {self._max_idle_s:.0f} s. Start some with "
                f"{self._join_command}, and resume the run."
            )
        are_starting = self._local is not None and now_s - self._alone_s < REMINDER_INTERVAL_S
        if not are_starting and self._reminder.due(now_s):
            text = f"waiting for workers; start some with: {self._join_command}"
            log_event("waiting", text, WARNING, here=[])
