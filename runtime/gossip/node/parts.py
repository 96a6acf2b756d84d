"""The parts of a round's message, which leave and are awaited at different moments.

A channel is sent as soon as its value is final, and awaited only where the method reads it:

    part      leaves                              is awaited
    early     after the previous round's ask      before ask
    regular   when the round begins               before ask
    late      when the round begins               before tell

So an early part travels during the previous gradient, and a late part during this one. Live nodes
and the simulator's clock both follow this division.
"""

from typing import NamedTuple

from offbeat.algorithms.gossip import Gossip
from offbeat.core.state import is_offbeat_class

# The kinds of the parts on the wire, in the order in which they leave.
EARLY = "early"
REGULAR = "mail"
LATE = "late"


class MessagePart(NamedTuple):
    """The ``channels`` that travel together, and whether the sender's buffers travel with them."""

    kind: str
    channels: tuple[str, ...]
    has_buffers: bool


def divide_message(
    method: Gossip, has_buffers: bool, is_pipelined: bool = True
) -> list[MessagePart]:
    """Return the parts of the method's messages, at least one, in the order in which they leave."""
    usual = LATE if method.overlap else REGULAR
    kinds = dict.fromkeys(method.channels, usual)
    if is_pipelined and _has_builtin_steps(method):
        kinds |= dict.fromkeys(method._read_in_tell, LATE)
        kinds |= dict.fromkeys(method._published_in_ask, EARLY)
    parts = []
    for kind in (EARLY, REGULAR, LATE):
        channels = tuple(name for name in kinds if kinds[name] == kind)
        part = MessagePart(kind, channels, has_buffers and kind == usual)
        if part.channels or part.has_buffers:
            parts.append(part)
    return parts or [MessagePart(usual, (), False)]


def _has_builtin_steps(method: Gossip) -> bool:
    """Return False if a user's code may publish or read elsewhere than the built-in class does."""
    classes = [cls for cls in type(method).__mro__ if cls not in Gossip.__mro__]
    owners = [method, *(cls for cls in classes if not is_offbeat_class(cls))]
    members = [item for owner in owners for item in vars(owner).items()]
    return not any(callable(member) and name != "__init__" for name, member in members)
