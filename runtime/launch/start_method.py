"""``--start-method``: whether a script's processes are forks or new interpreters."""

from enum import StrEnum

from offbeat.core import system
from offbeat.core.errors import ConfigError

# What nearly every script imports. The user's own modules are never preloaded.
PRELOADED = (
    "torch",
    "torch._dynamo",  # every optimiser imports it
    "offbeat.runtime.distributed.optimizer",
    "offbeat.runtime.distributed.peers.backend",
    "offbeat.runtime.launch.rank",
    "offbeat.runtime.launch.unchanged",
)


class StartMethod(StrEnum):
    """How a supervisor starts a script. The names are those of ``multiprocessing``."""

    FORK = "fork"
    SPAWN = "spawn"


def choose_start_method(given: StartMethod | None, is_local_fleet: bool) -> StartMethod:
    """Return the method that the user has ``given``, or else the default.

    Raises:
        ConfigError: This system cannot fork a process that has imported torch.
    """
    if given is None:
        return StartMethod.FORK if is_local_fleet and system.can_fork() else StartMethod.SPAWN
    if given is StartMethod.FORK and not system.can_fork():
        raise ConfigError(
            "--start-method fork needs Linux, because torch crashes in a fork on other systems. "
            "Use --start-method spawn, or leave the option out."
        )
    return given
