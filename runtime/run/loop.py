"""The base class of all training loops: stop rules, evaluation, checkpoints and signals."""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import numpy as np

from offbeat.core.errors import ConfigError, Diverged, suggest_name
from offbeat.core.logs import log
from offbeat.core.state import Stateful
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.experiment import metrics, training
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.run_length import RunLength
from offbeat.runtime.formats.corrections import REVISION
from offbeat.runtime.run import signals
from offbeat.runtime.run.best import BestModel, Monitor
from offbeat.runtime.run.checkpoint import SaveSchedule
from offbeat.runtime.run.evaluations import Evaluations
from offbeat.runtime.run.job_lifecycle import JobLifecycle
from offbeat.runtime.run.records import Records
from offbeat.runtime.run.saver import CheckpointSaver
from offbeat.runtime.run.signals import Abandoned, abandon_after, defer_interrupts
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.execution import use_cores
from offbeat.workers.tasks.torch.scope import EvaluationScope
from offbeat.workers.work.batching import choose_batching
from offbeat.workers.work.configured import find_local_epochs

PROGRESS_EVERY_S = 0.1
MAX_INSTANT_JOBS = 1_000_000  # arrivals without virtual time advancing
MAX_LOST_JOBS = 10_000  # jobs lost since the last result; at least a hundred per worker
MOVED_END = (
    "scheduler: the cosine ends with the run, so it now follows the new stop rules. The learning "
    "rate jumps to where a run of the new length would be."
)

Save = Callable[[dict[str, Any]], None]


class Loop(ABC, Stateful):
    """One run. Subclasses produce its events; this class evaluates, saves and stops it.

    Args:
        experiment: The run's settings.
        records: Where metrics and arrivals are recorded.
        save: Writes a checkpoint of the given state; None if the run has no folder. A failure of
            the first or the last save ends the run.
        progress: Called regularly with the fraction of the run that is done.
    """

    _STATE: Sequence[str] = ("_next_step", "_next_s", "_next_gradients")

    lifecycle: JobLifecycle | None = None  # None if other processes begin and end the jobs

    def __init__(
        self,
        experiment: Experiment,
        records: Records,
        *,
        save: Save | None = None,
        progress: Callable[[float], None] | None = None,
    ) -> None:
        self.experiment = experiment
        self.task = guarded(experiment.task)
        self.records = records
        experiment.notes.extend(
            n
            for n in choose_batching(experiment.task, experiment.work, experiment.seed)
            if n not in experiment.notes
        )
        self.stop = experiment.ends
        self.evaluate = experiment.intervals
        self.length = RunLength(experiment)
        self._counts_samples = experiment.balance is not None
        self._probes = experiment.evaluate.probes()
        self.evaluations = Evaluations(experiment, recorded=save is not None)
        self.monitor = Monitor(experiment)
        self._measured: tuple[np.ndarray, np.ndarray | None] | None = None  # model and buffers
        self._final = False  # whether the evaluation at hand is the run's last
        counts_epochs = (
            isinstance(experiment.task, TorchTask)
            or experiment.stop.epochs
            or experiment.evaluate.epochs
            or find_local_epochs(experiment.work)
        )
        per_epoch = training.find_epoch_gradients(experiment.task, experiment.work)
        self._epoch_gradients = per_epoch if counts_epochs else None
        self._save = save
        self._progress = progress
        self._saves = SaveSchedule(
            experiment.record.max_failed_saves, experiment.record.save_every_s, experiment.task.dim
        )
        self._waits_for_save = False
        self._started = False
        self._is_evaluated = False  # whether the last row of metrics is up to date
        # When the next evaluation is due. These three are checkpoint keys.
        self._next_step = self._next_s = self._next_gradients = math.inf
        self._alarm_s = self._next_save_s = self._wall_end_s = math.inf  # on the monotonic clock
        self._interrupted = False
        self.notes: list[str] = []  # about what happened during the run, for its result
        self._moved = 0.0, 0  # the time and the arrivals when time was last seen to advance
        self._lost_streak = 0, 0  # the arrivals, and the jobs lost since the last of them
        self.on_evaluation: Callable[[dict[str, float]], None] = lambda row: (
            None
        )  # after each evaluation
        self.callback_wants_stop: Callable[[], bool] = lambda: False
        self.callback_reads_evaluations = False  # if so, it may end the run at one
        self._callback_error: BaseException | None = None  # raised after the last checkpoint
        self.shown: Callable[[dict[str, Any]], None] = lambda status: None  # called regularly
        self.on_diverged: Callable[[str], None] = lambda why: None  # called before ``close``
        self.loop_model: LoopModel | None = None  # set if the workers are users' training loops
        self.revision = REVISION  # that the run started with; see ``formats.corrections``
        self.saved_at: tuple[float, ...] | None = None  # the position of the restored checkpoint
        self._judged: dict[str, float] = {}  # the last row that was compared with the targets

    @property
    @abstractmethod
    def step(self) -> int:
        """Steps or rounds done."""

    @property
    @abstractmethod
    def time_s(self) -> float:
        """Seconds so far on the run's clock."""

    @property
    def gradients(self) -> int:
        """Gradients in the results that arrived, counting each local step."""
        if self._counts_samples:
            return self._count_all_samples() // self.experiment.resizable_batch
        return self._count_gradients()

    def _count_gradients(self) -> int:
        """Return ``gradients`` of a run in which all batches are whole."""
        return self.records.arrivals * self.experiment.work.steps

    @property
    @abstractmethod
    def x(self) -> np.ndarray:
        """The model ``[d]``."""

    @property
    def buffers(self) -> np.ndarray | None:
        """The mean of the workers' buffers; None if the task has none."""
        return None

    def count_samples(self) -> np.ndarray | None:
        """Return each worker's samples ``[n]`` in a run with ``balance``; else None.

        In such a run ``gradients`` counts them too, in whole batches.
        """
        return None if self.lifecycle is None else self.lifecycle.count_samples()

    def named_buffers(self) -> dict[str, np.ndarray] | None:
        """Return the buffers of the saved model by name; None if it has none that change."""
        if self.task.buffer_layout is None:
            return None
        return self._name_buffers(self.x, self.buffers)

    def _name_buffers(
        self, x: np.ndarray, buffers: np.ndarray | None
    ) -> dict[str, np.ndarray] | None:
        layout = self.task.buffer_layout
        if layout is None:
            return None
        buffers = self.evaluations.report_buffers(x, buffers)
        return layout.unpack(layout.initial if buffers is None else buffers)

    @abstractmethod
    def facts(self) -> dict[str, Any]:
        """Return the entries that this kind of loop adds to the run's summary."""

    def status(self) -> dict[str, Any]:
        """Return the progress for ``offbeat status``; "measured" is the last evaluation."""
        self.records.flush()
        taus = self.records.histogram
        last = (self.records.metrics or [{}])[-1]
        return {
            "step" if self.experiment.topology is None else "round": self.step,
            "jobs": self.records.arrivals,
            "staleness": [int(taus @ np.arange(len(taus))), int(taus.sum())],
            "time_s": self.time_s,
            "loss": last.get("loss"),
            "measured": last,
        }

    def close(self) -> None:
        """Release processes and sockets. Calling it again does nothing."""

    def outstanding(self) -> list[int]:
        """Return, for each unfinished job, the step of the model that it was given."""
        return []

    def state(self) -> dict[str, Any]:
        """Return the checkpoint state. What other code reads, such as "x", is at the top."""
        shared: dict[str, Any] = {"x": self.x, "step": self.step, "gradients": self.gradients}
        if (buffers := self.named_buffers()) is not None:
            shared["buffers"] = buffers
        if self.loop_model is not None:
            shared |= self.loop_model.state()
        shared |= self.monitor.state(self._name_buffers)
        shared["revision"] = self.revision
        if self.lifecycle is not None:
            shared |= self.lifecycle.state()
        if self.length.ends:
            shared["schedule_ends"] = [list(end) for end in self.length.ends]
        return {**shared, "records": self.records.state(), "loop": super().state()}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._started = True
        self.revision = state["revision"]
        if self.length.restore(state.get("schedule_ends", ()), state["gradients"]):
            self.notes.append(MOVED_END)
            log.warning("%s", MOVED_END)
        self.monitor.restore(state)
        self.records.restore(state["records"])
        if self.lifecycle is not None:
            self.lifecycle.restore(state)
        super().restore(state["loop"])
        if self.loop_model is not None:
            self.loop_model.restore(state)

    @abstractmethod
    def _start(self) -> None:
        """Set up the run before its first event. Not called on resume."""

    @abstractmethod
    def _measure(self) -> dict[str, float]:
        """Evaluate the current model and return a row of metrics."""

    @abstractmethod
    def _is_finite(self) -> bool:
        """Return whether the state is finite, so that it may be saved."""

    def run(self) -> tuple[str, dict[str, float]]:
        """Run to the end, and return the reason for stopping and the final metrics."""
        # Overflow raises Diverged at the arrival that it spoils, instead of NumPy warnings.
        deferred = nullcontext() if self._save is None else defer_interrupts(self._interrupt)
        quiet = np.errstate(over="ignore", invalid="ignore")
        with deferred, self._use_cores(), quiet, self._finishing_saves():
            try:
                with abandon_after(signals.JOB_LIMIT_S):
                    self._begin()
                    reason = self._loop()
                return self._end(reason)
            except Abandoned:
                return self._end_without_saving()

    def _begin(self) -> None:
        """Start the run unless it was restored, and start its wall clocks."""
        if not self._started:
            self._started = True
            self._start()
            self._evaluate()
            self._save_and_wait()
        elif not self.experiment.real and self._is_evaluation_due():  # SIGTERM abandoned it
            self._evaluate()
            self._is_evaluated = True
        start_s = time.monotonic()
        self._alarm_s = start_s
        self._wall_end_s = start_s + (self.stop.wall_s or math.inf)
        self._next_save_s = start_s + self._saves.wait_s
        self._moved = self.time_s, self.records.arrivals

    def _end(self, reason: str) -> tuple[str, dict[str, float]]:
        """Make the final evaluation and the last checkpoint. After SIGTERM, only save."""
        if self._callback_error is not None:
            self._save_and_wait()
            raise self._callback_error
        is_saved = self._interrupted
        if is_saved:
            self._save_and_wait()
        final = None
        if self._is_evaluated and reason != "idle" and not self.evaluations.uses_subsets:
            final = dict(self.records.metrics[-1])
        elif not signals.is_terminating():
            self._final = True
            with suppress(Abandoned):
                final = self._measure()
                self._final = False
                self._offer_final_model(final)
            self._final = False
        if not is_saved:
            self._save_and_wait()
        if final is not None:
            return self._name_reason(reason), final
        last = self.records.metrics[-1]
        self.notes.append(
            "The final evaluation was skipped after SIGTERM. The metrics are those of the "
            f"evaluation at step {last['step']:,}."
        )
        return "interrupted", {**last, **self._make_row()}

    def _offer_final_model(self, final: dict[str, float]) -> None:
        """Let the last model compete for the best one, if no regular evaluation has seen it."""
        metric = self.monitor.metric
        if metric is not None and self.monitor.has_missed(self.step, self.gradients):
            row = final if self.evaluations.is_always_whole(metric) else self._measure()
            self._show_monitor(self.monitor.observe_final, row)

    def _show_monitor(
        self, observe: Callable[..., BestModel | None], row: dict[str, float]
    ) -> None:
        """Pass the monitor an evaluation that has just been made, with its model."""
        assert self._measured is not None
        best = observe(row, *self._measured)
        self._measured = None
        if best is not None and self.loop_model is not None:
            best._named_buffers = self.loop_model.average() or None

    def _call_back(self, hook: Callable[[Any], None], argument: object) -> None:
        """Call the user's code. If it fails, end the run in order, and raise its error then."""
        if self._callback_error is not None:
            return
        try:
            hook(argument)
        except (Exception, SystemExit) as error:
            self._callback_error = error

    @property
    def may_end_at_evaluation(self) -> bool:
        """Whether the run has to look at its stop rules after each evaluation."""
        return self.stop.reads_metrics or self.callback_reads_evaluations

    def _end_without_saving(self) -> tuple[str, dict[str, float]]:
        """End a run that SIGTERM stopped in the middle of an event."""
        if not self.records.metrics:  # there is no result yet
            raise KeyboardInterrupt
        self.notes.append(
            "Unfinished work was abandoned after SIGTERM. The metrics are those of the last "
            "evaluation, and the run resumes from its last checkpoint."
        )
        return "interrupted", dict(self.records.metrics[-1])

    def _use_cores(self) -> ExitStack:
        stack = ExitStack()
        if isinstance(task := self.experiment.task, TorchTask):
            workers = self.experiment.fleet.workers
            stack.enter_context(use_cores(task.torch_model, task.execution, workers))
            if task.task_data.loader.num_workers:
                stack.callback(task.stop_loading)
        return stack

    def _name_reason(self, reason: str) -> str:
        """Return "epochs" if the steps or gradients that ended the run stood for them."""
        given = self.experiment.stop
        if given.epochs is None or reason not in ("steps", "gradients"):
            return reason
        converted = getattr(self.experiment.ends, reason)
        reached = converted == getattr(self.stop, reason) != getattr(given, reason)
        return "epochs" if reached else reason

    @abstractmethod
    def _loop(self) -> str:
        """Process events until a stop rule is met, and return its name."""

    def _run_periodic_tasks(self) -> str | None:
        """Evaluate and save if due, between two events; return the reason to stop, if any."""
        self._is_evaluated = self._is_evaluation_due()
        if self._is_evaluated:
            try:
                self._evaluate()
            except Abandoned:
                self._is_evaluated = False
                return "interrupted"
        self._check_time()
        return self._check_wall_clock() if time.monotonic() >= self._alarm_s else None

    def _is_evaluation_due(self) -> bool:
        return (
            self.step >= self._next_step
            or self.time_s >= self._next_s
            or self.gradients >= self._next_gradients
        )

    def _check_time(self) -> None:
        """Raise ConfigError if a million jobs in a row took no virtual time."""
        time_s, arrivals = self._moved
        if self.records.arrivals - arrivals >= MAX_INSTANT_JOBS:
            if self.time_s == time_s:
                raise ConfigError(
                    f"virtual time stands still at {time_s:.6g} s: {MAX_INSTANT_JOBS:,} jobs took "
                    "no time; give the fleet speeds with positive times"
                )
            self._moved = self.time_s, self.records.arrivals

    def _count_lost(self, jobs: int) -> None:
        """Count lost jobs; raise ConfigError if so many are lost that the run may never end."""
        arrivals, lost = self._lost_streak
        if arrivals != self.records.arrivals:
            lost = 0
        lost += jobs
        self._lost_streak = self.records.arrivals, lost
        if self.stop.seconds is None and lost > max(MAX_LOST_JOBS, 100 * len(self.records.done)):
            raise ConfigError(
                f"{lost:,} jobs in a row were lost, because their workers failed first; use "
                'shorter jobs, longer uptimes, or on_outage = "pause"'
            )

    def _is_save_due(self, now_s: float) -> bool:
        return now_s >= self._next_save_s

    def _check_wall_clock(self) -> str | None:
        """Handle signals, the time limit, saving and progress; return any reason to stop."""
        now_s = time.monotonic()
        if self._interrupted:
            return "interrupted"
        if now_s >= self._wall_end_s:
            return "wall time"
        if self._is_save_due(now_s):
            with self._saves.attempt(), abandon_after(math.inf):
                self._checkpoint()
            self._next_save_s = math.inf  # until this one is complete
        pending = self._saves.pending
        if self._next_save_s == math.inf and (pending is None or pending.done()):
            self._saves.finish_pending()
            self._next_save_s = time.monotonic() + self._saves.wait_s
        if self.experiment.real:
            self.records.spill()
        if self._progress is not None:
            self._progress(self._fraction())
        self._call_back(self.shown, self.status())
        self._alarm_s = min(self._next_save_s, self._wall_end_s, now_s + PROGRESS_EVERY_S)
        return None

    def _find_stop_reason(self) -> str | None:
        """Return the stop rule that is met, if any."""
        stop = self.stop
        if stop.targets and (metric := self._find_reached_target()) is not None:
            return f"target {metric}"
        if stop.steps is not None and self.step >= stop.steps:
            return "steps"
        if stop.seconds is not None and self.time_s >= stop.seconds:
            return "seconds"
        if stop.gradients is not None and self.gradients >= stop.gradients:
            return "gradients"
        if stop.patience is not None and self.monitor.stale >= stop.patience:
            return "patience"
        if self.callback_wants_stop() or self._callback_error is not None:
            return "callback"
        return None

    def _find_reached_target(self) -> str | None:
        """Return the target that the last evaluation has reached, if any."""
        row = self.records.metrics[-1]
        own = metrics.get_custom_directions(self.task)
        if row is self._judged:
            return None
        self._judged = row
        for metric, level in self.stop.targets.items():
            if metric not in row and "loss" in row:  # without a loss, no loop has reported yet
                known = suggest_name(metric, metrics.filter_targets(row, own))
                raise ConfigError(f'stop.{metric}: this run has no metric "{metric}"{known}')
            if metric in row and metrics.meets_level(
                row[metric], level, metrics.get_direction(metric, own)
            ):
                return metric
        return None

    def _fraction(self) -> float:
        stop = self.stop
        done = (self.step, self.time_s, self.gradients)
        ends = zip(done, (stop.steps, stop.seconds, stop.gradients), strict=True)
        return min(1.0, max(part / (end or math.inf) for part, end in ends))

    def _make_row(self) -> dict[str, float]:
        """Return the counters that each row of metrics starts with."""
        self.records.flush()
        row = {"time_s": self.time_s, "step": self.step, "gradients": self.gradients}
        if self._counts_samples:
            row["samples"] = self._count_all_samples()
        if self._epoch_gradients is not None:
            row["epoch"] = self.gradients / self._epoch_gradients
        return row

    def _count_all_samples(self) -> int:
        samples = self.count_samples()
        assert samples is not None
        return int(samples.sum())

    def _scope(self, x: np.ndarray, buffers: np.ndarray | None) -> EvaluationScope:
        """Return what the evaluation at hand measures of the model ``x [d]``."""
        self._measured = x, buffers
        with abandon_after(signals.EVALUATION_LIMIT_S):
            return self.evaluations.scope(x, buffers, self._final)

    def _evaluate(self) -> None:
        """Evaluate, record, and set the next time to do so."""
        every_s = self.evaluate.seconds
        self.records.add(row := self._measure())
        self._show_monitor(self.monitor.observe, row)
        self._call_back(self.on_evaluation, row.copy())
        self._next_step = self.evaluate.find_next_step(self.step)
        if every_s is not None:
            now_s = self.time_s
            count = now_s // every_s
            marks = ((count + ahead) * every_s for ahead in (0, 1, 2))  # rounding may need one more
            soonest_s = math.nextafter(now_s, math.inf)  # marks may be closer than seconds can be
            self._next_s = next((mark_s for mark_s in marks if mark_s > now_s), soonest_s)
        self._next_gradients = self.evaluate.find_next_gradients(self.gradients)

    def _evaluate_task(self, x: np.ndarray) -> dict[str, float]:
        """Return the task's metrics at ``x [d]``; raises Diverged if the loss is not finite."""
        with abandon_after(signals.EVALUATION_LIMIT_S):
            return self._check_loss(self.task.evaluate(x))

    def _check_loss(self, values: dict[str, float]) -> dict[str, float]:
        if not math.isfinite(values.get("loss", 0.0)):  # training loops may not have reported one
            raise Diverged(
                f"the loss is not finite at step {self.step} ({self.time_s:.6g} s); "
                "use a smaller learning rate, or clip"
            )
        return values

    def _run_probes(self, x: np.ndarray, models: np.ndarray) -> dict[str, float]:
        """Return the probes' metrics for the model ``x [d]`` and the nodes' ``models [n, d]``."""
        found: dict[str, float] = {}
        for probe in self._probes:
            with abandon_after(signals.EVALUATION_LIMIT_S):
                found |= probe.measure(self.task, x, models)
        return found

    def _interrupt(self) -> None:
        """End after the current event."""
        self._interrupted = True
        self._alarm_s = 0.0

    @property
    def position(self) -> tuple[float, ...]:
        """How far the run has come. Real time passes without it, and does not count."""
        time_s = 0.0 if self.experiment.real else self.time_s
        return self.step, self.gradients, len(self.records.metrics), time_s

    def _list_constants(self) -> list[np.ndarray]:
        """Return the arrays of ``state`` that are never modified; those replaced soonest first."""
        return []

    def _checkpoint(self) -> None:
        """Capture the state and save it. A large periodic save is completed in the background."""
        began_s = time.monotonic()
        save = self._save
        if save is None or not self._is_finite() or self.position == self.saved_at:
            return
        if self._waits_for_save or not isinstance(save, CheckpointSaver):
            save(self.state())
            return
        state = self.state()  # in live gossip this waits for jobs, which is not a cost of saving
        capture_began_s = time.monotonic()
        constants = [*self._list_constants(), *self.monitor.list_constants()]
        snapshot = save.capture(state, began_s, constants)
        if snapshot.is_large:
            self._saves.limit_stalls(time.monotonic() - capture_began_s)
            self._saves.pending = save.commit_in_background(snapshot)
        else:
            save.commit(snapshot, waiting_since_s=began_s)

    def _save_and_wait(self) -> None:
        """Write the first or the last checkpoint, whose failure ends the run."""
        with abandon_after(math.inf):
            self._saves.finish_pending()
            self._waits_for_save = True
            self._checkpoint()
            self._waits_for_save = False

    @contextmanager
    def _finishing_saves(self) -> Iterator[None]:
        """Let no write outlive a run that fails, since its folder may be resumed at once."""
        try:
            yield
        finally:
            self._saves.finish_pending()
