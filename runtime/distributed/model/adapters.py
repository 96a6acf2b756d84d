"""Takes adapters out of the frozen weights into which they are merged, while they are replaced.

A merged adapter is later subtracted again. If it has changed meanwhile, the difference stays in the
frozen weights.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import nn


def _may_merge_in_eval(module: nn.Module) -> bool:
    """Return whether it has its own ``train()``, and both frozen and trainable parameters."""
    if module.training or type(module).train is nn.Module.train:
        return False
    return len({p.requires_grad for p in module.parameters()}) == 2


def _restore_modes(modes: list[tuple[nn.Module, bool]]) -> None:
    for module, is_training in modes:  # a parent comes before its children
        if module.training != is_training:
            module.train(is_training)


@contextmanager
def unmerging_adapters(model: nn.Module) -> Iterator[None]:
    """Within the block no adapter is merged. Afterwards they are again, with their new values.

    It handles layers that merge in ``eval()``, as loralib's do, and PEFT's ``merge_adapter()``.
    """
    with ExitStack() as merging:
        module: Any
        for module in model.modules():
            if _may_merge_in_eval(module):
                modes = [(part, part.training) for part in module.modules()]
                merging.callback(_restore_modes, modes)
                module.train()
            if names := list(vars(module).get("merged_adapters", ())):
                merging.callback(module.merge, adapter_names=names)
                module.unmerge()
        yield
