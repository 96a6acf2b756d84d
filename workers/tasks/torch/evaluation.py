"""Evaluation of a torch model on training, held-out and test data."""

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.workers.tasks.torch import metrics as torch_metrics
from offbeat.workers.tasks.torch.custom_metrics import (
    PERPLEXITY,
    CustomMetrics,
    describe_error,
)
from offbeat.workers.tasks.torch.jobs import Seeded, map_jobs
from offbeat.workers.tasks.torch.joining import has_gaps
from offbeat.workers.tasks.torch.metrics import Chunk
from offbeat.workers.tasks.torch.model import Objective, TorchModel
from offbeat.workers.tasks.torch.samples import Batch
from offbeat.workers.tasks.torch.scores import Hits

JOINED_BYTES = 2**26  # the most outputs that are kept to compute the loss on all of them at once
METRIC_BYTES = 2**29  # the same limit for a custom metric, which has no fallback
PIECES = 16  # number of pieces into which forward passes are divided for threads
GRADIENT_PIECES = 4  # the same for a gradient; each piece needs its own model-sized vector
STATISTICS_SAMPLES = 2048  # number of samples on which BatchNorm statistics are recomputed
GROWTH = 4  # of a subset on which a custom metric is not defined


@dataclass
class DataSplit:
    """Training, held-out or test samples.

    Args:
        load_batch: Returns the inputs and targets of the given rows of the data set.
        shards: The rows of each worker, or all rows as one shard.
        weights: The weight of each shard's loss; they sum to 1.
        seed: Seeds the evaluation subsets.
        name: Its name in error messages.
        expect: Is passed the chunks of rows that will be loaded next.
        hash_rows: Returns a digest of each row's contents.
    """

    load_batch: Callable[[NDArray], Batch]
    shards: Sequence[NDArray]
    weights: Sequence[float]
    seed: int
    name: str = "evaluated"
    expect: Callable[[list[NDArray]], None] = lambda chunks: None
    hash_rows: Callable[[NDArray], list[bytes]] = lambda rows: [row.tobytes() for row in rows]
    _subsets: dict[int, list[NDArray]] = field(default_factory=dict)
    _shuffles: dict[bytes, NDArray] = field(default_factory=dict)
    _selections: dict[int, "DataSplit"] = field(default_factory=dict)

    def __len__(self) -> int:
        return sum(len(shard) for shard in self.shards)

    def select_shards(self, count: int | None) -> "DataSplit":
        """Return the split with a fixed random choice of ``count`` shards, or with all."""
        if count is None or count >= len(self.shards):
            return self
        if count not in self._selections:
            chosen = rng(self.seed, "evaluated shards").choice(len(self.shards), count, False)
            weights = np.array(self.weights)[chosen]
            self._selections[count] = replace(
                self,
                shards=[self.shards[index] for index in chosen],
                weights=(weights / weights.sum()).tolist(),
                _subsets={},
                _selections={},
            )
        return self._selections[count]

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

    def shuffle(self, rows: NDArray) -> NDArray:
        """Return positions that mix ``rows`` in one way, whatever order they are stored in."""
        name = hashlib.blake2b(rows.tobytes()).digest()
        if name not in self._shuffles:
            seen: Counter[bytes] = Counter()
            keys = []
            for digest in self.hash_rows(rows):
                seen[digest] += 1  # so that equal samples do not end up in one chunk
                keys.append(hashlib.blake2b(b"%b%d" % (digest, seen[digest])).digest())
            self._shuffles[name] = np.array(sorted(range(len(rows)), key=keys.__getitem__))
        return self._shuffles[name]


class Measurement(NamedTuple):
    """The metrics of one pass over some samples, and the exceptions of those that failed."""

    values: dict[str, float]
    errors: dict[str, Exception]


@dataclass
class ModelEvaluator:
    """Measures a model in eval mode.

    Args:
        model: The task's model.
        chunk: Samples per forward pass.
        gradient_chunk: Samples per forward pass that is followed by a backward pass.
        hits: Computes which samples are classified correctly; None if that is unknown.
        metrics: The custom metrics.
        shuffles: Whether a sample's outputs depend on its chunk, so that chunks must be random.
        joins_loss: Whether the loss may be computed on the joined outputs of several chunks.
        sample_bytes: The size of one sample's outputs and targets.
        channels_last: Whether convolutions use that memory format.
    """

    model: TorchModel
    chunk: int
    gradient_chunk: int
    hits: Hits | None
    metrics: CustomMetrics
    shuffles: bool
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

    def _select_shards(self, split: DataSplit, samples: int | None) -> Sequence[NDArray]:
        shards = split.subset(samples)
        return [shard[split.shuffle(shard)] for shard in shards] if self.shuffles else shards

    def measure(
        self,
        split: DataSplit,
        samples: int | None,
        x: Tensor,
        buffers: NDArray | None,
        custom: bool = True,
    ) -> dict[str, float]:
        """Return the loss and the metrics on ``samples`` of a split, by forward passes only.

        A custom metric that is not defined on that subset, for example because a class is missing,
        is measured on a larger one. Without ``custom``, those metrics are left out.

        Raises:
            ConfigError: A custom metric fails.
        """
        names = list(self.metrics.functions) if custom else []
        values, errors = self._measure_subset(split, samples, x, buffers, names)
        if not math.isfinite(values["loss"]):  # the run reports that, not what it did to a metric
            return values
        while samples is not None and samples < len(split):
            samples = min(GROWTH * samples, len(split))
            undefined = [name for name in names if math.isnan(values.get(name, math.nan))]
            if not undefined or samples * self.sample_bytes > METRIC_BYTES:
                break
            larger, errors = self._measure_subset(split, samples, x, buffers, undefined)
            values |= {name: larger[name] for name in undefined if name in larger}
        for name, error in errors.items():
            raise ConfigError(
                f'TorchTask: the metric "{name}" fails on the {split.name} set '
                f"({describe_error(error)}). {' '.join(getattr(error, '__notes__', ()))}".strip()
            ) from error
        return values

    def _measure_subset(
        self,
        split: DataSplit,
        samples: int | None,
        x: Tensor,
        buffers: NDArray | None,
        names: Sequence[str],
    ) -> Measurement:
        shards = self._select_shards(split, samples)
        per_sample = {} if self.hits is None else {"accuracy": self.hits}
        for name in self.metrics.per_sample:
            if name in names:
                per_sample[name] = partial(self.metrics.compute, name)
        whole_set = [name for name in self.metrics.whole_set if name in names]
        nbytes = self.sample_bytes * sum(len(shard) for shard in shards)
        joins = self.joins_loss and nbytes <= JOINED_BYTES
        keep = joins or (bool(whole_set) and nbytes <= METRIC_BYTES)
        per_shard = [split_rows(shard, self.chunk) for shard in shards]

        def measure_piece(model: TorchModel, seeded: Seeded, piece: list[NDArray]) -> list[Chunk]:
            chunks = []
            with self.loaded(model, x, buffers), torch.no_grad():
                for rows in piece:
                    with seeded(int(rows[0])):
                        batch = split.load_batch(rows)
                    chunks.append(
                        torch_metrics.measure_chunk(model, batch, len(rows), per_sample, keep, rows)
                    )
            return chunks

        all_rows = [rows for shard in per_shard for rows in shard]
        split.expect(all_rows)
        pieces = divide(all_rows, PIECES)
        chunks = [chunk for done in map_jobs(self.model, measure_piece, pieces) for chunk in done]

        def summarise(model: TorchModel, seeded: Seeded, _: None) -> Measurement:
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
                values, errors = self._measure_whole_set(split, chunks, whole_set, keep)
            if self.metrics.perplexity:
                values[PERPLEXITY] = torch_metrics.compute_perplexity(loss)
            return Measurement(
                {"loss": loss, **torch_metrics.average_sums(chunks), **values}, errors
            )

        return map_jobs(self.model, summarise, [None])[0]

    def _measure_whole_set(
        self, split: DataSplit, chunks: Sequence[Chunk], names: Sequence[str], has_outputs: bool
    ) -> Measurement:
        """Compute metrics on the chunks' joined outputs. One value per class gives their mean."""
        found = Measurement(dict.fromkeys(names, math.nan), {})
        if not names:
            return found
        outputs, targets = torch_metrics.join_for_metrics(self.model, chunks, split.load_batch)
        for name in names:
            try:
                values = self.metrics.compute(name, outputs, targets)
                if values is None:
                    raise ValueError("it returned None")
                found.values[name] = float(values.mean())
            except Exception as error:  # the user's code may raise anything
                found.errors[name] = error
                lacks_keys = isinstance(outputs, Mapping) and len(outputs) < len(chunks[0].outputs)
                if not has_outputs or lacks_keys or has_gaps([outputs, targets]):
                    why = "could not all be joined" if has_outputs else "do not fit in memory"
                    error.add_note(
                        f"It needs the outputs for all samples at once, and these {why}. Evaluate "
                        "fewer samples, or make it return one value per sample or token. For the "
                        'perplexity, use metrics=["perplexity"].'
                    )
        return found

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

        selected = self._select_shards(split, samples)
        self.expect_gradients(split, selected)
        shards = list(zip(split.weights, selected, strict=True))
        return cast(Tensor, sum(map_jobs(self.model, add_shards, divide(shards, GRADIENT_PIECES))))

    def expect_gradients(self, split: DataSplit, shards: Sequence[NDArray]) -> None:
        """Announce the chunks that ``differentiate`` will load for these shards."""
        split.expect([rows for shard in shards for rows in split_rows(shard, self.gradient_chunk)])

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
            _, loss, denominator = model.compute_weighted_loss(inputs, targets)
            weight = len(rows) if denominator is None else denominator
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
        chunks = split_rows(rows, self.chunk)
        split.expect(chunks)

        def recompute(model: TorchModel, seeded: Seeded, _: None) -> NDArray | None:
            with self.loaded(model, x, buffers, batch_statistics=True), torch.no_grad():
                with averaging_statistics(model):
                    for chunk in chunks:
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


def divide[Item](items: list[Item], count: int) -> list[list[Item]]:
    """Return at most ``count`` consecutive, non-empty pieces of ``items``."""
    size = -(-len(items) // count)
    return [items[first : first + size] for first in range(0, len(items), size)]
