"""The worker side of independent subnetwork training, by coordinates or by neurons."""

import logging
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from operator import itemgetter
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.ist import dealt
from offbeat.algorithms.server.neurons import Axis, HiddenLayer, NeuronLayout
from offbeat.core.registry import Positive, PositiveInt
from offbeat.core.tensors import to_numpy
from offbeat.workers.layout import find_module, find_tensor_shapes, is_network, unwrap_task
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.work.contract import WORK, WorkerState, get_update_size
from offbeat.workers.work.corrected import Corrected
from offbeat.workers.work.optimizers.builtin import SGD
from offbeat.workers.work.steps import LocalSteps
from offbeat.workers.work.subspace import SubspaceTask, scatter, train_in_subspace

if TYPE_CHECKING:
    from torch import nn


log = logging.getLogger("offbeat")


class SubnetworkSteps(Corrected):
    """Local SGD on a worker's own coordinates P, with all others zero: y <- y - lr P g(y)."""

    def __init__(self, lr: float, steps: int, parts: int) -> None:
        self.steps = steps
        self.parts = parts
        self.lr = lr

    @property
    def inner(self) -> LocalSteps:
        """The steps on the worker's own coordinates."""
        return LocalSteps(SGD(self.lr, 0.0), self.steps)

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the worker's own coordinates of ``x``, padded to ``update_size``."""
        part = np.zeros(get_update_size(self, x.size), x.dtype)
        indices = dealt(int(note.get("key", 0)), int(note.get("slot", 0)), self.parts, x.size)
        part[: len(indices)] = x[indices]
        return part

    def server_input_shapes(self, d: int) -> dict[str, tuple[int, ...]]:
        """Declare the partition's seed, "key", and the index of the worker's part, "slot"."""
        return {"key": (), "slot": ()}

    def update_size(self, d: int) -> int:
        """Return the size of the largest part."""
        return -(-d // self.parts)

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        x = to_numpy(x)
        d = task.dim
        inner = self.inner
        losses = np.zeros(len(x))
        updates = np.zeros_like(x)
        for j, row in enumerate(x):
            key = int(kept["key"][j])
            slot = int(kept["slot"][j])
            job = slice(j, j + 1)
            indices = dealt(key, slot, self.parts, d)
            place = partial(scatter, indices, d)
            subspace = SubspaceTask(task, place(row[: len(indices)]), place, itemgetter(indices))
            losses[job], update = train_in_subspace(
                inner, subspace, worker[job], draw[job], steps[job]
            )
            updates[j, : len(indices)] = update[0]
        return losses, updates


class NeuronSteps(SubnetworkSteps):
    """Local steps on a worker's own neurons; on its own coordinates if the model has none.

    Outgoing weights are multiplied by the number of parts during a job, so that the next layer's
    input keeps its size. The learning rate applies to the weights without that factor.
    """

    binds_to_task = True
    neuron_layout: NeuronLayout | None = None

    def __init__(self, lr: float, steps: int, parts: int, batch_norm: bool = False) -> None:
        super().__init__(lr, steps, parts)
        self.batch_norm = batch_norm

    def for_task(self, task: Task) -> "NeuronSteps":
        """Return this work with the hidden layers of ``task``."""
        shapes = find_tensor_shapes(task)
        hidden = find_hidden_layers(task, self.batch_norm)
        layers = [layer for layer in hidden if layer.width >= self.parts]
        bound = NeuronSteps(self.lr, self.steps, self.parts, self.batch_norm)
        bound.spec = self.spec
        if layers:
            bound.neuron_layout = NeuronLayout(shapes, layers)
            bound.needs_recomputed_buffers = self.batch_norm
        elif is_network(task):
            log.warning(
                "ist: the model has no hidden layer that can be divided among %d workers: two "
                "linear or convolutional layers in a row, with %s between them. "
                "It is split by single coordinates instead, which trains networks poorly.",
                self.parts,
                "no normalisation but BatchNorm or stateless InstanceNorm"
                if self.batch_norm
                else "no normalisation",
            )
        return bound

    def update_size(self, d: int) -> int:
        """Return the size of the largest subnetwork."""
        if self.neuron_layout is None:
            return super().update_size(d)
        return len(self.neuron_layout.find_subnetwork(0, 0, self.parts).entries)

    def reads(self, task: Task, x: NDArray, shard: int, note: WorkerState) -> NDArray:
        """Return the parameters of the worker's subnetwork, padded to ``update_size``."""
        if self.neuron_layout is None:
            return super().reads(task, x, shard, note)
        key = int(note.get("key", 0))
        slot = int(note.get("slot", 0))
        entries = self.neuron_layout.find_subnetwork(key, slot, self.parts).entries
        return np.pad(x[entries], (0, get_update_size(self, x.size) - len(entries)))

    def update(
        self,
        task: Task,
        x: NDArray,
        worker: NDArray,
        draw: NDArray,
        steps: NDArray,
        kept: WorkerState,
    ) -> tuple[NDArray, NDArray]:
        if self.neuron_layout is None:
            return super().update(task, x, worker, draw, steps, kept)
        x = to_numpy(x)
        losses = np.zeros(len(x))
        updates = np.zeros_like(x)
        for j, row in enumerate(x):
            job = slice(j, j + 1)
            key = int(kept["key"][j])
            slot = int(kept["slot"][j])
            entries, scale, _ = self.neuron_layout.find_subnetwork(key, slot, self.parts)
            start = scatter(entries, task.dim, (scale * row[: len(entries)]).astype(x.dtype))
            place = partial(_scatter_scaled, entries, scale.astype(x.dtype), task.dim)
            subspace = SubspaceTask(task, start, place, itemgetter(entries))
            losses[job], update = train_in_subspace(
                self.inner, subspace, worker[job], draw[job], steps[job]
            )
            updates[j, : len(entries)] = update[0]
        return losses, updates


def _scatter_scaled(entries: NDArray, scale: NDArray, d: int, values: NDArray) -> NDArray:
    return scatter(entries, d, scale * values)


def find_hidden_layers(task: Task, batch_norm: bool = False) -> list[HiddenLayer]:
    """Return the hidden layers of a built-in perceptron or a torch module; none for other tasks."""
    model = getattr(unwrap_task(task), "model", None)
    if isinstance(model, MLP):  # weights are [in, out], each followed by its bias
        return [
            HiddenLayer(width, [Axis(2 * index, 1), Axis(2 * index + 1, 0)], Axis(2 * index + 2, 0))
            for index, (_, width) in enumerate(model.shapes[:-1])
        ]
    module = find_module(task)
    if module is None:
        return []
    tensors = {name: index for index, name in enumerate(unwrap_task(task).tensor_names)}
    layers = []
    for first, *norms, second in _find_connected_layers(module, batch_norm):
        if f"{first}.weight" in tensors and f"{second}.weight" in tensors:  # trainable, not tied
            names = [f"{layer}.{kind}" for layer in (first, *norms) for kind in ("weight", "bias")]
            incoming = [Axis(tensors[name], 0) for name in names if name in tensors]
            width = len(module.get_parameter(f"{first}.weight"))
            layers.append(HiddenLayer(width, incoming, Axis(tensors[f"{second}.weight"], 1)))
    return layers


def _find_connected_layers(module: "nn.Module", batch_norm: bool) -> Iterator[tuple[str, ...]]:
    """Yield the names of each two layers of which the first feeds the second.

    With ``batch_norm``, a normalisation of single channels may be between them, and is named too.

    The order of definition stands in for the order of computation. It is trusted where the sizes
    of all layers form one chain, within an ``nn.Sequential``, and in a feed-forward block that
    widens and narrows. Across a normalisation, it is trusted within one block.
    """
    from torch import nn

    dense = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
    channel_norm = nn.modules.batchnorm._NormBase
    norms: tuple[type, ...] = (nn.LayerNorm, nn.GroupNorm, channel_norm)
    if batch_norm:  # runs without it divide across these, unless they have parameters
        norms += (nn.RMSNorm, nn.LocalResponseNorm)
    stages = [
        (name, layer)
        for name, layer in module.named_modules()
        if name and (isinstance(layer, norms) or list(layer.parameters(recurse=False)))
    ]

    def feeds(first: nn.Module, second: nn.Module) -> bool:
        if not (isinstance(first, dense) and isinstance(second, dense)):
            return False
        if getattr(first, "groups", 1) > 1 or getattr(second, "groups", 1) > 1:
            return False
        outputs = first.weight.shape[0]
        inputs = second.weight.shape[1]
        flattened = isinstance(second, nn.Linear) and not isinstance(first, nn.Linear)
        return inputs % outputs == 0 if flattened else inputs == outputs

    weighted = [layer for _, layer in stages if isinstance(layer, dense)]
    one_chain = all(feeds(first, second) for first, second in pairwise(weighted))
    for (first_name, first), (second_name, second) in pairwise(stages):
        if not feeds(first, second):
            continue
        parent = first_name.rpartition(".")[0]
        siblings = parent == second_name.rpartition(".")[0]
        in_order = isinstance(module.get_submodule(parent), nn.Sequential)
        widens = isinstance(first, nn.Linear) and first.out_features > first.in_features
        if one_chain or (siblings and (in_order or widens)):
            yield first_name, second_name
    if not batch_norm:
        return

    def find_block(name: str) -> str:
        """Return the innermost module with several layers, around which a shortcut may lead."""
        while name := name.rpartition(".")[0]:
            if sum(isinstance(one, dense) for one in module.get_submodule(name).modules()) > 1:
                break
        return name

    for start in range(len(stages) - 2):
        names, (first, norm, second) = zip(*stages[start : start + 3], strict=True)
        if not (isinstance(norm, channel_norm) and feeds(first, second)):
            continue
        if norm.track_running_stats and not isinstance(norm, nn.modules.batchnorm._BatchNorm):
            continue  # only BatchNorm's statistics can be recomputed
        fits = norm.num_features in (first.weight.shape[0], second.weight.shape[1])
        if fits and find_block(names[0]) == find_block(names[2]):
            yield names


@WORK.register("subnetwork-steps")
def subnetwork_steps(
    lr: Positive = 0.1,
    *,
    steps: PositiveInt = 10,
    parts: PositiveInt = 4,
    batch_norm: bool | None = None,
) -> NeuronSteps:
    """The worker side of ``ist``: trains a worker's own neurons, or else its own coordinates.

    Args:
        lr: The learning rate of a local step.
        steps: The local steps of a job.
        parts: The number of subnetworks.
        batch_norm: Also divide layers that BatchNorm or InstanceNorm follows. ``ist`` sets it.
    """
    return NeuronSteps(lr, steps, parts, bool(batch_norm))


@WORK.register("ist")
def ist_steps(
    lr: Positive = 0.1, *, steps: PositiveInt = 10, parts: PositiveInt = 4
) -> SubnetworkSteps:
    """The worker side of the method ``ist``, which splits any model by coordinates.

    Args:
        lr: Learning rate of the local steps.
        steps: Number of local steps per job.
        parts: Number of parts into which the model is split.
    """
    return SubnetworkSteps(lr, steps, parts)
