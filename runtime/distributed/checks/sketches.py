"""Small summaries of the parameters, which show their changes without a copy of the model."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from offbeat.runtime.distributed.model.parameters import flatten_memory, select_entries

SAMPLED_ENTRIES = 512  # of each parameter
BLOCK_ENTRIES = 1024  # that share a checksum
MIN_BLOCKS = 4  # a smaller tensor is copied, which needs no kernel of its own


class Sketch(NamedTuple):
    """The parameters at one time.

    Attributes:
        samples: Evenly spread entries of each, as rows padded with zeros.
        checksums: A randomly weighted sum of each block, about as large as one of its entries, and
            the entries that fill no block. A tensor that is sampled whole has none.
    """

    samples: Tensor
    checksums: Tensor


class Sketcher:
    """Reads the ``tensors``, through views that last until their memory changes.

    It reads every entry if it ``has_checksums``, and otherwise only the samples.
    """

    def __init__(self, tensors: Sequence[Tensor], has_checksums: bool = True) -> None:
        self._has_checksums = has_checksums
        self._tensors = tensors
        self._places: list[tuple[int, int]] = []

    @torch.no_grad()
    def sketch(self) -> Sketch:
        """Return their current values' sketch, on their device."""
        local = [one.to_local() if hasattr(one, "to_local") else one for one in self._tensors]
        places = [(one.data_ptr(), one.numel()) for one in local]
        if places != self._places:
            with torch.inference_mode(False):
                self._make_views([flatten_memory(one.data) for one in local])
        for blocks, weights, sums in self._products:
            torch.mv(blocks, weights, out=sums)
        samples = torch.cat(self._samples).float().index_select(0, self._padded)
        return Sketch(samples.view(len(local), -1), torch.cat(self._checksums).float())

    def _make_views(self, flats: list[Tensor]) -> None:
        # A tensor with gaps has been copied. Its place then differs, so it is copied each time.
        self._places = [(flat.data_ptr(), len(flat)) for flat in flats]
        device, zero = flats[0].device, flats[0].new_zeros(1)
        samples = [select_entries(flat, SAMPLED_ENTRIES) for flat in flats]
        self._samples = [zero, *samples]
        lengths = np.array([len(one) for one in samples])
        is_used = np.arange(lengths.max(initial=1)) < lengths[:, None]
        self._padded = torch.from_numpy(is_used.cumsum() * is_used.ravel()).to(device)

        random = np.random.default_rng(0)
        draws = random.uniform(0.5, 1.5, BLOCK_ENTRIES) * random.choice([-1, 1], BLOCK_ENTRIES)
        unit = torch.from_numpy(draws / np.linalg.norm(draws))
        weights = {dtype: unit.to(dtype).to(device) for dtype in {flat.dtype for flat in flats}}
        self._products = []
        parts = [(0, zero)]
        for index, flat in enumerate(flats):
            if len(flat) <= SAMPLED_ENTRIES or not self._has_checksums:
                continue
            if (count := len(flat) // BLOCK_ENTRIES) >= MIN_BLOCKS:
                blocks, flat = flat[: count * BLOCK_ENTRIES], flat[count * BLOCK_ENTRIES :]
                sums = flat.new_zeros(count)
                self._products.append((blocks.view(count, -1), weights[flat.dtype], sums))
                parts.append((index, sums))
            if len(flat):
                parts.append((index, flat))
        self._checksums = [part for _, part in parts]
        owners = np.repeat([index for index, _ in parts], [len(part) for _, part in parts])
        self._owners = torch.from_numpy(owners).to(device)

    def find_largest(self, checksums: Tensor) -> Tensor:
        """Return the largest magnitude among each tensor's ``checksums``."""
        zeros = checksums.new_zeros(len(self._tensors))
        return zeros.scatter_reduce_(0, self._owners, checksums.abs(), "amax")
