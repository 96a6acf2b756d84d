"""Minibatch gradients, exact gradients and Hessian products of a torch model, for many jobs."""

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import NamedTuple, cast

import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.workers.tasks.shards import BatchSize
from offbeat.workers.tasks.torch.device import is_out_of_memory
from offbeat.workers.tasks.torch.evaluation import DataSplit, ModelEvaluator
from offbeat.workers.tasks.torch.execution import VMAP_FROM, Execution
from offbeat.workers.tasks.torch.jobs import Seeded, map_jobs
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.samples import Batch, generators, stacked
from offbeat.workers.tasks.torch.scope import SCOPE
from offbeat.workers.tasks.torch.shortcuts import Shortcuts
from offbeat.workers.tasks.torch.task_data import TaskData

Vmapped = Callable[..., tuple[Tensor, Tensor]]

log = logging.getLogger("offbeat")
MIN_VMAP_JOBS = 5  # number of jobs from which one vmapped call beats a loop


class Minibatches(NamedTuple):
    """What k jobs compute on, besides their parameters.

    Args:
        rows: The samples of each, ``[k, B]``.
        numbers: The seed of each.
        buffers: The buffers of each, which its gradient updates; None for the initial ones.
        load_batches: Returns a job's batches, given its rows, its seed and ``Seeded``.
    """

    rows: NDArray | list[NDArray]
    numbers: list[int]
    buffers: list[NDArray | None]
    load_batches: Callable[[NDArray, int, Seeded], list[Batch]]

    def load(self, job: int, seeded: Seeded) -> list[Batch]:
        """Seed the global generators for one of the jobs, and return its batches."""
        return self.load_batches(self.rows[job], self.numbers[job], seeded)


@dataclass
class Gradients:
    """Differentiates a task's model: job by job, in threads, or in one call of ``vmap``.

    Args:
        model: The module and the loss.
        data: The task's data.
        shortcuts: The faster paths that the model allows.
        execution: The path that the run has chosen.
        workers: The number of workers.
        batch: Samples per forward pass.
        compiles: Whether the call for all workers is compiled.
        is_trusted: Whether model and data are known to be stateless and deterministic.
    """

    model: TorchModel
    data: TaskData
    shortcuts: Shortcuts
    execution: Execution
    workers: int
    batch: BatchSize
    compiles: bool
    is_trusted: bool

    @cached_property
    def vmaps(self) -> bool:
        """Whether many jobs are computed in one call of ``vmap``."""
        if self.execution.path not in (None, "legacy"):
            return self.execution.path == "vmap"
        if self.is_trusted and self.model.device.type == "cpu":  # a CPU is faster in a loop
            return False
        if self.execution.path is None and not self._fits_vmap():
            return False
        if not self.shortcuts.vmap:
            log.warning("this module cannot be vmapped; jobs are computed one at a time")
        return self.shortcuts.vmap

    def _fits_vmap(self) -> bool:
        return self.batch == "full" or self.shortcuts.fits_vmap(self.batch, self.workers)

    def map_jobs[Item, Value](
        self, compute: Callable[[TorchModel, Seeded, Item], Value], items: Sequence[Item]
    ) -> list[Value]:
        """Return ``compute(model, seeded, item)`` for each item, in threads if the run has any."""
        return map_jobs(
            self.model,
            compute,
            items,
            model_may_draw=not self.is_trusted,
            data_may_draw=not self.data.is_plain,
        )

    def copy_for_module(self, x: Tensor) -> Tensor:
        """Return ``x`` for loading into the module; a copy, if the module might write to it."""
        return x.detach() if self.is_trusted else x.detach().clone()

    def compute(self, x: Tensor, jobs: Minibatches) -> tuple[Tensor, Tensor]:
        """Return the losses ``[k]`` and gradients ``[k, d]`` at the models ``x [k, d]``."""
        min_jobs = MIN_VMAP_JOBS if self.execution.path == "vmap" else VMAP_FROM
        if len(x) >= min_jobs and self.vmaps:
            vmapped = self._try_vmap(x, jobs)
            if vmapped is not None:
                return vmapped
        gradients = torch.empty_like(x, memory_format=torch.contiguous_format)
        channels_last = bool(self.execution.channels_last)
        # The result's memory can hold the module's copy of x until the gradient replaces it. Rows
        # after the first are not aligned as a new tensor is, which could change the rounding.
        reuses_result = len(x) == 1 and not self.is_trusted

        def differentiate(
            model: TorchModel, seeded: Seeded, job: int
        ) -> tuple[Tensor, NDArray | None]:
            batches = jobs.load(job, seeded)
            if reuses_result:
                parameters = gradients[job].copy_(x[job].detach())
            else:
                parameters = self.copy_for_module(x[job])
            with model.loaded(parameters, jobs.buffers[job], channels_last):
                loss = model.backward(batches)
                after = model.read_buffers()
                model.read_gradient(out=gradients[job])
                return loss, after

        losses, after = zip(*self.map_jobs(differentiate, range(len(x))), strict=True)
        _store_buffers(jobs.buffers, after)
        return torch.stack(losses).to(x.dtype), gradients

    def _try_vmap(self, x: Tensor, jobs: Minibatches) -> tuple[Tensor, Tensor] | None:
        """Return losses and gradients from one call; None if they must be computed singly."""
        compiled = self.compiles and len(x) == self.workers
        with generators(self.model.device) as seed:
            try:
                call = _compile_vmap_gradients() if compiled else None
                rows = cast(NDArray, jobs.rows)  # vmap needs minibatches of one size
                losses, gradients = self.compute_vmapped(x, rows, jobs.numbers, seed, call)
            except Exception as error:  # torch's compilation errors share no base class
                reason = str(error).strip().partition("\n")[0]
                if is_out_of_memory(error):  # a loop would fit, but would round differently
                    raise ComputeError(
                        f"TorchTask: {len(x)} jobs in one call of vmap do not fit in the memory of "
                        f"{self.model.device}. Free memory, or start the run with execution.path = "
                        f'"serial" ({reason})'
                    ) from error
                if compiled:
                    raise ConfigError(
                        f"TorchTask: leave compile out; it failed: {reason}"
                    ) from error
                if not isinstance(error, RuntimeError | ValueError):
                    raise
                log.info("these jobs cannot be vmapped and are computed singly: %s", error)
                return None  # a real mistake shows again in the loop
        if math.isnan(losses.sum()):  # on a device, this waits once for all the jobs
            return None  # only the loop can tell a batch of ignored labels from divergence
        return losses, gradients

    def compute_vmapped(
        self,
        x: Tensor,
        rows: NDArray,
        numbers: list[int],
        seed: Callable[[int], None],
        call: Vmapped | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Return the losses and gradients of k jobs from one call of ``vmap``.

        Args:
            x: The models ``[k, d]``.
            rows: The samples of each job, ``[k, B]``.
            numbers: The seed of each job.
            seed: Seeds the global generators.
            call: The compiled form of the vmapped function, if there is one.

        Raises:
            RuntimeError, ValueError: The module cannot be vmapped, or cannot be computed.
        """
        if self.data.is_plain:
            inputs, targets = self.data.train.batch(rows)
        else:
            batches = []
            for job_rows, number in zip(rows, numbers, strict=True):
                seed(number)
                batches += self.data.load_job(job_rows, number)
            inputs, targets = stacked(batches)
        gradients, losses = (call or _vmap_gradients)(
            self.model, self.copy_for_module(x), inputs, targets
        )
        return losses.detach().reshape(len(x)).to(x.dtype), gradients.detach()

    def compute_exact(
        self,
        x: Tensor,
        shards: Sequence[NDArray],
        job_buffers: list[NDArray | None],
        evaluator: ModelEvaluator,
        train: DataSplit,
    ) -> tuple[Tensor, Tensor]:
        """Return the losses ``[k]`` and gradients ``[k, d]`` over each job's whole shard."""
        scope = SCOPE.get()
        objective = self.model.objective
        if objective is not None and objective.is_random:
            objective = None

        def differentiate(
            model: TorchModel, seeded: Seeded, job: int
        ) -> tuple[float, Tensor, NDArray | None]:
            buffers = job_buffers[job] if scope is None else scope.buffers
            with evaluator.loaded(model, x[job], buffers, batch_statistics=scope is None):
                value, gradient = evaluator.differentiate(
                    model, seeded, train, shards[job], objective
                )
                return value, gradient, model.read_buffers()

        evaluator.expect_gradients(train, shards)
        values, gradients, after = zip(*self.map_jobs(differentiate, range(len(x))), strict=True)
        _store_buffers(job_buffers, after)
        return torch.tensor(values, dtype=x.dtype, device=x.device), torch.stack(gradients)

    def multiply_hessians(self, x: Tensor, v: Tensor, jobs: Minibatches) -> Tensor:
        """Return the products ``[k, d]`` of ``v`` with the Hessians, by double backpropagation."""
        from torch.nn.attention import SDPBackend, sdpa_kernel

        def multiply(model: TorchModel, seeded: Seeded, job: int) -> Tensor:
            batches = jobs.load(job, seeded)
            with model.loaded(self.copy_for_module(x[job]), jobs.buffers[job]):
                return model.multiply_hessian(batches, v[job])

        with sdpa_kernel(SDPBackend.MATH):  # the others have no second derivative
            return torch.stack(self.map_jobs(multiply, range(len(x))))


def _store_buffers(rows: Sequence[NDArray | None], after: Sequence[NDArray | None]) -> None:
    for row, values in zip(rows, after, strict=True):
        if row is not None:
            row[:] = values


def _vmap_gradients(
    model: TorchModel, x: Tensor, inputs: object, targets: object
) -> tuple[Tensor, Tensor]:
    return torch.func.vmap(torch.func.grad_and_value(model.functional_loss))(x, inputs, targets)


@cache
def _compile_vmap_gradients() -> Vmapped:
    """Compile ``_vmap_gradients`` whole or not at all: a fallback would round differently."""
    return torch.compile(_vmap_gradients, fullgraph=True, dynamic=False)
