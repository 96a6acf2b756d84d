"""Dropout stability: how much a network loses with half its neurons, and paths between networks.

Shevchenko, Mondelli, Landscape Connectivity and Dropout Stability of SGD Solutions for
Over-parameterized Neural Networks, ICML 2020 (arXiv:1912.10095). Wider networks lose less, and two
stable networks are connected by a low-loss path. Neurons are exchangeable, so we keep the first.
"""

from itertools import pairwise

from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Share
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import Guarded
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.torch.task import TorchTask


def layers(task: Task, x: NDArray) -> list[tuple[NDArray, NDArray]]:
    """Return views of each layer's weights ``[in, out]`` and bias ``[out]`` in an MLP's ``x``."""
    model = getattr(task, "model", None)
    if not isinstance(model, MLP):
        raise ConfigError(
            "the neurons of this task are not known. dropout-stability takes mlp or a torch task, "
            "and the connecting path takes mlp."
        )
    views = model.layers(x[None])
    return [(weights[0], bias[0, 0]) for weights, bias in views]


def thinned(task: Task, x: NDArray, keep: float) -> NDArray:
    """Return ``x`` with a share ``keep`` of each hidden layer, and rescaled outgoing weights."""
    unwrapped = task.task if isinstance(task, Guarded) else task
    if isinstance(unwrapped, TorchTask):
        return _thin_module(unwrapped, x, keep)
    y = x.copy()
    for weights, _ in layers(task, y)[1:]:
        num_kept = max(1, int(keep * len(weights)))
        weights[:num_kept] *= len(weights) / num_kept
        weights[num_kept:] = 0
    return y


def _thin_module(task: TorchTask, x: NDArray, keep: float) -> NDArray:
    """Return ``thinned`` of a torch model, whose neurons are a convolution's channels too."""
    from offbeat.workers.tasks.torch.layers import find_chain

    y = x.copy()
    shapes = dict(task.shapes)
    for before, name in pairwise(find_chain(task, "dropout-stability")):
        width = shapes[f"{before}.weight"][0]
        shape = shapes[f"{name}.weight"]
        is_flattened = len(shapes[f"{before}.weight"]) > len(shape) == 2 and shape[1] % width == 0
        if shape[1] != width and not is_flattened:
            raise ConfigError(
                f'dropout-stability: "{name}" has {shape[1]} inputs, which do not match the '
                f'{width} neurons of "{before}". Grouped convolutions and gates are not supported.'
            )
        weights = y[task.parts[f"{name}.weight"]].reshape(shape[0], width, -1)
        num_kept = max(1, int(keep * width))
        weights[:, :num_kept] *= width / num_kept
        weights[:, num_kept:] = 0
    return y


class Dropout(Probe):
    """Measures the loss increase when only a share ``keep`` of the hidden neurons remains."""

    def __init__(self, keep: float) -> None:
        self.keep = keep

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """Return the loss increase as ``dropout``."""
        y = thinned(task, x, self.keep)
        return {"dropout": task.evaluate(y)["loss"] - task.evaluate(x)["loss"]}


@PROBES.register("dropout-stability")
def dropout_stability(keep: Share = 0.5) -> Dropout:
    """The increase in loss when only some neurons of each hidden layer are kept.

    It supports ``mlp``, and torch models whose Linear and Conv layers form one chain.

    Args:
        keep: Fraction of the neurons to keep.
    """
    return Dropout(keep)


def way(task: Task, a: NDArray, b: NDArray) -> list[NDArray]:
    """Return the corners of a low-loss polygonal path between two one-hidden-layer networks.

    Each segment changes only outgoing weights, in which the loss is convex, or neurons whose
    outgoing weights are zero. The loss on the path therefore never exceeds that of ``a``, ``b`` and
    their halved versions.

    Raises:
        ConfigError: The task is not an MLP with one hidden layer.
    """
    if len(layers(task, a)) != 2:
        raise ConfigError("The connecting path is known only for one hidden layer.")
    half = len(layers(task, a)[1][0]) // 2
    end = thinned(task, b, 0.5)
    (b_in, b_bias), (b_out, b_out_bias) = layers(task, end)
    corners = [a, thinned(task, a, 0.5)]

    def add_corner() -> list[tuple[NDArray, NDArray]]:
        corners.append(corners[-1].copy())
        return layers(task, corners[-1])

    # Copy b's active neurons into the idle half.
    (weights, bias), _ = add_corner()
    weights[:, -half:] = b_in[:, :half]
    bias[-half:] = b_bias[:half]
    # Switch the output over to them.
    _, (weights, bias) = add_corner()
    weights[:] = 0
    weights[-half:] = b_out[:half]
    bias[:] = b_out_bias
    # Copy them into the first half, which is now idle.
    (weights, bias), _ = add_corner()
    weights[:, :half] = b_in[:, :half]
    bias[:half] = b_bias[:half]
    # Switch the output back to the first half.
    _, (weights, _) = add_corner()
    weights[:] = 0
    weights[:half] = b_out[:half]
    return [*corners, end, b]
