"""Keeps the momentum of a run's optimiser from coming on top of its method's."""

from typing import TYPE_CHECKING, TypeGuard

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.gossip.contract import Tracking
from offbeat.algorithms.server import Algorithm
from offbeat.algorithms.server.method import DiscardStale
from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.training import find_optimizer_use
from offbeat.workers.work.optimizers.momentum import (
    Measurement,
    StepChanges,
    divides_by_magnitude,
    find_momentum,
    find_noise_factor,
    find_stale_factor,
    read_momentum,
    takes_measured_factor,
)
from offbeat.workers.work.optimizers.momentum_probe import (
    MomentumKind,
    find_momentum_kind,
    has_trust_ratio,
)
from offbeat.workers.work.optimizers.spread_momentum import (
    can_spread_momentum,
    has_momentum_option,
)

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from offbeat.algorithms.server.nesterov_auto import AutoDelayed

MEASURING = ("asgrad", "motef-auto", "motef-pairs", "shuffled-auto")
DEFAULT_LAM = 0.1
SUGGEST_ASGRAD = '"asgrad" keeps the momentum, and usually ends closer to DDP\'s loss.'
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
    name = get_method_name(method)
    if name in ("asgrad", "shuffled-auto") and workers > 1:
        measurement = _plan_measurement(method, workers, None)
        return StepChanges(
            parts=workers, measurement=measurement, spreads_momentum=name == "asgrad"
        )
    if not replaces_momentum(method):
        return None
    return StepChanges(
        find_rate_factor(method), measurement=_plan_measurement(method, workers, method.lam)
    )


def _measures_steps(method: Algorithm | Gossip) -> bool:
    """Return whether the method is a preset that measures the length of its steps."""
    spec = method.spec
    return spec is not None and spec.name in MEASURING and spec.options.get("rate") != "fixed"


def _plan_measurement(
    method: Algorithm | Gossip, workers: int, lam: float | None
) -> Measurement | None:
    if method.spec is None or not _measures_steps(method):
        return None
    is_required = method.spec.name == "asgrad" or method.spec.options.get("rate") == "measured"
    return Measurement(method.spec.name, workers, lam, is_required)


def derives_outer_momentum(method: Algorithm | Gossip) -> TypeGuard["AutoDelayed"]:
    """Return whether the method needs ``fit_outer_momentum``."""
    return get_method_name(method) == "delayed-nesterov-auto"


def fit_outer_momentum(method: "AutoDelayed", optimizer: str, workers: int, steps: int) -> str:
    """Set it in place for an ``optimizer`` of that class, and return a note on all settings."""
    assert method.spec is not None
    momentum = method.fit_momentum(workers, is_sgd=optimizer.endswith("SGD"))
    data = (
        "It corrects each gradient for the drift of its worker's data."
        if method.corrects_drift
        else "It needs shuffled data: if the workers have different data, set correct_drift=true, "
        'or use "asgrad".'
    )
    return (
        f"{method.spec.name}: up to {steps} local steps of {optimizer} at its own rate, DyLU, and "
        f"outer lr={method.spec.options['lr']:g} and momentum={momentum:g} for {workers} workers. "
        f"{data}"
    )


def suggest_momentum(concurrency: int) -> float:
    """Return the momentum for a server's optimiser with that many jobs in flight.

    The values come from examples/benchmark/momentum.toml.
    """
    if concurrency == 1:
        return 0.9
    return 0.5 if concurrency < 4 else 0.0


def fit_momentum(method: Algorithm | Gossip, optimizer: "Optimizer", workers: int) -> list[str]:
    """Give MoTEF the optimiser's momentum, and return the notes on momentum for any method.

    Args:
        method: What ``adapt_to_optimizer`` returned. It is changed in place.
        optimizer: The run's optimiser, which is only read.
        workers: The size of the fleet.

    Raises:
        ConfigError: The optimiser does not work without its momentum.
    """
    if replaces_momentum(method):
        return [*_move_momentum(method, optimizer), *_check_momentum_kind(method, optimizer)]
    if find_optimizer_use(method) != "server":
        return []
    if changes := find_step_changes(method, workers):
        _check_divisible(method, optimizer)
        if changes.spreads_momentum:
            notes = _describe_spread_step(method, optimizer, workers)
        else:
            notes = [f"{_describe_divided_step(method, optimizer, workers)} {SUGGEST_ASGRAD}"]
        return [*notes, *_check_momentum_kind(method, optimizer)]
    concurrency = _count_concurrent_jobs(method, workers)
    momentum = find_momentum(optimizer)
    suitable = suggest_momentum(concurrency)
    if concurrency == 1 or momentum <= suitable + MAX_EXCESS:
        return []
    betas = optimizer.param_groups[0].get("betas")
    option = f"betas=[{suitable}, {float(betas[1]):g}]" if betas else f"momentum={suitable}"
    is_shuffled = get_method_name(method) == "shuffled"
    advice = ' "asgrad" allows for that.' if is_shuffled else ""
    return [
        f"optimizer: the delays of {concurrency} workers already act as momentum, so a momentum of "
        f"{momentum:g} on top usually trains worse.{advice} Try {option}."
    ]


def _check_divisible(method: Algorithm | Gossip, optimizer: "Optimizer") -> None:
    """Raise ConfigError unless several short steps of the optimiser can take the place of one."""
    name, kind, groups = get_method_name(method), type(optimizer).__name__, optimizer.param_groups
    has_rate = all(group.get("lr") is not None for group in groups)
    if "train_mode" in groups[0] or find_momentum(optimizer) >= 1 or not has_rate:
        raise ConfigError(
            f"optimizer: {name} changes the momentum and divides the learning rate, which this "
            f'{kind} does not allow. Use another optimiser, or "shuffled" with your own settings.'
        )


def _describe_spread_step(
    method: Algorithm | Gossip, optimizer: "Optimizer", workers: int
) -> list[str]:
    """Return the note on the steps of "asgrad", and another if it cannot find a momentum."""
    name, kind, groups = get_method_name(method), type(optimizer).__name__, optimizer.param_groups
    if any(can_spread_momentum(optimizer, group) for group in groups):
        momentum = find_momentum(optimizer)
        note = f"{name}: {kind} takes 1/{workers} of a step on each worker's gradient."
        if momentum:
            note += (
                f" It keeps its momentum of {momentum:g}, and each gradient is taken where the "
                "model is heading."
            )
        if any(takes_measured_factor(optimizer, group, momentum > 0) for group in groups):
            note += " A measured factor keeps its steps as long as DDP's."
    else:
        note = _describe_divided_step(method, optimizer, workers)
    if not all(map(has_momentum_option, groups)):
        missing = (
            f'{name}: it finds no "momentum", "betas" or "beta1" in a parameter group of {kind}, '
            'so it steps that group as "shuffled-auto" does. If the group has a momentum under '
            "another name, set that to 0, since it oscillates with delays."
        )
        return [note, missing]
    if not all(can_spread_momentum(optimizer, group) for group in groups):
        unsuitable = (
            f"{name}: trial steps of {kind} do not show a momentum that can be extrapolated, so it "
            'steps without momentum, as "shuffled-auto" does.'
        )
        return [note, unsuitable]
    return [note]


def _describe_divided_step(method: Algorithm | Gossip, optimizer: "Optimizer", workers: int) -> str:
    name, kind, groups = get_method_name(method), type(optimizer).__name__, optimizer.param_groups
    factor = find_stale_factor(optimizer, groups[0], workers, _measures_steps(method))
    is_measured = _measures_steps(method) and any(map(divides_by_magnitude, groups))
    further = " A measured factor keeps its steps as long as DDP's." if is_measured else ""
    if is_measured and any(has_trust_ratio(optimizer, group) for group in groups):
        further = (
            " A measured factor lengthens its steps. With a trust ratio they may still make less "
            "progress than DDP's, so try a higher rate too."
        )
    return (
        f"{name}: {kind} steps on each of the {workers} workers' gradients, with "
        f"{factor:.3g} times its rate and no momentum.{further}"
    )


def _check_momentum_kind(method: Algorithm | Gossip, optimizer: "Optimizer") -> list[str]:
    """Return a warning if turning the optimiser's momentum off may shorten its steps."""
    name, optimizer_name = get_method_name(method), type(optimizer).__name__
    for group in filter(read_momentum, optimizer.param_groups):
        momentum, kind = read_momentum(group), find_momentum_kind(optimizer, group)
        assumed = find_momentum_kind(optimizer, group, probes=_measures_steps(method))
        gain = f"{1 / (1 - momentum):.3g}"
        if kind is MomentumKind.UNKNOWN:
            return [
                f"{name}: it turns off the momentum of {optimizer_name}, and cannot tell how that "
                f"changes the length of its steps. If {optimizer_name} sums its gradients as SGD "
                f"does, multiply its rate by {gain}. If it averages them as Adam does, keep it."
            ]
        if kind is not assumed:
            preset = name if name in MEASURING else "motef-auto"
            return [
                f"{name}: without its momentum, the steps of {optimizer_name} are {gain} times "
                f'shorter. Raise its rate, or use "{preset}(rate=measured)", which allows for that.'
            ]
    return []


def _move_momentum(method: Tracking, optimizer: "Optimizer") -> list[str]:
    name = get_method_name(method)
    kind = type(optimizer).__name__
    momentum = find_momentum(optimizer)
    if "train_mode" in optimizer.param_groups[0] or momentum >= 1:  # the first is schedule-free
        raise ConfigError(
            f"optimizer: {name} replaces the optimiser's momentum by a moving average, which this "
            f'{kind} does not allow. Use another optimiser, or "choco".'
        )
    if momentum and method.spec is not None and method.lam == DEFAULT_LAM:
        method.lam = round(1 - momentum, 12)
    groups, is_measured = optimizer.param_groups, _measures_steps(method)
    is_adaptive = any(takes_measured_factor(optimizer, group, is_measured) for group in groups)
    if method._keeps_step_length:
        rate = f"{find_rate_factor(method) if is_adaptive else 1.0:.2g} times its rate"
        if is_adaptive and is_measured:
            rate = "a measured factor of its rate, which keeps its steps as long as DDP's"
        return [
            f"{name}: compressor={method.compressor}, gamma={method.channels['x'].gain:g}, "
            f"lam={method.lam:g} in place of {kind}'s momentum, and {rate}."
        ]
    if not momentum:
        return []
    advice = ' "motef-auto" also keeps the length of its steps.' if is_adaptive else ""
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
