"""Averages gradients during the backward pass, as DistributedDataParallel does.

So clipping and ``GradScaler`` see the mean gradient, and all ranks decide alike. The parameters are
divided into buckets, from the last to the first. A bucket's all-reduce starts once it and all
buckets before it have their gradients, which gives every rank the same order. With a compressor,
``compressed_buckets.py`` runs the all-reduce.

A rank whose backward pass did not reach the model, or failed, is *late*: it averages only in
``step()``, after the other ranks may have clipped the mean. It then takes their final gradient.
"""

import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from offbeat.algorithms.compression.contract import Compressor, is_rotated
from offbeat.core.errors import ComputeError
from offbeat.core.parameter_vector import get_dense, get_local
from offbeat.runtime.allreduce.buckets import Layout, choose_bucket_bytes, divide_into_buckets
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.distributed.comm.transport import PendingSum, Transport
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.balancing import MicroBatchDivider
from offbeat.runtime.distributed.steppers.compressed_buckets import CompressedBuckets
from offbeat.runtime.distributed.steppers.earlier_means import EarlierMeans
from offbeat.runtime.distributed.torch_internals import call_after_backward, get_autograd_node

BUCKET_BYTES = 2**24  # saved states have the rounding errors of each bucket

# The last bucket has two rows of flags, with a column for each parameter. Their sums are:
MISSING = 0  # the number of ranks without a gradient
SPARSE_DIMS = 1  # the number of sparse dimensions, times the number of ranks with a gradient
# The bucket ends with three totals, at these indices:
TOTALS = 3
WEIGHT = -3  # the mean weight of the ranks
LATE = -2  # the number of late ranks
USERS = -1  # the number of ranks that will use the means
FAILED_ALONE = (
    "a backward pass failed on this rank, but not on all, so the others have taken a step without "
    "it. After such a failure, call optimizer.step() all the same."
)


class Overlap(Enum):
    """Whether a bucket's all-reduce may start before the backward pass has ended."""

    UNTESTED = auto()  # not yet: a first pass has to show that no parameter is reached twice
    ON = auto()
    OFF = auto()


class Bucket(NamedTuple):
    """The parameters whose gradients share an all-reduce."""

    indices: list[int]
    dtype: torch.dtype


class GradientAverager:
    """Replaces the parameters' gradients by their mean over the ranks.

    Args:
        parameters: The model's parameters.
        transport: Carries tensors between the ranks.
        ranks: Carries Python objects between the same ranks.
        on_start: Called before each averaging. It returns this rank's weight, or None if all
            weights are equal.
        layout: Specifies the compressor of the gradients. Without a compressor they are exact.
        island: Connects the ranks that have the same gradient as this rank, if there are any.
        counts: The counter to whose "bytes" the size of compressed gradients is added.
        divider: With ``balance``, it scales this rank's gradient, and has the last bucket carry the
            ranks' speeds in front of the flags.
        earlier: Keeps a step's earlier means out of the compressed values, if there are such.
        on_means: Averages the gradients and sends the speeds in place of this object. It is for
            ``offbeat launch``, where ``transport`` does not reach the other replicas. It gets
            whether to drop the rounding errors first.

    Attributes:
        compressed: Sends the buckets, if there is a compressor.
        follows_backward: Whether the averaging happens in the backward pass, and not in the step.
            In an island, DDP or ``fully_shard`` must come first, so there it is True only with
            ``on_means``: a machine without an island clips the mean, and so all other machines
            must.
        is_averaged: Whether a backward pass has left means, which the optimiser has not applied.
        looks_for_late_ranks: Whether each step checks for late ranks. On a GPU that makes the host
            wait, so there it begins only once ``ConsistencyCheck`` has found a late rank.
        was_late: Whether this rank has been late while the other ranks did not check for that.
    """

    def __init__(
        self,
        parameters: LoopParameters,
        transport: Transport,
        ranks: Ranks,
        on_start: Callable[[], float | None],
        layout: Layout,
        island: Transport | None,
        counts: Counter[str],
        divider: MicroBatchDivider | None,
        earlier: EarlierMeans | None,
        on_means: Callable[[bool], None] | None,
    ) -> None:
        self._parameters = parameters
        self._trainable = list(parameters.trainable.values())
        self._transport = transport
        self._ranks = ranks
        self._on_start = on_start
        self._counts = counts
        self._divider = divider
        self._earlier = earlier
        self._on_means = on_means
        self._table_size = divider.table_size if divider and not on_means else 0
        self._speeds = torch.empty(0)  # the divider's part of the last bucket
        self._buckets = _divide_into_buckets(parameters, layout.compressor)
        self._island = island
        self.compressed = None
        if layout.compressor is not None:
            buckets = [bucket.indices for bucket in self._buckets]
            self.compressed = CompressedBuckets(
                transport, island, layout, buckets, parameters.dtype
            )
        self._is_enabled = True
        self._has_failed_alone = False
        self.follows_backward = on_means is not None or not ranks.is_in_island
        self._overlap = Overlap.OFF if ranks.is_in_island or on_means else Overlap.UNTESTED
        self._served: set[int] | None = None  # optimisers that have applied the current means
        self._optimizer = 0  # the number of the optimiser that is stepping
        self._has_late_ranks = False
        self.is_averaged = False
        self.looks_for_late_ranks = transport.device.type == "cpu"
        self.was_late = False
        # The averaging in progress:
        self._ready: set[int] = set()  # the parameters that its backward pass has reached
        self._callback: weakref.ref[Callable[[], None]] | None = None  # lives as long as that pass
        self._weight: float | None = None
        self._sums: list[tuple[Tensor, list[PendingSum]]] = []  # the buckets that have started
        self._means: dict[int, Tensor] = {}  # views of those buckets, by parameter
        self._layouts: dict[int, int | None] = {}  # sparse dimensions; None without a gradient

    @contextmanager
    def disabled(self) -> Iterator[None]:
        """Within the block, backward passes leave the gradients local."""
        before, self._is_enabled = self._is_enabled, False
        try:
            yield
        finally:
            self._is_enabled = before

    @property
    def is_enabled(self) -> bool:
        """Whether a backward pass that begins now is meant to average the gradients."""
        module = self._parameters.module
        return self._is_enabled and getattr(module, "require_backward_grad_sync", True)

    @property
    def _earlier_means(self) -> dict[int, Tensor]:
        return {} if self._earlier is None else self._earlier.copies

    @property
    def _drops_errors(self) -> bool:
        return self._earlier is not None and self._earlier.were_dropped

    # -- The backward pass -----------------------------------------------------------------------

    def on_gradient(self, index: int) -> None:
        """Record that parameter ``index`` has its gradient, and start the complete buckets."""
        self.is_averaged = False
        self._served = None
        self.discard_failed_pass()
        if not self._ready:
            if not self.is_enabled:
                return
            call_after_backward(self._make_callback())
        if index in self._ready:  # reentrant checkpointing of a shared parameter
            self._overlap = Overlap.OFF
            if any(index in bucket.indices for bucket in self._buckets[: len(self._sums)]):
                raise RuntimeError(
                    "a parameter received a second gradient in one backward pass, after its "
                    "all-reduce had started. Use checkpoint(..., use_reentrant=False)."
                )
        self._ready.add(index)
        while self._overlap is Overlap.ON and len(self._sums) < len(self._buckets) - 1:
            if not self._ready.issuperset(self._buckets[len(self._sums)].indices):
                break
            with nullcontext() if self._divider is None else self._divider.excluding():
                self._start_bucket()

    def _make_callback(self, is_last: bool = False) -> Callable[[], None]:
        """Return a callback for the end of the backward pass.

        Only autograd holds it strongly. If it is freed without a call, the pass has failed.
        """
        callback = partial(self._complete if is_last else self._end_pass)
        self._callback = weakref.ref(callback)
        return callback

    def _end_pass(self) -> None:
        """Finish the averaging, or after a reentrant pass postpone that to the outer pass's end."""
        caller = get_autograd_node()
        following = [node for node, _ in caller.next_functions if node] if caller else []
        if not following:
            if self._overlap is Overlap.UNTESTED:
                self._overlap = Overlap.ON
            if self._ranks.is_wrapped:  # queue it behind the wrapper's callback
                call_after_backward(self._make_callback(is_last=True))
            else:
                self._complete()
            return
        callback = self._make_callback()

        def queue_in_outer_pass(_: object) -> None:
            handle.remove()
            call_after_backward(callback)

        handle = following[0].register_prehook(queue_in_outer_pass)

    def discard_failed_pass(self) -> None:
        """End the averaging of a backward pass that raised an exception, if there is one.

        Raises:
            ComputeError: The pass succeeded on another rank, whose model now differs.
        """
        has_failed_pass = self._callback is not None and self._callback() is None
        if self._ready and has_failed_pass:
            if self._on_means is None:
                self._has_failed_alone = bool(self._sum_remaining(is_user=False)[USERS])
            self._ready.clear()
        if self._has_failed_alone:
            raise ComputeError(FAILED_ALONE)

    # -- The all-reduce --------------------------------------------------------------------------

    @torch.no_grad()
    def _start_bucket(
        self, is_last: bool = False, is_late: bool = False, is_user: bool = True
    ) -> Tensor:
        """Start the next bucket's all-reduce, and return the bucket's flags.

        Only the last bucket has flags. They include whether this rank is late, and whether it will
        use the means.
        """
        if not self._sums:
            self.release_late_ranks()
            self._weight = self._on_start()
            if self.compressed is not None and self._drops_errors:
                self.compressed.clear_errors()
        indices, dtype = self._buckets[len(self._sums)]
        sizes = [self._parameters.sizes[index] for index in indices]
        flag_count = 2 * len(self._trainable) + TOTALS if is_last else 0
        divider = self._divider
        lengths = [*sizes, self._table_size if is_last else 0, flag_count]
        # New memory each time, because the previous means are gradients that the user may hold.
        bucket = torch.empty(sum(lengths), dtype=dtype, device=self._parameters.device)
        *pieces, speeds, flags = bucket.split(lengths)
        is_compressed = self.compressed is not None and any(sizes)
        n, weight = len(self._transport.ranks), self._weight or 1
        divisor = (1 if is_compressed else n) / weight / (divider.scale if divider else 1)
        for index, piece in zip(indices, pieces, strict=True):
            share = self._means[index] = piece.view(self._parameters.shapes[index])
            gradient = self._trainable[index].grad
            if gradient is None:
                share.zero_()
                self._layouts[index] = None
            else:
                torch.div(get_dense(gradient), divisor, out=share)
                self._layouts[index] = gradient.sparse_dim() if gradient.is_sparse else 0
            if index in self._earlier_means:
                share.sub_(get_dense(self._earlier_means[index]), alpha=1 / divisor)
        if is_last:
            self._write_flags(flags, 1 / (n / weight), is_late, is_user)
        if divider and len(speeds):
            self._speeds = speeds
            divider.write_speed(speeds)
        self._start_transfer(bucket, sum(sizes), is_compressed)
        return flags

    def _start_transfer(self, bucket: Tensor, count: int, is_compressed: bool) -> None:
        """Start the all-reduce of a bucket whose first ``count`` entries are gradients."""
        transport = self._transport
        if not is_compressed and self._island is None:
            sums = [transport.start_sum(bucket)]
        else:  # what follows the gradients is exact, and each rank of an island has its own
            sums = [transport.start_short_sum(bucket[count:])] if len(bucket) > count else []
            if self.compressed is not None and is_compressed:
                self.compressed.start(len(self._sums), bucket[:count])
            else:
                sums.append(transport.start_sum(bucket[:count], self._island))
        self._sums.append((bucket, sums))

    def _write_flags(self, flags: Tensor, weight: float, is_late: bool, is_user: bool) -> None:
        flags.zero_()
        rows = flags[:WEIGHT].view(2, -1)
        for index, layout in self._layouts.items():
            if layout is None:
                rows[MISSING, index].fill_(1)
            elif layout:
                rows[SPARSE_DIMS, index].fill_(layout)
        for place, value in ((WEIGHT, weight), (LATE, is_late), (USERS, is_user)):
            if value:
                flags[place].fill_(value)

    def _sum_remaining(self, is_late: bool = False, is_user: bool = True) -> Tensor:
        """Start the remaining buckets, wait for all, and return the sums of the flags."""
        if self._divider is not None:
            self._divider.end_work()
        while len(self._sums) < len(self._buckets) - 1:
            self._start_bucket()
        flags = self._start_bucket(is_last=True, is_late=is_late, is_user=is_user)
        sums = self._sums
        self._sums = []
        self._ready.clear()
        pending = [transfer for _, of_bucket in sums for transfer in of_bucket]
        if self._island is not None:  # NCCL forbids using its group while these are in flight
            for transfer in pending:
                transfer.wait()
        if self.compressed is not None:
            self._counts["bytes"] += self.compressed.finish()
        for finish in pending:
            finish()
        buckets = [bucket for bucket, _ in sums]
        if self._divider is not None and self._table_size:
            self._divider.read_speeds(self._speeds)
            self._speeds = torch.empty(0)  # or it would keep the whole bucket alive
        if self._weight is not None:
            for bucket in (*buckets[:-1], buckets[-1][: -len(flags)]):
                bucket.div_(flags[WEIGHT])
        return flags

    @torch.no_grad()
    def _complete(self, is_late: bool = False) -> None:
        """Finish the averaging, and give the parameters the means."""
        earlier = self._earlier
        if earlier is not None:
            earlier.copy_means()  # a late rank has had no backward pass
        if self._on_means is None:
            self._take_means(is_late)
        else:
            self._ready.clear()
            self._on_start()
            if self._divider is not None:
                self._divider.end_work()
            with nullcontext() if earlier is None else earlier.subtracted():
                self._on_means(self._drops_errors)
        if earlier is not None:
            earlier.note_means()
        self.is_averaged = True
        self._served = set()

    def _take_means(self, is_late: bool) -> None:
        flags = self._sum_remaining(is_late)
        n = len(self._transport.ranks)
        if self.looks_for_late_ranks:
            late, users = flags[LATE:].tolist()
            self._has_late_ranks = 0 < late < n and users == n
        else:
            self.was_late |= is_late
        # Reading waits for a GPU, so only a rank that lacks a gradient does.
        rows = flags[:WEIGHT].view(2, -1).tolist() if None in self._layouts.values() else []
        for index, layout in self._layouts.items():
            if layout is None:
                users = n - rows[MISSING][index]
                if not users:
                    continue
                layout = round(rows[SPARSE_DIMS][index] / users)
            if index in self._earlier_means:
                self._means[index] += get_dense(self._earlier_means[index])
            set_gradient(self._trainable[index], self._means[index], layout)
        self._means.clear()

    # -- The step --------------------------------------------------------------------------------

    def begin_step(self, optimizer: int) -> None:
        """Record which optimiser steps now. Several may share the means of one backward pass."""
        self._optimizer = optimizer
        is_further_optimizer = bool(self._served and optimizer not in self._served)
        if is_further_optimizer and self.follows_backward:
            self.is_averaged = any(p.grad is not None for p in self._trainable)

    def finish(self) -> None:
        """Average the gradients before a step, unless the last backward pass has done so."""
        if self._has_failed_alone:
            raise ComputeError(FAILED_ALONE)
        is_late = not self.is_averaged
        if is_late:
            self._complete(is_late)
        while self._has_late_ranks and not self._share_final_gradients(is_late):
            self._complete(is_late)  # the others accumulate a further batch
        self.is_averaged = False
        self._served = {self._optimizer, *(self._served or ())}

    @torch.no_grad()
    def _share_final_gradients(self, is_late: bool) -> bool:
        """Give all ranks the gradients of a rank that is not late.

        Returns:
            False if no such rank steps yet, as while it accumulates a further batch.
        """
        self._has_late_ranks = False
        has_gradient = [p.grad is not None for p in self._trainable]
        offers = self._ranks.gather(None if is_late else has_gradient)
        for source, offer in enumerate(offers):
            if offer is not None:
                vector = self._parameters.read_gradient()
                self._transport.broadcast(vector, source)
                for (p, piece), exists in zip(
                    self._parameters.pair_with(vector), offer, strict=True
                ):
                    layout = p.grad.sparse_dim() if p.grad is not None and p.grad.is_sparse else 0
                    p.grad = None
                    if exists:
                        set_gradient(p, piece.to(p.dtype), layout)
                return True
        return False

    def release_late_ranks(self) -> None:
        """Stop late ranks from waiting for this rank's final gradient, as it does not step now."""
        if self._has_late_ranks:
            self._share_final_gradients(is_late=True)

    def contribute_nothing(self) -> None:
        """Take part in the other ranks' averaging without a batch."""
        if self._earlier is not None:
            self._earlier.forget()
        for p in self._trainable:
            p.grad = None
        self._sum_remaining(is_user=False)


def _divide_into_buckets(parameters: LoopParameters, compressor: Compressor | None) -> list[Bucket]:
    """Return the buckets in order. The last bucket holds the flags, so it has full precision."""
    dtypes = parameters.dtypes
    nbytes = [size * dtype.itemsize for size, dtype in zip(parameters.sizes, dtypes, strict=True)]
    size = choose_bucket_bytes(compressor, sum(nbytes)) if is_rotated(compressor) else BUCKET_BYTES
    *full, last = divide_into_buckets(nbytes, dtypes, parameters.dtype, size)
    return [
        *(Bucket(indices, dtypes[indices[0]]) for indices in full),
        Bucket(last, parameters.dtype),
    ]


def set_gradient(p: Tensor, mean: Tensor, sparse_dims: int) -> None:
    """Make ``mean`` the gradient of ``p``, in the layout that its optimiser expects."""
    if sparse_dims:
        p.grad = mean.to_sparse(sparse_dims)
    elif p.is_contiguous() and not hasattr(p, "to_local"):
        p.grad = mean
    else:
        if p.grad is None:
            p.grad = torch.empty_like(p)
        get_local(p.grad).copy_(mean)
