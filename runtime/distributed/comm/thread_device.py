"""Prepares a thread of ours to use the model's GPU beside the script.

A new thread begins on GPU 0, and on the default stream. It also begins in CUDA's global capture
mode: while the script captures a graph, an allocation or a wait of the thread ends that capture
with an error. The relaxed mode allows both. Even then, a thread must not wait for the whole device,
or draw from the device's default random generator.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache

import torch

from offbeat.core.system import relax_capture_mode
from offbeat.runtime.distributed.torch_internals import get_extension_path

log = logging.getLogger("offbeat")


@contextmanager
def use_device_on_thread(
    device: torch.device, stream: "torch.cuda.Stream | None" = None
) -> Iterator[None]:
    """Run a thread's whole life on ``device``, which stays selected afterwards.

    Args:
        device: The model's device.
        stream: The stream to use on a CUDA GPU. By default it is a new one, whose kernels do not
            queue behind the script's. The caller must then order the two streams by events.
    """
    select_device_for_thread(device)
    is_cuda = device.type == "cuda"
    if is_cuda and stream is None:
        stream = torch.cuda.Stream(device)
    with torch.cuda.stream(stream) if is_cuda else nullcontext():
        yield


def select_device_for_thread(device: torch.device) -> None:
    """Like ``use_device_on_thread``, for a thread that stays on the default stream.

    Nothing is restored: going back to GPU 0 would make a context there, in every rank's process.
    """
    if device.type == "cpu":
        return
    backend = torch.get_device_module(device)
    if device.index is not None and hasattr(backend, "set_device"):  # Apple's GPU has none
        backend.set_device(device.index)
    if device.type == "cuda" and (torch.version.cuda or torch.version.hip):
        try:
            relax_capture_mode(get_extension_path(), is_hip=bool(torch.version.hip))
        except OSError as error:
            _warn_of_capture(str(error))


@cache
def _warn_of_capture(reason: str) -> None:
    log.warning(
        "offbeat's threads can break the capture of a CUDA graph, because %s. If the script "
        'captures one, pass capture_error_mode="thread_local" to torch.cuda.graph.',
        reason,
    )
