"""Offers the round thread a gradient's finished buckets while the backward pass continues."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

import torch
from torch import Tensor

from offbeat.core import clock
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.thread_device import use_device_on_thread
from offbeat.runtime.distributed.rounds.contract import Rounds
from offbeat.runtime.distributed.rounds.mailbox import EarlyUpdate
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.gradient_copy import GradientCopy

# The first wrong forecast is not warned of, since it had to guess the number of backward passes.
WARNED_MISTAKES = 2
OFF_IN_ISLANDS = (
    "algorithm: nothing is sent during the backward pass, because DistributedDataParallel or "
    "fully_shard completes the gradient only at its end."
)
OFF_FOR_CHANGES = (
    "algorithm: sending during the backward pass is off, because the gradient or its weight has "
    "changed afterwards. The results are the same, but a step takes longer. Common causes are "
    "clip_grad_value_ (use clip_grad_norm_), GradScaler (use bfloat16), weigh_batch() after "
    "backward() (call it before), and a varying number of backward passes (use no_sync())."
)


class GradientWeight(NamedTuple):
    """How one replica's gradient counts in the mean.

    Attributes:
        relative: The gradient's weight relative to the other replicas' gradients.
        factor: The number by which its values are multiplied.
    """

    relative: float
    factor: float


class EarlySender:
    """Offers the buckets of a gradient as soon as the device has written them.

    Args:
        copy: Copies the gradient into one vector, bucket by bucket.
        rounds: The rounds that send the buckets.
        connection: The connection to the other ranks of the process group.
        divider: With ``balance``, it times the micro-batches.
        make_payload: Returns what the method would hand over for a given vector and weight.
    """

    def __init__(
        self,
        copy: GradientCopy,
        rounds: Rounds,
        connection: GroupConnection,
        divider: MicroBatchDivider | None,
        make_payload: Callable[[Tensor, GradientWeight], object],
    ) -> None:
        self._make_payload = make_payload
        self._copy = copy
        self._rounds = rounds
        self._connection = connection
        self._divider = divider
        self._is_enabled = len(copy.buckets) > 1 and not connection.ranks.is_in_island
        self._is_accumulating = False
        # This thread waits for the GPU, because neither the script nor the round thread may.
        self._waiter: ThreadPoolExecutor | None = None
        # The current batch:
        self._weight: GradientWeight | None = None
        self._offer: EarlyUpdate | None = None
        self._began_s = 0.0
        self._waits: list[Future[None]] = []

    def expect_batch(self) -> None:
        """Prepare for the next backward pass."""
        if self._is_enabled:
            self._copy.prepare_forecast()
        elif len(self._copy.buckets) > 1:
            self._connection.warn_on_first_rank(OFF_IN_ISLANDS)

    @contextmanager
    def accumulating(self) -> Iterator[None]:
        """Within the block, no backward pass is the last of its step."""
        before, self._is_accumulating = self._is_accumulating, True
        try:
            yield
        finally:
            self._is_accumulating = before

    def add_gradient(self, index: int, weigh: Callable[[], GradientWeight]) -> None:
        """Offer the buckets that are complete now that parameter ``index`` has its gradient.

        ``weigh`` returns the gradient's weight, and is called at most once per batch.
        """
        if not self._is_enabled or self._is_accumulating or self._is_capturing():
            return
        copy = self._copy
        # On a GPU, two events for each parameter would cost more than the copies that they time.
        divider = None if copy.device.type == "cuda" else self._divider
        with nullcontext() if divider is None else divider.excluding():
            has_more = copy.add_gradient(index)
        if not has_more:
            return
        assert copy.vector is not None
        if self._weight is None:
            self._weight = weigh()
            if copy.is_trusted:
                self._offer = EarlyUpdate(self._make_payload(copy.vector, self._weight))
        if self._offer is None:
            return
        if copy.device.type != "cuda":
            self._offer_buckets(self._offer, copy.ready)
            return
        device = copy.device
        event = torch.cuda.Event(blocking=True)  # or the thread that waits for it would spin
        event.record(torch.cuda.current_stream(device))
        self._waiter = self._waiter or ThreadPoolExecutor(1, "offbeat buckets")
        self._waits.append(
            self._waiter.submit(self._offer_after_event, self._offer, copy.ready, event, device)
        )
        if clock.is_emulated():  # the emulated time must not go on before the offer
            self._waits[-1].result()

    def _is_capturing(self) -> bool:
        """Return whether a CUDA graph records this pass. Its replays will call no hook."""
        return self._copy.device.type == "cuda" and torch.cuda.is_current_stream_capturing()

    def _offer_after_event(
        self, offer: EarlyUpdate, ready: int, event: torch.cuda.Event, device: torch.device
    ) -> None:
        with use_device_on_thread(device):
            event.synchronize()
        self._offer_buckets(offer, ready)

    def _offer_buckets(self, offer: EarlyUpdate, ready: int) -> None:
        if not offer.ready:
            self._began_s = clock.read_s()
        offer.ready = ready
        self._rounds.send_early(offer)

    def end_batch(self, weight: GradientWeight) -> float:
        """Withdraw the offer, and return the seconds since its first bucket was ready.

        ``weight`` is the gradient's final weight. If it has changed, the forecast was wrong.
        """
        copy = self._copy
        for wait in self._waits:
            wait.result()
        lead_s = 0.0 if self._offer is None else clock.read_s() - self._began_s
        if self._offer is not None:
            self._rounds.send_early(None)
        copy.end_batch(has_same_weight=self._weight in (None, weight))
        self._weight, self._offer, self._waits = None, None, []
        if copy.mistakes >= WARNED_MISTAKES:
            self._connection.warn_once(OFF_FOR_CHANGES)
        return lead_s

    def close(self) -> None:
        """Free the gradient and the thread."""
        self._copy.discard()
        self._offer = None
        if self._waiter is not None:
            self._waiter.shutdown(wait=False, cancel_futures=True)
