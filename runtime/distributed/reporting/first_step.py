"""The line that the first step logs, to be compared with the job under DistributedDataParallel."""

import logging
import sys
from collections.abc import Iterable
from dataclasses import dataclass

from torch.optim import Optimizer

from offbeat.runtime.distributed.settings import Setup

log = logging.getLogger("offbeat")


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
    groups = [group for one in optimizers for group in one.param_groups]
    rates = [f"{float(group['lr']):.6g}" for group in groups if group.get("lr") is not None]
    if rates:
        parts.append(f"lr {' and '.join(dict.fromkeys(rates))}")
    return f"offbeat: {', '.join(parts)}"


def _describe_method(setup: Setup) -> str:
    method = setup.method
    options = [] if method.exact else [str(method.compressor)]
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
