"""The layers of a user's torch module, found by running it on a few samples."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import torch
from torch import Tensor, nn

from offbeat.core.errors import ConfigError
from offbeat.workers.tasks.torch.samples import leaves
from offbeat.workers.tasks.torch.task import TorchTask

WEIGHT_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
Edit = Callable[[str, Tensor], Tensor | None]  # of a layer's name and a tensor; None keeps it


class LayerCall(NamedTuple):
    """A linear or convolutional layer in one forward pass."""

    name: str
    input: Tensor
    output: Tensor


@contextmanager
def intercept(
    module: nn.Module, names: Sequence[str], before: Edit | None = None, after: Edit | None = None
) -> Iterator[None]:
    """Within the block, ``before`` may replace the named layers' inputs, and ``after`` outputs."""
    with ExitStack() as hooks:
        for name in names:
            layer = module.get_submodule(name)
            if before is not None:
                handle = layer.register_forward_pre_hook(
                    lambda _, args, name=name: before(name, args[0])
                )
                hooks.callback(handle.remove)
            if after is not None:
                handle = layer.register_forward_hook(
                    lambda _, args, output, name=name: after(name, output)
                )
                hooks.callback(handle.remove)
        yield


@contextmanager
def trial_batch(task: TorchTask) -> Iterator[tuple[object, object]]:
    """Yield the inputs and targets of a few samples, with the model loaded and in eval mode."""
    trial = task.trial
    model = task.torch_model
    with trial.seeding(), model.loaded(trial.x.clone()), model.evaluation_mode():
        yield trial.load_batch(trial.rows)


def trace_layers(
    task: TorchTask, batch: tuple[object, object], cut: bool = False
) -> tuple[list[LayerCall], Tensor]:
    """Return the calls of the loaded model's weight layers in their order, and the loss.

    With ``cut``, no gradient flows back from a layer to its input.
    """
    model = task.torch_model
    names = [name for name, part in model.module.named_modules() if isinstance(part, WEIGHT_LAYERS)]
    inputs: dict[str, Tensor] = {}
    calls: list[LayerCall] = []

    def before(name: str, given: Tensor) -> Tensor | None:
        inputs[name] = given
        return given.detach() if cut else None

    def after(name: str, output: Tensor) -> None:
        calls.append(LayerCall(name, inputs[name], output))

    with intercept(model.module, names, before, after):
        loss = model.compute_loss(model.forward(*batch), batch[1])
    return calls, loss


def find_chain(task: TorchTask, user: str) -> list[str]:
    """Return the names of the weight layers, if each is fed by the one before it alone.

    Raises:
        ConfigError: The model is not such a chain. The message names ``user``, the caller.
    """
    module = task.torch_model.module
    with trial_batch(task) as batch:
        calls, loss = trace_layers(task, batch, cut=True)
        names = [call.name for call in calls]
        problem = ""
        frozen = [name for name in names if f"{name}.weight" not in task.tensor_names]
        if len(names) < 2:
            problem = f"it calls {len(names)} such layer(s), so it has no hidden neurons"
        elif len(set(names)) < len(names):
            problem = f'it calls "{max(names, key=names.count)}" more than once'
        elif frozen:
            problem = f'the weight of "{frozen[0]}" is frozen, tied or computed'
        else:
            weights = {name: module.get_parameter(f"{name}.weight") for name in names}
            receivers = [(f'"{call.name}"', call.input) for call in calls[1:]]
            for name, (receiver, tensor) in zip(
                names, [*receivers, ("the loss", loss)], strict=True
            ):
                if _find_sources(tensor, weights) != [name]:
                    problem = f'{receiver} is not fed by "{name}" alone, as with a skip connection'
                    break
    if problem:
        raise ConfigError(
            f"{user} needs a model whose Linear and Conv layers form one chain, but {problem}. "
            "Use a plain feed-forward network."
        )
    return names


def _find_sources(tensor: Tensor, weights: Mapping[str, Tensor]) -> list[str]:
    if not tensor.requires_grad:
        return []
    found = torch.autograd.grad(
        tensor.sum(), list(weights.values()), retain_graph=True, allow_unused=True
    )
    return [name for name, gradient in zip(weights, found, strict=True) if gradient is not None]


def find_classifier(task: TorchTask, user: str) -> tuple[str, int]:
    """Return the name of the linear layer that scores the classes, and their number.

    Raises:
        ConfigError: The model does not end in such a layer, or the targets are no class indices.
    """
    with trial_batch(task) as batch, torch.no_grad():
        calls, _ = trace_layers(task, batch)
    names = [call.name for call in calls]
    targets = batch[1]
    module = task.torch_model.module
    if (
        not calls
        or not isinstance(module.get_submodule(names[-1]), nn.Linear)
        or names.count(names[-1]) > 1
    ):
        raise ConfigError(
            f"{user} needs a model that ends in an nn.Linear with a row for each class."
        )
    scores = calls[-1].output
    is_index = isinstance(targets, Tensor) and not targets.is_floating_point()
    if (
        scores.ndim != 2
        or scores.shape[1] < 2
        or not is_index
        or leaves(targets)[0].shape != scores.shape[:1]
    ):
        raise ConfigError(
            f"{user} needs scores of shape [batch, classes] and one integer class for each sample, "
            f'but "{names[-1]}" returns shape {list(scores.shape)} and the targets are '
            f"{_describe(targets)}."
        )
    return names[-1], scores.shape[1]


def find_float_input(inputs: object, targets: object, user: str) -> Tensor:
    """Return the one floating-point tensor among a batch's inputs.

    Raises:
        ConfigError: There is none, as with token ids, or there are several.
    """
    floats = [part for part in leaves(inputs) if part.is_floating_point() and part is not targets]
    if len(floats) != 1:
        raise ConfigError(
            f"{user} changes the model's input, which must be one floating-point tensor, but the "
            f"inputs are {_describe(inputs)}. Token ids cannot be perturbed; pass embeddings."
        )
    found: Tensor = floats[0]
    return found


def _describe(tree: object) -> str:
    parts = [f"{str(part.dtype).removeprefix('torch.')}{list(part.shape)}" for part in leaves(tree)]
    return ", ".join(parts) or "no tensors"
