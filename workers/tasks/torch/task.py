"""Any PyTorch model as a task."""

import copy
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar

import numpy as np
from numpy.typing import NDArray

from offbeat.core.deprecation import old_names
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import Streams, rng
from offbeat.core.registry import Count, Fraction, Seed, validated
from offbeat.core.tensors import fetch, load, memory
from offbeat.workers.data.partition import PARTITIONS, divided, held, held_out
from offbeat.workers.tasks.contract import HELD_OUT, TRAIN, Task
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.shards import BatchSize, Draws, Mean, Sampling, factors, scaled
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch import validation as trials
from offbeat.workers.tasks.torch.buffers import JOB_BUFFERS, BufferMode
from offbeat.workers.tasks.torch.execution import Execution
from offbeat.workers.tasks.torch.features import find_main_input, read_features
from offbeat.workers.tasks.torch.samples import Samples, generators, mapped, stacked
from offbeat.workers.tasks.torch.scope import SCOPE, EvaluationScope

if TYPE_CHECKING:  # these import torch, which takes a second
    from torch import Tensor, nn

    from offbeat.workers.tasks.torch.evaluation import DataSplit, Evaluator
    from offbeat.workers.tasks.torch.jobs import Seeded
    from offbeat.workers.tasks.torch.model import Objective, TorchModel
    from offbeat.workers.tasks.torch.shortcuts import Shortcuts

__all__ = ["TorchTask", "chunks"]

Item = TypeVar("Item")
Value = TypeVar("Value")
OfBatch = Callable[[Any, Any], Any]  # a function of a batch's outputs and targets

log = logging.getLogger("offbeat")
DEFAULT_WORKERS = 10
VMAP_FROM = 16  # workers from which a run considers vmap
MIN_VMAP_JOBS = 5  # from which one vmapped call beats a loop
EVALUATED = 1024  # samples evaluated at a time with batch="full"
PERPLEXITY = "perplexity"
RESERVED = ("loss", "grad_norm", "accuracy", "step", "time_s", "gradients", "epoch", "bytes")
UNCOMPILED = (
    f"TorchTask: compile takes {VMAP_FROM} workers or more, batches of one size, and a module "
    "that can be vmapped"
)


class TorchTask(Task):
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
        metrics: More metrics by name, each ``metric(outputs, targets)``. One that returns a value
            per sample or token is averaged. One that returns a number is called once, with the
            outputs for all evaluated samples. ``["perplexity"]`` adds exp(loss).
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
        seed: Of the partition, the batches and the model's random draws. By default the run's.
        device: Where gradients are computed and a ``TensorDataset`` is kept.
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
        module: Any,
        loss: OfBatch | None,
        dataset: Any,
        *,
        test: Any = None,
        metrics: Mapping[str, OfBatch | str] | Sequence[str] | None = None,
        augment: Callable[[Any, Any], Any] | None = None,
        workers: Count | None = None,
        partition: str = "iid",
        mean: Mean = "workers",
        batch: BatchSize = 32,
        accumulate: Count | None = None,
        sampling: Sampling = "replacement",
        holdout: Fraction = 0.0,
        labels: Any = None,
        accuracy: OfBatch | None = None,
        target: int | str | None = None,
        collate: Callable[[Any], Any] | None = None,
        autocast: Literal["bfloat16"] | None = None,
        buffers: BufferMode | None = None,
        stateful_buffers: Sequence[str] | None = None,
        recompute_buffers: bool | None = None,
        seed: Seed | None = None,
        device: str = "cpu",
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
        self._open_settings = {"workers": workers is None, "seed": seed is None}
        self._partition = partition
        self._mean = mean
        self._sampling = sampling
        self._holdout = holdout
        self._given_labels = labels
        self._accumulate = accumulate or 1
        self._augment = augment
        self._metrics, self._perplexity = _read_metrics(metrics)
        self._compiles = compile
        self._data = Samples(dataset, target, collate, own_loss=loss is None)
        self._test = None if test is None else Samples(test, target, collate, loss is None)
        # The built-in language model draws and changes nothing, so it needs no trial.
        self._own = is_builtin(module) and is_builtin(loss) and isinstance(dataset, range)
        if not any(part.training for part in module.modules()):
            module.train()
        self._torch_model = model = TorchModel(module, loss, self._data.arguments, autocast)
        trials.check_parameters(model.trainable_parameters())
        self.to(device)
        self.tensor_names = model.names
        self.tensors = model.sizes
        self.dim = sum(model.sizes)
        self.matrices = self._find_matrices()
        self._initial: NDArray = model.read_parameters().cpu().numpy()
        self._findings = trials.Findings(None, frozenset(), 0, False, False)
        if workers is not None:
            self._draws  # noqa: B018 - a partition that cannot be made is reported now
        if not self._own:
            self._run_trials(accuracy, stateful_buffers or ())
        if compile and not (self.shortcuts.vmap and (workers or VMAP_FROM) >= VMAP_FROM):
            raise ConfigError(UNCOMPILED)

    def _run_trials(self, accuracy: OfBatch | None, stateful_buffers: Sequence[str]) -> None:
        model = self._torch_model
        trial = self.trial
        found = trials.find_stateful_buffers(trial)
        model.track_buffers(list(dict.fromkeys([*found, *stateful_buffers])))
        self.buffer_layout = model.layout
        self._findings = trials.check_batch(trial, accuracy, self._metrics)
        if self._holdout and self._findings.hits is None:
            raise ConfigError(
                f"TorchTask: accuracy is what is measured on holdout={self._holdout}, and what is "
                "right under this loss is not known; give accuracy=, or no holdout"
            )
        trials.check_repeatability(trial)
        if self._test is not None:
            rows, _ = trials.choose_trial_rows(len(self._test), self.batch)
            trials.check_test_set(trial._replace(load_batch=self._test.batch, rows=rows))
        if self._augment is not None:
            trials.check_augmentation(trial, partial(self._augmented, number=0))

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
        """Return the task with the run's workers and seed, where it was given none of its own."""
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
    def is_customised(self) -> bool:
        """Whether it is of a user's subclass, or has had one of its methods replaced."""
        return not is_builtin(self) or "evaluate" in vars(self) or "gradient" in vars(self)

    @property
    def has_own_workers(self) -> bool:
        """Whether it was given a number of workers, which a run does not replace."""
        return not self._open_settings["workers"]

    @property
    def has_own_seed(self) -> bool:
        """Whether it was given a seed, which a run does not replace."""
        return not self._open_settings["seed"]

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
        if (other := self._torch_model.objective) is not None:
            raise ConfigError(
                f"{objective.name} cannot wrap a torch task that {other.name} wraps. Use only one."
            )
        if self._compiles:
            raise ConfigError(f"{objective.name} cannot be combined with compile. Leave that out.")
        task = copy.copy(self)
        for name in ("shortcuts", "_vmaps", "_evaluator"):
            vars(task).pop(name, None)
        task._own = False
        task.spec = None
        task.execution = Execution()
        task._torch_model = model = copy.copy(self._torch_model)
        model.objective = objective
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

    @property
    def trial(self) -> trials.Trial:
        """The model with a few samples, for checks."""
        rows, job_rows = trials.choose_trial_rows(len(self._data), self.batch)
        return trials.Trial(self._torch_model, self._initial, self._samples, rows, job_rows)

    @cached_property
    def shortcuts(self) -> "Shortcuts":
        """Which faster ways of computing give this model's true gradient."""
        from offbeat.workers.tasks.torch.shortcuts import Shortcuts

        stacks = self._data.stacks and self.batch != "full" and self._accumulate == 1
        return Shortcuts(self.trial, stacks, self._findings.foreign)

    @cached_property
    def _vmaps(self) -> bool:
        """Whether many jobs are computed in one call of ``vmap``."""
        if self.execution.path not in (None, "legacy"):
            return self.execution.path == "vmap"
        if self._own and self.device.type != "cuda":  # a CPU is faster in a loop
            return False
        if not self.shortcuts.vmap:
            log.warning("this module cannot be vmapped; jobs are computed one at a time")
        return self.shortcuts.vmap

    # -- Devices -------------------------------------------------------------------------------

    def to(self, device: str) -> "TorchTask":
        """Compute on ``device`` from now on; returns the task itself."""
        self.device = devices.found(device)
        self._torch_model.to(self.device)
        for data in (self._data, self._test):
            if data is not None:
                data.to(self.device)
        return self

    @property
    def apart(self) -> bool:
        """Whether models are tensors of a device, not NumPy arrays."""
        return str(self.device) != "cpu"

    def load(self, x: NDArray) -> Any:
        """Return ``x`` as a tensor of the device; on the CPU it shares the memory."""
        return load(x, self.device)

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """Return a buffer from which ``load`` is fast."""
        import torch

        buffer: NDArray[np.uint8] = memory(nbytes, torch.uint8, self.device).numpy()
        return buffer

    # -- Data ----------------------------------------------------------------------------------

    @cached_property
    def _division(self) -> tuple[list[NDArray], NDArray]:
        """The rows of each worker, and the rows that are held out."""
        kept, away = held_out(len(self._data), self._holdout, self.seed)
        features = partial(read_features, self._samples, device=self.device)
        parts = divided(self._partition, kept, self.workers, self.seed, self._labels, features)
        return parts, away

    @cached_property
    def _order(self) -> NDArray:
        return np.concatenate(self._division[0])

    @property
    def _away(self) -> NDArray:
        return self._division[1]

    @cached_property
    def _draws(self) -> Draws:
        batch = self.batch if self.batch == "full" else self.batch * self._accumulate
        return Draws(self._division[0], batch=batch, sampling=self._sampling, seed=self.seed)

    @cached_property
    def _streams(self) -> Streams:
        """Of the seeds for what the user's code draws."""
        return Streams(self.seed, "dropout", self.workers)

    @cached_property
    def sizes(self) -> NDArray:
        """``[n]``: the number of samples of each worker."""
        return self._draws.sizes

    @property
    def worker_weights(self) -> NDArray | None:  # type: ignore[override]
        """See ``Task``."""
        return factors(self.sizes, self._mean)

    @property
    def gradients_per_epoch(self) -> float:  # type: ignore[override]
        """See ``Task``."""
        return self._draws.per_epoch

    def _labels(self) -> NDArray:
        return self._classes(self._given_labels)

    def _classes(self, given: Any) -> NDArray:
        """Return the classes ``[N]`` by which partitions divide."""
        if given is not None:
            array = np.asarray(given)
            if array.shape != (len(self._data),):
                raise ConfigError(
                    f"TorchTask: labels are of shape {list(array.shape)}; one for each of the "
                    f"{len(self._data)} samples is wanted"
                )
            return array
        with generators(self.device) as seed:
            seed(0)
            labels = self._data.labels()
        if labels is None:
            raise ConfigError(
                "TorchTask: this partition divides by class, and the targets are no classes: "
                'neither whole numbers nor one-hot; give labels=, one a sample, or take "iid"'
            )
        return labels

    def held(self) -> NDArray[np.int64]:
        """Return ``[n, C]``: how many samples of each class each worker has."""
        return held(self._labels()[self._order], self.sizes)

    def _samples(self, rows: NDArray) -> tuple[Any, Any]:
        """Return the inputs and targets of the data set's ``rows [B]``, on the device."""
        return self._data.batch(rows)

    def rows(self, worker: NDArray, draw: NDArray) -> Any:
        """Return the data set's rows ``[k, B]`` that each job trains on."""
        if self.batch == "full":
            return [self._division[0][at] for at in worker.tolist()]
        return self._order[self._draws.rows(worker, draw)]

    def numbers(self, worker: NDArray, draw: NDArray) -> list[int]:
        """Return the seeds ``[k]`` of what the user's code draws in each job."""
        seeds: list[int] = (self._streams.bits(worker, draw, 1)[:, 0] >> 1).tolist()
        return seeds

    def load_batches(self, rows: NDArray, number: int, seeded: "Seeded") -> list[tuple[Any, Any]]:
        """Seed the global generators with ``number``, and return the batches of one gradient."""
        with seeded(number):
            if self._accumulate == 1:
                return [self._augmented(self._samples(rows), number)]
            parts = enumerate(np.split(rows, self._accumulate))
            return [self._augmented(self._samples(part), number + at) for at, part in parts]

    def _augmented(self, batch: tuple[Any, Any], number: int) -> tuple[Any, Any]:
        if self._augment is None:
            return batch
        import torch

        # Not the job's own seed: augmentation and dropout would draw the same numbers.
        return self._augment(batch[0], torch.Generator().manual_seed(number ^ 0x5EED)), batch[1]

    # -- Gradients -----------------------------------------------------------------------------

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

    def map_jobs(
        self, compute: Callable[["TorchModel", "Seeded", Item], Value], items: Sequence[Item]
    ) -> list[Value]:
        """Return ``compute(model, seeded, item)`` for each item; see ``torch_jobs.map_jobs``."""
        from offbeat.workers.tasks.torch.jobs import map_jobs

        plain_data = (self._own or self._data.direct) and self._augment is None
        draws = {"model_may_draw": not self._own, "data_may_draw": not plain_data}
        return map_jobs(self._torch_model, compute, items, **draws)

    @synchronized
    def gradient(self, x: Any, worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        """Return losses ``[k]`` and gradients ``[k, d]``; see ``Task``.

        If ``x`` is a tensor of the device, so are they.
        """
        if isinstance(x, np.ndarray):  # not self.gradient: a subclass's would be applied twice
            losses, gradients = TorchTask.gradient(self, self.load(x), worker, draw)
            return fetch(losses), fetch(gradients)
        return self._scaled(worker, *self._computed(x, worker, draw))

    def _scaled(self, worker: NDArray, *parts: Any) -> Any:
        """Return tensors ``[k, ...]`` multiplied by the workers' weights."""
        if (weights := self.worker_weights) is None:
            return parts
        return scaled(self.load(weights[worker]).to(parts[0].dtype), *parts)

    def _computed(self, x: "Tensor", worker: NDArray, draw: NDArray) -> tuple[Any, Any]:
        import torch

        rows = self.rows(worker, draw)
        numbers = self.numbers(worker, draw)
        fewest = MIN_VMAP_JOBS if self.execution.path == "vmap" else VMAP_FROM
        if len(x) >= fewest and self._vmaps:
            vmapped = self._compute_vmapped(x, rows, numbers)
            if vmapped is not None:
                return vmapped
        buffers = self.find_job_buffers(worker, draw)
        gradients = torch.empty_like(x, memory_format=torch.contiguous_format)
        channels_last = bool(self.execution.channels_last)

        def differentiate(model: "TorchModel", seeded: "Seeded", job: int) -> tuple[Any, Any]:
            batches = self.load_batches(rows[job], numbers[job], seeded)
            with model.loaded(self.copy_for_module(x[job]), buffers[job], channels_last):
                loss = model.backward(batches)
                model.read_gradient(out=gradients[job])
                return loss, model.read_buffers()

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
        """Return ``x`` for the module, which may write to it: a copy."""
        return x.detach() if self._own else x.detach().clone()

    def _compute_vmapped(self, x: "Tensor", rows: NDArray, numbers: list[int]) -> Any:
        """Return losses and gradients from one call; None if they must be computed singly."""
        with generators(self.device) as seed:
            if self._compiles and len(x) == self.workers:
                try:
                    return self.together(x, rows, numbers, seed, _compiled())
                except Exception as error:  # torch's have no common class
                    why = str(error).strip().partition("\n")[0]
                    raise ConfigError(f"TorchTask: leave compile out; it failed: {why}") from error
            try:
                losses, gradients = self.together(x, rows, numbers, seed)
            except (RuntimeError, ValueError) as error:  # a real mistake shows again in the loop
                log.info("these jobs cannot be vmapped and are computed singly: %s", error)
                return None
        if self.device.type == "cpu" and math.isnan(losses.sum()):
            return None  # the reference tells a batch of ignored labels from divergence
        return losses, gradients

    def together(
        self, x: Any, rows: NDArray, numbers: list[int], seed: Any, call: Any = None
    ) -> tuple[Any, Any]:
        """Return losses and gradients of the jobs on ``rows [k, B]``, from one call of ``vmap``.

        ``call`` is the compiled form of that call, if there is one.

        Raises:
            RuntimeError, ValueError: The module cannot be vmapped, or cannot be computed.
        """
        if (self._own or self._data.direct) and self._augment is None:
            inputs, targets = self._samples(rows)
        else:
            batches = []
            for mine, number in zip(rows, numbers, strict=True):
                seed(number)
                batches.append(self._augmented(self._samples(mine), number))
            inputs, targets = stacked(batches)
        gradients, losses = (call or _vmap_gradients)(
            self._torch_model, self.copy_for_module(x), inputs, targets
        )
        return losses.detach().reshape(len(x)).to(x.dtype), gradients.detach()

    @synchronized
    def full(self, x: Any, worker: NDArray) -> tuple[Any, Any]:
        """See ``Task``. Dropout is off; in a job, BatchNorm uses and updates batch statistics."""
        import torch

        if isinstance(x, np.ndarray):
            losses, gradients = TorchTask.full(self, self.load(x), worker)
            return fetch(losses), fetch(gradients)
        evaluator = self._evaluator
        train = self._splits["train"]
        scope = SCOPE.get()
        rows = self.find_job_buffers(worker, np.full(len(worker), np.iinfo(np.int64).max))

        def differentiate(model: "TorchModel", seeded: "Seeded", job: int) -> tuple[Any, ...]:
            buffers = rows[job] if scope is None else scope.buffers
            with evaluator.loaded(model, x[job], buffers, batch_statistics=scope is None):
                shard = train.shards[worker[job]]
                exact = (
                    None
                    if model.objective is None or model.objective.is_random
                    else model.objective
                )
                value, gradient = evaluator.differentiate(model, seeded, train, shard, exact)
                return value, gradient, model.read_buffers()

        values, gradients, after = zip(*self.map_jobs(differentiate, range(len(x))), strict=True)
        for row, buffers in zip(rows, after, strict=True):
            if row is not None:
                row[:] = buffers
        means = torch.tensor(values, dtype=x.dtype, device=x.device)
        return self._scaled(worker, means, torch.stack(gradients))

    @synchronized
    def hessian(self, x: Any, v: Any, worker: NDArray, draw: NDArray) -> Any:
        """See ``Task``; the gradient of <gradient, v>."""
        import torch
        from torch.nn.attention import SDPBackend, sdpa_kernel

        if isinstance(x, np.ndarray):
            return fetch(TorchTask.hessian(self, self.load(x), self.load(v), worker, draw))
        rows = self.rows(worker, draw)
        numbers = self.numbers(worker, draw)
        buffers = self.find_job_buffers(worker, draw)

        def multiply(model: "TorchModel", seeded: "Seeded", job: int) -> "Tensor":
            batches = self.load_batches(rows[job], numbers[job], seeded)
            with model.loaded(self.copy_for_module(x[job]), buffers[job]):
                return model.multiply_hessian(batches, v[job])

        with sdpa_kernel(SDPBackend.MATH):  # the others have no second derivative
            products = self.map_jobs(multiply, range(len(x)))
        return self._scaled(worker, torch.stack(products))[0]

    # -- Evaluation ----------------------------------------------------------------------------

    @cached_property
    def _evaluator(self) -> "Evaluator":
        from offbeat.workers.tasks.torch.evaluation import Evaluator

        findings = self._findings
        per_sample = {name: self._metrics[name] for name in findings.per_sample}
        if findings.hits is not None:
            per_sample = {"accuracy": findings.hits, **dict(sorted(per_sample.items()))}
        # A custom collate may number its targets within the batch.
        plain_batches = self._data.stacks and not findings.whole_batch and not self._own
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

        shards, away = self._division
        weights = self.worker_weights
        weights = np.ones(self.workers) if weights is None else weights
        shares = (weights / self.workers).tolist()
        splits = {"train": DataSplit(self._samples, shards, shares, self.seed)}
        if len(away):
            splits["holdout"] = DataSplit(self._samples, [away], [1.0], self.seed)
        if self._test is not None:
            rows = np.arange(len(self._test))
            splits["test"] = DataSplit(self._test.batch, [rows], [1.0], self.seed)
        return splits

    @cached_property
    def splits(self) -> Mapping[str, str]:  # type: ignore[override]
        """See ``Task``. A subclass with its own ``evaluate`` declares its own."""
        if type(self).evaluate is not TorchTask.evaluate:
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
            held_out = self._evaluator.measure(splits["holdout"], scope.test_samples, flat, buffers)
            metrics.pop("accuracy", None)
            metrics |= {name: value for name, value in held_out.items() if name == "accuracy"}
        if "test" in splits and scope.test_samples != 0:
            test = self._evaluator.measure(splits["test"], scope.test_samples, flat, buffers)
            metrics |= {f"test_{name}": value for name, value in test.items()}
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
        """See ``Task``."""
        import torch

        from offbeat.workers.tasks.torch.evaluation import split_rows

        if (hits := self._findings.hits) is None:
            return None
        generator = rng(draw, "inputs")
        evaluator = self._evaluator
        rows = self._away if len(self._away) else self._order
        if worker is not None:
            rows = self._division[0][worker]
        buffers = (SCOPE.get() or EvaluationScope()).buffers

        def add_noise(part: "Tensor") -> "Tensor":
            if not part.is_floating_point():
                raise ConfigError("TorchTask: noise can be added to inputs of floats alone")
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
        return np.concatenate([fetch(mark.reshape(-1)) for mark in marks])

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
        return {
            "model": type(self.module).__name__,
            "trainable_parameters": int(self.dim),
            "train_samples": int(self.sizes.sum()),
            "test_samples": 0 if self._test is None else len(self._test),
            "partition": partition if isinstance(partition, str) else "custom",
            "batch": self.batch if isinstance(self.batch, str) else int(self.batch),
        }

    def copy_trained(self, x: NDArray, buffers: NDArray | None, part: str = "") -> "nn.Module":
        """Return a copy of the module, or of the loss ("<loss>."), with the trained tensors."""
        return self._torch_model.copy_with(self.name_tensors(x, buffers), part)


def chunks(rows: NDArray) -> list[NDArray]:
    """Return ``rows`` in pieces of ``EVALUATED``."""
    return [rows[first : first + EVALUATED] for first in range(0, len(rows), EVALUATED)]


def _read_metrics(given: Any) -> tuple[dict[str, OfBatch], bool]:
    """Return the metric functions by name, and whether the perplexity is wanted."""
    if isinstance(given, str):
        given = [given]
    named = given if isinstance(given, Mapping) else {name: name for name in given or ()}
    for name, metric in named.items():
        if isinstance(metric, str) and (name, metric) != (PERPLEXITY, PERPLEXITY):
            raise ConfigError(
                f'TorchTask: metrics has "{metric}", but only "perplexity" is built in. Pass a '
                f'function, as in metrics={{"{name}": lambda outputs, targets: ...}}.'
            )
        if name in RESERVED or name.startswith("test_"):
            raise ConfigError(
                f'TorchTask: metrics cannot define "{name}", which the run reports itself. Choose '
                "another name; for accuracy, pass accuracy=."
            )
    functions = {name: metric for name, metric in named.items() if callable(metric)}
    return functions, len(functions) < len(named)


def _vmap_gradients(model: "TorchModel", x: "Tensor", inputs: Any, targets: Any) -> Any:
    import torch

    return torch.func.vmap(torch.func.grad_and_value(model.functional_loss))(x, inputs, targets)


@cache
def _compiled() -> Any:
    """Compile ``_vmap_gradients`` whole or not at all: a fallback would round differently."""
    import torch

    return torch.compile(_vmap_gradients, fullgraph=True, dynamic=False)


__getattr__ = old_names(__name__)
