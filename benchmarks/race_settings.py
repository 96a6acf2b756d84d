"""The description of a contender, which the races against DDP share."""

from typing import Any, NamedTuple

RANKS = 8
SLOWDOWN = 4


class Contender(NamedTuple):
    """A way to train.

    Args:
        hook: What DDP communicates with: "allreduce", "float16" or "powersgd".
        method: offbeat's method instead.
        topology: The graph of a gossip method.
        local_steps: Optimiser steps per round of communication.
        divides_steps: Whether it has ``balance="micro-batches"``.
        is_launched: Whether ``offbeat launch`` starts its loop, instead of a gloo group.
    """

    hook: str = ""
    method: str = ""
    topology: str | None = None
    local_steps: int = 1
    divides_steps: bool = False
    is_launched: bool = False

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments of its ``DistributedOptimizer``."""
        balance = {"balance": "micro-batches"} if self.divides_steps else {}
        return {"local_steps": self.local_steps, **balance}

    @property
    def is_asynchronous(self) -> bool:
        return self.method.startswith(("async-", "dylu", "delayed-", "shuffled"))

    @property
    def depends_on_time(self) -> bool:
        """Whether the ranks' speeds change which rank computes what."""
        return self.is_asynchronous or self.divides_steps


GRAPH = "one-peer-exponential"
DDP = "DDP"
POWER_SGD = "DDP, PowerSGD hook"
