"""Connects a training loop to a server, on a background thread.

With a method that overlaps, the server sends a *forecast* while the loop computes a job: the part
of its next model that does not depend on that job. At the end of the job, the loop adds its own
update and continues. The models are the simulator's, up to rounding. When a worker fails or
rejoins, the server may assign another job than the one that the loop has begun. The loop then loads
that job's model, as it does after a restart of the server.
"""

import sys
import threading
import time
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core import system
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import FIRST_REMINDER_S, REMINDER_INTERVAL_S, log
from offbeat.core.model_state import Digests
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import POLL_S
from offbeat.runtime.engines.zmq.replacement import replace_process
from offbeat.runtime.engines.zmq.worker import FAREWELL_S, Worker
from offbeat.runtime.network.protocol.messages import Welcome, kinds, make_loop_kinds, manifest
from offbeat.runtime.network.protocol.worker import MustRestart
from offbeat.runtime.network.transport import sockets

if TYPE_CHECKING:
    from offbeat.algorithms.compression.absmax import Absmax


class BackgroundClient(Worker):
    """A job source that receives jobs and sends results while the loop keeps training.

    Args:
        endpoint: The server's address.
        name: The worker's name, which must be that of its key if there are keys.
        folder: The folder of keys, or None.
        x: An array with the size and dtype of the loop's model.
        shapes: Its parameters, encoded by ``core.shapes``.
        memory: Allocates the buffers that models are received in.
        forgets: Whether to receive a model with every job, which the loop may then overwrite.
        compressor: Quantises the results, or None.
        frozen: Checksums of the model's frozen parameters.
        download_bits: The bits per entry in which changes of the model are received; 0 receives
            whole models.
    """

    accepts_tensors = False

    def __init__(
        self,
        endpoint: str,
        name: str,
        folder: Path | None,
        x: NDArray,
        shapes: str,
        memory: Callable[[int], NDArray[np.uint8]],
        forgets: bool = False,
        compressor: "Absmax | None" = None,
        frozen: Digests | None = None,
        download_bits: int = 0,
    ) -> None:
        super().__init__(endpoint, name, folder)
        self.protocol.memory = memory
        self._compressor = compressor
        self._kinds = kinds(x, {}) | make_loop_kinds(x)
        self._shapes = shapes
        self._forgets = forgets and not download_bits  # changes are added to the last model
        self._download_bits = download_bits
        self._frozen = frozen
        self._slot = 0
        self._changed = threading.Condition()  # guards the protocol
        self._failure: BaseException | None = None
        self._why = ""  # why it leaves
        self._heard_s = time.monotonic()  # when a server was last reachable
        self._wake = system.Wakeup()  # wakes the thread
        self._thread = threading.Thread(target=self._run_thread, name="offbeat-client", daemon=True)

    # -- Called by the training loop -------------------------------------------------------------

    def start(self) -> None:
        """Start the background threads, which join the run."""
        self._heartbeat_thread.start()
        self._thread.start()

    @property
    def over(self) -> bool:
        """Whether the run has ended. Raises the background thread's error if it failed."""
        if self._failure is not None:
            raise self._failure
        return self.protocol.state == "over"

    def next_job(self, timeout_s: float | None) -> Job | None:
        """Wait for the next job and return it, or None once the run has ended.

        Raises:
            ComputeError: There was no server for ``timeout_s``.
        """
        began_s = time.monotonic()
        remind_s = began_s + FIRST_REMINDER_S
        with self._changed:
            while not self.over:
                if (job := self.protocol.take()) is not None:
                    job.worker = self._slot
                    return job
                now_s = time.monotonic()
                alone_s = now_s - self._heard_s if self._has_no_server else 0.0
                if timeout_s is not None and alone_s > timeout_s:
                    raise ComputeError(
                        f"no server at {self.endpoint} for {alone_s:.0f} "
                        f"s{self._explain_absence()}. Start it with offbeat serve EXPERIMENT.toml, "
                        "or pass a longer patience_s to join."
                    )
                if now_s >= remind_s and (alone_s or now_s >= began_s + REMINDER_INTERVAL_S):
                    remind_s = now_s + REMINDER_INTERVAL_S
                    awaited = "the server" if alone_s else "a job from the server"
                    ended = "; it may already have finished its run" if alone_s else ""
                    log.warning(
                        "waiting for %s at %s%s%s",
                        awaited,
                        self.endpoint,
                        self._explain_absence(),
                        ended,
                    )
                self._changed.wait(POLL_S)
        return None

    def is_superseded(self, job: Job) -> bool:
        """Return whether a restarted server has sent a new job, so that ``job`` is useless."""
        return bool(self.protocol.jobs) and not self.protocol.wants(job)

    @property
    def delivered(self) -> bool:
        """Whether the server has acknowledged all results."""
        with self._changed:
            return not self.protocol.pending

    def send_result(self, job: Job) -> None:
        """Send the result of ``job``, whose memory must not change until it is delivered."""
        # The initial model and non-finite results are sent uncompressed.
        if self._compressor is not None and job.steps and is_finite(job.payload):
            job.payload = self._compressor.compress(job.payload).encode()[0]
        with self._changed:
            self.protocol.answer(job, time.monotonic())
        self._wake.set()

    def abandon(self, error: BaseException) -> None:
        """Make the background thread leave the run, and raise ``error`` in the loop."""
        self._failure = error
        self._why = str(error)
        self._leaving = True
        self._wake.set()

    def leave(self, why: str) -> None:
        """Give up unfinished jobs and disconnect. It may be called more than once."""
        try:
            if sys.exception() is None:
                self._wait_for_upload()
        finally:
            self._disconnect(why)

    def _wait_for_upload(self) -> None:
        """Wait for the last result to arrive, if the loop has run ahead of its upload."""
        protocol = self.protocol
        with self._changed:
            while protocol.forecasts.is_expected and protocol.pending:
                if self._leaving or self._has_no_server or not self._thread.is_alive():
                    return
                self._changed.wait(POLL_S)

    def _disconnect(self, why: str) -> None:
        self._why = self._why or why
        self._leaving = True
        if self._thread.is_alive():
            self._wake.set()
            self._thread.join()
        if not self._context.closed:
            self.close()
            self._wake.close()

    # -- The thread ------------------------------------------------------------------------------

    def _run_thread(self) -> None:
        why = "it cannot take part"
        try:
            self._serve()
            why = self._why
        except BaseException as error:  # raised later, in the loop
            self._failure = error
        with self._changed:
            self._changed.notify_all()
            self.protocol.leave(why, time.monotonic())
        end_s = time.monotonic() + FAREWELL_S
        while self._poll() and self.protocol.pending and time.monotonic() < end_s:
            sockets.wait(
                self._socket, self._wake, min(self.protocol.due_s(), end_s) - time.monotonic()
            )

    def _serve(self) -> None:
        protocol = self.protocol
        while not self._leaving:
            with self._changed:
                now_s = time.monotonic()
                self._read_monitor(now_s)
                self._reconnect_if_dropped(now_s)
            due_s = self._poll()
            if isinstance(protocol.error, MustRestart):
                replace_process(protocol.error.why)
            if protocol.error is not None:
                raise protocol.error
            if protocol.welcome is not None:
                with self._changed:
                    self._build(protocol.welcome)
                continue
            sockets.wait(self._socket, self._wake, min(due_s - time.monotonic(), POLL_S))

    def _poll(self) -> float:
        """Receive and send what is available; return when the protocol is next due."""
        protocol = self.protocol
        now_s = time.monotonic()
        with self._changed:
            self._drain(wait=False)
            protocol.tick(now_s)
            self._send()
            while protocol.notices:
                log.warning("%s", protocol.notices.pop(0))
            if not self._has_no_server:
                self._heard_s = now_s
            self._changed.notify_all()
            return protocol.due_s()

    def _build(self, welcome: Welcome) -> None:
        """Check the server's experiment against the loop's model, and report readiness."""
        work = tomllib.loads(welcome.experiment)["work"]["name"]
        if work != "own-loop":
            raise ConfigError(
                f'the server at {self.endpoint} has work = "{work}", but a training loop needs '
                'work = "own-loop(steps=50)"'
            )
        if (mine := manifest(self._kinds)) != welcome.manifest:
            raise ConfigError(
                f"the model differs from the server's: it has {mine}, the server has "
                f"{welcome.manifest}"
            )
        self._forgotten = False
        self._slot = welcome.slot
        self.protocol.request_downloads(self._download_bits, time.monotonic())
        self.protocol.ready(
            self._kinds, time.monotonic(), self._shapes, self._forgets, self._frozen
        )
        log.info("%s is worker %d of %s", self.name, welcome.slot, self.endpoint)
