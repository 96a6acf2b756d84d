"""One run of ``race.py``: two processes train a small CNN on Fashion-MNIST in one plain loop."""

import copy
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as post_local
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power_sgd
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.utils.data import TensorDataset

import offbeat
from offbeat.core.system import retain_freed_memory
from offbeat.workers.data.images import load_images

PROCESSES = 2
BATCH = 128
MOMENTUM = 0.9
SLOWDOWN = 4
SNAPSHOT_STEPS = 16  # between two models that are tested
SCREEN_SAMPLES = 1000  # a model is tested on all images unless it is far off on these
SCREEN_MARGIN = 0.025


class Contender(NamedTuple):
    """A way to train.

    Args:
        name: Its row in the table.
        hook: What DDP communicates with: "allreduce", "fp16", "powersgd" or "post-local".
        method: offbeat's method instead; ``{lr}`` stands for the learning rate of its own step.
        local_steps: Optimiser steps per round of communication.
        is_balanced: Whether a slow process gets smaller batches.
    """

    name: str
    hook: str | None = None
    method: str | None = None
    local_steps: int = 1
    is_balanced: bool = False

    @property
    def has_own_step(self) -> bool:
        return "{lr}" in (self.method or "")

    @property
    def topology(self) -> str | None:
        return None if "allreduce" in (self.method or "") else "complete"


class Run(NamedTuple):
    """The settings of one run."""

    contender: Contender
    lr: float
    seed: int
    steps: int
    has_straggler: bool


class Point(NamedTuple):
    """The test accuracy of the processes' mean model at a moment of a run."""

    step: int
    seconds: float
    accuracy: float


@cache
def load_data() -> tuple[TensorDataset, TensorDataset]:
    """Return the normalised training and test sets."""
    train, test = (
        TensorDataset((torch.tensor(pixels) / 255 - 0.286) / 0.353, torch.tensor(labels).long())
        for pixels, labels in (
            (split.pixels, split.labels) for split in load_images("fashion-mnist")
        )
    )
    return train, test


def build_model(seed: int) -> nn.Module:
    """Return a network of two convolutions and two linear layers: 207,000 parameters."""
    torch.manual_seed(seed)
    first = [nn.Conv2d(1, 16, 3, stride=2, padding=1), nn.ReLU()]
    second = [nn.Conv2d(16, 32, 3, stride=2, padding=1), nn.ReLU(), nn.Flatten()]
    return nn.Sequential(*first, *second, nn.Linear(32 * 7 * 7, 128), nn.ReLU(), nn.Linear(128, 10))


def build_task(seed: int) -> offbeat.TorchTask:
    """Return the problem as the simulator takes it."""
    train, test = load_data()
    options: dict[str, Any] = {"batch": BATCH, "workers": PROCESSES, "sampling": "passes"}
    return offbeat.TorchTask(
        build_model(seed), nn.CrossEntropyLoss(), train, test=test, seed=seed, **options
    )


@cache
def draw_batches(seed: int, rank: int, steps: int) -> np.ndarray:
    """Return the rows ``[steps, BATCH]`` of a process: the simulator's, for every contender."""
    return np.asarray(build_task(seed).rows(np.full(steps, rank), np.arange(steps)))


class FixedBatches:
    """A batch sampler that yields the given rows."""

    batch_size = BATCH

    def __init__(self, rows: np.ndarray) -> None:
        self._rows = rows

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self._rows.tolist())


def wrap_in_ddp(run: Run, model: nn.Module, optimizer: Any) -> tuple[nn.Module, Any]:
    """Return the model and the optimiser of a baseline."""
    wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
    hook = run.contender.hook
    if hook == "fp16":
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "powersgd":  # DDP needs two plain steps to settle its buckets
        state = power_sgd.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, power_sgd.powerSGD_hook)
    elif hook == "post-local":
        local = post_local.PostLocalSGDState(None, None, 0, post_local_gradient_allreduce=False)
        wrapped.register_comm_hook(local, post_local.post_localSGD_hook)
        averager = PeriodicModelAverager(run.contender.local_steps)
        optimizer = PostLocalSGDOptimizer(optimizer, averager)
    return wrapped, optimizer


def wrap_in_offbeat(run: Run, model: nn.Module, optimizer: Any) -> offbeat.DistributedOptimizer:
    contender = run.contender
    return offbeat.DistributedOptimizer(
        model,
        None if contender.has_own_step else optimizer,
        str(contender.method).format(lr=run.lr),
        contender.topology,
        local_steps=contender.local_steps,
    )


def run_processes(function: Callable[..., None], folder: Path, *arguments: Any) -> None:
    """Call ``function(rank, folder, *arguments)`` in each process of a new gloo group."""

    def run_rank(rank: int) -> None:
        retain_freed_memory()  # offbeat does this, so the baselines do too
        store = f"file://{folder / 'store'}"
        dist.init_process_group("gloo", init_method=store, rank=rank, world_size=PROCESSES)
        function(rank, folder, *arguments)
        dist.destroy_process_group()

    # Forked processes need not load the data, or what every optimiser imports.
    load_data()
    import_module("torch._dynamo")
    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=run_rank, args=(rank,)) for rank in range(PROCESSES)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise SystemExit(f"a process of {function.__name__} failed")


def train_rank(rank: int, folder: Path, run: Run, rows: list[np.ndarray]) -> None:
    """Train without a pause, and save copies of the model with their times for testing later."""
    images, labels = load_data()[0].tensors
    model = build_model(run.seed)
    spare = copy.deepcopy(model)
    cross_entropy(spare(images[:BATCH]), labels[:BATCH]).backward()  # a first pass is slow
    optimizer: Any = torch.optim.SGD(model.parameters(), run.lr, MOMENTUM)
    batches: Any = FixedBatches(rows[rank])
    if run.contender.hook is not None:
        model, optimizer = wrap_in_ddp(run, model, optimizer)
    else:
        optimizer = wrap_in_offbeat(run, model, optimizer)
    if run.contender.is_balanced:
        batches = offbeat.BalancedBatchSampler(batches, optimizer)
    extra_passes = SLOWDOWN - 1 if run.has_straggler and rank == 1 else 0

    snapshots = []
    dist.barrier()
    start_s = time.perf_counter()
    for step, batch in enumerate(batches, start=1):
        inputs, targets = images[batch], labels[batch]
        for _ in range(extra_passes):
            cross_entropy(spare(inputs), targets).backward()
        optimizer.zero_grad()
        cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        if step % SNAPSHOT_STEPS == 0:
            x = parameters_to_vector(model.parameters()).detach()
            snapshots.append((step, time.perf_counter() - start_s, x))
    torch.save(snapshots, folder / f"{rank}.pt")
    if run.contender.hook is None:
        optimizer.synchronize()
    dist.barrier()


def measure_accuracy(x: Tensor, samples: int | None = None) -> float:
    """Return the accuracy of the parameters ``x`` on the first test images."""
    model = build_model(0)
    vector_to_parameters(x, model.parameters())
    images, labels = (tensor[:samples] for tensor in load_data()[1].tensors)
    with torch.no_grad():
        predicted = torch.cat([model(chunk).argmax(1) for chunk in images.split(250)])
    return float((predicted == labels).double().mean())


def train_and_test(run: Run, target: float) -> list[Point]:
    """Make a run, and return its curve up to the first model with the ``target`` test accuracy."""
    rows = [draw_batches(run.seed, rank, run.steps) for rank in range(PROCESSES)]
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run_processes(train_rank, folder, run, rows)
        snapshots = [torch.load(folder / f"{rank}.pt") for rank in range(PROCESSES)]
    curve = []
    for of_ranks in zip(*snapshots, strict=True):
        steps, seconds, models = zip(*of_ranks, strict=True)
        x = torch.stack(models).mean(0)
        accuracy = measure_accuracy(x, SCREEN_SAMPLES)
        if accuracy >= target - SCREEN_MARGIN:
            accuracy = measure_accuracy(x)
        curve.append(Point(steps[0], max(seconds), accuracy))
        if accuracy >= target:
            break
    return curve
