"""The type of values that may be either a NumPy array or a torch tensor."""

from typing import Any, TypeAlias

Array: TypeAlias = Any
"""A NumPy array on the host or a torch tensor on a device, for code that runs on both.

A union of the two would not type-check: such code relies on all its operands being of one kind.
"""
