"""A module's parameters as views into one flat vector, on the CPU or a GPU."""

import math
from copy import deepcopy
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.halves import BFloat
from offbeat.runtime.base import shapes
from offbeat.runtime.base.errors import ConfigError
from offbeat.runtime.base.shapes import Shapes, difference
from offbeat.runtime.base.tensors import load, memory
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
    import torch

    parallel = torch.nn.DataParallel, torch.nn.parallel.DistributedDataParallel
    added = {
        f"{path}.{name}".lstrip(".")
        for path, part in module.named_modules()
        for name in part._modules
        if name == "_orig_mod" or (name == "module" and isinstance(part, parallel))
    }
    layout = {}
    for name, _ in module.named_parameters():
        steps = name.split(".")
        kept = [s for at, s in enumerate(steps) if ".".join(steps[: at + 1]) not in added]
        layout[".".join(kept)] = name
    return layout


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
    called, layout = names(module), shapes.bare(layout)
    here = shapes.bare([(n, tuple(module.get_parameter(c).shape)) for n, c in called.items()])
    full = dict(zip((name for name, _ in here), called.values(), strict=True))
    known = dict(layout)
    if reason := shapes.difference([one for one in here if one[0] in known], layout):
        raise ConfigError(f"the model is another than the run's: {reason}")
    return {full[name]: part for name, part in zip(known, state.values(), strict=True)}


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
    """The trainable parameters of a module, one after the other in order of their names.

    They lie in one vector on their own device: on the CPU a C-contiguous numpy array with torch
    looking at it, on a GPU a torch tensor, beside which the model received is kept for the
    difference.  Frozen parameters and buffers (the running statistics of BatchNorm) stay the
    process's own, as they do in torch's own periodic model averaging; ``torch.optim.swa_utils
    .update_bn`` recomputes the latter for a model of the run.

    Args:
        module: whose parameters become views; their values stay.
        bf16: differences travel as bfloat16, converted on the device: half of the bytes.

    Raises:
        ConfigError: no trainable parameters, or of several types or devices.
    """

    def __init__(self, module: Any, bf16: bool = False) -> None:
        import torch

        self._measure(module)
        first = self.parameters[0]
        host = memory(self.dim, first.dtype, self._device)
        self._vector = torch.empty_like(host, device=first.device) if self._gpu else host
        self._out = memory(self.dim, first.dtype, self._device)  # in which differences leave,
        self._half = memory(self.dim, torch.int16, self._device) if bf16 else None  # or here
        at = 0
        with torch.no_grad():
            for p in self.parameters:
                view = self._vector[at : at + p.numel()].view(p.shape)
                view.copy_(p)
                p.data = view
                at += p.numel()

    def _measure(self, module: Any) -> None:
        """Which parameters there are."""
        import torch

        self._torch = torch
        named = trained(module)
        first = named[0][1]
        self.shapes = [(name, tuple(p.shape)) for name, p in named]
        self.parameters = [p for _, p in named]
        self.dim = sum(p.numel() for p in self.parameters)
        self._device = first.device
        self._gpu = first.device.type != "cpu"
        self.dtype = np.dtype(str(first.dtype).removeprefix("torch."))
        self._base: Any = None  # the model received

    def values(self) -> NDArray:
        """A copy of them ``[d]``."""
        vector: NDArray = self._vector.cpu().numpy().copy()
        return vector

    def memory(self, nbytes: int) -> NDArray[np.uint8]:
        """A buffer in which a model can be received."""
        buffer: NDArray[np.uint8] = memory(nbytes, self._torch.uint8, self._device).numpy()
        return buffer

    def receive(self, x: NDArray) -> None:
        """``x [d]`` is what the next difference is from; it is not to be changed before."""
        self._base = load(x, self._device)

    def load(self) -> None:
        """The parameters become what was received, in place."""
        self._vector.copy_(self._base)

    def moved(self, fresh: bool = False, exact: bool = False) -> NDArray | bytes:
        """x_received - x, once: ``[d]``, or a compressor's frame.

        Args:
            fresh: in new memory; else in that of the answer before.
            exact: not as bfloat16.
        """
        torch, out = self._torch, self._out
        if fresh:
            out = memory(self.dim, out.dtype, self._device)
        if self._gpu:  # the copy that was received is not needed any more
            change = self._base.sub_(self._vector)
        else:
            change = torch.sub(self._base, self._vector, out=out)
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


def fit(experiment: Experiment, shapes_here: Shapes, x: NDArray) -> None:
    """Let the experiment's model be the loop's.

    Args:
        experiment: of loops.
        found: names and shapes of the loop's parameters.
        x: these ``[d]``.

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
        if task.start is None:
            task.begin(x)
