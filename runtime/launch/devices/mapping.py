"""Which device and back end replace those that a script names, and the notice that says so."""

import logging
import os
from typing import Any

import torch

logger = logging.getLogger("offbeat")

CPU = torch.device("cpu")
Device = torch.device


class DeviceMapping:
    """Maps the CUDA devices of ``ranks`` ranks to a smaller number of ``gpus``, or to the CPU."""

    def __init__(self, ranks: int, gpus: int, announces: bool) -> None:
        self.ranks = ranks
        self.gpus = gpus
        self._announcing_pid = os.getpid() if announces else None  # not a forked loader worker

    def map_device(self, device: Any) -> Any:
        """Return the device that replaces a CUDA device, in the same form. Keep any other value."""
        if type(device) is int:
            if device < self.gpus:  # a negative index is for torch to judge
                return device
            self.announce()
            return device % self.gpus if self.gpus else CPU
        if isinstance(device, str) and device.startswith("cuda"):
            return str(self.map_device(Device(device)))
        if not isinstance(device, Device) or device.type != "cuda":
            return device
        if not self.gpus:
            self.announce()
            return CPU
        return device if device.index is None else Device("cuda", self.map_device(device.index))

    def map_backend(self, backend: str | None) -> str | None:
        """Return gloo for a back end that includes NCCL, which needs a GPU for each rank."""
        if backend is None or "nccl" not in backend.lower():
            return backend
        self.announce()
        return "gloo"

    def announce(self) -> None:
        """Log the notice, if this process is to do so and has not yet."""
        if torch.compiler.is_dynamo_compiling() or self._announcing_pid != os.getpid():
            return
        self._announcing_pid = None
        if self.gpus:
            logger.warning(
                f"This computer has fewer GPUs than ranks, so its {self.ranks} ranks "
                f"share them: cuda:K is cuda:(K % {self.gpus}), and gloo replaces NCCL."
            )
        else:
            logger.warning(
                "This computer has no CUDA GPU, so offbeat runs the script's CUDA code on "
                "the CPU. Autocast computes in float32, and gloo replaces NCCL."
            )
