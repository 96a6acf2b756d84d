"""A training loop's parameters and gradients as one vector. They keep their own storage."""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.modules import unwrap_names
from offbeat.core.tensors import is_tensor, to_device, to_numpy
from offbeat.runtime.compute.flat import list_trainable
from offbeat.workers.tasks.contract import Task


def get_local(tensor: Tensor) -> Tensor:
    """Return this rank's memory of a tensor that may be sharded. Writing to it is not tracked."""
    data = tensor.data
    return data.to_local() if hasattr(data, "to_local") else data


def get_dense(gradient: Tensor) -> Tensor:
    """Return this rank's entries of a gradient that may be sparse or sharded."""
    return gradient.to_dense() if gradient.is_sparse else get_local(gradient)


class LoopParameters:
    """The trainable parameters of a module, or this rank's shards of them, in the module's order.

    Raises:
        ConfigError: There are none, or they have several dtypes or devices.
    """

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.reshard()
        list_trainable(module)  # raises unless they fit into one vector
        named = dict(module.named_parameters())
        names = unwrap_names(module, named)
        self.trainable = {n: named[full] for n, full in names.items() if named[full].requires_grad}
        self.frozen = {n: named[full] for n, full in names.items() if n not in self.trainable}
        self.shapes = [(name, tuple(get_local(p).shape)) for name, p in self.trainable.items()]
        self.sizes = [get_local(p).numel() for p in self.trainable.values()]
        first = get_local(next(iter(self.trainable.values())))
        self.device = first.device
        self.dtype = first.dtype

    def reshard(self) -> None:
        """Drop the gathered copies that ``fully_shard`` keeps after a forward pass."""
        for part in self.module.modules():
            if hasattr(part, "reshard") and hasattr(part, "unshard"):
                part.reshard()  # type: ignore[operator]

    def list_buffers(self) -> list[Tensor]:
        """Return the memory of the buffers."""
        return [get_local(buffer) for buffer in self.module.buffers()]

    def list_state(self) -> list[Tensor]:
        """Return the memory of all parameters and buffers."""
        tensors = [*self.trainable.values(), *self.frozen.values()]
        return [*map(get_local, tensors), *self.list_buffers()]

    def describe_untrained(self) -> dict[str, str]:
        """Return the dtype and shape of each frozen parameter and buffer."""
        buffers = dict(self.module.named_buffers())
        named = {name: buffers[full] for name, full in unwrap_names(self.module, buffers).items()}
        return {
            f'"{name}"': f"{tensor.dtype} {list(get_local(tensor).shape)}"
            for name, tensor in {**self.frozen, **named}.items()
        }

    def allocate(self) -> Tensor:
        """Return an uninitialised vector."""
        return torch.empty(sum(self.sizes), dtype=self.dtype, device=self.device)

    def split(self, vector: Array) -> Iterator[tuple[nn.Parameter, Tensor]]:
        """Yield each parameter with a view of its entries in ``vector``."""
        pieces = self.as_tensor(vector).split(self.sizes)
        for p, piece, (_, shape) in zip(self.trainable.values(), pieces, self.shapes, strict=True):
            yield p, piece.view(shape)

    def as_tensor(self, vector: Array) -> Tensor:
        """Return a node's vector as a tensor on the parameters' device."""
        tensor: Tensor = vector if is_tensor(vector) else to_device(vector, self.device)
        return tensor

    def read(self) -> Tensor:
        """Return a copy of the parameters."""
        vector = self.allocate()
        for p, piece in self.split(vector):
            piece.copy_(get_local(p))
        return vector

    def write(self, vector: Array) -> None:
        """Copy ``vector`` into the parameters."""
        for p, piece in self.split(vector):
            get_local(p).copy_(piece)

    def subtract_from(self, start: Array) -> Tensor:
        """Return ``start`` minus the parameters."""
        change = self.allocate()
        for (p, before), (_, piece) in zip(self.split(start), self.split(change), strict=True):
            torch.sub(before, get_local(p), out=piece)
        return change

    def read_gradient(self) -> Tensor:
        """Return a copy of the gradient, which is zero for parameters without one."""
        vector = self.allocate()
        for p, piece in self.split(vector):
            if p.grad is None:
                piece.zero_()
            else:
                piece.copy_(get_dense(p.grad))
        return vector

    def list_gradients(self) -> list[Tensor]:
        """Return the memory of the gradients that exist."""
        gradients = [p.grad for p in self.trainable.values() if p.grad is not None]
        return [g if g.is_sparse else get_local(g) for g in gradients]

    def differ_from(self, vector: Array) -> bool:
        """Return whether the parameters differ from ``vector``.

        Version counters would be cheaper, but miss what is written through ``.data``.
        """
        if self.device.type != "cpu":
            return bool(self.subtract_from(vector).any())  # the host waits once
        pairs = ((get_local(p).numpy(), piece.numpy()) for p, piece in self.split(vector))
        return not all(np.array_equal(*pair) for pair in pairs)  # faster than torch.equal

    @contextmanager
    def preserved(self) -> Iterator[Tensor]:
        """Yield a copy of the parameters. Afterwards, restore them and the buffers."""
        self.reshard()
        own = self.read()
        tables = [(part._buffers, dict(part._buffers)) for part in self.module.modules()]
        values = [(buffer, buffer.clone()) for buffer in self.list_buffers()]
        try:
            yield own
        finally:
            self.reshard()
            self.write(own)
            for table, buffers in tables:  # a forward pass may assign new tensors
                table.update(buffers)
            for buffer, value in values:
                buffer.copy_(value)

    def check_frozen(self) -> None:
        """Raise ConfigError if a parameter that the ranks do not share is being trained."""
        for name, p in self.frozen.items():
            if p.requires_grad:
                raise ConfigError(
                    f'model: "{name}" was frozen when DistributedOptimizer was created, so the '
                    "ranks do not share it. Create a new DistributedOptimizer after unfreezing, or "
                    "freeze it only after creating one."
                )


class LoopTask(Task):
    """Describes a training loop's model to a gossip method. The loop computes the gradients."""

    def __init__(self, parameters: LoopParameters, workers: int) -> None:
        self._parameters = parameters
        self.workers = workers
        self.dim = sum(parameters.sizes)
        self.shapes = parameters.shapes
        self.tensor_names = list(parameters.trainable)
        self.tensors = parameters.sizes

    def initial(self, seed: int) -> NDArray:
        return to_numpy(self._parameters.read())

    @property
    def computes_on_device(self) -> bool:
        return self._parameters.device.type != "cpu"

    def load(self, x: NDArray) -> Array:
        return to_device(x, self._parameters.device)

    def gradient(self, x: NDArray, worker: NDArray, draw: NDArray) -> tuple[NDArray, NDArray]:
        raise ConfigError("the method computes gradients itself, but only the training loop can.")

    def evaluate(self, x: NDArray) -> dict[str, float]:
        return {"loss": np.nan}
