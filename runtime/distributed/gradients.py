"""Averages gradients during the backward pass, as DistributedDataParallel does.

So clipping and ``GradScaler`` see the mean gradient, and all ranks decide alike. The parameters are
divided into buckets, from the last to the first. A bucket's all-reduce starts once it and all
buckets before it have their gradients, which gives every rank the same order.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor
from torch.autograd import Variable

from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.parameters import LoopParameters, get_dense, get_local
from offbeat.runtime.distributed.transport import PendingSum, Transport

BUCKET_BYTES = 2**24

# The last bucket has two rows of flags, with a column for each parameter. Their sums are:
MISSING = 0  # the number of ranks without a gradient
SPARSE_DIMS = 1  # the number of sparse dimensions, times the number of ranks with a gradient
FAILED_ALONE = (
    "a backward pass failed on this rank, but not on all, so the others have taken a step without "
    "it. After such a failure, call optimizer.step() all the same."
)


class GradientAverager:
    """Replaces the parameters' gradients by their mean over the ranks.

    Args:
        parameters: The model's parameters.
        transport: Connects the ranks.
        on_start: Called before each averaging.
        uses_hooks: Whether to average in every backward pass, and not only in ``finish``.

    Attributes:
        is_averaged: Whether a backward pass has left means, which no step has applied yet.
    """

    def __init__(
        self,
        parameters: LoopParameters,
        transport: Transport,
        on_start: Callable[[], None],
        uses_hooks: bool,
    ) -> None:
        self._parameters = parameters
        self._trainable = list(parameters.trainable.values())
        self._transport = transport
        self._on_start = on_start
        self._buckets = _divide_into_buckets(parameters)
        self._is_enabled = True
        self._has_failed_alone = False
        self.is_averaged = False
        # The averaging in progress:
        self._ready: set[int] = set()  # the parameters that its backward pass has reached
        self._callback: weakref.ref[Callable[[], None]] | None = None  # lives as long as that pass
        self._sums: list[PendingSum] = []  # of the buckets that have started
        self._means: dict[int, Tensor] = {}  # views of those buckets, by parameter
        self._layouts: dict[int, int | None] = {}  # sparse dimensions; None without a gradient
        for index, p in enumerate(self._trainable if uses_hooks else ()):
            handle = p.register_post_accumulate_grad_hook(partial(_hook, weakref.ref(self), index))
            weakref.finalize(self, handle.remove)

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Within the block, backward passes leave the gradients local."""
        before, self._is_enabled = self._is_enabled, False
        try:
            yield
        finally:
            self._is_enabled = before

    def _on_gradient(self, index: int) -> None:
        self.is_averaged = False
        self.discard_failed_pass()
        if not self._is_enabled:
            return
        if not self._ready:
            callback = partial(self._complete)
            self._callback = weakref.ref(callback)
            Variable._execution_engine.queue_callback(callback)
        is_repeated = index in self._ready  # reentrant checkpointing of a shared parameter
        self._ready.add(index)
        if is_repeated and any(index in one for one in self._buckets[: len(self._sums)]):
            raise RuntimeError(
                "a parameter received a second gradient in one backward pass, after its all-reduce "
                "had started. Use checkpoint(..., use_reentrant=False)."
            )
        while len(self._sums) < len(self._buckets) - 1:  # the last one holds the flags
            if not self._ready.issuperset(self._buckets[len(self._sums)]):
                break
            self._start_bucket()

    @torch.no_grad()
    def _start_bucket(self, has_failed: bool = False) -> Tensor:
        """Start the next all-reduce, and return its flags. Only the last has any."""
        if not self._sums:
            self._on_start()
        indices = self._buckets[len(self._sums)]
        sizes = [self._parameters.sizes[index] for index in indices]
        flag_count = 2 * len(self._trainable) + 1 if 0 in indices else 0
        # New memory each time, because the previous means are gradients that the user may hold.
        bucket = torch.empty(
            sum(sizes) + flag_count, dtype=self._parameters.dtype, device=self._parameters.device
        )
        *pieces, flags = bucket.split([*sizes, flag_count])
        for index, piece in zip(indices, pieces, strict=True):
            share = self._means[index] = piece.view(self._parameters.shapes[index][1])
            gradient = self._trainable[index].grad
            if gradient is None:
                share.zero_()
                self._layouts[index] = None
            else:
                torch.div(get_dense(gradient), len(self._transport.ranks), out=share)
                self._layouts[index] = gradient.sparse_dim() if gradient.is_sparse else 0
        if flag_count:
            self._write_flags(flags, has_failed)
        self._sums.append(self._transport.start_sum(bucket))
        return flags

    def _write_flags(self, flags: Tensor, has_failed: bool) -> None:
        flags.zero_()
        rows = flags[:-1].view(2, -1)
        for index, layout in self._layouts.items():
            if layout is None:
                rows[MISSING, index].fill_(1)
            elif layout:
                rows[SPARSE_DIMS, index].fill_(layout)
        if not has_failed:
            flags[-1].fill_(1)  # counts the ranks that will use the means

    def _sum_remaining(self, has_failed: bool = False) -> Tensor:
        """Start the remaining buckets, wait for all, and return the sums of the flags."""
        while len(self._sums) < len(self._buckets) - 1:
            self._start_bucket()
        flags = self._start_bucket(has_failed)
        sums = self._sums
        self._sums = []
        self._ready.clear()
        for wait in sums:
            wait()
        return flags

    @torch.no_grad()
    def _complete(self) -> None:
        """Finish the averaging, and give the parameters the means."""
        flags = self._sum_remaining()
        # Reading waits for a GPU, so only a rank that lacks a gradient does.
        rows = flags[:-1].view(2, -1).tolist() if None in self._layouts.values() else []
        for index, layout in self._layouts.items():
            if layout is None:
                users = len(self._transport.ranks) - rows[MISSING][index]
                if not users:
                    continue
                layout = round(rows[SPARSE_DIMS][index] / users)
            _set_gradient(self._trainable[index], self._means[index], layout)
        self._means.clear()
        self.is_averaged = True

    def discard_failed_pass(self) -> None:
        """End the averaging of a backward pass that raised an exception, if there is one.

        Raises:
            ComputeError: The pass succeeded on another rank, whose model now differs.
        """
        if self._ready and self._callback is not None and self._callback() is None:
            self._has_failed_alone = bool(self._sum_remaining(has_failed=True)[-1])
        if self._has_failed_alone:
            raise ComputeError(FAILED_ALONE)

    def finish(self) -> None:
        """Average the gradients unless the last backward pass has, before they are applied."""
        if self._has_failed_alone:
            raise ComputeError(FAILED_ALONE)
        if not self.is_averaged:
            self._complete()
        self.is_averaged = False

    def contribute_nothing(self) -> None:
        """Take part in another rank's averaging without a batch."""
        for p in self._trainable:
            p.grad = None
        self._sum_remaining()


def _divide_into_buckets(parameters: LoopParameters) -> list[range]:
    """Return the indices of the parameters in each bucket, from the last to the first."""
    buckets = []
    end = len(parameters.sizes)
    nbytes = 0
    for index in reversed(range(end)):
        nbytes += parameters.sizes[index] * parameters.dtype.itemsize
        if index == 0 or nbytes >= BUCKET_BYTES:
            buckets.append(range(index, end))
            end = index
            nbytes = 0
    return buckets


def _hook(reference: "weakref.ref[GradientAverager]", index: int, parameter: Tensor) -> None:
    if (averager := reference()) is not None:
        averager._on_gradient(index)


def _set_gradient(p: Tensor, mean: Tensor, sparse_dims: int) -> None:
    """Make ``mean`` the gradient of ``p``, in the layout that its optimiser expects."""
    if sparse_dims:
        p.grad = mean.to_sparse(sparse_dims)
    elif p.is_contiguous() and not hasattr(p, "to_local"):
        p.grad = mean
    else:
        if p.grad is None:
            p.grad = torch.empty_like(p)
        get_local(p.grad).copy_(mean)
