"""AsGrad: A Sharp Unified Analysis of Asynchronous-SGD Algorithms.

Islamov, Safaryan, Alistarh, AISTATS 2024 (arXiv:2310.20452). Every method of this family applies

    x_{t+1} = x_t - gamma g_{i_t}(x_{pi_t})

They differ only in which worker gets the job that replaces the one just applied. A job carries the
model from the moment it is *assigned*, and a busy worker queues it. With ``wait`` = b, results are
applied as they arrive, and after b of them b new jobs are assigned with the same model.
With a run's ``optimizer``, they step as ``asgrad`` does. With ``lr=1`` as well, that optimiser
takes a whole step on each g. The theory covers neither.

The authors' released simulator computes a reassigned job on the wrong worker's data, and never
starts a job that was queued on a busy worker. We reproduce neither. Which of the waiting and
shuffle-once variants the paper runs asynchronously is UNVERIFIED against its full text.
"""

from collections.abc import Mapping
from typing import Any, Literal

from offbeat.algorithms.server.arithmetic import divide
from offbeat.algorithms.server.contract import ALGORITHMS, Update
from offbeat.algorithms.server.method import (
    Finisher,
    GradientMethod,
    Method,
    Permuted,
    Schedule,
    StepSize,
    Uniform,
    set_compressor,
)
from offbeat.core.registry import Positive, PositiveInt

__all__ = [
    "asgrad_preset",
    "minibatch",
    "pure",
    "random",
    "random_reshuffling",
    "sgd",
    "shuffle_once",
    "shuffle_once_sgd",
    "shuffled",
    "shuffled_auto",
]


@ALGORITHMS.register("pure")
def pure(*, lr: Positive = 0.1, wait: PositiveInt = 1, compressor: str | None = None) -> Method:
    """Pure asynchronous SGD: the worker that finishes gets the next job (AsGrad, k_{t+1} = i_t).

    Fast workers contribute more, so it minimises sum_i p_i f_i with p_i proportional to speed.

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs. With n, this is minibatch SGD.
        compressor: Compresses the gradients with error feedback, as "int8" and "int4" do.
    """
    return set_compressor(GradientMethod(Schedule(Finisher(), wait), [StepSize(lr)]), compressor)


@ALGORITHMS.register("random")
def random(*, lr: Positive = 0.1, wait: PositiveInt = 1, compressor: str | None = None) -> Method:
    """Random asynchronous SGD: the next job goes to a uniformly random worker (AsGrad).

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs. Their workers are drawn
            with replacement (UNVERIFIED against the paper).
        compressor: Compresses the gradients with error feedback, as "int8" and "int4" do.
    """
    return set_compressor(GradientMethod(Schedule(Uniform(), wait), [StepSize(lr)]), compressor)


@ALGORITHMS.register("shuffled")
def shuffled(*, lr: Positive = 0.1, wait: PositiveInt = 1, compressor: str | None = None) -> Method:
    """Shuffled asynchronous SGD: jobs follow a permutation redrawn every n assignments (AsGrad).

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs.
        compressor: Compresses the gradients with error feedback, as "int8" and "int4" do.
    """
    return set_compressor(GradientMethod(Schedule(Permuted(), wait), [StepSize(lr)]), compressor)


class LookAheadMethod(GradientMethod):
    """Takes DistributedDataParallel's step in n parts, and starts each job where that is going."""

    _spreads_steps = True
    schedule: Schedule

    def adopt_plan(self, paper: Any, options: Mapping[str, Any]) -> None:
        """Assign the jobs as a ``paper``'s method of this family does."""
        self.schedule = paper.schedule

    def arrive(self, server: Any, update: Update) -> None:
        if not getattr(server, "has_optimizer", False):  # so there is no momentum
            self._step(server, update, divide(update.payload, server.n), self.rules)
            self.schedule.arrived(server, update)
            return
        before = server.x
        self._step(server, update, update.payload, self.rules)
        self.schedule.arrived(server, update, server.extrapolate(before) if server.n > 1 else None)


@ALGORITHMS.register("asgrad")
def asgrad_preset(*, lr: Positive = 0.1, compressor: str | None = None) -> Method:
    """``shuffled`` that keeps the optimiser's momentum. Keep the settings of DDP.

    With n workers, and SGD, Adam, AdamW or RMSprop with the momentum b (its first beta) and the
    second beta b2:

        on each arrival   the optimiser steps with b^(1/n), b2^(1/n) and lr / n
                          Adam, RMSprop: times the size of a gradient over that of the mean of n
                          SGD, RMSprop: times (1 - b^(1/n)) / (1 - b)
        a new job         starts from x + 2 b n (x - x_before)

    Here x_before is the model before that step. The paper has neither momentum nor an optimiser,
    and its jobs start from x. Momentum on late gradients oscillates, so a gradient is taken where
    the model is heading, as DANA (Hakimi et al., 2019) does for SGD. The constants are our own,
    and have no proof. Without momentum, nothing is extrapolated. A job that replaces a lost one
    starts from x. With ``balance`` and shuffled data, a gradient counts as its samples do.
    With bfloat16 weights no beta is raised above 63/64.

    Any other optimiser, and one with step hooks or sparse updates, takes one step with its own
    settings on the mean of each n gradients. A job then starts 2 b of those steps ahead.

    Args:
        lr: Learning rate of the mean of n gradients, in a run without an optimiser.
        compressor: Compresses the gradients with error feedback, as "int8" and "int4" do. A script
            can also use "rotated2", which sends half of int4's bytes and needs no feedback.
    """
    return set_compressor(LookAheadMethod(Schedule(Permuted()), [StepSize(lr)]), compressor)


@ALGORITHMS.register("shuffled-auto")
def shuffled_auto(
    *,
    lr: Positive = 0.1,
    compressor: str | None = None,
    rate: Literal["measured", "fixed"] | None = None,
) -> Method:
    """Another name for ``asgrad``.

    Args:
        lr: Learning rate of the mean of n gradients, in a run without an optimiser.
        compressor: Compresses the gradients with error feedback, as "int8" and "int4" do.
        rate: With "fixed", Adam's rate gets no measured factor.
    """
    return asgrad_preset(lr=lr, compressor=compressor)


@ALGORITHMS.register("shuffle-once")
def shuffle_once(*, lr: Positive = 0.1, wait: PositiveInt = 1) -> Method:
    """Shuffled asynchronous SGD with one fixed permutation (UNVERIFIED against the paper).

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs.
    """
    return GradientMethod(Schedule(Permuted(once=True), wait), [StepSize(lr)])


@ALGORITHMS.register("minibatch")
def minibatch(*, lr: Positive = 0.1, batch: PositiveInt | None = None) -> Method:
    """Synchronous minibatch SGD: distinct workers compute gradients at the same model.

    Args:
        lr: Learning rate of each gradient, so a round moves the model by lr times their sum.
        batch: Number of workers per round. None uses all workers.
    """
    return GradientMethod(Schedule(Permuted(period=batch), batch, synchronous=True), [StepSize(lr)])


@ALGORITHMS.register("random-reshuffling")
def random_reshuffling(*, lr: Positive = 0.1, batch: PositiveInt = 1) -> Method:
    """Synchronous SGD that visits the workers in a new random order in each pass.

    Args:
        lr: Learning rate of each gradient.
        batch: Number of workers per round.
    """
    return GradientMethod(Schedule(Permuted(), batch, synchronous=True), [StepSize(lr)])


@ALGORITHMS.register("shuffle-once-sgd")
def shuffle_once_sgd(*, lr: Positive = 0.1, batch: PositiveInt = 1) -> Method:
    """Synchronous SGD that visits the workers in the same random order in each pass.

    Args:
        lr: Learning rate of each gradient.
        batch: Number of workers per round.
    """
    return GradientMethod(Schedule(Permuted(once=True), batch, synchronous=True), [StepSize(lr)])


@ALGORITHMS.register("sgd")
def sgd(*, lr: Positive = 0.1) -> Method:
    """Sequential SGD: one uniformly random worker at a time, with no staleness.

    Args:
        lr: Learning rate.
    """
    return GradientMethod(Schedule(Uniform(), synchronous=True), [StepSize(lr)])
