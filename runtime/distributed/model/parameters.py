"""Tracks the tensors of a training loop's model, and restores them after temporary changes."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial, reduce
from itertools import accumulate, pairwise, starmap

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.modules import unwrap_names
from offbeat.core.parameter_vector import ParameterVector, get_dense, get_local
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.compute.flat import list_trainable
from offbeat.runtime.distributed.model.adapters import Adapters
from offbeat.runtime.distributed.torch_internals import get_buffer_table, get_version
from offbeat.workers.work.optimizers.torch_optim import gains_from_feedback

SUMMED_ENTRIES = 2**23  # at a time


def flatten_memory(tensor: Tensor) -> Tensor:
    """Return the entries in the order of their memory, in which channels-last needs no copy."""
    return (tensor if tensor.is_contiguous() else tensor.permute(tensor.dim_order())).reshape(-1)


def select_entries(flat: Tensor, count: int) -> Tensor:
    """Return a view of about ``count`` evenly spread entries."""
    return flat[:: -(-len(flat) // count) | 1]  # an odd stride meets many columns


def sample_entries(tensors: Sequence[Tensor], count: int) -> Tensor:
    """Return about ``count`` evenly spread entries of each tensor, as rows padded with zeros."""
    rows = [select_entries(flatten_memory(get_local(one)), count).float() for one in tensors]
    zeros = rows[0].new_zeros(max(map(len, rows)))
    padded = [part for row in rows for part in (row.to(zeros.device), zeros[len(row) :])]
    return torch.cat(padded).view(len(rows), len(zeros))  # unlike pad_sequence, in few kernels


def _sum_integers(tensor: Tensor) -> Tensor:
    """Sum it in pieces, because torch first makes an int64 copy of what it sums."""
    if tensor.numel() <= SUMMED_ENTRIES:
        return tensor.sum()
    pieces = flatten_memory(tensor).split(SUMMED_ENTRIES)
    return torch.stack([piece.sum() for piece in pieces]).sum()


def compute_checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return a sum of each tensor's bits, which nearly any change alters."""
    kinds = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
    sums = [_sum_integers(tensor.view(kinds[tensor.itemsize])) for tensor in tensors]
    if len({one.device for one in sums}) == 1:  # they leave a GPU in one read
        return torch.stack(sums).tolist()
    return list(map(int, sums))


def copy_to_tensor(vector: Array) -> Tensor:
    """Return a copy of a vector where it is: an array stays on the host."""
    return vector.clone() if is_tensor(vector) else torch.from_numpy(vector.copy())


class LoopParameters(ParameterVector):
    """Tracks a rank's trainable and frozen parameters and its buffers, which the loop may change.

    The vector holds this rank's shards, in the module's order. It has at least float32, also if
    the parameters have less.

    Attributes:
        is_offloaded: Whether copies of a model that is on a GPU are kept on the host.
        is_rounded: Whether a parameter has fewer digits than the vector.
        accepts_edits: Whether the script's edits are known to be a part of the training.
        adapters: The layers that may merge trainable parameters into others.
        damage: The error message if an edit has left the model unfit for training; else "".
        fed_back: For each trainable parameter, whether its optimiser ``gains_from_feedback``; None
            while it has none.

    Raises:
        ConfigError: There are none, or they are on several devices.
    """

    accepts_edits = False

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self.is_offloaded = False
        self._sharded_parts = [
            part
            for part in module.modules()
            if hasattr(part, "reshard") and hasattr(part, "unshard")
        ]
        self.reshard()
        list_trainable(module, any_precision=True)  # raises unless they fit into one vector
        named = dict(module.named_parameters())
        names = unwrap_names(module, named)
        self.trainable = {n: named[full] for n, full in names.items() if named[full].requires_grad}
        self.frozen = {n: named[full] for n, full in names.items() if n not in self.trainable}
        shards = {name: get_local(p) for name, p in self.trainable.items()}
        super().__init__(shards, next(iter(shards.values())).device)
        self.dtypes = [p.dtype for p in self.trainable.values()]
        self.dtype = reduce(torch.promote_types, self.dtypes, torch.float32)
        self.is_rounded = set(self.dtypes) != {self.dtype}
        self._preserved: dict[tuple[int, torch.Size], Tensor] = {}
        self._ignored_writes = 0
        self._ids = set(map(id, named.values()))
        self.adapters = Adapters(module, self.trainable.values())
        self.damage = ""
        self.fed_back: list[bool | None] = [None] * len(self.trainable)

    def note_optimizer(self, optimizer: Optimizer | None) -> None:
        """Update ``fed_back`` in place.

        None stands for a method's own SGD on all parameters. An optimiser that has ``originals``
        only stands in for those.
        """
        if optimizer is None:
            self.fed_back[:] = [True] * len(self.fed_back)
            return
        for one in getattr(optimizer, "originals", [optimizer]):
            own = {id(p) for group in one.param_groups for p in group["params"]}
            for index, p in enumerate(self.trainable.values()):
                if id(p) in own:
                    self.fed_back[index] = gains_from_feedback(type(one))

    def parameters(self) -> list[Tensor]:
        """Return the parameters that were trainable at first; ``check_shared`` refuses others."""
        return list(self.trainable.values())

    def reshard(self) -> None:
        """Drop the gathered copies that ``fully_shard`` keeps after a forward pass."""
        for part in self._sharded_parts:
            part.reshard()  # type: ignore[operator]

    def unmerging_adapters(self) -> AbstractContextManager[None]:
        """Return a context in which the parameters can be read or replaced, whatever is merged."""
        self.reshard()
        return self.adapters.unmerged()

    def list_buffers(self) -> list[Tensor]:
        """Return the memory of the buffers."""
        return [get_local(buffer) for buffer in self.module.buffers()]

    def name_buffers(self) -> list[tuple[str, Tensor]]:
        """Return the name and the memory of each buffer."""
        buffers = dict(self.module.named_buffers())
        names = unwrap_names(self.module, buffers)
        return [(name, get_local(buffers[full])) for name, full in names.items()]

    @torch.no_grad()
    def load_buffers(self, saved: Mapping[str, Tensor], persistent: Collection[str]) -> None:
        """Load the buffers. The ``persistent`` ones may have been resized or added since.

        The others are caches, which their modules resize themselves.
        """
        own = dict(self.name_buffers())
        modules = dict(self.module.named_modules(remove_duplicate=False))
        paths = unwrap_names(self.module, modules)
        for name, value in saved.items():
            buffer = own.get(name)
            if buffer is not None and buffer.shape == value.shape:
                buffer.copy_(value)
            elif name in persistent:
                path, _, key = name.rpartition(".")
                module = modules[paths[path]]
                if key in vars(module):  # a placeholder, until it registers the buffer
                    delattr(module, key)
                device = self.device if buffer is None else buffer.device
                module.register_buffer(key, value.to(device, copy=True))

    def copy_own(self, tensor: Tensor) -> Tensor:
        """Return a copy of a buffer or a frozen parameter, as it is outside of ``preserved``."""
        return self._preserved.get((tensor.data_ptr(), tensor.shape), tensor).clone()

    def list_frozen(self) -> list[Tensor]:
        """Return the memory of the frozen parameters that can be averaged."""
        return [get_local(p) for p in self.frozen.values() if p.is_floating_point()]

    def note_frozen(self) -> None:
        """Note the frozen parameters' values, so a checkpoint stores only those that change."""
        self.frozen_checksums: list[int | None] = [*compute_checksums(self.list_frozen())]

    def have_their_shapes(self) -> bool:
        """Return False if a parameter was resized in place, as an embedding with new tokens is."""
        pairs = zip(self.trainable.values(), self.shapes, strict=True)
        return all(get_local(p).shape == shape for p, shape in pairs)

    def check_shapes(self) -> None:
        """Raise ConfigError if a parameter was resized in place."""
        for (name, p), shape in zip(self.trainable.items(), self.shapes, strict=True):
            if get_local(p).shape != shape:
                raise ConfigError(
                    f'model: "{name}" was resized after DistributedOptimizer was created. Create '
                    "the optimiser and a new DistributedOptimizer afterwards."
                )

    def count_writes(self) -> int:
        """Return how often the parameters have been written to, except through ``.data``."""
        return sum(map(get_version, self.trainable.values())) - self._ignored_writes

    @contextmanager
    def ignoring_writes(self) -> Iterator[None]:
        """Leave the block's writes out of ``count_writes``."""
        before = self.count_writes()
        try:
            yield
        finally:
            self._ignored_writes += self.count_writes() - before

    def list_state(self) -> list[Tensor]:
        """Return the memory of all parameters and buffers."""
        tensors = [*self.trainable.values(), *self.frozen.values()]
        return [*map(get_local, tensors), *self.list_buffers()]

    def describe_untrained(self) -> dict[str, str]:
        """Return the dtype and shape of each frozen parameter and buffer."""
        return {
            f'"{name}"': f"{tensor.dtype} {list(get_local(tensor).shape)}"
            for name, tensor in (*self.frozen.items(), *self.name_buffers())
        }

    def allocate(self) -> Tensor:
        """Return an uninitialised vector."""
        return torch.empty(self.dim, dtype=self.dtype, device=self.device)

    @property
    def copy_device(self) -> torch.device:
        """Where copies of the model are kept."""
        return torch.device("cpu") if self.is_offloaded else self.device

    def copy_parameters(self) -> Tensor:
        """Return the parameters as a new vector on ``copy_device``."""
        out = torch.empty(self.dim, dtype=self.dtype, device=self.copy_device)
        return self.read_parameters(out)

    def read_since(self, start: Array, out: Tensor | None = None) -> Tensor:
        """Return the parameters, with the digits of ``start`` that writing it has rounded away."""
        if not self.is_rounded:
            return self.read_parameters(out)
        change = self.subtract_from(start, out)
        return torch.sub(self.as_tensor(start), change, out=change)

    def replace_pieces(
        self, vector: Array, indices: Collection[int], source: Array | None
    ) -> Array:
        """Return a copy of ``vector`` with some parameters' entries from ``source``, or zeros."""
        result = copy_to_tensor(vector)
        pieces = result.split(self.sizes)
        replacements = () if source is None else self.as_tensor(source).split(self.sizes)
        for index in indices:
            if replacements:
                pieces[index].copy_(replacements[index])
            else:
                pieces[index].zero_()
        return result if is_tensor(vector) else to_numpy(result)

    def list_gradients(self, selected: Sequence[Tensor] = ()) -> list[Tensor]:
        """Return the memory of the gradients that exist, of the ``selected`` parameters or all."""
        gradients = [p.grad for p in selected or self.trainable.values() if p.grad is not None]
        return [g if g.is_sparse else get_local(g) for g in gradients]

    def view_gradient(self) -> list[Array]:
        """Return the pieces of what ``read_gradient`` returns, as views wherever that is possible.

        On the CPU they are arrays.
        """
        pieces = [
            torch.zeros(size, dtype=self.dtype, device=self.device)
            if p.grad is None
            else get_dense(p.grad).reshape(-1).to(self.dtype)
            for p, size in zip(self.parameters(), self.sizes, strict=True)
        ]
        return [to_numpy(piece) if self.device.type == "cpu" else piece for piece in pieces]

    def differ_from(self, vector: Array) -> bool:
        """Return whether the parameters differ from ``vector``.

        Version counters would be cheaper, but miss what is written through ``.data``.
        """
        if self.device.type != "cpu" or self.is_rounded:
            return bool(self.subtract_from(vector).any())  # the host waits once
        pairs = ((get_local(p).numpy(), piece.numpy()) for p, piece in self.pair_with(vector))
        return not all(np.array_equal(*pair) for pair in pairs)  # faster than torch.equal

    @contextmanager
    def keeping_gradients(self) -> Iterator[None]:
        """Within the block, backward passes add to copies of the gradients."""
        gradients = [(p, p.grad) for p in self.trainable.values()]

        def copy_gradient(p: Tensor, original: Tensor, _: Tensor) -> None:
            if p.grad is original:
                p.grad = original.clone()

        existing = [(p, grad) for p, grad in gradients if grad is not None and p.requires_grad]
        hooks = [p.register_hook(partial(copy_gradient, p, grad)) for p, grad in existing]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()
            for p, gradient in gradients:
                if p.grad is not None:  # else the block has called zero_grad()
                    p.grad = gradient

    @contextmanager
    def preserved(self, others: Sequence[Tensor] = ()) -> Iterator[Tensor]:
        """Yield a copy of the parameters. Afterwards, restore them, the buffers and ``others``."""
        self.reshard()
        own = self.copy_parameters()
        tables = [(table, dict(table)) for table in map(get_buffer_table, self.module.modules())]
        values = [(buffer, buffer.clone()) for buffer in (*self.list_buffers(), *others)]
        self._preserved = {(one.data_ptr(), one.shape): value for one, value in values}
        try:
            yield own
        finally:
            self._preserved = {}
            self.reshard()
            self.write(own)
            for table, buffers in tables:  # a forward pass may assign new tensors
                table.update(buffers)
            for buffer, value in values:
                buffer.copy_(value)

    def check_shared(self) -> None:
        """Raise ConfigError if a parameter that the ranks do not share is being trained."""
        # ``fully_shard`` swaps its parameters for gathered ones all the time.
        for name, p in () if self._sharded_parts else self.module.named_parameters():
            if p.requires_grad and id(p) not in self._ids:
                raise ConfigError(
                    f'model: "{name}" was added or replaced after DistributedOptimizer was '
                    "created, so the ranks do not share it. Create the optimiser and a new "
                    "DistributedOptimizer after adding layers, fully_shard or assign=True."
                )
        for name, p in self.frozen.items():
            if p.requires_grad:
                raise ConfigError(
                    f'model: "{name}" was frozen when DistributedOptimizer was created, so the '
                    "ranks do not share it. Create a new DistributedOptimizer after unfreezing, or "
                    "freeze it only after creating one."
                )


class LoopModel:
    """Describes a training loop's model to a gossip method, as the ``TaskView`` of its ``setup``.

    It names its tensors as a ``Task`` does, so that a custom method can treat them separately.
    """

    def __init__(self, parameters: LoopParameters, workers: int) -> None:
        self._parameters = parameters
        self.workers = workers
        self.dim = parameters.dim
        self.shapes = parameters.named_shapes
        self.tensor_names = parameters.names
        self.tensors = parameters.sizes
        bounds = pairwise(accumulate(self.tensors, initial=0))
        self.parts = dict(zip(self.tensor_names, starmap(slice, bounds), strict=True))

    def initial(self, seed: int) -> NDArray:
        """Return the current parameters ``[d]``, from which a node starts."""
        parameters = self._parameters
        out = torch.empty(self.dim, dtype=parameters.dtype, device="cpu")
        return to_numpy(parameters.read_parameters(out))

    def find_device(self) -> torch.device | None:
        """Return the device of the parameters, or None on the CPU, where arrays serve."""
        device = self._parameters.device
        return None if device.type == "cpu" else device
