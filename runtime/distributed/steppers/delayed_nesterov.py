"""Delayed Nesterov in a script, with or without DyLU (dynamic local updates).

Every replica holds a copy of the server on its host. A *job* is a number of local steps from the
server's model, and its update is that start minus the parameters. The first update to arrive opens
a *grace window*, and the server applies all updates of the window before it assigns new jobs. A
replica that misses a window keeps its old start, and so sends a stale update.

``replicated_server.py`` lists departures from the simulator, and there are three more:

- A round carries the mean of its window's k updates, which is applied k times. The rule is linear,
  so that is exact unless a momentum step falls inside the window. The result is then the mean over
  the orders in which the updates could have arrived.
- A call that all ranks make, such as ``averaged``, ends their jobs early. So it shows the server's
  model, including all local steps.
- In a loop in which all ranks take every step, DyLU is off, and each window has all ranks. In an
  unchanged script it is off too, since a rank with a shorter job would only fall further behind.
  But its windows are short, and a slow rank misses them.

A round may also carry the changes of the control variates in ``drift.py``. Only a script's batches
show whether the ranks share their data. So by default, all replicas begin that correction after the
round in which one has first reported other batches.
"""

import math
from collections.abc import Collection
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer, SparseAdam

from offbeat.algorithms.compression.contract import is_identity
from offbeat.algorithms.server.method import Method, StepSize
from offbeat.algorithms.server.outer import DelayedNesterov
from offbeat.core import clock
from offbeat.runtime.allreduce.buckets import Layout
from offbeat.runtime.distributed.rounds.contract import RoundMethod, RoundsOpener, UpdateSource
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.notes import UNKNOWN_SPEED, Speed
from offbeat.runtime.distributed.rounds.server_updates import (
    NO_JOB,
    JobPayload,
    JobReport,
    ServerDetail,
    WindowUpdates,
)
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import EditDetector
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.base import Closure, Stepper
from offbeat.runtime.distributed.steppers.drift import DriftCorrection
from offbeat.runtime.distributed.steppers.full_weight import FullWeight
from offbeat.runtime.distributed.steppers.replicated_server import ReplicatedServer
from offbeat.runtime.distributed.steppers.scaling import unscale_gradients
from offbeat.runtime.distributed.steppers.step_timer import make_step_timer
from offbeat.runtime.experiment.script_server import Job
from offbeat.runtime.experiment.training import (
    DRIFT_NEEDS_GRADIENT,
    corrects_drift,
    derives_outer_momentum,
)
from offbeat.runtime.gossip.node.formulas import Formula, compute_together, load_program_loop

VECTORS = "x", "m", "total"


def _combine(weights: list[float], vectors: list[Formula]) -> Formula:
    """Return the weighted sum, without the vectors whose weight is zero."""
    terms = [weight * vector for weight, vector in zip(weights, vectors, strict=True) if weight]
    return sum(terms[1:], terms[0]) if terms else 0.0 * vectors[-1]


class OuterModel:
    """This process's part of the server's model, with the state of ``DelayedNesterov``.

    Attributes:
        x: The server's model.
        m: The outer momentum.
        total: The sum of the updates since the last momentum step.
        t: The number of updates that have been applied.
        rule: The outer optimiser's settings.
    """

    def __init__(self, setup: Setup, replicas: int) -> None:
        rule, step_size = cast(Method, setup.server_method).rules
        assert isinstance(rule, DelayedNesterov)
        assert isinstance(step_size, StepSize)
        self.rule = replace(rule, n=rule.n or replicas)
        self._lr = step_size.lr
        self._sizes = setup.parameters.sizes
        self.x = setup.parameters.copy_parameters()
        self.m, self.total = torch.zeros_like(self.x), torch.zeros_like(self.x)
        self.t = 0
        load_program_loop(len(self.x), self.x.numpy().dtype)  # before the first step

    def apply_window(self, mean: Tensor, members: int, updates: int, is_in_place: bool) -> None:
        """Apply the updates of one grace window, in one pass over the model.

        Args:
            mean: The sum of the updates, divided by ``members``.
            members: The number of replicas in the round, with or without an update.
            updates: The number of updates.
            is_in_place: Whether ``x`` may be overwritten. It may not while it is a job's start.
        """
        old = [vector.numpy() for vector in (self.x, self.m, self.total)]
        if not is_in_place:
            self.x = torch.empty_like(self.x)
        x, *terms = map(Formula, (*old, mean.numpy()))
        step, m, total = (_combine(row, terms) for row in self._find_weights(members, updates))
        compute_together({x - step: self.x.numpy(), m: old[1], total: old[2]})
        self.t += updates

    def _find_weights(self, members: int, updates: int) -> list[list[float]]:
        """Return the weights of m, total and the mean in the whole step, the next m and total.

        The rule is linear, so they follow from applying it to three unit vectors.
        """
        m, total, mean = np.eye(3)
        rule = replace(self.rule, t=self.t, m=m, total=total)
        step = sum(self._lr * rule.step(mean * (members / updates)) for _ in range(updates))
        weights: list[list[float]] = np.array([step, m, total]).tolist()
        return weights

    def clear_momentum(self, indices: Collection[int], *others: Tensor) -> None:
        """Zero the given parameters' entries in the momentum, its buffer and ``others``."""
        if not indices:
            return
        for vector in (self.m, self.total, *others):
            pieces = vector.split(self._sizes)
            for index in indices:
                pieces[index].zero_()


class DelayedNesterovStepper(Stepper, RoundMethod[ServerDetail]):
    """Takes a job's local steps, and applies all replicas' updates with delayed Nesterov.

    ``position`` is the script's position in the run, whose step is reported with each update.
    """

    def __init__(
        self, context: ReplicaContext, open_rounds: RoundsOpener, divider: MicroBatchDivider | None
    ) -> None:
        super().__init__(context)
        setup, connection = context.setup, context.connection
        self._position = context.position
        self.rounds = rounds = open_rounds(self)
        self._processes = rounds.processes
        self._server = ReplicatedServer(setup, rounds.replicas, rounds.index, connection.board.own)
        self.arrivals = self._server.arrivals
        self._outer = OuterModel(setup, rounds.replicas)
        self.divider = divider
        self._full_weight = FullWeight(setup.parameters, divider)
        self._drift: DriftCorrection | None = None
        self._may_begin_correction = setup.may_correct_drift and rounds.replicas > 1
        self._is_batch_shared = self._has_own_data = False
        if setup.corrects_drift:
            self._begin_correction()
        self._has_dropped_controls = False  # whether those of a loaded state did not fit
        sizes = list(map(math.prod, self._processes.shapes))
        vectors = [2] if setup.corrects_drift else [1, 2] if self._may_begin_correction else [1]
        layouts = [Layout(setup.method.compressor, sizes * count) for count in vectors]
        self._updates = WindowUpdates(layouts, setup.local_steps, setup.corrects_drift)
        rounds.use_updates(self._updates)
        self._detector = EditDetector(setup.parameters)
        self._reports: dict[int, JobReport] = {}  # each worker's latest report
        self._follows_clock = False
        # Whether the script has not trained since a meeting gave all ranks the server's model.
        self._has_met = True
        # Whether the script came to a meeting with other weights, such as a moving average.
        self._is_swapped = False
        self._restart_job()
        self.finish_means()

    def _begin_correction(self) -> None:
        """Create the control variates, unless they exist or the method has none."""
        method = self._setup.server_method
        if self._drift is not None or not (self._may_begin_correction or corrects_drift(method)):
            return
        assert derives_outer_momentum(method)
        self._drift = DriftCorrection(self._parameters, method.control_blend)
        self._outer.rule.beta = method.find_corrected_momentum(self._setup.is_sgd)

    def note_data(self, is_shared: bool) -> None:
        self._is_batch_shared = is_shared

    # -- Jobs ------------------------------------------------------------------------------------

    @property
    def _job(self) -> Job:
        return next(iter(self._server.own_jobs), Job(NO_JOB, 1))

    def _restart_job(self) -> None:
        """Start from the server's model, which ``finish_means`` writes to the parameters."""
        self._start: Tensor | None = self._outer.x  # None while the job's update is on its way
        self._start_step = self._server.step
        self._steps = 0
        self._seconds = 0.0
        self._must_write = True
        self._updates.grace_s = self._server.find_window_s()
        if self._drift is not None:
            self._drift.begin_job()

    def finish_means(self) -> None:
        if self._must_write and self._start is not None:
            self._must_write = False
            self._parameters.reshard()
            self._parameters.write(self._start)
            self._detector.end_step()
            self._restart_timer()

    def _restart_timer(self) -> None:
        self._timer = make_step_timer(self._connection.transport, self._follows_clock)
        self._updates.began_s = clock.read_s()

    def _list_edited(self) -> list[int]:
        """After a meeting, return the indices of the parameters that differ from the server's."""
        parameters, x = self._parameters, self._outer.x
        parameters.reshard()
        if not parameters.have_their_shapes():
            return list(range(len(parameters.sizes)))
        gaps = parameters.subtract_from(x, torch.empty_like(x)).split(parameters.sizes)
        flags = self._processes.find_maxima(*(float(gap.any()) for gap in gaps))
        return [index for index, is_edited in enumerate(flags) if is_edited]

    def _leave_meeting(self) -> None:
        """Resume training after a meeting. Weights loaded since then become the server's model."""
        self._is_swapped = False
        if not self._has_met:
            return
        self._has_met = False
        parameters, outer = self._parameters, self._outer
        if edited := self._list_edited():
            parameters.check_shapes()
            outer.x = torch.as_tensor(
                parameters.replace_pieces(outer.x, edited, parameters.copy_parameters())
            )
            outer.clear_momentum(edited)
        self._restart_job()
        self._must_write = False
        self._detector = EditDetector(parameters)

    # -- Local steps -----------------------------------------------------------------------------

    def follow_clock(self, follows: bool) -> None:
        self._follows_clock = follows
        if follows:
            self._leave_meeting()
        self._restart_timer()

    def expect_step(self, has_batch: bool) -> None:
        self.rounds.expect_batch(has_batch)

    def begin_step(self) -> None:
        self._leave_meeting()
        self._detector.begin_step()

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        optimizer = self._optimizers.in_use[number]
        self._has_own_data |= self._may_begin_correction and not self._is_batch_shared
        if (self._has_own_data or self._drift) and isinstance(optimizer, LBFGS | SparseAdam):
            self._connection.board.fail_on_all_ranks(DRIFT_NEEDS_GRADIENT)
        if self._drift is None:
            return self._step_locally(wrapper, number, closure)
        indices = self._optimizers.find_indices(optimizer)
        if closure is not None:
            return self._optimizers.step(
                optimizer, partial(self._evaluate_corrected, closure, indices)
            )
        self._finish_share(indices)
        if not unscale_gradients(wrapper, self._parameters):
            return None
        self._drift.correct_gradients(indices)
        return self._optimizers.step(optimizer)

    def _evaluate_corrected(self, closure: Closure, indices: set[int]) -> Any:
        assert self._drift is not None
        loss = closure()
        self._finish_share(indices)
        self._drift.correct_gradients(indices)
        return loss

    def _finish_share(self, indices: set[int]) -> None:
        """With ``balance``, time the step's micro-batches, and make the gradient their mean."""
        if self.divider is not None:
            self.divider.end_work()
            self._full_weight.prepare_step(indices)

    def divide_step(self, accumulate: int) -> list[int]:
        """Divide the step, using this rank's latest speed even if no round has carried it yet."""
        assert self.divider is not None
        if speeds := self._server.speeds:
            self.divider.set_speeds(speeds | {self.rounds.index: self._find_speed()})
        return super().divide_step(accumulate)

    def _find_speed(self) -> Speed:
        if self.divider is None:
            return UNKNOWN_SPEED
        seconds, error = self._processes.find_maxima(*self.divider.own_speed)
        return seconds, error

    def no_sync(self) -> AbstractContextManager[None]:
        return self._full_weight.accumulating()

    def weigh_gradient(self, weight: float) -> None:
        if self.divider is not None:
            self.divider.keep_gradient()

    def end_step(self) -> None:
        self._steps += 1
        self._seconds += self._timer.end_step()
        self._detector.end_step()
        is_dynamic = self._follows_clock and not self._setup.draws_own_batches
        if self._steps >= (self._job.steps if is_dynamic else self._setup.local_steps):
            self.flush()
        else:
            self.rounds.catch_up()

    def flush(self) -> None:
        """End the job, hand over its update, and wait for the end of its grace window."""
        if self._is_swapped or not self._steps:
            return
        self.rounds.wait_for_rounds(self._hand_over())
        if self._start is None:  # this replica had no job, or has left the run
            self._restart_job()
        self.finish_means()

    def _hand_over(self) -> int:
        """Hand over the job's update, and return how many rounds must end before the next job."""
        parameters, processes, x = self._parameters, self._processes, self._outer.x
        replaced = self._detector.take_replaced() - self._optimizers.find_foreign()
        seconds, is_replaced, needs_rebase, has_own_data = processes.find_maxima(
            self._seconds,
            bool(replaced),
            self._drift is not None and self._drift.needs_rebase,
            self._has_own_data,
        )
        if is_replaced:
            fix = "Call optimizer.synchronize() first, and then load the same weights on all ranks."
            self._connection.board.fail_on_all_ranks(
                f"{self._setup.name}: the weights were replaced between two local steps, which the "
                "outer momentum would take for progress. "
                + ("Use allreduce." if self._setup.draws_own_batches else fix)
            )
        start, self._start = self._start, None
        steps, self._steps = self._steps, 0
        assert start is not None
        parameters.reshard()
        # An old start may be overwritten, but the server's current model may not.
        update = parameters.subtract_from(start, torch.empty_like(x) if start is x else start)
        report = JobReport(
            job=self._job.number,
            start=self._start_step,
            run_step=self._position.step,
            steps=steps,
            processes=processes.weight,
            seconds=seconds,
            needs_rebase=bool(needs_rebase),
            has_own_data=bool(has_own_data),
        )
        values = np.asarray(processes.collect(update.numpy()))
        if self._drift is not None:
            change = np.asarray(processes.collect(self._drift.end_job().numpy()))
            values = values if processes.rank else np.concatenate([values, change])
        payload = JobPayload(values, report, self._find_speed())
        source = UpdateSource(update.numpy(), x.split(parameters.sizes), local_steps=steps)
        handover = Handover(payload, edits={}, frozen=sorted(self._optimizers.frozen))
        return self.rounds.hand_over(handover, source)

    @property
    def round_share(self) -> float:
        if not self._steps or self._job is None:
            return 1.0
        return min(self._steps / self._job.steps, 1.0)

    def estimate_pace(self) -> tuple[int, float | None]:
        """Count this replica's own steps, since it must use all batches that it has reserved."""
        reports, steps = self._reports, self._setup.local_steps
        own = reports.get(self.rounds.index)
        if own is None:  # it may be a straggler; the dealer's three rounds then reserve one job
            return math.ceil(steps / 3), self._processes.weight * self._server.n
        if not all(report.seconds > 0 for report in reports.values()):
            return steps, self._processes.weight * self._server.n
        rate = sum(report.processes * report.steps / report.seconds for report in reports.values())
        # One lucky batch can make a replica seem very fast. But the rounds count all finished
        # jobs, so no replica has more than one job's batches that are yet to be counted.
        uncounted = steps * sum(report.processes for report in reports.values())
        run_batches = min(rate * own.seconds / own.steps, uncounted / self._job.steps)
        return max(own.steps, self._job.steps) if self._follows_clock else steps, run_batches

    # -- The server's steps ----------------------------------------------------------------------

    def apply_mean(self, mean: Tensor | None, detail: ServerDetail) -> None:
        """Apply a grace window's updates to the server, and start a new job if one is assigned."""
        server, outer, job = self._server, self._outer, self._job
        has_controls = mean is not None and len(mean) > len(outer.x)
        if has_controls:
            self._begin_correction()
        drift, restarts = self._drift, server.restarts
        if mean is not None:
            has_own = any(result.replica == self.rounds.index for result in detail.results)
            if drift is not None and has_controls:
                mean, change = mean.view(2, len(outer.x))
                drift.add_round(change, detail.members / server.n, has_own)
            elif drift is not None and has_own:
                drift.drop_change()
            frozen = {index for result in detail.results for index in result.frozen}
            outer.clear_momentum(frozen, mean)
            is_in_place = self._start is not outer.x
            outer.apply_window(mean, detail.members, len(detail.results), is_in_place)
        for result in detail.results:
            server.add_result(result)
        server.end_round(detail)
        if any(result.report.has_own_data for result in detail.results):
            self._begin_correction()
        is_asked = any(result.report.needs_rebase for result in detail.results)
        if drift is not None and (is_asked or server.restarts != restarts):
            drift.rebase()
        self._updates.grace_s = server.find_window_s()
        reports = self._reports | {result.replica: result.report for result in detail.results}
        self._reports = {node: reports[node] for node in detail.workers if node in reports}
        if self._setup.draws_own_batches and not server.has_given_window:
            steps_s = (report.seconds / report.steps for report in self._reports.values())
            self._updates.step_s = min(steps_s, default=math.inf)
        # After a meeting, a job that has not begun starts from the latest model.
        has_new_start = (mean is not None) if self._has_met else (self._job != job)
        has_begun = self._steps > 0
        if has_new_start and not has_begun and not self._is_swapped:
            self._restart_job()

    # -- Meetings --------------------------------------------------------------------------------

    def settle(self) -> None:
        self._is_swapped = bool(self._list_edited()) if self._has_met else self._has_other_weights()
        self.flush()

    def _has_other_weights(self) -> bool:
        """Return whether the script has swapped in other weights since its last step.

        A small edit after every step, such as a clamp, does not count.
        """
        detector = self._detector
        self._parameters.reshard()
        is_swapped = detector.has_changed()
        if is_swapped and self._parameters.have_their_shapes():
            before = detector.state()
            detector.begin_step()
            is_swapped = bool(detector.take_replaced() - self._optimizers.find_foreign())
            detector.restore(before)
        return bool(self._processes.find_maxima(is_swapped)[0])

    def join_exchange(self, kind: str) -> None:
        raise AssertionError("only the thread exchanges")

    def finish_meeting(self) -> None:
        self.rounds.meetings.reach_common_round()
        if not self._is_swapped:
            self._has_met = True
            self._restart_job()
            self.finish_means()

    def discard_messages(self) -> None:
        self.rounds.meetings.wait_for_end()

    def close(self) -> None:
        self.rounds.close()
        self._full_weight.close()
        del self._outer, self._start, self._drift

    # -- States ----------------------------------------------------------------------------------

    def state(self) -> Entry:
        outer, start = self._outer, self._start
        state: dict[str, Any] = {name: getattr(outer, name).clone() for name in VECTORS}
        state |= {"jobs": self._server.state(), "t": outer.t, "has_met": self._has_met}
        state["start"] = None if start is None or start is outer.x else start.clone()
        state["job"] = [self._start_step, self._steps, self._seconds]
        if self._drift is not None:
            state["drift"] = self._drift.state() | {"place": self._place}
        return {"server": state | {"detector": self._detector.state()}}

    def restore(self, state: Entry) -> None:
        saved = state["server"]
        if any(self._connection.ranks.gather_with_islands("drift" in saved)):
            self._begin_correction()
        if self._drift is not None:
            self._drift.clear()
        self._load_server(saved | {name: saved[name].to("cpu", copy=True) for name in VECTORS})
        self._must_write, self._has_met = False, saved["has_met"]
        self._start_step, self._steps, self._seconds = saved["job"]
        if saved["start"] is not None:
            self._start = saved["start"].to("cpu", copy=True)
        self._detector.restore(saved["detector"])
        if self._drift is not None:
            # They add up only if each replica gets its own back. Otherwise all start from zero.
            fits = saved.get("drift", {}).get("place") == self._place and not state.get("is_alone")
            self._has_dropped_controls = not all(self._connection.ranks.gather_with_islands(fits))
            if not self._has_dropped_controls:
                self._drift.restore(saved["drift"])

    @property
    def _place(self) -> list[int]:
        return [self.rounds.index, self.rounds.replicas]

    def _load_server(self, saved: dict[str, Any]) -> None:
        outer = self._outer
        outer.x, outer.m, outer.total, outer.t = (saved[name] for name in (*VECTORS, "t"))
        if not self._server.restore(saved["jobs"]):  # the buffer's length follows the replicas
            outer.t, outer.total = 0, outer.total.zero_()
        self._is_swapped = False
        self._restart_job()

    def read_shared(self) -> dict[str, Any]:
        outer, collect = self._outer, self._processes.collect
        vectors = {name: collect(getattr(outer, name).numpy()) for name in VECTORS}
        if self._drift is not None:
            vectors["control"] = collect(self._drift.common.numpy())
        return vectors | {"jobs": self._server.state(), "t": outer.t}

    @property
    def _is_exact(self) -> bool:
        """Whether the rounds leave no rounding errors, which a load would lose."""
        compressor = self._setup.method.compressor
        return compressor is None or is_identity(compressor)

    def _scatter(self, whole: Any) -> Tensor:
        return self._processes.scatter_vector(np.array(whole), len(whole))

    def read_own(self) -> dict[str, Any]:
        if self._drift is None:
            return {}
        control = self._processes.collect(self._drift.own.numpy())
        return {"control": control, "is settled": self._drift.is_settled, "place": self._place}

    def load_own(self, state: dict[str, Any]) -> None:
        # A machine may have begun with the saved state of another.
        if self._drift is not None and state and state["place"][0] == self.rounds.index:
            fits = state["is settled"] and state["place"] == self._place and self._is_exact
            self._drift.load_own(self._scatter(state["control"]), fits)
            self._drift.begin_job()

    def load_shared(self, state: dict[str, Any] | None) -> None:
        if state is None:
            self._leave_meeting()
            if self._drift is not None:  # the others may have loaded checkpoints of other steps
                self._drift.load_common(self._drift.common, is_exact=False)
            self._restart_job()
        else:
            if "control" in state:
                self._begin_correction()
            if self._drift is not None and "control" in state:
                self._drift.load_common(self._scatter(state["control"]), self._is_exact)
            elif self._drift is not None:
                self._drift.clear()
            self._load_server(state | {key: self._scatter(state[key]) for key in VECTORS})
        self.finish_means()
        self._has_met = state is None
        self._detector = EditDetector(self._parameters)
