"""A user's module and loss, into which a job's parameters and buffers are loaded.

This is the reference path of ``TorchTask``: the real module, called as a training loop calls it,
and ordinary autograd. Hooks, activation checkpointing, pruning and tied weights therefore behave
as they do in PyTorch. The module gets its own tensors back after every job.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy, deepcopy
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.weight_norm import WeightNorm

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.parameter_vector import ParameterVector
from offbeat.core.tensors import has_float64, move_tensor, use_device
from offbeat.workers.tasks.torch.buffer_age import find_norm_momentum
from offbeat.workers.tasks.torch.buffers import BufferLayout
from offbeat.workers.tasks.torch.denominators import Denominators
from offbeat.workers.tasks.torch.samples import Batch, WholeBatch

LOSS_PREFIX = "<loss>."  # before the names of the loss's own parameters and buffers
Place = tuple[nn.Module, str]  # the submodule that holds a tensor, and its key there
Arguments = Callable[[Any, Any], tuple[tuple[Any, ...], dict[str, Any]]]


class Objective(ABC):
    """A loss that training minimises in place of the plain one, which evaluation still reports."""

    name: str
    is_random = True
    """Whether it draws noise. If so, exact gradients are those of the plain loss."""

    @abstractmethod
    def compute(self, model: "TorchModel", inputs: object, targets: object) -> Tensor:
        """Return the loss of the loaded ``model`` on a batch."""


class TorchModel(ParameterVector):
    """Computes the loss of a module, and its derivatives, at the vector that is ``loaded``.

    Args:
        module: The network.
        loss: ``loss(outputs, targets)``, or None if the module returns its own loss.
        arguments: Turns a batch's inputs and targets into the module's arguments.
        autocast: The name of the dtype for ``torch.autocast``, or None.
    """

    objective: Objective | None = None
    has_batch_denominator = True
    """False if the loss first normalises each sample, so that batches count by their size."""

    def __init__(
        self,
        module: nn.Module,
        loss: Callable[[Any, Any], Tensor] | None,
        arguments: Arguments,
        autocast: str | None = None,
    ) -> None:
        self.module = module
        self.loss = loss
        self.arguments = arguments
        self.autocast = autocast
        super().__init__(self.trainable_parameters(), torch.device("cpu"))
        self.layout: BufferLayout | None = None
        self._locate_tensors()

    def __getstate__(self) -> dict[str, Any]:
        """Pickle the parameters' gradient hooks separately, since torch drops them."""
        hooks = [
            (
                list((p._backward_hooks or {}).values()),
                list((p._post_accumulate_grad_hooks or {}).values()),
            )
            for p in self.parameters()
        ]
        return vars(self) | {"_hooks": hooks}

    def __setstate__(self, state: dict[str, Any]) -> None:
        hooks = state.pop("_hooks")
        vars(self).update(state)
        for parameter, (before, after) in zip(self.parameters(), hooks, strict=True):
            if not parameter._backward_hooks:
                for hook in before:
                    parameter.register_hook(hook)
            if not parameter._post_accumulate_grad_hooks:
                for hook in after:
                    parameter.register_post_accumulate_grad_hook(hook)

    # -- Parameters and buffers ----------------------------------------------------------------

    def roots(self) -> dict[str, nn.Module]:
        """Return the module, and the loss if it is one, by the prefix of their tensors' names."""
        owner = getattr(self.loss, "__self__", self.loss)  # of a bound method
        if isinstance(owner, nn.Module) and owner is not self.module:
            return {"": self.module, LOSS_PREFIX: owner}
        return {"": self.module}

    def submodules(self) -> dict[str, nn.Module]:
        """Return all submodules by the prefix of their tensors' names."""
        return {
            f"{prefix}{name}." if name else prefix: part
            for prefix, root in self.roots().items()
            for name, part in root.named_modules()
        }

    def named_parameters(self) -> dict[str, Tensor]:
        """Return all parameters; one that is tied appears under its first name."""
        return self._name_tensors(lambda root: root.named_parameters())

    def named_buffers(self) -> dict[str, Tensor]:
        """Return all buffers; one that is shared appears under its first name."""
        return self._name_tensors(lambda root: root.named_buffers())

    def trainable_parameters(self) -> dict[str, Tensor]:
        """Return the parameters that require gradients."""
        return {name: p for name, p in self.named_parameters().items() if p.requires_grad}

    def _name_tensors(
        self, tensors_of: Callable[[nn.Module], Iterator[tuple[str, Tensor]]]
    ) -> dict[str, Tensor]:
        found: dict[int, tuple[str, Tensor]] = {}
        for prefix, root in self.roots().items():
            for name, tensor in tensors_of(root):
                found.setdefault(id(tensor), (prefix + name, tensor))
        return dict(found.values())

    def _locate_tensors(self) -> None:
        """Record which submodule holds each tensor, since users may replace the tensors."""
        submodules = self.submodules()

        def locate(name: str) -> Place:
            key = name.rpartition(".")[2]
            return submodules[name.removesuffix(key)], key

        stateful = self.layout.names if self.layout else []
        self._parameter_places = [locate(name) for name in self.names]
        self._buffer_places = [locate(name) for name in stateful]
        others = {name: locate(name) for name in self.named_buffers() if name not in stateful}
        self._constant_places = {
            name: (owner, key)
            for name, (owner, key) in others.items()
            if key not in getattr(owner, "_non_persistent_buffers_set", ())  # those are caches
        }
        everywhere = sum(
            1
            for root in self.roots().values()
            for _ in root.named_parameters(remove_duplicate=False)
        )
        self._sync_layers = [one for one in submodules.values() if type(one) is nn.SyncBatchNorm]
        self._tied = everywhere > len(self.named_parameters())

    def track_buffers(self, names: Sequence[str]) -> None:
        """Make these buffers per-worker state, starting from their present values."""
        buffers = self.named_buffers()
        values = {}
        for name in names:
            if name not in buffers:
                raise ConfigError(
                    f'TorchTask: stateful_buffers names "{name}", which is not a buffer of the '
                    f"model{suggest_name(name, buffers)}"
                )
            buffer = buffers[name].detach().cpu()
            if buffer.is_complex():
                raise ConfigError(
                    f'TorchTask: the complex buffer "{name}" changes in training, which is not '
                    "supported. Store it as real numbers with torch.view_as_real."
                )
            values[name] = (buffer.float() if buffer.dtype == torch.bfloat16 else buffer).numpy()
        momentum = find_norm_momentum(self.module.modules())
        self.layout = BufferLayout(values, momentum) if values else None
        self._locate_tensors()

    def to(self, device: torch.device) -> None:
        """Move the module and the loss.

        Raises:
            ConfigError: The model has a float64 tensor, and the device lacks that dtype.
        """
        for name, tensor in (self.named_parameters() | self.named_buffers()).items():
            if tensor.dtype == torch.float64 and not has_float64(device):
                raise ConfigError(
                    f'TorchTask: device "{device}" has no float64, which "{name}" is. Convert the '
                    'model and the loss with .float(), or use device="cpu".'
                )
        self.device = device
        for root in self.roots().values():
            root.to(device)
        self.loss = move_function(self.loss, device)

    def share_parameters(self, x: NDArray) -> None:
        """Make the module's own parameters views of ``x [d]``, and so free their memory."""
        # One storage for each, since a pickle would hold a shared one once per parameter.
        pieces = np.split(x, np.cumsum(self.sizes)[:-1])
        for parameter, piece in zip(self.parameters(), pieces, strict=True):
            if parameter.is_contiguous():  # a copy of the module has the same memory format
                parameter.data = torch.from_numpy(piece).view(parameter.shape)

    def parameters(self) -> list[Tensor]:
        """Return the trainable parameters, which the user may have replaced."""
        parameters = [owner._parameters[key] for owner, key in self._parameter_places]
        return cast(list[Tensor], parameters)

    def replicate(self) -> "TorchModel":
        """Return a copy for another thread. It shares the memory of all tensors."""
        shared: dict[int, Any] = {id(self.arguments): self.arguments}
        for parameter in self.named_parameters().values():
            if parameter.requires_grad:
                shared[id(parameter)] = nn.Parameter(parameter.data)
            else:
                shared[id(parameter)] = parameter
        for buffer in self.named_buffers().values():
            shared[id(buffer)] = buffer.data
        replica = copy(self)
        for root in self.roots().values():
            copy_module(root, shared)
        replica.module = shared[id(self.module)]
        if getattr(self.loss, "__self__", self.loss) in self.roots().values():
            replica.loss = deepcopy(self.loss, shared)
        replica._locate_tensors()
        return replica

    def copy_with(self, tensors: Mapping[str, NDArray], prefix: str = "") -> nn.Module:
        """Return a copy of the module, or of the loss, whose tensors have the given values."""
        if prefix not in self.roots():
            raise ConfigError("the task's loss is not a torch module, so nothing of it is trained")
        originals = self.named_parameters() | self.named_buffers()
        memo: dict[int, Any] = {}
        module = copy_module(self.roots()[prefix], memo)
        with torch.no_grad():
            for name, value in tensors.items():
                if id(originals[name]) in memo:
                    memo[id(originals[name])].copy_(torch.tensor(value))
            for part in module.modules():  # a pruned or normalised weight follows from these
                for hook in part._forward_pre_hooks.values():
                    if isinstance(hook, BasePruningMethod | WeightNorm):
                        hook(part, None)
        return module

    # -- Computing -----------------------------------------------------------------------------

    @contextmanager
    def loaded(
        self,
        x: Tensor,
        buffers: NDArray | None = None,
        channels_last: bool = False,
        guard_constants: bool = True,
    ) -> Iterator[None]:
        """Within the block, the module has the given parameters and buffers and no gradients.

        Args:
            x: The parameters ``[d]``. The module may write to this memory.
            buffers: A worker's buffers, which are copied; None for the initial ones.
            channels_last: Store convolution weights in the channels-last memory format.
            guard_constants: Check that the other buffers do not change.

        Raises:
            ConfigError: A buffer that was taken to be constant has changed.
        """
        parameters = self.parameters()
        stateful = self._list_stateful_buffers()
        own_parameters = [(p.data, p.grad) for p in parameters]
        own_buffers = [buffer.data for buffer in stateful]
        constants = self._constant_versions()
        try:
            for parameter, piece in zip(parameters, self.split(x), strict=True):
                if channels_last and piece.ndim == 4:
                    piece = torch.empty_like(piece, memory_format=torch.channels_last).copy_(piece)
                parameter.grad = None
                parameter.data = piece
            if self.layout is not None:
                self._load_buffers(stateful, self.layout.initial if buffers is None else buffers)
            with torch.enable_grad(), use_device(self.device), _unsynchronized(self._sync_layers):
                yield
        finally:
            for parameter, (data, grad) in zip(parameters, own_parameters, strict=True):
                parameter.grad = None
                parameter.data = data
                parameter.grad = grad
            for (owner, key), buffer, data in zip(
                self._buffer_places, stateful, own_buffers, strict=True
            ):
                buffer.data = data
                if owner._buffers[key] is not buffer:  # the module assigned a new tensor
                    owner._buffers[key] = buffer
        for name, version in self._constant_versions().items():
            if guard_constants and version != constants[name]:
                raise ConfigError(
                    f'TorchTask: the buffer "{name}" changed during training but not in the first '
                    f'steps, so it is not kept per worker. Pass stateful_buffers=["{name}"].'
                )

    def _list_stateful_buffers(self) -> list[Tensor]:
        return cast(list[Tensor], [owner._buffers[key] for owner, key in self._buffer_places])

    def _constant_versions(self) -> dict[str, tuple[int, int]]:
        """Return the identity and the modification count of each buffer that should not change."""
        places = self._constant_places.items()
        buffers = {name: cast(Tensor, owner._buffers[key]) for name, (owner, key) in places}
        return {name: (id(buffer), buffer._version) for name, buffer in buffers.items()}

    def _load_buffers(self, buffers: list[Tensor], row: NDArray) -> None:
        assert self.layout is not None
        layout = self.layout
        whole = torch.tensor(row)
        by_dtype: dict[torch.dtype, Sequence[Tensor]] = {}
        for index, buffer in enumerate(buffers):
            if buffer.dtype not in by_dtype:
                by_dtype[buffer.dtype] = whole.to(self.device, buffer.dtype).split(layout.sizes)
            buffer.data = by_dtype[buffer.dtype][index].view(layout.shapes[index])

    def read_buffers(self) -> NDArray | None:
        """Return the loaded module's stateful buffers as one vector; None if it has none."""
        if self.layout is None:
            return None
        buffers = self._list_stateful_buffers()
        for name, buffer, size in zip(self.layout.names, buffers, self.layout.sizes, strict=True):
            if buffer.numel() != size:
                raise ConfigError(describe_resized_buffer(name))
        pieces = [buffer.detach().reshape(-1) for buffer in buffers]
        row = np.empty(len(self.layout.initial))
        floats = [piece for piece in pieces if piece.is_floating_point()]
        others = pieces[len(floats) :]
        if floats:  # joined first, because each copy from a device waits for it
            row[: self.layout.floats] = torch.cat(floats).cpu().double().numpy()
        if others:
            row[self.layout.floats :] = torch.cat(others).cpu().numpy()
        return row

    def precision(self) -> AbstractContextManager[object]:
        """Return the context in which the forward pass and the loss are computed."""
        if self.autocast is None:
            return nullcontext()
        return torch.autocast(self.device.type, getattr(torch, self.autocast))

    def forward(self, inputs: object, targets: object) -> Any:
        """Return the module's outputs for a batch."""
        args, kwargs = self.arguments(inputs, targets)
        with self.precision():
            return self.module(*args, **kwargs)

    def compute_loss(self, outputs: object, targets: object) -> Tensor:
        """Return the loss for the module's outputs."""
        if self.loss is None:
            return extract_loss(outputs)
        with self.precision():
            return self.loss(outputs, targets)

    def plain_loss(self, inputs: object, targets: object) -> Tensor:
        """Return the loss of a batch."""
        loss: Tensor = self.compute_loss(self.forward(inputs, targets), targets)
        return loss

    def training_loss(self, inputs: object, targets: object) -> Tensor:
        """Return the loss of a batch that training minimises."""
        if self.objective is None:
            return self.plain_loss(inputs, targets)
        return self.objective.compute(self, inputs, targets)

    def compute_weighted_loss(
        self, inputs: object, targets: object, objective: Objective | None = None
    ) -> tuple[Any, Tensor, float | None]:
        """Return a batch's outputs, its loss, and what that divides by, or None if not known.

        With an ``objective``, the loss is that, and there are no outputs.
        """
        denominators = Denominators()
        outputs = None
        if objective is None:
            may_hold_loss = self.loss is None or isinstance(inputs, WholeBatch)
            with denominators if may_hold_loss else nullcontext():
                outputs = self.forward(inputs, targets)
        with denominators:
            if objective is None:
                loss = self.compute_loss(outputs, targets)
            else:
                loss = objective.compute(self, inputs, targets)
        denominator = denominators.find(loss) if self.has_batch_denominator else None
        return outputs, loss.reshape(()), denominator

    def _accumulate(
        self, batches: Sequence[Batch], differentiate: Callable[[Tensor], object]
    ) -> list[Tensor]:
        """Differentiate each batch's share of the loss that they would have as one batch.

        The total of the denominators is known only at the end. So each share is relative to the
        first batch, and ``.grad``, which must start empty, is corrected afterwards.
        """
        if len(batches) == 1:
            loss = self.training_loss(*batches[0]).reshape(())
            differentiate(loss)
            return [loss.detach().clone()]  # it may be a view of a parameter
        shares = []
        unit = 0.0  # the first denominator
        total = 0.0  # of all, in that unit
        for inputs, targets in batches:
            _, loss, denominator = self.compute_weighted_loss(inputs, targets, self.objective)
            if denominator == 0:  # nothing in this batch counts, and its gradient may be 0 / 0
                continue
            unit = unit or denominator or 0.0
            weight = 1.0 if denominator is None else denominator / unit
            share = loss * weight / len(batches)
            differentiate(share)
            shares.append(share.detach())
            total += weight
        if not shares:  # they act as one batch without labels does
            differentiate(loss)
            return [loss.detach()]
        correction = len(batches) / total
        if correction != 1:
            for parameter in self.parameters():
                if parameter.grad is not None:
                    parameter.grad.mul_(correction)
        return [share * correction for share in shares]

    def backward(self, batches: Sequence[Batch]) -> Tensor:
        """Put the gradient of the batches, taken as one, into ``.grad``, and return their loss.

        A batch whose labels are all ignored has the loss 0 / 0 and a zero gradient. PyTorch trains
        on, so that loss counts as zero. A model that has diverged has no finite gradient.
        """
        losses = self._accumulate(batches, Tensor.backward)
        # On a device, asking whether a loss is NaN would make the host wait in every step.
        if losses[0].device.type != "cpu" or any(math.isnan(loss) for loss in losses):
            is_finite = self._has_finite_gradient()
            losses = [loss.masked_fill(loss.isnan() & is_finite, 0.0) for loss in losses]
        return sum(losses[1:], losses[0])

    def _has_finite_gradient(self) -> Tensor:
        """Return a boolean on the device, from one pass over the gradients and without a copy."""
        grads = [p.grad for p in self.parameters() if p.grad is not None]
        values = [grad._values() if grad.is_sparse else grad for grad in grads]
        if not values:
            return torch.tensor(True, device=self.device)
        return torch.stack(torch._foreach_norm(values, 1)).isfinite().all()

    def multiply_hessian(self, batches: Sequence[Batch], v: Tensor) -> Tensor:
        """Return the Hessian of the batches' loss times ``v [d]``."""

        def differentiate_twice(loss: Tensor) -> None:
            gradients = torch.autograd.grad(
                loss, self.parameters(), create_graph=True, allow_unused=True
            )
            pairs = zip(gradients, self.split(v), strict=True)
            directional = sum((gradient * u).sum() for gradient, u in pairs if gradient is not None)
            if isinstance(directional, Tensor) and directional.requires_grad:  # else it is linear
                directional.backward()

        self._accumulate(batches, differentiate_twice)
        return self.read_gradient()

    def functional_loss(self, x: Tensor, inputs: object, targets: object) -> Tensor:
        """Return the loss as a pure function of ``x [d]``, for ``vmap``.

        This is not the reference: it ignores gradient hooks, and anything that reads the module's
        parameters after the forward pass sees the wrong ones.

        ``functional_call`` swaps the module's parameters while it runs, so it is not thread-safe.
        Callers hold the task lock, and threads use replicas instead.
        """
        args, kwargs = self.arguments(inputs, targets)
        parameters = dict(zip(self.names, self.split(x), strict=True))
        with self.precision():
            outputs = torch.func.functional_call(
                self.module, parameters, args, kwargs, tie_weights=self._tied
            )
        return self.compute_loss(outputs, targets)

    @contextmanager
    def evaluation_mode(self, batch_statistics: bool = False) -> Iterator[None]:
        """Within the block the model is in eval mode; then each submodule has its mode back.

        Args:
            batch_statistics: Leave the submodules that have stateful buffers in training mode.
        """
        modes = [(part, part.training) for part in self.submodules().values()]
        stateful = [owner for owner, _ in self._buffer_places if owner.training]
        roots = [(root, root.training) for root in self.roots().values()]
        for root, _ in roots:
            root.eval()
        if batch_statistics:
            for part in stateful:
                part.training = True
        # The per-sample hooks of Opacus's GradSampleModule fail in a backward pass in eval mode.
        hooked = [part for part, _ in modes if vars(part).get("hooks_enabled") is True]
        for part in hooked:
            vars(part)["hooks_enabled"] = False
        try:
            yield
        finally:
            for part in hooked:
                vars(part)["hooks_enabled"] = True
            for root, training in roots:
                root.train(training)  # a module may do more in train() than set the flag
            for part, training in modes:
                part.training = training


@contextmanager
def _unsynchronized(layers: Sequence[nn.SyncBatchNorm]) -> Iterator[None]:
    """Within the block, these ``SyncBatchNorm`` layers do not use the process group.

    Under torchrun there is one, but its ranks do not compute their jobs in step.
    """
    for layer in layers:
        vars(layer)["forward"] = partial(nn.modules.batchnorm._BatchNorm.forward, layer)
    try:
        yield
    finally:
        for layer in layers:
            vars(layer).pop("forward", None)


def move_function[Function](function: Function, device: torch.device) -> Function:
    """Return a loss, metric or augmentation whose tensors are on ``device``.

    A module is moved in place. A ``functools.partial`` with tensors, such as class weights, is made
    again. Tensors that other functions capture are out of reach.
    """
    if isinstance(function, nn.Module):
        function.to(device)
    if not isinstance(function, partial):
        return function

    def move(value: object) -> object:
        return move_tensor(value, device) if isinstance(value, Tensor) else value

    args = [move(value) for value in function.args]
    keywords = {key: move(value) for key, value in function.keywords.items()}
    given = [*function.args, *function.keywords.values()]
    if all(new is old for new, old in zip([*args, *keywords.values()], given, strict=True)):
        return function
    return cast(Function, partial(function.func, *args, **keywords))


def copy_module(module: nn.Module, memo: dict[int, Any] | None = None) -> nn.Module:
    """Return a deep copy, also of a module with pruning or the old ``weight_norm``.

    These keep a computed weight as an attribute, which ``deepcopy`` refuses.
    """
    memo = {} if memo is None else memo
    for part in module.modules():
        for value in vars(part).values():
            if isinstance(value, Tensor) and not value.is_leaf:
                memo.setdefault(id(value), value.detach().clone())
    return deepcopy(module, memo)


def extract_loss(outputs: object) -> Tensor:
    """Return the loss that a model computed itself, as Hugging Face models do."""
    if isinstance(outputs, Mapping):
        loss = outputs.get("loss")
    elif isinstance(outputs, tuple | list) and not hasattr(outputs, "loss"):
        loss = outputs[0]
    else:
        loss = getattr(outputs, "loss", outputs)
    if not isinstance(loss, Tensor):
        raise ConfigError(
            "TorchTask: with loss=None the model must return its own loss, but it returned none. "
            'Add "labels" to the samples, or pass a loss function.'
        )
    return loss


def describe_resized_buffer(name: str) -> str:
    """Return the error message for a stateful buffer whose size changes."""
    return (
        f'TorchTask: the buffer "{name}" changes its size in training, so it cannot be kept per '
        "worker. If that happens only in the first step, pass one batch through the model first."
    )
