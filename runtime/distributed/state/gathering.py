"""Collects the ranks' states on rank 0, sending a tensor only once if several ranks have it.

The ranks' entries then share that tensor, so ``torch.save`` also writes it only once.
"""

import hashlib
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from offbeat.runtime.distributed.state.state_dicts import Entry
from offbeat.runtime.distributed.torch_internals import map_leaves

MIN_SHARED_BYTES = 4096
# Loading copies the tensors under these keys, so equal tensors may be shared within an entry too.
COPIED_ON_LOADING = ("node", "parameters")


@dataclass(frozen=True)
class TensorLabel:
    """Identifies a tensor by its contents, and takes its place while an entry is sent.

    ``number`` keeps equal tensors of one entry apart, if an optimiser would modify them in place.
    """

    digest: bytes
    shape: tuple[int, ...]
    dtype: torch.dtype
    number: int


def gather_entries(entry: Entry, group: dist.ProcessGroup) -> list[Entry]:
    """Return all ranks' entries on rank 0, and an empty list elsewhere. ``group`` must use gloo."""
    outline, tensors = _replace_by_labels(entry)
    if dist.get_rank():
        dist.send_object_list([(outline, list(tensors))], 0, group)
        for label in _receive_object(0, group):
            dist.send(_view_bytes(tensors[label]), 0, group)
        entries = []
    else:
        others = range(1, dist.get_world_size())
        entries = [entry, *(_receive_entry(rank, tensors, group) for rank in others)]
    dist.barrier(group)  # or the first ranks' next exchange would wait for the last ranks
    return entries


def _receive_entry(rank: int, known: dict[TensorLabel, Tensor], group: dist.ProcessGroup) -> Entry:
    outline, labels = _receive_object(rank, group)
    missing = [label for label in labels if label not in known]
    dist.send_object_list([missing], rank, group)
    for label in missing:
        known[label] = torch.empty(label.shape, dtype=label.dtype, device="cpu")
        dist.recv(_view_bytes(known[label]), rank, group)
    return map_leaves(TensorLabel, known.__getitem__, outline)


def _receive_object(rank: int, group: dist.ProcessGroup) -> Any:
    received = [None]
    dist.recv_object_list(received, rank, group)
    return received[0]


def _replace_by_labels(entry: Entry) -> tuple[Entry, dict[TensorLabel, Tensor]]:
    """Return ``entry`` with labels in place of its large tensors, and the tensors by label."""
    tensors: dict[TensorLabel, Tensor] = {}
    counts: Counter[Hashable] = Counter()

    def replace(is_copied: bool, tensor: Tensor) -> TensorLabel | Tensor:
        is_plain = type(tensor) is Tensor and tensor.layout == torch.strided
        if not (is_plain and tensor.is_contiguous() and tensor.nbytes >= MIN_SHARED_BYTES):
            return tensor.detach().to("cpu", copy=True)
        digest = hashlib.sha256(_view_bytes(tensor).numpy().data).digest()
        number = 0
        if not is_copied:
            counts[digest] += 1
            number = counts[digest]
        label = TensorLabel(digest, tuple(tensor.shape), tensor.dtype, number)
        tensors.setdefault(label, tensor)
        return label

    outline = {
        name: map_leaves(Tensor, partial(replace, name in COPIED_ON_LOADING), value)
        for name, value in entry.items()
    }
    return cast(Entry, outline), tensors


def _view_bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().cpu().view(-1).view(torch.uint8)
