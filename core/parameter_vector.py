"""A module's trainable parameters as one flat vector, which is what all methods compute with."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from offbeat.core.array_types import Array
from offbeat.core.shapes import Shapes
from offbeat.core.tensors import (
    apply_to_each,
    choose_device_piece,
    copy_tensors,
    is_tensor,
    iter_downloads,
    to_device,
    upload_tensor,
)

if TYPE_CHECKING:
    import torch
    from torch import Tensor

MIN_TRANSFER = 2**17  # entries of small parameters that may cross to or from a GPU together


def get_local(tensor: Tensor) -> Tensor:
    """Return this rank's memory of a tensor that may be sharded. Writing to it is not tracked."""
    data = tensor.data
    return data.to_local() if hasattr(data, "to_local") else data


def get_dense(gradient: Tensor) -> Tensor:
    """Return this rank's entries of a gradient that may be sparse or sharded."""
    import torch

    return get_local(gradient) if gradient.layout == torch.strided else gradient.to_dense()


class ParameterVector(ABC):
    """Lays parameters out in one vector ``[d]``, and copies between the two.

    Each parameter's entries are in row-major order, whatever its memory format. The parameters
    keep their own storage and dtypes. A subclass specifies how to find them, since that depends on
    whether their owner may replace them.

    Args:
        tensors: A tensor of each parameter's shape, by name and in the order of the vector.
        device: Where the parameters are.
    """

    def __init__(self, tensors: Mapping[str, Tensor], device: torch.device) -> None:
        self.names = list(tensors)
        self.shapes = [tensor.shape for tensor in tensors.values()]
        self.sizes = [tensor.numel() for tensor in tensors.values()]
        self.device = device

    @abstractmethod
    def parameters(self) -> list[Tensor]:
        """Return the trainable parameters, in the order of the vector."""

    @property
    def dim(self) -> int:
        """The length of the vector."""
        return sum(self.sizes)

    @property
    def named_shapes(self) -> Shapes:
        """The layout, as it is stored and sent to other processes."""
        return list(zip(self.names, map(tuple, self.shapes), strict=True))

    def allocate(self) -> Tensor:
        """Return an uninitialised vector."""
        return self.parameters()[0].new_empty(self.dim)

    def as_tensor(self, x: Array) -> Tensor:
        """Return a tensor unchanged, or an array as a tensor on the parameters' device."""
        return x if is_tensor(x) else to_device(x, self.device)

    def split(self, x: Array) -> list[Tensor]:
        """Return views of the vector ``x`` in the shapes of the parameters."""
        pieces = self.as_tensor(x).split_with_sizes(self.sizes)
        return [piece.view(shape) for piece, shape in zip(pieces, self.shapes, strict=True)]

    def pair_with(self, x: Array) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter with a view of its entries in ``x``."""
        return list(zip(self.parameters(), self.split(x), strict=True))

    def write(self, x: Array, skipped: Collection[int] = ()) -> None:
        """Copy ``x`` into the parameters, except those with the ``skipped`` indices."""
        parameters = self.parameters()
        for indices, values in self._iter_groups(self.as_tensor(x)):
            if values.device.type != self.device.type:
                if len(indices) == 1 and len(values) > MIN_TRANSFER:
                    if indices.start not in skipped:
                        self._upload_rows(get_local(parameters[indices.start]), values)
                    continue
                values = upload_tensor(values, self.device)
            pieces = self._split_group(values, indices)
            copy_tensors((get_local(parameters[i]), pieces[i]) for i in indices if i not in skipped)
            del values, pieces

    def _upload_rows(self, weights: Tensor, values: Tensor) -> None:
        """Copy into one large parameter, without a temporary of its size on the device."""
        limit = choose_device_piece(self.dim, MIN_TRANSFER)
        rows = max(1, limit * len(weights) // len(values))
        sources = values.view(weights.shape).split(rows)
        for target, source in zip(weights.split(rows), sources, strict=True):
            target.copy_(upload_tensor(source, self.device))

    def _iter_groups(self, vector: Tensor) -> Iterator[tuple[range, Tensor]]:
        """Yield the indices of the parameters that are copied together, and their entries.

        That is all of them, unless the ``vector`` is on the host and they are not. Then each
        transfer makes the host wait, and a group needs a temporary on the device.
        """
        if vector.device.type == self.device.type or self.device.type == "cpu":
            yield range(len(self.sizes)), vector
            return
        limit = choose_device_piece(len(vector), MIN_TRANSFER)
        first = start = stop = 0
        for index, size in enumerate(self.sizes):
            if index > first and stop + size - start > limit:
                yield range(first, index), vector[start:stop]
                first, start = index, stop
            stop += size
        yield range(first, len(self.sizes)), vector[start:]

    def _split_group(self, values: Tensor, indices: range) -> dict[int, Tensor]:
        pieces = values.split_with_sizes(self.sizes[indices.start : indices.stop])
        return {i: piece.view(self.shapes[i]) for i, piece in zip(indices, pieces, strict=True)}

    def subtract_from(self, start: Array, out: Tensor | None = None) -> Tensor:
        """Return ``start``, rounded as ``write`` does, minus the parameters.

        ``out`` may be ``start`` itself.
        """
        import torch

        out = self.allocate() if out is None else out
        starts = self.split(start)
        parameters = self.parameters()
        for indices, values, current in self._iter_copies(list(map(get_local, parameters)), out):
            pieces = self._split_group(values, indices)
            for index, weights in zip(indices, current, strict=True):
                before = starts[index]
                if parameters[index].dtype != out.dtype:
                    before = before.to(parameters[index].dtype).to(out.dtype)
                torch.sub(before, weights.to(out.device), out=pieces[index])
        return out

    def _iter_copies(
        self, tensors: Sequence[Tensor], vector: Tensor
    ) -> Iterator[tuple[range, Tensor, Sequence[Tensor]]]:
        """Like ``_iter_groups``, with the ``tensors`` too: on the host, if ``vector`` is."""
        import torch

        groups = list(self._iter_groups(vector))
        if self.device.type == "cpu" or not vector.is_cpu:
            yield from ((at, values, tensors[at.start : at.stop]) for at, values in groups)
            return

        def join(indices: range, length: int) -> Tensor:
            if len(indices) == 1:
                return tensors[indices.start]
            joined = torch.empty(length, dtype=vector.dtype, device=self.device)
            pieces = self._split_group(joined, indices)
            copy_tensors((pieces[index], tensors[index]) for index in indices)
            return joined

        copies = iter_downloads(join(indices, len(values)) for indices, values in groups)
        for (indices, values), copy in zip(groups, copies, strict=True):
            yield indices, values, list(self._split_group(copy.reshape(-1), indices).values())

    def read_parameters(self, out: Tensor | None = None) -> Tensor:
        """Return a copy of the parameters. ``out`` may be on another device."""
        return self._concatenate([get_local(p) for p in self.parameters()], out)

    def read_gradient(self, out: Tensor | None = None) -> Tensor:
        """Return a copy of the gradient, which is zero for parameters without one.

        ``out`` may be the memory of the parameters, if they are no longer needed.
        """
        address = None if out is None else out.untyped_storage().data_ptr()
        gradients = []
        for parameter in self.parameters():
            gradient = parameter.grad
            if gradient is not None:
                gradient = get_dense(gradient)
                if out is not None and gradient.untyped_storage().data_ptr() == address:
                    gradient = gradient.clone()  # a custom backward function returned a parameter
            gradients.append(gradient)
        return self._concatenate(gradients, out)

    def correct_gradients(
        self, correction: Tensor, total: Tensor, indices: Collection[int] | None = None
    ) -> None:
        """Add the gradient to the vector ``total``, and then ``correction`` to the gradient.

        That applies to the parameters with these ``indices``, or to all. One without a gradient
        keeps none, and a sparse gradient becomes dense.
        """
        pieces = zip(self.pair_with(correction), self.split(total), strict=True)
        totals, gradients, terms = [], [], []
        for index, ((parameter, term), so_far) in enumerate(pieces):
            if parameter.grad is None or (indices is not None and index not in indices):
                continue
            if parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_dense()
            totals.append(so_far)
            gradients.append(get_local(parameter.grad.detach()))
            terms.append(term)
        apply_to_each("add_", totals, gradients)
        apply_to_each("add_", gradients, terms)

    def _concatenate(self, tensors: Sequence[Tensor | None], out: Tensor | None) -> Tensor:
        """Copy one tensor per parameter into a vector, without temporaries. None means zeros."""
        import torch

        out = self.allocate() if out is None else out
        device = out.device
        rows = [
            tensor.view(-1)
            for tensor, shape in zip(tensors, self.shapes, strict=True)
            if tensor is not None and tensor.is_contiguous()
            if tensor.shape == shape and tensor.device == device
        ]
        if len(rows) == len(tensors):  # the usual case needs only one kernel
            return torch.cat(rows, out=out)
        pairs = list(zip(self.split(out), tensors, strict=True))
        for piece, tensor in pairs:
            if tensor is None:
                piece.zero_()
        copy_tensors((piece, tensor) for piece, tensor in pairs if tensor is not None)
        return out
