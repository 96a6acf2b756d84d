"""Selects parts of a model by name, as indices into the flat parameter vector."""

import re
from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name


def positions(parts: Mapping[str, slice], wanted: str) -> NDArray[np.intp]:
    """Return the sorted indices of the entries of x that ``wanted`` selects.

    Args:
        parts: The slice of each tensor, by name, as in ``Task.parts``.
        wanted: Space-separated selectors. Each is a tensor's name, a module's name (all tensors
            below it), or an index range such as "3:5" (entries 3 and 4).

    Raises:
        ConfigError: A selector matches nothing.

    >>> parts = {"body.weight": slice(0, 4), "head.weight": slice(4, 6), "head.bias": slice(6, 7)}
    >>> positions(parts, "head").tolist(), positions(parts, "0:2 head.bias").tolist()
    ([4, 5, 6], [0, 1, 6])
    >>> positions(parts, "haed")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the model has no part "haed"; did you mean "head"?
    """
    d = max(part.stop for part in parts.values())
    selected = np.zeros(d, bool)
    for name in wanted.split():
        match = re.fullmatch(r"(\d+):(\d+)", name)
        if match:
            found = [slice(int(match[1]), int(match[2]))]
        else:
            found = [part for key, part in parts.items() if f"{key}.".startswith(f"{name}.")]
        if not found or any(not part.start < part.stop <= d for part in found):
            modules = {
                key.rsplit(".", depth)[0] for key in parts for depth in range(key.count(".") + 1)
            }
            raise ConfigError(f'the model has no part "{name}"{suggest_name(name, modules)}')
        for part in found:
            selected[part] = True
    return np.flatnonzero(selected)
