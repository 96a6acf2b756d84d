"""A training loop as one node of a gossip run: its peer is in a thread of its own."""

import json
import math
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.tensors import finite
from offbeat.runtime.compute.flat import FlatParameters, adopt_loop_model
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import JobSource, log
from offbeat.runtime.engines.zmq.alike import PeerAddress
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.node.effects import Compute
from offbeat.runtime.gossip.node.make import make_loop_job
from offbeat.runtime.run.loop_model import LoopModel


class LoopSource(JobSource):
    """The source of a loop that is a node.

    Args:
        experiment: what all run, with the engine that peers have.
        seats, me, folder, options: see ``PeerProcess``.
        flat: the loop's parameters.

    Raises:
        ConfigError: the run is not one of loops, or the model is another than the run's.
        and what ``PeerProcess`` raises.
    """

    def __init__(
        self,
        experiment: Experiment,
        seats: Sequence[PeerAddress],
        me: int,
        folder: Path,
        flat: FlatParameters,
        **options: Any,
    ) -> None:
        super().__init__(self._take)
        self.name = seats[me].name
        if not experiment.own_loops:
            raise ConfigError(
                'for a training loop of your own the run needs work = "own-loop(steps=50)", not '
                f'work = "{experiment.work.spec}"'
            )
        adopt_loop_model(experiment, flat.shapes, flat.values(), flat.local.digests)
        self._over = _finished(experiment, folder)
        self._peer = PeerProcess(experiment, seats, me, folder, elsewhere=self._give, **options)
        self._thread = threading.Thread(target=self._attend, name="peer", daemon=True)
        self._model = self._peer.policy.loop_model = LoopModel(folder)
        try:
            self._model.start(flat.shapes, flat.encode_constants())
        except BaseException:
            self._peer.close()
            raise

    def start(self) -> None:
        if self._over:
            log.warning("%s", self._over)
            self.end()
        else:
            self._thread.start()

    def _give(self, i: int, wanted: Compute) -> None:
        """From the node's thread: a job for the loop."""
        self.put(make_loop_job(i, wanted, self._peer.experiment.work.steps))

    def _take(self, job: Job) -> None:
        """The job at hand has its result."""
        assert self._peer.hosted is not None
        losses = [] if job.loss is None else [job.loss]
        if finite(job.payload):
            self._model.update(self._peer.me, job.buffers)
        self._peer.hosted.computed(self._peer.me, job.serial, losses, job.payload)

    def _attend(self) -> None:
        """Take part until the run is over, in a thread that is not the process's first."""
        failure = None
        try:
            self._peer.attend()
        except BaseException as error:  # it is the loop's to hear of
            failure = error
        try:
            self._peer.close()
        finally:
            self.end(failure)

    def _describe_wait(self, began_s: float, now_s: float) -> tuple[str, float]:
        neighbours = self._peer.mesh.neighbours.values()
        heard_s = max((n.heard_s for n in neighbours), default=math.inf)
        silent = now_s - heard_s > self._peer.liveness.down_after_s
        return f"the neighbours of {self.name}", now_s - max(began_s, heard_s) if silent else 0.0

    def abandon(self, error: BaseException) -> None:
        """See ``Source``: it leaves as it does when its loop ends."""
        super().abandon(error)
        self._peer.leaving = True

    def leave(self, why: str) -> None:
        """See ``Source``: with a checkpoint, from which the node goes on when it is back."""
        self._peer.leaving = True  # after the event at hand
        if self._thread.is_alive():
            self._thread.join()
        self._peer.close()


def _finished(experiment: Experiment, folder: Path) -> str:
    """What a node is told that was in the run to its end; "" for others."""
    try:
        summary = json.loads((folder / "summary.json").read_text())
    except OSError:
        return ""
    if summary["reason"] != "steps" or summary["round"] < (experiment.stop.steps or math.inf):
        return ""
    return f"the run in {folder} is over: its {summary['round']} rounds are done"
