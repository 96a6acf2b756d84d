"""One real run of ``race.py``. All contenders share this training loop."""

import copy
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from race_cluster import run_ranks
from race_problems import PROBLEMS, compute_loss, scale_rate
from race_settings import (
    CASES,
    CONTENDERS,
    FIXED_COST,
    MOVE_S,
    RANKS,
    Contender,
    Outcome,
    Run,
)
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as post_local
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power_sgd
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import TensorDataset

from offbeat import BalancedBatchSampler, DistributedOptimizer, Diverged

POWERSGD_RANK = 4
SETTLING_STEPS = 6  # left out of the time per step


class RandomBatches:
    """A batch sampler that draws with replacement, and has new batches in every pass."""

    def __init__(self, samples: int, batch_size: int, steps: int, seed: int) -> None:
        self.batch_size = batch_size
        self._samples = samples
        self._steps = steps
        self._generator = np.random.default_rng([seed, dist.get_rank()])

    def __len__(self) -> int:
        return self._steps

    def __iter__(self) -> Iterator[list[int]]:
        for _ in range(self._steps):
            yield self._generator.integers(self._samples, size=self.batch_size).tolist()


class Device:
    """Stands in for a GPU: the backward pass sleeps before its last gradient is ready."""

    def __init__(self, run: Run, model: nn.Module) -> None:
        self.busy_s = 0.0
        self._case = CASES[run.case]
        self._batch = PROBLEMS[run.problem].batch
        self._spare = copy.deepcopy(model)
        self._start_s = 0.0
        self._end_s = 0.0
        next(model.parameters()).register_hook(self._finish_pass)

    def start_pass(self, inputs: Tensor, targets: Tensor) -> None:
        case = self._case
        self._start_s = time.monotonic()
        moves = int(self._start_s / MOVE_S) if case.is_moving else 0
        slowdown = case.find_slowdown(dist.get_rank() + moves)
        share = FIXED_COST + (1 - FIXED_COST) * len(inputs) / self._batch
        self._end_s = self._start_s + slowdown * share * case.draw_step_s()
        if case.is_computing:
            for _ in range(slowdown - 1):
                compute_loss(self._spare(inputs), targets).backward()

    def _finish_pass(self, gradient: Tensor) -> None:
        if (remaining_s := self._end_s - time.monotonic()) > 0:
            time.sleep(remaining_s)
        self.busy_s += time.monotonic() - self._start_s


def wrap_in_ddp(contender: Contender, model: nn.Module, optimizer: Any) -> tuple[nn.Module, Any]:
    """Return the model and the optimiser of a baseline. Buffers stay local, as with offbeat."""
    wrapped = DistributedDataParallel(
        model, forward_sync_buffers=False, gradient_as_bucket_view=True
    )
    if contender.hook == "fp16":
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif contender.hook == "powersgd":  # DDP needs two plain steps to settle its buckets
        state = power_sgd.PowerSGDState(None, POWERSGD_RANK, start_powerSGD_iter=2)
        wrapped.register_comm_hook(state, power_sgd.powerSGD_hook)
    elif contender.hook == "post-local":
        local = post_local.PostLocalSGDState(None, None, 0, post_local_gradient_allreduce=False)
        wrapped.register_comm_hook(local, post_local.post_localSGD_hook)
        optimizer = PostLocalSGDOptimizer(optimizer, PeriodicModelAverager(contender.local_steps))
    return wrapped, optimizer


@cache
def load_shards(name: str, seed: int) -> list[TensorDataset]:
    """Return the samples from which each rank draws."""
    problem = PROBLEMS[name]
    train, _ = problem.load_data()
    if problem.partition == "iid":
        return [train] * RANKS
    return [TensorDataset(*train[rows]) for rows in problem.divide_rows(RANKS, seed)]


def build_loop(run: Run, model: nn.Module) -> tuple[nn.Module, Any, Iterator[list[int]]]:
    """Return the wrapped model, the optimiser, and batches that advance the schedule."""
    problem = PROBLEMS[run.problem]
    contender = CONTENDERS[run.contender]
    size = problem.batch * RANKS // CASES[run.case].ranks  # the global batch is always the same
    train = load_shards(run.problem, run.seed)[dist.get_rank()]
    batches: Any = RandomBatches(len(train), size, run.steps, run.seed)
    inner = problem.build_optimizer(model.parameters(), run.lr)
    schedule = partial(scale_rate, steps=run.steps)
    if contender.hook:
        scheduler = LambdaLR(inner, schedule)
        return *wrap_in_ddp(contender, model, inner), follow_schedule(batches, scheduler)
    optimizer = DistributedOptimizer(
        model,
        None if contender.has_own_step else inner,
        contender.method.format(lr=run.lr),
        contender.topology,
        local_steps=contender.local_steps,
    )
    if contender.is_balanced:
        batches = BalancedBatchSampler(batches, optimizer, weights="samples")
    scheduler = LambdaLR(optimizer, schedule)
    if contender.is_asynchronous:
        return model, optimizer, optimizer.epoch(batches, scheduler=scheduler)
    return model, optimizer, follow_schedule(batches, scheduler)


def follow_schedule(batches: RandomBatches, scheduler: LambdaLR) -> Iterator[list[int]]:
    for batch in batches:
        yield batch
        scheduler.step()


@contextmanager
def average_model(model: nn.Module, optimizer: Any) -> Iterator[None]:
    """Within the block, parameters and BatchNorm statistics are the means over the ranks."""
    if isinstance(optimizer, DistributedOptimizer):
        with optimizer.averaged():
            yield
        return
    tensors: list[Any] = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
    if isinstance(optimizer, PostLocalSGDOptimizer):
        tensors += model.parameters()
    if tensors:
        average_parameters(iter(tensors), dist.group.WORLD)
    yield


def train_rank(run: Run) -> Outcome | None:
    """Train on this rank. The first rank, or one that diverges, returns the outcome."""
    problem = PROBLEMS[run.problem]
    train = load_shards(run.problem, run.seed)[dist.get_rank()]
    warm_up(run.problem)
    model = problem.build_model(run.seed)
    device = Device(run, model)
    wrapped, optimizer, batches = build_loop(run, model)

    dist.barrier()
    waited_before_s = getattr(optimizer, "seconds_waited", 0.0)
    times_s = [time.monotonic()]
    for batch in batches:
        inputs, targets = train[torch.tensor(batch)]
        device.start_pass(inputs, targets)
        optimizer.zero_grad()
        compute_loss(wrapped(inputs), targets).backward()
        try:
            optimizer.step()
        except Diverged:
            return Outcome(math.inf)
        times_s.append(time.monotonic())

    with average_model(model, optimizer):
        seconds = time.monotonic() - times_s[0]
        waited_s = getattr(optimizer, "seconds_waited", 0.0) - waited_before_s
        settled_s = times_s[-1] - times_s[: SETTLING_STEPS + 1][-1]
        own = [seconds, settled_s, waited_s / seconds, 1 - device.busy_s / seconds]
        rows: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(rows, own)
        if dist.get_rank() > 0:
            return None
        seconds, settled_s = np.max(rows, 0)[:2].tolist()
        step_s = settled_s / (run.steps - SETTLING_STEPS)
        shares = np.mean(rows, 0)[2:].tolist()
        return Outcome(*problem.evaluate_model(model), seconds, step_s, *shares)


def warm_up(name: str) -> None:
    """Take a step with a spare model, since the first one of a process is slow."""
    problem = PROBLEMS[name]
    model = problem.build_model(0)
    inputs, targets = problem.load_data()[0][: problem.batch]
    compute_loss(model(inputs), targets).backward()
    problem.build_optimizer(model.parameters(), problem.lr).step()


def train_on_ranks(run: Run) -> Outcome:
    """Make a run on real ranks."""
    warm_up(run.problem)  # the ranks inherit the data and the imports
    load_shards(run.problem, run.seed)
    return run_ranks(partial(train_rank, run), CASES[run.case].ranks, run.bandwidth)
