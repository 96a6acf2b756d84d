"""The compute backend of machines: a ROUTER socket, and the protocol whose bytes it moves.

The socket is drained on its own descriptor, in the run's thread: no other loop, no queue between
threads.  While the run evaluates or saves, messages wait in the socket.
"""

import select
import time
from collections.abc import Sequence
from importlib.metadata import version
from itertools import takewhile
from logging import WARNING, getLogger
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from offbeat.core import shapes
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import REMIND_S, Reminder, identify, tell
from offbeat.core.tensors import finite
from offbeat.runtime.compute.backend import ComputeBackend, ComputeEvent, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.engines.zmq.alike import portable
from offbeat.runtime.engines.zmq.protocol.channel import FEED_S
from offbeat.runtime.engines.zmq.protocol.messages import of_work
from offbeat.runtime.engines.zmq.protocol.server import SERVER, ServerProtocol
from offbeat.runtime.engines.zmq.routes.resolve import inward
from offbeat.runtime.engines.zmq.transport import keys, sockets
from offbeat.runtime.engines.zmq.transport.guard import needs
from offbeat.runtime.engines.zmq.transport.launcher import Nursery
from offbeat.runtime.engines.zmq.transport.listener import Listener
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.run import model_files
from offbeat.runtime.run.lock import Claim
from offbeat.runtime.run.loop_model import LoopModel
from offbeat.workers.tasks.external import ELSEWHERE, External

if TYPE_CHECKING:
    from offbeat.runtime.experiment.engines import Zmq
    from offbeat.runtime.experiment.experiment import Experiment

log = getLogger("offbeat.net")
LATE = 2  # ticks that the clock may wait for the end of what is there to be read
WAIT_S = 0.5  # for the first loop, before signals are looked at
FIRST = -1  # serial of the job that asks for a model, and is none of the run's
START_S = 60.0  # for the workers of this machine to be there
GOODBYE_S = 1.0  # for members to hear that the server stops,
FAREWELL_S = 60.0  # or that the run is over: one that computes, and lives, hears it afterwards


class ZmqBackend(ComputeBackend):
    """Workers on this and other machines, over ZeroMQ.

    Args:
        experiment: what they compute.
        options: see ``engines.zmq``.
        folder: of the run.

    Raises:
        ConfigError: the task cannot be sent as text; the address cannot be had, or not without
            keys.
        Fenced: another server runs this folder.
        Refused: keys are not checked.
    """

    def __init__(self, experiment: "Experiment", options: "Zmq", folder: Path | None) -> None:
        liveness = Liveness(options.suspect_after_s)
        folder_of_keys = Path(options.keys).expanduser() if options.keys else None
        self._way = inward(options.bind, folder_of_keys, keys.SERVER)
        portable(experiment, "workers")
        x = experiment.task.initial(experiment.seed)
        spoken = of_work(experiment.task, x, experiment.work, experiment.moments_stay)
        self._nursery: Nursery | None = None
        self._done, self._stop_reason = False, "the server stops"
        self._claim = Claim(folder)
        identify(run=self._claim.run, node=SERVER, incarnation=self._claim.incarnation)
        self._ears = Listener(
            liveness, needs(spoken), experiment.fleet.workers, folder_of_keys, keys.SERVER
        )
        try:
            self._hub = ServerProtocol(
                self._claim.run,
                experiment.toml(),
                spoken,
                experiment.fleet.workers,
                self._claim.incarnation,
                liveness,
                version("offbeat"),
                sockets.PIECE_S,
            )
            self._hub.unsent = self._ears.guard.unsent
            self._ears.listen(self._hub, self._way.endpoint, sockets.FAILED)
            here = self._ears.endpoint
            self.endpoint = self._way.open(here, self._claim, options.suspect_after_s)
            # To ask for it takes as long as a message.
            self._descriptor = self._ears.router.fileno()
            self._own_knocks = int(self._ears.gate is not None)  # of handshakes that were refused
            now_s = time.monotonic()
            self._tick_s = self._look_s = now_s
            self._alone_s, self._reminder = now_s, Reminder()  # since when nobody is here
            self._most_idle_s = options.most_idle_s
            text = f"server {self._claim.incarnation} listens at {self.endpoint}"
            tell("listens", text, endpoint=self.endpoint)
            self._meet_all(experiment, options, folder)
        except BaseException:
            self.close()
            raise

    def _meet_all(self, experiment: "Experiment", options: "Zmq", folder: Path | None) -> None:
        """Begin workers of this machine, and let the run begin when they, or a loop, are there."""
        slots = experiment.fleet.workers
        loops = experiment.own_loops
        count = options.processes
        if count and loops:
            raise ConfigError(f"processes = {count}: {ELSEWHERE}")
        if count is None:
            count = 0 if loops else slots
        if count:
            words = (keys.knock(self.endpoint), str(count), options.keys)
            self._nursery = Nursery("worker", *words)
            self._await_all(min(count, slots))
        if loops:
            self._meet(experiment, folder)

    def _await_all(self, count: int) -> None:
        """Let the run begin when the workers of this machine are there."""
        hub, end_s, here = self._hub, time.monotonic() + START_S, set[int]()
        absent, hub.events = hub.events, []
        while len(here) < count and time.monotonic() < end_s:
            for event in self.collect(sockets.LINGER_MS / 1000):
                (here.add if isinstance(event, ProcessReady) else here.discard)(event.worker)  # type: ignore[union-attr]
        hub.events[:0] = [event for event in absent if event.worker not in here]  # type: ignore[union-attr]

    def _meet(self, experiment: "Experiment", folder: Path | None) -> None:
        """Wait until the loops' model is known: its shapes, its constants and where it begins."""
        hub, task = self._hub, experiment.task
        self.loop_model = LoopModel(folder)
        hub.dim = len(task.initial(experiment.seed))
        if isinstance(task, External) and task.shapes:
            hub.shapes = shapes.write(task.shapes)
        constants = None
        if folder is not None and model_files.can_resume(folder):
            hub.shapes = shapes.write(model_files.read_layout(folder))
            hub.frozen, hub.changing = model_files.read_frozen(folder)
        else:
            constants = self._ask_for_model(experiment)
        layout = shapes.read(hub.shapes)
        if isinstance(task, External):
            task.arrange(layout)
        self.loop_model.start(layout, constants)

    def _ask_for_model(self, experiment: "Experiment") -> bytes | None:
        """Give the first loop a job of no steps, and return the constants that it sends.

        Its result also has the loop's parameters, where the run begins if the task does not say.
        """
        hub, task = self._hub, experiment.task
        x = task.initial(experiment.seed)
        absent, hub.events, here = hub.events, [], set[int]()
        asked: int | None = None
        result: Job | None = None
        while result is None:
            for event in self.collect(WAIT_S):
                if isinstance(event, ProcessReady):
                    here.add(event.worker)
                elif isinstance(event, ProcessLost):
                    here.discard(event.worker)
                    asked = None if asked == event.worker else asked
                elif isinstance(event, Job) and result is None:
                    if not isinstance(task, External) or task.start is not None:
                        result = event
                    elif finite(event.payload):
                        task.begin(x - event.payload)
                        result = event
                    else:
                        log.warning(
                            "the model of worker %s is not finite; waiting for another loop", asked
                        )
            if result is None and asked is None and here:
                asked = min(here)
                self.submit(Job(FIRST, asked, 0, x).addressed(asked, 0, 0))
        hub.events[:0] = [event for event in absent if event.worker not in here]  # type: ignore[union-attr]
        return result.constants

    # -- ComputeBackend ------------------------------------------------------------------------

    def submit(self, job: Job) -> None:
        self._hub.submit(job, time.monotonic())
        self._send()

    def cancel(self, job: Job) -> None:
        self._hub.cancel(job, time.monotonic())
        self._send()

    def collect(self, timeout_s: float) -> Sequence[ComputeEvent]:
        hub, descriptor = self._hub, [self._descriptor]
        end_s = time.monotonic() + timeout_s
        while True:
            # Return each result at once, so that its worker gets a job while others are read.
            empty = self._ears.drain(self._send, until=hub.events)
            # What was not acknowledged is sent again only once all that came has been read; but
            # who never stops talking does not stop the clock.
            if (now_s := time.monotonic()) >= self._tick_s + (
                0 if empty else LATE * hub.liveness.tick_s
            ):
                self._tick(now_s)
            if hub.events:
                self._send()
                events = self._take_events()
                if self.loop_model is not None:
                    for event in events:
                        if isinstance(event, Job):
                            self.loop_model.update(event.worker, event.buffers)
                return events
            if now_s >= end_s:
                self._send()
                return []
            if hub.outbox:
                self._send()  # and look again: while it sends, ZeroMQ may learn of what came
            elif (left_s := min(end_s, self._tick_s) - time.monotonic()) > 0:
                select.select(descriptor, [], [], min(left_s, FEED_S) if hub.held else left_s)
                if hub.held:
                    self._send()

    def _take_events(self) -> list[ComputeEvent]:
        """What has happened; but results count before it is told that who sent one has left.

        Nothing else may wait: who is back would be given a job without what it has to know.
        """
        hub = self._hub
        events = [*takewhile(lambda one: type(one) is Job, hub.events)]
        if not events or any(type(one) is not ProcessLost for one in hub.events[len(events) :]):
            events = hub.events
        hub.events = hub.events[len(events) :]
        return events

    def status(self) -> dict[str, Any]:
        return self._hub.status(time.monotonic())

    def saving(self) -> None:
        """See ``ComputeBackend``: a server that slept may have been replaced unseen."""
        self._claim.check()

    def ended(self, reason: str) -> None:
        self._done = reason != "interrupted"

    def diverged(self, why: str) -> None:
        self._hub.diverged(why, time.monotonic())
        self._stop_reason = f"the run has diverged: {why}"

    def close(self) -> None:
        if self._ears.context.closed:
            return
        if hasattr(self, "_hub"):
            self._part()
        if self._nursery is not None:
            self._nursery.close()
        self._ears.close(sockets.LINGER_MS)
        self._way.close()
        self._claim.close()

    def _part(self) -> None:
        """Tell everybody that it is over, and wait a moment for them to have heard it."""
        waits = self._done and self._nursery is None  # its workers are ended anyway
        hub, end_s = self._hub, time.monotonic() + (FAREWELL_S if waits else GOODBYE_S)
        why = "the run is over" if self._done else self._stop_reason
        hub.over(why, self._done, time.monotonic())
        while hub.pending() and time.monotonic() < end_s:
            self._send()
            self._ears.router.poll(20)
            self._ears.drain(self._send)
            hub.tick(time.monotonic())
        self._send()

    # -- Bytes -----------------------------------------------------------------------------------

    def _send(self) -> None:
        hub = self._hub
        while hub.outbox or (hub.held and hub.feed(time.monotonic())):
            posts, hub.outbox = hub.outbox, []
            for post in posts:
                if why := self._ears.route(*post):
                    hub.counts[why] += 1  # the link sends it again

    # -- Time ------------------------------------------------------------------------------------

    def _tick(self, now_s: float) -> None:
        hub = self._hub
        hub.tick(now_s)
        self._tick_s = now_s + hub.liveness.tick_s
        self._ears.tell()
        hub.cuts.clear()
        if now_s < self._look_s:
            return
        self._look_s = now_s + hub.liveness.heartbeat_s
        self._count_refused()
        self._claim.check(surely=False)
        self._way.check()
        if self._ears.gate is not None:
            for node in self._ears.gate.revoked():
                tell("key_revoked", f"the key of {node} is not listed any more", member=node)
                hub.revoke(node)
        if self._nursery is not None:
            self._nursery.check()
        self._await(now_s)

    def _count_refused(self) -> None:
        """Count the handshakes that failed."""
        count = sum(bool(event & sockets.FAILED) for _, event, _ in self._ears.guard.heard())
        own = min(count, self._own_knocks)
        self._own_knocks -= own
        if count := count - own:
            self._hub.counts["handshakes_refused"] += count
            text = f"{count} handshakes were refused"
            self._ears.seldom.tell("key_refused", text, count=count)

    def _await(self, now_s: float) -> None:
        """Say what is waited for, where nobody is here."""
        if self._hub.members:
            self._alone_s, self._reminder = now_s, Reminder()
            return
        if self._most_idle_s is not None and now_s - self._alone_s > self._most_idle_s:
            raise ComputeError(
                f"no worker has been here for {self._most_idle_s:.0f} s; let some join with "
                f"offbeat join {quote(self.endpoint)}, and go on with the run"
            )
        coming = self._nursery is not None and now_s - self._alone_s < REMIND_S
        if not coming and self._reminder.due(now_s):
            text = f"waiting for workers; let some join with: offbeat join {quote(self.endpoint)}"
            tell("waiting", text, WARNING, here=[])
