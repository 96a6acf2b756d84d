"""How often, and on how many samples, a run evaluates a torch task by default."""

import math
from dataclasses import replace

from offbeat.runtime.experiment.settings import EVALUATIONS, Evaluate, Stop
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.contract import VALIDATION

SHARE = 0.1  # the cost of evaluation, as a share of the cost of training
PASSES = 3  # a training sample costs about so many forward passes
WANTED_EVALUATIONS = 10  # for which the subsets of a short run are made smaller
ENDS = 2  # further evaluations: the first, and the final one with its backward pass
MIN_SAMPLES = 128
MAX_SAMPLES = 2048
MAX_BATCHES = 64  # in a subset: a small batch size means that samples are expensive
SMALL_SAMPLES = 4096  # a training set up to this size is evaluated whole at the end,
SMALL_WORK = 1e10  # if that takes no more multiply-adds than this


def evaluates_subsets(task: object) -> bool:
    """Return whether ``evaluate.samples`` and ``evaluate.grad_norm`` apply to the task."""
    return isinstance(task, TorchTask) and task.evaluates_subsets


def is_small(task: TorchTask) -> bool:
    """Return whether one evaluation of the whole training set takes next to no time."""
    samples = task.count_samples()["train"]
    return samples <= SMALL_SAMPLES and samples * task.shortcuts.sample_work <= SMALL_WORK


def default_samples(task: TorchTask) -> int | None:
    """Return the subset size for a run that sets its own interval; None for all samples."""
    if task.batch == "full":
        return None
    limit = min(MAX_SAMPLES, max(MIN_SAMPLES, MAX_BATCHES * task.batch))
    return max(limit, task.count_samples()["train"]) if is_small(task) else limit


def plan_evaluation(
    task: TorchTask,
    given: Evaluate,
    stop: Stop,
    *,
    gradients: float | None,
    step_gradients: int,
    in_steps: bool,
    nodes: int,
    gossip: bool,
) -> Evaluate:
    """Return ``given`` with an interval and a subset size that cost about a tenth of training.

    A run that may end at an evaluation gets at least ten. With a target the first ones come
    sooner, as often as they cost no more than the training between them.

    Args:
        task: The task.
        given: Settings without an interval.
        stop: When the run ends.
        gradients: About how many the run computes; None if that is not known.
        step_gradients: About how many one step takes.
        in_steps: Whether to give the interval in steps and not in gradients.
        nodes: How many nodes' own models each evaluation measures too.
        gossip: Whether it measures the training loss of the farthest node too.
    """
    sizes = task.count_samples()
    gradient_cost = PASSES * sizes["train"] / task.gradients_per_epoch
    passes = dict.fromkeys(sizes, 1 + nodes)
    passes["train"] += gossip + task.recompute_buffers + PASSES * bool(given.grad_norm)
    budget = None if gradients is None else SHARE * gradient_cost * gradients
    is_monitored = given.monitor is not None or VALIDATION in sizes
    samples = given.samples or default_samples(task) or "all"
    if given.samples is None and samples != "all" and not (stop.reads_metrics and is_small(task)):
        affordable = min(int(samples), MAX_SAMPLES) / 2
        if budget is not None:
            affordable = budget / ((WANTED_EVALUATIONS + ENDS) * sum(passes.values()) + PASSES)
        samples = min(int(samples), max(MIN_SAMPLES, int(affordable)))
    counts = {
        name: size if samples == "all" else min(size, samples) for name, size in sizes.items()
    }
    if VALIDATION in sizes:  # it is always evaluated whole
        counts[VALIDATION] = sizes[VALIDATION]
    cost = sum(passes[name] * count for name, count in counts.items())
    if gradients is None or budget is None:
        interval = cost / (SHARE * gradient_cost)
    else:
        between = (budget - PASSES * counts["train"]) // cost - ENDS
        fewest = WANTED_EVALUATIONS if stop.reads_metrics or is_monitored else 1
        interval = gradients / min(max(between, fewest), EVALUATIONS)
    unit = step_gradients if in_steps else 1
    every = math.ceil(interval / unit)
    # At least a step, since the model does not change within one.
    soonest = math.ceil(max(cost / gradient_cost, step_gradients) / unit)
    initial = soonest if stop.targets and soonest < every else None
    if in_steps:
        return replace(given, samples=samples, steps=every, initial=initial)
    return replace(given, samples=samples, gradients=every, initial=initial)
