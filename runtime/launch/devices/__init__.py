"""Maps CUDA and NCCL to what this computer has, so that an emulation runs a script for GPUs.

Only the functions that take a device are wrapped. Other operations cost nothing more, and the
mapping holds in every thread and in forked loader workers.
"""

import sys

import torch

from offbeat.core.system import fork_by_default
from offbeat.runtime.launch.devices import (
    distributed,
    precision,
    shared_gpus,
    stand_ins,
    tensors,
    torch_internals,
)
from offbeat.runtime.launch.devices.mapping import DeviceMapping

__all__ = ["map_devices"]


def map_devices(ranks: int, announces: bool) -> None:
    """Give this process a device for each rank, unless the computer has a GPU for each.

    Without a GPU, every CUDA device becomes the CPU. With too few, ``cuda:K`` becomes
    ``cuda:(K % count)``. In both cases NCCL becomes gloo. Call it once, before the script runs.

    Args:
        ranks: The number of ranks on this computer.
        announces: Whether this process logs a notice when the script first uses the mapping.
    """
    gpus = torch.cuda.device_count()
    if gpus >= ranks:
        return
    for name, module in list(sys.modules.items()):
        if name.startswith(f"{__name__}."):
            torch_internals.skip_frames(module)
    mapping = DeviceMapping(ranks, gpus, announces)
    tensors.map_tensors(mapping)
    distributed.map_distributed(mapping)
    if gpus:
        shared_gpus.share_gpus(mapping)
    else:
        fork_by_default()  # so that a loader's workers inherit the mapping
        stand_ins.simulate_cuda(mapping)
        precision.map_mixed_precision(mapping)
