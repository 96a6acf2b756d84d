"""Networks that bear the loss of half their neurons, and the ways between them.

Shevchenko, Mondelli, Landscape Connectivity and Dropout Stability of SGD Solutions for
Over-parameterized Neural Networks, ICML 2020 (arXiv:1912.10095): the wider a network, the less it
loses, and two that lose little are connected.  Neurons are exchangeable: the first are kept.
"""

from itertools import pairwise
from typing import Any

from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Share
from offbeat.workers.probes.contract import PROBES, Probe
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import Guarded
from offbeat.workers.tasks.mlp import MLP
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["Dropout", "dropout_stability", "layers", "thinned", "way"]


def layers(task: Task, x: NDArray) -> list[tuple[NDArray, NDArray]]:
    """Views of the weights ``[in, out]`` and biases ``[out]`` of an ``mlp``'s ``x [d]``."""
    model = getattr(task, "model", None)
    if not isinstance(model, MLP):
        raise ConfigError(
            "the neurons of this task are not known. dropout-stability takes mlp or a torch task, "
            "and the way through halves takes mlp."
        )
    views = model.layers(x[None])
    return [(weights[0], bias[0, 0]) for weights, bias in views]


def thinned(task: Task, x: NDArray, keep: float) -> NDArray:
    """``x`` with a share of each hidden layer's neurons, whose outgoing weights grow in turn."""
    own = task.task if isinstance(task, Guarded) else task
    if isinstance(own, TorchTask):
        return _thin_module(own, x, keep)
    y = x.copy()
    for weights, _ in layers(task, y)[1:]:
        first = max(1, int(keep * len(weights)))
        weights[:first] *= len(weights) / first
        weights[first:] = 0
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
        first = max(1, int(keep * width))
        weights[:, :first] *= width / first
        weights[:, first:] = 0
    return y


class Dropout(Probe):
    """See ``dropout_stability``."""

    def __init__(self, keep: float) -> None:
        self.keep = keep

    def measure(self, task: Task, x: NDArray, models: NDArray) -> dict[str, float]:
        """``dropout``: what the loss gains."""
        y = thinned(task, x, self.keep)
        return {"dropout": task.evaluate(y)["loss"] - task.evaluate(x)["loss"]}


@PROBES.register("dropout-stability")
def dropout_stability(keep: Share = 0.5) -> Dropout:
    """What the loss gains where only some neurons of each hidden layer are kept.

    It takes ``mlp``, or a torch model whose Linear and Conv layers form one chain.

    Args:
        keep: their share.
    """
    return Dropout(keep)


def way(task: Task, a: NDArray, b: NDArray) -> list[NDArray]:
    """Corners of a way from a to b, networks of one hidden layer, through halves of both.

    From each corner to the next only outgoing weights change, in which the loss is convex, or
    neurons without any: nowhere is it above the corners', which are a, b, and halves of them.
    """
    if len(layers(task, a)) != 2:
        raise ConfigError("the way through halves is known for one hidden layer")
    half = len(layers(task, a)[1][0]) // 2
    start = thinned(task, a, 0.5)
    end = thinned(task, b, 0.5)
    (into_b, bias_b), (out_b, last_b) = layers(task, end)

    corners = [a, start]

    def then(change: Any) -> None:
        corners.append(corners[-1].copy())
        change(*layers(task, corners[-1]))

    def learn(first: Any, last: Any) -> None:  # idle neurons what those of b's half know
        first[0][:, -half:], first[1][-half:] = into_b[:, :half], bias_b[:half]

    def hand_over(first: Any, last: Any) -> None:
        last[0][:], last[0][-half:], last[1][:] = 0, out_b[:half], last_b

    def copy(first: Any, last: Any) -> None:
        first[0][:, :half], first[1][:half] = into_b[:, :half], bias_b[:half]

    def hand_back(first: Any, last: Any) -> None:
        last[0][:], last[0][:half] = 0, out_b[:half]

    for change in (learn, hand_over, copy, hand_back):
        then(change)
    return [*corners, end, b]
