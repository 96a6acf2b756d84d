"""``TorchTask``: any PyTorch model as a task.

The task holds the settings, and passes each call to one of its parts:

- ``TorchModel`` is the module and the loss, into which a job's parameters are loaded.
- ``TaskData`` has the data sets, and loads batches.
- ``Division`` assigns samples to workers and to jobs.
- ``Gradients`` differentiates, and ``ModelEvaluator`` measures.

A run works on a copy of the task with its own workers, seed and execution path. Copies share the
model and the data, and build the other parts when they first need them.
"""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, Self, cast

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, NonNegativeInt, PositiveInt, Seed, validated
from offbeat.core.tensors import allocate_host, dtype_of, to_device, to_numpy
from offbeat.workers.data.partition import PARTITIONS, PartitionLike
from offbeat.workers.tasks.contract import HELD_OUT, TEST, TRAIN, VALIDATION, Task
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.shards import BatchSize, Mean, Sampling, scaled
from offbeat.workers.tasks.torch import advice
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch import validation as trials
from offbeat.workers.tasks.torch.buffers import JOB_BUFFERS, BufferMode
from offbeat.workers.tasks.torch.custom_metrics import (
    PERPLEXITY,
    CustomMetrics,
    GivenMetrics,
    MetricFunction,
)
from offbeat.workers.tasks.torch.deferred_checks import DEFERS_CHECKS
from offbeat.workers.tasks.torch.division import Division, DivisionOptions
from offbeat.workers.tasks.torch.execution import VMAP_FROM, Execution
from offbeat.workers.tasks.torch.features import find_main_input
from offbeat.workers.tasks.torch.samples import Batch, Samples, generators
from offbeat.workers.tasks.torch.scope import SCOPE, EvaluationScope
from offbeat.workers.tasks.torch.task_data import JOBS, Collate, TaskData

if TYPE_CHECKING:  # these import torch, which takes a second
    import torch
    from torch import Tensor, nn

    from offbeat.workers.tasks.torch.evaluation import DataSplit, ModelEvaluator
    from offbeat.workers.tasks.torch.gradients import Gradients, Minibatches, Vmapped
    from offbeat.workers.tasks.torch.jobs import Seeded
    from offbeat.workers.tasks.torch.model import Objective, TorchModel
    from offbeat.workers.tasks.torch.shortcuts import Shortcuts

    type Module = nn.Module
    type Dataset = torch.utils.data.Dataset[Any] | Sequence[Any] | Mapping[Any, Any] | Samples
    type Generator = torch.Generator
    type Labels = ArrayLike
else:  # the constructor's annotations are evaluated for validation, which must not import torch
    Module = Dataset = Generator = Labels = Any


DEFAULT_WORKERS = 10
EVALUATED = 1024  # samples evaluated at a time with batch="full"
UNCOMPILED = (
    f"TorchTask: compile takes {VMAP_FROM} workers or more, batches of one size, and a module "
    "that can be vmapped. Remove compile, or meet these conditions."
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
            the model as keyword arguments. A ``TensorDataset`` is fastest. A list or dict of
            data sets gives each worker one of them.
        test: A test set, for ``test_loss``, ``test_accuracy`` and ``test_`` plus each metric.
        validation: A validation set, for ``validation_loss`` and so on. Use it to stop a run or to
            choose its best model, so that the test set stays unseen. It is always evaluated whole.
            A list or dict of data sets, here or as ``test``, is evaluated as one set.
        metrics: More metrics by name, each ``metric(outputs, targets)``. It returns a number for
            all evaluated samples, or one value per sample, token or class, whose mean is reported.
            ``["perplexity"]`` adds exp(loss).
        better: The direction in which a metric improves, such as ``{"f1": "higher"}``. A metric
            needs one to be a target, or to select the best model.
        augment: ``augment(inputs, generator)`` changes each training batch, drawing from the
            given ``torch.Generator``. Evaluation does not use it.
        workers: The number of workers. By default that of the run's fleet, or else 10.
        partition: How the samples are divided, such as "iid" or "dirichlet(0.1)"; or a list
            with the indices of each worker's samples.
        mean: "workers" counts all workers alike. "samples" weights each by its number of
            samples, as FedAvg does.
        batch: Samples per forward pass, or "full" for all of a worker's.
        accumulate: Batches per gradient, which is that of one large batch of their samples.
        sampling: "replacement", or "passes" through each worker's shuffled samples.
        holdout: The fraction that is held out at random, on which ``accuracy`` is measured.
        labels: ``[N]``, the classes by which to partition if the targets are not classes; or
            each sample's user, for partition="column".
        accuracy: ``accuracy(outputs, targets)`` returns whether each sample is correct. It is
            inferred for cross-entropy and binary cross-entropy.
        target: The key or position of the target, if samples are dicts or longer than pairs. The
            model is passed the other parts.
        collate: Makes a batch from a list of samples; by default torch's ``default_collate``.
        eval_collate: Replaces ``collate`` in evaluation, for example if that applies Mixup.
        num_workers: Processes that load batches in the background, as in ``DataLoader``. They do
            not change the results. Every process of a run starts its own.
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

    module: "nn.Module"
    """The model that was passed."""
    batch: BatchSize
    """The samples in a minibatch."""
    seed: int
    """The seed of its partition and minibatches."""
    recompute_buffers: bool
    """Whether an evaluation recomputes the buffers."""
    execution: Execution
    """How a run computes its gradients."""
    device: "torch.device"
    """Where it computes."""
    evaluates_subsets = True
    """Whether ``evaluate`` follows the run's ``evaluate.samples``."""
    site_names: Sequence[str] | None = None
    """The keys of a dict of data sets, by which workers are matched with named nodes and traces."""
    _pending_checks: tuple[MetricFunction | None, Sequence[str]] | None = None

    @validated("TorchTask")
    def __init__(
        self,
        module: Module,
        loss: MetricFunction | None,
        dataset: Dataset,
        *,
        test: Dataset | None = None,
        validation: Dataset | None = None,
        metrics: GivenMetrics | None = None,
        better: Mapping[str, Literal["lower", "higher"]] | None = None,
        augment: Callable[[Any, Generator], Any] | None = None,
        workers: PositiveInt | None = None,
        partition: PartitionLike = "iid",
        mean: Mean = "workers",
        batch: BatchSize = 32,
        accumulate: PositiveInt | None = None,
        sampling: Sampling = "replacement",
        holdout: Fraction = 0.0,
        labels: Labels | None = None,
        accuracy: MetricFunction | None = None,
        target: int | str | None = None,
        collate: Collate | None = None,
        eval_collate: Collate | None = None,
        num_workers: NonNegativeInt | None = None,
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
        if isinstance(partition, str):
            PARTITIONS.parse(partition)
        if batch == "full" and (accumulate or 1) > 1:
            raise ConfigError('TorchTask: accumulate needs a batch size, not batch="full".')
        others = {VALIDATION: validation, TEST: test}
        self.task_data = TaskData(
            {TRAIN: dataset} | {name: one for name, one in others.items() if one is not None},
            module,
            own_loss=loss is None,
            target=target,
            collate=collate,
            eval_collate=eval_collate,
            augment=augment,
            batch=None if batch == "full" else batch,
            accumulate=accumulate or 1,
            num_workers=num_workers or 0,
        )
        if (clients := self.task_data.clients) is not None:
            clients.check_options(workers, _name_partition(partition))
            workers = len(clients.sizes)
            self.site_names = clients.names
        elif isinstance(partition, list):
            workers = workers or len(partition)
        self.module = module
        self.batch = batch
        self.num_workers = num_workers or 0
        self.buffers = buffers
        self.recompute_buffers = bool(recompute_buffers)
        self.workers = workers or DEFAULT_WORKERS
        self.seed = seed or 0
        self.execution = Execution()
        if better is not None:
            self.better = dict(better)
        self._open_settings = {
            "workers": workers is None,
            "seed": seed is None,
            "device": device is None,
        }
        self._division_options = DivisionOptions(partition, mean, sampling, holdout, labels)
        prefixes = (f"{TEST}_",) if validation is None else (f"{TEST}_", f"{VALIDATION}_")
        self._metrics = CustomMetrics(metrics, prefixes)
        self._compiles = compile
        # The built-in language model uses no randomness and has no state, so it needs no trial.
        self._is_trusted = is_builtin(module) and is_builtin(loss) and isinstance(dataset, Samples)
        if not any(part.training for part in module.modules()):
            module.train()
        model = TorchModel(module, loss, self.task_data.train.arguments, autocast)
        self._torch_model = model
        trials.check_parameters(model.trainable_parameters())
        self.to(devices.find_module_device(module) if device is None else device)
        self.tensor_names = model.names
        self.tensors = model.sizes
        self.dim = model.dim
        self.matrices = self._find_matrices()
        self._findings = trials.BatchFindings()
        if workers is not None:
            self.data_division  # noqa: B018 - a partition that cannot be made is reported now
        self._pending_checks = accuracy, stateful_buffers or ()
        if not DEFERS_CHECKS.get():
            self._check_model()

    def _check_model(self) -> None:
        """Check the model, unless that has been done."""
        if self._pending_checks is None:
            return
        self._initial  # noqa: B018 - read before anything can change the module
        if not self._is_trusted:
            self._run_trials(*self._pending_checks)
            self._give_advice()
        del self._pending_checks
        has_few_workers = self.has_own_workers and self.workers < VMAP_FROM
        if self._compiles and (has_few_workers or not self.shortcuts.vmap):
            raise ConfigError(UNCOMPILED)

    @cached_property
    def _initial(self) -> NDArray:
        return self._torch_model.read_parameters().cpu().numpy()

    def _run_trials(self, accuracy: MetricFunction | None, stateful_buffers: Sequence[str]) -> None:
        """Validate the model, loss and data on a few samples, and find the stateful buffers."""
        model = self._torch_model
        data = self.task_data
        trial = self.trial
        found = trials.find_stateful_buffers(trial)
        model.track_buffers(list(dict.fromkeys([*found, *stateful_buffers])))
        self.buffer_layout = model.layout
        evaluated = trial._replace(load_batch=data.evaluated[TRAIN].batch)
        if data.has_eval_collate:
            trials.check_training_batch(trial, None)
        findings = trials.check_training_batch(evaluated, accuracy)
        holdout = self._division_options.holdout
        if holdout and findings.hits is None:
            raise ConfigError(
                f"TorchTask: holdout={holdout} is used to measure accuracy, which cannot be "
                "inferred from this loss. Pass accuracy=, or remove holdout."
            )
        unused = trials.check_repeatability(trial)
        if unused:  # other batches may leave out other parameters
            unused |= trials.find_optional_parameters(trial, len(data.train))
            self.optional_parts = [part for name, part in self.parts.items() if name in unused]
        for name, samples in data.evaluated.items():
            if name != TRAIN:
                rows, _ = trials.choose_trial_rows(len(samples), self.batch)
                other = trial._replace(load_batch=samples.batch, rows=rows)
                trials.check_evaluation_set(other, name)
        if data.augment is not None:
            trials.check_augmentation(trial, partial(data.augment_batch, number=0))
        if self.workers > 1:
            trials.check_no_sync_batchnorm(self.module)
        model.has_batch_denominator = trials.has_batch_denominator(trial)
        if data.accumulate > 1 and model.has_batch_denominator:
            trials.check_denominators(trial, len(data.train))
        if self._metrics.functions:
            trials.inspect_metrics(evaluated, self._metrics)
        self._findings = findings._replace(mixes_samples=trials.mixes_samples(evaluated))

    def _give_advice(self) -> None:
        advice.warn_of_eval_mode(self.module)
        if not self.task_data.has_eval_collate:
            advice.warn_of_random_collate(self.trial, self.task_data.train)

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
        if not DEFERS_CHECKS.get():
            self._check_model()
        if self.has_own_workers:
            workers = self.workers
        if seed is None or self.has_own_seed:
            seed = self.seed
        if self._compiles and workers < VMAP_FROM:
            raise ConfigError(UNCOMPILED)
        task = self
        if (workers, seed) != (self.workers, self.seed):
            task = self._copy("data_division", "sizes", "_splits", "_gradients")
            task.workers = workers
            task.seed = seed
        task.data_division  # noqa: B018 - a partition that cannot be made is reported now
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
        if DEFERS_CHECKS.get():  # the choice rests on trial gradients
            return self
        if self._compiles and given.path is None:
            given = Execution(path="vmap", channels_last=given.channels_last, threads=given.threads)
        batch = int(self.sizes.max()) if self.batch == "full" else self.batch
        may_vmap = batched and self.workers >= VMAP_FROM
        execution = self.shortcuts.choose(given, batch, self.workers, cores, may_vmap)
        if execution == self.execution:
            return self
        task = self._copy("_gradients", "_evaluator")
        task.execution = execution
        return task

    def with_objective(self, objective: "Objective") -> Self:
        """Return a copy of the task that trains with ``objective``, and is evaluated as before.

        Raises:
            ConfigError: The task has an objective already, or this one fails on a few samples.
        """
        self._check_model()
        other = self._torch_model.objective
        if other is not None:
            raise ConfigError(
                f"{objective.name} cannot wrap a torch task that {other.name} wraps. Use only one."
            )
        if self._compiles:
            raise ConfigError(f"{objective.name} cannot be combined with compile. Leave that out.")
        task = copy.copy(self)
        for name in ("shortcuts", "_gradients", "_evaluator"):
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

    # -- Its parts -----------------------------------------------------------------------------

    @property
    def torch_model(self) -> "TorchModel":
        """The module and the loss, into which jobs load their parameters."""
        return self._torch_model

    @cached_property
    def data_division(self) -> Division:
        """The samples of each worker and job."""
        return Division(self.task_data, self._division_options, self.workers, self.seed, self.batch)

    @property
    def trial(self) -> trials.Trial:
        """The model with a few samples, for checks."""
        train = self.task_data.train
        rows, job_rows = trials.choose_trial_rows(len(train), self.batch)
        return trials.Trial(self._torch_model, self._initial, train.batch, rows, job_rows)

    @cached_property
    def shortcuts(self) -> "Shortcuts":
        """The faster execution paths that give this model's true gradient."""
        from offbeat.workers.tasks.torch.shortcuts import Shortcuts

        self._check_model()
        stacks = (
            self.task_data.train.stacks and self.batch != "full" and self.task_data.accumulate == 1
        )
        return Shortcuts(self.trial, stacks)

    @cached_property
    def _gradients(self) -> "Gradients":
        from offbeat.workers.tasks.torch.gradients import Gradients

        return Gradients(
            model=self._torch_model,
            data=self.task_data,
            shortcuts=self.shortcuts,
            execution=self.execution,
            workers=self.workers,
            batch=self.batch,
            compiles=self._compiles,
            is_trusted=self._is_trusted,
        )

    @cached_property
    def _evaluator(self) -> "ModelEvaluator":
        from offbeat.workers.tasks.torch.evaluation import ModelEvaluator

        findings = self._findings
        # A custom collate may number its targets within the batch.
        stacks = self.task_data.evaluated[TRAIN].stacks
        plain_batches = stacks and not findings.whole_batch and not self._is_trusted
        return ModelEvaluator(
            model=self._torch_model,
            chunk=EVALUATED if self.batch == "full" else 2 * self.batch,
            gradient_chunk=EVALUATED if self.batch == "full" else self.batch,
            hits=findings.hits,
            metrics=self._metrics,
            shuffles=findings.mixes_samples,
            joins_loss=(
                plain_batches and self._torch_model.loss is not None and self.shortcuts.pure_loss
            ),
            sample_bytes=findings.sample_bytes,
            channels_last=bool(self.execution.channels_last),
        )

    @cached_property
    def _splits(self) -> dict[str, "DataSplit"]:
        from offbeat.workers.tasks.torch.task_evaluation import build_splits

        return build_splits(self.task_data, self.data_division)

    @property
    def is_trusted(self) -> bool:
        """Whether model, loss and data are built in, and so stateless and deterministic."""
        return self._is_trusted

    @property
    def is_customised(self) -> bool:
        """Whether it is an instance of a user's subclass, or has had a method replaced."""
        return not is_builtin(self) or "evaluate" in vars(self) or "gradient" in vars(self)

    # -- Devices -------------------------------------------------------------------------------

    def to(self, device: str) -> Self:
        """Move the model, loss, metrics and in-memory data to ``device``, and return this task."""
        target = devices.found(device)
        self._torch_model.to(target)
        self.device = target
        self._metrics.to(target)
        self.task_data.to(target)
        return self

    def share_initial_parameters(self) -> None:
        """Keep one copy of the initial parameters instead of two, if the task is on the CPU.

        Changing the module's parameters then changes the task's start, so this is only for a
        module that no caller has access to.
        """
        if self.device.type == "cpu":
            self._torch_model.share_parameters(self._initial)

    @property
    def computes_on_device(self) -> bool:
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
    def sizes(self) -> NDArray:
        """``[n]``: the number of samples of each worker."""
        return self.data_division.draws.sizes

    @property
    def worker_weights(self) -> NDArray | None:  # type: ignore[override]
        """Each worker's weight in the objective, ``[n]``; None with ``mean="workers"``."""
        return self.data_division.worker_weights

    @property
    def gradients_per_epoch(self) -> float:  # type: ignore[override]
        """The number of minibatches in one pass over all workers' data."""
        return self.data_division.draws.per_epoch

    @property
    def resizable_batch(self) -> int | None:  # type: ignore[override]
        """The samples of one gradient; None if it covers a whole shard."""
        samples = self.data_division.draws.batch
        return None if samples == "full" else samples

    def held(self) -> NDArray[np.int64]:
        """Return ``[n, C]``: how many samples of each class each worker has."""
        return self.data_division.count_classes()

    def rows(self, worker: NDArray, draw: NDArray) -> NDArray | list[NDArray]:
        """Return the data set's rows ``[k, B]`` that each job trains on."""
        return self.data_division.select_rows(worker, draw)

    def numbers(self, worker: NDArray, draw: NDArray) -> list[int]:
        """Return each job's seed ``[k]`` for the random draws of the user's code."""
        return self.data_division.draw_seeds(worker, draw)

    def load_batches(self, rows: NDArray, number: int, seeded: "Seeded") -> list[Batch]:
        """Seed the global generators with ``number``, and return the batches of one gradient."""
        with seeded(number):
            return self.task_data.load_job(rows, number)

    def start_loading(self, worker: NDArray, draw: NDArray) -> None:
        """With ``num_workers``, start to load these minibatches, and the workers' next ones."""
        loader = self.task_data.loader
        if not loader.prefetches(JOBS):
            return
        last_draws = dict(zip(worker.tolist(), draw.tolist(), strict=True))
        steps = np.arange(1, 1 + loader.count_guesses([*last_draws]))
        workers = np.concatenate([worker, np.tile([*last_draws], len(steps))])
        draws = np.concatenate([draw, np.add.outer(steps, [*last_draws.values()]).ravel()])
        jobs = self.rows(workers, draws), self.numbers(workers, draws), workers.tolist()
        requests = list(map(self.task_data.request_job, *jobs, strict=True))
        loader.expect(requests[: len(worker)], requests[len(worker) :])

    @synchronized
    def stop_loading(self) -> None:
        """End the loader processes. They start again when they are needed."""
        self.task_data.loader.close()

    # -- Gradients -----------------------------------------------------------------------------

    @synchronized
    def gradient[ArrayT: Array](
        self, x: ArrayT, worker: NDArray, draw: NDArray
    ) -> tuple[ArrayT, ArrayT]:
        """Return the losses ``[k]`` and gradients ``[k, d]`` of k minibatches.

        Args:
            x: The models ``[k, d]``. If it is a tensor on the device, so are the results.
            worker: The data shard of each job, ``[k]``.
            draw: The minibatch index of each job, ``[k]``.
        """
        results = self._gradients.compute(self._as_tensor(x), self._select_jobs(worker, draw))
        losses, gradients = self._weight_results(x, worker, *results)
        return losses, gradients

    @synchronized
    def full[ArrayT: Array](self, x: ArrayT, worker: NDArray) -> tuple[ArrayT, ArrayT]:
        """Return the losses ``[k]`` and exact gradients ``[k, d]`` over each job's whole shard.

        Dropout is off. Within a job, BatchNorm uses batch statistics and updates its buffers.
        """
        shards = [self.data_division.shards[shard] for shard in worker.tolist()]
        buffers = self.find_job_buffers(worker, np.full(len(worker), np.iinfo(np.int64).max))
        results = self._gradients.compute_exact(
            self._as_tensor(x), shards, buffers, self._evaluator, self._splits[TRAIN]
        )
        losses, gradients = self._weight_results(x, worker, *results)
        return losses, gradients

    @synchronized
    def hessian[ArrayT: Array](
        self, x: ArrayT, v: ArrayT, worker: NDArray, draw: NDArray
    ) -> ArrayT:
        """Return the minibatch Hessian-vector products ``[k, d]``, by double backpropagation."""
        jobs = self._select_jobs(worker, draw)
        products = self._gradients.multiply_hessians(self._as_tensor(x), self._as_tensor(v), jobs)
        return self._weight_results(x, worker, products)[0]

    def _as_tensor(self, x: Array) -> "Tensor":
        return self.load(x) if isinstance(x, np.ndarray) else x

    def _select_jobs(self, worker: NDArray, draw: NDArray) -> "Minibatches":
        from offbeat.workers.tasks.torch.gradients import Minibatches

        self.start_loading(worker, draw)
        buffers = self.find_job_buffers(worker, draw)
        rows = self.rows(worker, draw)
        return Minibatches(rows, self.numbers(worker, draw), buffers, self.load_batches)

    def _weight_results[ArrayT: Array](
        self, x: ArrayT, worker: NDArray, *parts: "Tensor"
    ) -> tuple[ArrayT, ...]:
        """Return tensors ``[k, ...]`` times the workers' weights; as arrays if ``x`` is one."""
        weights = self.worker_weights
        if weights is not None:
            parts = scaled(self.load(weights[worker].astype(dtype_of(parts[0]))), *parts)
        results = tuple(map(to_numpy, parts)) if isinstance(x, np.ndarray) else parts
        return cast("tuple[ArrayT, ...]", results)

    def find_job_buffers(self, worker: NDArray, draw: NDArray) -> list[NDArray | None]:
        """Return each job's buffers; None outside a run, where all jobs have the initial ones."""
        jobs = JOB_BUFFERS.get()
        if jobs is None or self.buffer_layout is None:
            return [None] * len(worker)
        return [jobs.find_row(*job) for job in zip(worker.tolist(), draw.tolist(), strict=True)]

    def map_jobs[Item, Value](
        self, compute: Callable[["TorchModel", "Seeded", Item], Value], items: Sequence[Item]
    ) -> list[Value]:
        """Return ``compute(model, seeded, item)`` for each item, in threads if the run has any."""
        return self._gradients.map_jobs(compute, items)

    def copy_for_module(self, x: "Tensor") -> "Tensor":
        """Return ``x`` for loading into the module; a copy, if the module might write to it."""
        return self._gradients.copy_for_module(x)

    def together(
        self,
        x: "Tensor",
        rows: NDArray,
        numbers: list[int],
        seed: Callable[[int], None],
        call: "Vmapped | None" = None,
    ) -> tuple["Tensor", "Tensor"]:
        """Return the losses and gradients of k jobs from one call of ``vmap``."""
        return self._gradients.compute_vmapped(x, rows, numbers, seed, call)

    # -- Evaluation ----------------------------------------------------------------------------

    @synchronized
    def evaluate(self, x: NDArray) -> dict[str, float]:
        """Return the metrics of the model ``x [d]`` in eval mode.

        ``loss`` and ``grad_norm`` are those of f, on the training data. ``accuracy`` is measured
        on the held-out samples if there are any, else on the training data. The metrics of the
        other sets begin with ``validation_`` and ``test_``. A direct call uses all samples; a run
        may use a subset.
        """
        from offbeat.workers.tasks.torch.task_evaluation import measure_splits

        scope = SCOPE.get() or EvaluationScope()
        if self.is_customised:  # the user's own ``evaluate`` may read any metric from this one
            test_samples = scope.train_samples if scope.test_samples == 0 else scope.test_samples
            scope = scope._replace(grad_norm=True, test_samples=test_samples)
        if self.recompute_buffers and SCOPE.get() is None:  # a run has done it
            scope = scope._replace(buffers=self.recompute_statistics(x, scope.buffers))
        return measure_splits(self._evaluator, self._splits, self.load(x), scope)

    @synchronized
    def measure_grad_norm(self, x: NDArray, buffers: NDArray | None, samples: int | None) -> float:
        """Return the norm of the gradient of f, on a subset of ``samples`` or on all (None)."""
        train = self._splits[TRAIN]
        return float(self._evaluator.compute_gradient(train, samples, self.load(x), buffers).norm())

    @synchronized
    def measure_rows(
        self,
        x: NDArray,
        load_batch: Callable[[NDArray], tuple[object, object]],
        rows: NDArray,
        custom: bool = True,
    ) -> dict[str, float]:
        """Return the metrics of ``x [d]`` on some ``rows`` of a split; the ``custom`` ones too."""
        from offbeat.workers.tasks.torch.evaluation import DataSplit

        split = DataSplit(load_batch, [rows], [1.0], self.seed)
        return self._evaluator.measure(split, None, self.load(x), None, custom)

    @synchronized
    def recompute_statistics(
        self, x: NDArray, buffers: NDArray | None, samples: int | None = None
    ) -> NDArray | None:
        """Return ``buffers`` with BatchNorm statistics measured at ``x`` on training samples."""
        if self.buffer_layout is None:
            return None
        train = self._splits[TRAIN]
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
        from offbeat.workers.tasks.torch.task_evaluation import make_noise, mark_correct

        division = self.data_division
        rows = division.holdout_rows if len(division.holdout_rows) else division.order
        if worker is not None:
            rows = division.shards[worker]
        buffers = (SCOPE.get() or EvaluationScope()).buffers
        change = make_noise(noise, draw) if noise else None
        train = self._splits[TRAIN]
        return mark_correct(self._evaluator, train, rows, self.load(x), buffers, change)

    @contextmanager
    def evaluating(self) -> Iterator[Callable[[int], None]]:
        """Within the block the module is in eval mode, and the generators can be seeded."""
        with self._torch_model.evaluation_mode(), generators(self.device) as seed:
            yield seed

    def count_samples(self) -> dict[str, int]:
        """Return the sizes of "train", and of "holdout", "validation" and "test" if it has them."""
        return {name: len(split) for name, split in self._splits.items()}

    @cached_property
    def splits(self) -> Mapping[str, str]:  # type: ignore[override]
        """The data behind each metric. A subclass that overrides ``evaluate`` declares its own."""
        if type(self).evaluate is not TorchTask.evaluate:
            return {}
        accuracy = HELD_OUT if self._division_options.holdout else TRAIN
        names = ["loss", "grad_norm", *self._metrics.names]
        return dict.fromkeys(names, TRAIN) | {"accuracy": accuracy}

    @property
    def routed_splits(self) -> Mapping[str, "DataSplit"]:
        """The samples that a modular model routes, by the names of ``count_samples``."""
        return self._splits

    @property
    def has_accuracy(self) -> bool:
        """Whether it is known which predictions are correct."""
        self._check_model()
        return self._findings.hits is not None

    @property
    def depends_on_chunks(self) -> bool:
        """Whether some metric would change if it were averaged over chunks of stored samples."""
        return self._findings.mixes_samples or bool(self._metrics.whole_set)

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

    # -- The model -----------------------------------------------------------------------------

    @property
    def shapes(self) -> list[tuple[str, tuple[int, ...]]]:
        """The names and shapes of the parameters that x is made of, in order."""
        return [*zip(self.tensor_names, map(tuple, self._torch_model.shapes), strict=True)]

    def initial(self, seed: int) -> NDArray:
        """Return the module's parameters as they were given, for every seed."""
        return self._initial.copy()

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
        sets = self.task_data.evaluated
        counts = {f"{name}_samples": len(sets[name]) for name in sets if name != TRAIN}
        partition = _name_partition(self._division_options.partition)
        return {
            "model": type(self.module).__name__,
            "trainable_parameters": int(self.dim),
            "train_samples": int(self.sizes.sum()),
            "test_samples": 0,
            **counts,
            "partition": "clients" if self.task_data.clients else partition,
            "batch": self.batch if isinstance(self.batch, str) else int(self.batch),
        }

    def copy_trained(self, x: NDArray, buffers: NDArray | None, part: str = "") -> "nn.Module":
        """Return a copy of the module, or of the loss ("<loss>."), with the trained tensors."""
        return self._torch_model.copy_with(self.name_tensors(x, buffers), part)


def _name_partition(partition: PartitionLike) -> str:
    return partition if isinstance(partition, str) else "lists of indices"
