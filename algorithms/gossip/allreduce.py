"""Synchronous data-parallel training: every worker steps on the mean of all workers' gradients.

    g = mean_i g_i ;  u <- beta u + g ;  x <- x - lr u          Nesterov: x <- x - lr (g + beta u)

All workers hold the same model, as under torch's DistributedDataParallel. A run's ``optimizer`` is
applied to the mean gradient, so Adam gives the iterates of Adam on the whole batch. If the work is
local steps, g is the mean pseudo-gradient and this is local SGD or DiLoCo without a server.

With a compressor, g is the mean of ``compression.partition``.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, NamedTuple

from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.base import ALGORITHMS, OptimizerUse
from offbeat.algorithms.compression.contract import Compressor
from offbeat.algorithms.gossip.contract import Gossip, Node
from offbeat.algorithms.gossip.ddp_hooks import MIN_START_STEP, HookName, make_hook
from offbeat.core.errors import ConfigError
from offbeat.core.missing_gradients import add_weight_decay
from offbeat.core.registry import Fraction, Positive, PositiveInt
from offbeat.core.tensors import get_namespace
from offbeat.topologies.all_reduce import Scheme

__all__ = ["AllReduceAdam", "AllReduceSGD", "allreduce"]

ADAM_BETA2 = 0.999
ADAM_EPS = 1e-8


class MeanClip(NamedTuple):
    """Clips the mean gradient and then adds weight decay, as ``clip_grad_norm_`` and SGD do."""

    norm: float
    weight_decay: float
    optional_parts: Sequence[slice] = ()

    def apply(self, mean: NDArray, x: NDArray) -> NDArray:
        """Return the gradient to step on, for one worker's ``[d]`` or all workers' ``[n, d]``."""
        length = get_namespace(mean).linalg.vecdot(mean, mean)[..., None] ** 0.5
        clipped: NDArray = mean / (length / self.norm).clip(min=1)
        if not self.weight_decay:
            return clipped
        return add_weight_decay(clipped, self.weight_decay * x, self.optional_parts)


class AllReduceSGD(Gossip):
    """SGD on the global mean of the workers' gradients. ``allreduce`` describes the arguments."""

    _family: Literal["all-reduce", "gradient rounds"] = "all-reduce"
    asynchronous = False
    optimizer_use: OptimizerUse = "mean"
    mean_clip: MeanClip | None = None  # set by a run that clips and has no optimiser

    def __init__(
        self,
        lr: float,
        momentum: float,
        nesterov: bool,
        scheme: Scheme,
        compressor: str | Compressor = "identity",
    ) -> None:
        super().__init__({}, compressor)
        self.lr = lr
        self.momentum = momentum
        self.nesterov = nesterov
        self.allreduce_scheme = scheme
        if self.adds_by_parts:
            self._check_compressor()

    def _check_compressor(self) -> None:
        from offbeat.algorithms.compression.partition import can_partition

        if not can_partition(self.compressor):
            raise ConfigError(
                f"compressor: an all-reduce cannot add gradients of {self.compressor}. Use "
                '"int8", "int4", "rotated2" or "bf16"; or a method that takes any compressor, such '
                'as "async-diloco" or "choco".'
            )
        if self.allreduce_scheme != "ring":
            raise ConfigError(
                f"scheme: with {self.compressor}, each node sends directly to all others, so "
                f'"{self.allreduce_scheme}" does not apply. Leave scheme out.'
            )

    def validate_compressor(self, d: int) -> None:
        """Accept it: it sends no single messages, and ``_check_compressor`` has seen the rest."""

    @property
    def adds_by_parts(self) -> bool:
        """Whether its all-reduce is that of ``compression.partition``."""
        return not self.exact

    @property
    def is_plain_sgd(self) -> bool:
        """True, except in subclasses, which may take another step."""
        return type(self) is AllReduceSGD

    def make_mean_clip(
        self, norm: float, weight_decay: float, optional_parts: Sequence[slice] = ()
    ) -> MeanClip:
        """Return the ``mean_clip`` for a run with these settings."""
        return MeanClip(norm, weight_decay, optional_parts)

    def init(self, node: Node) -> None:
        node.steps = 0
        if self.mean_optimizer is not None:
            node.optimizer_state = self.mean_optimizer.init_state(node.x)
        else:
            node.u = 0 * node.x if self.momentum else None

    def ask(self, node: Node) -> NDArray:
        """Return the model, at which the next gradient is computed."""
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Contribute the gradient to the global mean."""
        node.all_reduce(gradient)

    def apply_global_mean(self, node: Node, mean: NDArray) -> None:
        """Take a step on the mean gradient."""
        if self.mean_optimizer is not None:
            state = node.optimizer_state
            node.x = self.mean_optimizer.step_in_place(node.x, mean, state, node.steps)
        else:
            if self.mean_clip is not None:
                mean = self.mean_clip.apply(mean, node.x)
            node.x = node.x - self.lr * self._update_direction(node, mean)
        node.steps += 1

    def _update_direction(self, node: Node, g: NDArray) -> NDArray:
        """Update the momentum with ``g``, and return the step for a learning rate of 1."""
        if not self.momentum:
            return g
        node.u = g if node.u is None else self.momentum * node.u + g
        direction: NDArray = g + self.momentum * node.u if self.nesterov else node.u
        return direction


class AllReduceAdam(AllReduceSGD):
    """Adam on the global mean, with ``momentum`` as beta1: an outer optimiser of DiLoCo."""

    def init(self, node: Node) -> None:
        node.steps = 0
        node.u = node.v = 0 * node.x

    def _update_direction(self, node: Node, g: NDArray) -> NDArray:
        t = node.steps + 1
        node.u = self.momentum * node.u + (1 - self.momentum) * g
        node.v = ADAM_BETA2 * node.v + (1 - ADAM_BETA2) * (g * g)
        root = get_namespace(g).sqrt(node.v / (1 - ADAM_BETA2**t)) + ADAM_EPS
        direction: NDArray = node.u / (1 - self.momentum**t) / root
        return direction


@ALGORITHMS.register("allreduce")
def allreduce(
    lr: Positive = 0.1,
    momentum: Fraction = 0.0,
    nesterov: bool = False,
    scheme: Scheme = "ring",
    compressor: str | Compressor | None = None,
    hook: HookName | None = None,
    rank: PositiveInt | None = None,
    start_step: Annotated[int, Field(ge=MIN_START_STEP)] | None = None,
) -> AllReduceSGD:
    """Synchronous SGD with an all-reduce of the gradients, as in DistributedDataParallel.

    Args:
        lr: Learning rate of the mean gradient.
        momentum: Momentum, in [0, 1).
        nesterov: Use Nesterov's form of momentum instead of the heavy ball.
        scheme: How the mean is computed. "ring" needs the least bandwidth per worker, "tree" has
            few steps for any number of workers, and "halving" has both for 2^k workers.
        compressor: "bf16", "int8" or "int4", with error feedback. They send 2, 3.9 or 7.7 times
            fewer bytes than float32, at any number of workers. "rotated2" and "rotated1" send 15
            and 28 times fewer, with unbiased noise in place of error feedback. For SGD and Muon,
            "rotated2" feeds its errors back too.
        hook: "bf16" or "powersgd": PyTorch's communication hook, as in ``ddp(hook=bf16)``. It is
            only for a script on an emulated fleet.
        rank: PowerSGD's ``matrix_approximation_rank``; 4 by default.
        start_step: Its ``start_powerSGD_iter``, the number of uncompressed steps; 2 by default.
    """
    if nesterov and not momentum:
        raise ConfigError("allreduce: nesterov=true has no effect without momentum. Set both.")
    method = AllReduceSGD(lr, momentum, nesterov, scheme, compressor or "identity")
    if make_hook(hook, rank, start_step) and not (method.exact and scheme == "ring"):
        option = "scheme" if method.exact else "compressor"
        raise ConfigError(f"hook: PyTorch's hook takes no {option}. Remove one of the two.")
    return method
