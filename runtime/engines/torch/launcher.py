"""What the launcher provides: a rank, a store, and a memory that outlasts restarts."""

import os
import secrets
import sys
import time
from functools import cache
from typing import TYPE_CHECKING

from offbeat.core.errors import ComputeError, ConfigError

if TYPE_CHECKING:
    from torch.distributed import Store

VARIABLES = "RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"
POLL_S = 0.01


def is_initialized() -> bool:
    """Return whether this process has a default process group."""
    dist = sys.modules.get("torch.distributed")
    return dist is not None and dist.is_available() and bool(dist.is_initialized())


def is_launched() -> bool:
    """Return whether this process is a rank of a job."""
    return is_initialized() or all(name in os.environ for name in VARIABLES)


def check_launched() -> None:
    """Raise ConfigError unless this process is a rank of a job."""
    if not is_launched():
        raise ConfigError(
            'engine = "torch": this process was not started by torchrun. Start one process per '
            "node, as in: torchrun --nproc-per-node 4 -m offbeat run FILE --engine torch (or -m "
            "offbeat resume FOLDER)."
        )


def get_rank() -> int:
    """Return this process's rank; 0 if it was started alone."""
    if is_initialized():
        return int(sys.modules["torch.distributed"].get_rank())
    return int(os.environ["RANK"]) if is_launched() else 0


@cache
def connect_store() -> "Store":
    """Return the launcher's store. Under torchrun it still has the keys of failed attempts."""
    import torch.distributed as dist

    store, _, _ = next(dist.rendezvous("env://"))
    return dist.PrefixStore("offbeat", store)


def open_empty_store(rank: int, world_size: int) -> "Store":
    """Return a part of the launcher's store that nobody has used. All ranks must call this.

    In a used one, a rank could read the address of a dead process. The number of restarts cannot
    name the part, because each machine counts its own. So rank 0 replies to a random request of
    each rank with a random name.

    Raises:
        ComputeError: A rank did not arrive within the default timeout of a process group.
    """
    import torch.distributed as dist

    store = connect_store()
    name = secrets.token_hex(8)
    if rank != 0:
        store.set(f"request/{rank}", name)
        name = store.get(f"reply/{name}").decode()
        store.set(f"{name}/arrived/{rank}", "")
        return dist.PrefixStore(name, store)
    end_s = time.monotonic() + dist.default_pg_timeout.total_seconds()
    missing = list(range(1, world_size))
    while missing := [other for other in missing if not store.check([f"{name}/arrived/{other}"])]:
        if time.monotonic() > end_s:
            raise ComputeError(f'engine = "torch": ranks {missing} did not start the run.')
        for other in missing:
            if store.check([f"request/{other}"]):
                store.set(f"reply/{store.get(f'request/{other}').decode()}", name)
        time.sleep(POLL_S)
    return dist.PrefixStore(name, store)


def has_lasting_store() -> bool:
    """Return whether torchrun itself hosts the store, which then survives the ranks."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def has_forgotten() -> bool:
    """Return whether the ranks were restarted, and what they had remembered is gone."""
    return not has_lasting_store() and os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"


_remembered: set[str] = set()  # the keys that this process has set


def remember(key: str, value: str) -> None:
    """Store a value for the ranks that torchrun starts if these fail."""
    if has_lasting_store():
        _remembered.add(key)
        connect_store().set(f"memory/{key}", value)


def recall(key: str) -> str | None:
    """Return what the ranks of an earlier attempt have remembered, or None."""
    if key in _remembered or not has_lasting_store():
        return None
    store = connect_store()
    return store.get(f"memory/{key}").decode() if store.check([f"memory/{key}"]) else None
