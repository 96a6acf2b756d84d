"""Parts of a model by name: which entries of x a text means."""

import re
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, nearest

__all__ = ["positions"]


def positions(parts: Mapping[str, slice], wanted: str) -> NDArray[np.intp]:
    """Entries of x that ``wanted`` names, in ascending order.

    Args:
        parts: where each tensor lies; see ``Task.parts``.
        wanted: names, divided by spaces: of a tensor, of the module that it is in (all tensors
            whose name goes on behind a dot), or "3:5", entries 3 and 4 of x.

    Raises:
        ConfigError: there is no such part.

    >>> parts = {"body.weight": slice(0, 4), "head.weight": slice(4, 6), "head.bias": slice(6, 7)}
    >>> positions(parts, "head").tolist(), positions(parts, "0:2 head.bias").tolist()
    ([4, 5, 6], [0, 1, 6])
    >>> positions(parts, "haed")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the model has no part "haed"; did you mean "head"?
    """
    d = max(part.stop for part in parts.values())
    inside = np.zeros(d, bool)
    for name in wanted.split():
        if match := re.fullmatch(r"(\d+):(\d+)", name):
            found = [slice(int(match[1]), int(match[2]))]
        else:
            found = [part for key, part in parts.items() if f"{key}.".startswith(f"{name}.")]
        if not found or any(not part.start < part.stop <= d for part in found):
            modules = {key.rsplit(".", at)[0] for key in parts for at in range(key.count(".") + 1)}
            raise ConfigError(f'the model has no part "{name}"{nearest(name, modules)}')
        for part in found:
            inside[part] = True
    return np.flatnonzero(inside)
