"""The devices that tests use: a simulated second GPU, a simulated Apple GPU, and a real GPU.

A test file that parametrises ``name`` with ``DEVICES`` also imports ``simulate_named_device``.
``count_transfers`` and ``track_memory`` work alike on all of them::

    with count_transfers() as moved, track_memory(name) as memory:
        offbeat.run(...)
    assert moved.bytes_to_host < model_bytes and memory.peak_bytes < 14 * model_bytes

For other processes, see ``count_in_children`` of ``child_devices``.
"""

import os
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import pytest
import torch
from simulated_device import SIMULATED, SimulatedDevice, simulate
from torch.overrides import _get_current_function_mode_stack
from transfers import TransferCounter

GPU = pytest.mark.skipif(not torch.cuda.is_available(), reason="torch sees no GPU")
REAL = pytest.param("cuda:0", marks=[GPU, pytest.mark.gpu])  # `make gpu` selects this mark
CUDA_DEVICES = ["cuda:1", REAL]
DEVICES = ["cuda:1", pytest.param("mps", marks=pytest.mark.wide), REAL]


@pytest.fixture(autouse=True)
def simulate_named_device(request):
    """Simulate the device that the test's parameter ``name`` names, if it is one of those."""
    name = getattr(request.node, "callspec", None) and request.node.callspec.params.get("name")
    is_simulated = isinstance(name, str) and name in SIMULATED
    with simulate(name.partition(":")[0]) if is_simulated else nullcontext():
        yield


def select_shared_gpu(rank, ranks):
    """Select a rank's GPU for NCCL, and return its name. Ranks that share one pose as hosts."""
    gpus = torch.cuda.device_count()
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    if ranks > gpus:
        os.environ |= {"NCCL_HOSTID": f"rank-{rank}", "NCCL_NET": "Socket"}
    torch.cuda.set_device(rank % gpus)
    return f"cuda:{rank % gpus}"


def count_transfers():
    """Return a context that counts the transfers of this thread and of those that it starts.

    It yields live counts: ``bytes_to_device``, ``bytes_to_host``, their sum ``bytes_moved``, and
    ``synchronizations``.
    """
    return TransferCounter().counting()


@contextmanager
def track_memory(name):
    """Yield an object that has, after the block, the device's ``peak_bytes`` and ``live_bytes``.

    Both are in addition to what was allocated before the block.
    """
    usage = SimpleNamespace()
    modes = _get_current_function_mode_stack()
    simulated = next((mode for mode in modes if isinstance(mode, SimulatedDevice)), None)
    if simulated is not None:
        simulated.reset_peak()
        before = simulated.live_bytes
        yield usage
        peak, live = simulated.peak_bytes, simulated.live_bytes
    else:
        # cuBLAS allocates its workspace at the first product, in the backward thread too.
        square = torch.ones(8, 8, device=name, requires_grad=True)
        torch.nn.functional.linear(square, square, square[0]).sum().backward()
        torch.cuda.reset_peak_memory_stats(name)
        before = torch.cuda.memory_allocated(name)
        yield usage
        peak, live = torch.cuda.max_memory_allocated(name), torch.cuda.memory_allocated(name)
    usage.peak_bytes = peak - before
    usage.live_bytes = live - before
