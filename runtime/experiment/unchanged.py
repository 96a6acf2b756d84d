"""The methods and the balancing with which an unchanged DistributedDataParallel script can run."""

from offbeat.algorithms.base import ALGORITHMS, is_torch_ddp
from offbeat.algorithms.gossip.ddp_hooks import find_hook
from offbeat.core.errors import ConfigError
from offbeat.core.registry import parse_call
from offbeat.runtime.experiment.components import make_part

BATCH_SIZE = "batch-size"
MAX_GROWTH = 1.5  # of a fast rank's batch, whose activations grow with it


def check_method(algorithm: object, is_balanced: bool) -> None:
    """Raise ConfigError if no unchanged script can run with this method."""
    method = make_part(ALGORITHMS, algorithm)
    if is_torch_ddp(algorithm) and is_balanced:
        raise ConfigError(
            "balance: ddp is PyTorch's own, which cannot divide a step. Use allreduce, which takes "
            "the same steps."
        )
    if is_torch_ddp(algorithm) and not method.exact:
        raise ConfigError("compressor: ddp is PyTorch's own, which has none. Use allreduce.")
    if (hook := find_hook(method)) is not None and not is_torch_ddp(algorithm):
        raise ConfigError(f"hook: it is PyTorch's own. Use ddp(hook={hook.name}).")


def parse_balance(text: str | None) -> float | None:
    """Return by how much a batch may grow, or None if the batches keep their sizes.

    >>> [parse_balance(text) for text in ("batch-size", "batch-size(max_growth=2)", "none")]
    [1.5, 2.0, None]
    """
    if text in (None, "", "none"):
        return None
    name, positional, named = parse_call(str(text), "balance")
    growth = named.pop("max_growth", MAX_GROWTH)
    if name != BATCH_SIZE or positional or named:
        raise ConfigError(
            f"balance: for an unchanged script it is {BATCH_SIZE}, {BATCH_SIZE}(max_growth=2) or "
            f'none, not "{text}".'
        )
    if not isinstance(growth, int | float) or not growth > 1:
        raise ConfigError(f"balance: max_growth must be a number above 1, not {growth!r}.")
    return float(growth)
