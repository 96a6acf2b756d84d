"""What the trainers' loops have in common when ranks take unequal shares of the run's steps."""

import json
import logging
import secrets
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch.distributed as dist
from torch.utils.data import DataLoader

from offbeat.core.errors import ConfigError
from offbeat.integrations.mean_model import gather_objects
from offbeat.runtime.distributed.comm import collectives, groups
from offbeat.runtime.distributed.data.sampler import SharedBatchSampler
from offbeat.runtime.distributed.launchers import find_backend
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.distributed.steppers.async_all_reduce import AsyncAllReduceStepper

log = logging.getLogger("offbeat")

STOP = "should_training_stop"
# Requests for lock step, which also give its reason:
COMMUNICATES = "the training step makes a collective call, such as a gather for a metric"
SETS_RATE = "the training step sets the learning rate. Leave that to the trainer's scheduler"
LOADER_OPTIONS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "generator",
    "prefetch_factor",
    "persistent_workers",
)


def warn_of_lock_step(owner: str, reason: str) -> None:
    """Log on the first rank why all take the same number of batches."""
    if dist.get_rank() == 0:
        text = "%s: fast ranks wait for slow ones, because %s. Pass lock_step=True to accept that."
        log.warning(text, owner, reason)


def can_share_steps(owner: str, obstacle: str | None) -> bool:
    """Return whether no rank has an ``obstacle``, and warn if one has. Every rank must call it.

    Raises:
        ConfigError: One has, and the trainer's own loop would not survive a lost machine.
    """
    reason = next(filter(None, gather_objects(obstacle)), None)
    if reason:
        find_backend().check_lock_step(owner, reason)
        warn_of_lock_step(owner, reason)
    return not reason


def needs_shared_steps(
    owner: str, optimizers: Sequence[DistributedOptimizer], accumulate: int, lock_step: bool
) -> bool:
    """Return whether the trainer's own loop must give way to one on ``SharedSteps``."""
    is_unequal = any(_has_unequal_shares(owner, one, accumulate) for one in optimizers)
    teams = (one._replica.loop.team for one in optimizers)
    return any(team.needs_shared_steps(owner, is_unequal, lock_step) for team in teams)


def _has_unequal_shares(owner: str, optimizer: DistributedOptimizer, accumulate: int) -> bool:
    """Return whether ranks get unequal numbers of batches, and warn if ``balance`` cannot act."""
    is_balanced = optimizer._replica.setup.is_balanced
    if is_balanced and accumulate == 1 and dist.get_rank() == 0:
        log.warning(
            "%s: without gradient accumulation, balance has nothing to divide. Accumulate four "
            "batches of a quarter the size.",
            owner,
        )
    return optimizer.is_asynchronous or (is_balanced and accumulate > 1)


def move_clipping_to_mean(optimizer: DistributedOptimizer, max_norm: float | None) -> bool:
    """Let "async-allreduce" clip in the trainer's place, and return whether it does."""
    stepper = optimizer._replica.stepper
    if not (isinstance(stepper, AsyncAllReduceStepper) and max_norm and max_norm > 0):
        return False
    stepper.steps.max_grad_norm = stepper.steps.max_grad_norm or max_norm
    return True


def has_shared_sampler(loader: object) -> bool:
    """Return whether the user has already made a loader for ``optimizer.batches``."""
    return isinstance(getattr(loader, "batch_sampler", None), SharedBatchSampler)


def copy_loader(loader: DataLoader, sampler: SharedBatchSampler) -> DataLoader:
    """Return a loader like this one, with another batch sampler."""
    options = {name: getattr(loader, name) for name in LOADER_OPTIONS}
    return DataLoader(loader.dataset, batch_sampler=sampler, **options)


class SharedSteps:
    """Trains on a rank's share of each step, and lets the ranks agree on what follows it.

    Ranks pass a step at different times, so a callback that looks at a clock or a loss may decide
    differently on each. Every rank must create it, and make the same calls of ``agree``.

    Args:
        owner: The class to name in messages.
        get_optimizer: Returns the current wrapper.
        loader: Has a ``SharedBatchSampler``.

    Attributes:
        is_synchronous: Whether all ranks take every step together, and divide its micro-batches.
        is_lock_step: Whether the training step has turned out to need all ranks.
        values: Numbers that the other ranks can read after the next ``agree``.
    """

    def __init__(
        self, owner: str, get_optimizer: Callable[[], DistributedOptimizer], loader: DataLoader
    ) -> None:
        self._owner = owner
        self._get_optimizer = get_optimizer
        self._loader = loader
        self.is_synchronous = not get_optimizer().is_asynchronous
        self.is_lock_step = False
        self.values: dict[str, float] = {}
        self._store: Any = groups.open_store(f"offbeat/{gather_objects(secrets.token_hex(8))[0]}")
        self._keys = [f"rank/{rank}" for rank in range(dist.get_world_size())]
        # A collective call is always safe if it cannot reach another replica.
        self._is_trial = self._watches = len(get_optimizer()._replica.transport.ranks) > 1
        self._pending: set[str] = set()
        self._store.set(self._keys[dist.get_rank()], "{}")

    def begin_epoch(self, epoch: int, batches_done: int) -> None:
        """Move the loader to the trainer's position. An asynchronous epoch begins with a trial.

        The loader begins a new pass, so its workers see what a hook has changed in the dataset.
        """
        replica = self._get_optimizer()._replica
        replica.synchronize(checks_model=False)
        sampler: Any = self._loader.batch_sampler
        size, step = sampler.num_samples, sampler.batch_size * sampler.num_replicas
        samples = epoch * size + min(batches_done * step, size)
        replica.loop.dealer.move_feed(self._loader, samples, keeps_saved=batches_done > 0)
        self._is_trial |= self._watches and not self.is_synchronous

    def register_state(self, **objects: object) -> None:
        """Have a machine that returns copy these objects, if there can be one. Skip any None."""
        optimizer = self._get_optimizer()
        optimizer.register_state(**optimizer._replica.loop.team.select_copied(objects))

    def join(self) -> bool:
        """Before a step, continue at the others' step. Return False if they have ended training.

        That may load the registered objects.
        """
        self._get_optimizer()._replica.loop.join(may_jump=True)
        return not self.is_behind

    @property
    def is_behind(self) -> bool:
        """Whether the others have long taken this step, and done all that follows it."""
        return self._get_optimizer()._replica.loop.team.is_behind

    def train_share(self, train: Callable[[list[Any]], None], size: int) -> None:
        """Call ``train`` with each group of batches that this rank gets in the next step.

        A group has ``size`` batches, unless ``balance`` divides them. In a trial each rank gets one
        such group, so that it is safe to see whether ``train`` makes a collective call.
        """
        optimizer = self._get_optimizer()
        is_equal = self._is_trial or self.is_lock_step
        stepper = optimizer._replica.stepper
        is_warmup = stepper.current is not stepper  # which all-reduces gradients
        self._is_trial = is_warmup and self._watches
        watches = self._watches and not (is_warmup or self.is_lock_step)
        for group in optimizer._replica.loop.iterate_step(self._loader, size, is_equal):
            try:
                with self._watching() if watches else nullcontext():
                    train(group)
            except ConfigError as error:
                if self._watches and not is_equal:
                    error.add_note(f"For equal steps, pass lock_step=True to {self._owner}.")
                raise

    @contextmanager
    def _watching(self) -> Iterator[None]:
        """Request lock step if the block does what needs it."""
        optimizer = self._get_optimizer()
        rates = [float(one.get("lr") or 0) for one in optimizer.param_groups]
        counter = collectives.CollectiveCounter(optimizer._replica.parameters.device)
        collectives.observe(self._note_collective)
        try:
            yield
        finally:
            collectives.stop_observing(self._note_collective)
        if not self.is_synchronous and counter.has_advanced():
            self._pending.add(COMMUNICATES)
        if rates != [float(one.get("lr") or 0) for one in optimizer.param_groups]:
            self._pending.add(SETS_RATE)

    def _note_collective(self, group: dist.ProcessGroup) -> None:
        divider = self._get_optimizer()._replica.stepper.divider
        # Ranks that take every step together may make a call once per step.
        if not self.is_synchronous or (divider is not None and divider.is_accumulating):
            self._pending.add(COMMUNICATES)

    def agree(self, requests: Iterable[str]) -> set[str]:
        """Return the requests that all ranks have made by now, and keep the others for later.

        Only a rank with a request waits for the others. One rank's ``STOP`` is enough to stop all
        a few steps later, and at a stop every rank's requests are granted.
        """
        optimizer = self._get_optimizer()
        self._pending.update(requests, [STOP] if optimizer.should_stop else [])
        if self.values:
            with groups.explaining_lost_store():
                self._store.set(self._keys[dist.get_rank()], json.dumps(self.values))
        by_rank = optimizer._replica.loop.team.vote(self._pending)
        votes = Counter(name for requested in by_rank for name in requested)
        granted = {name for name in votes if len(by_rank) in (votes[name], votes[STOP])}
        self._pending -= granted
        if STOP in self._pending:
            optimizer.request_stop(resumable=True)  # the trainer's own state has its stop
        if reasons := granted & {COMMUNICATES, SETS_RATE}:
            self.is_lock_step = True
            self._pending -= {COMMUNICATES, SETS_RATE}
            warn_of_lock_step(self._owner, min(reasons))
        return granted

    def read_values(self) -> list[dict[str, float]]:
        """Return the latest ``values`` of each rank, without waiting for any."""
        with groups.explaining_lost_store():
            return [json.loads(entry) for entry in self._store.multi_get(self._keys)]
