"""What the first step logs and records, to be compared with a job under DistributedDataParallel."""

import logging
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any

from torch.optim import Optimizer

from offbeat.runtime.distributed.settings import Setup
from offbeat.topologies.saved import name_topology
from offbeat.topologies.spectral import WINDOW, effective_gap

log = logging.getLogger("offbeat")

# The entries of a parameter group, and their names in a run's records. Schedulers add the last two.
RATE_NAMES = {"lr": "first_step", "initial_lr": "initial_lr", "max_lr": "max_lr"}
MAX_GAP_NODES = 256  # of a graph whose spectral gap the first step computes


@dataclass
class StepSize:
    """What a rank would have in one step under DistributedDataParallel.

    Attributes:
        batches: 0 if the script draws them itself.
        batch_size: None if the loader does not show it.
    """

    batches: int = 0
    batch_size: int | None = None


def describe_first_step(
    setup: Setup,
    path: str,
    ranks: int,
    optimizers: Iterable[Optimizer],
    size: StepSize,
    step: int,
) -> str:
    """Return the method and its path, the ranks, the samples, the step and the learning rates."""
    parts = [f"{_describe_method(setup)} {path}", _count(ranks, "rank", "ranks")]
    if size.batches:
        batches = _count(ranks * size.batches, "batch", "batches")
        if size.batch_size is None:
            parts.append(f"{batches} per step")
        else:
            samples = ranks * size.batches * size.batch_size
            parts.append(f"{samples} samples per step ({batches} of {size.batch_size})")
    parts.append(f"from step {step}")
    if rates := _list_rates(optimizers, "lr"):
        parts.append("lr " + " and ".join(f"{rate:g}" for rate in rates))
    return f"offbeat: {', '.join(parts)}"


def read_step_settings(setup: Setup, optimizers: Collection[Optimizer]) -> dict[str, Any]:
    """Return the entries of experiment.toml that describe the first step.

    The rates are not known earlier, because a script may create its scheduler last.
    """
    rates = list_rate_settings(optimizers)
    table: dict[str, object] = {"learning_rate": rates, "derived": " ".join(setup.method_notes)}
    table |= {"max_grad_norm": setup.max_grad_norm, "dropped": list(setup.dropped_settings)}
    if setup.is_gossip:
        graph = setup.network_settings.topology
        table["graph"] = graph.spec.called if graph.spec else name_topology(graph)
        if graph.n <= MAX_GAP_NODES:
            table["spectral_gap"] = effective_gap(graph, graph.period or WINDOW)
    return {key: value for key, value in table.items() if value}


def list_rate_settings(optimizers: Collection[Optimizer]) -> dict[str, Any]:
    """Return the table ``learning_rate`` of experiment.toml."""
    return {
        name: values if len(values) > 1 else values[0]
        for key, name in RATE_NAMES.items()
        if (values := _list_rates(optimizers, key))
    }


def _list_rates(optimizers: Iterable[Optimizer], key: str) -> list[float]:
    """Return the distinct values of ``key`` in the parameter groups, with six digits."""
    rates = (group.get(key) for one in optimizers for group in one.param_groups)
    return list(dict.fromkeys(float(f"{float(rate):g}") for rate in rates if rate is not None))


def _describe_method(setup: Setup) -> str:
    method = setup.method
    options = [] if method.exact else [str(method.compressor)]
    options += [f"PyTorch's {setup.hook.name} hook"] if setup.hook else []
    options += ["balance"] if setup.is_balanced else []
    options += [f"{setup.local_steps} local steps"] if setup.local_steps > 1 else []
    return setup.name + (f" with {' and '.join(options)}" if options else "")


def _count(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"


def announce(text: str) -> None:
    """Log at the level INFO, and show the line unless the script has set offbeat's level."""
    if log.level != logging.NOTSET:
        log.info("%s", text)
    elif log.hasHandlers():
        log.handle(log.makeRecord(log.name, logging.INFO, __file__, 0, "%s", (text,), None))
    else:  # Python's handler of last resort shows only warnings
        print(text, file=sys.stderr, flush=True)
