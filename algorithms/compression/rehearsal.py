"""Compiles and checks a device's fused stages before the first step, on made-up values."""

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.entry_scales import COUNTER_BYTES, EAGER_ROUNDS, UPDATE_PERIOD
from offbeat.algorithms.compression.partition import Partition, PartReducer
from offbeat.core.fused import may_fuse, preparing
from offbeat.core.tensors import to_device

if TYPE_CHECKING:
    import torch

BLOCKS = 240
# The first round, one that follows an update of the scales, and a later update.
ROUNDS = 0, EAGER_ROUNDS + 1, EAGER_ROUNDS + UPDATE_PERIOD


def draw_values(rng: np.random.Generator, blocks: int, block: int, dtype: np.dtype) -> NDArray:
    """Return a vector whose blocks are ordinary, zero, partly zero, tiny, huge or uneven."""
    values = rng.standard_normal((blocks, block))
    values[1::8] = 0
    values[2::8, ::3] = 0
    values[3::8] *= 1e-39
    values[4::8] *= 1e25
    values[5::8] *= np.logspace(-6, 0, block)
    values[6::8, 0] *= 1e5
    return values.reshape(-1).astype(dtype)


def rehearse_all_reduce(
    partition: Partition,
    device: "torch.device",
    entries: int,
    senders: int,
    has_owners: bool,
    fed_back: bool = False,
) -> None:
    """Prepare the stages that ``PartReducer`` runs on a ``device``, if it is going to fuse them.

    Args:
        partition: Any bucket's, whose format counts.
        device: Where the values are.
        entries: The size of the whole model.
        senders: How many nodes' parts the device averages; 0 if the host does.
        has_owners: As for ``PartReducer``.
        fed_back: Whether two bits feed their errors back.
    """
    import torch

    if partition.format.block > 1 and may_fuse(torch.empty(0, device=device), entries):
        nodes = max(senders, 1)
        small = partition.resize(
            [BLOCKS * nodes * partition.format.block], nodes, fed_back=fed_back
        )
        with preparing():
            _run_rounds(PartReducer(small, 0, has_owners), device, senders)


def _run_rounds(reducer: PartReducer, device: "torch.device", senders: int) -> None:
    partition, rng = reducer.partition, np.random.default_rng(0)
    form = partition.format
    for number in ROUNDS:
        if scales := reducer.dump_scales():
            reducer.load_scales(number.to_bytes(COUNTER_BYTES, "little") + scales[COUNTER_BYTES:])
        values = draw_values(rng, partition.block_count, form.block, form.dtype)
        if number == ROUNDS[-1]:
            values[7 * form.block] = np.inf
        data = reducer.encode(to_device(values, device), 0.3)
        if senders:  # its own parts stand for those of the other nodes
            data = reducer.average_part(data).tile(senders)  # type: ignore[union-attr]
        reducer.decode(data)
