"""Evaluation of a torch model on training, held-out and test data."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TypeVar, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.randomness import rng
from offbeat.workers.tasks.torch import metrics as torch_metrics
from offbeat.workers.tasks.torch.jobs import Seeded, map_jobs
from offbeat.workers.tasks.torch.metrics import Chunk, MetricFunction
from offbeat.workers.tasks.torch.model import Objective, TorchModel
from offbeat.workers.tasks.torch.samples import Batch

__all__: list[str] = []

Item = TypeVar("Item")

JOINED_BYTES = 2**26  # the most outputs that are kept to compute the loss on all of them at once
METRIC_BYTES = 2**29  # the same limit for a custom metric, which has no fallback
PIECES = 16  # number of pieces into which forward passes are divided for threads
GRADIENT_PIECES = 4  # the same for a gradient; each piece needs its own model-sized vector
STATISTICS_SAMPLES = 2048  # number of samples on which BatchNorm statistics are recomputed
PERPLEXITY = "perplexity"


@dataclass
class DataSplit:
    """Training, held-out or test samples.

    Args:
        load_batch: Returns the inputs and targets of the given rows of the data set.
        shards: The rows of each worker, or all rows as one shard.
        weights: The weight of each shard's loss; they sum to 1.
        seed: Seeds the evaluation subsets.
    """

    load_batch: Callable[[NDArray], Batch]
    shards: Sequence[NDArray]
    weights: Sequence[float]
    seed: int
    _subsets: dict[int, list[NDArray]] = field(default_factory=dict)

    def __len__(self) -> int:
        return sum(len(shard) for shard in self.shards)

    def subset(self, samples: int | None) -> Sequence[NDArray]:
        """Return a fixed random subset of about ``samples`` rows, proportional to the shards."""
        total = len(self)
        if samples is None or samples >= total:
            return self.shards
        if samples not in self._subsets:
            self._subsets[samples] = []
            for index, shard in enumerate(self.shards):
                count = min(len(shard), max(2, round(samples * len(shard) / total)))
                chosen = rng(self.seed, "evaluation", index).choice(len(shard), count, False)
                self._subsets[samples].append(shard[np.sort(chosen)])
        return self._subsets[samples]


@dataclass
class Evaluator:
    """Measures a model in eval mode.

    Args:
        model: The task's model.
        chunk: Samples per forward pass.
        gradient_chunk: Samples per forward pass that is followed by a backward pass.
        per_sample: Metrics that return one value per sample; "accuracy" is one of them.
        whole_set: Metrics that return one number.
        perplexity: Whether to report exp(loss).
        joins_loss: Whether the loss may be computed on the joined outputs of several chunks.
        sample_bytes: The size of one sample's outputs and targets.
        channels_last: Whether convolutions use that memory format.
    """

    model: TorchModel
    chunk: int
    gradient_chunk: int
    per_sample: Mapping[str, MetricFunction]
    whole_set: Mapping[str, MetricFunction]
    perplexity: bool
    joins_loss: bool
    sample_bytes: int
    channels_last: bool

    @contextmanager
    def loaded(
        self, model: TorchModel, x: Tensor, buffers: NDArray | None, batch_statistics: bool = False
    ) -> Iterator[None]:
        """Within the block, ``model`` is in eval mode and has a copy of ``x`` and ``buffers``."""
        with (
            model.loaded(x.clone(), buffers, self.channels_last),
            model.evaluation_mode(batch_statistics),
        ):
            yield

    def measure(
        self, split: DataSplit, samples: int | None, x: Tensor, buffers: NDArray | None
    ) -> dict[str, float]:
        """Return the loss and the metrics on ``samples`` of a split, by forward passes only."""
        shards = split.subset(samples)
        nbytes = self.sample_bytes * sum(len(shard) for shard in shards)
        joins = self.joins_loss and nbytes <= JOINED_BYTES
        keep = joins or (bool(self.whole_set) and nbytes <= METRIC_BYTES)
        per_shard = [split_rows(shard, self.chunk) for shard in shards]

        def measure_piece(model: TorchModel, seeded: Seeded, piece: list[NDArray]) -> list[Chunk]:
            chunks = []
            with self.loaded(model, x, buffers), torch.no_grad():
                for rows in piece:
                    with seeded(int(rows[0])):
                        batch = split.load_batch(rows)
                    chunks.append(
                        torch_metrics.measure_chunk(model, batch, len(rows), self.per_sample, keep)
                    )
            return chunks

        pieces = divide([rows for shard in per_shard for rows in shard], PIECES)
        chunks = [chunk for done in map_jobs(self.model, measure_piece, pieces) for chunk in done]

        def summarise(model: TorchModel, seeded: Seeded, _: None) -> dict[str, float]:
            loss = 0.0
            first = 0
            with seeded(0), self.loaded(model, x, buffers), torch.no_grad():
                for weight, shard in zip(split.weights, per_shard, strict=True):
                    shard_chunks = chunks[first : first + len(shard)]
                    first += len(shard)
                    if joins:
                        loss += weight * torch_metrics.compute_joined_loss(model, shard_chunks)
                    else:
                        loss += weight * torch_metrics.average_losses(shard_chunks)
                metrics = torch_metrics.summarise_metrics(chunks, self.whole_set, keep)
            if self.perplexity:
                metrics[PERPLEXITY] = torch_metrics.compute_perplexity(loss)
            return {"loss": loss, **metrics}

        return map_jobs(self.model, summarise, [None])[0]

    def compute_gradient(
        self, split: DataSplit, samples: int | None, x: Tensor, buffers: NDArray | None
    ) -> Tensor:
        """Return the gradient ``[d]`` of the loss that ``measure`` reports."""

        def add_shards(
            model: TorchModel, seeded: Seeded, piece: list[tuple[float, NDArray]]
        ) -> Tensor:
            total = torch.zeros_like(x)
            for weight, shard in piece:
                with self.loaded(model, x, buffers):
                    total += weight * self.differentiate(model, seeded, split, shard)[1]
            return total

        shards = list(zip(split.weights, split.subset(samples), strict=True))
        return cast(Tensor, sum(map_jobs(self.model, add_shards, divide(shards, GRADIENT_PIECES))))

    def differentiate(
        self,
        model: TorchModel,
        seeded: Seeded,
        split: DataSplit,
        shard: NDArray,
        objective: Objective | None = None,
    ) -> tuple[float, Tensor]:
        """Return the loaded model's loss or ``objective`` on a shard, and its gradient ``[d]``."""
        total = 0.0
        total_weight = 0.0
        for rows in split_rows(shard, self.gradient_chunk):
            with seeded(int(rows[0])):
                inputs, targets = split.load_batch(rows)
            _, loss, weight = torch_metrics.compute_chunk_loss(model, inputs, targets, len(rows))
            if weight:
                if objective is not None:
                    loss = objective.compute(model, inputs, targets)
                share = weight / len(shard)
                (loss * share).backward()
                total += float(loss.detach()) * share
                total_weight += share
        total_weight = total_weight or 1.0
        return total / total_weight, model.read_gradient() / total_weight

    def recompute_statistics(
        self, split: DataSplit, samples: int | None, x: Tensor, buffers: NDArray | None
    ) -> NDArray | None:
        """Return ``buffers`` with BatchNorm statistics measured at ``x`` on training samples."""
        count = min(samples or STATISTICS_SAMPLES, STATISTICS_SAMPLES)
        rows = rng(split.seed, "statistics").permutation(np.concatenate(split.subset(count)))

        def recompute(model: TorchModel, seeded: Seeded, _: None) -> NDArray | None:
            with self.loaded(model, x, buffers, batch_statistics=True), torch.no_grad():
                with averaging_statistics(model):
                    for chunk in split_rows(rows, self.chunk):
                        with seeded(int(chunk[0])):
                            batch = split.load_batch(chunk)
                        model.forward(*batch)
                return model.read_buffers()

        return map_jobs(self.model, recompute, [None])[0]


@contextmanager
def averaging_statistics(model: TorchModel) -> Iterator[None]:
    """Within the block, BatchNorm layers in training mode start over and take a plain mean."""
    layers = [
        layer
        for layer in model.module.modules()
        if isinstance(layer, torch.nn.modules.batchnorm._BatchNorm)
        and layer.training
        and layer.track_running_stats
    ]
    counters = [cast(Tensor, layer.num_batches_tracked) for layer in layers]
    before = [
        (layer.momentum, counter.clone()) for layer, counter in zip(layers, counters, strict=True)
    ]
    for layer in layers:
        layer.reset_running_stats()
        layer.momentum = None
    try:
        yield
    finally:
        for layer, (momentum, count) in zip(layers, before, strict=True):
            layer.momentum = momentum
            cast(Tensor, layer.num_batches_tracked).copy_(count)


def split_rows(rows: NDArray, size: int) -> list[NDArray]:
    """Return chunks of nearly equal length, at most ``size`` unless that would leave single rows.

    BatchNorm without running statistics cannot compute a batch of one.
    """
    count = -(-len(rows) // size)
    if size > 1:
        count = min(count, len(rows) // 2)
    return np.array_split(rows, max(1, count))


def divide(items: list[Item], count: int) -> list[list[Item]]:
    """Return at most ``count`` consecutive, non-empty pieces of ``items``."""
    size = -(-len(items) // count)
    return [items[first : first + size] for first in range(0, len(items), size)]
