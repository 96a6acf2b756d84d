"""Copies between a module's trainable parameters and one flat vector, on the CPU or a GPU."""

from __future__ import annotations

import math
from copy import deepcopy
from types import SimpleNamespace
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.halves import BFloat
from offbeat.core import shapes
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.model_state import Arrays, Digests, list_names
from offbeat.core.modules import unwrap_names
from offbeat.core.shapes import Shapes, describe_difference
from offbeat.core.tensors import allocate_host, is_tensor, to_device
from offbeat.runtime.compute.local_state import LocalState
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.external import External

if TYPE_CHECKING:
    from torch import Tensor, nn
DTYPES = ("torch.float32", "torch.float64")


def map_parameter_names(module: nn.Module) -> dict[str, str]:
    """Map each parameter's name without wrapper prefixes to its full name in ``module``.

    ``torch.compile`` adds ``_orig_mod``, around the module or any part of it; ``DataParallel`` and
    ``DistributedDataParallel`` add ``module``. A real submodule with such a name keeps it.

    >>> import torch
    >>> map_parameter_names(torch.nn.DataParallel(torch.nn.Linear(2, 1)))
    {'weight': 'module.weight', 'bias': 'module.bias'}
    """
    return unwrap_names(module, (name for name, _ in module.named_parameters()))


def unflatten(layout: Shapes, x: NDArray, module: nn.Module | None = None) -> dict[str, NDArray]:
    """Split the flat model ``x [d]`` into its parameters, by name.

    Args:
        layout: The names and shapes of the parameters, in order.
        x: The model.
        module: Use this module's names instead of those in the layout.

    Raises:
        ConfigError: The module has other parameters.
    """
    ends = np.cumsum([math.prod(shape) for _, shape in layout])
    pieces = np.split(x, ends[:-1])
    state = {name: part.reshape(shape) for (name, shape), part in zip(layout, pieces, strict=True)}
    if module is None:
        return state
    return {full: state[name] for name, full in match_parameters(layout, module).items()}


def match_parameters(layout: Shapes, module: nn.Module) -> dict[str, str]:
    """Map each name in ``layout`` to the name of the same parameter in ``module``.

    Raises:
        ConfigError: The module lacks one of them, or has it in another shape.
    """
    full_names = map_parameter_names(module)
    own = [(name, tuple(module.get_parameter(full).shape)) for name, full in full_names.items()]
    # A layout may have wrapper prefixes, or lack that of a real submodule called "module".
    bare = shapes.unwrap_shapes(layout)
    for actual, expected in ((own, layout), (own, bare), (shapes.unwrap_shapes(own), bare)):
        if dict(expected).keys() <= dict(actual).keys():
            break
    wanted = dict(expected)
    mismatch = shapes.describe_difference(
        [entry for entry in actual if entry[0] in wanted], expected
    )
    if mismatch:
        raise ConfigError(f"the model differs from the run's: {mismatch}")
    full = dict(zip(dict(actual), full_names.values(), strict=True))
    return {name: full[matched] for name, matched in zip(dict(layout), wanted, strict=True)}


def load_into_module(
    task: Task | SimpleNamespace, x: NDArray, module: nn.Module | None = None
) -> nn.Module:
    """Load the flat model ``x [d]`` into ``module``, or into a copy of the task's, and return it.

    Raises:
        ConfigError: There is no module, or its parameters differ from the task's.
    """
    import torch

    task_module: nn.Module | None = getattr(task, "module", None)
    layout: Shapes = getattr(task, "shapes", [])
    task_name = task.spec or type(task).__name__
    if not layout:
        raise ConfigError(f"the task {task_name} has no torch module")
    if module is None:
        if task_module is None:
            raise ConfigError(
                f"the module of the task {task_name} exists only in other processes. Pass your own."
            )
        module = deepcopy(task_module)
    # The task's state supplies the frozen parameters and the buffers.
    state = {} if task_module is None else task_module.state_dict()
    with torch.no_grad():
        parts = unflatten(layout, x, module)
        state = {key: value for key, value in state.items() if key in module.state_dict()}
        module.load_state_dict(state, strict=False)
        for name, part in parts.items():
            module.get_parameter(name).copy_(torch.from_numpy(part))
    return module


def list_trainable(
    module: nn.Module, any_precision: bool = False
) -> list[tuple[str, nn.Parameter]]:
    """Return the trainable parameters of ``module`` with their unwrapped names, sorted by name.

    With ``any_precision`` they may have any floating-point dtypes, also several.

    Raises:
        ConfigError: There are none, or they have several devices or an unsupported dtype.
    """
    import torch

    if any(isinstance(p, torch.nn.UninitializedParameter) for p in module.parameters()):
        raise ConfigError(
            "the model is lazy and its parameters are uninitialised. Call model(inputs) once, "
            "before creating the optimiser."
        )
    by_full_name = dict(module.named_parameters())
    parameters = [
        (name, by_full_name[full]) for name, full in sorted(map_parameter_names(module).items())
    ]
    parameters = [(name, p) for name, p in parameters if p.requires_grad]
    if not parameters:
        raise ConfigError(
            "the model has no trainable parameters. Set requires_grad=True on at least one."
        )
    has_valid_dtypes = any_precision and all(p.is_floating_point() for _, p in parameters)
    for attribute in ("device",) if has_valid_dtypes else ("dtype", "device"):
        values = sorted({str(getattr(p, attribute)) for _, p in parameters})
        if len(values) > 1:
            raise ConfigError(
                f"the model's parameters have several {attribute}s ({', '.join(values)}). "
                "Convert them to one, for example with model.to(...)."
            )
    dtype = str(parameters[0][1].dtype)
    if dtype not in DTYPES and not has_valid_dtypes:
        raise ConfigError(
            f"the model's parameters are {dtype}. Keep them in torch.float32, and use "
            "torch.autocast for lower precision."
        )
    return parameters


class FlatParameters:
    """The trainable parameters of a module as one vector, in alphabetical order of their names.

    The parameters keep their own storage. They are looked up by name and copied at the start and
    at the end of a job, so a loop may rebind ``p.data`` or replace a parameter in between. Frozen
    parameters and buffers stay local, as in torch's own periodic model averaging.

    Args:
        module: The loop's model. It is not changed.
        bf16: Whether differences are sent as bfloat16, converted on the device.
        save_frozen: Whether frozen parameters and large buffers are sent to the run.

    Raises:
        ConfigError: There are no trainable parameters, or they have several dtypes or devices.
    """

    def __init__(self, module: nn.Module, bf16: bool = False, save_frozen: bool = True) -> None:
        import torch

        self._measure(module)
        # Host memory for outgoing differences, in full and in half precision.
        self._out = allocate_host(self.dim, self._torch_dtype, self._device)
        self._half = allocate_host(self.dim, torch.int16, self._device) if bf16 else None
        self.local = LocalState(module, dict(self.shapes), save_frozen)

    def _measure(self, module: nn.Module) -> None:
        """Record which parameters the run shares."""
        import torch

        self._torch = torch
        self._module = module
        trainable = list_trainable(module)
        full_names = map_parameter_names(module)
        first = trainable[0][1]
        self.shapes = [(name, tuple(p.shape)) for name, p in trainable]
        self.parameters = [p for _, p in trainable]
        self.dim = sum(p.numel() for p in self.parameters)
        self._full_names = [full_names[name] for name, _ in trainable]
        self._known_names = set(full_names.values())
        self._device = first.device
        self._torch_dtype = first.dtype
        self._gpu = first.device.type != "cpu"
        self.dtype = np.dtype(str(first.dtype).removeprefix("torch."))
        self._base: Tensor | None = None  # the model that the current job started from

    def _find_parameters(self) -> None:
        """Look the shared parameters up again: the loop may have replaced some.

        Raises:
            ConfigError: Parameters were added, removed, resized or converted since joining.
        """
        current = dict(self._module.named_parameters(remove_duplicate=False))
        shared = {id(current[name]) for name in self._known_names if name in current}
        problems = [
            f"{name} was added"
            for name, p in current.items()
            if id(p) not in shared and p.requires_grad
        ]
        for name, (_, shape) in zip(self._full_names, self.shapes, strict=True):
            p = current.get(name)
            if p is None:
                problems.append(f"{name} was removed")
            elif p.shape != shape or p.dtype != self._torch_dtype:
                problems.append(f"{name} is now {p.dtype}{list(p.shape)}")
        if problems:
            raise ConfigError(
                f"the model's trainable parameters changed after offbeat.join: "
                f"{list_names(problems)}. Add, prune, resize or convert layers before joining."
            )
        self.parameters = [current[name] for name in self._full_names]

    def _pair_with(self, vector: Tensor) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter's data with its piece of ``vector [d]``."""
        pieces = vector.split([p.numel() for p in self.parameters])
        pairs = zip(self.parameters, pieces, strict=True)
        return [(p.data, piece.view(p.shape)) for p, piece in pairs]

    def values(self) -> NDArray:
        """Return a copy of the parameters ``[d]``."""
        self._find_parameters()
        vector = np.empty(self.dim, self.dtype)
        for data, piece in self._pair_with(self._torch.from_numpy(vector)):
            piece.copy_(data)
        return vector

    def encode_constants(self) -> bytes:
        """Return the frozen parameters and buffers as a constants file."""
        return self.local.encode_constants()

    def collect_buffers(self) -> Arrays:
        """Return the small buffers and any other changed entries, to send with a result."""
        return self.local.collect_buffers()

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """Return host memory to receive a model in; it is page-locked if the model is on a GPU."""
        buffer: NDArray[np.uint8] = allocate_host(nbytes, self._torch.uint8, self._device).numpy()
        return buffer

    def receive(self, x: Array) -> None:
        """Set the job's starting model ``x [d]``, which must not change until the job ends."""
        self._base = x if is_tensor(x) else to_device(x, self._device)

    def load(self) -> None:
        """Copy the model that was received into the parameters, in place."""
        self._find_parameters()
        assert self._base is not None
        for data, piece in self._pair_with(self._base):
            data.copy_(piece)

    def moved(self, fresh: bool = False, exact: bool = False) -> NDArray | bytes:
        """Return x_received - x, once per job: ``[d]``, or a compressor's frame.

        Args:
            fresh: Whether to use new memory, and not that of the previous result.
            exact: Whether to ignore ``bf16``.
        """
        self._find_parameters()
        assert self._base is not None
        out = allocate_host(self.dim, self._torch_dtype, self._device) if fresh else self._out
        # On a GPU the received model is a private copy, so it can be overwritten.
        change = self._base if self._gpu else out
        self._subtract_into(change)
        return self._packed(change, out, exact)

    @property
    def stays_on_device(self) -> bool:
        """Whether the loop computes on a device on which a gossip node can hold its vectors."""
        return self._gpu

    def compute_change(self) -> Tensor:
        """Like ``moved``, but return a new tensor on the device, and leave the received model."""
        self._find_parameters()
        assert self._base is not None
        change = self._torch.empty_like(self._base)
        self._subtract_into(change)
        return change

    def _subtract_into(self, change: Tensor) -> None:
        assert self._base is not None
        pairs = zip(self._pair_with(self._base), self._pair_with(change), strict=True)
        for (data, received), (_, piece) in pairs:
            self._torch.sub(received, data.to(self._device), out=piece)
        self._base = None

    def _packed(self, change: Tensor, out: Tensor, exact: bool) -> NDArray | bytes:
        """Return ``change [d]`` as bfloat16 bytes, or as an array in the host memory ``out``."""
        torch = self._torch
        if self._half is not None and not exact:
            rounded = change.to(torch.bfloat16)
            if bool(torch.isfinite(rounded).all()):  # non-finite values are sent unchanged
                self._half.copy_(rounded.view(torch.int16))
                bits = self._half.numpy().view(np.uint16)
                return BFloat(bits[None], np.dtype(self.dtype)).encode()[0]
        if change is not out:
            out.copy_(change)
        difference: NDArray = out.numpy()
        return difference


def adopt_loop_model(experiment: Experiment, layout: Shapes, x: NDArray, frozen: Digests) -> None:
    """Make a training loop's model the model of an experiment.

    Args:
        experiment: An experiment whose workers are training loops.
        layout: The names and shapes of the loop's parameters.
        x: Their values ``[d]``.
        frozen: Checksums of its frozen parameters.

    Raises:
        ConfigError: The experiment specifies a different model.
    """
    task = experiment.task
    expected = task.initial(experiment.seed)
    mismatch = ""
    if (x.dtype, x.size) != (expected.dtype, expected.size):
        mismatch = f"{x.dtype}[{x.size}], not {expected.dtype}[{expected.size}]"
    elif isinstance(task, External) and task.shapes:
        mismatch = describe_difference(layout, list(task.shapes))
    if mismatch:
        raise ConfigError(f"the loop's model differs from the experiment's: {mismatch}")
    if isinstance(task, External):
        task.arrange(layout)
        task.frozen = frozen
        if task.start is None:
            task.begin(x)
