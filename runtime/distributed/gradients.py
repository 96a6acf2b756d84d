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

from offbeat.runtime.distributed.parameters import LoopParameters, get_local
from offbeat.runtime.distributed.transport import PendingSum, Transport

BUCKET_BYTES = 2**24


class GradientAverager:
    """Replaces the parameters' gradients by their mean over the ranks.

    Args:
        parameters: The model's parameters.
        transport: Connects the ranks.
        on_start: Called with the size in bytes before each averaging.
        uses_hooks: Whether to average in every backward pass, and not only in ``finish``.
    """

    def __init__(
        self,
        parameters: LoopParameters,
        transport: Transport,
        on_start: Callable[[int], None],
        uses_hooks: bool,
    ) -> None:
        self._transport = transport
        self._on_start = on_start
        self._is_enabled = True
        count = len(parameters.sizes)
        # For each parameter whether any rank has a gradient, and then the gradients.
        self._flat = parameters.allocate(extra=count)
        self._used = self._flat[:count]
        self._slots = list(parameters.split(self._flat[count:]))
        self._buckets: list[tuple[range, Tensor]] = []
        last = count
        end = start = len(self._flat)
        for index in reversed(range(count)):
            start -= parameters.sizes[index]
            if index == 0 or (end - start) * self._flat.element_size() >= BUCKET_BYTES:
                self._buckets.append((range(index, last), self._flat[start if index else 0 : end]))
                last, end = index, start
        self._ready: set[int] = set()  # the parameters that this backward pass has reached
        self._sums: list[PendingSum] = []  # of the buckets that have started
        self._missing: list[int] = []  # the parameters in them without a local gradient
        self._is_averaged = False  # whether the present gradients are means
        for index, (p, _) in enumerate(self._slots if uses_hooks else ()):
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
        self._is_averaged = False
        if not self._is_enabled:
            return
        if not self._ready:
            Variable._execution_engine.queue_callback(self._complete)
        is_repeated = index in self._ready  # reentrant checkpointing of a shared parameter
        self._ready.add(index)
        if is_repeated and any(index in one for one, _ in self._buckets[: len(self._sums)]):
            raise RuntimeError(
                "a parameter received a second gradient in one backward pass, after its all-reduce "
                "had started. Use checkpoint(..., use_reentrant=False)."
            )
        while len(self._sums) < len(self._buckets) - 1:  # the last one holds the flags
            if not self._ready.issuperset(self._buckets[len(self._sums)][0]):
                break
            self._start_bucket()

    @torch.no_grad()
    def _start_bucket(self) -> None:
        if not self._sums:
            self._on_start(self._flat.nbytes - self._used.nbytes)
        indices, bucket = self._buckets[len(self._sums)]
        for index in indices:
            p, slot = self._slots[index]
            if p.grad is None:
                slot.zero_()
                self._missing.append(index)
            else:
                local = p.grad.to_dense() if p.grad.is_sparse else get_local(p.grad)
                torch.div(local, len(self._transport.ranks), out=slot)
        if 0 in indices:
            self._used.fill_(1)
            if self._missing:
                self._used[self._missing] = 0
        self._sums.append(self._transport.start_sum(bucket))

    @torch.no_grad()
    def _complete(self) -> None:
        """Average the remaining buckets, wait for all, and give the parameters the means."""
        while len(self._sums) < len(self._buckets):
            self._start_bucket()
        for wait in self._sums:
            wait()
        used = self._used.tolist() if self._missing else []  # reading waits for a GPU
        unused = {index for index in self._missing if not used[index]}
        for index, (p, slot) in enumerate(self._slots):
            if index not in unused:
                _set_gradient(p, slot)
        self._ready.clear()
        self._sums.clear()
        self._missing.clear()
        self._is_averaged = True

    def finish(self) -> None:
        """Average the gradients unless the last backward pass has, before they are applied."""
        if not self._is_averaged:
            self._complete()
        self._is_averaged = False

    def contribute_nothing(self) -> None:
        """Take part in another rank's averaging without a batch."""
        for p, _ in self._slots:
            p.grad = None
        self._complete()
        self._is_averaged = False


def _hook(reference: "weakref.ref[GradientAverager]", index: int, parameter: Tensor) -> None:
    if (averager := reference()) is not None:
        averager._on_gradient(index)


def _set_gradient(p: Tensor, mean: Tensor) -> None:
    """Make ``mean`` the gradient of ``p``, in the layout that its optimiser expects."""
    if p.grad is not None and p.grad.is_sparse:
        p.grad = mean.to_sparse(p.grad.sparse_dim())
    elif p.is_contiguous() and not hasattr(p, "to_local"):
        p.grad = mean
    else:
        if p.grad is None:
            p.grad = torch.empty_like(p)
        get_local(p.grad).copy_(mean)
