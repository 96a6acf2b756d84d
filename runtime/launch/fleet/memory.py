"""Refuses a fleet that does not fit into memory, before the system kills some process for it."""

import psutil

from offbeat.core import system
from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.start_method import StartMethod

# Lower bounds of the memory that processes do not share, so that nothing that fits is refused.
SCRIPT_BYTES = 150 * 10**6  # with torch imported
SUPERVISOR_BYTES = 20 * 10**6
FORK_BYTES = 10 * 10**6  # of a script or a supervisor that shares its libraries with a fork server
ACTOR_BYTES = 50 * 10**6
RESERVE_BYTES = 200 * 10**6
RAY_RESERVE_SHARE = 0.05  # of a host's memory; with less left, Ray kills actors


def _count_kept_bytes(plan: FleetPlan) -> int:
    """Return the free memory of this host that the machines cannot use."""
    is_watched = plan.engine is not None and plan.is_local
    return int(RAY_RESERVE_SHARE * psutil.virtual_memory().total) if is_watched else 0


def check_fleet_fits(plan: FleetPlan, machines: int, free_bytes: int, model_bytes: int = 0) -> None:
    """Raise ConfigError unless so many machines fit on a host. Each trains in ``model_bytes``."""
    if plan.start_method is StartMethod.FORK:
        each = (plan.processes + 1) * FORK_BYTES + model_bytes
    else:
        each = plan.processes * SCRIPT_BYTES + SUPERVISOR_BYTES + model_bytes
    if plan.engine is not None and not model_bytes:  # later, the actors have their memory
        each += ACTOR_BYTES
    free_bytes = max(free_bytes - _count_kept_bytes(plan), 0)
    if machines * each > free_bytes:
        raise ConfigError(
            f"--fleet: {machines} machines on one host need at least {machines * each / 1e9:,.1f} "
            f"GB of memory, but {free_bytes / 1e9:,.1f} GB are free, which holds at most "
            f"{free_bytes // each}. Use fewer machines, or a larger host."
        )


def check_memory_left(plan: FleetPlan) -> None:
    """Raise ConfigError if this host is nearly full, since no estimate knows a script's data."""
    if (free_bytes := system.find_free_memory()) < RESERVE_BYTES + _count_kept_bytes(plan):
        raise ConfigError(
            f"--fleet: {len(plan.names)} machines do not fit into memory: only "
            f"{free_bytes / 1e6:.0f} MB were left while they started. Use fewer machines, or a "
            "smaller model, batch or data set."
        )
