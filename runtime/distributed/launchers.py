"""Chooses the back end by the launcher that has started the script. No other file asks for that."""

from typing import TYPE_CHECKING

from offbeat.runtime.distributed.peers.launch_settings import read_launch_settings
from offbeat.runtime.distributed.peers.overrides import ChosenMethod, apply_launch_options
from offbeat.runtime.distributed.settings import MethodArguments
from offbeat.runtime.distributed.torchrun.backend import StoreBackend

if TYPE_CHECKING:
    from offbeat.runtime.distributed.peers.backend import PeerBackend


def find_backend() -> "type[StoreBackend | PeerBackend]":
    """Return the class of the back end."""
    if (launch := read_launch_settings()) is None or launch.is_ported_ddp:
        return StoreBackend
    from offbeat.runtime.distributed.peers.backend import PeerBackend  # it imports ZeroMQ

    return PeerBackend


def choose_method(script: MethodArguments, nodes: int, has_optimizer: bool) -> ChosenMethod:
    """Return the script's arguments unless its launcher replaces some, and the changes."""
    launch = read_launch_settings()
    if launch is None or not (launch.kind.wraps_optimizer or launch.is_ported_ddp):
        return ChosenMethod(script, notes=[], dropped=[])
    return apply_launch_options(launch, script, nodes, has_optimizer)
