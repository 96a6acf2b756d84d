"""Copies between a module's trainable parameters and one flat vector, on the CPU or a GPU."""

import math
from copy import deepcopy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.halves import BFloat
from offbeat.core import shapes
from offbeat.core.errors import ConfigError
from offbeat.core.model_state import Arrays, Digests, list_names
from offbeat.core.modules import unwrap_names
from offbeat.core.shapes import Shapes, difference
from offbeat.core.tensors import load, memory
from offbeat.runtime.compute.local_state import LocalState
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.workers.tasks.external import External

DTYPES = ("torch.float32", "torch.float64")


def names(module: Any) -> dict[str, str]:
    """Its parameters' names, without what wrappers add -> with it.

    ``torch.compile`` adds ``_orig_mod``, around the module or any part of it; ``DataParallel`` and
    ``DistributedDataParallel`` add ``module``.  A part that is called so otherwise stays.

    >>> import torch
    >>> names(torch.nn.DataParallel(torch.nn.Linear(2, 1)))
    {'weight': 'module.weight', 'bias': 'module.bias'}
    """
    return unwrap_names(module, (name for name, _ in module.named_parameters()))


def named(layout: Shapes, x: NDArray, module: Any = None) -> dict[str, NDArray]:
    """The parameters in ``x [d]`` by name.

    Args:
        layout: names and shapes of what x is made of, in order.
        x: the model.
        module: whose names they shall have; None: those of the layout.

    Raises:
        ConfigError: it has other parameters.
    """
    ends = np.cumsum([math.prod(shape) for _, shape in layout])
    pieces = np.split(x, ends[:-1])
    state = {name: part.reshape(s) for (name, s), part in zip(layout, pieces, strict=True)}
    if module is None:
        return state
    return {full: state[name] for name, full in match_parameters(layout, module).items()}


def match_parameters(layout: Shapes, module: Any) -> dict[str, str]:
    """Map each name in ``layout`` to the name of the same parameter in ``module``.

    Raises:
        ConfigError: The module lacks one of them, or has it in another shape.
    """
    called = names(module)
    here = [(name, tuple(module.get_parameter(full).shape)) for name, full in called.items()]
    # A layout may have wrapper prefixes, or lack that of a real submodule called "module".
    bare = shapes.bare(layout)
    for mine, theirs in ((here, layout), (here, bare), (shapes.bare(here), bare)):
        if dict(theirs).keys() <= dict(mine).keys():
            break
    wanted = dict(theirs)
    if reason := shapes.difference([one for one in mine if one[0] in wanted], theirs):
        raise ConfigError(f"the model is another than the run's: {reason}")
    full = dict(zip(dict(mine), called.values(), strict=True))
    return {name: full[matched] for name, matched in zip(dict(layout), wanted, strict=True)}


def filled(task: Any, x: NDArray, module: Any = None) -> Any:
    """``module``, or a copy of the task's own, with the parameters in ``x [d]``.

    Raises:
        ConfigError: neither is there, or they differ.
    """
    import torch

    own, layout = getattr(task, "module", None), getattr(task, "shapes", ())
    if not layout or (own is None and module is None):
        missing = "no torch module" if not layout else "its module in other processes: give yours"
        raise ConfigError(f"the task {task.spec or type(task).__name__} has {missing}")
    if module is None:
        module = deepcopy(own)
    state = {} if own is None else own.state_dict()  # frozen parameters, and buffers
    with torch.no_grad():
        parts = named(layout, x, module)
        state = {key: value for key, value in state.items() if key in module.state_dict()}
        module.load_state_dict(state, strict=False)
        for name, part in parts.items():
            module.get_parameter(name).copy_(torch.from_numpy(part))
    return module


def trained(module: Any) -> list[tuple[str, Any]]:
    """The trainable parameters of a module with their names, in order of these.

    Raises:
        ConfigError: there are none, or of several types or devices.
    """
    import torch

    if any(isinstance(p, torch.nn.UninitializedParameter) for p in module.parameters()):
        raise ConfigError(
            "the model is lazy, its parameters are not made yet; give it a batch first, "
            "model(inputs), and make the optimiser then"
        )
    all_of_them = dict(module.named_parameters())
    named = sorted((bare, all_of_them[name]) for bare, name in names(module).items())
    named = [(name, p) for name, p in named if p.requires_grad]
    if not named:
        raise ConfigError("the model has no trainable parameters")
    for attribute in ("dtype", "device"):
        if len(kinds := sorted({str(getattr(p, attribute)) for _, p in named})) > 1:
            raise ConfigError(
                f"the model's parameters are of several {attribute}s ({', '.join(kinds)}); "
                "give them one, for example with model.to(...)"
            )
    if (dtype := str(named[0][1].dtype)) not in DTYPES:
        raise ConfigError(
            f"the model's parameters are {dtype}; keep them in torch.float32, and "
            "compute in less with torch.autocast"
        )
    return named


class Flat:
    """The trainable parameters of a module as one vector, in alphabetical order of their names.

    The parameters keep their own storage. They are looked up by name and copied at the start and
    at the end of a job, so a loop may rebind ``p.data`` or replace a parameter in between. Frozen
    parameters and buffers stay local, as in torch's own periodic model averaging.

    Args:
        module: The loop's model. It is not changed.
        bf16: Whether differences travel as bfloat16, converted on the device.
        save_frozen: See ``LocalState``.

    Raises:
        ConfigError: There are no trainable parameters, or they have several dtypes or devices.
    """

    def __init__(self, module: Any, bf16: bool = False, save_frozen: bool = True) -> None:
        import torch

        self._measure(module)
        self._out = memory(self.dim, self._torch_dtype, self._device)  # in which differences leave,
        self._half = memory(self.dim, torch.int16, self._device) if bf16 else None  # or here
        self.local = LocalState(module, dict(self.shapes), save_frozen)

    def _measure(self, module: Any) -> None:
        """Record which parameters the run shares."""
        import torch

        self._torch, self._module = torch, module
        named, called = trained(module), names(module)
        first = named[0][1]
        self.shapes = [(name, tuple(p.shape)) for name, p in named]
        self.parameters = [p for _, p in named]
        self.dim = sum(p.numel() for p in self.parameters)
        self._full_names = [called[name] for name, _ in named]
        self._known_names = set(called.values())
        self._device, self._torch_dtype = first.device, first.dtype
        self._gpu = first.device.type != "cpu"
        self.dtype = np.dtype(str(first.dtype).removeprefix("torch."))
        self._base: Any = None  # the model received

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

    def _pair_with(self, vector: Any) -> list[tuple[Any, Any]]:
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
        """Return the buffers that go with a result; see ``LocalState``."""
        return self.local.collect_buffers()

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """A buffer in which a model can be received."""
        buffer: NDArray[np.uint8] = memory(nbytes, self._torch.uint8, self._device).numpy()
        return buffer

    def receive(self, x: NDArray) -> None:
        """``x [d]`` is what the next difference is from; it is not to be changed before."""
        self._base = load(x, self._device)

    def load(self) -> None:
        """Copy the model that was received into the parameters, in place."""
        self._find_parameters()
        for data, piece in self._pair_with(self._base):
            data.copy_(piece)

    def moved(self, fresh: bool = False, exact: bool = False) -> NDArray | bytes:
        """Return x_received - x, once per job: ``[d]``, or a compressor's frame.

        Args:
            fresh: Whether to use new memory, and not that of the previous result.
            exact: Whether to ignore ``bf16``.
        """
        self._find_parameters()
        out = memory(self.dim, self._torch_dtype, self._device) if fresh else self._out
        # On a GPU the model received is a private copy, which is not needed any more.
        change = self._base if self._gpu else out
        pairs = zip(self._pair_with(self._base), self._pair_with(change), strict=True)
        for (data, received), (_, piece) in pairs:
            self._torch.sub(received, data.to(self._device), out=piece)
        self._base = None
        return self._packed(change, out, exact)

    def _packed(self, change: Any, out: Any, exact: bool) -> NDArray | bytes:
        """``change [d]`` as it leaves, in the memory ``out``."""
        torch = self._torch
        if self._half is not None and not exact:
            short = change.to(torch.bfloat16)
            if bool(torch.isfinite(short).all()):  # else the server is to see what it is
                self._half.copy_(short.view(torch.int16))
                upper = self._half.numpy().view(np.uint16)
                return BFloat(upper[None], np.dtype(self.dtype)).encode()[0]
        if change is not out:
            out.copy_(change)
        difference: NDArray = out.numpy()
        return difference


def fit(experiment: Experiment, shapes_here: Shapes, x: NDArray, frozen: Digests) -> None:
    """Let the experiment's model be the loop's.

    Args:
        experiment: of loops.
        shapes_here: names and shapes of the loop's parameters.
        x: these ``[d]``.
        frozen: Checksums of its frozen parameters.

    Raises:
        ConfigError: it is another.
    """
    task, like = experiment.task, experiment.task.initial(experiment.seed)
    reason = ""
    if (x.dtype, x.size) != (like.dtype, like.size):
        reason = f"{x.dtype}[{x.size}], not {like.dtype}[{like.size}]"
    elif isinstance(task, External) and task.shapes:
        reason = difference(shapes_here, list(task.shapes))
    if reason:
        raise ConfigError(f"the loop's model is another than the experiment's: {reason}")
    if isinstance(task, External):
        task.arrange(shapes_here)
        task.frozen = frozen
        if task.start is None:
            task.begin(x)
