"""What ``DistributedOptimizer`` needs of torch's private names. ``make oldest`` checks them."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd import Variable
from torch.utils._pytree import tree_map_only
from torch.utils.data._utils import signal_handling, worker

T = TypeVar("T")

_set_worker_signal_handlers = signal_handling._set_worker_signal_handlers
_worker_loop = worker._worker_loop


def get_group_store(group: Any) -> dist.Store:
    """Return the store of a process group. torch has had a method for that only since 2.9."""
    if hasattr(group, "get_group_store"):
        return group.get_group_store()
    return dist.distributed_c10d._get_process_group_store(group)


@contextmanager
def calling_before_post_hooks(optimizer: Any, function: Callable[[], None]) -> Iterator[None]:
    """Within the block, call ``function`` before the optimiser's step post hooks, if it has any."""
    hooks = getattr(optimizer, "_optimizer_step_post_hooks", None)
    if not hooks:
        yield
        return
    with optimizer.register_step_post_hook(lambda *_: function()) as handle:
        hooks.move_to_end(handle.id, last=False)
        yield


def get_backends(group: Any) -> dict[str, Any]:
    """Return the backend of a process group for each type of device."""
    return {device.type: group._get_backend(device) for device in group._device_types}


def get_timeout(backend: Any) -> timedelta | None:
    """Return how long a backend's collective may take, if it shows that."""
    options = getattr(backend, "options", None)
    return None if options is None else options._timeout


def count_collectives(backend: Any) -> int:
    """Return how many collectives a gloo or NCCL backend has started."""
    return int(backend._get_sequence_number_for_group())


def call_after_backward(callback: Callable[[], None]) -> None:
    """Call ``callback`` when the current backward pass has ended."""
    Variable._execution_engine.queue_callback(callback)


def get_autograd_node() -> Any:
    """Return the node that autograd is evaluating, or None."""
    return torch._C._current_autograd_node()


def get_extension_path() -> str:
    """Return the file of torch's compiled module, which links all its libraries."""
    return str(torch._C.__file__)


def get_version(tensor: Tensor) -> int:
    """Return how often a tensor has been written to, except through ``.data``."""
    return tensor._version


def get_sparse_values(tensor: Tensor) -> Tensor:
    """Return the values of a sparse tensor, without coalescing it."""
    return tensor._values()


def get_buffer_table(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the dictionary in which a module keeps its own buffers."""
    return module._buffers


def get_forward_pre_hooks(module: nn.Module) -> Iterable[Callable[..., Any]]:
    """Return the hooks that run before a module's forward pass."""
    return module._forward_pre_hooks.values()


def call_in_loader_workers(function: Callable[[], None]) -> None:
    """Have each new worker of a DataLoader call ``function`` after it has set its signal handlers.

    A forked worker inherits that. A spawned one gets the function with its loop, as a pickle.
    """

    def set_handlers() -> None:
        _set_worker_signal_handlers()
        function()

    signal_handling._set_worker_signal_handlers = set_handlers
    worker._worker_loop = partial(_run_loader_worker, function)


def _run_loader_worker(function: Callable[[], None], *arguments: Any) -> None:
    call_in_loader_workers(function)
    _worker_loop(*arguments)


def raise_prefetch_factor(batches: Any, factor: int) -> None:
    """Have each worker of a DataLoader's iterator load at least ``factor`` batches ahead."""
    if hasattr(batches, "_try_put_index") and factor > batches._prefetch_factor:
        added = (factor - batches._prefetch_factor) * batches._num_workers
        batches._prefetch_factor = factor
        for _ in range(added):
            batches._try_put_index()


def map_leaves(kind: type, function: Callable[[Any], object], tree: T) -> T:
    """Return a copy of nested containers, with ``function`` applied to the values of a ``kind``."""
    return tree_map_only(kind, function, tree)
