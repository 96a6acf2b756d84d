"""Counts the kernels and the memory traffic that fused stages have on a GPU, without a GPU.

Inductor schedules a stage for Triton, and is stopped before it generates code. A kernel's traffic
is the size of each buffer that it reads from memory or writes to it. Inductor's
``num_bytes_accessed`` is larger, since it also counts an output that is overwritten as being read.
"""

import math
import warnings
from contextlib import contextmanager
from unittest.mock import patch

import torch
from simulated_device import hide_from_compiler
from torch._inductor import config, scheduler
from torch._inductor.dependencies import MemoryDep
from torch._inductor.virtualized import V

from offbeat.core import fused

COUNTED_ENTRIES = 2**22
COSTS = {}  # the kernels and the bytes per block of each graph


class Scheduled(BaseException):
    """Carries the kernels' bytes out of the compiler, which would wrap an ``Exception``."""


def count_buffer_bytes(name):
    buffer = V.graph.get_buffer(V.graph.scheduler.mutation_real_name.get(name, name))
    size = V.graph.sizevars.optimization_hint(math.prod(buffer.get_size()))
    return size * buffer.get_dtype().itemsize


def count_kernel_bytes(kernel, others):
    is_extern = isinstance(kernel, scheduler.ExternKernelSchedulerNode)
    written = {one.name for one in kernel.read_writes.writes}
    read = {one.name for one in kernel.read_writes.reads if is_extern or type(one) is MemoryDep}
    needed = {one.name for other in others for one in other.read_writes.reads}
    stored = written & (needed | V.graph.scheduler.mutation_real_name.keys())
    return sum(map(count_buffer_bytes, [*(read - written), *stored]))


def stop_compiler(nodes):
    kernels = [node for node in nodes if not isinstance(node, scheduler.NopKernelSchedulerNode)]
    raise Scheduled([count_kernel_bytes(one, set(kernels) - {one}) for one in kernels])


def measure_graph(stage, call):
    """Return the number of its kernels, and the bytes that they move for each block."""
    options = {"cpu_backend": "triton", "_post_fusion_custom_pass": stop_compiler}
    try:
        with (
            torch._C.DisableTorchFunction(),
            torch.no_grad(),
            hide_from_compiler(),
            warnings.catch_warnings(action="ignore"),
            config.patch(options),
            torch.compiler.config.patch(force_disable_caches=True),
        ):
            large = call.resize(COUNTED_ENTRIES)
            large.run(fused._compile(stage))
    except Scheduled as scheduled:
        (kernels,) = scheduled.args
        return len(kernels), sum(kernels) / len(large.outputs[0])
    raise AssertionError("the compiler has not scheduled the stage")


@contextmanager
def count_fused_stages(add, paused):
    """Force the fused path, but run its stages as array code within ``paused()``.

    ``add`` gets the ``operations`` and the ``device_bytes`` of each call that a GPU would fuse.
    With None in its place, nothing is measured.
    """

    def run_counted(stage, arguments, outputs, accepts):
        with paused(), fused._compiling:
            call = fused._Call(torch.device("cpu"), arguments, outputs)
            if add and (key := (stage, *call.signature)) not in COSTS:
                COSTS[key] = measure_graph(stage, call)
            fused.store_results(stage(*arguments), outputs)
        if add:
            kernels, bytes_per_block = COSTS[key]
            add(operations=kernels, device_bytes=bytes_per_block * len(outputs[0]))
        return True

    def find_device(like, find=fused._find_device):
        return torch.device("cuda") if torch.is_tensor(like) and like.is_cuda else find(like)

    with patch.multiple(fused, _run_fused=run_counted, _find_device=find_device, LOADING_ENTRIES=0):
        yield
