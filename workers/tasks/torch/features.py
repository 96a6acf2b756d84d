"""Fixed-length vectors that describe the samples of a torch data set, for clustering."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.workers.tasks.torch.samples import generators, leaves

if TYPE_CHECKING:
    import torch


MAX_FEATURES = 1024  # longer inputs are averaged down to this many numbers
PREFIX_TOKENS = 32
TOKEN_BINS = 256  # token ids are counted modulo this
CHUNK = 256  # samples loaded at a time


def find_main_input(inputs: object) -> torch.Tensor | None:
    """Return the tensor that describes a batch: its ``input_ids``, or else its first tensor."""
    if isinstance(inputs, Mapping):
        inputs = inputs.get("input_ids", [v for k, v in inputs.items() if "label" not in k])
    return next((part for part in leaves(inputs) if part.ndim and not part.is_sparse), None)


def compute_features(inputs: object) -> NDArray:
    """Return ``[B, f]``: a batch's flattened inputs, or the normalised counts of its first tokens.

    Raises:
        ConfigError: The inputs hold no tensor.
    """
    import torch

    main = find_main_input(inputs)
    if main is None:
        raise ConfigError(
            'partition "clusters" and routing need inputs that are dense tensors. Use '
            'partition="column" with your own labels instead.'
        )
    flat = main.detach().cpu().reshape(len(main), -1)
    if main.is_floating_point() or (main.dtype == torch.uint8 and main.ndim > 2):  # or an image
        flat = flat.float()
        if flat.shape[1] > MAX_FEATURES:
            flat = torch.nn.functional.adaptive_avg_pool1d(flat[:, None], MAX_FEATURES)[:, 0]
        return flat.numpy()
    tokens = flat[:, :PREFIX_TOKENS].long() % TOKEN_BINS
    counts = torch.zeros(len(flat), TOKEN_BINS).scatter_add_(1, tokens, torch.ones(tokens.shape))
    return torch.nn.functional.normalize(counts, dim=1).numpy()


def read_features(
    load_batch: Callable[[NDArray], tuple[object, object]], rows: NDArray, device: torch.device
) -> NDArray:
    """Return the features ``[len(rows), f]`` of a data set's ``rows``.

    Raises:
        ConfigError: The inputs hold no tensor, or differ in size.
    """
    chunks = []
    with generators(device) as seed:
        for first in range(0, len(rows), CHUNK):
            seed(int(rows[first]))
            chunks.append(compute_features(load_batch(rows[first : first + CHUNK])[0]))
    if len({chunk.shape[1] for chunk in chunks}) > 1:
        raise ConfigError(
            'partition "clusters" and routing need floating-point inputs of one size. Pad them to '
            'a fixed size, or use partition="column" with your own labels.'
        )
    return np.concatenate(chunks)
