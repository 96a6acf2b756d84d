"""Joins the outputs or targets of several batches into those of one large batch.

Both may be any nest of dicts, tuples and lists, called a tree here. Its leaves are tensors, arrays,
and lists with one item per sample, such as strings.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.workers.tasks.torch.samples import leaves

MAX_PADDED_BYTES = 2**29  # of one joined tensor


class UnequalShapes(Exception):
    """The batches' outputs cannot be joined into those of one batch."""


class Padding(NamedTuple):
    """How tensors of different lengths are brought to one.

    Args:
        values: The value for each tensor of the tree, in order.
        left: Whether it goes before a sequence, and not after it.
    """

    values: Sequence[float]
    left: bool = False


def strip_tree(tree: Any, keep: bool) -> Any:
    """Return the scalar tensors of ``tree``, and if ``keep`` all its data; None for the rest."""

    def strip(column: Sequence[Any]) -> Any:
        (leaf,) = column
        if keep:
            return leaf if isinstance(leaf, Tensor | np.ndarray | str | int | float) else None
        return leaf if isinstance(leaf, Tensor) and leaf.ndim == 0 else None

    return _combine([tree], None, strip)


def join_trees(
    trees: Sequence[Any],
    samples: Sequence[int],
    weights: Sequence[float],
    padding: Padding | None = None,
    strict: bool = False,
) -> Any:
    """Return the tree of one batch that has the samples of all. What cannot be joined is None.

    Args:
        trees: The tree of each batch.
        samples: The number of samples of each.
        weights: The weight of each in the mean of a scalar, such as a loss.
        padding: How to join tensors that differ in more than their first dimension.
        strict: Raise UnequalShapes if a tensor cannot be joined.
    """
    shares = torch.tensor(weights, dtype=torch.float64)
    fills = {}
    if padding is not None:
        fills = dict(zip(map(id, leaves(trees[0])), padding.values, strict=False))

    def join(column: Sequence[Any]) -> Any:
        first = column[0]
        if any(type(leaf) is not type(first) for leaf in column):
            return None
        if isinstance(first, list | tuple):
            return type(first)(item for items in column for item in items)
        if not isinstance(first, Tensor | np.ndarray):
            return None
        if first.ndim and len({leaf.shape[1:] for leaf in column}) == 1:
            return torch.cat(list(column)) if isinstance(first, Tensor) else np.concatenate(column)
        if isinstance(first, Tensor) and first.ndim == 0 and first.is_floating_point():
            counted = shares > 0
            values = torch.stack(list(column)).cpu()[counted]
            return ((values * shares[counted]).sum() / shares.sum()).to(first)
        if padding is not None and id(first) in fills:
            return _pad_and_join(column, fills[id(first)], padding.left)
        if strict:
            raise UnequalShapes
        return None

    return _combine(trees, samples, join)


def _pad_and_join(tensors: Sequence[Tensor], value: float, left: bool) -> Tensor | None:
    first = tensors[0]
    if not first.ndim or any(tensor.ndim != first.ndim for tensor in tensors):
        return None
    lengths = [len(tensor) for tensor in tensors]
    shape = [max(sizes) for sizes in zip(*(tensor.shape[1:] for tensor in tensors), strict=True)]
    if sum(lengths) * math.prod(shape) * first.itemsize > MAX_PADDED_BYTES:
        return None
    joined = first.new_full([sum(lengths), *shape], value)
    for rows, tensor in zip(joined.split(lengths), tensors, strict=True):
        rows[_find_corner(rows, tensor, left)] = tensor
    return joined


def _find_corner(large: Tensor, small: Tensor, left: bool) -> tuple[slice, ...]:
    """Return where ``small`` lies in the first rows of ``large`` after padding."""
    sizes = zip(large.shape[1:], small.shape[1:], strict=True)
    rest = [slice(whole - part, whole) if left else slice(part) for whole, part in sizes]
    return slice(len(small)), *rest


def infer_padding(short: Any, long: Any, together: Any, ignore_index: int) -> Padding:
    """Return how a collate function pads, from the targets of two batches and of both as one.

    Where that does not show it, integers are padded with ``ignore_index``, and the rest with 0.
    """
    values = []
    left = False
    for one, other, both in zip(leaves(short), leaves(long), leaves(together), strict=False):
        one, other, both = one.cpu(), other.cpu(), both.cpu()
        if both.numel() <= one.numel() + other.numel():
            is_label = both.dtype.is_signed and not both.is_floating_point()
            values.append(float(ignore_index if is_label else 0))
            continue
        added = _count_values(both) - _count_values(one) - _count_values(other)
        values.append(float(added.most_common(1)[0][0]))
        if one.ndim == both.ndim:
            is_at = [
                torch.equal(both[_find_corner(both, one, side)], one) for side in (False, True)
            ]
            left |= is_at == [False, True]
    return Padding(values, left)


def _count_values(tensor: Tensor) -> Counter[str]:
    """Count by the values' text, since NaN may be the padding and is not equal to itself."""
    values, counts = np.unique(tensor.double().numpy(), return_counts=True)
    return Counter(dict(zip(map(str, values.tolist()), counts.tolist(), strict=True)))


def has_gaps(tree: object) -> bool:
    """Return whether a joined tree has None in place of something that could not be joined."""
    if isinstance(tree, Mapping):
        return any(map(has_gaps, tree.values()))
    return any(map(has_gaps, tree)) if isinstance(tree, list | tuple) else tree is None


def has_rows(tree: Any, samples: int) -> bool:
    """Return whether every tensor of ``tree`` is a scalar, or has one row per sample."""
    return all(leaf.ndim == 0 or len(leaf) == samples for leaf in leaves(tree))


def select_rows(tree: Any, samples: int, rows: NDArray) -> Any:
    """Return the tree of a batch of some ``rows`` of this one, for which ``has_rows`` holds."""

    def select(column: Sequence[Any]) -> Any:
        (leaf,) = column
        if isinstance(leaf, list | tuple):
            return type(leaf)(leaf[row] for row in rows.tolist())
        if isinstance(leaf, Tensor | np.ndarray) and leaf.ndim and len(leaf) == samples:
            return leaf[rows.tolist()]
        return leaf

    return _combine([tree], [samples], select)


def _combine(
    trees: Sequence[Any], samples: Sequence[int] | None, combine: Callable[[Sequence[Any]], Any]
) -> Any:
    """Return a tree like the given ones, whose leaves are ``combine`` of their leaves.

    Without the numbers of ``samples``, no list is taken for a leaf.
    """
    first = trees[0]
    if isinstance(first, Mapping):
        parts = {
            key: _combine([tree.get(key) for tree in trees], samples, combine) for key in first
        }
        if not hasattr(first, "__dataclass_fields__"):
            return parts
        # A Hugging Face ModelOutput, whose entries are attributes too.
        return type(first)(**{key: part for key, part in parts.items() if part is not None})
    if not all(isinstance(tree, tuple | list) for tree in trees):
        return combine(trees)
    if samples is not None and _list_samples(trees, samples):
        return combine(trees)
    if len({len(tree) for tree in trees}) > 1:
        return None
    items = [_combine(column, samples, combine) for column in zip(*trees, strict=True)]
    return type(first)(*items) if hasattr(first, "_fields") else type(first)(items)


def _list_samples(sequences: Sequence[Sequence[Any]], samples: Sequence[int]) -> bool:
    """Return whether these have one item per sample, and not one batch per field."""
    if [len(items) for items in sequences] != list(samples) or hasattr(sequences[0], "_fields"):
        return False
    if len(set(samples)) > 1:
        return True
    if isinstance(sequences[0], tuple):  # as default_collate returns strings
        return all(isinstance(item, str) for item in sequences[0])
    return not any(
        all(getattr(item, "shape", ())[:1] == (samples[0],) for item in column)
        for column in zip(*sequences, strict=True)
    )
