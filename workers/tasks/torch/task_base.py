"""The state of a ``TorchTask``, and its devices, data partition and minibatches."""

from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Self

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams
from offbeat.core.tensors import allocate_host, to_device
from offbeat.workers.data.partition import divided, held, held_out
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.shards import BatchSize, Draws, Mean, Sampling, factors
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch import validation
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.tasks.torch.features import read_features
from offbeat.workers.tasks.torch.samples import Batch, Samples, generators

if TYPE_CHECKING:  # these import torch, which takes a second
    import torch
    from torch import Tensor, nn

    from offbeat.workers.tasks.torch.jobs import Seeded
    from offbeat.workers.tasks.torch.model import TorchModel
    from offbeat.workers.tasks.torch.shortcuts import Shortcuts

__all__: list[str] = []

OfBatch = Callable[[Any, Any], Any]  # a function of a batch's outputs and targets


class TorchTaskBase(Task):
    """The part of ``TorchTask`` that holds the model and serves batches.

    ``TorchTask.__init__`` sets all attributes that are declared here.
    """

    module: "nn.Module"
    batch: BatchSize
    seed: int
    device: "torch.device"
    execution: Execution
    recompute_buffers: bool
    _torch_model: "TorchModel"
    _initial: NDArray  # [d], the parameters as they were given
    _data: Samples
    _evaluation_sets: dict[str, Samples]  # "validation" and "test", where given
    _partition: str
    _mean: Mean
    _sampling: Sampling
    _holdout: float
    _given_labels: ArrayLike | None
    _accumulate: int
    _augment: Callable[[Any, "torch.Generator"], Any] | None
    _metrics: dict[str, OfBatch]
    _perplexity: bool
    _compiles: bool
    _is_trusted: bool  # whether model and data are known to be stateless and deterministic
    _findings: validation.Findings

    @property
    def is_customised(self) -> bool:
        """Whether it is an instance of a user's subclass, or has had a method replaced."""
        return not is_builtin(self) or "evaluate" in vars(self) or "gradient" in vars(self)

    @property
    def shapes(self) -> list[tuple[str, tuple[int, ...]]]:
        """The names and shapes of the parameters that x is made of, in order."""
        return [*zip(self.tensor_names, map(tuple, self._torch_model.shapes), strict=True)]

    @property
    def torch_model(self) -> "TorchModel":
        """The module and the loss, into which jobs load their parameters."""
        return self._torch_model

    def initial(self, seed: int) -> NDArray:
        """Return the module's parameters as they were given, for every seed."""
        return self._initial.copy()

    @property
    def trial(self) -> validation.Trial:
        """The model with a few samples, for checks."""
        rows, job_rows = validation.choose_trial_rows(len(self._data), self.batch)
        return validation.Trial(self._torch_model, self._initial, self._samples, rows, job_rows)

    @cached_property
    def shortcuts(self) -> "Shortcuts":
        """The faster execution paths that give this model's true gradient."""
        from offbeat.workers.tasks.torch.shortcuts import Shortcuts

        stacks = self._data.stacks and self.batch != "full" and self._accumulate == 1
        return Shortcuts(self.trial, stacks, self._findings.foreign)

    # -- Devices -------------------------------------------------------------------------------

    def to(self, device: str) -> Self:
        """Move the model, loss, metrics and in-memory data to ``device``, and return this task."""
        from offbeat.workers.tasks.torch.model import move_function

        target = devices.found(device)
        self._torch_model.to(target)
        self.device = target
        self._augment = move_function(self._augment, target)
        self._metrics = {name: move_function(one, target) for name, one in self._metrics.items()}
        vars(self).pop("_evaluator", None)  # it holds the metrics
        for data in (self._data, *self._evaluation_sets.values()):
            data.to(self.device)
        return self

    def share_initial_parameters(self) -> None:
        """Keep one copy of the initial parameters instead of two, if the task is on the CPU.

        Changing the module's parameters then changes the task's start, so this is only for a
        module that no caller has access to.
        """
        if self.device.type == "cpu":
            self._torch_model.share_parameters(self._initial)

    @property
    def apart(self) -> bool:
        """Whether it computes on a device other than the plain CPU, and so returns tensors."""
        return str(self.device) != "cpu"

    def load(self, x: NDArray) -> "Tensor":
        """Return ``x`` as a tensor of the device; on the CPU it shares the memory."""
        return to_device(x, self.device)

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """Return a buffer from which ``load`` is fast."""
        import torch

        buffer: NDArray[np.uint8] = allocate_host(nbytes, torch.uint8, self.device).numpy()
        return buffer

    # -- Data ----------------------------------------------------------------------------------

    @cached_property
    def _division(self) -> tuple[list[NDArray], NDArray]:
        """The rows of each worker, and the rows that are held out."""
        train_rows, holdout_rows = held_out(len(self._data), self._holdout, self.seed)
        features = partial(read_features, self._samples, device=self.device)
        parts = divided(
            self._partition, train_rows, self.workers, self.seed, self._labels, features
        )
        return parts, holdout_rows

    @cached_property
    def _order(self) -> NDArray:
        return np.concatenate(self._division[0])

    @property
    def _holdout_rows(self) -> NDArray:
        return self._division[1]

    @cached_property
    def _draws(self) -> Draws:
        batch = self.batch if self.batch == "full" else self.batch * self._accumulate
        return Draws(self._division[0], batch=batch, sampling=self._sampling, seed=self.seed)

    @cached_property
    def _streams(self) -> Streams:
        """Provides each job's seed for the global generators that the user's code draws from."""
        return Streams(self.seed, "dropout", self.workers)

    @cached_property
    def sizes(self) -> NDArray:
        """``[n]``: the number of samples of each worker."""
        return self._draws.sizes

    @property
    def worker_weights(self) -> NDArray | None:  # type: ignore[override]
        """Each worker's weight in the objective, ``[n]``; None with ``mean="workers"``."""
        return factors(self.sizes, self._mean)

    @property
    def gradients_per_epoch(self) -> float:  # type: ignore[override]
        """The number of minibatches in one pass over all workers' data."""
        return self._draws.per_epoch

    def _labels(self) -> NDArray:
        return self._classes(self._given_labels)

    def _classes(self, given: ArrayLike | None) -> NDArray:
        """Return the labels ``[N]`` for partitioning: ``given``, or else the targets' classes."""
        if given is not None:
            array = np.asarray(given)
            if array.shape != (len(self._data),):
                raise ConfigError(
                    f"TorchTask: labels are of shape {list(array.shape)}. Pass one label for each "
                    f"of the {len(self._data)} samples."
                )
            return array
        with generators(self.device) as seed:
            seed(0)
            labels = self._data.labels()
        if labels is None:
            raise ConfigError(
                "TorchTask: this partition divides by class, but the targets are neither integers "
                'nor one-hot. Pass labels= with one label per sample, or use "iid".'
            )
        return labels

    def held(self) -> NDArray[np.int64]:
        """Return ``[n, C]``: how many samples of each class each worker has."""
        return held(self._labels()[self._order], self.sizes)

    def _samples(self, rows: NDArray) -> Batch:
        """Return the inputs and targets of the data set's ``rows [B]``, on the device."""
        return self._data.batch(rows)

    def rows(self, worker: NDArray, draw: NDArray) -> Array:
        """Return the data set's rows ``[k, B]`` that each job trains on."""
        if self.batch == "full":
            return [self._division[0][shard] for shard in worker.tolist()]
        return self._order[self._draws.rows(worker, draw)]

    def numbers(self, worker: NDArray, draw: NDArray) -> list[int]:
        """Return each job's seed ``[k]`` for the random draws of the user's code."""
        seeds: list[int] = (self._streams.bits(worker, draw, 1)[:, 0] >> 1).tolist()
        return seeds

    def load_batches(self, rows: NDArray, number: int, seeded: "Seeded") -> list[Batch]:
        """Seed the global generators with ``number``, and return the batches of one gradient."""
        with seeded(number):
            if self._accumulate == 1:
                return [self._augment_batch(self._samples(rows), number)]
            parts = enumerate(np.split(rows, self._accumulate))
            return [
                self._augment_batch(self._samples(part), number + index) for index, part in parts
            ]

    def _augment_batch(self, batch: Batch, number: int) -> Batch:
        if self._augment is None:
            return batch
        import torch

        # Not the job's own seed: augmentation and dropout would draw the same numbers.
        return self._augment(batch[0], torch.Generator().manual_seed(number ^ 0x5EED)), batch[1]
