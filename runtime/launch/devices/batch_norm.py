"""``SyncBatchNorm`` on the CPU, which torch refuses.

Like torch's, it has one collective in the forward pass and one in the backward pass.
"""

import functools
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from offbeat.runtime.launch.devices import torch_internals
from offbeat.runtime.launch.devices.mapping import DeviceMapping


class SumOverRanks(torch.autograd.Function):
    """An all-reduce. Every rank's loss depends on the sum, so its gradients are summed too."""

    @staticmethod
    def forward(context: Any, values: torch.Tensor, group: Any) -> torch.Tensor:
        """Return the sum of all ranks' ``values``."""
        context.group = group
        total = values.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=group)
        return total

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        """Return the sum of all ranks' gradients."""
        return SumOverRanks.apply(gradient, context.group), None


def measure_batch(values: torch.Tensor, group: Any) -> tuple[torch.Tensor, ...]:
    """Return each channel's mean, variance and count of values, over all ranks and in float64."""
    dimensions = [0, *range(2, values.dim())]
    count = values.numel() // values.shape[1]
    if count:
        variance, mean = torch.var_mean(values, dimensions, correction=0)
    else:
        variance = mean = values.sum(dimensions)  # zeros, which take part in the backward pass
    variance, mean = variance.double(), mean.double()
    moments = torch.stack([torch.ones_like(mean), mean, variance + mean**2])
    counts, sums, squares = SumOverRanks.apply(count * moments, group)
    mean = sums / counts
    return mean, (squares / counts - mean**2).clamp(min=0), counts


@torch.no_grad()
def update_running_statistics(module: Any, mean: torch.Tensor, variance: torch.Tensor) -> None:
    """Move the buffers of ``module`` towards a batch's mean and unbiased variance."""
    module.num_batches_tracked += 1
    weight = module.momentum
    if weight is None:
        weight = 1 / module.num_batches_tracked.item()
    module.running_mean.lerp_(mean.to(module.running_mean.dtype), weight)
    module.running_var.lerp_(variance.to(module.running_var.dtype), weight)


def normalize_over_ranks(module: nn.SyncBatchNorm, batch: torch.Tensor) -> torch.Tensor:
    """Return the output of ``module`` in training."""
    values = batch.to(torch.promote_types(batch.dtype, torch.float32))
    mean, variance, counts = measure_batch(values, module.process_group)
    if module.track_running_stats:
        update_running_statistics(module, mean, variance * counts / (counts - 1))
    shape = [-1] + [1] * (values.dim() - 2)
    scale = (variance + module.eps).rsqrt()
    if module.weight is not None:
        scale = scale * module.weight
    output = (values - mean.to(values.dtype).view(shape)) * scale.to(values.dtype).view(shape)
    if module.bias is not None:
        output = output + module.bias.view(shape)
    return output.to(batch.dtype)


def synchronize_on_cpu(mapping: DeviceMapping) -> None:
    """Make ``SyncBatchNorm`` and DDP accept the CPU."""
    layer: Any = nn.SyncBatchNorm
    forward = layer.forward
    normalize = torch.compiler.disable(normalize_over_ranks)

    @functools.wraps(forward)
    def forward_on_cpu(self: nn.SyncBatchNorm, input: torch.Tensor) -> torch.Tensor:
        if not (self.training and dist.is_initialized()) or input.dim() < 2:
            return forward(self, input)
        mapping.announce()
        return normalize(self, input)

    layer.forward = forward_on_cpu
    torch_internals.allow_sync_batch_norm_on_cpu()
