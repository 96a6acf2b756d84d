"""The data sets of a ``TorchTask``, and the batches that training and evaluation load from them."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from numpy.typing import NDArray

from offbeat.workers.tasks.contract import TRAIN
from offbeat.workers.tasks.torch.clients import Clients, holds_clients, join_clients
from offbeat.workers.tasks.torch.loader import BatchLoader, Request
from offbeat.workers.tasks.torch.samples import Batch, Part, Samples

if TYPE_CHECKING:
    import torch


Collate = Callable[[Any], Any]
JOBS = "jobs"  # the loader's name for the training set as jobs load it


class TaskData:
    """The training, validation and test data, which all copies of a task share.

    Args:
        datasets: The "train" set, and the "validation" and "test" sets if there are any.
        module: The model that receives the batches.
        own_loss: Whether it computes its own loss.
        batch: The samples of one forward pass; None for a whole shard.
        target, collate, eval_collate, augment, accumulate, num_workers: See ``TorchTask``.

    Attributes:
        train: The training set as jobs load it.
        evaluated: Each of ``datasets`` as evaluation loads it.
        clients: The clients, if the training set was given as one data set for each.
    """

    def __init__(
        self,
        datasets: Mapping[str, Any],
        module: torch.nn.Module,
        *,
        own_loss: bool,
        target: Part,
        collate: Collate | None,
        eval_collate: Collate | None,
        augment: Callable[[Any, torch.Generator], Any] | None,
        batch: int | None,
        accumulate: int,
        num_workers: int,
    ) -> None:
        self.augment = augment
        self.accumulate = accumulate
        self._batch = batch
        self.clients: Clients | None = None
        self.evaluated: dict[str, Samples] = {}
        parameters = _list_parameters(module)

        def wrap(dataset: Any, function: Collate | None) -> Samples:
            if isinstance(dataset, Samples):
                return dataset
            return Samples(dataset, target, function, own_loss, parameters)

        from torch.utils.data import default_collate

        evaluated_by = None if eval_collate is default_collate else eval_collate or collate
        for name, given in datasets.items():
            clients = join_clients(given) if holds_clients(given, target, collate) else None
            dataset = given if clients is None else clients.dataset
            self.evaluated[name] = wrap(dataset, evaluated_by)
            if name == TRAIN:
                self.clients = clients
                self.train = (
                    self.evaluated[name] if eval_collate is None else wrap(dataset, collate)
                )
        self.loader = BatchLoader({JOBS: self.train, **self.evaluated}, num_workers)

    @property
    def has_eval_collate(self) -> bool:
        """Whether evaluation makes its batches in another way than training."""
        return self.train is not self.evaluated[TRAIN]

    @property
    def is_plain(self) -> bool:
        """Whether a training batch is a selection of tensors' rows, which draws nothing."""
        return self.train.direct and self.augment is None

    def to(self, device: torch.device) -> None:
        """Return future batches on ``device``."""
        from offbeat.workers.tasks.torch.model import move_function

        self.augment = move_function(self.augment, device)
        for samples in (self.train, *self.evaluated.values()):
            samples.to(device)

    def request_job(self, rows: NDArray, number: int, worker: int | None = None) -> Request:
        """Return the loader's request for the batches of one gradient."""
        parts = self.accumulate
        if self._batch is not None and len(rows) < parts * self._batch:  # ``balance`` shortened it
            parts = max(1, min(math.ceil(len(rows) / self._batch), len(rows) // 2))
        return Request(JOBS, rows, number, parts, worker)

    def load_job(self, rows: NDArray, number: int) -> list[Batch]:
        """Return the batches of one gradient. The global generators have the seed ``number``."""
        batches = self.loader.load(self.request_job(rows, number))
        return [self.augment_batch(batch, number + index) for index, batch in enumerate(batches)]

    def augment_batch(self, batch: Batch, number: int) -> Batch:
        """Return a training batch after augmentation with the seed ``number``."""
        if self.augment is None:
            return batch
        import torch

        # Not the job's own seed: augmentation and dropout would draw the same numbers.
        return self.augment(batch[0], torch.Generator().manual_seed(number ^ 0x5EED)), batch[1]

    def load_chunk(self, name: str, rows: NDArray) -> Batch:
        """Return ``rows`` of the evaluated set ``name``."""
        (batch,) = self.loader.load(Request(name, rows, int(rows[0])))
        return batch

    def expect_chunks(self, name: str, chunks: list[NDArray]) -> None:
        """Announce calls of ``load_chunk``, each of which has its first row as its seed."""
        self.loader.expect([Request(name, rows, int(rows[0])) for rows in chunks])


def _list_parameters(module: torch.nn.Module) -> tuple[str, ...]:
    """Return the names of the parameters of ``forward``; none unless the first is required."""
    forward = getattr(module, "_orig_mod", module).forward  # torch.compile hides them
    try:
        parameters = inspect.signature(forward).parameters
    except ValueError:  # TorchScript
        return ()
    first = next(iter(parameters.values()), None)
    if first is None or first.kind != first.POSITIONAL_OR_KEYWORD:
        return ()
    return tuple(parameters) if first.default is first.empty else ()
