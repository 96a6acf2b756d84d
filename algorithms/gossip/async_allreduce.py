"""An all-reduce of gradients that does not wait for late workers: AsGrad without a server.

All workers hold one model x and one optimiser state. A round closes when the punctual workers are
ready. A late worker sends zeros, and its gradient joins a later round. With the set S of a round's
gradients, of b_j samples each, the optimiser steps on

    weights="samples"    g = sum_S b_j g_j / sum_S b_j
    weights="equal"      g = sum_S r_j g_j / n       r_j: the rounds since worker j's last gradient

If nobody is late, both are DistributedDataParallel. If S has fewer than n / 2 gradients, or mostly
stale ones, there is no step, and the next round adds to it.

This is pure asynchronous SGD with waiting (Islamov, Safaryan and Alistarh, AsGrad, AISTATS 2024),
with the server's state on every worker. Unlike there, a punctual worker waits for the round that
has its gradient: a few very stale gradients are harmless, but many slightly stale ones are not.

With ``overlap`` it waits only for the round before, and computes at x_k + 2 (x_k - x_{k-1}).
"""

from typing import Literal, cast

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression.contract import Compressor
from offbeat.algorithms.gossip.allreduce import AllReduceSGD
from offbeat.core.array_types import Array, as_declared
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, NonNegativeInt, Positive

__all__ = ["async_allreduce"]

Weights = Literal["samples", "equal"]

LOOK_AHEAD = 2.0  # in steps; one alone leaves a part of the delay's cost


class AsyncAllReduce(AllReduceSGD):
    """The arithmetic of ``async-allreduce``, which describes the arguments."""

    _family = "gradient rounds"

    def __init__(
        self,
        lr: float,
        momentum: float,
        weights: Weights,
        max_delay: int,
        compressor: str | Compressor,
        overlap: bool,
        max_grad_norm: float | None,
    ) -> None:
        super().__init__(lr, momentum, False, "ring", compressor)
        self.weights = weights
        self.max_delay = max_delay
        self.usual_delay = int(overlap)  # the age of a punctual gradient
        self.max_grad_norm = max_grad_norm

    def is_enough(self, gradients: int, stale: int, nodes: int) -> bool:
        """Return whether to step on that many ``gradients``, of which some are ``stale``."""
        return 2 * gradients >= nodes and 2 * stale <= gradients

    def extrapolate[ArrayT: Array](self, x: ArrayT, previous: ArrayT) -> ArrayT:
        """Return where to compute a gradient with overlap, given the last two models."""
        step = as_declared(x) - as_declared(previous)
        return cast(ArrayT, as_declared(x) + LOOK_AHEAD * step)


@ALGORITHMS.register("async-allreduce")
def async_allreduce(
    *,
    lr: Positive = 0.1,
    momentum: Fraction = 0.0,
    weights: Weights = "samples",
    max_delay: NonNegativeInt = 32,
    compressor: str | Compressor = "identity",
    overlap: bool = False,
    max_grad_norm: Positive | None = None,
) -> AsyncAllReduce:
    """DistributedDataParallel without the wait: a late worker's gradient joins a later round.

    Args:
        lr: Learning rate of the mean gradient, in a run without an optimiser.
        momentum: Momentum, in [0, 1), likewise.
        weights: "samples" counts every sample equally, which suits shuffled data. "equal" gives
            all workers the same influence, for workers with different data.
        max_delay: A gradient whose model is more steps old than this is dropped and counted.
        compressor: "bf16", "int8" or "int4", with error feedback; or "rotated2" or "rotated1".
        overlap: Compute the next gradient during the transfer, at an extrapolated model. It can
            diverge at a learning rate that DistributedDataParallel survives.
        max_grad_norm: Clip the mean gradient to this norm, as ``clip_grad_norm_`` does.
    """
    if overlap and not max_delay:
        raise ConfigError(
            "max_delay: with overlap every gradient is one step old, so 0 would drop them all. "
            "Use at least 1."
        )
    return AsyncAllReduce(lr, momentum, weights, max_delay, compressor, overlap, max_grad_norm)
