"""Maps CUDA's autocast and ``GradScaler`` to the CPU.

Autocast computes in float32 there, because a processor without instructions for 16 bits takes
10 to 30 times as long in them. It stays enabled, so that operands of different types still combine.
"""

import functools
from typing import Any

import torch

from offbeat.runtime.launch.devices.mapping import DeviceMapping


def map_mixed_precision(mapping: DeviceMapping) -> None:
    """Patch ``torch.autocast`` and ``GradScaler``, and with them those of ``torch.cuda.amp``."""
    autocast: Any = torch.autocast
    scaler: Any = torch.amp.GradScaler
    initialize_autocast, initialize_scaler = autocast.__init__, scaler.__init__

    @functools.wraps(initialize_autocast)
    def initialize_cpu_autocast(
        self: Any,
        device_type: str,
        dtype: torch.dtype | None = None,
        enabled: bool = True,
        cache_enabled: bool | None = None,
    ) -> None:
        is_cuda = isinstance(device_type, str) and device_type.startswith("cuda")
        # Activation checkpointing enters the mapped state again.
        is_mapped = device_type == "cpu" and dtype == torch.float32
        if not (is_cuda or is_mapped):
            initialize_autocast(self, device_type, dtype, enabled, cache_enabled)
            return
        if is_cuda and enabled:
            mapping.announce()
        initialize_autocast(self, "cpu", torch.bfloat16, enabled, cache_enabled)
        self.fast_dtype = torch.float32  # which torch's own check would refuse

    @functools.wraps(initialize_scaler)
    def initialize_cpu_scaler(self: Any, device: Any = "cuda", *args: Any, **kwargs: Any) -> None:
        is_cuda = str(device).startswith("cuda")
        initialize_scaler(self, "cpu" if is_cuda else device, *args, **kwargs)
        if is_cuda and self.is_enabled():
            mapping.announce()

    autocast.__init__ = initialize_cpu_autocast
    scaler.__init__ = initialize_cpu_scaler
