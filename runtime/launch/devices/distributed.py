"""Maps the back end and the devices of process groups, DDP, FSDP and device meshes."""

import functools
from typing import Any

import torch.distributed as dist
from torch.distributed import device_mesh, distributed_c10d
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel

from offbeat.runtime.launch.devices import batch_norm
from offbeat.runtime.launch.devices.callers import answer_script
from offbeat.runtime.launch.devices.mapping import DeviceMapping
from offbeat.runtime.launch.devices.patching import convert_argument

MODULES = (dist, distributed_c10d)


def map_distributed(mapping: DeviceMapping) -> None:
    """Replace NCCL with gloo, and map the devices that distributed training is given."""
    _map_groups(mapping)
    _map_wrappers(mapping)
    if not mapping.gpus:
        answer_script(dist, "is_nccl_available", lambda: True)
        batch_norm.synchronize_on_cpu(mapping)


def _map_groups(mapping: DeviceMapping) -> None:
    def drop(value: Any) -> None:
        return None

    def drop_nccl_options(options: Any) -> Any:
        return None if getattr(options, "backend", None) == "nccl" else options

    for module in MODULES:
        _default_to_gloo(module, mapping)
        convert_argument(module, "new_group", "backend", 2, mapping.map_backend)
        convert_argument(module, "barrier", "device_ids", 2, drop)
        for name in ("init_process_group", "new_group"):
            convert_argument(module, name, "device_id", None, drop)
            convert_argument(module, name, "pg_options", None, drop_nccl_options)


def _default_to_gloo(module: Any, mapping: DeviceMapping) -> None:
    """Patch ``init_process_group``, whose default is NCCL in a build for CUDA."""
    initialize = module.init_process_group

    @functools.wraps(initialize)
    def initialize_gloo(backend: str | None = None, *args: Any, **kwargs: Any) -> None:
        initialize(mapping.map_backend(backend) or "gloo", *args, **kwargs)

    module.init_process_group = initialize_gloo


def _map_wrappers(mapping: DeviceMapping) -> None:
    def map_device_ids(devices: Any) -> Any:
        mapped = [mapping.map_device(device) for device in devices or ()]
        return mapped if mapped and mapping.gpus else None

    def map_output_device(device: Any) -> Any:
        return mapping.map_device(device) if mapping.gpus else None

    ddp = DistributedDataParallel
    convert_argument(ddp, "__init__", "device_ids", 2, map_device_ids)
    convert_argument(ddp, "__init__", "output_device", 3, map_output_device)
    convert_argument(FullyShardedDataParallel, "__init__", "device_id", None, mapping.map_device)
    convert_argument(device_mesh.DeviceMesh, "__init__", "device_type", 1, mapping.map_device)
