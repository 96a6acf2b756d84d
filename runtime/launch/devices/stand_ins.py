"""Stands in for ``torch.cuda`` and ``torch.accelerator`` on a computer without a GPU.

A question about the hardware is answered only for the code that sees the mapped GPUs. An action,
such as ``synchronize``, works for all code, since a script may pass "cuda" to any library.
"""

import functools
from collections import defaultdict
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import psutil
import torch

from offbeat.runtime.launch.devices.callers import answer_script
from offbeat.runtime.launch.devices.mapping import Device, DeviceMapping
from offbeat.runtime.launch.devices.seeds import GPUSeed
from offbeat.runtime.launch.devices.streams import Event, Stream, StreamContext

MODULES = (
    *(torch.cuda, torch.cuda.memory, torch.cuda.random, torch.cuda.nvtx, torch.cuda.profiler),
    *filter(None, [torch.accelerator, getattr(torch.accelerator, "memory", None)]),
)
CAPABILITY = (8, 0)  # the first with bfloat16
RNG_STATE_BYTES = 16  # a seed and an offset, so that a checkpoint also loads on a real GPU
WITHOUT_EFFECT = """
    empty_cache empty_host_cache init ipc_collect mark range_pop range_push
    reset_accumulated_memory_stats reset_max_memory_allocated reset_max_memory_cached
    reset_peak_memory_stats set_per_process_memory_fraction set_rng_state set_rng_state_all
    set_stream set_sync_debug_mode start stop synchronize
"""
ALWAYS_ZERO = """
    clock_rate device_memory_used max_memory_allocated max_memory_reserved memory_allocated
    memory_reserved memory_usage power_draw temperature utilization
"""


class CurrentDevice:
    """The index of the GPU that the script has selected."""

    def __init__(self, mapping: DeviceMapping) -> None:
        self.mapping = mapping
        self.index = 0

    def select(self, device: Any) -> None:
        """Select a CUDA device. As in torch, a negative index changes nothing."""
        index = Device(device).index if isinstance(device, str | Device) else device
        if index is not None and index >= 0:
            self.mapping.announce()
            self.index = index


def simulate_cuda(mapping: DeviceMapping) -> None:
    """Replace the functions that would ask or command a GPU, as far as this torch has them."""
    current = CurrentDevice(mapping)
    answers, actions = _make_answers(mapping), _make_actions(mapping, current)
    for module in MODULES:
        for name in answers.keys() & vars(module).keys():
            answer_script(module, name, answers[name])
        for name in actions.keys() & vars(module).keys():
            _replace(module, name, actions[name])
    vars(torch.cuda).update(Stream=Stream, Event=Event, StreamContext=StreamContext)
    vars(torch.cuda).update(device=_make_device_context(current))
    vars(torch.accelerator).update(device_index=_make_device_context(current))


def _make_device_context(current: CurrentDevice) -> type:
    class DeviceContext:
        """Selects a device within a block."""

        def __init__(self, device: Any) -> None:
            self.device = device

        def __enter__(self) -> None:
            self.previous = current.index
            current.select(self.device)

        def __exit__(self, *error: object) -> None:
            current.index = self.previous

    return DeviceContext


def _replace(module: Any, name: str, action: Callable[..., Any]) -> None:
    """Give ``name`` a function of its own, since torch.compile has a rule for each."""

    @functools.wraps(getattr(module, name), updated=())
    def act(*args: Any, **kwargs: Any) -> Any:
        return action(*args, **kwargs)

    setattr(module, name, act)


def _always(value: Any) -> Callable[..., Any]:
    return lambda *args, **kwargs: value


def _make_answers(mapping: DeviceMapping) -> dict[str, Callable[..., Any]]:
    properties = SimpleNamespace(
        name="CPU",
        major=CAPABILITY[0],
        minor=CAPABILITY[1],
        total_memory=psutil.virtual_memory().total // mapping.ranks,
        multi_processor_count=torch.get_num_threads(),
    )
    return {
        "is_available": _always(True),
        "is_bf16_supported": _always(True),
        "is_tf32_supported": _always(True),
        "current_accelerator": _always(Device("cuda")),
        "device_count": _always(mapping.ranks),
        "get_device_name": _always(properties.name),
        "get_device_capability": _always(CAPABILITY),
        "get_device_properties": _always(properties),
    }


def _make_actions(mapping: DeviceMapping, current: CurrentDevice) -> dict[str, Callable[..., Any]]:
    def read_memory(device: Any = None) -> tuple[int, int]:
        memory = psutil.virtual_memory()
        return memory.available // mapping.ranks, memory.total // mapping.ranks

    def get_rng_state(device: Any = None) -> torch.Tensor:
        """Return a state that nothing draws from: the CPU's generator makes all numbers."""
        return torch.zeros(RNG_STATE_BYTES, dtype=torch.uint8)

    seed = GPUSeed()
    groups: dict[str, Callable[..., Any]] = {
        WITHOUT_EFFECT: _always(None),
        ALWAYS_ZERO: _always(0),
        "set_device set_device_index set_device_idx": current.select,
        "current_device current_device_index current_device_idx": lambda: current.index,
        "current_stream default_stream": _always(Stream()),
        "is_current_stream_capturing": _always(False),
        "memory_stats": lambda *args, **kwargs: defaultdict(int),
        "memory_summary": _always("The CPU stands in for this GPU, and has no statistics."),
        "mem_get_info get_memory_info": read_memory,
        "get_rng_state": get_rng_state,
        "get_rng_state_all": lambda: [get_rng_state() for _ in range(mapping.ranks)],
        "manual_seed manual_seed_all": seed.set,
        "initial_seed": seed.get,
    }
    return {name: action for names, action in groups.items() for name in names.split()}
