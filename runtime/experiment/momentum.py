"""Keeps the momentum of a run's optimiser from coming on top of its method's."""

from typing import TYPE_CHECKING, Any, TypeGuard

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.contract import Tracking
from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import DiscardStale
from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.training import find_optimizer_use, spreads_steps
from offbeat.workers.work.optimizers.builtin import SGD
from offbeat.workers.work.optimizers.momentum import (
    Measurement,
    StepChanges,
    StepForm,
    find_momentum,
    find_noise_factor,
    is_adaptive,
)
from offbeat.workers.work.optimizers.short_steps import has_known_steps, has_step_hooks
from offbeat.workers.work.optimizers.trial_steps import find_traits

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from offbeat.algorithms.server.nesterov_auto import AutoDelayed

DEFAULT_LAM = 0.1
MAX_EXCESS = 0.45  # of a momentum over the suitable one, without a warning


def replaces_momentum(method: Algorithm | Gossip) -> TypeGuard[Tracking]:
    """Return whether the method's momentum takes the place of the optimiser's."""
    if not isinstance(method, Tracking) or not method.has_own_momentum:
        return False
    return method.lam < 1 and find_optimizer_use(method) == "tracked"


def find_rate_factor(method: Algorithm | Gossip) -> float:
    """Return the fixed factor by which the method shortens the steps of an Adam."""
    if replaces_momentum(method) and method._keeps_step_length:
        return find_noise_factor(method.lam)
    return 1.0


def find_step_changes(method: Algorithm | Gossip, workers: int) -> StepChanges | None:
    """Return how the method changes the optimiser's steps; None if they stay as they are."""
    if spreads_steps(method) and workers > 1:
        measurement = _plan_measurement(method, workers, None)
        return StepChanges(parts=workers, measurement=measurement, form=StepForm.SHORT)
    if not replaces_momentum(method):
        return None
    return StepChanges(
        find_rate_factor(method), measurement=_plan_measurement(method, workers, method.lam)
    )


def _measures_steps(method: Algorithm | Gossip) -> bool:
    """Return whether the method is a preset that measures the length of its steps."""
    is_preset = spreads_steps(method) or getattr(method, "_keeps_step_length", False)
    return is_preset and method.spec is not None and method.spec.options.get("rate") != "fixed"


def _plan_measurement(
    method: Algorithm | Gossip, workers: int, lam: float | None
) -> Measurement | None:
    if method.spec is None or not _measures_steps(method):
        return None
    is_required = method.spec.name != "motef-auto" or method.spec.options.get("rate") == "measured"
    return Measurement(method.spec.name, workers, lam, is_required)


def needs_whole_steps(optimizer: "Optimizer", skips_parts: bool = False) -> bool:
    """Return whether AsGrad cannot divide its steps, for a model that perhaps ``skips_parts``."""
    return skips_parts or not has_known_steps(optimizer) or has_step_hooks(optimizer)


def fit_outer_momentum(method: "AutoDelayed", optimizer: object, workers: int, steps: int) -> str:
    """Set it in place for the local ``optimizer``, and return a note on all settings."""
    assert method.spec is not None
    momentum = method.fit_momentum(workers, is_sgd(optimizer))
    kind = "the optimiser" if optimizer is None else type(optimizer).__name__
    data = ""
    if method.corrects_drift:
        data = " It corrects each gradient for the drift of its worker's data."
    elif method.follows_data:
        data = " Unless the workers are known to share their data, it also corrects their drift."
    return (
        f"{method.spec.name}: up to {steps} local steps of {kind} at its own rate, "
        f"{'DyLU, ' if method.schedule.local else ''}and outer lr="
        f"{method.spec.options.get('lr', 1):g} and momentum={momentum:g} for {workers} "
        f"workers.{data}"
    )


def is_sgd(optimizer: Any) -> bool:
    """Return whether the steps of a torch optimiser, or of one of ours, follow its gradients."""
    if not hasattr(optimizer, "param_groups"):
        return isinstance(optimizer, SGD)
    traits = [find_traits(optimizer, group) for group in optimizer.param_groups]
    return all(one is not None and one.is_linear for one in traits)


def _suggest_momentum(concurrency: int) -> float:
    """Return the momentum for a server's optimiser with that many jobs in flight.

    The values come from examples/benchmark/momentum.toml.
    """
    if concurrency == 1:
        return 0.9
    return 0.5 if concurrency < 4 else 0.0


def fit_momentum(
    method: Algorithm | Gossip, optimizer: "Optimizer", workers: int, skips_parts: bool = False
) -> list[str]:
    """Give MoTEF the optimiser's momentum, and return the notes on momentum for any method.

    Args:
        method: What ``adapt_to_optimizer`` returned. It is changed in place.
        optimizer: The run's optimiser, which is only read.
        workers: The size of the fleet.
        skips_parts: Whether some batches give some parameters no gradient.

    Raises:
        ConfigError: The optimiser does not work without its momentum.
    """
    if replaces_momentum(method):
        return _move_momentum(method, optimizer)
    if find_optimizer_use(method) != "server":
        return []
    if find_step_changes(method, workers):
        return [_describe_spread_step(method, optimizer, workers, skips_parts)]
    concurrency = _count_concurrent_jobs(method, workers)
    momentum = find_momentum(optimizer)
    suitable = _suggest_momentum(concurrency)
    if concurrency == 1 or momentum <= suitable + MAX_EXCESS:
        return []
    betas = optimizer.param_groups[0].get("betas")
    option = f"betas=[{suitable}, {float(betas[1]):g}]" if betas else f"momentum={suitable}"
    return [
        f"optimizer: the delays of {concurrency} workers already act as momentum, so a momentum of "
        f'{momentum:g} on top usually trains worse. Try {option}, or "asgrad".'
    ]


def _describe_spread_step(
    method: Algorithm | Gossip, optimizer: "Optimizer", workers: int, skips_parts: bool
) -> str:
    name, kind = get_method_name(method), type(optimizer).__name__
    if "train_mode" in optimizer.param_groups[0]:
        raise ConfigError(
            f"optimizer: {name} extrapolates the weights, which this schedule-free {kind} changes "
            'itself. Use another optimiser, or "allreduce".'
        )
    if needs_whole_steps(optimizer, skips_parts):
        return (
            f"{name}: {kind} takes one step on the mean of each {workers} gradients, with its own "
            "settings. Each gradient is taken where the model is heading."
        )
    note = f"{name}: {kind} takes 1/{workers} of a step on each worker's gradient."
    if momentum := find_momentum(optimizer):
        note += (
            f" It keeps its momentum of {momentum:g}, and each gradient is taken where the model "
            "is heading."
        )
    if _measures_steps(method) and is_adaptive(optimizer, optimizer.param_groups[0]):
        note += " A measured factor keeps its steps as long as DDP's."
    return note


def _move_momentum(method: Tracking, optimizer: "Optimizer") -> list[str]:
    name = get_method_name(method)
    kind = type(optimizer).__name__
    momentum = find_momentum(optimizer)
    if "train_mode" in optimizer.param_groups[0] or momentum >= 1:  # the first is schedule-free
        raise ConfigError(
            f"optimizer: {name} replaces the optimiser's momentum by a moving average, which this "
            f'{kind} does not allow. Use another optimiser, or "choco".'
        )
    groups, is_measured = optimizer.param_groups, _measures_steps(method)
    if not all(find_traits(optimizer, group) for group in groups):
        method.lam = 1.0
        return [
            f"{name}: trial steps do not show how to replace the momentum of {kind}, so it keeps "
            "its own settings, and steps on the tracked gradient (lam=1)."
        ]
    if momentum and method.spec is not None and method.lam == DEFAULT_LAM:
        method.lam = round(1 - momentum, 12)
    has_factor = any(is_adaptive(optimizer, group) for group in groups)
    if method._keeps_step_length:
        rate = f"{find_rate_factor(method) if has_factor else 1.0:.2g} times its rate"
        if has_factor and is_measured:
            rate = "a measured factor of its rate, which keeps its steps as long as DDP's"
        return [
            f"{name}: compressor={method.compressor}, gamma={method.channels['x'].gain:g}, "
            f"lam={method.lam:g} in place of {kind}'s momentum, and {rate}."
        ]
    if not momentum:
        return []
    advice = ' "motef-auto" also keeps the length of its steps.' if has_factor else ""
    return [
        f"{name}: its tracked momentum (lam={method.lam:g}) replaces that of {kind} "
        f"({momentum:g}), so that momentum does not apply twice.{advice}"
    ]


def _count_concurrent_jobs(method: Algorithm | Gossip, workers: int) -> int:
    """Return one more than the usual staleness of the gradients that the server applies."""
    limits = [workers, getattr(method, "threshold", workers)]
    rules = getattr(method, "rules", ())
    limits += [rule.threshold for rule in rules if isinstance(rule, DiscardStale)]
    plan = getattr(method, "schedule", None)
    if getattr(plan, "synchronous", False):
        limits.append(getattr(plan, "wait", None) or workers)
    return min(limits)
