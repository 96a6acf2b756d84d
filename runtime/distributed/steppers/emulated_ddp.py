"""Makes "ddp" on an emulated fleet average once for each step, also without ``no_sync()``.

Nobody knows which backward pass is the last of its step, and the script may clip after any. So each
pass still ends with the mean. If the next pass only adds to that mean, the script accumulates, and
under DDP it would use ``no_sync()``. Such a repeated averaging takes no time and no bytes. If the
script has changed or reset the mean, it has used it, and the next averaging is charged in full.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge
from torch.utils.hooks import RemovableHandle

from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.torch_internals import get_version
from offbeat.runtime.emulation.batches import Averaging, BatchPacer


class EmulatedDDP:
    """Tells the ``pacer`` what each averaging of the ``parameters``' gradients costs."""

    def __init__(self, parameters: LoopParameters, pacer: BatchPacer) -> None:
        self._trainable = parameters.parameters()
        self._pacer = pacer
        # fully_shard accumulates in other tensors, so there every further pass counts as a repeat.
        self._is_sharded = any(map(is_sharded, self._trainable))
        self._is_repeated = False
        self._means: list[tuple[Tensor | None, int]] = []  # the gradients, with their versions
        self._watches: list[tuple[Node, RemovableHandle]] = []  # a hook lives as long as its node

    @contextmanager
    def averaging(self) -> Iterator[None]:
        """Within the block, the gradients are replaced by their mean."""
        self._stop_watching()
        self._pacer.averaging = Averaging.REPEATED if self._is_repeated else Averaging.PLAIN
        try:
            yield
        finally:
            self._pacer.averaging = Averaging.PLAIN
        self._is_repeated = self._is_sharded

    def watch_means(self) -> None:
        """Find out at the next backward pass whether the script has used the present gradients."""
        if self._is_sharded:
            return
        gradients = [p.grad for p in self._trainable]
        self._means = [(g, 0 if g is None else get_version(g)) for g in gradients]
        # Unlike a tensor's hook, that of its accumulator is not called by torch.autograd.grad.
        nodes = [get_gradient_edge(p).node for p in self._trainable if p.requires_grad]
        self._watches = [(node, node.register_prehook(self._begin_further_pass)) for node in nodes]

    def _begin_further_pass(self, _: object) -> None:
        self._is_repeated = all(
            p.grad is mean and (mean is None or get_version(mean) == version)
            for p, (mean, version) in zip(self._trainable, self._means, strict=True)
        )
        self._stop_watching()

    def _stop_watching(self) -> None:
        for _, handle in self._watches:
            handle.remove()
        self._watches, self._means = [], []

    def end_step(self) -> None:
        """Note that an optimiser steps on the mean, so that the next averaging is a new one."""
        self._stop_watching()
        self._is_repeated = False
