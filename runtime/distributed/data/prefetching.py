"""Keeps a DataLoader's workers a whole list of micro-batches ahead.

A script gets that list at once. Workers that were only ``prefetch_factor`` batches ahead would rest
while it computes, and it would then wait for them to load the remainder of the next list.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from offbeat.runtime.distributed.torch_internals import raise_prefetch_factor


@contextmanager
def prefetching(loader: Any, batches: Iterator[Any] | None, depth: int) -> Iterator[None]:
    """Keep a loader's iterator, and any that it starts in the block, ``depth`` batches ahead."""
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate wraps it
    given = loader.prefetch_factor if isinstance(loader, DataLoader) else None
    if not (given and 0 < given * loader.num_workers < depth):
        yield
        return
    loader.prefetch_factor = math.ceil(depth / loader.num_workers)
    try:
        raise_prefetch_factor(batches, loader.prefetch_factor)
        yield
    finally:
        loader.prefetch_factor = given
