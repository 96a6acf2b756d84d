"""Decides whether AsGrad may take n short steps of an optimiser in place of one.

With n steps in place of one, a beta b becomes b^(1/n), so that the average forgets as fast as
before. ``algorithms/server/asgrad.py`` has the whole rule. It holds for the code of torch's SGD,
Adam, AdamW and RMSprop. Any other code may count its steps, as a schedule or a moving average in a
hook does, and no short trial shows that. It gets one *whole step* on the mean of n gradients.
"""

import inspect
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from offbeat.core.tensors import is_tensor

if TYPE_CHECKING:
    from torch.optim import Optimizer


BETA_KEYS = ("betas", "momentum", "beta1", "alpha")
DIGITS = 14  # of a root, whose last bit could otherwise differ between two replicas' C libraries
# An average must decay by two units in its last place in each step. Otherwise rounding stops it.
MAX_BFLOAT16_BETA = 1 - 2**-6
MIN_FUSED_ENTRIES = 2**20  # a smaller group's step takes a millisecond or two either way


def has_known_steps(optimizer: "Optimizer") -> bool:
    """Return whether an optimiser is of one of those classes, and not of a subclass."""
    from torch.optim import SGD, Adam, AdamW, RMSprop

    return type(optimizer) in (SGD, Adam, AdamW, RMSprop)


def has_step_hooks(optimizer: "Optimizer") -> bool:
    """Return whether a step also runs the user's code, in a hook or in a patched ``step``."""
    from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

    if (step := vars(optimizer).get("step")) is not None:
        is_of_scheduler = getattr(step, "_wrapped_by_lr_sched", False)
        if not is_of_scheduler or inspect.unwrap(step) is not inspect.unwrap(type(optimizer).step):
            return True
    tables = [getattr(optimizer, f"_optimizer_step_{when}_hooks", {}) for when in ("pre", "post")]
    return any(
        not (getattr(hook, "__module__", None) or "").startswith(("torch.", "offbeat."))
        for table in (*tables, _global_optimizer_pre_hooks, _global_optimizer_post_hooks)
        for hook in table.values()
    )


def has_sparse_updates(optimizer: "Optimizer") -> bool:
    """Return whether its next step would skip rows, or a parameter that it has stepped before.

    Those would get only some of the n short steps, and would move that much less than under DDP.
    """
    return any(
        bool(optimizer.state.get(p)) if p.grad is None else p.grad.is_sparse
        for group in optimizer.param_groups
        for p in group["params"]
    )


def can_fuse(optimizer: "Optimizer", group: Mapping[str, Any]) -> bool:
    """Return whether a group's short steps should use the fused kernel of Adam on the CPU.

    It is several times faster than the default there. A choice that the user has made stays. On a
    GPU it would need the step counts on the device, where a checkpoint of DDP does not have them.
    """
    import torch

    tensors = group["params"]
    return (
        type(optimizer) in (torch.optim.Adam, torch.optim.AdamW)
        and (group["fused"], group["foreach"]) == (None, None)
        and not (group["capturable"] or group["differentiable"])
        and not any(map(is_tensor, (group["lr"], *group["betas"])))
        and sum(p.numel() for p in tensors) >= MIN_FUSED_ENTRIES
        and all(type(p) is torch.nn.Parameter and p.is_cpu for p in tensors)
        and all(p.dtype == torch.float32 and p.is_contiguous() for p in tensors)
        and all(  # the kernel ignores strides
            one.is_contiguous()
            for p in tensors
            for one in (p.grad, *optimizer.state.get(p, {}).values())
            if is_tensor(one)
        )
    )


def list_spread_betas(group: Mapping[str, Any], parts: int) -> dict[str, Any]:
    """Return a parameter group's betas for so many ``parts`` of a step."""
    is_coarse = any(parameter.itemsize < 4 for parameter in group["params"])
    max_beta = MAX_BFLOAT16_BETA if is_coarse else 1.0
    return {key: _take_root(group[key], parts, max_beta) for key in BETA_KEYS if key in group}


def _take_root(beta: Any, parts: int, max_beta: float) -> Any:
    """Return beta^(1/parts) in the type of ``beta``, which may also be a tuple or None."""
    if isinstance(beta, tuple | list):
        return type(beta)(_take_root(item, parts, max_beta) for item in beta)
    if beta is None or not 0 < (value := float(beta)) < 1:
        return beta
    root = max(value, min(round(value ** (1 / parts), DIGITS), max_beta))
    return beta.new_full(beta.shape, root) if is_tensor(beta) else root
