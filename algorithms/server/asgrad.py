"""AsGrad: A Sharp Unified Analysis of Asynchronous-SGD Algorithms.

Islamov, Safaryan, Alistarh, AISTATS 2024 (arXiv:2310.20452). Every method of this family applies

    x_{t+1} = x_t - gamma g_{i_t}(x_{pi_t})

They differ only in which worker gets the job that replaces the one just applied. A job carries the
model from the moment it is *assigned*, and a busy worker queues it. With ``wait`` = b, results are
applied as they arrive, and after b of them b new jobs are assigned with the same model.
With a run's ``optimizer``, the server takes its step on g instead, which the theory does not cover.

The authors' released simulator computes a reassigned job on the wrong worker's data, and never
starts a job that was queued on a busy worker. We reproduce neither. Which of the waiting and
shuffle-once variants the paper runs asynchronously is UNVERIFIED against its full text.
"""

from offbeat.algorithms.server.contract import ALGORITHMS
from offbeat.algorithms.server.method import (
    Finisher,
    GradientMethod,
    Method,
    Permuted,
    Schedule,
    StepSize,
    Uniform,
)
from offbeat.core.registry import Positive, PositiveInt

__all__ = [
    "minibatch",
    "pure",
    "random",
    "random_reshuffling",
    "sgd",
    "shuffle_once",
    "shuffle_once_sgd",
    "shuffled",
]


@ALGORITHMS.register("pure")
def pure(*, lr: Positive = 0.1, wait: PositiveInt = 1) -> Method:
    """Pure asynchronous SGD: the worker that finishes gets the next job (AsGrad, k_{t+1} = i_t).

    Fast workers contribute more, so it minimises sum_i p_i f_i with p_i proportional to speed.

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs. With n, this is minibatch SGD.
    """
    return GradientMethod(Schedule(Finisher(), wait), [StepSize(lr)])


@ALGORITHMS.register("random")
def random(*, lr: Positive = 0.1, wait: PositiveInt = 1) -> Method:
    """Random asynchronous SGD: the next job goes to a uniformly random worker (AsGrad).

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs. Their workers are drawn
            with replacement (UNVERIFIED against the paper).
    """
    return GradientMethod(Schedule(Uniform(), wait), [StepSize(lr)])


@ALGORITHMS.register("shuffled")
def shuffled(*, lr: Positive = 0.1, wait: PositiveInt = 1) -> Method:
    """Shuffled asynchronous SGD: jobs follow a permutation redrawn every n assignments (AsGrad).

    Args:
        lr: Learning rate.
        wait: Number of results to collect before assigning new jobs.
    """
    return GradientMethod(Schedule(Permuted(), wait), [StepSize(lr)])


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
