"""What a peer process does beside taking part: it keeps its records, or does what a driver says."""

import json
import math
import time
from concurrent.futures import Future, ThreadPoolExecutor
from logging import WARNING
from typing import Any

import numpy as np

from offbeat.core import state as trees
from offbeat.core.errors import StorageError
from offbeat.core.logs import Note, tell
from offbeat.runtime.engines.zmq.protocol import messages as say
from offbeat.runtime.engines.zmq.protocol.wire import PIECE_BYTES
from offbeat.runtime.experiment.checks import of_peers, refuse
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.formats.settings import stamp_settings
from offbeat.runtime.gossip.messages import Begin, NodeReport, decode_command
from offbeat.runtime.gossip.node.make import make_node
from offbeat.runtime.gossip.node_loop import NodeLoop
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.evaluations import Evaluations
from offbeat.runtime.run.loop_model import LoopModel
from offbeat.runtime.run.model_files import write_task_files
from offbeat.runtime.run.records import Records
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.scope import use_scope

LEAVE_S = 10.0  # for the node's state, once the process is asked to end
FAREWELL_S = 0.5  # for the last words to be on their way
MOST_WATCHERS = 16  # whose reports are on their way at a time


class Driven:
    """A driver says when the node begins and how far it may go, and takes its reports.

    Args:
        peer: the process, a ``PeerProcess``.
    """

    linger_ms = 0  # how long words that are not sent yet outlive the process
    folder: Any = None  # of the records; None: they are somebody else's
    loop_model: LoopModel | None = None  # set if the node is a user's training loop

    def __init__(self, peer: Any) -> None:
        self.peer, self.experiment = peer, peer.experiment
        self.records = Records(
            self.experiment.fleet,
            self.folder,
            self.experiment.record.trace,
            seed=self.experiment.seed,
        )
        self.limit: float = 0  # rounds that the node may begin
        self._replies: dict[bytes, tuple[int, bytes]] = {}  # watcher -> its last answer
        self._zero_s: float | None = None  # of the monotonic clock, when the run began

    @staticmethod
    def check(experiment: Experiment) -> None:
        """Raise ConfigError where it cannot do with ``experiment``."""

    def now_s(self, state: dict[str, Any] | None) -> float | None:
        """The seconds of the run at which the node begins; None: it must not yet."""
        if self._zero_s is None:
            return None
        return (time.monotonic() - self._zero_s) / self.experiment.pace

    def begin(self, state: dict[str, Any] | None) -> None:
        """The node is about to begin, from a checkpoint's ``state`` or anew."""

    def begun(self) -> None:
        """The node has begun."""

    def look(self, hosted: NodeLoop, now_s: float) -> None:
        """What is not urgent."""

    def _do(self, incarnation: int, commands: list[list[Any]]) -> None:
        """What a driver wants of the process that was started as ``incarnation``."""
        if incarnation != self.peer.mesh.incarnation:
            return
        for command in map(decode_command, commands):
            if isinstance(command, Begin):
                self._zero_s = time.monotonic() - command.now_s * self.experiment.pace
            elif self.peer.hosted is not None:
                self.peer.hosted.execute(command)

    def watched(self, address: bytes, node: str, body: say.Watch) -> None:
        """``node`` wants to drive this peer."""
        peer, last = self.peer, self._replies.get(address)
        if last is None or last[0] != body.question:
            self._do(*json.loads(body.commands))
            if len(self._replies) >= MOST_WATCHERS:
                self._replies.clear()
            last = self._replies[address] = body.question, trees.dumps(trees.dump(self._report()))
        data = np.frombuffer(last[1], np.uint8)
        for at in range(0, len(data), PIECE_BYTES):
            part = data[at : at + PIECE_BYTES]
            piece = say.Told(body.question, at, at + len(part) == len(data))
            peer.parts.append((address, peer.packed("told", piece, {"part": part})))

    def _report(self) -> dict[str, Any]:
        """What happened since the last report."""
        peer = self.peer
        report = NodeReport() if peer.hosted is None else peer.hosted.report(0.0)
        peer.mesh.round = report.rounds.get(peer.me, peer.mesh.round)
        rows = np.array(report.rows, float).reshape(-1, 7)
        return {**vars(report), "rows": rows, "incarnation": peer.mesh.incarnation}

    def reached(self, hosted: NodeLoop, now_s: float) -> str | None:
        """Why the peer ends, if it does."""
        return None

    def end(self, hosted: NodeLoop, reason: str) -> None:
        """The peer ends, as ``Result.reason`` says."""

    def facts(self) -> dict[str, Any]:
        """What ``offbeat status`` is told."""
        return {"loss": None, "bytes": 0, "jobs": 0, "spent_s": [0.0, 0]}

    def close(self) -> None:
        """Let go of everything."""
        self.records.close()


class Keeping(Driven):
    """The peer keeps its own records and checkpoints, and ends by itself."""

    linger_ms = round(1000 * FAREWELL_S)

    def __init__(self, peer: Any) -> None:
        self.folder = peer.folder
        super().__init__(peer)
        self._identity = self.experiment.identity()
        self._revision = REVISION
        self.limit = self.experiment.ends.steps or math.inf
        self._evaluations = Evaluations(self.experiment, recorded=True)
        self._side = ThreadPoolExecutor(1)  # evaluates and saves
        self._last_report = NodeReport()
        self._spent = 0.0, 0  # seconds, jobs
        record = self.experiment.record
        self._saves = checkpoint.Attempts(record.max_failed_saves, record.save_every_s)
        self._saving: Future[None] | None = None
        self._save_s = time.monotonic()
        self._evaluating: Future[dict[str, Any]] | None = None
        self._newest: tuple[int, int, float, Any, Any] | None = None  # model that is to be, next
        self._last: dict[str, Any] = {}  # metrics

    @staticmethod
    def check(experiment: Experiment) -> None:
        refuse(of_peers(experiment))

    def now_s(self, state: dict[str, Any] | None) -> float | None:
        return 0.0 if state is None else state["time_s"]

    def begin(self, state: dict[str, Any] | None) -> None:
        if state is not None:
            self._revision = state["revision"]
            self.records.restore(state["records"])
            if self.loop_model is not None:
                self.loop_model.restore(state)
        else:
            self.records.begin()

    def begun(self) -> None:
        self.peer.write_text("experiment.toml", stamp_settings(self.experiment.toml()))
        if self.loop_model is None:
            write_task_files(self.folder, self.experiment.task)
        self._save_s = time.monotonic()

    def watched(self, address: bytes, node: str, body: say.Watch) -> None:
        why = f"{node} would watch this peer, which nobody does"
        fields = {"member": node, "reason": "unknown_kind", "why": why}
        self.peer.mesh.notes.append(Note("rejected", why, fields))

    def look(self, hosted: NodeLoop, now_s: float) -> None:
        self._keep(hosted.report(0.0))
        if now_s - self._save_s >= self._saves.wait_s and not self._saving:
            self._save_s = now_s
            hosted.query(0, "state")

    def _keep(self, report: NodeReport) -> None:
        """Write down what happened."""
        report.check()
        self._last_report = report
        self.peer.mesh.round = report.rounds.get(self.peer.me, 0)
        self.records.rows += report.rows
        spent_s, jobs = self._spent
        self._spent = spent_s + sum(row[6] - row[5] for row in report.rows), jobs + len(report.rows)
        for loss in report.losses:
            self.experiment.task.report(loss)
        if report.inputs and self.experiment.record.trace:
            self.records.note({"inputs": report.inputs})
        if self._saving is not None and self._saving.done():
            saved, self._saving = self._saving, None
            with self._saves.bear():
                saved.result()
        if 0 in report.answers:
            try:
                self._saving = self._side.submit(self._write, self._whole(report.answers[0]))
            except StorageError as error:
                self._saving = Future()
                self._saving.set_exception(error)
        if self._evaluating is not None and self._evaluating.done():
            self._last = self._evaluating.result()
            self.records.add(self._last)
            self._evaluating = None
        if report.models:
            self._newest = report.models[-1]  # those before it are too many for this machine
        if self._newest is not None and self._evaluating is None:
            (k, _, time_s, x, buffers), self._newest = self._newest, None
            self._evaluating = self._side.submit(self._evaluate_with, buffers, k, time_s, x)

    def _evaluate_with(self, buffers: Any, k: int, time_s: float, x: Any) -> dict[str, Any]:
        with use_scope(self._evaluations.scope(x, buffers, final=k >= self.limit)):
            return self._evaluate(k, time_s, x)

    def _evaluate(self, k: int, time_s: float, x: Any) -> dict[str, Any]:
        counts = self._counts()
        row = {"time_s": time_s, "step": k, "gradients": k * self.experiment.work.steps}
        return row | guarded(self.experiment.task).evaluate(x) | {"bytes": counts.get("bytes", 0)}

    def _whole(self, answer: Any) -> dict[str, Any]:
        return {
            "node": answer[self.peer.me],
            "step": self.peer.mesh.round,
            "gradients": self.peer.mesh.round * self.experiment.work.steps,
            "time_s": self.peer.hosted.now_s(),
            "records": self.records.state(),
            "experiment": self._identity,
            "revision": self._revision,
        }

    def _write(self, state: dict[str, Any]) -> None:
        node = make_node(self.experiment, self.peer.me)
        node.limit = 0  # it is only looked at
        node.restore(state["node"]["node"])
        if node.joining:  # it has nothing yet, and an older checkpoint may
            return
        state["x"] = node.model
        if (layout := node.task.buffer_layout) is not None:
            buffers: Any = self._evaluations.report_buffers(node.model, node.buffers)
            state["buffers"] = layout.unpack(buffers)
        if self.loop_model is not None:
            state |= self.loop_model.state()
        try:
            checkpoint.write(self.peer.folder / "checkpoint", state["records"]["flushed"], state)
            step = state["step"]
            tell("saved", f"{self.peer.seat.name} saved a checkpoint of round {step}", step=step)
        except OSError as error:
            raise StorageError(
                f"{self.peer.folder / 'checkpoint'}: cannot be written ({error.strerror}); the "
                "last checkpoint is intact: make room or mend the rights, then start the peer again"
            ) from None

    def reached(self, hosted: NodeLoop, now_s: float) -> str | None:
        peer, stop = self.peer, self.experiment.stop
        if stop.wall_s is not None and now_s - peer.began_s >= stop.wall_s:
            return "wall time"
        if stop.seconds is not None and hosted.now_s() >= stop.seconds:
            return "seconds"
        done = self._last_report.rests and peer.mesh.round >= self.limit
        if peer.mesh.standing == say.RUNNING and done:
            peer.mesh.leave(say.DONE, now_s)
        busy = peer.mail or self._evaluating is not None  # the last round's model is looked at
        if peer.mesh.standing == say.DONE and peer.mesh.finished(now_s) and not busy:
            return "steps"
        return None

    def end(self, hosted: NodeLoop, reason: str) -> None:
        self._last_state(hosted)
        summary = {"reason": reason, "round": self.peer.mesh.round, **self._last}
        summary |= {"counts": {**self._counts(), **self.peer.mesh.counts}}
        self.peer.write_text("summary.json", json.dumps(summary, indent=1) + "\n")

    def _last_state(self, hosted: NodeLoop) -> None:
        """Write the last checkpoint."""
        if self._saving is not None:
            self._saving.exception()  # whatever came of it: the state is saved once more
        self._saving = None
        hosted.query(1, "state")
        end_s = time.monotonic() + LEAVE_S
        while time.monotonic() < end_s:
            report = hosted.report(0.1)
            report.answers.pop(0, None)  # of a save that was due: this one is newer
            self._keep(report)
            if 1 in report.answers:
                self._write(self._whole(report.answers[1]))
                return
            self.peer.mesh.tick(time.monotonic())
            self.peer.send()
        why = "its job takes too long; the checkpoint is an older one"
        text = f"{self.peer.seat.name}: {why}"
        tell("save_failed", text, WARNING, failed=1, most=1, why=why)

    def _counts(self) -> dict[str, int]:
        return self._last_report.counts.get(self.peer.me, {})

    def facts(self) -> dict[str, Any]:
        loss = self._last.get("loss", math.nan)
        return {
            "loss": loss if math.isfinite(loss) else None,  # JSON has no other numbers
            "bytes": self._counts().get("bytes", 0),
            "jobs": self._spent[1],
            "spent_s": list(self._spent),
        }

    def close(self) -> None:
        self._side.shutdown()
        super().close()
