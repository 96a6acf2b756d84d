"""Loss, accuracy and custom metrics of a data set, from forward passes over small chunks.

The mean of the chunks' losses is not the loss of the set where a loss divides by something other
than the number of samples, such as the sum of class weights or the number of labelled tokens. So
outputs that fit in memory are joined, and the loss is computed once. Otherwise each chunk counts
with the denominator of its loss.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from offbeat.workers.tasks.torch.custom_metrics import MetricFunction
from offbeat.workers.tasks.torch.joining import (
    Padding,
    UnequalShapes,
    has_rows,
    infer_padding,
    join_trees,
    select_rows,
    strip_tree,
)
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.samples import Batch, leaves
from offbeat.workers.tasks.torch.scores import get_ignore_index

MAX_EXPONENT = 700.0  # of a perplexity that a float can hold


class Chunk(NamedTuple):
    """The result of one forward pass.

    Args:
        loss: Its loss.
        weight: The weight of that loss.
        sums: The sum and the count of each metric that has one value per sample; None where
            it is not defined for this chunk.
        outputs, targets: Their scalar tensors, or all their tensors if they are kept.
        rows: Its samples, as rows of the data set.
    """

    loss: float
    weight: float
    sums: dict[str, tuple[float, int] | None]
    outputs: Any
    targets: Any
    rows: NDArray = np.arange(0)


def measure_chunk(
    model: TorchModel,
    batch: Batch,
    samples: int,
    per_sample: Mapping[str, MetricFunction],
    keep: bool,
    rows: NDArray | None = None,
) -> Chunk:
    """Evaluate one chunk, and keep its outputs and targets in the result if ``keep`` is set."""
    inputs, targets = batch
    outputs, loss, denominator = model.compute_weighted_loss(inputs, targets)
    weight = float(samples) if denominator is None else denominator
    sums: dict[str, tuple[float, int] | None] = {}
    for name, metric in per_sample.items():
        values = metric(outputs, targets)
        if values is not None:
            values = torch.as_tensor(values).cpu()  # the device may lack float64
        sums[name] = None if values is None else (float(values.double().sum()), values.numel())
    outputs, targets = strip_tree(outputs, keep), strip_tree(targets, keep)
    rows = np.arange(samples) if rows is None else rows
    return Chunk(float(loss), weight, sums, outputs, targets, rows)


def average_losses(chunks: Sequence[Chunk]) -> float:
    """Return the weighted mean of the chunks' losses; 0 if all their labels are ignored."""
    counted = [chunk for chunk in chunks if chunk.weight]
    total = sum(chunk.weight for chunk in counted)
    return sum(chunk.loss * chunk.weight for chunk in counted) / total if total else 0.0


def compute_joined_loss(model: TorchModel, chunks: Sequence[Chunk]) -> float:
    """Return the loss of all the chunks' outputs together."""
    if len(chunks) == 1 or not any(chunk.weight for chunk in chunks):
        return average_losses(chunks)
    try:
        outputs, targets = join_chunks(chunks, strict=True)
    except UnequalShapes:
        return average_losses(chunks)
    return float(model.compute_loss(outputs, targets))


def join_chunks(chunks: Sequence[Chunk], strict: bool) -> Batch:
    """Return outputs and targets as if the chunks had been one batch, without padding.

    Raises:
        UnequalShapes: If ``strict`` and a tensor cannot be joined; otherwise it becomes None.
    """
    samples = [len(chunk.rows) for chunk in chunks]
    weights = [chunk.weight for chunk in chunks]
    outputs = join_trees([chunk.outputs for chunk in chunks], samples, weights, strict=strict)
    return outputs, join_trees([chunk.targets for chunk in chunks], samples, weights, strict=strict)


def average_sums(chunks: Sequence[Chunk]) -> dict[str, float]:
    """Return the mean of each per-sample metric that is defined for all chunks."""
    values = {}
    for name in chunks[0].sums:
        sums = [chunk.sums[name] for chunk in chunks]
        known = [entry for entry in sums if entry is not None]
        count = sum(count for _, count in known)
        if count and len(known) == len(sums):
            values[name] = sum(total for total, _ in known) / count
    return values


def join_for_metrics(
    model: TorchModel, chunks: Sequence[Chunk], load_batch: Callable[[NDArray], Batch]
) -> Batch:
    """Return outputs and targets as if the chunks had been one batch, in the data set's order.

    Targets of different lengths are padded as the collate function pads them, and outputs with 0.
    """
    samples = [len(chunk.rows) for chunk in chunks]
    weights = [chunk.weight for chunk in chunks]
    padding = _find_padding(chunks, load_batch, get_ignore_index(model.loss))
    zeros = padding._replace(values=[0.0] * len(leaves(chunks[0].outputs)))
    outputs = join_trees([chunk.outputs for chunk in chunks], samples, weights, zeros)
    targets = join_trees([chunk.targets for chunk in chunks], samples, weights, padding)
    rows = np.concatenate([chunk.rows for chunk in chunks])
    if (np.diff(rows) > 0).all() or not has_rows([outputs, targets], len(rows)):
        return outputs, targets
    order = rows.argsort()
    return select_rows(outputs, len(rows), order), select_rows(targets, len(rows), order)


def _find_padding(
    chunks: Sequence[Chunk], load_batch: Callable[[NDArray], Batch], ignore_index: int
) -> Padding:
    """Return the padding of the targets, by loading the shortest and the longest chunk as one."""
    if len({tuple(leaf.shape[1:] for leaf in leaves(chunk.targets)) for chunk in chunks}) == 1:
        return Padding([])

    def measure_width(chunk: Chunk) -> int:
        return sum(math.prod(leaf.shape[1:]) for leaf in leaves(chunk.targets))

    short, *_, long = sorted(chunks, key=measure_width)
    together = load_batch(np.concatenate([short.rows, long.rows]))[1]
    return infer_padding(short.targets, long.targets, together, ignore_index)


def compute_perplexity(loss: float) -> float:
    """Return the perplexity for a mean cross-entropy in nats."""
    return math.exp(min(loss, MAX_EXPONENT))
