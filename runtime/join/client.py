"""The connection of a training loop: a thread of its own speaks to the server."""

import os
import threading
import time
import tomllib
from collections.abc import Callable
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.absmax import Absmax
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.logs import FIRST_S, REMIND_S, log
from offbeat.core.model_state import Digests
from offbeat.core.tensors import finite
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import POLL_S
from offbeat.runtime.engines.zmq.protocol.messages import LOOP_KINDS, Welcome, kinds, manifest
from offbeat.runtime.engines.zmq.transport import sockets
from offbeat.runtime.engines.zmq.worker import FAREWELL_S, Worker


class Courier(Worker):
    """Fetches jobs and takes results away while the loop goes on.

    Args:
        endpoint, name, folder: see ``Worker``.
        x: a model like the loop's, ``[d]``.
        shapes: of its parameters; see ``runtime.base.shapes``.
        memory: makes buffers in which models are received.
        forgets: see ``WorkerProtocol.ready``.
        compressor: of the differences that local steps make.
        frozen: Checksums of the model's frozen parameters.
    """

    def __init__(
        self,
        endpoint: str,
        name: str,
        folder: Path | None,
        x: NDArray,
        shapes: str,
        memory: Callable[[int], NDArray[np.uint8]],
        forgets: bool = False,
        compressor: Absmax | None = None,
        frozen: Digests | None = None,
    ) -> None:
        super().__init__(endpoint, name, folder)
        self.spoke.memory, self._compressor = memory, compressor
        self._kinds, self._shapes, self._forgets = kinds(x, {}) | LOOP_KINDS, shapes, forgets
        self._frozen, self._slot = frozen, 0
        self._changed = threading.Condition()  # guards the spoke
        self._failure: BaseException | None = None
        self._why = ""  # it leaves
        self._heard_s = time.monotonic()  # when there last was a server
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)  # has the thread look up
        self._thread = threading.Thread(target=self._attend, name="courier", daemon=True)

    # -- For the loop ----------------------------------------------------------------------------

    def start(self) -> None:
        """Say hello."""
        self._pulse.start()
        self._thread.start()

    @property
    def over(self) -> bool:
        """Whether the run is; what went wrong with the connection is raised here."""
        if self._failure is not None:
            raise self._failure
        return self.spoke.state == "over"

    def next_job(self, patience_s: float | None) -> Job | None:
        """The next job, waiting for it; None: the run is over.

        Raises:
            ComputeError: there was no server for ``patience_s``.
        """
        began_s = time.monotonic()
        remind_s = began_s + FIRST_S
        with self._changed:
            while not self.over:
                if (job := self.spoke.take()) is not None:
                    job.worker = self._slot
                    return job
                now_s = time.monotonic()
                alone_s = now_s - self._heard_s if self._alone else 0.0
                if patience_s is not None and alone_s > patience_s:
                    raise ComputeError(
                        f"no server at {self.endpoint} for {alone_s:.0f} s{self._lack()}; begin "
                        "it with offbeat serve EXPERIMENT.toml, or give join a longer patience_s"
                    )
                if now_s >= remind_s and (alone_s or now_s >= began_s + REMIND_S):
                    remind_s = now_s + REMIND_S
                    awaited = "the server" if alone_s else "a job of the server"
                    ended = "; after the end of its run there is none" if alone_s else ""
                    log.warning(
                        "waiting for %s at %s%s%s", awaited, self.endpoint, self._lack(), ended
                    )
                self._changed.wait(POLL_S)
        return None

    def is_superseded(self, job: Job) -> bool:
        """See ``Source``: a server that was gone is back, and has no use for this job."""
        return bool(self.spoke.jobs) and not self.spoke.wants(job)

    @property
    def delivered(self) -> bool:
        """Whether the server has all that was answered."""
        with self._changed:
            return not self.spoke.pending

    def send_result(self, job: Job) -> None:
        """Have ``job`` taken to the server; its result is not to be changed before it is there."""
        # The loop's first model travels as it is, and so does what is not finite.
        if self._compressor is not None and job.steps and finite(job.payload):
            job.payload = self._compressor.compress(job.payload).encode()[0]
        with self._changed:
            self.spoke.answer(job, time.monotonic())
        os.eventfd_write(self._wake, 1)

    def abandon(self, error: BaseException) -> None:
        """See ``Source``; the courier's own thread says farewell."""
        self._failure, self._why, self._leaving = error, str(error), True
        os.eventfd_write(self._wake, 1)

    def leave(self, why: str) -> None:
        """Hand back what is not computed, and end; may be called twice."""
        self._why = self._why or why
        self._leaving = True
        if self._thread.is_alive():
            os.eventfd_write(self._wake, 1)
            self._thread.join()
        if not self._context.closed:
            self.close()
            os.close(self._wake)

    # -- The thread ------------------------------------------------------------------------------

    def _attend(self) -> None:
        why = "it cannot take part"
        try:
            self._serve()
            why = self._why
        except BaseException as error:  # it is the loop's to hear of
            self._failure = error
        with self._changed:
            self._changed.notify_all()
            self.spoke.leave(why, time.monotonic())
        end_s = time.monotonic() + FAREWELL_S
        while self._turn() and self.spoke.pending and time.monotonic() < end_s:
            sockets.wait(
                self._socket, self._wake, min(self.spoke.due_s(), end_s) - time.monotonic()
            )

    def _serve(self) -> None:
        spoke = self.spoke
        while not self._leaving:
            with self._changed:
                now_s = time.monotonic()
                self._listen(now_s)
                self._renew(now_s)
            due_s = self._turn()
            if spoke.fate is not None:
                raise spoke.fate
            if spoke.welcome is not None:
                with self._changed:
                    self._build(spoke.welcome)
                continue
            sockets.wait(self._socket, self._wake, min(due_s - time.monotonic(), POLL_S))

    def _turn(self) -> float:
        """Read and send what there is; answers when there may be more to do."""
        spoke, now_s = self.spoke, time.monotonic()
        with self._changed:
            self._drain(wait=False)
            spoke.tick(now_s)
            self._send()
            while spoke.notices:
                log.warning("%s", spoke.notices.pop(0))
            if not self._alone:
                self._heard_s = now_s
            self._changed.notify_all()
            return spoke.due_s()

    def _build(self, welcome: Welcome) -> None:
        """Compare what the server described to what the loop has."""
        work = tomllib.loads(welcome.experiment)["work"]["name"]
        if work != "own-loop":
            raise ConfigError(
                f'the server at {self.endpoint} hands out jobs of another kind, work = "{work}"; '
                'for a training loop of your own it needs work = "own-loop(steps=50)"'
            )
        if (mine := manifest(self._kinds)) != welcome.manifest:
            raise ConfigError(
                f"the model is another than the server's: {mine} here, {welcome.manifest} there"
            )
        self._forgotten, self._slot = False, welcome.slot
        self.spoke.ready(self._kinds, time.monotonic(), self._shapes, self._forgets, self._frozen)
        log.info("%s is worker %d of %s", self.name, welcome.slot, self.endpoint)
