"""A module's trainable parameters as one flat vector, which is what all methods compute with."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from offbeat.core.array_types import Array
from offbeat.core.shapes import Shapes
from offbeat.core.tensors import is_tensor, to_device

if TYPE_CHECKING:
    import torch
    from torch import Tensor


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
        for index, (parameter, piece) in enumerate(self.pair_with(x)):
            if index not in skipped:
                get_local(parameter).copy_(piece)

    def subtract_from(self, start: Array, out: Tensor | None = None) -> Tensor:
        """Return ``start``, rounded as ``write`` does, minus the parameters.

        ``out`` may be ``start`` itself.
        """
        import torch

        out = self.allocate() if out is None else out
        for (parameter, before), piece in zip(self.pair_with(start), self.split(out), strict=True):
            if parameter.dtype != out.dtype:
                before = before.to(parameter.dtype).to(out.dtype)
            torch.sub(before, get_local(parameter).to(out.device), out=piece)
        return out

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
        for index, ((parameter, term), so_far) in enumerate(pieces):
            if parameter.grad is None or (indices is not None and index not in indices):
                continue
            if parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_dense()
            gradient = get_local(parameter.grad.detach())
            so_far.add_(gradient)
            gradient.add_(term)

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
        for tensor, piece in zip(tensors, self.split(out), strict=True):
            if tensor is None:
                piece.zero_()
            else:
                piece.copy_(tensor)
        return out
