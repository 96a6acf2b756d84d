"""What an evaluation of a ``TorchTask`` reports, and on which of its data."""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.tensors import to_numpy
from offbeat.workers.tasks.contract import TEST, TRAIN, VALIDATION
from offbeat.workers.tasks.torch.division import Division
from offbeat.workers.tasks.torch.evaluation import DataSplit, ModelEvaluator, split_rows
from offbeat.workers.tasks.torch.fingerprint import hash_samples
from offbeat.workers.tasks.torch.samples import generators, mapped
from offbeat.workers.tasks.torch.scope import EvaluationScope
from offbeat.workers.tasks.torch.task_data import TaskData

HOLDOUT = "holdout"
Splits = dict[str, DataSplit]


def build_splits(data: TaskData, division: Division) -> Splits:
    """Return the "train" split, and "holdout", "validation" and "test" where the task has them."""

    def build(name: str, source: str, shards: list[NDArray], weights: list[float]) -> DataSplit:
        return DataSplit(
            partial(data.load_chunk, source),
            shards,
            weights,
            division.seed,
            name=name,
            expect=partial(data.expect_chunks, source),
            hash_rows=partial(hash_samples, data.evaluated[source]),
        )

    workers = len(division.shards)
    weights = np.ones(workers) if division.worker_weights is None else division.worker_weights
    splits = {TRAIN: build("training", TRAIN, division.shards, (weights / workers).tolist())}
    if len(division.holdout_rows):
        splits[HOLDOUT] = build("held-out", TRAIN, [division.holdout_rows], [1.0])
    for name, samples in data.evaluated.items():
        if name != TRAIN:
            splits[name] = build(name, name, [np.arange(len(samples))], [1.0])
    return splits


def measure_splits(
    evaluator: ModelEvaluator, splits: Splits, x: Tensor, scope: EvaluationScope
) -> dict[str, float]:
    """Return the metrics of the model ``x [d]`` on the splits that ``scope`` asks for."""
    buffers = scope.buffers
    if (only := scope.only_split) is not None:
        found = evaluator.measure(splits[only], scope.train_samples, x, buffers, custom=False)
        return {"loss" if only == TRAIN else f"{only}_loss": found["loss"]}
    train = splits[TRAIN].select_shards(scope.train_shards)
    metrics = evaluator.measure(train, scope.train_samples, x, buffers)
    if scope.grad_norm:
        gradient = evaluator.compute_gradient(train, scope.train_samples, x, buffers)
        metrics = {"loss": metrics["loss"], "grad_norm": float(gradient.norm())} | metrics
    if scope.test_samples == 0:
        return metrics
    if HOLDOUT in splits:
        found = evaluator.measure(splits[HOLDOUT], scope.test_samples, x, buffers, custom=False)
        metrics.pop("accuracy", None)
        metrics |= {name: value for name, value in found.items() if name == "accuracy"}
    # Stopping and the choice of the best model rest on the validation set, so all of it counts.
    for split, samples in {VALIDATION: None, TEST: scope.test_samples}.items():
        if split in splits:
            found = evaluator.measure(splits[split], samples, x, buffers)
            metrics |= {f"{split}_{name}": value for name, value in found.items()}
    return metrics


def mark_correct(
    evaluator: ModelEvaluator,
    split: DataSplit,
    rows: NDArray,
    x: Tensor,
    buffers: NDArray | None,
    change: Callable[[Tensor], Tensor] | None,
) -> NDArray | None:
    """Return whether each of ``rows`` is classified correctly, after ``change`` to the inputs."""
    hits = evaluator.hits
    if hits is None:
        return None
    model = evaluator.model
    order = split.shuffle(rows) if evaluator.shuffles else np.arange(len(rows))
    chunks = split_rows(rows[order], evaluator.chunk)
    split.expect(chunks)
    marks = []
    with generators(model.device) as seed, evaluator.loaded(model, x, buffers), torch.no_grad():
        for chunk in chunks:
            seed(int(chunk[0]))
            inputs, targets = split.load_batch(chunk)
            inputs = inputs if change is None else mapped(change, inputs)
            marks.append(hits(model.forward(inputs, targets), targets))
    if any(mark is None for mark in marks):
        return None
    joined = np.concatenate([to_numpy(mark.reshape(-1)) for mark in marks])
    return joined[order.argsort()] if len(joined) == len(rows) else joined


def make_noise(deviation: float, draw: int) -> Callable[[Tensor], Tensor]:
    """Return a function that adds Gaussian noise to each tensor, from the stream ``draw``."""
    generator = rng(draw, "inputs")

    def add_noise(part: Tensor) -> Tensor:
        if not part.is_floating_point():
            raise ConfigError("TorchTask: noise can be added only to floating-point inputs.")
        added = generator.standard_normal(part.shape, np.float32)
        return part + deviation * torch.from_numpy(added).to(part)

    return add_noise
