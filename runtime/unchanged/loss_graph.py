"""Reads from a loss's autograd graph how much each of its terms counts.

The walk begins at the loss. It passes every operation on a single number and every linear one, such
as a sum, a mean or a product with a mask, and ends at the first other operation on each path: a
*leaf*. A *path* is the names of the operations on the way. Additions are left out, so terms of one
form share their path.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import get_gradient_edge

from offbeat.runtime.distributed.torch_internals import count_node_inputs, get_node_input

Path = tuple[str, ...]
Edge = tuple[Any, int]  # a node and the index of one of its inputs; or None and that of a root
Chain = tuple[Edge, ...]  # from a root on
# The way to a node, that node, the slot at which the gradient enters it, and that gradient.
Visit = tuple[Path, Chain, Any, int, Tensor | None]

LINEAR = {
    *("Add", "Alias", "Cat", "Clone", "Div", "Expand", "Gather", "Index", "IndexSelect"),
    *("MaskedFill", "MaskedSelect", "Mean", "Mul", "Nansum", "Neg", "Permute", "Repeat"),
    *("ReshapeAlias", "Rsub", "Select", "Slice", "Squeeze", "Stack", "Sub", "Sum", "T", "ToCopy"),
    *("Transpose", "Unbind", "Unsqueeze", "UnsafeView", "View", "Where"),
}
PRODUCTS = "Mul", "Div"  # which are linear only if one factor is a constant
# The names of a built-in loss such as cross_entropy, by its reduction.
REDUCED_LOSSES = {1: "Mean", 2: "Sum"}
UNSCALED_LOSS = "offbeat: unscaled loss"  # its key in the metadata of GradScaler's product
DDP_SINK = "_DDPSink"  # passes its gradients on
COMPILED = "CompiledFunction"
MAX_EDGES = 5000


class Point(NamedTuple):
    """The gradient that has arrived at the end of a path, for all terms that share that path.

    Attributes:
        entries: The number of its entries.
        peaks: The largest absolute value of each term's.
        mass: The sum of all absolute values.
    """

    entries: int = 0
    peaks: tuple[float, ...] = ()
    mass: float = 0.0


class Leaf(NamedTuple):
    """A ``node`` at which the walk has ended, and the way to it.

    Attributes:
        is_hidden: Whether the ``node`` is a Python function or compiled code that returns a number.
    """

    path: Path
    chain: Chain
    node: Any
    is_hidden: bool


class LossGraph:
    """The graph of the ``roots`` of a backward pass. It is left as it is.

    Given their ``gradients``, it also computes the ``points``, which makes the host wait for a GPU.

    Attributes:
        leaves: Where the walk has ended. Nothing if the graph is too large.
        points: The gradient at the end of each path.
        precision: The relative error of those numbers.
        has_learned_factor: Whether a term is multiplied by a number that has a gradient.
    """

    def __init__(self, roots: Sequence[Tensor], gradients: Sequence[Tensor] | None = None) -> None:
        self.leaves: list[Leaf] = []
        self.points: dict[Path, Point] = {}
        self.precision = 1e-5
        self.has_learned_factor = False
        pending: list[Visit] = []
        for index, (root, gradient) in enumerate(zip_longest(roots, gradients or ())):
            if root.requires_grad:
                node, slot, *_ = get_gradient_edge(root)
                pending.append(((), ((None, index),), node, slot, gradient))
        with torch.no_grad():
            for _ in range(MAX_EDGES):
                if not pending:
                    return
                pending += self._visit(*pending.pop())
        self.leaves = []

    def _visit(
        self, path: Path, chain: Chain, node: Any, slot: int, gradient: Tensor | None
    ) -> Iterator[Visit]:
        """Record an edge, and yield those that follow it."""
        name, (shape, dtype) = _read_name(node), get_node_input(node, slot)
        inputs = [(number, *edge) for number, edge in enumerate(node.next_functions) if edge[0]]
        if gradient is not None:
            gradient = gradient.sum_to_size(shape).to(dtype)
        if name == DDP_SINK or UNSCALED_LOSS in node.metadata:
            index = slot if name == DDP_SINK else 0
            following, its_slot = node.next_functions[index]
            yield path, (*chain, (node, index)), following, its_slot, gradient
            return
        reduction = REDUCED_LOSSES.get(getattr(node, "_saved_reduction", 0))
        if name != "Add":
            path = (*path, reduction or name)
            self._add_point(path, gradient)
        is_product = name in PRODUCTS and len(inputs) > 1
        is_python = isinstance(node, BackwardCFunction)
        if reduction:
            self._end_at_loss(path, chain, node, inputs, gradient)
        elif is_python or not inputs or (shape and (name not in LINEAR or is_product)):
            self.leaves.append(Leaf(path, chain, node, is_python and not shape))
        else:
            self.has_learned_factor |= is_product
            results = _call_node(node, slot, gradient)
            if results and name == "Mul" and not shape and results[inputs[0][0]] == 0:
                results = (gradient, gradient)  # the term's factor may be 0 only for now
            for number, following, its_slot in inputs:
                result = results[number] if results else None
                yield path, (*chain, (node, number)), following, its_slot, result

    def _add_point(self, path: Path, gradient: Tensor | None) -> None:
        if gradient is not None:
            self.precision = max(self.precision, 4 * torch.finfo(gradient.dtype).eps)
            sizes = gradient.abs()
            peak = float(sizes.max()) if sizes.numel() else 0.0
            self._add_numbers(path, sizes.numel(), peak, float(sizes.sum(dtype=torch.float32)))

    def _add_numbers(self, path: Path, entries: int, peak: float, mass: float) -> None:
        old = self.points.get(path, Point())
        self.points[path] = Point(old.entries + entries, (*old.peaks, peak), old.mass + mass)

    def _end_at_loss(
        self, path: Path, chain: Chain, node: Any, inputs: list[Any], gradient: Tensor | None
    ) -> None:
        """Record a built-in loss as a reduction, which is followed by a loss of each entry."""
        is_mean, path = path[-1] == "Mean", (*path, _read_name(node))
        self.leaves += [Leaf(path, chain, one, False) for _, one, _ in inputs]
        if gradient is not None:
            entries = math.prod(get_node_input(*inputs[0][1:])[0])
            count = float(getattr(node, "_saved_total_weight", entries))  # without ignored targets
            peak = abs(float(gradient)) / (count if is_mean and count else 1)
            self._add_numbers(path, entries, peak, peak * count)

    def count_entries_below(self) -> dict[Path, int]:
        """Return for each leaf's path the entries of all tensors that it is computed from."""
        totals: dict[Path, int] = {}
        for path in {leaf.path for leaf in self.leaves}:
            seen, totals[path] = set(), 0
            pending = [leaf.node for leaf in self.leaves if leaf.path == path]
            while pending:
                for edge in pending.pop().next_functions:
                    if edge[0] is not None and edge not in seen:
                        seen.add(edge)
                        totals[path] += math.prod(get_node_input(*edge)[0])
                        pending.append(edge[0])
        return totals


def _read_name(node: Any) -> str:
    """Return "Sum" for SumBackward0, and the class of a Python function."""
    return str(node.name()).rpartition("::")[2].partition("Backward")[0]


def _call_node(node: Any, slot: int, gradient: Tensor | None) -> tuple[Any, ...] | None:
    """Return the gradients of an operation's inputs, given that of one output."""
    if gradient is None:
        return None
    given: list[Tensor | None] = [None] * count_node_inputs(node)
    given[slot] = gradient
    results = node(*given)
    return results if isinstance(results, tuple) else (results,)
