"""``TorchTask``: any PyTorch model as a task.

This module constructs and configures it. Its base classes provide the data (``task_base``),
evaluation (``task_evaluation``) and gradients (``task_gradients``).
"""

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self, TypeAlias

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.core.deprecation import old_names
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, PositiveInt, Seed, validated
from offbeat.workers.data.partition import PARTITIONS
from offbeat.workers.tasks.contract import TEST, VALIDATION
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.shards import BatchSize, Mean, Sampling
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch import validation as trials
from offbeat.workers.tasks.torch.buffers import BufferMode
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.tasks.torch.samples import Samples
from offbeat.workers.tasks.torch.task_base import OfBatch
from offbeat.workers.tasks.torch.task_evaluation import EVALUATED, PERPLEXITY
from offbeat.workers.tasks.torch.task_gradients import VMAP_FROM, GradientMethods

if TYPE_CHECKING:  # these import torch, which takes a second
    import torch
    from torch import nn

    from offbeat.workers.tasks.torch.model import Objective

    Module: TypeAlias = nn.Module
    Dataset: TypeAlias = torch.utils.data.Dataset[Any] | Sequence[Any]
    Generator: TypeAlias = torch.Generator
    Labels: TypeAlias = ArrayLike
else:  # the constructor's annotations are evaluated for validation, which must not import torch
    Module = Dataset = Generator = Labels = Any

__all__ = ["TorchTask", "chunks"]

DEFAULT_WORKERS = 10
RESERVED = ("loss", "grad_norm", "accuracy", "step", "time_s", "gradients", "epoch", "bytes")
UNCOMPILED = (
    f"TorchTask: compile takes {VMAP_FROM} workers or more, batches of one size, and a module "
    "that can be vmapped. Remove compile, or meet these conditions."
)


class TorchTask(GradientMethods):
    """A PyTorch model, a loss and a data set that is divided among workers.

    f_i(x) is the mean loss over worker i's samples, where x holds the trainable parameters of the
    model, in its order, and then those of the loss. A gradient is the one that ``backward()``
    gives on the real module, so hooks, activation checkpointing, pruning and tied weights work.
    Threads, ``vmap`` and channels-last memory are used where a trial shows the same gradient. The
    model that you pass keeps its parameters and buffers; ``result.model()`` is the trained one.

    Submodules that you left in eval mode stay in it. A model that is entirely in eval mode, as
    ``from_pretrained`` returns it, is put in training mode.

    Model, loss and data set may draw from the global generators of torch, NumPy and Python, which
    are seeded for each job. Any other state that changes must be a buffer; each worker has its
    own buffers.

    Args:
        module: The model. Training starts from its present parameters and buffers.
        loss: ``loss(outputs, targets)``, the mean over a batch. If it is a module, its own
            parameters are trained too. None if the model returns its loss, as Hugging Face
            models do.
        dataset: A map-style data set of (input, target) pairs, or of dicts, which are passed to
            the model as keyword arguments. A ``TensorDataset`` is fastest.
        test: A test set, for ``test_loss``, ``test_accuracy`` and ``test_`` plus each metric.
        validation: A validation set, for ``validation_loss`` and so on. Use it to stop a run or to
            choose its best model, so that the test set stays unseen.
        metrics: More metrics by name, each ``metric(outputs, targets)``. One that returns a value
            per sample or token is averaged. One that returns a number is called once, with the
            outputs for all evaluated samples. ``["perplexity"]`` adds exp(loss).
        better: The direction in which a metric improves, such as ``{"f1": "higher"}``. A metric
            needs one to be a target, or to select the best model.
        augment: ``augment(inputs, generator)`` changes each training batch, drawing from the
            given ``torch.Generator``. Evaluation does not use it.
        workers: The number of workers. By default that of the run's fleet, or else 10.
        partition: How the samples are divided, such as "iid" or "dirichlet(0.1)".
        mean: "workers" counts all workers alike. "samples" weights each by its number of
            samples, as FedAvg does.
        batch: Samples per forward pass, or "full" for all of a worker's.
        accumulate: Batches whose mean is one gradient.
        sampling: "replacement", or "passes" through each worker's shuffled samples.
        holdout: The fraction that is held out at random, on which ``accuracy`` is measured.
        labels: ``[N]``, the classes by which to partition if the targets are not classes; or
            each sample's user, for partition="column".
        accuracy: ``accuracy(outputs, targets)`` returns whether each sample is correct. It is
            inferred for cross-entropy and binary cross-entropy.
        target: The key or position of the target, if samples are dicts or longer than pairs. The
            model is passed the other parts.
        collate: Makes a batch from a list of samples; by default torch's ``default_collate``.
        autocast: "bfloat16" computes the forward pass and the loss under ``torch.autocast``.
        buffers: The default for the run's ``buffers``, "local" or "average".
        stateful_buffers: Buffers that change only later in training. Those that change in the
            first step are found automatically.
        recompute_buffers: Recompute BatchNorm statistics on training samples for the evaluated
            and the saved model, instead of averaging the workers'.
        seed: Seeds the partition, the batches and the model's random draws. By default the run's.
        device: Where gradients are computed and a ``TensorDataset`` is kept, such as "cuda:1" or
            "mps". By default where the model is; otherwise the model is moved there. On a device
            without float64, such data become float32.
        compile: Use ``torch.compile`` for the gradients of all workers at once, as in a round of
            gossip. It needs 16 workers and a model that can be vmapped, and may take minutes.

    Raises:
        ConfigError: A setting is invalid, or the trial on a few samples fails.
    """

    evaluates_subsets = True
    """Whether ``evaluate`` follows the run's ``evaluate.samples``."""

    @validated("TorchTask")
    def __init__(
        self,
        module: Module,
        loss: OfBatch | None,
        dataset: Dataset,
        *,
        test: Dataset | None = None,
        validation: Dataset | None = None,
        metrics: Mapping[str, OfBatch | str] | Sequence[str] | None = None,
        better: Mapping[str, Literal["lower", "higher"]] | None = None,
        augment: Callable[[Any, Generator], Any] | None = None,
        workers: PositiveInt | None = None,
        partition: str = "iid",
        mean: Mean = "workers",
        batch: BatchSize = 32,
        accumulate: PositiveInt | None = None,
        sampling: Sampling = "replacement",
        holdout: Fraction = 0.0,
        labels: Labels | None = None,
        accuracy: OfBatch | None = None,
        target: int | str | None = None,
        collate: Callable[[Any], Any] | None = None,
        autocast: Literal["bfloat16"] | None = None,
        buffers: BufferMode | None = None,
        stateful_buffers: Sequence[str] | None = None,
        recompute_buffers: bool | None = None,
        seed: Seed | None = None,
        device: str | None = None,
        compile: bool = False,
    ) -> None:
        from offbeat.workers.tasks.torch.model import TorchModel

        trials.check_module(module)
        PARTITIONS.parse(partition)
        if batch == "full" and (accumulate or 1) > 1:
            raise ConfigError('TorchTask: accumulate needs a batch size, not batch="full".')
        self.module = module
        self.batch = batch
        self.buffers = buffers
        self.recompute_buffers = bool(recompute_buffers)
        self.workers = workers or DEFAULT_WORKERS
        self.seed = seed or 0
        self.execution = Execution()
        self._open_settings = {
            "workers": workers is None,
            "seed": seed is None,
            "device": device is None,
        }
        self._partition = partition
        self._mean = mean
        self._sampling = sampling
        self._holdout = holdout
        self._given_labels = labels
        self._accumulate = accumulate or 1
        self._augment = augment
        self._metrics, self._perplexity = _read_metrics(metrics, validation is not None)
        self._compiles = compile
        self._data = Samples(dataset, target, collate, own_loss=loss is None)
        self._evaluation_sets = {
            name: Samples(given, target, collate, loss is None)
            for name, given in {VALIDATION: validation, TEST: test}.items()
            if given is not None
        }
        if better is not None:
            self.better = dict(better)
        # The built-in language model uses no randomness and has no state, so it needs no trial.
        self._is_trusted = is_builtin(module) and is_builtin(loss) and isinstance(dataset, range)
        if not any(part.training for part in module.modules()):
            module.train()
        model = TorchModel(module, loss, self._data.arguments, autocast)
        self._torch_model = model
        trials.check_parameters(model.trainable_parameters())
        self.to(devices.find_module_device(module) if device is None else device)
        self.tensor_names = model.names
        self.tensors = model.sizes
        self.dim = sum(model.sizes)
        self.matrices = self._find_matrices()
        self._initial = model.read_parameters().cpu().numpy()
        self._findings = trials.Findings(
            hits=None, per_sample=frozenset(), sample_bytes=0, whole_batch=False, foreign=False
        )
        if workers is not None:
            self._draws  # noqa: B018 - a partition that cannot be made is reported now
        if not self._is_trusted:
            self._run_trials(accuracy, stateful_buffers or ())
        if compile and not (self.shortcuts.vmap and (workers or VMAP_FROM) >= VMAP_FROM):
            raise ConfigError(UNCOMPILED)

    def _run_trials(self, accuracy: OfBatch | None, stateful_buffers: Sequence[str]) -> None:
        """Validate the model, loss and data on a few samples, and find the stateful buffers."""
        model = self._torch_model
        trial = self.trial
        found = trials.find_stateful_buffers(trial)
        model.track_buffers(list(dict.fromkeys([*found, *stateful_buffers])))
        self.buffer_layout = model.layout
        self._findings = trials.check_batch(trial, accuracy, self._metrics)
        if self._holdout and self._findings.hits is None:
            raise ConfigError(
                f"TorchTask: holdout={self._holdout} is used to measure accuracy, which cannot be "
                "inferred from this loss. Pass accuracy=, or remove holdout."
            )
        trials.check_repeatability(trial)
        for name, data in self._evaluation_sets.items():
            rows, _ = trials.choose_trial_rows(len(data), self.batch)
            trials.check_evaluation_set(trial._replace(load_batch=data.batch, rows=rows), name)
        if self._augment is not None:
            trials.check_augmentation(trial, partial(self._augment_batch, number=0))

    def _find_matrices(self) -> list[tuple[int, int, int]]:
        """Return the first entry, the rows and the columns of each linear layer's weight."""
        import torch

        linear = {
            f"{name}.weight".removeprefix(".")
            for name, part in self.module.named_modules()
            if isinstance(part, torch.nn.Linear)
        }
        firsts = np.cumsum([0, *self.tensors]).tolist()
        layout = zip(firsts, self.shapes, strict=False)
        return [(first, shape[0], shape[1]) for first, (name, shape) in layout if name in linear]

    # -- Settings that a run fills in ----------------------------------------------------------

    def for_run(self, workers: int, seed: int | None) -> Self:
        """Return the task with the run's ``workers`` and ``seed``, unless it was given its own.

        Raises:
            ConfigError: The set of trainable parameters has changed, or the partition is
                impossible.
        """
        if list(self._torch_model.trainable_parameters()) != self.tensor_names:
            raise ConfigError(
                "TorchTask: parameters were frozen, unfrozen or added after the task was made. "
                "Make a new TorchTask from the model as it is now."
            )
        if self.has_own_workers:
            workers = self.workers
        if seed is None or self.has_own_seed:
            seed = self.seed
        if self._compiles and workers < VMAP_FROM:
            raise ConfigError(UNCOMPILED)
        task = self
        if (workers, seed) != (self.workers, self.seed):
            task = self._copy("_division", "_draws", "sizes", "_order", "_streams", "_splits")
            task.workers = workers
            task.seed = seed
        task._draws  # noqa: B018 - a partition that cannot be made is reported now
        return task

    @property
    def has_own_workers(self) -> bool:
        """Whether it was given a number of workers, which a run does not replace."""
        return not self._open_settings["workers"]

    @property
    def has_own_seed(self) -> bool:
        """Whether it was given a seed, which a run does not replace."""
        return not self._open_settings["seed"]

    @property
    def has_own_device(self) -> bool:
        """Whether it was given a device, instead of following its model."""
        return not self._open_settings["device"]

    def with_execution(self, given: Execution, cores: int, batched: bool = False) -> Self:
        """Return the task with ``execution`` chosen by rule, wherever ``given`` leaves it open.

        Args:
            given: What the user or the run folder specifies.
            cores: The cores that the computing process may use.
            batched: Whether the run asks for the gradients of several workers in one call.
        """
        if self._compiles and given.path is None:
            given = Execution(path="vmap", channels_last=given.channels_last, threads=given.threads)
        batch = int(self.sizes.max()) if self.batch == "full" else self.batch
        may_vmap = batched and self.workers >= VMAP_FROM
        execution = self.shortcuts.choose(given, batch, self.workers, cores, may_vmap)
        if execution == self.execution:
            return self
        task = self._copy("_vmaps", "_evaluator")
        task.execution = execution
        return task

    def with_objective(self, objective: "Objective") -> Self:
        """Return a copy of the task that trains with ``objective``, and is evaluated as before.

        Raises:
            ConfigError: The task has an objective already, or this one fails on a few samples.
        """
        other = self._torch_model.objective
        if other is not None:
            raise ConfigError(
                f"{objective.name} cannot wrap a torch task that {other.name} wraps. Use only one."
            )
        if self._compiles:
            raise ConfigError(f"{objective.name} cannot be combined with compile. Leave that out.")
        task = copy.copy(self)
        for name in ("shortcuts", "_vmaps", "_evaluator"):
            vars(task).pop(name, None)
        task._is_trusted = False
        task.spec = None
        task.execution = Execution()
        model = copy.copy(self._torch_model)
        model.objective = objective
        task._torch_model = model
        trial = task.trial
        try:
            with trial.seeding(), model.loaded(trial.x.clone()):
                model.backward([trial.load_batch(trial.rows)])
        except RuntimeError as error:
            raise ConfigError(
                f"{objective.name} cannot differentiate this model: {error}"
            ) from error
        return task

    def _copy(self, *outdated: str) -> Self:
        """Return a copy that shares model and data, without the ``outdated`` cached values.

        A customised task is not copied, since it may record things in its own attributes.
        """
        self.shortcuts  # noqa: B018 - made first, so that the copy shares their trials
        task = self if self.is_customised else copy.copy(self)
        for name in outdated:
            vars(task).pop(name, None)
        return task

    # -- The trained model ---------------------------------------------------------------------

    def name_tensors(self, x: NDArray, buffers: NDArray | None) -> dict[str, NDArray]:
        """Return the trained parameters and buffers by name; the loss's begin with "<loss>."."""
        parts = self.parts
        tensors = {name: x[parts[name]].reshape(shape) for name, shape in self.shapes}
        if self.buffer_layout is not None:
            layout = self.buffer_layout
            tensors |= layout.unpack(layout.initial if buffers is None else buffers)
        return tensors

    @synchronized
    def summarize(self) -> dict[str, str | int]:
        """Return a short description of the model and the data, as a report shows it."""
        partition = self._partition
        counts = {f"{name}_samples": len(data) for name, data in self._evaluation_sets.items()}
        return {
            "model": type(self.module).__name__,
            "trainable_parameters": int(self.dim),
            "train_samples": int(self.sizes.sum()),
            "test_samples": 0,
            **counts,
            "partition": partition if isinstance(partition, str) else "custom",
            "batch": self.batch if isinstance(self.batch, str) else int(self.batch),
        }

    def copy_trained(self, x: NDArray, buffers: NDArray | None, part: str = "") -> "nn.Module":
        """Return a copy of the module, or of the loss ("<loss>."), with the trained tensors."""
        return self._torch_model.copy_with(self.name_tensors(x, buffers), part)


def chunks(rows: NDArray) -> list[NDArray]:
    """Return ``rows`` in pieces of ``EVALUATED``."""
    return [rows[first : first + EVALUATED] for first in range(0, len(rows), EVALUATED)]


def _read_metrics(
    given: Mapping[str, OfBatch | str] | Sequence[str] | None, has_validation: bool
) -> tuple[dict[str, OfBatch], bool]:
    """Return the metric functions by name, and whether the perplexity is wanted."""
    if isinstance(given, str):
        given = [given]
    named = given if isinstance(given, Mapping) else {name: name for name in given or ()}
    prefixes = (f"{TEST}_", f"{VALIDATION}_") if has_validation else (f"{TEST}_",)
    for name, metric in named.items():
        if isinstance(metric, str) and (name, metric) != (PERPLEXITY, PERPLEXITY):
            raise ConfigError(
                f'TorchTask: metrics has "{metric}", but only "perplexity" is built in. Pass a '
                f'function, as in metrics={{"{name}": lambda outputs, targets: ...}}.'
            )
        if name in RESERVED or name.startswith(prefixes):
            raise ConfigError(
                f'TorchTask: metrics cannot define "{name}", which the run reports itself. Choose '
                "another name; for accuracy, pass accuracy=."
            )
    functions = {name: metric for name, metric in named.items() if callable(metric)}
    return functions, len(functions) < len(named)


__getattr__ = old_names(__name__)
