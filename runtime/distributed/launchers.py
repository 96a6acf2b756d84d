"""Chooses the back end by the launcher that has started the script."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from torch.optim import Optimizer

from offbeat.runtime.distributed.loop.schedule import Schedule
from offbeat.runtime.distributed.peers.launch_settings import read_launch_settings
from offbeat.runtime.distributed.replica import BackendClass, Replica
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.torchrun.backend import StoreBackend
from offbeat.runtime.distributed.torchrun.epochs import AsyncEpoch, Epoch


def is_elastic() -> bool:
    """Return whether machines may leave and return. Each then has a process group of its own."""
    return read_launch_settings() is not None


def adapt_setup(setup: Setup, optimizer: Optimizer | None, island: Sequence[int]) -> Setup:
    """Return the setup as the back end runs it, or raise ConfigError if it cannot."""
    if (launch := read_launch_settings()) is None:
        return setup
    from offbeat.runtime.distributed.peers.backend import adapt_to_machines

    return adapt_to_machines(setup, optimizer, launch, len(island))


def find_backend() -> BackendClass:
    """Return the class of the back end."""
    if read_launch_settings() is None:
        return StoreBackend
    from offbeat.runtime.distributed.peers.backend import PeerBackend  # it imports ZeroMQ

    return PeerBackend


def iterate_epoch(
    replica: Replica, loader: Iterable[Any], schedule: Schedule, steps: int | None
) -> Iterator[Any]:
    """Return the batches of ``DistributedOptimizer.epoch``, which describes the arguments."""
    if read_launch_settings() is None:
        return iter(
            (AsyncEpoch if replica.setup.is_timed else Epoch)(replica, loader, schedule, steps)
        )
    from offbeat.runtime.distributed.peers.epochs import iterate_steps

    return iterate_steps(replica, loader, schedule, steps)
