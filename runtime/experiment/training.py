"""How a run's optimiser, schedule and epochs apply to its method."""

import math
from contextlib import suppress
from copy import copy
from dataclasses import replace
from inspect import signature
from typing import TYPE_CHECKING, Any, TypeGuard

from offbeat.algorithms.base import ALGORITHMS, OptimizerUse, find_default_work, get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.presets import apply_preset, has_preset_rules, is_bare
from offbeat.algorithms.server import Algorithm, Cohorts
from offbeat.algorithms.server.method import BarrierMean, Buffer, GradientMethod, Schedule, StepSize
from offbeat.core.errors import ConfigError
from offbeat.core.state import hash_state, is_offbeat_class
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.contract import Task
from offbeat.workers.tasks.isolation import guarded, is_builtin
from offbeat.workers.work.configured import find_gradient_clip, find_local_epochs
from offbeat.workers.work.contract import Work, as_work

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.allreduce import AllReduceSGD
    from offbeat.algorithms.gossip.async_allreduce import AsyncAllReduce
    from offbeat.algorithms.gossip.async_diloco import OuterRounds
    from offbeat.algorithms.server.nesterov_auto import AutoDelayed, CorrectedDelayed

STEPPED_BY_METHOD = ("mean", "tracked", "server")  # with these uses, workers compute only gradients
WITHOUT_CORRECTION = 'If their data are alike, use "delayed-nesterov-auto(correct_drift=false)".'
DRIFT_NEEDS_GRADIENT = (
    "optimizer: to correct the drift between the workers' data, it must step on one dense "
    f"gradient, which LBFGS and SparseAdam do not. Use another, such as AdamW. {WITHOUT_CORRECTION}"
)


def find_optimizer_use(method: Algorithm | Gossip) -> OptimizerUse:
    """Return how ``method`` treats the update of a torch optimiser; None if it takes none."""
    if method.optimizer_use in ("tracked", "server"):
        # A user's subclass may take a step of its own, which would then have a learning rate of 1.
        owner = next(cls for cls in type(method).__mro__ if "optimizer_use" in vars(cls))
        is_inherited = is_offbeat_class(owner) and "optimizer_use" not in vars(method)
        has_own_momentum = bool(getattr(method, "momentum", 0))  # as momentum-tracking does
        if (is_inherited and not is_builtin(method)) or has_own_momentum:
            return "outer" if "local-steps" in method.compatible_work else None
    return method.optimizer_use or ("outer" if "local-steps" in method.compatible_work else None)


def is_modified(method: Algorithm | Gossip) -> bool:
    """Return whether a method has other attributes than its spec would give a new one."""
    assert method.spec is not None
    built = ALGORITHMS[method.spec.name](**method.spec.options)
    own, new = vars(method), vars(apply_preset(built) if has_preset_rules(method.spec) else built)
    for name in own.keys() - {"spec", "optimizer_use"}:
        with suppress(ConfigError, RecursionError):  # such as a generator, which has no hash
            if name not in new or hash_state(own[name]) != hash_state(new[name]):
                return True
    return False


def fit_bare_name[Method: Algorithm | Gossip](method: Method) -> Method:
    """Return the method for a run with a torch optimiser: a bare name gets its preset's rules."""
    has_bare_name = method.spec is not None and is_bare(method.spec) and is_builtin(method)
    if not has_bare_name or is_modified(method):
        return method
    preset: Method = apply_preset(method)
    return preset


def describe_declaration(method: Algorithm | Gossip) -> str:
    """Return how a custom method can take an optimiser; "" for a built-in one."""
    if is_builtin(method) and method.spec:
        return ""
    if isinstance(method, Gossip):
        return ' A custom method can declare optimizer_use = "step".'
    return (
        ' For the optimiser to step on what server.apply gets, declare optimizer_use = "server", '
        'and have no attribute "momentum".'
    )


def adapt_to_optimizer(method: Any) -> tuple[Any, str]:
    """Return the method for a run with an optimiser, and a note if an option of it is ignored.

    Raises:
        ConfigError: The method is its own optimiser.
    """
    name = get_method_name(method)
    use = find_optimizer_use(method)
    if use is None:
        declare = describe_declaration(method)
        raise ConfigError(
            f"optimizer: {name} is its own optimiser and cannot use another. Remove optimizer, and "
            "set the method's lr and the run's weight_decay and scheduler; or choose a method that "
            f"takes one, such as motef, dsgt, choco, shuffled or diloco.{declare}"
        )
    if use == "outer":
        return method, ""
    if method.spec is not None and has_preset_rules(method.spec):
        return copy(method), ""
    if getattr(method, "momentum", 0):
        raise ConfigError(
            f"optimizer: {name} has momentum={method.momentum}, which would come on top of the "
            "optimiser's step. Set the momentum in the optimiser only."
        )
    spec = method.spec
    if spec is not None and "lr" in spec.options:
        lr = spec.options["lr"]
        factory = ALGORITHMS[spec.name]
        default = signature(factory).parameters["lr"].default
        adapted = factory(**{**spec.options, "lr": 1.0})
        if method.optimizer_use != adapted.optimizer_use:  # the user has declared it
            adapted.optimizer_use = method.optimizer_use
        elif use == "server" and is_modified(method):
            raise ConfigError(
                f"optimizer: this {name} was modified after it was created, and the change would "
                "be lost. Pass an unmodified one, or remove optimizer."
            )
    else:
        lr = default = getattr(method, "lr", 1.0)
        adapted = copy(method)
        adapted.lr = 1.0
    if lr in (default, 1.0):
        return adapted, ""
    return adapted, f"{name}: lr={lr} is ignored, because the optimiser sets the learning rate."


def list_loop_warnings(method: Algorithm | Gossip) -> list[str]:
    """Return a warning if a default rate for gradients scales the steps of a user's own loop."""
    spec = method.spec
    if spec is None or "lr" not in spec.options or find_optimizer_use(method) == "outer":
        return []
    lr = spec.options["lr"]
    if lr in (1, None) or lr != signature(ALGORITHMS[spec.name]).parameters["lr"].default:
        return []
    return [
        f"{spec.name}: its default lr={lr} multiplies the steps of the loop's optimiser. For whole "
        f'steps, write "{spec.name}(lr=1)".'
    ]


def has_shuffled_data(task: Task) -> bool:
    """Return whether all workers' samples are alike. A task without a partition counts as such."""
    if isinstance(task, TorchTask):
        return task.task_data.clients is None and task.data_division.options.partition == "iid"
    spec = getattr(task, "spec", None)
    return spec is None or bool(spec.options.get("partition", "iid") == "iid")


def is_known_to_share_data(task: Task) -> bool:
    """Return whether the task says that its workers have shuffled parts of one data set."""
    spec = getattr(task, "spec", None)
    has_partition = isinstance(task, TorchTask) or bool(spec and "partition" in spec.options)
    return has_partition and has_shuffled_data(task)


def derives_outer_momentum(method: object) -> TypeGuard["AutoDelayed"]:
    """Return whether it has the rules of "delayed-nesterov-auto"."""
    return hasattr(method, "find_corrected_momentum")


def follows_data(method: object) -> TypeGuard["AutoDelayed"]:
    """Return whether it corrects the drift unless the workers' data are known to be shared."""
    return derives_outer_momentum(method) and method.follows_data


def keeps_whole_batches(task: Task, method: Algorithm | Gossip) -> bool:
    """Return whether dividing a step by speed changes only who computes a sample of its mean."""
    return isinstance(method, Gossip) and has_shuffled_data(task)


def spreads_steps(method: object) -> bool:
    """Return whether n of its gradients make up one step of its optimiser, as in "asgrad"."""
    return bool(getattr(method, "_spreads_steps", False))


def weighs_micro_batches(task: Task, method: Algorithm | Gossip) -> bool:
    """Return whether a gradient of a divided step counts in proportion to its micro-batches."""
    return spreads_steps(method) and has_shuffled_data(task)


def corrects_drift(method: object) -> TypeGuard["CorrectedDelayed"]:
    """Return whether the method is delayed Nesterov with control variates from its first job on."""
    return bool(getattr(method, "corrects_drift", False))


def has_gradient_jobs(method: Algorithm | Gossip) -> bool:
    """Return whether it is a server method whose job is one gradient."""
    return not isinstance(method, Gossip) and find_default_work(method) == "gradient"


def has_local_jobs_in_script(method: Algorithm | Gossip) -> bool:
    """Return whether it is a form of delayed Nesterov, for whose local steps scripts have code."""
    return getattr(method, "_family", None) == "delayed nesterov" and is_builtin(method)


def is_asgrad(method: Algorithm | Gossip) -> TypeGuard[GradientMethod]:
    """Return whether the method only assigns jobs, and takes one plain step on each gradient."""
    if not (isinstance(method, GradientMethod) and is_builtin(method)):
        return False
    is_asynchronous = type(method.schedule) is Schedule and not method.schedule.synchronous
    return is_asynchronous and [type(rule) for rule in method.rules] == [StepSize]


def has_replicated_server(method: Algorithm | Gossip) -> bool:
    """Return whether a script can take the method's jobs, with its own copy of the server."""
    is_in_rounds = find_optimizer_use(method) == "outer"
    return has_local_jobs_in_script(method) or (has_gradient_jobs(method) and not is_in_rounds)


def can_divide_steps(method: Algorithm | Gossip) -> bool:
    """Return whether ``method`` takes balance="micro-batches": its nodes keep one pace."""
    if not (isinstance(method, Gossip) and method.synchronous):
        return is_asgrad(method) or corrects_drift(method)
    return bool(method.channels) or method.optimizer_use == "mean"


def find_epoch_gradients(task: Task, work: Work) -> float | None:
    """Return the number of gradients in an epoch; None if the task has no data set."""
    epochs = find_local_epochs(work)  # in which a short minibatch is a gradient too
    return guarded(task).gradients_per_epoch if epochs is None else float(epochs.batches.sum())


def count_epoch_gradients(task: Task, work: Work, setting: str) -> float:
    """Return the number of gradients in an epoch.

    Raises:
        ConfigError: The task has no data set.
    """
    gradients = find_epoch_gradients(task, work)
    if gradients is None:
        name = task.spec.name if getattr(task, "spec", None) and task.spec else type(task).__name__
        raise ConfigError(
            f"{setting}: the task {name} has no data set of known size, so it has no epochs. Count "
            "steps or gradients instead."
        )
    return gradients


def convert_epochs[Rule: (Stop, Evaluate)](
    rule: Rule, task: Task, work: Work, round_gradients: int | None
) -> Rule:
    """Return a ``Stop`` or an ``Evaluate`` that counts gradients or rounds instead of epochs.

    Args:
        rule: The stop rules or the evaluation intervals.
        task: The task, which knows the size of an epoch.
        work: The configured work.
        round_gradients: The gradients in a round of synchronous gossip, which counts whole rounds
            so that every engine stops at the same one; None for other runs.
    """
    if rule.epochs is None:
        return rule
    setting = f"{type(rule).__name__.lower()}.epochs"
    count = rule.epochs * count_epoch_gradients(task, work, setting) / (round_gradients or 1)
    count = max(1, math.ceil(count - 1e-9) if isinstance(rule, Stop) else round(count))
    key = "steps" if round_gradients else "gradients"
    converted: dict[str, Any] = {key: min(count, getattr(rule, key) or count)}
    return replace(rule, epochs=None, **converted)


def get_cohort(method: Algorithm | Gossip) -> int | None:
    """Return how many workers a method samples for each round; None if it samples none."""
    return getattr(getattr(method, "schedule", method), "sampled_per_round", None)


def is_all_reduce_sgd(method: object) -> TypeGuard["AllReduceSGD"]:
    """Return whether all nodes take the same step, on the mean of their results."""
    return getattr(method, "_family", None) == "all-reduce"


def has_outer_rounds(method: object) -> TypeGuard["OuterRounds"]:
    """Return whether a job is one local step, and the runtime decides when a round ends."""
    return getattr(method, "_family", None) == "outer rounds"


def count_warmup_rounds(method: object) -> int:
    """Return the number of first rounds that are one step on the mean gradient each."""
    return method.warmup_steps if has_outer_rounds(method) else 0


def has_gradient_rounds(method: object) -> TypeGuard["AsyncAllReduce"]:
    """Return whether all nodes step on the mean of those gradients that are ready in time."""
    return getattr(method, "_family", None) == "gradient rounds"


def can_lose_nodes(method: object) -> bool:
    """Return whether its rounds depend on timing, so that they may as well lack a node."""
    return has_gradient_rounds(method) or (has_outer_rounds(method) and method.is_timed)


def has_unequal_jobs(method: object) -> bool:
    """Return whether the nodes may finish different numbers of jobs in a round."""
    return has_outer_rounds(method) or has_gradient_rounds(method)


def is_gradient_or_clip(work: Work) -> bool:
    """Return whether the work asks for one plain gradient, and at most for clipping."""
    rule: Any = as_work(work)
    if find_gradient_clip(rule) is None:
        return bool(rule.is_plain_gradient)
    return not (rule.warmup or rule.total or rule.fresh or rule.epochs)


def estimate_step_gradients(method: Algorithm | Gossip, workers: int, local_steps: int) -> int:
    """Return about how many gradients one server step or one round of gossip takes."""
    if isinstance(method, Gossip):
        return workers * local_steps
    workers = get_cohort(method) or workers
    if isinstance(method, Cohorts):
        return workers * local_steps
    for rule in getattr(method, "rules", ()):
        if isinstance(rule, BarrierMean):
            return workers * local_steps
        if isinstance(rule, Buffer):
            return rule.size * local_steps
    return local_steps


def estimate_gradients(stop: Stop, task: Task, work: Work, step_gradients: int) -> float | None:
    """Return about how many gradients a run computes; None if it ends by time alone."""
    ends = [stop.gradients, stop.steps and stop.steps * step_gradients]
    if stop.epochs is not None:
        ends.append(stop.epochs * count_epoch_gradients(task, work, "stop.epochs"))  # type: ignore[arg-type]
    return min((end for end in ends if end), default=None)
