"""The node of ``OuterRounds`` in a training loop, whose optimiser takes the local steps.

The parameters are read only when an update leaves, and written only when a mean is applied.

Only inside ``optimizer.epoch`` does the clock end a round. In a plain loop all ranks take the same
steps, and may make collective calls of their own between any two. So there they send at the same
steps too, and none can end its loop while another still waits for its update.
"""

import logging
import time
from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.tensors import is_finite, is_tensor, to_numpy
from offbeat.runtime.distributed.anchors import Anchors
from offbeat.runtime.distributed.loop_node import LoopNode, Rate
from offbeat.runtime.distributed.outer_node import DistributedOuterNode
from offbeat.runtime.distributed.state_dicts import Entry

log = logging.getLogger("offbeat")


class OuterLoopNode(LoopNode):
    """A ``LoopNode`` whose rounds overlap with its steps. It takes the same arguments.

    Attributes:
        follows_clock: Whether ranks may take unequal numbers of steps now.
    """

    node_class = DistributedOuterNode
    node: DistributedOuterNode
    anchors: Anchors
    follows_clock = False
    _has_warned = False
    _busy_s = 0.0  # the clock without the waits, at the end of the last step

    def _make_node(self) -> DistributedOuterNode:
        node = cast(DistributedOuterNode, super()._make_node())
        node.limit = 0  # it requests no jobs
        return node

    @property
    def points(self) -> tuple[Array, ...]:
        return (self.node.node.x,)

    def _check_not_failed(self) -> None:
        """Do nothing: this node never has a job."""

    def start(self) -> None:
        super().start()
        self.restart_clock()

    # -- Steps -----------------------------------------------------------------------------------

    def restart_clock(self) -> float:
        """Return the seconds since the last call, without those spent waiting for other ranks."""
        device = self._parameters.device
        if self.follows_clock and device.type == "cuda":
            torch.cuda.current_stream(device).synchronize()  # no transfer is on this stream
        before_s, self._busy_s = self._busy_s, time.monotonic() - self._transport.waited_s
        return self._busy_s - before_s

    def end_warmup_step(self) -> None:
        """Count a step on the mean gradient. After the last, the local steps start from here."""
        node = self.node
        node.pacer.count_warmup_step(node.n)
        node.round += 1
        if not node.pacer.is_warming_up:
            self._read_parameters()
            vars(node.node).update(anchor=node.node.x)
            self._watch_edits()
            self.restart_clock()

    def end_step(self, steps: int, lr: Rate, weight: float | None) -> None:
        method = self.node.method
        pacer = self.node.pacer
        seconds, is_missing = 0.0, 1.0
        if method.is_timed:
            own = self.restart_clock(), float(not self._has_mean(must_wait=False))
            seconds, is_missing = self._ranks.find_island_maxima(*own)
            self._warn_of_plain_loop()
        pacer.count_step(seconds)
        is_paced = self.follows_clock or method.step_counts is not None
        ends_round = not is_paced and (steps - method.warmup_steps) % self._local_steps == 0
        if pacer.is_sending and (ends_round or pacer.must_wait or not is_missing):
            self._update_parameters(sends=False, waits=True)
        if ends_round or (is_paced and not pacer.is_sending and pacer.should_send):
            self._update_parameters(sends=True, waits=False)
        self._note_parameters()

    def _warn_of_plain_loop(self) -> None:
        if not (self.follows_clock or self._has_warned) and dist.get_rank() == 0:
            self._has_warned = True
            log.warning(
                "async-diloco: in a plain loop every rank takes the same number of steps, so the "
                "fast ranks wait for the slow ones. Iterate over optimizer.epoch(loader) instead."
            )

    # -- Rounds ----------------------------------------------------------------------------------

    def _read_parameters(self) -> None:
        state = self.node.node
        self._parameters.reshard()
        model = self._parameters.read_since(state.x)
        state.x = model if is_tensor(state.x) else to_numpy(model)

    def _update_parameters(self, sends: bool, waits: bool) -> None:
        """Give the node the local steps, let it ``_communicate``, and load its model."""
        self._reset_anchors()
        self._read_parameters()
        before = self.points[0]
        self._communicate(sends, waits)
        if self.points[0] is not before:
            self._load_point()

    def _communicate(self, sends: bool, waits: bool) -> None:
        """Apply the mean that is under way. Then send if it ``sends``, and wait if it must."""
        node = self.node
        self._apply_mean()
        if not sends:
            return
        self._progress.count_exchange()
        self.anchors.average_unequal(node.node, self._transport)
        node.flags = np.array(self.anchors.take_flags(), node.network.dtype)
        try:
            node.send_update()
        except ConfigError:
            if is_finite(node.node.x):
                raise
            raise self._describe_divergence() from None
        if waits or node.pacer.must_wait:
            self._apply_mean()
        if not node.method.max_delay:  # all ranks are here, so this need not wait for the next
            self.anchors.average_unequal(node.node, self._transport)

    def _has_mean(self, must_wait: bool) -> bool:
        node = self.node
        has_arrived = node.has_mean(must_wait)
        self.anchors.note_flags(node.mean_flags)
        node.mean_flags = node.mean_flags[:0]
        return has_arrived

    def _apply_mean(self) -> None:
        if self._has_mean(must_wait=True):
            self.node.apply_mean()
            self.anchors.stop_frozen(self.node.node)

    def finish_round(
        self, lr: Rate, gradients: Sequence[Tensor] | None = None, weight: float | None = None
    ) -> None:
        self._update_parameters(sends=True, waits=True)

    def _run_round(self, lr: Rate, gradients: Sequence[Tensor] | None = None) -> None:
        self._communicate(sends=True, waits=True)

    def settle(self) -> None:
        """Wait for the mean, and apply it unless the user may have swapped in other weights."""
        self.catch_up()
        if not self._has_mean(must_wait=True) or not self.node.method.is_timed:
            return
        (has_changed,) = self._ranks.find_island_maxima(self.anchors.detector.has_changed())
        if not has_changed:
            self._update_parameters(sends=False, waits=True)
            self._note_parameters()

    def state(self) -> Entry:
        self._has_mean(must_wait=True)
        return super().state()

    def restore(self, state: Entry) -> None:
        super().restore(state)
        self.restart_clock()
