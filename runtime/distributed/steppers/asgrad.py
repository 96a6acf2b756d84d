"""The server methods whose job is one gradient, with a copy of the server on every replica.

With AsGrad's methods, such as "asgrad" and "pure", the script's optimiser takes one step on each
gradient. Any other method gets it as an array, and the optimiser steps on what the method applies.

A job is computed at the weights that the server had when it assigned the job, so a replica copies
these weights before it takes further steps. With "asgrad", only the replica that gets a job
extrapolates its weights. Outside a batch, the parameters hold the server's model. A replica without
a job waits in ``optimizer.batches()``.

``replicated_server.py`` lists the departures from the simulator. In addition, a loop that does not
draw its batches from the optimiser computes every gradient at the current weights, since nothing
announces its batches.
"""

import json
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core import clock
from offbeat.core.parameter_vector import get_local
from offbeat.core.tensors import (
    Download,
    apply_to_each,
    copy_tensors,
    park_on_host,
    to_device,
    to_numpy,
)
from offbeat.runtime.distributed.checks.sketches import SAMPLED_ENTRIES
from offbeat.runtime.distributed.comm.transport import wait_for_stream
from offbeat.runtime.distributed.model.parameters import sample_entries
from offbeat.runtime.distributed.rounds.contract import RoundsOpener, UpdateSource
from offbeat.runtime.distributed.rounds.mailbox import MIN_QUEUE, Handover
from offbeat.runtime.distributed.rounds.notes import OVERFLOW, UNKNOWN_SPEED, BatchInfo
from offbeat.runtime.distributed.rounds.server_updates import (
    NO_JOB,
    GatherUpdates,
    JobPayload,
    JobReport,
    JobResult,
    ServerDetail,
)
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.steppers.anchors import exceeds_rounding
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.changed_steps import FORMS, ChangedSteps
from offbeat.runtime.distributed.steppers.early_encoder import EarlyEncoder
from offbeat.runtime.distributed.steppers.full_weight import FullWeight
from offbeat.runtime.distributed.steppers.gradient_frames import GradientFrames
from offbeat.runtime.distributed.steppers.late_gradients import LateGradientStepper
from offbeat.runtime.distributed.steppers.method_model import MethodModel
from offbeat.runtime.distributed.steppers.replicated_server import ReplicatedServer
from offbeat.runtime.distributed.steppers.rounded_weights import read_exact_weights
from offbeat.runtime.distributed.steppers.whole_steps import TOTAL
from offbeat.runtime.experiment.momentum import find_step_changes
from offbeat.runtime.experiment.script_server import MethodError
from offbeat.runtime.formats.step_forms import find_earlier_form
from offbeat.workers.work.optimizers.short_steps import has_step_hooks


class JobStart(NamedTuple):
    """The server's step count when it assigned a job, and the weights that the job starts from."""

    step: int
    model: Tensor


class AsGradStepper(LateGradientStepper[ServerDetail]):
    """Applies each rank's gradient as it arrives, or passes it to the method."""

    claims_ahead = False

    def __init__(
        self, context: ReplicaContext, open_rounds: RoundsOpener, divider: MicroBatchDivider | None
    ) -> None:
        from offbeat.algorithms.compression.partition import Partition

        super().__init__(context, open_rounds, divider)
        setup, connection = context.setup, context.connection
        rounds, dtype = self.rounds, self._processes.dtype
        assert setup.server_method is not None
        changes = find_step_changes(setup.server_method, rounds.replicas)
        changes = changes if setup.has_optimizer else None
        self._looks_ahead = changes is not None
        if changes:
            warns = dist.get_rank() == 0  # all replicas measure the same
            self.changed_steps = ChangedSteps(
                changes, context.optimizers, setup.parameters, connection.ranks, warns
            )
            self.steps.changed_steps = self.changed_steps
        self._model = None if setup.method_needs is None else MethodModel(setup, self._step_model)
        self._keeps_starts = self._looks_ahead or self._model is not None  # across a meeting
        self._saved_starts: dict[str, Any] = {}
        self._job_began_s = clock.read_s()
        self._run_steps = [-1] * rounds.replicas  # of each replica's latest result
        self._workers: Sequence[int] = range(rounds.replicas)  # in the last round
        with self._naming_method():
            status = connection.board.own
            self._server = ReplicatedServer(
                setup, rounds.replicas, rounds.index, status, self._model
            )
        self.arrivals = self._server.arrivals
        layout = setup.describe_gradients(self._processes.shapes, is_compressed=True)
        self._device = layout.device or torch.device("cpu")  # where gradients are quantised
        self._partition = partition = Partition(
            layout.compressor, layout.sizes, dtype, 1, scales_entries=setup.is_adaptive
        )
        layout.prepare_device(dtype, has_owners=False)
        # A meter needs each gradient's sample before the next step, and must not wait for a GPU.
        has_all_entries = layout.device is not None and not connection.ranks.is_in_island
        meters = self.changed_steps if has_all_entries and self._model is None else None
        sampled = None if meters is None else meters.sample_positions
        self._frames = GradientFrames(partition, not self._processes.rank, sampled)
        # The queue's limit was chosen for dense means, but a round holds one frame per replica.
        queue_bytes = rounds.mailbox.max_means * partition.d * dtype.itemsize
        round_bytes = max(rounds.replicas * partition.nbytes, 1)
        rounds.mailbox.max_means = max(queue_bytes // round_bytes, MIN_QUEUE)
        rounds.use_updates(GatherUpdates(rounds.replicas, partition.nbytes, self._schedule))
        self._full_weight = FullWeight(setup.parameters, divider, self._looks_ahead)
        # A GPU would encode on the stream of the backward pass. ``balance`` and an island change
        # the gradient at its end.
        is_final = divider is None and not connection.ranks.is_in_island
        is_worthwhile = setup.parameters.device.type == "cpu" and len(self._copy.buckets) > 1
        self._early: EarlyEncoder | None = None
        if is_final and is_worthwhile and self._frames.encoder.can_encode_partly:
            self._early = EarlyEncoder(self._copy)
        self._forget_jobs()

    # -- Jobs ------------------------------------------------------------------------------------

    def _forget_jobs(self) -> None:
        self._sent: set[int] = set()  # the jobs whose gradients are on their way
        # By job number. A job that starts from the current model has no entry.
        self._starts: dict[int, JobStart] = {}
        self._batch_start: int | None = None  # the server's step of the current batch's weights
        self._met_sample: Tensor | None = None  # of the weights at a meeting that has kept starts
        if self._model is not None:  # the script may load weights next
            self._met_sample = self._sample_all_weights()

    def _list_waiting_jobs(self) -> list[int]:
        return [job.number for job in self._server.own_jobs if job.number not in self._sent]

    def _find_next_job(self) -> int:
        return next(iter(self._list_waiting_jobs()), NO_JOB)

    @property
    def has_job(self) -> bool:
        return bool(self._list_waiting_jobs())

    def _list_jobs_without_start(self) -> list[int]:
        """Return the waiting jobs that would start from the current model, and can have another."""
        if self._loop_thread is None or (self._is_meeting and not self._keeps_starts):
            return []
        jobs = [number for number in self._list_waiting_jobs() if number not in self._starts]
        return [number for number in jobs if self._server.get_start(number) is None]

    def _copy_start(self) -> None:
        """Before the model changes, copy it for the waiting jobs that start from it."""
        self._drop_outdated_starts()
        if not (jobs := self._list_jobs_without_start()):
            return
        parameters = self._parameters
        parameters.reshard()
        self._keep_start(jobs, parameters.read_parameters(self._allocate_model()))

    def _allocate_model(self) -> Tensor:
        return torch.empty(self._parameters.dim, dtype=self._parameters.dtype, device=self._device)

    def _keep_start(self, jobs: list[int], model: Tensor) -> None:
        """Let these ``jobs`` start from ``model``. A GPU holds one such copy; others are parked."""
        if self._starts or self._device.type == "cpu":
            model = park_on_host(model)
        self._starts |= dict.fromkeys(jobs, JobStart(self._server.step, model))

    def _drop_outdated_starts(self) -> None:
        """Let the jobs start from the current model if the script has edited it since a meeting."""
        sample, self._met_sample = self._met_sample, None
        if sample is not None and not torch.equal(sample, self._sample_all_weights()):
            self._starts.clear()
            self._server.drop_starts()

    def _sample_all_weights(self) -> Tensor:
        self._parameters.reshard()
        return sample_entries(self._trainable, SAMPLED_ENTRIES).nan_to_num()

    def follow_clock(self, follows: bool) -> None:
        super().follow_clock(follows)
        if follows:  # rounds may arrive before the loop's first batch
            self._loop_thread = threading.get_ident()

    def _prepare_batch(self) -> None:
        parameters = self._parameters
        self._drop_outdated_starts()
        self._job_began_s = clock.read_s()
        job = self._find_next_job()
        start = self._starts.pop(job, None)
        if (kept := self._server.get_start(job)) is not None:
            start = JobStart(kept[0], torch.from_numpy(kept[1]))
        if start is None:
            self._batch_start = self._server.step
            return
        self._batch_start = start.step
        parameters.reshard()
        self._exact = parameters.read_parameters(self._allocate_model())
        parameters.write(start.model)
        self._batch_sample = self._sample_all_weights()

    def _restore_exact(self) -> None:
        self._refuse_edit(self._start_restoring())

    def _start_restoring(self) -> Download | None:
        """Put the true model back. Return the pending flag of whether the batch has edited it."""
        if self._exact is None:
            return None
        exact, self._exact = self._exact, None
        sample = self._sample_all_weights()
        self._parameters.write(exact)
        return Download([exceeds_rounding(sample, self._batch_sample, self._parameters.dtypes)])

    def _refuse_edit(self, was_edited: Download | None) -> None:
        if was_edited is not None and was_edited.wait()[0]:
            fix = (
                "Change them in register_step_post_hook of the wrapped optimiser, or on all ranks "
                "after optimizer.synchronize()."
            )
            self._connection.board.fail_on_all_ranks(
                f"{self._setup.name}: the weights were changed during a batch, when they are not "
                f"the server's. {'Use allreduce.' if self._setup.draws_own_batches else fix}"
            )

    def divide_step(self, accumulate: int) -> list[int]:
        """Divide the step, using this rank's latest speed even if no round has carried it yet.

        A slow rank begins its next job before a round reports its speed.
        """
        assert self.divider is not None
        if self._exact is None and not self._reached:
            self.rounds.catch_up()
        if speeds := self._server.speeds:
            seconds, error = self._processes.find_maxima(*self.divider.own_speed)
            self.divider.set_speeds(speeds | {self.rounds.index: (seconds, error)})
        return super().divide_step(accumulate)

    def estimate_pace(self) -> tuple[int, float | None]:
        """Count only this replica's own batches, since the other replicas may have no job."""
        return 1, self._processes.weight

    # -- Sending ---------------------------------------------------------------------------------

    def no_sync(self) -> AbstractContextManager[None]:
        return self._full_weight.accumulating()

    def weigh_gradient(self, weight: float) -> None:
        if self.divider is not None:
            self.divider.keep_gradient()

    def on_gradient(self, index: int) -> None:
        super().on_gradient(index)
        if self._early is not None:
            self._early.add_gradient(index, self._frames.encoder)

    def _check_gradient(self, indices: set[int]) -> None:
        self._full_weight.prepare_step(indices)
        if self._early is not None:
            self._early.wait()

    def _hand_over(self, is_in_batch: bool = False) -> None:
        rounds, divider = self.rounds, self.divider
        if divider is not None:
            divider.end_work()
        if self._early is not None:
            self._early.wait()
        values = self._processes.join_vector(self._copy.complete_vector().to(self._device))
        with self._writing:
            was_edited = self._start_restoring()  # so that the wait for the frame covers it
        model = list(map(get_local, self._trainable))
        rounds.queue_check(model, values)
        earlier_frames = self._frames.sent
        data = self._frames.encode(values, self._early)
        self._copy.end_batch(has_same_weight=True)
        info = self._take_batch_info(counts_samples=False)
        info.frames = earlier_frames
        info.has_hooks = any(map(has_step_hooks, self._optimizers.in_use.values()))
        self._refuse_edit(was_edited)
        job = self._find_next_job()
        start = self._server.step if self._batch_start is None else self._batch_start
        self._batch_start = None
        self._sent.add(job)
        self._warn_of_plain_loop()
        self._starts.pop(job, None)
        speed = UNKNOWN_SPEED if divider is None else divider.own_speed
        report = JobReport(job, start, info.run_step)
        if self._model is not None:
            (seconds,) = self._processes.find_maxima(clock.read_s() - self._job_began_s)
            report = report._replace(seconds=seconds, trace=self._server.trace)
            self._refuse_unassigned_batch(job)
        empty = JobPayload(values=None, report=report, speed=speed)
        source = UpdateSource(values, model, replacement=empty)
        payload = empty._replace(values=data, info=info)
        needed = rounds.hand_over(Handover(payload), source)
        del values, data, source, payload
        self._sample = self._sample_model()  # an edit before this batch is part of the model by now
        must_wait = is_in_batch or job == NO_JOB or self._loop_thread is None
        if self._setup.draws_own_batches:  # it may save or edit the model after any step
            rounds.wait_for_rounds(needed)
            if not is_in_batch:
                rounds.wait_until(lambda: self.has_job or self._have_all_sent(report.run_step))
            self._met_sample = self._sample_all_weights()
        elif must_wait:
            rounds.wait_for_rounds(needed)
        else:
            self.hurry()
        self._job_began_s = clock.read_s()

    def _have_all_sent(self, run_step: int) -> bool:
        """Return whether no rank with as many batches as this one is still to finish a job.

        Those that have the jobs may then be waiting for this one in a collective call.
        """
        present = (replica for replica in self._workers if not self.rounds.is_absent(replica))
        return all(self._run_steps[replica] >= run_step for replica in present)

    def _refuse_unassigned_batch(self, job: int) -> None:
        """Fail if a plain loop has taken a batch without a job, which the method would not get."""
        is_plain_loop = self._loop_thread is None and not self._setup.draws_own_batches
        if is_plain_loop and job == NO_JOB:
            self._connection.board.fail_on_all_ranks(
                f"{self._setup.name}: this method has given a rank no job, but in this loop every "
                "rank takes every step, so its batch would be lost. Iterate over "
                "optimizer.batches(loader). In a trainer, leave out lock_step=True."
            )

    def _warn_of_plain_loop(self) -> None:
        """Only a loop that announces its batches can be given weights that it must not evaluate."""
        if self._loop_thread is None and self._server.step and self._has_momentum:
            self._connection.warn_on_first_rank(
                "%s: outside optimizer.batches(), a gradient cannot be taken where the model "
                "is heading, so the momentum oscillates and the loss ends higher. Iterate over "
                "optimizer.batches(loader). In a trainer, leave out lock_step=True.",
                self._setup.name,
            )

    # -- The server's steps ----------------------------------------------------------------------

    def apply_mean(self, mean: Tensor | None, detail: ServerDetail) -> None:
        """Take one optimiser step on each gradient of a round, or pass each to the method.

        Here ``mean`` is not an average: it holds the encoded gradients, one after another.
        """
        server, size = self._server, self._partition.d
        self._saved_starts, self._workers = {}, detail.workers
        if self._model is not None:
            self._drop_outdated_starts()
        frames = iter(() if mean is None else mean.split(max(self._partition.nbytes, 1)))
        for result in detail.results:
            self._run_steps[result.replica] = result.report.run_step
            if result.info is None:
                with self._naming_method():
                    server.add_result(result)
                continue
            frame = next(frames, torch.empty(0, dtype=torch.uint8))
            if not self._frames.accept(result.replica, result.info.frames):
                self._skip_gradient(result)
                continue
            if self._model is not None:
                self._pass_to_method(result, result.info, frame)
                continue
            if self.changed_steps is not None:
                self.changed_steps.has_hooks = result.info.has_hooks
                self.changed_steps.known_sample = self._frames.decode_sample(result.replica, frame)
            self._copy_start()
            whole = self._frames.decode(result.replica, to_device(to_numpy(frame), self._device))
            gradient = self._processes.scatter_vector(whole, size, True, is_from_thread=False)
            server.add_result(result)  # first, to know whether the next job is this replica's
            if self._has_momentum and (jobs := self._list_jobs_without_start()):
                self._step_and_look_ahead(gradient, result.info, jobs)
            else:
                self._step_on(gradient, result.info)
            del whole, gradient
        with self._naming_method():
            server.end_round(detail)
        queued = {job.number for job in server.own_jobs}
        self._sent &= queued
        self._starts = {job: start for job, start in self._starts.items() if job in queued}

    def _skip_gradient(self, result: JobResult) -> None:
        """Count a job whose frame cannot be decoded, since an earlier one of its sender is lost."""
        with self._naming_method():
            self._server.add_result(result)
        if result.replica == self.rounds.index:
            self._clear_errors()

    def _pass_to_method(self, result: JobResult, info: BatchInfo, frame: Tensor) -> None:
        """Give the method a gradient on the host, unless GradScaler has rejected it."""
        assert self._model is not None
        whole = self._frames.decode(result.replica, frame.cpu())
        gradient = self._processes.scatter_vector(whole, self._partition.d)
        is_rejected = OVERFLOW in info.layouts.values()
        self._model.info = self._model.info if is_rejected else info
        with self._naming_method():
            self._server.add_result(result, None if is_rejected else gradient.numpy())

    def _step_model(self, gradient: Tensor, info: BatchInfo) -> None:
        self._copy_start()
        self._step_on(gradient, info)

    @contextmanager
    def _naming_method(self) -> Iterator[None]:
        """Report a mistake that the server finds in the method, on all ranks."""
        try:
            yield
        except MethodError as error:
            self._connection.board.fail_on_all_ranks(f"algorithm: {self._setup.name} {error}")

    @property
    def _has_momentum(self) -> bool:
        """Whether the next step may be extrapolated. Before the first one, that is not known."""
        if not self._looks_ahead or self.changed_steps is None:
            return False
        distances = self.changed_steps.look_ahead.values()
        return not distances or any(distances) or self.changed_steps.whole_steps.is_used

    def _step_and_look_ahead(self, gradient: Tensor, info: BatchInfo, jobs: list[int]) -> None:
        """Step on ``gradient``, and let these jobs start where that step is heading."""
        assert self.changed_steps is not None
        parameters, optimizers = self._parameters, self._optimizers.in_use.values()
        parameters.reshard()
        start = parameters.allocate()
        pairs = parameters.pair_with(start)
        # Rounded weights need a temporary each, so they are not all read at once.
        groups = [[pair] for pair in pairs] if parameters.is_rounded else [pairs]
        for group in groups:
            copy_tensors((piece, read_exact_weights(optimizers, p)) for p, piece in group)
        self._step_on(gradient, info)
        for group in groups:
            ends = [read_exact_weights(optimizers, p).to(piece.dtype) for p, piece in group]
            weights = [1 + self.changed_steps.look_ahead.get(id(p), 0.0) for p, _ in group]
            apply_to_each("lerp_", [piece for _, piece in group], ends, weights)
        if (lead := self.changed_steps.whole_steps.lead) is not None:
            start += lead
        self._keep_start(jobs, start)

    # -- Meetings and states -----------------------------------------------------------------------

    def finish_meeting(self) -> None:
        """Keep the starts of a method with hooks, and of "asgrad", whose momentum needs them."""
        super().finish_meeting()
        self._drop_outdated_starts()
        if not self._keeps_starts or self._is_edited():
            self._starts.clear()
            self._server.drop_starts()
        if self._starts or self._model is not None:
            self._met_sample = self._sample_all_weights()

    def _clear_errors(self) -> None:
        if self._early is not None:
            self._early.discard()
        self._frames.restart_encoder()

    def state(self) -> Entry:
        if self._model is None:
            self._starts.clear()  # as in a run that resumes from this state
        return {
            "server": self._read_server() | self.read_own(),
            "errors": self._frames.read_own(),
            **self._read_meters(),
        }

    def _read_server(self) -> dict[str, Any]:
        state = {"jobs": self._server.state(), **self._server.read_hooks_state()}
        state |= self._frames.read_shared()
        return state if self._model is None else state | {"settings": self._model.info.settings}

    def _load_server(self, state: dict[str, Any]) -> bool:
        """Load what ``_read_server`` returned, and return whether its jobs could be kept."""
        self._frames.load_shared(state)
        if self._model is not None:
            self._model.info = BatchInfo(0, state["settings"], {}, counts_samples=False)
        return self._server.restore(state["jobs"], state.get("hooks"), state.get("code"))

    def read_own(self) -> dict[str, Any]:
        """Return the starts of this replica's jobs, so that a method's hooks continue exactly."""
        if self._model is None:
            return {}
        self._drop_outdated_starts()
        wait_for_stream(self._parameters.device)  # for the starts that are on their way to the host
        starts = [[job, step, model.cpu()] for job, (step, model) in self._starts.items()]
        return {"starts": starts, "starts of": [self.rounds.index, self._server.state()]}

    def load_own(self, state: dict[str, Any]) -> None:
        self._saved_starts = {}
        if state.get("starts of") == [self.rounds.index, self._server.state()]:
            # They are kept until the first round, since offbeat launch loads a state twice.
            self._saved_starts = {key: state[key] for key in ("starts", "starts of")}
            self._starts = {job: JobStart(step, model) for job, step, model in state["starts"]}

    def restore(self, state: Entry) -> None:
        super().restore(state)
        self._forget_jobs()
        self._clear_errors()
        self._load_steps(state if "server" in state else None)  # else it is a checkpoint of DDP
        is_same_size = "server" in state and self._load_server(state["server"])
        self.load_own(state.get("server", {}))
        if is_same_size and state["index"] == self._connection.transport.index:
            self._frames.load_own(state["errors"])

    def read_shared(self) -> dict[str, Any]:
        steps = self._read_meters()
        if TOTAL in steps:
            steps[TOTAL] = self._processes.collect(steps[TOTAL].numpy())
        return super().read_shared() | self._read_server() | steps

    def _load_steps(self, state: Mapping[str, Any] | None) -> None:
        """Load the state of ``changed_steps``, whose forms a release before 0.11 has not stored."""
        if state is not None:
            state = {FORMS: json.dumps({"": find_earlier_form(self._setup.name)}), **state}
        self._load_meters(state)

    def load_shared(self, state: dict[str, Any] | None) -> None:
        super().load_shared(state)
        if state is None and self._model is not None:
            self._drop_outdated_starts()
        self._forget_jobs()
        self._clear_errors()
        if state is not None and TOTAL in state:
            total = np.array(state[TOTAL])
            state = state | {TOTAL: self._processes.scatter_vector(total, len(total))}
        self._load_steps(state)
        if state is not None:
            self._load_server(state)
        self.load_own(self._saved_starts)

    def close(self) -> None:
        super().close()
        self._forget_jobs()
        self._clear_errors()
        self._full_weight.close()
        if self._early is not None:
            self._early.close()
            self._early = None
        self._copy.discard()
