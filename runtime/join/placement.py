"""The environment variables by which ``offbeat launch`` tells ``offbeat.join`` where to join."""

import os
from typing import NamedTuple

PREFIX = "OFFBEAT_JOIN_"
ADDRESS = "{address}"  # among a script's arguments, stands for the address


class Placement(NamedTuple):
    """The arguments of ``offbeat.join`` that depend on the deployment; "" where there is none."""

    address: str
    name: str
    keys: str
    hosts: str
    folder: str

    def to_environment(self) -> dict[str, str]:
        """Return the variables from which ``read_placement`` reads it."""
        return {PREFIX + field.upper(): value for field, value in self._asdict().items()}


def read_placement() -> Placement | None:
    """Return this process's placement, or None if no launcher has started it."""
    values = (os.environ.get(PREFIX + field.upper(), "") for field in Placement._fields)
    placement = Placement(*values)
    return placement if placement.address else None
