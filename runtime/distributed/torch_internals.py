"""What a training loop needs of torch's private names. ``make oldest`` checks them."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cache, partial, reduce, wraps
from pkgutil import resolve_name
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.data import DataLoader, dataloader
from torch.utils.data._utils import signal_handling, worker

from offbeat.core.errors import ConfigError

_set_worker_signal_handlers = signal_handling._set_worker_signal_handlers
_worker_loop = worker._worker_loop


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


def get_node_input(node: Any, slot: int) -> tuple[tuple[int, ...], torch.dtype]:
    """Return the shape and the dtype of a gradient that an autograd node takes."""
    metadata = node._input_metadata[slot]
    return tuple(metadata.shape), metadata.dtype


def count_node_inputs(node: Any) -> int:
    """Return how many gradients an autograd node takes."""
    return len(node._input_metadata)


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


def list_tensors(tree: object) -> list[Tensor]:
    """Return the tensors in nested containers."""
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]


def map_leaves[T](kind: type, function: Callable[[Any], object], tree: T) -> T:
    """Return a copy of nested containers, with ``function`` applied to the values of a ``kind``."""
    return tree_map_only(kind, function, tree)


# -- The seams of an unchanged script --------------------------------------------------------------

SEAMS = {
    "torch.nn.parallel:DistributedDataParallel": (
        "_pre_forward _post_forward _remove_autograd_hooks _update_process_group"
    ),
    "torch.utils.data.dataloader": "_BaseDataLoaderIter._reset",
    "torch.distributed.distributed_c10d": (
        "_new_process_group_helper _world.pg_backend_config _tensor_to_object"
    ),
    "torch.nn:Module": "_call_impl _wrapped_call_impl",
    "torch.autograd.graph": "Node._input_metadata",
}
WRAPPER_FIELDS = "_comm_hooks", "_delay_all_reduce_params", "_use_python_reducer"


def check_seams() -> None:
    """Raise ConfigError if torch lacks a private name that an unchanged script needs."""
    missing = [
        f"{owner.replace(':', '.')}.{name}"
        for owner, names in SEAMS.items()
        for name in names.split()
        if reduce(lambda one, part: getattr(one, part, None), name.split("."), resolve_name(owner))
        is None
    ]
    assigned = inspect.unwrap(DistributedDataParallel.__init__).__code__.co_names
    missing += [f"DistributedDataParallel.{one}" for one in WRAPPER_FIELDS if one not in assigned]
    if missing:
        raise ConfigError(
            f"torch {torch.__version__} lacks {', '.join(missing)}, which offbeat needs for an "
            "unchanged script. Upgrade offbeat, or install an earlier torch."
        )


def wrap_attribute(owner: object, name: str, replacement: Callable[..., Any]) -> None:
    """Replace a function or a method in place. The ``replacement`` gets the original first."""
    original = getattr(owner, name)

    @wraps(original)
    def call(*arguments: Any, **named: Any) -> Any:
        return replacement(original, *arguments, **named)

    setattr(owner, name, call)


def ignore_object_sizes() -> None:
    """Let collectives of objects unpickle a whole padded buffer, whatever its stated size."""

    def unpickle(read: Any, tensor: Tensor, size: object, *given: Any, **named: Any) -> Any:
        return read(tensor, tensor.numel(), *given, **named)

    wrap_attribute(dist.distributed_c10d, "_tensor_to_object", unpickle)


def wrap_ddp_forward(before: Callable[..., Any], after: Callable[..., Any]) -> None:
    """Wrap what DDP does before and after its module's forward pass, which stays compilable."""
    for name, replacement in ("_pre_forward", before), ("_post_forward", after):
        wrap_attribute(DistributedDataParallel, name, replacement)
        method = getattr(DistributedDataParallel, name)
        setattr(DistributedDataParallel, name, torch.compiler.disable(method))


class CallBeforeForward:
    """Calls a ``function`` whenever a ``module`` is called, until ``remove``.

    Unlike a hook, it stays out of copies, pickles, scripted modules and compiled graphs.
    """

    def __init__(self, module: nn.Module, function: Callable[[], None]) -> None:
        self._module, self._function = module, function
        self._earlier = module._compiled_call_impl
        module._compiled_call_impl = self

    def __call__(self, *arguments: Any, **named: Any) -> Any:
        if not torch.compiler.is_compiling():
            self._function()
        return (self._earlier or self._module._call_impl)(*arguments, **named)

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        return type(None), ()

    def remove(self) -> None:
        """Leave the module as it was."""
        if self._module._compiled_call_impl is self:
            self._module._compiled_call_impl = self._earlier


def detach_reducer(wrapper: DistributedDataParallel) -> None:
    """Leave a wrapper's gradients local. It still moves its inputs and broadcasts its buffers."""
    wrapper._remove_autograd_hooks()
    wrapper.static_graph = wrapper.find_unused_parameters = False  # both would start the reducer


def confine_reducer(wrapper: DistributedDataParallel, group: dist.ProcessGroup) -> None:
    """Have a wrapper average within a smaller ``group``."""
    wrapper._update_process_group(group)


def has_comm_hook(wrapper: Any) -> bool:
    """Return whether a communication hook has been registered on a wrapper."""
    return bool(wrapper._comm_hooks)


def find_unusual_option(wrapper: Any) -> str:
    """Return the name of an option with which a wrapper communicates outside its reducer."""
    options = {
        "delay_all_reduce_named_params": wrapper._delay_all_reduce_params,
        "mixed_precision": wrapper.mixed_precision,
        "the Python reducer of torch.compile": wrapper._use_python_reducer,
        "join()": wrapper._join_config.enable,
        "a hook for its buffers": hasattr(wrapper, "buffer_hook"),
    }
    return next((name for name, value in options.items() if value), "")


def watch_loader_passes(
    begin: Callable[[Any, DataLoader[Any], Iterator[Any]], Iterator[Any]],
    fetch: Callable[..., Any],
) -> None:
    """Follow the iterators of all DataLoaders.

    Args:
        begin: Gets an iterator that begins a pass, its loader and its batches of indices. It
            returns the batches of indices to use.
        fetch: Replaces the iterator's ``__next__``, and gets the original first.
    """

    def prepare(original: Callable[..., None], batches: Any, loader: Any, *more: Any) -> None:
        original(batches, loader, *more)
        batches._sampler_iter = begin(batches, loader, getattr(batches, "_sampler_iter", iter(())))

    def reset(original: Any, batches: Any, loader: Any, first_iter: bool = False) -> None:
        prepare(original, batches, loader, first_iter)

    wrap_attribute(dataloader._BaseDataLoaderIter, "__init__", prepare)
    wrap_attribute(dataloader._BaseDataLoaderIter, "_reset", reset)
    wrap_attribute(dataloader._BaseDataLoaderIter, "__next__", fetch)


def replace_process_groups(
    backend: str,
    make_group: Callable[[Sequence[int], dist.Store, timedelta], dist.ProcessGroup],
    is_replaced: Callable[[Sequence[int]], bool],
) -> None:
    """Have ``make_group`` create those process groups whose ranks ``is_replaced`` selects.

    They still show the name of the back end that the script has asked for.
    """
    c10d = dist.distributed_c10d
    signature = inspect.signature(c10d._new_process_group_helper)

    def create(options: Any, _: object) -> dist.ProcessGroup:
        ranks = options.global_ranks_in_group or range(options.group_size)
        return make_group(list(ranks), options.store, options.timeout)

    def make_any_group(original: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        given = signature.bind(*arguments, **named).arguments
        if not is_replaced(given["global_ranks_in_group"] or range(given["group_size"])):
            return original(**given)
        group, store = original(**given | {"backend": dist.Backend(backend), "device_id": None})
        if store is not None:  # else this rank is no member
            c10d._world.pg_map[group] = given["backend"], store
            c10d._world.pg_backend_config[group] = str(c10d.BackendConfig(given["backend"]))
            kinds = ["cpu", *["cuda"] * torch.cuda.is_available()]
            group._device_types = list(map(torch.device, kinds))
        return group, store

    dist.Backend.register_backend(backend, create, extended_api=True, devices=["cpu", "cuda"])
    wrap_attribute(c10d, "_new_process_group_helper", make_any_group)


@cache
def intercept_clipping(take_over: Callable[[Sequence[Tensor], float, float], bool]) -> None:
    """Have ``clip_grad_norm_`` only measure, if ``take_over(parameters, max_norm, norm_type)``.

    This replaces its two halves, so it also reaches a script that has imported it by name.
    """
    measure, scale = clip_grad._get_total_norm, clip_grad._clip_grads_with_norm_
    last_norm_type = 2.0

    def note_type(tensors: Any, norm_type: float = 2.0, *others: Any, **options: Any) -> Tensor:
        nonlocal last_norm_type
        last_norm_type = float(norm_type)
        return measure(tensors, norm_type, *others, **options)

    def scale_unless_taken(parameters: Any, max_norm: float, *others: Any, **options: Any) -> None:
        if not take_over(parameters, float(max_norm), last_norm_type):
            scale(parameters, max_norm, *others, **options)

    vars(clip_grad).update(_get_total_norm=note_type, _clip_grads_with_norm_=scale_unless_taken)
