"""Finds machines that read the same batches, as they do if the data are split by torch's rank.

Under ``offbeat launch``, ``dist.get_rank()`` is 0 on every machine, also inside a data library. So
the machines compare their first two batches. Constant inputs, as in a benchmark, are exempt, since
no split would change them.
"""

import hashlib
from collections.abc import Mapping

import numpy as np
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.state.state_codec import encode_state
from offbeat.runtime.distributed.state.trees import iterate_leaves

SAME_BATCHES = (
    "loader: {} and {} have read the same first batches. Under offbeat launch, dist.get_rank() and "
    "RANK count only the processes of one machine. Seed or split the data by offbeat.get_rank(), "
    "or use offbeat.SharedBatchSampler."
)


def digest_batch(batch: object) -> bytes:
    """Return a digest of a batch's tensors, arrays and texts; empty if it cannot have one."""
    tree = dict(batch) if isinstance(batch, Mapping) else batch  # such as a BatchEncoding
    leaves = [
        leaf for _, leaf in iterate_leaves(tree) if isinstance(leaf, Tensor | np.ndarray | str)
    ]
    if not leaves:  # as from ``range(steps)``, if the loop draws its data itself
        return b""
    try:
        return hashlib.blake2b(encode_state(leaves).data, digest_size=8).digest()
    except ConfigError:  # such as an array of objects
        return b""
