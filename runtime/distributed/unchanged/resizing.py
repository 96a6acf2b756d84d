"""The balance "batch-size": a slow rank gets a smaller part of each step's samples.

From time to time the ranks exchange their speeds and their samplers' next indices. Each then pools
the batches that all would have loaded for one backward pass, and takes its part of them. So a step
has DDP's samples, whatever the sampler. A gradient is weighted by its batch's size, which gives
DDP's gradient if the loss is a mean over the samples.
"""

import math
import sys
from collections.abc import Callable, Sequence
from itertools import accumulate
from types import FrameType, TracebackType
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from offbeat.core.logs import log
from offbeat.runtime.distributed.unchanged.loaders import Indices, LoaderPass
from offbeat.workers.fleet.balance import Balance, Balancer
from offbeat.workers.fleet.division import divide_step

MAX_INTERVAL = 32  # steps between two plans; the first ones are 1, 2, 4, ... steps apart
MAX_OVERLAP = 1.5  # the samples of all ranks in an epoch, over those of the data set


class Offer(NamedTuple):
    """A rank's seconds per sample and their error, and its next batches from ``position`` on."""

    seconds: float
    error: float
    position: int
    batches: list[Indices]


def find_resize_obstacle(current: LoaderPass | None, model: nn.Module) -> str:
    """Return why this rank's batches cannot be resized; "" if they can."""
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return "the model has SyncBatchNorm, whose statistics need equal batches"
    if current is None:
        return "the script's batches do not come from a DataLoader"
    dataset, size = current.loader.dataset, current.batch_size
    if isinstance(dataset, IterableDataset) or current.loader.batch_sampler is None:
        return "the script's DataLoader does not draw batches of indices"
    if not current.is_torchs:
        return "the script's loader saves its sampler's position"
    if size is None or size < 2:
        return "the script's batches have no fixed size above 1"
    ranks, samples = dist.get_world_size(), len(dataset)  # type: ignore[arg-type]
    if ranks > 1 and ranks * size * ((current.length or 0) - 1) > MAX_OVERLAP * samples:
        return "each rank reads all of its data set, which may not be the others'"
    return ""


def describe_unequal_call(name: str, tensors: Sequence[Tensor], batch_size: int | None) -> str:
    """Return why a collective call within a batch needs equal batches; "" if it does not."""
    if not tensors or not ("gather" in name or "reduce" in name):
        return ""
    sent = tensors[-1]
    has_rows = sent.ndim > 1 and (sent.shape[0] == batch_size or "reduce" in name)
    if has_rows or ("gather" in name and sent.shape == (batch_size,) and sent.dtype == torch.int64):
        return "the script exchanges features within a batch, which assumes equal batches"
    return ""


def is_divided_by_all_tokens() -> bool:
    """Return whether the caller is Hugging Face's Trainer, and divides by all ranks' tokens."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "training_step" and "num_items_in_batch" in frame.f_locals:
            arguments = getattr(frame.f_locals.get("self"), "args", None)
            is_global = getattr(arguments, "average_tokens_across_devices", False)
            return is_global and frame.f_locals["num_items_in_batch"] is not None
        frame = frame.f_back
    return False


class BatchResizer:
    """Plans the sizes of this rank's batches, which grow by at most the factor ``max_growth``."""

    def __init__(self, max_growth: float, gather: Callable[[Offer], list[Offer]]) -> None:
        self._max_growth = max_growth
        self._gather = gather
        self._balancer = Balancer(Balance(None, None), 1, 1)
        self._sizes: list[int] = []  # of all ranks' batches
        self._named: set[int] = set()  # the ranks that the log has called slow
        self._steps = 0
        self._due_step = 1
        self._has_grown = False

    def add_time(self, seconds: float, batch_share: float) -> None:
        """Note the time of a batch that had this multiple of the script's own size."""
        self._balancer.observe(0, seconds / batch_share, samples=1)

    def follow_step(self, current: LoaderPass, is_new: bool, batches: int) -> None:
        """Plan the next batches if that is due, after a step of so many. All ranks must call it."""
        self._steps += 1
        if self._steps < self._due_step and not is_new:
            return
        interval = min(self._steps, MAX_INTERVAL)
        self._due_step = self._steps + interval
        queue, size = current.indices, current.batch_size
        assert queue is not None
        assert size is not None
        estimate = self._balancer.list_estimates().get(0)
        seconds, error = (estimate.seconds / size, estimate.error) if estimate else (0.0, 0.0)
        with queue.lock:
            upcoming = queue.peek(2 * interval * batches)
            offers = self._gather(Offer(seconds, error, queue.position, upcoming))
            self._divide(offers, size)
            rank, first = dist.get_rank(), max(offer.position for offer in offers)
            ends = [0, *accumulate(self._sizes)]
            by_rank = (offer.batches[first - offer.position :] for offer in offers)
            for position, own in enumerate(zip(*by_rank, strict=False), first):
                if all(len(batch) == size for batch in own):  # an epoch's last ones may be short
                    pooled = [index for batch in own for index in batch]
                    queue.planned[position] = pooled[ends[rank] : ends[rank + 1]]

    def _divide(self, offers: Sequence[Offer], size: int) -> None:
        unit = 2 if size % 2 == 0 and size > 2 else 1  # mixup needs even batches
        seconds = np.array([offer.seconds * unit for offer in offers])
        errors = np.array([offer.error for offer in offers])
        current = [own // unit for own in self._sizes]
        most = math.floor(self._max_growth * (size // unit))
        counts = [size // unit] * len(offers)
        if most > size // unit:
            counts = divide_step(seconds, errors, size // unit, current, most)
        self._sizes = [unit * count for count in counts]
        if dist.get_rank() == 0:
            self._name_slow_ranks(seconds, size)
        if self._sizes[dist.get_rank()] > size and not self._has_grown:
            self._has_grown = True
            self._explain_memory_errors(size)

    def _name_slow_ranks(self, seconds: Sequence[float] | np.ndarray, size: int) -> None:
        for rank, own in enumerate(self._sizes):
            if own < size and rank not in self._named:
                self._named.add(rank)
                log.warning(
                    "balance: rank %d takes %.1f times as long for a sample as the fastest. Its "
                    "batches now have %d samples in place of %d, and the largest have %d.",
                    *(rank, seconds[rank] / min(seconds), own, size, max(self._sizes)),
                )

    def _explain_memory_errors(self, size: int) -> None:
        show_error = sys.excepthook

        def add_advice(
            kind: type[BaseException], error: BaseException, traceback: TracebackType | None
        ) -> None:
            is_out_of_memory = isinstance(error, torch.OutOfMemoryError | MemoryError)
            if is_out_of_memory or "can't allocate memory" in str(error):
                error.add_note(
                    f"offbeat: balance has raised this rank's batch from {size} to "
                    f"{self._sizes[dist.get_rank()]} samples. Limit that with the balance "
                    '"batch-size(max_growth=1.2)", or accumulate smaller batches.'
                )
            show_error(kind, error, traceback)

        sys.excepthook = add_advice
