"""Lets ``optimizer.no_sync()`` reach the DistributedDataParallel wrappers inside a machine."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from offbeat.runtime.distributed.comm.collectives import unobserved


class InnerDDP:
    """The wrappers in a ``model``, except those with ``static_graph``, which ``no_sync`` breaks."""

    def __init__(self, model: nn.Module) -> None:
        wrappers = (one for one in model.modules() if isinstance(one, DistributedDataParallel))
        self._wrappers = [one for one in wrappers if not one.static_graph]
        self._has_accumulated = False

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Within the block, the wrappers leave the gradients local."""
        self._has_accumulated = True
        with ExitStack() as stack:
            for wrapper in self._wrappers:
                stack.enter_context(wrapper.no_sync())
            yield

    def finish(self) -> None:
        """Average in a wrapper's place if the step's last pass was inside ``no_sync`` too."""
        has_accumulated, self._has_accumulated = self._has_accumulated, False
        for wrapper in self._wrappers:
            if has_accumulated and not wrapper.require_forward_param_sync:
                with unobserved():
                    _average_gradients(wrapper)


@torch.no_grad()
def _average_gradients(wrapper: DistributedDataParallel) -> None:
    group, ignored = wrapper.process_group, wrapper.parameters_to_ignore
    parameters = [p for name, p in wrapper.module.named_parameters() if name not in ignored]
    users = torch.tensor([int(p.grad is not None) for p in parameters], device=wrapper.device)
    dist.all_reduce(users, group=group)
    for p, count in zip(parameters, users.tolist(), strict=True):
        if count:
            if p.grad is None:
                p.grad = torch.zeros_like(p)
            dist.all_reduce(p.grad.div_(group.size()), group=group)
