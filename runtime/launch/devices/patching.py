"""Replaces a function of torch with one that converts an argument."""

import functools
from collections.abc import Callable
from typing import Any


def convert_argument(
    owner: Any, name: str, keyword: str, position: int | None, convert: Callable[[Any], Any]
) -> None:
    """Make the function ``name`` of a module or class pass one argument through ``convert``.

    Args:
        owner: The module or class, which is changed in place.
        name: The function, which may be a wrapper already.
        keyword: The argument's name.
        position: The argument's index, counting ``self``, or None if it is only a keyword.
        convert: Returns the value to use. It is not called for an omitted argument.
    """
    original = getattr(owner, name)

    @functools.wraps(original)
    def call_converted(*args: Any, **kwargs: Any) -> Any:
        if keyword in kwargs:
            kwargs[keyword] = convert(kwargs[keyword])
        elif position is not None and position < len(args):
            args = (*args[:position], convert(args[position]), *args[position + 1 :])
        return original(*args, **kwargs)

    setattr(owner, name, call_converted)
