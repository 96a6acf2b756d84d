"""Keeps a compressor's error out of the weights for which no rank has had a gradient.

A rotation spreads a block's error over all its entries, and Adam would turn that into whole steps
of a masked row or a padding token. So the optimiser gets zeros for an entry until a rank has had a
gradient for it. The replicas exchange those entries from time to time, and use what the others
have sent the time before. So none waits, and the result does not depend on their speeds.
"""

import zlib
from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from offbeat.algorithms.compression.contract import Compressor
from offbeat.core.errors import ComputeError
from offbeat.core.parameter_vector import get_dense
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.unchanged.ranks.channel import Bytes, Channel

MAX_INTERVAL = 16  # steps between two exchanges; the first ones are 1, 2, 4, ... steps apart
PROBED_ENTRIES = 256


def spreads_errors(compressor: Compressor) -> bool:
    """Return whether the compressor turns zeros among other numbers into something else."""
    rng = np.random.default_rng(0)
    probe = rng.standard_normal((1, PROBED_ENTRIES), np.float32)
    probe[is_zero := rng.random(probe.shape) < 0.5] = 0
    return bool(deepcopy(compressor).compress(probe, rng).dense()[is_zero].any())


class StillMasks(NamedTuple):
    """Goes with the packed masks of the parameters with these ``indices``, after a ``step``."""

    step: int
    indices: list[int]


class StillEntries:
    """Tracks the entries of the ``parameters`` without a gradient. All replicas take each step."""

    def __init__(
        self, channel: Channel, ranks: Ranks, parameters: Sequence[Tensor], timeout_s: float
    ) -> None:
        self._channel = channel
        self._ranks = ranks
        self._parameters = parameters
        self._timeout_s = timeout_s
        self._masks = {i: torch.ones_like(p, dtype=torch.bool) for i, p in enumerate(parameters)}
        self._arrived: defaultdict[int, dict[int, tuple[list[int], Bytes]]] = defaultdict(dict)
        self._sent_step, self._due_step = 0, 1
        self._has_sent_last = False
        channel.listen(StillMasks, self._read_masks)

    def _read_masks(self, sender: int, masks: StillMasks, data: Bytes) -> None:
        if self._masks:
            self._arrived[masks.step][sender] = masks.indices, data

    def note_gradients(self) -> None:
        """Release the entries for which this rank has a gradient."""
        for index, mask in self._masks.items():
            if (gradient := self._parameters[index].grad) is not None:
                mask &= get_dense(gradient).logical_not()

    def clear_gradients(self) -> None:
        """Zero the other entries of the gradients, which the method has just estimated."""
        for index, mask in self._masks.items():
            if (gradient := self._parameters[index].grad) is not None:
                gradient.masked_fill_(mask, 0)

    def end_step(self, steps: int) -> None:
        """Exchange the masks after so many ``steps``, if that is due."""
        if steps < self._due_step or self._has_sent_last:
            return
        if self._sent_step and self._masks:
            arrived = self._take_arrived()
            if self._ranks.is_in_island:  # only a machine's first process has links
                arrived = self._ranks.gather_with_islands(arrived)[0]
            for indices, data in arrived:
                self._intersect(indices, data)
        packed = {i: np.packbits(mask.cpu().numpy()) for i, mask in self._masks.items()}
        packed = {index: bits for index, bits in packed.items() if bits.any()}
        self._masks = {index: self._masks[index] for index in packed}
        data = np.frombuffer(bytearray(zlib.compress(b"".join(packed.values()), 1)), np.uint8)
        with self._channel.changed:
            for peer in self._channel.peers:
                self._channel.send(peer, StillMasks(steps, list(packed)), data)
        self._sent_step, self._due_step = steps, steps + min(steps, MAX_INTERVAL)
        self._has_sent_last = not packed  # it leaves no mask on any replica

    def _take_arrived(self) -> list[tuple[list[int], Bytes]]:
        channel, step = self._channel, self._sent_step
        with channel.changed:
            if channel.wait(
                lambda: self._arrived[step].keys() >= set(channel.peers), self._timeout_s
            ):
                return list(self._arrived.pop(step).values())
        raise ComputeError(f"another rank has not ended step {step} in {self._timeout_s:g} s.")

    def _intersect(self, indices: list[int], data: Bytes) -> None:
        bits, masks = np.frombuffer(zlib.decompress(data.tobytes()), np.uint8), {}
        for index in indices:
            p = self._parameters[index]
            own, bits = np.split(bits, [-(-p.numel() // 8)])
            if index in self._masks:
                theirs = torch.from_numpy(np.unpackbits(own, count=p.numel()).view(bool))
                masks[index] = self._masks[index] & theirs.view(p.shape).to(p.device)
        self._masks = masks
