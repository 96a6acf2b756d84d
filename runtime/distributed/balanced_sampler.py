"""``offbeat.BalancedBatchSampler``: smaller batches on the slower ranks of a training loop."""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence, Sized
from itertools import islice
from statistics import fmean
from typing import Literal, cast

from torch.utils.data import Sampler

from offbeat.core import clock
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.experiment.training import has_outer_rounds
from offbeat.workers.fleet.balance import Balance, Balancer, Estimate

EARLY_STEPS = 10  # after each of these a rank reads the others' speeds,
READ_STEPS = 8  # and later after so many


class BalancedBatchSampler(Sampler[list[int]]):
    """Shortens the batches of a slow rank, so that all ranks finish their steps together.

        batches = BatchSampler(DistributedSampler(data), batch_size=64, drop_last=True)
        loader = DataLoader(data, batch_sampler=offbeat.BalancedBatchSampler(batches, optimizer))

    Every rank takes as many steps as before. A slow rank leaves out some samples of each batch, and
    others in every epoch. The loss must be a mean over the batch. Speeds are measured between
    steps, and followed as they change. Create it on every rank. It waits for no other rank, but
    makes the host wait for a GPU at each step.

    Args:
        batch_sampler: Yields the indices of this rank's whole batches, and has a ``batch_size``.
        optimizer: The loop's ``DistributedOptimizer``.
        batches_per_step: The batches that are accumulated for one step.
        weights: "samples" weights each rank by the size of its batch, which is best for shuffled
            data. "equal" keeps the weight of slow ranks, for ranks with different data.

    Attributes:
        batch_size: The size of this rank's next batches.
        samples: How many samples this rank has been given.

    Raises:
        ConfigError: An argument is invalid.
    """

    def __init__(
        self,
        batch_sampler: Iterable[Sequence[int]],
        optimizer: DistributedOptimizer,
        *,
        batches_per_step: int = 1,
        weights: Literal["equal", "samples"] = "equal",
    ) -> None:
        whole = getattr(batch_sampler, "batch_size", None)
        if not isinstance(whole, int):
            raise ConfigError(
                "BalancedBatchSampler: batch_sampler has no batch_size. Pass a "
                "torch.utils.data.BatchSampler."
            )
        if not isinstance(optimizer, DistributedOptimizer):
            raise ConfigError(
                f"BalancedBatchSampler: optimizer is a {type(optimizer).__name__}. Pass the "
                "offbeat.DistributedOptimizer that wraps it."
            )
        if batches_per_step < 1:
            raise ConfigError("BalancedBatchSampler: batches_per_step must be at least 1.")
        if weights not in ("equal", "samples"):
            raise ConfigError(
                f'BalancedBatchSampler: weights must be "equal" or "samples", not {weights!r}.'
            )
        self.batch_sampler = batch_sampler
        self.batch_size = whole
        self.samples = 0
        self._replica = optimizer._replica
        self._is_weighted = weights == "samples"
        self._batches_per_step = batches_per_step
        ranks = len(self._replica.transport.ranks)
        self._balancer = Balancer(Balance.parse("batch"), ranks, whole, fixed_cost=None)
        self._epoch = 0
        self._steps = 0
        self._given: deque[int] = deque()  # the sizes of batches that no step has used yet
        self._last_busy_s: float | None = None
        self._attach()

    def _attach(self) -> None:
        """Follow the steps of the model, which a new DistributedOptimizer may have taken over."""
        replica = self._replica = self._replica.find_latest()
        if has_outer_rounds(replica.setup.method) or replica.setup.has_late_gradients:
            raise ConfigError(
                "BalancedBatchSampler: this method takes whole batches. Use a plain sampler; with "
                "optimizer.batches(loader), an asynchronous method gives slow ranks fewer instead."
            )
        if replica.setup.is_balanced:
            raise ConfigError(
                "BalancedBatchSampler: the optimiser's balance already gives slow ranks less work. "
                "Use a plain sampler, or leave balance out."
            )
        replica.transport.counts_stream_waits = True
        replica.optimizers.after_step["sampler"] = self._after_step
        replica.optimizers.find_weight = self._find_weight if self._is_weighted else None

    def _find_weight(self) -> float:
        """Return the samples of this rank's current step, relative to the ranks' mean."""
        sizes = list(islice(self._given, self._batches_per_step))
        # An all-reduce of gradients divides by the true sum, so all ranks need the same unit.
        is_exact = self._replica.setup.averages_gradients
        unit = self._balancer.batch if is_exact else self._balancer.find_mean_size()
        return fmean(sizes) / unit if sizes else 1.0

    @property
    def sampler(self) -> Iterable[int]:
        """The sampler of single indices, such as a ``DistributedSampler`` with ``set_epoch``."""
        return self.batch_sampler.sampler  # type: ignore[attr-defined]

    def __len__(self) -> int:
        return len(cast(Sized, self.batch_sampler))

    def __iter__(self) -> Iterator[list[int]]:
        generator = rng(self._epoch, "balanced batches")
        self._attach()
        self._epoch += 1
        self._given.clear()
        self._last_busy_s = None  # an evaluation may lie between two epochs
        for batch in self.batch_sampler:
            first = int(generator.integers(len(batch))) if len(batch) > self.batch_size else 0
            shortened = [*batch[first:], *batch[:first]][: self.batch_size]
            self._given.append(len(shortened))
            self.samples += len(shortened)
            yield shortened

    def _after_step(self) -> None:
        """Measure the step that has ended, and choose the next batch size."""
        if self._replica.is_closed:
            if not self._given:  # the new stage has other batches
                return
            self._attach()
            self._last_busy_s = None
        transport, exchanges = self._replica.transport, self._replica.connection.exchanges
        node = transport.index
        balancer = self._balancer
        count = min(self._batches_per_step, len(self._given))
        sizes = [self._given.popleft() for _ in range(count)]
        busy_s = clock.read_s() - transport.waited_s
        if sizes and self._last_busy_s is not None:
            balancer.observe(node, busy_s - self._last_busy_s, sum(sizes) // count, count)
            exchanges.set_speed(balancer.list_estimates().get(node, ()))
        self._last_busy_s = busy_s
        self._steps += 1
        if self._steps <= EARLY_STEPS or self._steps % READ_STEPS == 0:
            speeds = enumerate(exchanges.read_speeds())
            balancer.adopt_estimates({i: Estimate._make(speed) for i, speed in speeds if speed})
        self.batch_size = balancer.plan(node).size
