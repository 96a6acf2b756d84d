"""The gradient methods of ``TorchTask``: minibatch and exact gradients, and Hessian products."""

import logging
import math
from collections.abc import Callable, Sequence
from functools import cache, cached_property
from typing import TYPE_CHECKING, TypeVar

import numpy as np
from numpy.typing import NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.tensors import dtype_of, to_numpy
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.shards import scaled
from offbeat.workers.tasks.torch.buffers import JOB_BUFFERS
from offbeat.workers.tasks.torch.device import is_out_of_memory
from offbeat.workers.tasks.torch.samples import generators, stacked
from offbeat.workers.tasks.torch.scope import SCOPE
from offbeat.workers.tasks.torch.task_evaluation import EvaluationMethods

if TYPE_CHECKING:  # these import torch, which takes a second
    from torch import Tensor

    from offbeat.workers.tasks.torch.jobs import Seeded
    from offbeat.workers.tasks.torch.model import TorchModel

__all__: list[str] = []

Item = TypeVar("Item")
Value = TypeVar("Value")

log = logging.getLogger("offbeat")
VMAP_FROM = 16  # number of workers from which a run considers vmap
MIN_VMAP_JOBS = 5  # number of jobs from which one vmapped call beats a loop


class GradientMethods(EvaluationMethods):
    """The part of ``TorchTask`` that differentiates. Exact gradients reuse the evaluator."""

    @cached_property
    def _vmaps(self) -> bool:
        """Whether many jobs are computed in one call of ``vmap``."""
        if self.execution.path not in (None, "legacy"):
            return self.execution.path == "vmap"
        if self._is_trusted and self.device.type == "cpu":  # a CPU is faster in a loop
            return False
        if self.execution.path is None and not self._fits_vmap():
            return False
        if not self.shortcuts.vmap:
            log.warning("this module cannot be vmapped; jobs are computed one at a time")
        return self.shortcuts.vmap

    def _fits_vmap(self) -> bool:
        return self.batch == "full" or self.shortcuts.fits_vmap(self.batch, self.workers)

    def map_jobs(
        self, compute: Callable[["TorchModel", "Seeded", Item], Value], items: Sequence[Item]
    ) -> list[Value]:
        """Return ``compute(model, seeded, item)`` for each item, in threads if the run has any."""
        from offbeat.workers.tasks.torch.jobs import map_jobs

        plain_data = (self._is_trusted or self._data.direct) and self._augment is None
        return map_jobs(
            self._torch_model,
            compute,
            items,
            model_may_draw=not self._is_trusted,
            data_may_draw=not plain_data,
        )

    @synchronized
    def gradient(self, x: Array, worker: NDArray, draw: NDArray) -> tuple[Array, Array]:
        """Return the losses ``[k]`` and gradients ``[k, d]`` of k minibatches.

        Args:
            x: The models ``[k, d]``. If it is a tensor on the device, so are the results.
            worker: The data shard of each job, ``[k]``.
            draw: The minibatch index of each job, ``[k]``.
        """
        if isinstance(x, np.ndarray):  # not self.gradient: a subclass's would be applied twice
            losses, gradients = GradientMethods.gradient(self, self.load(x), worker, draw)
            return to_numpy(losses), to_numpy(gradients)
        losses, gradients = self._apply_worker_weights(
            worker, *self._compute_gradients(x, worker, draw)
        )
        return losses, gradients

    def _apply_worker_weights(self, worker: NDArray, *parts: "Tensor") -> tuple["Tensor", ...]:
        """Return tensors ``[k, ...]`` multiplied by the workers' weights."""
        weights = self.worker_weights
        if weights is None:
            return parts
        return scaled(self.load(weights[worker].astype(dtype_of(parts[0]))), *parts)

    def _compute_gradients(
        self, x: "Tensor", worker: NDArray, draw: NDArray
    ) -> tuple["Tensor", "Tensor"]:
        """Return unweighted losses and gradients, by ``vmap`` if possible and else job by job."""
        import torch

        rows = self.rows(worker, draw)
        numbers = self.numbers(worker, draw)
        min_jobs = MIN_VMAP_JOBS if self.execution.path == "vmap" else VMAP_FROM
        if len(x) >= min_jobs and self._vmaps:
            vmapped = self._compute_vmapped(x, rows, numbers)
            if vmapped is not None:
                return vmapped
        buffers = self.find_job_buffers(worker, draw)
        gradients = torch.empty_like(x, memory_format=torch.contiguous_format)
        channels_last = bool(self.execution.channels_last)
        # The result's memory can hold the module's copy of x until the gradient replaces it. Rows
        # after the first are not aligned as a new tensor is, which could change the rounding.
        reuses_result = len(x) == 1 and not self._is_trusted

        def differentiate(
            model: "TorchModel", seeded: "Seeded", job: int
        ) -> tuple["Tensor", NDArray | None]:
            batches = self.load_batches(rows[job], numbers[job], seeded)
            if reuses_result:
                parameters = gradients[job].copy_(x[job].detach())
            else:
                parameters = self.copy_for_module(x[job])
            with model.loaded(parameters, buffers[job], channels_last):
                loss = model.backward(batches)
                after = model.read_buffers()
                model.read_gradient(out=gradients[job])
                return loss, after

        results = self.map_jobs(differentiate, range(len(x)))
        for row, (_, after) in zip(buffers, results, strict=True):
            if row is not None:
                row[:] = after
        return torch.stack([loss for loss, _ in results]).to(x.dtype), gradients

    def find_job_buffers(self, worker: NDArray, draw: NDArray) -> list[NDArray | None]:
        """Return each job's buffers; None outside a run, where all jobs have the initial ones."""
        jobs = JOB_BUFFERS.get()
        if jobs is None or self.buffer_layout is None:
            return [None] * len(worker)
        return [jobs.find_row(*job) for job in zip(worker.tolist(), draw.tolist(), strict=True)]

    def copy_for_module(self, x: "Tensor") -> "Tensor":
        """Return ``x`` for loading into the module; a copy, if the module might write to it."""
        return x.detach() if self._is_trusted else x.detach().clone()

    def _compute_vmapped(
        self, x: "Tensor", rows: NDArray, numbers: list[int]
    ) -> tuple["Tensor", "Tensor"] | None:
        """Return losses and gradients from one call; None if they must be computed singly."""
        compiled = self._compiles and len(x) == self.workers
        with generators(self.device) as seed:
            try:
                call = _compile_vmap_gradients() if compiled else None
                losses, gradients = self.together(x, rows, numbers, seed, call)
            except Exception as error:  # torch's compilation errors share no base class
                reason = str(error).strip().partition("\n")[0]
                if is_out_of_memory(error):  # a loop would fit, but would round differently
                    raise ComputeError(
                        f"TorchTask: {len(x)} jobs in one call of vmap do not fit in the memory of "
                        f"{self.device}. Free memory, or start the run with execution.path = "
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

    def together(
        self,
        x: "Tensor",
        rows: NDArray,
        numbers: list[int],
        seed: Callable[[int], None],
        call: Callable[..., tuple["Tensor", "Tensor"]] | None = None,
    ) -> tuple["Tensor", "Tensor"]:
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
        if (self._is_trusted or self._data.direct) and self._augment is None:
            inputs, targets = self._samples(rows)
        else:
            batches = []
            for job_rows, number in zip(rows, numbers, strict=True):
                seed(number)
                batches.append(self._augment_batch(self._samples(job_rows), number))
            inputs, targets = stacked(batches)
        gradients, losses = (call or _vmap_gradients)(
            self._torch_model, self.copy_for_module(x), inputs, targets
        )
        return losses.detach().reshape(len(x)).to(x.dtype), gradients.detach()

    @synchronized
    def full(self, x: Array, worker: NDArray) -> tuple[Array, Array]:
        """Return the losses ``[k]`` and exact gradients ``[k, d]`` over each job's whole shard.

        Dropout is off. Within a job, BatchNorm uses batch statistics and updates its buffers.
        """
        import torch

        if isinstance(x, np.ndarray):
            losses, gradients = GradientMethods.full(self, self.load(x), worker)
            return to_numpy(losses), to_numpy(gradients)
        evaluator = self._evaluator
        train = self._splits["train"]
        scope = SCOPE.get()
        rows = self.find_job_buffers(worker, np.full(len(worker), np.iinfo(np.int64).max))

        def differentiate(
            model: "TorchModel", seeded: "Seeded", job: int
        ) -> tuple[float, "Tensor", NDArray | None]:
            buffers = rows[job] if scope is None else scope.buffers
            with evaluator.loaded(model, x[job], buffers, batch_statistics=scope is None):
                shard = train.shards[worker[job]]
                objective = model.objective
                if objective is not None and objective.is_random:
                    objective = None
                value, gradient = evaluator.differentiate(model, seeded, train, shard, objective)
                return value, gradient, model.read_buffers()

        values, gradients, after = zip(*self.map_jobs(differentiate, range(len(x))), strict=True)
        for row, buffers in zip(rows, after, strict=True):
            if row is not None:
                row[:] = buffers
        means = torch.tensor(values, dtype=x.dtype, device=x.device)
        losses, gradient_rows = self._apply_worker_weights(worker, means, torch.stack(gradients))
        return losses, gradient_rows

    @synchronized
    def hessian(self, x: Array, v: Array, worker: NDArray, draw: NDArray) -> Array:
        """Return the minibatch Hessian-vector products ``[k, d]``, by double backpropagation."""
        import torch
        from torch.nn.attention import SDPBackend, sdpa_kernel

        if isinstance(x, np.ndarray):
            return to_numpy(GradientMethods.hessian(self, self.load(x), self.load(v), worker, draw))
        rows = self.rows(worker, draw)
        numbers = self.numbers(worker, draw)
        buffers = self.find_job_buffers(worker, draw)

        def multiply(model: "TorchModel", seeded: "Seeded", job: int) -> "Tensor":
            batches = self.load_batches(rows[job], numbers[job], seeded)
            with model.loaded(self.copy_for_module(x[job]), buffers[job]):
                return model.multiply_hessian(batches, v[job])

        with sdpa_kernel(SDPBackend.MATH):  # the others have no second derivative
            products = self.map_jobs(multiply, range(len(x)))
        return self._apply_worker_weights(worker, torch.stack(products))[0]


def _vmap_gradients(
    model: "TorchModel", x: "Tensor", inputs: object, targets: object
) -> tuple["Tensor", "Tensor"]:
    import torch

    return torch.func.vmap(torch.func.grad_and_value(model.functional_loss))(x, inputs, targets)


@cache
def _compile_vmap_gradients() -> Callable[..., tuple["Tensor", "Tensor"]]:
    """Compile ``_vmap_gradients`` whole or not at all: a fallback would round differently."""
    import torch

    return torch.compile(_vmap_gradients, fullgraph=True, dynamic=False)
