"""Assemble a complete ``state_dict`` from a run's flat vector, buffers and constants."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, SupportsIndex

import numpy as np
from numpy.typing import NDArray

from offbeat.core import model_state
from offbeat.core.errors import ConfigError
from offbeat.core.model_state import Arrays
from offbeat.core.modules import unwrap_names
from offbeat.core.shapes import Shapes
from offbeat.runtime.compute.flat import match_parameters, unflatten
from offbeat.runtime.compute.loop_model import LoopModel
from offbeat.runtime.formats.corrections import LAST_UNRECORDED_REVISION
from offbeat.runtime.run import checkpoint, model_files
from offbeat.runtime.run.best import NO_BEST
from offbeat.runtime.run.loop_folder import refuse_loop_folder

if TYPE_CHECKING:
    from torch import Tensor, nn

TORCH_SAVE_PROTOCOL = 2
LOSS_PREFIX = "<loss>."  # of the pieces of the vector that belong to the loss, not to the model


class StateArray(np.ndarray):
    """A NumPy array that torch functions, and so ``load_state_dict``, accept as a tensor."""

    @classmethod
    def __torch_function__(
        cls,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        return function(*_to_tensors(args), **_to_tensors(dict(kwargs or {})))

    def __array_wrap__(
        self, array: NDArray, context: Any = None, return_scalar: bool = False
    ) -> Any:
        return array[()] if array.ndim == 0 else array.view(StateArray)  # as for a plain array

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Pickle as a plain array, or for ``torch.save`` as a tensor; both load without offbeat.

        ``torch.load`` refuses arrays. ``torch.save`` is recognised by its old pickle protocol.
        """
        if protocol == TORCH_SAVE_PROTOCOL and self.dtype.kind in "biufc":
            return _copy_to_tensor(self).__reduce_ex__(protocol)
        return np.asarray(self).__reduce_ex__(protocol)


def _copy_to_tensor(array: NDArray) -> Tensor:
    import torch

    return torch.from_numpy(np.array(array, order="C"))


def _to_tensors(value: Any) -> Any:
    import torch

    if isinstance(value, StateArray):
        return torch.from_numpy(value)
    if type(value) is dict:
        return {name: _to_tensors(item) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_to_tensors(item) for item in value)
    return value


def weights(
    folder: str | Path, model: nn.Module | None = None, *, tensors: bool = False, best: bool = False
) -> dict[str, Any]:
    """Return the model in a run folder's newest checkpoint, as a complete ``state_dict``.

        model.load_state_dict(offbeat.weights(folder), strict=True)

    It has the trained parameters, frozen parameters, every name of tied weights, and the buffers.
    Floating-point buffers, such as BatchNorm's running statistics, are the average over the
    workers. Integer buffers are those of one worker.

    Args:
        folder: The run folder. In a gossip run of separate peers, each peer's folder holds that
            peer's own model and buffers.
        model: If given, it is checked against the run's model and the keys are named as in its
            ``state_dict``, with the prefixes that ``torch.compile`` or ``DistributedDataParallel``
            add. A warning names the entries that the folder lacks. The model is not changed.
            It is required for a ``TorchTask`` run of offbeat 0.1, which stored no names.
        tensors: Return torch tensors, which ``safetensors.torch.save_file`` and
            ``load_state_dict(assign=True)`` need. Tied weights become separate copies.
        best: Return the model of the best evaluation so far, by the run's ``evaluate.monitor``.

    Returns:
        NumPy arrays that ``load_state_dict`` and ``safetensors.numpy.save_file`` accept as they
        are, and that ``torch.save`` stores as tensors. Tensors of a type that NumPy lacks, such as
        bfloat16, are widened to float32 without loss.

    Raises:
        ConfigError: The model has other parameters than the run's, or the run kept no best one.
        StorageError: The folder holds no run of a torch model.
    """
    state = _read_state(Path(folder), model, best)
    return {key: _copy_to_tensor(value) for key, value in state.items()} if tensors else state


def _read_state(folder: Path, model: nn.Module | None, best: bool) -> dict[str, NDArray]:
    if not checkpoint.has_checkpoint(folder / "checkpoint"):
        refuse_loop_folder(folder)
    if model is not None and not best and model_files.lacks_layout(folder):
        state = checkpoint.read(folder / "checkpoint")[0]
        if state["revision"] <= LAST_UNRECORDED_REVISION:
            return _split_by_model(folder, state["x"], model)
    layout = model_files.read_layout(folder)
    constants = model_files.read_constants(folder)
    state = checkpoint.read(folder / "checkpoint")[0]
    if best:
        if "best" not in state:
            raise ConfigError(NO_BEST)
        state = state["best"]
    return assemble_state(layout, state["x"], state.get("buffers") or {}, constants, model)


def _split_by_model(folder: Path, x: NDArray, model: nn.Module) -> dict[str, NDArray]:
    """Return the weights of a TorchTask run of 0.1: its trainable parameters, in their order."""
    parameters = model.named_parameters()
    layout = [(name, tuple(one.shape)) for name, one in parameters if one.requires_grad]
    size = sum(math.prod(shape) for _, shape in layout)
    if size != len(x):
        raise ConfigError(
            f"model: it has {size:,} trainable numbers, but the run in {folder} has {len(x):,}. "
            "Pass the model that the run was started with."
        )
    return assemble_state(layout, x, {}, None, model)


def load_loop_model(module: nn.Module, loop_model: LoopModel, x: NDArray) -> nn.Module:
    """Load the model of a run of training loops, at the vector ``x [d]``, and return ``module``.

    Raises:
        ConfigError: The module has other parameters than the run's.
    """
    buffers = loop_model.average()
    constants = loop_model.read_constants()
    state = assemble_state(loop_model.layout, x.copy(), buffers, constants, module)
    try:
        module.load_state_dict(_to_tensors(state), strict=False)  # what is missing was warned of
    except RuntimeError as error:
        raise ConfigError(f"the model differs from the run's: {error}") from None
    return module


def assemble_state(
    layout: Shapes, x: NDArray, buffers: Arrays, constants: bytes | None, module: nn.Module | None
) -> dict[str, NDArray]:
    """Return a ``state_dict``; see ``weights``.

    Args:
        layout: Names and shapes of the pieces of ``x``.
        x: The flat vector ``[d]``.
        buffers: The buffers that change in training.
        constants: A constants file; None for a run that has none.
        module: The model whose keys to use, or None.
    """
    pieces = {k: v for k, v in unflatten(layout, x).items() if not k.startswith(LOSS_PREFIX)}
    if constants is None:
        state = pieces | buffers
    else:
        keys, aliases, _ = model_state.decode_metadata(constants)
        stored = model_state.decode_constants(constants) | buffers | pieces
        place = {name: at for at, name in enumerate(pieces)}  # parameters first, in the order of x
        stored_as = {key: aliases.get(key, key) for key in keys}
        keys.sort(key=lambda key: place.get(stored_as[key], len(place)))
        state = {key: stored[stored_as[key]] for key in keys if stored_as[key] in stored}
    if module is not None:
        state = _name_for(module, pieces, state)
    return {key: value.view(StateArray) for key, value in state.items()}


def _name_for(module: nn.Module, pieces: Arrays, state: Arrays) -> Arrays:
    """Return ``state`` under the keys of ``module``, and warn of the keys that it lacks."""
    own = module.state_dict(keep_vars=True)
    layout = [(name, piece.shape) for name, piece in pieces.items()]
    parameters = match_parameters(layout, module)
    keys = parameters | unwrap_names(module, own)
    renamed = {keys.get(key, key): value for key, value in state.items()}
    # By identity, because an older folder does not list the other names of tied weights.
    trained = {id(module.get_parameter(parameters[name])): pieces[name] for name in pieces}
    renamed = {key: trained[id(own[key])] for key in own if id(own[key]) in trained} | renamed
    if missing := [key for key in own if key not in renamed]:
        warnings.warn(
            f"the run did not save {model_state.list_names(missing)}. Load its weights with "
            "strict=False into a model that has the right values for these; "
            "torch.optim.swa_utils.update_bn recomputes BatchNorm statistics.",
            stacklevel=5,
        )
    return renamed
