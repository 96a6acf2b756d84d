"""Matches a run's flat model with a user's module, and exchanges it with a training loop."""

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
from offbeat.core.model_state import Digests, list_names
from offbeat.core.modules import unwrap_names
from offbeat.core.parameter_vector import ParameterVector
from offbeat.core.shapes import Shapes, describe_difference
from offbeat.core.tensors import allocate_host, dtype_of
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


class JobExchange(ParameterVector):
    """Loads each job's model into a training loop's module, and encodes the change as its result.

    The vector is in alphabetical order of the parameters' names. They are looked up at the start
    and at the end of a job, so a loop may rebind ``p.data`` or replace a parameter in between.
    Frozen parameters and buffers stay local, as in torch's own periodic model averaging.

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
        self._out = allocate_host(self.dim, self._torch_dtype, self.device)
        self._half = allocate_host(self.dim, torch.int16, self.device) if bf16 else None
        self.local = LocalState(module, self.names, save_frozen)

    def _measure(self, module: nn.Module) -> None:
        """Record which parameters the run shares."""
        import torch

        self._torch = torch
        self._module = module
        trainable = list_trainable(module)
        full_names = map_parameter_names(module)
        first = trainable[0][1]
        super().__init__(dict(trainable), first.device)
        self._full_names = [full_names[name] for name in self.names]
        self._known_names = set(full_names.values())
        self._torch_dtype = first.dtype
        self.dtype = dtype_of(first)
        self._base: Tensor | None = None  # the model that the current job started from

    def parameters(self) -> list[Tensor]:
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
        for name, shape in zip(self._full_names, self.shapes, strict=True):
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
        return [current[name] for name in self._full_names]

    def values(self) -> NDArray:
        """Return a copy of the parameters ``[d]`` on the host."""
        vector = np.empty(self.dim, self.dtype)
        self.read_parameters(out=self._torch.from_numpy(vector))
        return vector

    def encode_constants(self) -> bytes:
        """Return the frozen parameters and buffers as a constants file."""
        return self.local.encode_constants()

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """Return host memory to receive a model in; it is page-locked if the model is on a GPU."""
        buffer: NDArray[np.uint8] = allocate_host(nbytes, self._torch.uint8, self.device).numpy()
        return buffer

    def receive(self, x: Array) -> None:
        """Set the job's starting model ``x [d]``, which must not change until the job ends."""
        self._base = self.as_tensor(x)

    def load(self) -> None:
        """Copy the model that was received into the parameters, in place."""
        assert self._base is not None
        self.write(self._base)

    def moved(self, fresh: bool = False, exact: bool = False) -> NDArray | bytes:
        """Return x_received - x, once per job: ``[d]``, or a compressor's frame.

        Args:
            fresh: Whether to use new memory, and not that of the previous result.
            exact: Whether to ignore ``bf16``.
        """
        assert self._base is not None
        out = allocate_host(self.dim, self._torch_dtype, self.device) if fresh else self._out
        # On a GPU the received model is a private copy, so it can be overwritten.
        change = self.subtract_from(self._base, self._base if self.stays_on_device else out)
        self._base = None
        return self._encode_change(change, out, exact)

    @property
    def stays_on_device(self) -> bool:
        """Whether the loop computes on a device on which a gossip node can hold its vectors."""
        return self.device.type != "cpu"

    def compute_change(self) -> Tensor:
        """Like ``moved``, but return a new tensor on the device, and leave the received model."""
        assert self._base is not None
        change = self.subtract_from(self._base, self._torch.empty_like(self._base))
        self._base = None
        return change

    def _encode_change(self, change: Tensor, out: Tensor, exact: bool) -> NDArray | bytes:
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
