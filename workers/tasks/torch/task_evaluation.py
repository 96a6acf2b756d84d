"""The evaluation methods of ``TorchTask``: losses, accuracy and metrics on each data split."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.core.tensors import to_numpy
from offbeat.workers.tasks.contract import HELD_OUT, TRAIN
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.torch.features import find_main_input
from offbeat.workers.tasks.torch.samples import generators, mapped
from offbeat.workers.tasks.torch.scope import SCOPE, EvaluationScope
from offbeat.workers.tasks.torch.task_base import TorchTaskBase

if TYPE_CHECKING:  # these import torch, which takes a second
    from torch import Tensor

    from offbeat.workers.tasks.torch.evaluation import DataSplit, Evaluator

__all__: list[str] = []

EVALUATED = 1024  # samples evaluated at a time with batch="full"
PERPLEXITY = "perplexity"


class EvaluationMethods(TorchTaskBase):
    """The part of ``TorchTask`` that evaluates a model."""

    @cached_property
    def _evaluator(self) -> "Evaluator":
        from offbeat.workers.tasks.torch.evaluation import Evaluator

        findings = self._findings
        per_sample = {name: self._metrics[name] for name in findings.per_sample}
        if findings.hits is not None:
            per_sample = {"accuracy": findings.hits, **dict(sorted(per_sample.items()))}
        # A custom collate may number its targets within the batch.
        plain_batches = self._data.stacks and not findings.whole_batch and not self._is_trusted
        return Evaluator(
            model=self._torch_model,
            chunk=EVALUATED if self.batch == "full" else 2 * self.batch,
            gradient_chunk=EVALUATED if self.batch == "full" else self.batch,
            per_sample=per_sample,
            whole_set={k: f for k, f in self._metrics.items() if k not in findings.per_sample},
            perplexity=self._perplexity,
            joins_loss=(
                plain_batches and self._torch_model.loss is not None and self.shortcuts.pure_loss
            ),
            sample_bytes=findings.sample_bytes,
            channels_last=bool(self.execution.channels_last),
        )

    @cached_property
    def _splits(self) -> dict[str, "DataSplit"]:
        from offbeat.workers.tasks.torch.evaluation import DataSplit

        shards, holdout_rows = self._division
        weights = self.worker_weights
        weights = np.ones(self.workers) if weights is None else weights
        shares = (weights / self.workers).tolist()
        splits = {"train": DataSplit(self._samples, shards, shares, self.seed)}
        if len(holdout_rows):
            splits["holdout"] = DataSplit(self._samples, [holdout_rows], [1.0], self.seed)
        for name, data in self._evaluation_sets.items():
            splits[name] = DataSplit(data.batch, [np.arange(len(data))], [1.0], self.seed)
        return splits

    @cached_property
    def splits(self) -> Mapping[str, str]:  # type: ignore[override]
        """The data behind each metric. A subclass that overrides ``evaluate`` declares its own."""
        if type(self).evaluate is not EvaluationMethods.evaluate:
            return {}
        names = ["loss", "grad_norm", *self._metrics, *([PERPLEXITY] if self._perplexity else [])]
        return dict.fromkeys(names, TRAIN) | {"accuracy": HELD_OUT if self._holdout else TRAIN}

    @property
    def routed_splits(self) -> Mapping[str, "DataSplit"]:
        """The samples that a modular model routes: "train", and "holdout" and "test" if any."""
        return self._splits

    @property
    def has_accuracy(self) -> bool:
        """Whether it is known which predictions are correct."""
        return self._findings.hits is not None

    @property
    def reports_perplexity(self) -> bool:
        """Whether exp(loss) is among its metrics."""
        return PERPLEXITY in self.splits

    @property
    def has_features(self) -> bool:
        """Whether its inputs hold a tensor by which samples can be clustered."""
        trial = self.trial
        with trial.seeding():
            return find_main_input(trial.load_batch(trial.rows)[0]) is not None

    @synchronized
    def measure_rows(
        self, x: NDArray, load_batch: Callable[[NDArray], tuple[object, object]], rows: NDArray
    ) -> dict[str, float]:
        """Return the metrics of the model ``x [d]`` on some ``rows`` of a split."""
        from offbeat.workers.tasks.torch.evaluation import DataSplit

        split = DataSplit(load_batch, [rows], [1.0], self.seed)
        return self._evaluator.measure(split, None, self.load(x), None)

    def count_samples(self) -> dict[str, int]:
        """Return the sizes of the "train" split, and of "holdout" and "test" if there are any."""
        return {name: len(split) for name, split in self._splits.items()}

    @contextmanager
    def evaluating(self) -> Iterator[Callable[[int], None]]:
        """Within the block the module is in eval mode, and the generators can be seeded."""
        with self._torch_model.evaluation_mode(), generators(self.device) as seed:
            yield seed

    @synchronized
    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the metrics of the model ``x [d]`` in eval mode.

        ``loss`` and ``grad_norm`` are those of f, on the training data. ``accuracy`` is measured
        on the held-out samples if there are any, else on the training data. The metrics of the
        test set begin with ``test_``. A direct call uses all samples; a run may use a subset.
        """
        scope = SCOPE.get() or EvaluationScope()
        splits = self._splits
        flat = self.load(x)
        if self.is_customised:  # the user's own ``evaluate`` may read any metric from this one
            test_samples = scope.train_samples if scope.test_samples == 0 else scope.test_samples
            scope = scope._replace(grad_norm=True, test_samples=test_samples)
        buffers = scope.buffers
        if self.recompute_buffers and SCOPE.get() is None:  # a run has done it
            buffers = self.recompute_statistics(x, buffers)
        metrics = self._evaluator.measure(splits["train"], scope.train_samples, flat, buffers)
        if scope.grad_norm:
            norm = self.measure_grad_norm(x, buffers, scope.train_samples)
            metrics = {"loss": metrics["loss"], "grad_norm": norm} | metrics
        if "holdout" in splits and scope.test_samples != 0:
            holdout_metrics = self._evaluator.measure(
                splits["holdout"], scope.test_samples, flat, buffers
            )
            metrics.pop("accuracy", None)
            metrics |= {
                name: value for name, value in holdout_metrics.items() if name == "accuracy"
            }
        for split in self._evaluation_sets if scope.test_samples != 0 else ():
            found = self._evaluator.measure(splits[split], scope.test_samples, flat, buffers)
            metrics |= {f"{split}_{name}": value for name, value in found.items()}
        return metrics

    @synchronized
    def measure_grad_norm(self, x: NDArray, buffers: NDArray | None, samples: int | None) -> float:
        """Return the norm of the gradient of f, on a subset of ``samples`` or on all (None)."""
        train = self._splits["train"]
        return float(self._evaluator.compute_gradient(train, samples, self.load(x), buffers).norm())

    @synchronized
    def recompute_statistics(
        self, x: NDArray, buffers: NDArray | None, samples: int | None = None
    ) -> NDArray | None:
        """Return ``buffers`` with BatchNorm statistics measured at ``x`` on training samples."""
        if self.buffer_layout is None:
            return None
        train = self._splits["train"]
        return self._evaluator.recompute_statistics(train, samples, self.load(x), buffers)

    @synchronized
    def correct_predictions(
        self, x: NDArray, worker: int | None = None, noise: float = 0.0, draw: int = 0
    ) -> NDArray | None:
        """Return a mask ``[N]`` of the correctly classified samples; None if that is unknown.

        Args:
            x: The model ``[d]``.
            worker: Use this shard's samples. None uses the samples behind the ``accuracy`` metric.
            noise: Standard deviation of Gaussian noise that is added to every input.
            draw: Index of the noise sample.
        """
        import torch

        from offbeat.workers.tasks.torch.evaluation import split_rows

        hits = self._findings.hits
        if hits is None:
            return None
        generator = rng(draw, "inputs")
        evaluator = self._evaluator
        rows = self._holdout_rows if len(self._holdout_rows) else self._order
        if worker is not None:
            rows = self._division[0][worker]
        buffers = (SCOPE.get() or EvaluationScope()).buffers

        def add_noise(part: "Tensor") -> "Tensor":
            if not part.is_floating_point():
                raise ConfigError("TorchTask: noise can be added only to floating-point inputs.")
            added = generator.standard_normal(part.shape, np.float32)
            return part + noise * torch.from_numpy(added).to(part)

        marks = []
        model = self._torch_model
        with generators(self.device) as seed, evaluator.loaded(model, self.load(x), buffers):
            for chunk in split_rows(rows, evaluator.chunk):
                seed(int(chunk[0]))
                inputs, targets = self._samples(chunk)
                inputs = mapped(add_noise, inputs) if noise else inputs
                with torch.no_grad():
                    marks.append(hits(model.forward(inputs, targets), targets))
        if any(mark is None for mark in marks):
            return None
        return np.concatenate([to_numpy(mark.reshape(-1)) for mark in marks])
