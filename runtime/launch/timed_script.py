"""Prepares a process whose script ``calibrate`` or ``advise --hosts`` times."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from offbeat.core.parameter_vector import get_local
from offbeat.runtime.distributed.comm import collectives
from offbeat.runtime.distributed.optimizer import DistributedOptimizer
from offbeat.runtime.distributed.peers.fleet.timed import end_early, record_race
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.torch_internals import list_tensors, wrap_attribute
from offbeat.runtime.launch.write_guard import WriteGuard

NOISE = 0.02  # the standard deviation of the weights that stand in for the script's
MAX_SENT_NUMBERS = 16  # in one of the script's own collectives, which it may need for a loss


def prepare_timing(launch: LaunchSettings) -> None:
    """Record the script's steps, and end it before it changes the user's files."""
    script_pid = os.getpid()

    def refuse_write(path: Path) -> None:
        reason = (
            f"it was about to change {path}, and a timed run leaves the hosts' files alone. "
            "Give the script a relative path for its outputs, or one with {out}."
        )
        end_early(launch, reason, script_pid)

    guard = WriteGuard([Path(launch.scratch)], Path(launch.folder).parent, refuse_write)
    guard.install()
    sys.addaudithook(guard.on_event)
    record_race(launch)
    if launch.uses_own_backend:
        send_only_zeros()


def send_only_zeros() -> None:
    """Keep the model off connections that are not encrypted. A step takes as long as before.

    Its weights become noise before they are first sent, and all its gradients are zero.
    """
    wrap_attribute(DistributedDataParallel, "__init__", _wrap_noise)
    wrap_attribute(DistributedOptimizer, "__init__", _wrap_noise)
    wrap_attribute(torch.autograd, "backward", _propagate_zeros)
    collectives.edit_calls(_clear_values)


def _wrap_noise(create: Callable[..., None], wrapper: object, *given: Any, **named: Any) -> None:
    model = next(one for one in (*given, *named.values()) if isinstance(one, nn.Module))
    with torch.no_grad():
        for weights in map(get_local, filter(torch.is_floating_point, model.parameters())):
            generator = torch.Generator(weights.device).manual_seed(0)  # the same on all ranks
            weights.normal_(std=NOISE, generator=generator)
    create(wrapper, *given, **named)


def _propagate_zeros(
    backward: Callable[..., None], tensors: Any, grad_tensors: Any = None, *more: Any, **named: Any
) -> None:
    backward(tensors, list(map(torch.zeros_like, list_tensors(tensors))), *more, **named)


def _clear_values(tensors: list[Tensor]) -> None:
    for tensor in tensors:
        if tensor.is_floating_point() and tensor.numel() > MAX_SENT_NUMBERS:
            tensor.data.zero_()
