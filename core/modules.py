"""Names of a torch module's tensors, without the prefixes that wrappers add."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import nn


def unwrap_names(module: nn.Module, names: Iterable[str]) -> dict[str, str]:
    """Map each name, without wrapper prefixes, to the name as given.

    ``torch.compile`` adds ``_orig_mod``, around the module or any part of it. ``DataParallel`` and
    ``DistributedDataParallel`` add ``module``. An ordinary submodule called ``module`` is kept.

    Args:
        module: The module that the names belong to.
        names: Names of its parameters, buffers or ``state_dict`` entries.

    >>> import torch
    >>> wrapped = torch.nn.DataParallel(torch.nn.Linear(2, 1))
    >>> unwrap_names(wrapped, wrapped.state_dict())
    {'weight': 'module.weight', 'bias': 'module.bias'}
    """
    import torch

    parallel = torch.nn.DataParallel, torch.nn.parallel.DistributedDataParallel
    added = {
        f"{path}.{name}".lstrip(".")
        for path, part in module.named_modules(remove_duplicate=False)
        for name in part._modules
        if name == "_orig_mod" or (name == "module" and isinstance(part, parallel))
    }
    unwrapped = {}
    for name in names:
        steps = name.split(".")
        kept = [step for at, step in enumerate(steps) if ".".join(steps[: at + 1]) not in added]
        unwrapped[".".join(kept)] = name
    return unwrapped
