"""The two roles of a peer process: controlled by a driver, or standalone with its own records."""

import json
import math
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from logging import WARNING
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ComputeError, OffbeatError, StorageError
from offbeat.core.logs import LogEvent, log, log_event
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.compute.watchdog import Watchdog
from offbeat.runtime.engines.zmq.peer_config import check_portable
from offbeat.runtime.engines.zmq.policy_host import PolicyHost
from offbeat.runtime.engines.zmq.replacement import replace_process
from offbeat.runtime.engines.zmq.reports import encode_report
from offbeat.runtime.experiment.checks import all_reduces, find_peer_errors, raise_first
from offbeat.runtime.experiment.divergence import DIVERGING, describe_divergence
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.formats.settings import stamp_settings
from offbeat.runtime.gossip.live.messages import Begin, NodeReport, decode_command
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.gossip.live.progress import ProgressCommands
from offbeat.runtime.gossip.live.surviving.faults import report_rejections
from offbeat.runtime.gossip.node.outer import RUN_STEPS
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.messages import Stage
from offbeat.runtime.network.protocol.peer import StartMode
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.evaluations import Evaluations
from offbeat.runtime.run.model_files import write_task_files
from offbeat.runtime.run.records import Records
from offbeat.runtime.run.saver import CheckpointSaver, Snapshot
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.scope import use_scope
from offbeat.workers.work.optimizers.step_length import RATE_FACTOR

LEAVE_S = 10.0  # to get the node's state once the process is asked to exit
FAREWELL_S = 0.5  # to send the last messages
DRIVER_WAIT_S = 18.0  # after SIGTERM, for the driver to fetch the state and stop the peer

# Identifiers of the two queries for the node's state.
PERIODIC_SAVE = 0
FINAL_SAVE = 1


class DrivenPolicy:
    """A peer whose driver starts it, limits its rounds and collects its reports."""

    linger_ms = 0  # how long closing waits for unsent messages
    sigterm_delay_s = DRIVER_WAIT_S  # a scheduler signals the driver and its peers at once
    failure: OffbeatError | None = None  # set if the peer must save and then raise it
    folder: Path | None = None  # of its records; None if the driver keeps them
    loop_model: LoopModel | None = None  # set if the node is a user's training loop

    def __init__(self, peer: PolicyHost) -> None:
        self.peer = peer
        self.experiment = peer.experiment
        self.records = Records(
            self.experiment.fleet,
            self.folder,
            self.experiment.record.trace,
            seed=self.experiment.seed,
        )
        self.limit: float = 0  # the node may begin rounds below it
        self._question = -1  # the number of the driver's latest request
        self._reply: list[NDArray] = []  # the encoded report for that request
        self._zero_s: float | None = None  # the monotonic clock at the start of the run

    @staticmethod
    def check(experiment: Experiment) -> None:
        """Raise ConfigError if ``experiment`` cannot run in this role."""

    def now_s(self, state: dict[str, Any] | None) -> float | None:
        """Return the run's time for the node to start at, or None if it must not start yet."""
        if self._zero_s is None:
            return None
        return (time.monotonic() - self._zero_s) / self.experiment.pace

    def decide(self, now_s: float) -> StartMode | None:
        """Return how the node should begin, as ``PeerProtocol.choose_start_mode`` does."""
        return self.peer.protocol.choose_start_mode(now_s)

    @property
    def first_limit(self) -> float:
        """The round limit that the node starts with."""
        return self.limit

    def exchange(self, now_s: float) -> None:
        """Called after each batch of messages, to handle the protocol's notices."""
        self.peer.protocol.notices.clear()

    def begin(self, state: dict[str, Any] | None) -> None:
        """Called before the node starts, with its checkpoint if it has one."""

    def on_started(self) -> None:
        """Called after the node has started."""

    def poll(self, node_loop: NodeLoop, now_s: float) -> None:
        """Called regularly while the node runs."""

    def watch(self, node_loop: NodeLoop) -> None:
        """Called regularly while a job outlasts its node, which has ended."""

    def _execute(self, incarnation: int, commands: list[list[Any]]) -> None:
        """Execute a driver's commands, unless they are meant for an earlier incarnation."""
        if incarnation != self.peer.protocol.incarnation:
            return
        for command in map(decode_command, commands):
            if isinstance(command, Begin):
                self._zero_s = time.monotonic() - command.now_s * self.experiment.pace
            elif self.peer.node_loop is not None:
                self.peer.node_loop.execute(command)

    def on_driver_request(self, address: bytes, node: str, body: messages.ReportRequest) -> None:
        """Handle the driver's request, and queue the report. A repeated request gets the same one.

        Requests are known by their number alone, because ``address`` changes with each connection.
        """
        peer = self.peer
        if body.question < self._question:  # a late copy; the driver has its report
            return
        if body.question > self._question:
            self._execute(*json.loads(body.commands))
            self._question = body.question
            self._reply = encode_report(self._report())
        offset = 0
        for part in self._reply:
            piece = messages.ReportChunk(body.question, offset, part is self._reply[-1])
            peer.parts.append((address, peer.pack_reply("told", piece, {"part": part})))
            offset += len(part)

    def _report(self) -> dict[str, Any]:
        """Return the node's report as a dictionary that can be serialised."""
        peer = self.peer
        report = NodeReport() if peer.node_loop is None else peer.node_loop.report(0.0)
        peer.protocol.round = report.rounds.get(peer.me, peer.protocol.round)
        rows = np.array(report.rows, float).reshape(-1, 7)
        return {**vars(report), "rows": rows, "incarnation": peer.protocol.incarnation}

    def reached(self, node_loop: NodeLoop, now_s: float) -> str | None:
        """Return why the peer should end, or None."""
        return None

    def save_final_state(self, node_loop: NodeLoop) -> None:
        """Halt the node and write its last checkpoint, if the peer keeps any."""

    def end(self, node_loop: NodeLoop, reason: str) -> None:
        """Called when the peer ends, with a reason as in ``Result.reason``."""

    def facts(self) -> dict[str, Any]:
        """Return the node's fields for ``offbeat status``."""
        return {"loss": None, "bytes": 0, "jobs": 0, "spent_s": [0.0, 0]}

    @property
    def is_evaluating(self) -> bool:
        """Whether an evaluation is running in the background."""
        return False

    def close(self) -> None:
        """Close the records."""
        self.records.close()


class StandalonePolicy(DrivenPolicy):
    """A peer that keeps its own records and checkpoints, and decides when to end."""

    linger_ms = round(1000 * FAREWELL_S)
    sigterm_delay_s = 0.0

    def __init__(self, peer: PolicyHost) -> None:
        self.folder = peer.folder
        super().__init__(peer)
        self._saver = CheckpointSaver(peer.folder, self.experiment.identity(), peer.address.name)
        self._revision = REVISION
        self._progress_commands = ProgressCommands(self.experiment)
        self.limit = self.experiment.ends.steps or math.inf
        self._evaluations = Evaluations(self.experiment, recorded=True)
        self._background = ThreadPoolExecutor(1)  # evaluates
        self._writer = ThreadPoolExecutor(1)  # saves; a frozen node must not wait for evaluations
        self._awaits_state = False
        self._last_report = NodeReport()
        self._spent_s = 0.0
        self._jobs_done = 0
        record = self.experiment.record
        self._saves = checkpoint.SaveSchedule(
            record.max_failed_saves, record.save_every_s, self.experiment.task.dim
        )
        self._saving: Future[None] | None = None
        self._save_s = time.monotonic()
        self._evaluating: Future[dict[str, float]] | None = None
        self._newest: tuple[int, int, float, NDArray, NDArray | None] | None = None  # to evaluate
        self._last_metrics: dict[str, float] = {}
        self._scheduled_round = -1  # the last one whose model came for evaluation
        self._initial_loss: Future[float | None] | None = None  # measured once the run is over
        self._is_final = False  # whether the node is being halted for good
        job_timeout_s = getattr(self.experiment.engine, "job_timeout_s", None)
        self._watchdog = Watchdog(
            lambda _: peer.address.name,
            peer.notes,
            job_timeout_s,
            detects_hangs=self.experiment.has_quorum_rounds,
        )

    @staticmethod
    def check(experiment: Experiment) -> None:
        raise_first(find_peer_errors(experiment))
        check_portable(experiment, "peers")

    def now_s(self, state: dict[str, Any] | None) -> float | None:
        return 0.0 if state is None else state["time_s"]

    def begin(self, state: dict[str, Any] | None) -> None:
        if state is not None:
            self._revision = state["revision"]
            self.records.restore(state["records"])
            self._last_metrics = (self.records.metrics or [{}])[-1]
            if self.loop_model is not None:
                self.loop_model.restore(state)
        else:
            self.records.begin()

    def on_started(self) -> None:
        self.peer.write_text("experiment.toml", stamp_settings(self.experiment.toml()))
        if self.loop_model is None:
            write_task_files(self.peer.folder, self.experiment.task)
        self._save_s = time.monotonic()

    def on_driver_request(self, address: bytes, node: str, body: messages.ReportRequest) -> None:
        why = f"{node} tried to drive this peer, which runs standalone"
        fields = {"member": node, "reason": "unknown_kind", "why": why}
        self.peer.protocol.notes.append(LogEvent("rejected", why, fields))

    def poll(self, node_loop: NodeLoop, now_s: float) -> None:
        self._record(node_loop.report(0.0))
        self._follow_clock(node_loop)
        self._save_if_due(node_loop, now_s)

    def watch(self, node_loop: NodeLoop) -> None:
        self._check_process(node_loop.report(0.0))

    def _save_if_due(self, node_loop: NodeLoop, now_s: float) -> None:
        is_saving = self._awaits_state or self._saving is not None
        if now_s - self._save_s >= self._saves.wait_s and not is_saving:
            self._save_s = now_s
            self._request_save(node_loop)

    def _request_save(self, node_loop: NodeLoop) -> None:
        self._awaits_state = True
        node_loop.freeze(PERIODIC_SAVE)

    def _check_process(self, report: NodeReport) -> None:
        """Replace this process if its job has hung or failed, or else raise the node's error."""
        why = ""
        has_finished_job = self._jobs_done > 0 or bool(report.rows)
        if report.error is not None and report.has_process_failed and has_finished_job:
            why = f"its job failed:\n{report.error[1]}"
        elif self._watchdog.is_due():
            if self._jobs_done:
                self._watchdog.record_progress(0, 1)
            busy = {0: report.job} if report.job else {1: report.event} if report.event else {}
            why = "".join(self._watchdog.check(busy, {}).values())
        if why and not self.peer.leaving:
            replace_process(why)
        report.check()
        if why and not self.peer.leaving:
            raise ComputeError(f"{self.peer.address.name} ends, because {why}. Start it again.")

    def _follow_clock(self, node_loop: NodeLoop) -> None:
        """Let a schedule end with the run's seconds. The peer's own rounds stand for everyone's."""
        experiment = self.experiment
        done = self.peer.protocol.round
        if experiment.has_outer_rounds and done > experiment.warmup_rounds:
            gradients = self._get_counts().get(RUN_STEPS, 0)
        elif experiment.stop.seconds is None or all_reduces(experiment.algorithm):
            return  # nodes that all-reduce would disagree on the learning rate
        else:
            gradients = done * experiment.work.steps * experiment.fleet.workers
        time_s = node_loop.now_s()
        if self._progress_commands.is_due(gradients, time_s):
            me = self.peer.me
            node_loop.execute(self._progress_commands.build({me: done}, gradients, time_s)[me])

    def _record(self, report: NodeReport) -> None:
        """Record a report, and start or finish the background evaluation and save."""
        self._check_process(report)
        report_rejections(self.peer.notes, self._last_report.counts, report.counts)
        self._last_report = report
        self.peer.protocol.round = report.rounds.get(self.peer.me, 0)
        self.records.rows += report.rows
        self._spent_s += sum(end_s - start_s for *_, start_s, end_s in report.rows)
        self._jobs_done += len(report.rows)
        for loss in report.losses:
            self.experiment.task.report(loss)
        if report.inputs and self.experiment.record.trace:
            self.records.note({"inputs": report.inputs})
        if self._saving is not None and self._saving.done():
            saved = self._saving
            self._saving = None
            with self._saves.attempt():
                saved.result()
        if PERIODIC_SAVE in report.answers:
            self._start_save(report.answers.pop(PERIODIC_SAVE))
        if self._evaluating is not None and self._evaluating.done():
            self._last_metrics = self._evaluating.result()
            self.records.add(self._last_metrics)
            self._evaluating = None
        if report.models:
            self._newest = report.models[-1]  # skip older ones if evaluation cannot keep up
            self._scheduled_round = self._newest[0]
            report.models = []  # the report is kept
        if self._newest is not None and self._evaluating is None and not self._is_final:
            (k, _, time_s, x, buffers) = self._newest
            self._newest = None
            self._evaluating = self._background.submit(self._evaluate_with, buffers, k, time_s, x)

    def _start_save(self, answer: dict[int, dict[str, Any]]) -> None:
        """Save the state of the frozen node in the background."""
        assert self.peer.node_loop is not None
        self._awaits_state = False
        began_s = time.monotonic()
        if self._is_final:  # the final state is newer
            self.peer.node_loop.thaw()
            return
        try:
            state = self.peer.call_with_heartbeats(lambda: self._build_state(answer))
            self._saving = self._writer.submit(self._write, state, began_s)
            self._saving.add_done_callback(lambda _: self.peer.request_poll())
        except StorageError as error:
            self.peer.node_loop.thaw()
            self._saving = Future()
            self._saving.set_exception(error)

    def _evaluate_with(
        self, buffers: NDArray | None, k: int, time_s: float, x: NDArray
    ) -> dict[str, float]:
        with use_scope(self._evaluations.scope(x, buffers, final=k >= self.limit)):
            return self._evaluate(k, time_s, x)

    def _evaluate(self, k: int, time_s: float, x: NDArray) -> dict[str, float]:
        counts = self._get_counts()
        row = {"time_s": time_s, "step": k, "gradients": self._count_gradients(k)}
        if (factor := self._last_report.rate_factors.get(self.peer.me)) is not None:
            row[RATE_FACTOR] = factor
        return row | guarded(self.experiment.task).evaluate(x) | {"bytes": counts.get("bytes", 0)}

    def _count_gradients(self, rounds: int) -> int:
        """Return this peer's gradients in its first ``rounds``, or so far if those are uneven."""
        if self.experiment.has_unequal_jobs:
            return self.records.arrivals
        return rounds * self.experiment.work.steps

    def _build_state(self, answer: dict[int, dict[str, Any]]) -> dict[str, Any]:
        assert self.peer.node_loop is not None
        return {
            "node": answer.pop(self.peer.me),
            "step": self.peer.protocol.round,
            "gradients": self._count_gradients(self.peer.protocol.round),
            "time_s": self.peer.node_loop.now_s(),
            "records": self.records.state(),
            "revision": self._revision,
        }

    def _write(self, state: dict[str, Any], began_s: float, is_final: bool = False) -> None:
        """Save the state of the frozen node, which continues as soon as its arrays are written."""
        node_loop = self.peer.node_loop
        assert node_loop is not None
        try:
            models = node_loop.read_models()
            if not models:  # it is joining, so keep any older checkpoint
                return
            state |= self._describe_model(*models.pop(self.peer.me)[1:])
            snapshot = self._saver.capture(state, began_s)
        finally:
            state.clear()  # frees the arrays that the node is about to replace
            if not is_final:
                node_loop.thaw()
        if snapshot.is_large:
            self._saves.limit_stalls(snapshot.stall_s)
        self._saver.commit(snapshot)
        self._on_committed(snapshot, is_final)

    def _on_committed(self, snapshot: Snapshot, is_final: bool) -> None:
        """Called on the thread that has completed a checkpoint."""

    def _describe_model(self, x: NDArray, buffers: NDArray | None) -> dict[str, Any]:
        """Return the entries of a checkpoint from which the model can be exported."""
        entries: dict[str, Any] = {"x": x}
        if (layout := guarded(self.experiment.task).buffer_layout) is not None:
            if self._evaluations.recomputes_buffers and not self.peer.leaving:
                # On the one thread that evaluates.
                buffers = self._background.submit(
                    self._evaluations.report_buffers, x, buffers
                ).result()
            assert buffers is not None
            entries["buffers"] = layout.unpack(buffers)
        return entries if self.loop_model is None else entries | self.loop_model.state()

    def reached(self, node_loop: NodeLoop, now_s: float) -> str | None:
        peer = self.peer
        stop = self.experiment.stop
        if stop.wall_s is not None and now_s - peer.began_s >= stop.wall_s:
            return "wall time"
        if stop.seconds is not None and node_loop.now_s() >= stop.seconds:
            return "seconds"
        done = self._last_report.rests and peer.protocol.round >= self.limit
        if peer.protocol.stage == Stage.RUNNING and done and self._may_finish():
            peer.protocol.leave(Stage.DONE, now_s)
            self._evaluate_last_round(node_loop)
        is_measuring = self._initial_loss is not None and not self._initial_loss.done()
        is_evaluating = self._evaluating is not None or self._newest or is_measuring
        busy = peer.has_unsent_messages or is_evaluating
        if peer.protocol.stage == Stage.DONE and peer.protocol.may_exit(now_s) and not busy:
            return "steps"
        return None

    def _may_finish(self) -> bool:
        """Return whether a peer that has done its rounds may tell its neighbours so."""
        return True

    def _evaluate_last_round(self, node_loop: NodeLoop) -> None:
        """Start the evaluations that show whether the run has diverged."""
        k = self.peer.protocol.round
        if self._scheduled_round != k and self._last_metrics.get("step") != k:
            time_s, x, buffers = self.peer.call_with_heartbeats(node_loop.read_models)[self.peer.me]
            self._newest = k, self.peer.me, time_s, x, buffers
        self._initial_loss = self._background.submit(self._measure_initial_loss)

    def _measure_initial_loss(self) -> float | None:
        if self.loop_model is not None:  # only the loop knows its losses
            return None
        task = guarded(self.experiment.task)
        x = task.initial(self.experiment.seed)
        layout = task.buffer_layout
        with use_scope(self._evaluations.scope(x, None if layout is None else layout.initial)):
            return task.evaluate(x).get("loss")

    def end(self, node_loop: NodeLoop, reason: str) -> None:
        peer = self.peer
        self.save_final_state(node_loop)
        summary = {"reason": reason, "round": peer.protocol.round, **self._last_metrics}
        summary |= {"counts": {**self._get_counts(), **peer.protocol.counts}}
        losses = [row.get("loss") for row in self.records.metrics]
        if losses and not peer.leaving:
            measuring = self._initial_loss or self._background.submit(self._measure_initial_loss)
            losses.insert(0, peer.call_with_heartbeats(measuring.result))
        peer.divergence = describe_divergence(losses)
        if peer.divergence is not None:
            summary[DIVERGING] = True
            log.warning("%s: %s", peer.address.name, peer.divergence)
        summary |= {"notes": peer.notes} if peer.notes else {}
        peer.write_text("summary.json", json.dumps(summary, indent=1) + "\n")

    def save_final_state(self, node_loop: NodeLoop) -> None:
        peer = self.peer
        self._is_final = True
        if self._saving is not None:  # the state is saved again, whatever happens to that
            peer.call_with_heartbeats(self._saving.exception)
        self._saving = None
        node_loop.query(FINAL_SAVE, "halt")
        end_s = time.monotonic() + LEAVE_S
        while time.monotonic() < end_s:
            report = node_loop.report(0.05)
            self._record(report)
            if FINAL_SAVE in report.answers:
                _, states = report.answers.pop(FINAL_SAVE)
                peer.call_with_heartbeats(partial(self._write_final, states))
                return
            peer.send_heartbeats()
        why = "its job takes too long, so the checkpoint is an older one"
        log_event("save_failed", f"{peer.address.name}: {why}", WARNING, failed=1, most=1, why=why)

    def _write_final(self, states: dict[int, dict[str, Any]]) -> None:
        self._write(self._build_state(states), time.monotonic(), is_final=True)

    def _get_counts(self) -> dict[str, int]:
        return self._last_report.counts.get(self.peer.me, {})

    def facts(self) -> dict[str, Any]:
        loss = self._last_metrics.get("loss", math.nan)
        return {
            "loss": loss if math.isfinite(loss) else None,  # JSON has no NaN
            "bytes": self._get_counts().get("bytes", 0),
            "jobs": self._jobs_done,
            "spent_s": [self._spent_s, self._jobs_done],
        }

    @property
    def is_evaluating(self) -> bool:
        return any(f is not None and not f.done() for f in (self._evaluating, self._initial_loss))

    def close(self) -> None:
        self._writer.shutdown()
        self._background.shutdown(wait=not self.peer.leaving, cancel_futures=True)
        super().close()
