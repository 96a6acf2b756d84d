"""Connects a training loop to a gossip run as one node, whose peer runs on a background thread."""

import math
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.limits import parse_json
from offbeat.core.tensors import is_finite
from offbeat.runtime.compute.flat import JobExchange, adopt_loop_model
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import JobSource, log
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.training import list_loop_warnings
from offbeat.runtime.gossip.live.make import make_loop_job
from offbeat.runtime.messaging.effects import Compute
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.run.stored_loop_model import make_loop_model
from offbeat.workers.tasks.external import External


class LoopSource(JobSource):
    """The job source of a training loop that is a gossip node.

    Args:
        experiment: The settings that all peers share.
        peers: The names and addresses of all nodes.
        me: This node's index among them.
        folder: Its run directory.
        exchange: The loop's parameters.
        **options: Further arguments of ``PeerProcess``.

    Raises:
        ConfigError: The run's work is not "own-loop", or its model differs from the loop's.
    """

    accepts_tensors = True

    def __init__(
        self,
        experiment: Experiment,
        peers: Sequence[PeerAddress],
        me: int,
        folder: Path,
        exchange: JobExchange,
        **options: Any,
    ) -> None:
        super().__init__(self._forward_result)
        self.name = peers[me].name
        if not experiment.own_loops:
            raise ConfigError(
                'a training loop needs a run with work = "own-loop(steps=50)", not '
                f'work = "{experiment.work.spec}"'
            )
        adopt_loop_model(
            experiment, exchange.named_shapes, exchange.values(), exchange.local.digests
        )
        for text in list_loop_warnings(experiment.algorithm):
            log.warning("%s", text)
        self._finished_message = _describe_finished(experiment, folder)
        self._peer = PeerProcess(
            experiment, peers, me, folder, elsewhere=self._offer_job, **options
        )
        self._thread = threading.Thread(target=self._run_thread, name="peer", daemon=True)
        self._model = self._peer.policy.loop_model = make_loop_model(folder)
        try:
            self._model.start(exchange.named_shapes, exchange.encode_constants())
        except BaseException:
            self._peer.close()
            raise

    def start(self) -> None:
        if self._finished_message:
            log.warning("%s", self._finished_message)
            self.end()
        else:
            self._thread.start()

    def _offer_job(self, i: int, request: Compute) -> None:
        """Called on the node's thread with a job for the loop."""
        task = self._peer.experiment.task
        if isinstance(task, External):
            task.start = None  # frees it: the node has started, and nothing else uses this task
        self.put(make_loop_job(i, request, self._peer.experiment.work.steps))

    def _forward_result(self, job: Job) -> None:
        """Pass a finished job to the node."""
        assert self._peer.node_loop is not None
        losses = [] if job.loss is None else [job.loss]
        if is_finite(job.payload):
            self._model.update(self._peer.me, job.buffers)
        self._peer.node_loop.computed(self._peer.me, job.serial, losses, job.payload)

    def _run_thread(self) -> None:
        """Run the peer until the run is over."""
        failure = None
        try:
            self._peer.serve()
        except BaseException as error:  # raised later, in the loop
            failure = error
        try:
            self._peer.close()
        finally:
            self.end(failure)

    def _describe_wait(self, began_s: float, now_s: float) -> tuple[str, float]:
        neighbours = self._peer.protocol.neighbours.values()
        heard_s = max((n.heard_s for n in neighbours), default=math.inf)
        silent = now_s - heard_s > self._peer.liveness.down_after_s
        return f"the neighbours of {self.name}", now_s - max(began_s, heard_s) if silent else 0.0

    def abandon(self, error: BaseException) -> None:
        """Make the peer leave, and raise ``error`` in the loop."""
        super().abandon(error)
        self._peer.leaving = True

    def leave(self, why: str) -> None:
        """Leave the run, saving a checkpoint that the node resumes from if it returns."""
        self._peer.leaving = True
        if self._thread.is_alive():
            self._thread.join()
        self._peer.close()


def _describe_finished(experiment: Experiment, folder: Path) -> str:
    """Return a message if this node has already finished the run in ``folder``, else ""."""
    try:
        summary = parse_json((folder / "summary.json").read_bytes(), folder)
    except OSError:
        return ""
    if summary["reason"] != "steps" or summary["round"] < (experiment.stop.steps or math.inf):
        return ""
    return f"the run in {folder} is over: its {summary['round']} rounds are done"
