"""Runs pure functions of blocks as fused kernels on a GPU, and checks them against the array code.

A *stage* is a function of arrays or tensors that returns a tuple of them. It treats its blocks
independently: whatever has two dimensions or more has them in the second-last one. ``run_stage``
calls it as it is, or compiled by ``torch.compile``. One compiled graph serves any number of blocks,
and any value of the arguments that are bools or floats.

A graph is used only after it has given the array code's result. If it does not, or if it cannot be
compiled, its device continues with the array code, and one line says why.
"""

import logging
import os
import threading
import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from types import FunctionType
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.core.fast_paths import is_reference_path_forced, use_fast_path
from offbeat.core.tensors import is_tensor, to_device, use_device

if TYPE_CHECKING:
    import torch

FUSED_VARIABLE = "OFFBEAT_FUSED"
LOADING_ENTRIES = 2**20  # a smaller model would gain too little to repay the compiler's time
LOADING_CALLS = 64  # of so many entries, after which a stage that was not prepared is compiled
MIN_BLOCKS = 2  # torch.compile would make another graph for one
CHECKED_ENTRIES = 2**17
# The compiler tunes a kernel for the size of its first call. All models share one cached result.
TUNED_ENTRIES = 2**22
ALIGNMENT = 16  # bytes, which the kernels assume of every tensor
CACHED_NUMBERS = 256  # in each thread
# No other state changes what a stage computes, so no other change may cause a recompilation.
KEPT_GUARDS = "TENSOR_MATCH", "SHAPE_ENV", "DUPLICATE_INPUT"
# Those that a version of torch lacks are left out, and the check decides.
INDUCTOR_OPTIONS = {
    # Round as the array code does.
    "emulate_precision_casts": True,
    "emulate_divison_rounding": True,
    "eager_numerics.division_rounding": True,
    "eager_numerics.disable_ftz": True,
    # Pack eight bits without a reduction, and trust the indices of the tables.
    "unroll_reductions_threshold": 9,
    "assert_indirect_indexing": False,
    # A pool of compiler processes would take longer to start than these few kernels to compile.
    "compile_threads": 1,
    # The script may have turned these on for its own model.
    "triton.cudagraphs": False,
    "max_autotune": False,
    "coordinate_descent_tuning": False,
    "shape_padding": False,
}

log = logging.getLogger("offbeat")

Stage = Callable[..., tuple[Any, ...]]
# Given a stage's arguments, the array code's results and the fused ones: whether those are right.
Acceptance = Callable[[Sequence[Any], Sequence[Any], Sequence[Any]], bool]

_graphs: dict[Hashable, Callable[..., None]] = {}
_unfused_calls: Counter[Hashable] = Counter()
_failed_devices: set["torch.device"] = set()
_compiling = threading.RLock()
_thread = threading.local()


def is_fusing_forced() -> bool:
    """Return whether the environment asks for fused stages at any size, and on the CPU too."""
    return _read_setting() == "1"


def _read_setting() -> str:
    setting = os.environ.get(FUSED_VARIABLE, "")
    if setting not in ("", "0", "1"):
        raise ConfigError(
            f'{FUSED_VARIABLE}: "{setting}" is not a setting. Use 0 for the array code, or 1 to '
            "compile compression at any size and on any device."
        )
    return "0" if is_reference_path_forced() else setting


def may_fuse(like: Any, entries: int = LOADING_ENTRIES) -> bool:
    """Return whether stages are compiled for a model of so many ``entries`` beside ``like``."""
    setting = _read_setting()
    if setting == "0" or not (setting or (is_tensor(like) and entries >= LOADING_ENTRIES)):
        return False
    device = _find_device(like)
    return (bool(setting) or device.type == "cuda") and device not in _failed_devices


def _find_device(like: Any) -> "torch.device":
    """Return where ``like`` really is, whatever a torch function mode reports."""
    import torch

    with torch._C.DisableTorchFunction():
        return like.device if is_tensor(like) else torch.device("cpu")


@contextmanager
def preparing() -> Iterator[None]:
    """Within the block, this thread compiles stages of any size, and checks each of their calls."""
    _thread.is_preparing = True
    try:
        yield
    finally:
        _thread.is_preparing = False


def is_being_fused() -> bool:
    """Return whether the caller is a stage that is being compiled."""
    import torch

    return torch.compiler.is_dynamo_compiling()


def run_stage(
    stage: Stage,
    arguments: Sequence[Any],
    outputs: Sequence[Any],
    accepts: Acceptance | None = None,
) -> None:
    """Write the results of ``stage(*arguments)`` to the ``outputs``, except those that are None.

    Args:
        stage: A pure function of blocks.
        arguments: Arrays or tensors, bools, floats, tuples of these, and hashable settings. A tuple
            whose ``is_constant`` is true holds tables, and no blocks.
        outputs: The first has blocks. One may be the very object that is also an argument.
        accepts: Judges a graph's results. By default they must have the array code's bits.
    """
    like = outputs[0]
    is_candidate = len(like) >= MIN_BLOCKS and may_fuse(like)
    if not (is_candidate and _run_fused(stage, arguments, outputs, accepts)):
        store_results(stage(*arguments), outputs)


def store_results(results: Sequence[Any], outputs: Sequence[Any]) -> None:
    """Copy each result to its output, unless that is None."""
    for output, result in zip(outputs, results, strict=True):
        if output is not None:
            output[...] = result


def _run_fused(
    stage: Stage, arguments: Sequence[Any], outputs: Sequence[Any], accepts: Acceptance | None
) -> bool:
    """Run the stage's graph, or return False if there is none."""
    import torch

    call = _Call(_find_device(outputs[0]), arguments, outputs)
    key = stage, call.device, *call.signature
    is_preparing = getattr(_thread, "is_preparing", False)
    if key not in _graphs and not is_preparing:
        _unfused_calls[key] += call.entries >= LOADING_ENTRIES or is_fusing_forced()
        if _unfused_calls[key] < LOADING_CALLS:
            return False
    with torch._C.DisableTorchFunction(), torch.no_grad():
        if key not in _graphs or is_preparing:
            with _compiling, use_device(call.device):  # or the compiler would occupy GPU 0
                graph = _graphs.get(key) or _compile(stage)
                if obstacle := _find_obstacle(graph, stage, call, accepts, key not in _graphs):
                    _give_up(call.device, obstacle)
                    return False
                if key not in _graphs:
                    use_fast_path(f"fused {stage.__name__} on {call.device}", None)
                _graphs[key] = graph
        call.run(_graphs[key])
    return True


def _compile(stage: Stage) -> Callable[..., None]:
    """Return a graph that writes the results of ``stage``. It is compiled at its first call."""
    import torch
    from torch._inductor import list_options

    def write_results(arguments: tuple[Any, ...], outputs: tuple[Any, ...]) -> None:
        results = stage(*arguments)
        for index, output in enumerate(outputs):
            if output is not None:
                output.copy_(results[index])

    # torch stores graphs in the code object, and these would not be told apart by their guards.
    code = write_results.__code__.replace(co_name=f"offbeat_stage_{len(_graphs)}")
    own = FunctionType(code, globals(), closure=write_results.__closure__)
    known = set(list_options())
    options: dict[str, Any] = {name: on for name, on in INDUCTOR_OPTIONS.items() if name in known}
    options["guard_filter_fn"] = lambda guards: [one.guard_type in KEPT_GUARDS for one in guards]
    return torch.compile(own, fullgraph=True, dynamic=False, options=options)


def _find_obstacle(
    graph: Callable[..., None],
    stage: Stage,
    call: "_Call",
    accepts: Acceptance | None,
    is_new: bool,
) -> str | None:
    """Return why the ``graph`` cannot be used, after trying it on copies of the first blocks."""
    try:
        with warnings.catch_warnings(action="ignore"):  # of the compiler, about its own imports
            if is_new:
                call.resize(TUNED_ENTRIES if call.device.type == "cuda" else 0).run(graph)
            sample, fused = (call.resize(min(call.entries, CHECKED_ENTRIES)) for _ in range(2))
            fused.run(graph)
    except Exception as error:  # the compilers' errors have no common class
        reason = next(filter(None, str(error).splitlines()), "")
        return f"torch.compile has failed ({type(error).__name__}: {reason})"
    expected = stage(*sample.arguments)
    if (accepts or _have_same_bits)(sample.arguments, expected, fused.outputs):
        return None
    return "a compiled kernel gives other results than the array code"


def _have_same_bits(_: Sequence[Any], expected: Sequence[Any], actual: Sequence[Any]) -> bool:
    """Return whether all results are equal, where any NaN equals another."""
    pairs = ((one, other) for one, other in zip(expected, actual, strict=True) if other is not None)
    return all(((one == other) | (one.isnan() & other.isnan())).all() for one, other in pairs)


def _give_up(device: "torch.device", obstacle: str) -> None:
    _failed_devices.add(device)
    log.warning(
        "compression on %s runs unfused, which is several times slower, because %s. Training is "
        "not affected otherwise. %s=0 skips the attempt.",
        device,
        obstacle,
        FUSED_VARIABLE,
    )


def _make_number(place: int, value: bool | float, device: "torch.device") -> "torch.Tensor":
    """Return a number as a tensor. Each ``place`` has its own, since graphs rely on that."""
    import torch

    dtype = torch.bool if isinstance(value, bool) else torch.float64  # it adopts the blocks' type
    return torch.full((), value, dtype=dtype, device=device)


def _map_leaves(function: Callable[[Any, bool], Any], value: Any, is_constant: bool = False) -> Any:
    """Apply ``function`` to all that is no tuple, and tell it whether that is among tables."""
    if not isinstance(value, tuple):
        return function(value, is_constant)
    is_constant = is_constant or getattr(value, "is_constant", False)
    items = [_map_leaves(function, item, is_constant) for item in value]
    return tuple(items) if type(value) is tuple else type(value)(*items)


class _Call:
    """The arguments and the outputs of one call of a stage.

    Attributes:
        signature: What tells this call's graph from the stage's other ones.
        entries: The size of its largest tensor.
    """

    def __init__(
        self, device: "torch.device", arguments: Sequence[Any], outputs: Sequence[Any]
    ) -> None:
        self.device = device
        self.signature: list[Hashable] = []
        self.entries = 0
        self._tensors: dict[int, torch.Tensor] = {}  # by the id of what the caller has passed
        self._blocks = len(outputs[0])
        self.arguments, self.outputs = _map_leaves(self._adopt, (tuple(arguments), tuple(outputs)))

    def _adopt(self, leaf: Any, is_constant: bool) -> Any:
        """Add a leaf to the signature, and return it, as a tensor if it is an array."""
        if isinstance(leaf, bool | float):
            self.signature.append(("torch.bool" if isinstance(leaf, bool) else "number", ()))
            return leaf
        if not (is_tensor(leaf) or isinstance(leaf, np.ndarray)):
            self.signature.append(leaf)
            return leaf
        if id(leaf) in self._tensors:
            self.signature.append(list(self._tensors).index(id(leaf)))
            return self._tensors[id(leaf)]
        tensor = self._tensors[id(leaf)] = leaf if is_tensor(leaf) else to_device(leaf, self.device)
        shape = tuple(tensor.shape)
        if len(shape) >= 2 and not is_constant:
            self.entries = max(self.entries, tensor.numel())
            shape = (*shape[:-2], -1, shape[-1])
        self.signature.append((str(tensor.dtype), shape))
        return tensor

    def resize(self, entries: int) -> "_Call":
        """Return a call on copies of the first blocks, repeated to about so many ``entries``."""
        import torch

        count = max(MIN_BLOCKS, self._blocks * entries // self.entries)
        chosen = torch.arange(count, device=self.device) % self._blocks
        copies: dict[int, torch.Tensor] = {}

        def copy(leaf: Any, is_constant: bool) -> Any:
            if not is_tensor(leaf) or is_constant:
                return leaf
            if id(leaf) not in copies:
                copies[id(leaf)] = leaf.index_select(-2, chosen) if leaf.ndim >= 2 else leaf.clone()
            return copies[id(leaf)]

        return _Call(self.device, *_map_leaves(copy, (self.arguments, self.outputs)))

    def run(self, graph: Callable[..., None]) -> None:
        """Call the ``graph`` with tensors of the one kind that it was compiled for."""
        import torch

        if not hasattr(_thread, "make_number"):  # a thread may have its own stream
            _thread.make_number = lru_cache(CACHED_NUMBERS, typed=True)(_make_number)
        given: dict[int, torch.Tensor] = {}
        numbers: list[torch.Tensor] = []

        def convert(leaf: Any, is_constant: bool) -> Any:
            if isinstance(leaf, bool | float):
                numbers.append(_thread.make_number(len(numbers), leaf, self.device))
                return numbers[-1]
            if not is_tensor(leaf):
                return leaf
            if id(leaf) not in given:
                given[id(leaf)] = _standardize(leaf)
                if leaf.ndim >= 2 and not is_constant:
                    torch._dynamo.mark_dynamic(given[id(leaf)], leaf.ndim - 2)
            return given[id(leaf)]

        converted = _map_leaves(convert, (self.arguments, self.outputs))
        with torch.autocast(self.device.type, enabled=False):
            graph(*converted)
        for output in self.outputs:
            if output is not None and given[id(output)].data_ptr() != output.data_ptr():
                output.copy_(given[id(output)])


def _standardize(tensor: "torch.Tensor") -> "torch.Tensor":
    """Return a contiguous and aligned tensor that is no view. It shares memory if it can."""
    import torch

    if not tensor.is_contiguous() or tensor.data_ptr() % ALIGNMENT:
        return tensor.clone(memory_format=torch.contiguous_format)
    if tensor.ndim >= 2 and tensor.stride(-1) != 1:  # of a single column
        tensor = tensor.view(-1).view(tensor.shape)
    return tensor.data
