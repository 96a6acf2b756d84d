"""Helpers of ``TorchTask``'s evaluation with the arguments that they had in 0.2.0."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from offbeat.workers.tasks.torch import metrics as torch_metrics
from offbeat.workers.tasks.torch.custom_metrics import PERPLEXITY, CustomMetrics, MetricFunction
from offbeat.workers.tasks.torch.evaluation import ModelEvaluator
from offbeat.workers.tasks.torch.metrics import Chunk
from offbeat.workers.tasks.torch.model import TorchModel
from offbeat.workers.tasks.torch.scores import Hits
from offbeat.workers.tasks.torch.validation import Trial, check_training_batch, inspect_metrics


class Evaluator(ModelEvaluator):
    """An evaluator whose metrics are sorted by the caller; "accuracy" is one of ``per_sample``."""

    per_sample: Mapping[str, MetricFunction]
    whole_set: Mapping[str, MetricFunction]
    perplexity: bool

    def __init__(
        self,
        model: TorchModel,
        chunk: int,
        gradient_chunk: int,
        per_sample: Mapping[str, MetricFunction],
        whole_set: Mapping[str, MetricFunction],
        perplexity: bool,
        joins_loss: bool,
        sample_bytes: int,
        channels_last: bool,
    ) -> None:
        self.per_sample = per_sample
        self.whole_set = whole_set
        self.perplexity = perplexity
        custom = {name: metric for name, metric in per_sample.items() if name != "accuracy"}
        built_in = {PERPLEXITY: PERPLEXITY} if perplexity else {}
        metrics = CustomMetrics({**custom, **whole_set, **built_in}, prefixes=())
        metrics.per_sample = list(custom)
        super().__init__(
            model,
            chunk,
            gradient_chunk,
            hits=per_sample.get("accuracy"),
            metrics=metrics,
            shuffles=False,
            joins_loss=joins_loss,
            sample_bytes=sample_bytes,
            channels_last=channels_last,
        )


class Findings(NamedTuple):
    """``BatchFindings``, with the names of the metrics that return one value per sample."""

    hits: Hits | None
    per_sample: frozenset[str]
    sample_bytes: int
    whole_batch: bool
    foreign: bool


def check_batch(trial: Trial, accuracy: Hits | None, metrics: Mapping[str, Hits]) -> Findings:
    """Check one batch, its outputs, its loss and the metrics."""
    found = check_training_batch(trial, accuracy)
    custom = CustomMetrics(metrics, prefixes=())
    inspect_metrics(trial, custom)
    per_sample = frozenset(custom.per_sample)
    return Findings(found.hits, per_sample, found.sample_bytes, found.whole_batch, found.foreign)


def compute_chunk_loss(
    model: TorchModel, inputs: Any, targets: Any, samples: int
) -> tuple[Any, Tensor, float]:
    """Return the outputs for a chunk, its loss, and the weight with which that loss counts."""
    outputs, loss, denominator = model.compute_weighted_loss(inputs, targets)
    return outputs, loss, float(samples) if denominator is None else denominator


def summarise_metrics(
    chunks: Sequence[Chunk], whole_set: Mapping[str, MetricFunction], kept: bool
) -> dict[str, float]:
    """Return the means of the per-sample metrics, and the metrics of the ``whole_set``."""
    values = torch_metrics.average_sums(chunks)
    for name, metric in whole_set.items():
        outputs, targets = torch_metrics.join_chunks(chunks, strict=False)
        values[name] = float(torch.as_tensor(metric(outputs, targets)))
    return values
