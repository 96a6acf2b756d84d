"""Local steps of a ``torch.optim`` optimiser on the real module, as in a training loop.

A worker's rows of state are the optimiser's storage: it steps on views of them, in place.
"""

import inspect
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import copy
from functools import partial
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.core.array_types import Array, as_declared
from offbeat.core.deadline import check_deadline, get_deadline_s
from offbeat.core.errors import ConfigError
from offbeat.core.limits import check_memory
from offbeat.core.missing_gradients import drop_zero_gradients
from offbeat.core.tensors import Download, is_tensor, to_device, to_numpy
from offbeat.workers.run_progress import RunProgress
from offbeat.workers.schedules import LRSchedule, ScheduledRates, TorchSchedulerRates
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import Guarded
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.torch.deferred_checks import DEFERS_CHECKS
from offbeat.workers.tasks.torch.execution import POOL
from offbeat.workers.tasks.torch.jobs import Seeded, map_jobs
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.samples import drawn, generators
from offbeat.workers.tasks.torch.task import TorchTask
from offbeat.workers.work.contract import SCALARS, TENSORS, WorkerState, copy_rows, count_held_bytes
from offbeat.workers.work.optimizers.builtin import SGD
from offbeat.workers.work.optimizers.master_weights import is_of_torch, update_masters
from offbeat.workers.work.optimizers.moments import convert_states
from offbeat.workers.work.optimizers.momentum import Measurement, StepChanges, StepForm
from offbeat.workers.work.optimizers.step_length import (
    METER,
    EntrySample,
    PendingSample,
    StepMeter,
    StepOptions,
    defer_meter_updates,
    make_meter_state,
    read_step_options,
)
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory
from offbeat.workers.work.optimizers.torch_state import SharedOptimizer, StateLayout
from offbeat.workers.work.steps import CORRECTION, GRADIENT_SUM, LocalSteps

log = logging.getLogger("offbeat")
TRIAL_STEPS = 3
TRIAL_SHIFT = 0.125  # of all weights, which must change the result of a step
JOBS_PER_THREAD = 4  # of which a backup of the state is held at a time
ALIGNMENT = 256  # bytes; beyond this, the rounding of no kernel depends on an address

JobOutcome = tuple[float, NDArray | None]  # the mean loss, and the buffers afterwards


class TorchSteps(LocalSteps):
    """``LocalSteps`` with a torch optimiser, whose state stays with the worker.

    Args:
        like: Provides the number of steps, clipping, warm-up and ``fresh``.
        task: The task. One that is not a ``TorchTask`` is optimised as one tensor per part.
        optimizer: Builds the optimiser.
        scheduler: Its schedule, or None.
        weight_decay: The factor of the parameters that is added to each gradient.
        first_draw: The minibatch index of a worker's first local step.
        epoch_steps: Its steps in an epoch; by default those of one worker.

    Raises:
        ConfigError: The optimiser cannot be made, cannot step, or has state that cannot be kept.
    """

    overwriting_optimizer = ""  # its name, if its step ignores changes of the weights
    _stand_in: TorchModel | None = None  # has the model's parameters, for ``apply_beside_jobs``
    _positions: Tensor | None = None  # of the meter's sample, on the device
    _logged_alarm = 0  # the highest of any node's meter
    _look_ahead: Sequence[float] = ()  # of each tensor after the last step; see ``find_lead``

    def __init__(
        self,
        like: LocalSteps,
        task: Task,
        optimizer: OptimizerFactory,
        scheduler: LRSchedule | None,
        weight_decay: float,
        first_draw: int,
        epoch_steps: float | None = None,
    ) -> None:
        self._changes: StepChanges | None = None
        unwrapped: Any = task.task if isinstance(task, Guarded) else task
        self._factory = optimizer
        self._model = (
            unwrapped.torch_model if isinstance(unwrapped, TorchTask) else make_vector_model(task)
        )
        self._names = list(task.parts)
        parts = enumerate(task.parts.values())
        self._optional = [index for index, part in parts if part in task.optional_parts]
        self._on_module = type(unwrapped).gradient is TorchTask.gradient and "gradient" not in vars(
            unwrapped
        )
        self._weight_decay = weight_decay
        self._optimizers: WeakKeyDictionary[TorchModel, SharedOptimizer] = WeakKeyDictionary()
        template = self._build(self._model)
        optimizer.check_groups(template)
        self._check_optimizer(template)
        self._initial_rates = [group["lr"] for group in template.param_groups]
        self.needs_closure = _needs_closure(template)
        self._is_sparse_only = isinstance(template, torch.optim.SparseAdam)
        # Optimisers from other libraries may call .view(-1) on a gradient.
        self._any_format = type(template).__module__.startswith("torch.")
        self._is_elementwise = self._any_format and type(template).__name__ != "Adafactor"
        self._may_write_gradient = like.clip is not None or not _only_reads_gradients(template)
        inner = SGD(float(self._initial_rates[0] or 1.0), 0.0)  # only its learning rate is used
        super().__init__(inner, like.steps, like.clip, like.warmup, like.total, like.last_lr)
        self.fresh = like.fresh
        self.spec = like.spec
        self.counts_run_steps = like.counts_run_steps
        self.first_draw = first_draw
        self.local_epochs = like.local_epochs
        if scheduler is not None:
            per_epoch = epoch_steps or like.count_epoch_steps(task)
            self.lr_schedule = scheduler.bind(per_epoch, 1.0, partial(self._build, self._model))
        if None in self._initial_rates:
            self._leave_rates_to_optimizer(type(template).__name__)
        self._layout: StateLayout | None = None
        self._layout_device = self._model.device  # where the model was when it was measured
        if not (self.fresh or DEFERS_CHECKS.get()):
            self._measure_state(torch.tensor(task.initial(0), device=self._model.device))

    def __getstate__(self) -> dict[str, Any]:
        rebuilt = "_optimizers", "_stand_in", "_positions"
        return {name: value for name, value in vars(self).items() if name not in rebuilt}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _optimizers=WeakKeyDictionary())
        # The first optimiser would import it, for seconds, in the job that measures the speed.
        import_module("torch._dynamo")

    # -- The optimiser -------------------------------------------------------------------------

    @property
    def device(self) -> torch.device:
        """Where the optimiser steps."""
        return self._model.device

    @property
    def steps_on_dense_gradient(self) -> bool:
        """Whether a step of the optimiser takes one dense gradient."""
        return not (self.needs_closure or self._is_sparse_only)

    def build_optimizer(self) -> Optimizer:
        """Return a new optimiser, whose options show those of the run."""
        return self._build(self._model)

    def _build(self, model: TorchModel) -> Optimizer:
        """Return a new optimiser for ``model``, which may be a replica.

        The factory is always passed the user's original module, which it may refer to directly.
        """
        original = self._model.parameters()
        optimizer = self._factory.build(
            self._model.module, dict(zip(self._names, original, strict=True))
        )
        replicas = dict(zip(map(id, original), model.parameters(), strict=True))
        for group in optimizer.param_groups:
            if any(p.requires_grad and id(p) not in replicas for p in group["params"]):
                raise ConfigError(
                    "optimizer: it has parameters that are not the task's. Build it from the "
                    "parameters, or the model, that the factory is passed."
                )
            group["params"][:] = [replicas[id(p)] for p in group["params"] if p.requires_grad]
        initial = {
            replicas[id(p)]: state for p, state in optimizer.state.items() if p.requires_grad
        }
        optimizer.state.clear()
        optimizer.state.update(initial)  # Adagrad has state before its first step
        return optimizer

    def _check_optimizer(self, optimizer: Optimizer) -> None:
        """Reject a doubled weight decay, and warn of parameters that the optimiser lacks."""
        groups = optimizer.param_groups
        if self._weight_decay and any(group.get("weight_decay") for group in groups):
            raise ConfigError(
                f"weight_decay is set twice, for the run and in its {type(optimizer).__name__} "
                "(whose default may not be 0). Set it in the optimizer only."
            )
        stepped = {id(p) for group in groups for p in group["params"]}
        named = zip(self._names, self._model.parameters(), strict=True)
        omitted = [name for name, p in named if id(p) not in stepped]
        if omitted:
            log.warning(
                "optimizer: %d trainable parameters (%s, ...) are not in it, and will not change",
                len(omitted),
                omitted[0],
            )

    def _leave_rates_to_optimizer(self, name: str) -> None:
        """Drop the schedule of an optimiser with lr=None, if it only reports that one's rates."""
        # A torch scheduler that multiplies the rate has already failed on None.
        only_reports = isinstance(self.lr_schedule, TorchSchedulerRates)
        if (self.lr_schedule and not only_reports) or self.warmup or self.total is not None:
            raise ConfigError(
                f"scheduler: {name} has lr=None and chooses its own learning rate. Remove the "
                "schedule, or give it an lr (Adafactor also needs relative_step=False)."
            )
        self.lr_schedule = None

    def _measure_state(self, x: Tensor) -> None:
        """Find the layout of the state from steps with made-up gradients, and check it."""
        model = self._model
        optimizer = self._build(self._model)
        parameters = model.parameters()
        if self.lr_schedule is not None:  # OneCycleLR gives a plain SGD its momentum
            settings = self.lr_schedule.settings(0, self._initial_rates)
            for group, values in zip(optimizer.param_groups, settings, strict=True):
                group.update(values, lr=group["lr"])

        def step(shift: float = 0.0) -> None:
            def closure() -> Tensor:
                _clear_gradients(optimizer, parameters)
                for parameter in parameters:
                    grad = parameter.detach() + 0.5
                    parameter.grad = grad.to_sparse(1) if self._is_sparse_only else grad
                    if shift:  # as a method would, but with the gradient of the other trials
                        parameter.data.add_(shift)
                if shift:
                    update_masters(optimizer)
                squares = [((p.detach() + 0.5) ** 2).sum() for p in parameters]
                return sum(squares[1:], squares[0]) / 2

            seed(0)
            self._step_optimizer(optimizer, closure)

        with generators(model.device) as seed:
            with model.loaded(x.clone()):
                try:
                    for _ in range(TRIAL_STEPS):
                        step()
                except (RuntimeError, ValueError, TypeError) as error:
                    raise ConfigError(
                        f"optimizer cannot step this model: {error}\nIf it needs a real backward "
                        'pass, as that of Opacus does, use work="local-steps(fresh=true)".'
                    ) from error
                layout = StateLayout(optimizer, parameters)
                shared = SharedOptimizer(optimizer, parameters, layout)
                tensors, scalars = shared.export_state()
            repeats = []
            may_hide_masters = not (is_of_torch(optimizer) or self.needs_closure)
            for shift in (0.0, 0.0, TRIAL_SHIFT) if may_hide_masters else (0.0, 0.0):
                repeats.append(x.clone())
                with model.loaded(repeats[-1]):
                    shared.attach(tensors.clone(), scalars)
                    step(shift)
                    _collect_parameters(model, repeats[-1])
        if not torch.allclose(repeats[0], repeats[1], rtol=0, atol=0, equal_nan=True):
            raise ConfigError(
                f"optimizer: {type(optimizer).__name__} keeps state outside its .state and "
                '.param_groups, which workers would share. Move it there, or use work="local-steps('
                'steps=..., fresh=true)".'
            )
        if may_hide_masters and torch.equal(repeats[0], repeats[2]):
            self.overwriting_optimizer = type(optimizer).__name__
        unused = SharedOptimizer(self._build(model), parameters, layout)
        tensors, self._initial_scalars = unused.export_state()
        self._initial_tensors = to_numpy(tensors) if tensors.any() else None
        self._layout = layout

    def _follow_model(self) -> None:
        """Measure the state again if the model has moved: some entries follow their parameter."""
        if self._layout is not None and self._model.device != self._layout_device:
            self._optimizers.clear()
            self._measure_state(self._model.read_parameters())
            self._layout_device = self._model.device

    @contextmanager
    def _use_optimizer(
        self, model: TorchModel, state: WorkerState, row: int
    ) -> Iterator[Optimizer]:
        """Yield an optimiser of the loaded ``model`` whose steps update one row of ``state``."""
        if self._layout is None:
            yield self._build(model)
            return
        parameters = model.parameters()
        if model not in self._optimizers:
            self._optimizers[model] = SharedOptimizer(self._build(model), parameters, self._layout)
        shared = self._optimizers[model]
        rows: Array | None = state.get(TENSORS)
        stored = parameters[0].detach().new_empty(0) if rows is None else _as_tensor(rows[row])
        in_place = self._can_step_on(stored, parameters[0].device)
        tensors = stored if in_place else _copy_vector(stored, parameters[0].device)
        scalars: Array = state[SCALARS][row] if SCALARS in state else np.empty(0)
        # Views that outlive the run must not hold the memory of a whole fleet.
        reuse_views = in_place and rows is not None and count_held_bytes(rows) == stored.nbytes
        shared.attach(tensors, to_numpy(scalars), reuse_views)
        yield shared.optimizer
        after = shared.detach()
        scalars[:] = torch.from_numpy(after) if is_tensor(scalars) else after  # type: ignore[assignment]
        if not in_place:
            stored.copy_(tensors)

    def _can_step_on(self, stored: Tensor, device: torch.device) -> bool:
        """Return whether the optimiser can use this memory, and rounds there as anywhere else."""
        if stored.device != device or not stored.is_contiguous():
            return False
        return self._is_elementwise or stored.data_ptr() % ALIGNMENT == 0

    def set_step_changes(self, changes: StepChanges) -> None:
        """Set how the method changes the optimiser's steps."""
        self._changes = changes
        if changes.measurement is not None:
            self._sample = EntrySample(self._model.sizes)
        if changes.form is StepForm.WITHOUT_MOMENTUM and self._layout is not None:
            self._optimizers = WeakKeyDictionary()
            self._measure_state(self._model.read_parameters())  # SGD then has none

    @property
    def _measurement(self) -> Measurement | None:
        return self._changes and self._changes.measurement

    def fix_rate(self) -> None:
        """Use the fixed factor instead of measuring one, as release 0.7 did."""
        self._changes = self._changes and self._changes._replace(measurement=None)

    @synchronized
    def convert_state(self, state: WorkerState, form: StepForm) -> WorkerState:
        """Return the state of one optimiser whose earlier steps had another ``form``."""
        assert self._changes is not None
        old, before = copy(self), self._changes._replace(form=form, measurement=None)
        old.set_step_changes(before)
        if METER in state and form is not self._changes.form:
            before = before._replace(rate_factor=float(state[METER][0]) or 1.0)
        assert old._layout is not None
        assert self._layout is not None
        parameters, x = self._model.parameters(), self._model.read_parameters()
        with self._model.loaded(x):
            optimizer = self._build(self._model)
            tensors = x.new_tensor(state.get(TENSORS, []))
            scalars = to_numpy(state.get(SCALARS, np.empty(0)))
            SharedOptimizer(optimizer, parameters, old._layout).attach(tensors, scalars)
            optimizer.state.update(convert_states(optimizer, before, self._changes))
            tensors, scalars = SharedOptimizer(optimizer, parameters, self._layout).export_state()
        converted = {TENSORS: to_numpy(tensors), SCALARS: scalars}
        kept = {METER: state[METER]} if METER in state and self._changes.steps > 1 else {}
        return {name: converted[name] for name in self.optimizer_state_names} | kept

    def init_meters(self, n: int) -> WorkerState:
        """Return the state of n new meters, if the method measures the length of its steps."""
        if self._measurement is None:
            return {}
        return {METER: np.tile(make_meter_state(self._sample), (n, 1))}

    def _open_meter(self, state: WorkerState) -> StepMeter | None:
        """Return the meter in one optimiser's ``state``; None if the factor is fixed."""
        measurement = self._measurement
        if measurement is None:
            return None
        if METER in state:
            return StepMeter(measurement, self._sample, state[METER][0])
        if measurement.is_required:
            raise ConfigError(
                f"algorithm: this run of {measurement.method} began with rate=fixed, and cannot "
                "change to rate=measured. Leave rate out, or start a new run."
            )
        return None

    def _start_sample(self, options: StepOptions, vectors: list[Array]) -> PendingSample:
        """Start to copy the sampled entries of each vector to the host."""
        if self.device.type == "cpu":
            rows = [to_numpy(vector)[self._sample.positions] for vector in vectors]
            return PendingSample(options, Download([np.stack(rows)]))
        if self._positions is None or self._positions.device != self.device:
            self._positions = to_device(self._sample.positions, self.device)
        values = torch.stack([self._load(vector)[self._positions] for vector in vectors])
        return PendingSample(options, Download([values]))

    def _step_optimizer(
        self,
        optimizer: Optimizer,
        closure: Callable[[], Tensor],
        changes: StepChanges | None = None,
    ) -> Tensor:
        """Take one step, and return the loss before it."""
        loss: Tensor
        update_masters(optimizer)
        if self.needs_closure:
            loss = optimizer.step(closure)  # type: ignore[arg-type, assignment]
        else:
            loss = closure()
            changes = changes or self._changes
            with nullcontext() if changes is None else changes.apply_to(optimizer):
                optimizer.step()
        return loss

    # -- Work ----------------------------------------------------------------------------------

    @property
    def optimizer_state_names(self) -> tuple[str, ...]:
        if self._layout is None or not self._layout.scalar_size:
            return ()
        return (TENSORS, SCALARS) if self._layout.tensor_size else (SCALARS,)

    def init_state(self, n: int, x: Array) -> WorkerState:
        """Return the state of n new optimisers. The moments are tensors if ``x`` is one."""
        if self._layout is None:
            return {}
        shape = (n, self._layout.tensor_size)
        tensors = x.new_zeros(shape) if is_tensor(x) else np.zeros(shape, x.dtype)
        initial = self._initial_tensors
        if initial is not None:
            tensors[:] = to_device(initial, x.device) if is_tensor(x) else initial  # type: ignore[assignment]
        state = {TENSORS: as_declared(tensors), SCALARS: np.tile(self._initial_scalars, (n, 1))}
        return {name: state[name] for name in self.optimizer_state_names}

    @synchronized
    def update(
        self,
        task: Any,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        self._follow_model()
        state = self._select_state(kept)
        total = int(steps.sum())
        deadline_s = get_deadline_s()
        batch = getattr(task, "batch", 1)
        step_bytes = 8 * (2 + (batch if isinstance(batch, int) else 1))  # the samples' indices
        check_memory("work", f"jobs of {total:,} local steps in all", total * step_bytes)
        jobs = [
            (np.full(count, shard), np.arange(first, first + count))
            for shard, first, count in zip(worker, draw, steps, strict=True)
        ]
        buffers: list[Any] = [None] * len(x)
        samples: list[Any] = [None] * len(x)
        if self._on_module:
            buffers = task.find_job_buffers(worker, draw)
            with self._draw_minibatches():
                task.start_loading(*map(np.concatenate, zip(*jobs, strict=True)))
                samples = [(task.rows(*job), task.numbers(*job)) for job in jobs]

        channels_last = bool(self._on_module and self._any_format and task.execution.channels_last)
        schedules = [rule.lr_schedule for rule in self._list_job_rules(worker, draw)]
        start = self._load(x)
        updates = torch.empty_like(start, memory_format=torch.contiguous_format)

        def train(model: TorchModel, seeded: Seeded, job: int) -> JobOutcome:
            backward = partial(self._backward, task, model, seeded, jobs[job], samples[job])
            # Products round by address, so a job cannot train in just any row of a batch.
            y = updates[0].copy_(start[0]) if len(x) == 1 else _copy_vector(start[job])
            correct = None
            if GRADIENT_SUM in kept:
                gradient_sum = torch.zeros_like(y)
                correction = self._load(kept[CORRECTION][job])
                correct = partial(model.correct_gradients, correction, gradient_sum)
            with model.loaded(y, buffers[job], channels_last):
                with self._use_optimizer(model, state, job) as optimizer:
                    draws = jobs[job][1]
                    loss = self._train(
                        model,
                        optimizer,
                        backward,
                        draws,
                        schedules[job],
                        deadline_s,
                        correct=correct,
                    )
                _collect_parameters(model, y)
                buffers_after = model.read_buffers()
            if correct is not None:
                kept[GRADIENT_SUM][job] = to_numpy(gradient_sum)
            torch.sub(start[job], y, out=updates[job])
            return loss, buffers_after

        results = self._map_jobs(task, train, state, len(x))
        for row, (_, buffers_after) in zip(buffers, results, strict=True):
            if row is not None:
                row[:] = buffers_after
        losses = np.array([loss for loss, _ in results])
        if task.worker_weights is not None:
            losses = losses * task.worker_weights[worker]
            updates *= updates.new_tensor(task.worker_weights[worker])[:, None]
        return losses, updates if is_tensor(x) else to_numpy(updates)

    @synchronized
    def apply_gradient(
        self,
        x: Array,
        gradient: Array,
        state: WorkerState,
        index: int,
        progress: RunProgress | None = None,
        momentum: Array | None = None,
    ) -> Array:
        """Take step number ``index`` from ``x [d]`` with a given gradient, instead of a job's.

        Args:
            x: The model, which is not modified.
            gradient: The gradient ``[d]``, which is not modified.
            state: One optimiser's state, with one row. It must be writable, and is updated.
                If it has a meter, call ``update_meters`` before its next use.
            index: The number of earlier steps.
            progress: How far the run has come, if the schedule follows that.
            momentum: MoTEF's M, if the method measures the length of its steps.

        Returns:
            The new model, which is a tensor if ``x`` is one.
        """
        self._follow_model()
        with generators(self._model.device) as seed:
            seed(index)
            return self._step_model(self._model, x, gradient, state, index, progress, momentum)

    def apply_beside_jobs(
        self,
        x: Array,
        gradient: Array,
        state: WorkerState,
        index: int,
        progress: RunProgress | None = None,
    ) -> Array:
        """Like ``apply_gradient``, while another thread uses the module and the generators."""
        if self._stand_in is None or self._stand_in.device != self._model.device:
            self._stand_in = self._make_stand_in()
        return self._step_model(self._stand_in, x, gradient, state, index, progress)

    @synchronized
    def _make_stand_in(self) -> TorchModel:
        """Return a model of the same parameters, and build all that has to read the real one."""
        self._follow_model()
        module = nn.ParameterList(nn.Parameter(p.data) for p in self._model.parameters())
        model = TorchModel(module, None, _no_arguments)
        model.device = self._model.device
        assert self._layout is not None
        optimizer = self._build(model)
        self._optimizers[model] = SharedOptimizer(optimizer, model.parameters(), self._layout)
        self._set_rates(optimizer, 0, self.lr_schedule)
        return model

    @synchronized
    def is_random(self) -> bool:
        """Return whether a step draws from the global generators."""
        x = self._model.read_parameters()
        with generators(self._model.device):
            before = drawn()  # of the CPU; on a device only the results show it
            first, second = (
                to_numpy(self._step_model(self._model, x, x + 0.5, self.init_state(1, x), 1, None))
                for _ in range(2)
            )
            return drawn() != before or not np.array_equal(first, second, equal_nan=True)

    def _step_model(
        self,
        model: TorchModel,
        x: Array,
        gradient: Array,
        state: WorkerState,
        index: int,
        progress: RunProgress | None,
        momentum: Array | None = None,
    ) -> Array:
        y = _copy_vector(self._load(x))
        schedule = self.follow_run(index, progress).lr_schedule
        g = self._load(gradient)
        g = _copy_vector(g) if self._may_write_gradient else g.contiguous()
        meter, changes = self._open_meter(state), self._changes
        options: StepOptions | None = None
        samples: list[PendingSample] = []

        def set_gradient(step: int) -> Tensor:
            self._set_gradient(model, g)
            return torch.zeros(())

        def start_sample() -> None:  # after clipping, so that it leaves a GPU during the step
            if options is not None:
                vectors: list[Array] = [g] if momentum is None else [gradient, momentum]
                samples.append(self._start_sample(options, vectors))

        draws = np.array([index])
        with model.loaded(y):
            with self._use_optimizer(model, state, 0) as optimizer:
                if meter is not None and changes is not None:
                    self._set_rates(optimizer, index, schedule)
                    options = read_step_options(optimizer, model.parameters(), changes)
                    changes = meter.adjust(changes, options)
                    if (scale := meter.find_gradient_scale(options)) != 1:
                        g = g * scale
                self._train(
                    model,
                    optimizer,
                    set_gradient,
                    draws,
                    schedule,
                    changes=changes,
                    correct=start_sample,
                )
                if changes is not None and changes.parts > 1:
                    distances = changes.find_look_ahead(optimizer)
                    self._look_ahead = [distances.get(id(p), 0.0) for p in model.parameters()]
            _collect_parameters(model, y)
        if meter is not None and samples:
            defer_meter_updates(state, [partial(self._add_sample, meter, samples[0])])
        return y if is_tensor(x) else to_numpy(y)

    def find_lead(self, before: Array, x: Array) -> Array:
        """Return how far a job starts ahead, if the last step has led from ``before`` to ``x``."""
        lead, offset = as_declared(x - before), 0
        for size, distance in zip(self._model.sizes, self._look_ahead, strict=True):
            lead[offset : offset + size] *= distance
            offset += size
        return lead

    def _add_sample(self, meter: StepMeter, sample: PendingSample) -> None:
        meter.add(sample.read_values(), sample.options)
        if meter.alarm > self._logged_alarm:
            self._logged_alarm = meter.alarm
            log.warning("%s", meter.describe_alarm())

    def step_on_gradient(
        self,
        task: Task,
        x: NDArray,
        gradient: NDArray,
        state: WorkerState,
        draw: int,
        progress: RunProgress | None,
    ) -> NDArray:
        if self.needs_closure:
            raise ConfigError(
                "warmup_steps: this optimiser computes several gradients per step, which cannot be "
                "averaged. Remove warmup_steps, or use another optimiser."
            )
        return as_declared(self.apply_gradient(x, gradient, state, draw, progress))

    def _load(self, x: Array) -> Tensor:
        """Return ``x`` as a tensor for the model, which may share its memory."""
        tensor: Tensor = x if is_tensor(x) else to_device(x, self._model.device)
        return tensor

    def _select_state(self, kept: WorkerState) -> WorkerState:
        """Return the optimiser's entries of ``kept``, in which read-only ones are replaced."""
        for name in self.optimizer_state_names:
            if not is_tensor(kept[name]) and not kept[name].flags.writeable:
                kept[name] = kept[name].copy()
        return {name: kept[name] for name in self.optimizer_state_names}

    def _map_jobs(
        self,
        task: Any,
        train: Callable[[TorchModel, Seeded, int], JobOutcome],
        state: WorkerState,
        count: int,
    ) -> list[JobOutcome]:
        """Call ``train`` for each job. Threads may have to repeat jobs, from a backup of state."""
        if not self._on_module:
            return [map_jobs(self._model, train, [job])[0] for job in range(count)]
        pool = POOL.get()
        results: list[JobOutcome] = []
        if pool is None or count == 1 or not state:
            results += task.map_jobs(train, range(count))
            return results
        backups: dict[int, WorkerState] = {}

        def train_repeatably(model: TorchModel, seeded: Seeded, job: int) -> JobOutcome:
            if job in backups:
                for name, rows in state.items():
                    rows[job] = backups[job][name]
            else:
                backups[job] = copy_rows(state, job)
            return train(model, seeded, job)

        group_size = JOBS_PER_THREAD * pool.size
        for first in range(0, count, group_size):
            results += task.map_jobs(train_repeatably, range(first, min(first + group_size, count)))
            backups.clear()
        return results

    def _train(
        self,
        model: TorchModel,
        optimizer: Optimizer,
        backward: Callable[[int], Tensor],
        draws: NDArray,
        schedule: ScheduledRates | None,
        deadline_s: float | None = None,
        changes: StepChanges | None = None,
        correct: Callable[[], None] | None = None,
    ) -> float:
        """Take a job's steps on the loaded model, and return their mean loss."""
        parameters = model.parameters()
        losses = []
        for step, draw in enumerate(draws.tolist()):
            check_deadline(deadline_s)
            self._set_rates(optimizer, draw, schedule)
            closure = partial(self._differentiate, optimizer, parameters, backward, step, correct)
            losses.append(self._step_optimizer(optimizer, closure, changes))
        return torch.stack(losses).detach().cpu().double().mean().item()

    def _set_rates(self, optimizer: Optimizer, draw: int, schedule: ScheduledRates | None) -> None:
        """Apply the warm-up and the schedule for minibatch index ``draw``."""
        if schedule is None and not self.warmup and self.total is None:
            return
        settings: list[dict[str, Any]] = [{"lr": rate} for rate in self._initial_rates]
        if schedule is not None:
            settings = schedule.settings(self.count_steps(draw), self._initial_rates)
        factor = self.unscheduled_rate(draw) / self.inner.lr
        for group, values in zip(optimizer.param_groups, settings, strict=True):
            group.update(values, lr=values["lr"] * factor)

    def _differentiate(
        self,
        optimizer: Optimizer,
        parameters: list[Tensor],
        backward: Callable[[int], Tensor],
        step: int,
        correct: Callable[[], None] | None,
    ) -> Tensor:
        """Set the gradients for a step, ``correct`` them after clipping, and return the loss."""
        _clear_gradients(optimizer, parameters)
        loss = backward(step)
        for parameter in parameters:
            grad = parameter.grad
            if grad is not None and grad.is_sparse and not self._is_sparse_only:
                parameter.grad = grad.to_dense()
        if self.clip is not None:
            nn.utils.clip_grad_norm_(parameters, self.clip)
        if correct is not None:
            correct()
        if self._weight_decay:
            for parameter in parameters:
                if parameter.grad is not None:
                    decayed = parameter.grad.add(parameter.detach(), alpha=self._weight_decay)
                    parameter.grad = decayed
        return loss

    def _backward(
        self,
        task: Any,
        model: TorchModel,
        seeded: Seeded,
        job: tuple[NDArray, NDArray],
        samples: Any,
        step: int,
    ) -> Tensor:
        """Add the gradient of one local step to ``.grad``, without its worker's weight."""
        if self._on_module:
            rows, numbers = samples
            return model.backward(task.load_batches(rows[step], numbers[step], seeded))
        shard, draw = (part[step : step + 1] for part in job)
        y = model.read_parameters()[None]
        losses, gradients = self._compute_gradients(
            task, as_declared(y) if task.computes_on_device else y.numpy(), shard, draw
        )
        weight = 1.0 if task.worker_weights is None else float(task.worker_weights[shard[0]])
        gradient = torch.as_tensor(gradients[0], dtype=y.dtype) / weight
        self._set_gradient(model, gradient)
        return torch.as_tensor(losses[0]) / weight

    def _set_gradient(self, model: TorchModel, gradient: Tensor) -> None:
        """Put ``gradient [d]`` into ``.grad`` of the parameters that have one."""
        parameters = model.parameters()
        for parameter, piece in zip(parameters, model.split(gradient), strict=True):
            parameter.grad = piece.to_sparse(1) if self._is_sparse_only else piece
        drop_zero_gradients([parameters[index] for index in self._optional])


def make_vector_model(task: Task) -> TorchModel:
    """Return a model that only holds parameters, one for each part of the task's vector."""
    x = torch.tensor(task.initial(0))
    module = nn.ParameterList(x[part].clone() for part in task.parts.values())
    return TorchModel(module, None, _no_arguments)


def _no_arguments(inputs: object, targets: object) -> tuple[tuple[()], dict[str, object]]:
    return (), {}


def _clear_gradients(optimizer: Optimizer, parameters: list[Tensor]) -> None:
    """Start a step as a training loop does. Some optimisers clear more than ``.grad``."""
    for parameter in parameters:  # first, since a gradient may be a view of the caller's memory
        parameter.grad = None
    # The inherited method does only the same, and takes a twentieth of a small model's step.
    if getattr(optimizer.zero_grad, "__func__", None) is not Optimizer.zero_grad:
        optimizer.zero_grad()


def _as_tensor(row: Array) -> Tensor:
    """Return a tensor with the memory of ``row``."""
    tensor: Tensor = row if is_tensor(row) else torch.from_numpy(row)
    return tensor


def _copy_vector(vector: Tensor, device: torch.device | None = None) -> Tensor:
    """Return a contiguous copy in new memory, by default on the same device."""
    empty = torch.empty(len(vector), dtype=vector.dtype, device=device or vector.device)
    return empty.copy_(vector)


def _collect_parameters(model: TorchModel, y: Tensor) -> None:
    """Copy into the loaded vector ``y`` the parameters that are not views of it.

    Those are channels-last weights, and any whose ``.data`` the optimiser or the module replaced.
    """
    offset = 0
    address = y.data_ptr()
    for parameter, size in zip(model.parameters(), model.sizes, strict=True):
        if parameter.data_ptr() != address + offset * y.itemsize or not parameter.is_contiguous():
            y[offset : offset + size].view(parameter.shape).copy_(parameter.detach())
        offset += size


def _only_reads_gradients(optimizer: Optimizer) -> bool:
    """Return whether a step is known to leave ``.grad`` unchanged. Nesterov SGD may not."""
    if type(optimizer) not in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW):
        return False  # first, since one that wraps another may have no hooks at all
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        return False
    return not any(group.get("nesterov") for group in optimizer.param_groups)


def _needs_closure(optimizer: Optimizer) -> bool:
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    return closure is not None and closure.default is closure.empty
