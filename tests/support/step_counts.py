"""Counts what a step adds to a script's own work, on the simulated GPU and in all threads.

The model has the 148 tensors of GPT-2. ``shrink`` divides their entries, and the sizes of all
pieces and buckets with them, so a small model has the operations of the real one.

An operation is a kernel of a fused stage, or one that torch dispatches, unless that only allocates
or makes a view. A ``torch._foreach`` operation counts once. The host waits for each copy to or from
the device that is not queued, and in each call of ``synchronize``, except for an event that is
older than what it has waited for already.
"""

import math
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager, nullcontext
from importlib import import_module
from itertools import count
from unittest.mock import patch

import simulated_device
import torch
import torch.distributed as dist
from fused_costs import count_fused_stages
from simulated_device import Event, SimulatedDevice
from strict_group import open_strict_world
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from transfers import Transfers, list_tensors, measure_call

from offbeat import DistributedOptimizer
from offbeat.algorithms.compression import entry_scales

SMALL_BYTES = 1000
UNCORRECTED_NESTEROV = "delayed-nesterov-auto(compressor=int4, correct_drift=false)"
# Each method's options, and the steps after which its work repeats.
METHODS = {
    "DDP": ({}, 2),
    "allreduce(compressor=int4)": ({}, entry_scales.UPDATE_PERIOD),
    "allreduce(compressor=rotated2)": ({}, entry_scales.UPDATE_PERIOD),
    "asgrad(compressor=int4)": ({}, 4),
    "delayed-nesterov-auto(compressor=int4)": ({"local_steps": 8}, 8),
    UNCORRECTED_NESTEROV: ({"local_steps": 8}, 8),
    "motef-pairs": ({}, 4),
    "motef-auto": ({"topology": "ring"}, 4),
    "async-diloco": ({"local_steps": 8}, 8),
}
# The constants that divide a model into pieces or buckets.
SIZES = {
    "algorithms.compression.arrays": ["DEVICE_CHUNK"],
    "algorithms.compression.rotated": ["DEVICE_PIECE"],
    "algorithms.compression.partition": ["DEVICE_CHUNK"],
    "core.parameter_vector": ["MIN_TRANSFER"],
    "core.tensors": [
        "MAX_PINNED_BYTES",
        "MAX_PARKED_BYTES",
        "OVERLAPPED_BYTES",
        "MAX_DEVICE_PIECE",
    ],
    "runtime.allreduce.buckets": ["BUCKET_BYTES"],
    "runtime.distributed.model.fragments": ["SLICE_ENTRIES", "MAX_GPU_SLICE_ENTRIES"],
    "runtime.distributed.steppers.gradients": ["BUCKET_BYTES"],
    "runtime.gossip.node.formulas": ["SLICE_SIZE", "DEVICE_SLICE_SIZE"],
}
ONLY_ALLOCATE = "empty", "new_empty", "_unsafe_view", "_local_scalar_dense", "lift_fresh"
NO_KERNEL = {"__get__", "__set__", "__len__", "untyped_storage", "view", "numel", "stride", "size"}
OVERWRITE = "copy_", "_foreach_copy_", "fill_", "zero_", "_foreach_zero_"


def list_gpt2_shapes(shrink):
    side = math.isqrt(shrink)
    if side**2 != shrink:
        raise ValueError(f"shrink must be a square, and is {shrink}.")
    width = 768 // side
    layer = [[width], [width], [width, 3 * width], [3 * width], [width, width], [width]]
    layer += [[width], [width], [width, 4 * width], [4 * width], [4 * width, width], [width]]
    return [[50257 // side, width], [1024 // side, width], *12 * layer, [width], [width]]


class OperationCounter(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operations = self.nbytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        name = function._opname
        if function.namespace != "aten" or function.is_view or name.startswith(ONLY_ALLOCATE):
            return result
        is_like = name.startswith("new_") or name.endswith("_like")
        read = args[1:] if name in OVERWRITE or is_like else args
        if name == "index_select":  # it reads only what it returns
            read = result, args[2]
        written = args[0] if result is None else result
        self.operations += 1
        self.nbytes += sum(tensor.nbytes for tensor in list_tensors([read, written]))
        return result


class Counts:
    """The totals of all threads, apart from what they do within ``paused()``."""

    def __init__(self):
        self.totals = Counter()
        self.thread = threading.local()
        self.lock = threading.Lock()

    @property
    def is_paused(self):
        return getattr(self.thread, "is_paused", False)

    def set_paused(self, is_paused):
        self.thread.is_paused = is_paused

    @contextmanager
    def paused(self):
        before = self.is_paused
        self.set_paused(True)
        try:
            yield
        finally:
            self.set_paused(before)

    def add(self, **amounts):
        if not self.is_paused:
            with self.lock:
                self.totals.update(amounts)

    def add_wait(self, moment):
        """Count a wait for the work that this thread has queued up to a ``moment``."""
        if moment > getattr(self.thread, "awaited", -1):
            self.thread.awaited = moment
            self.add(waits=1)


COUNTS = Counts()
MOMENTS = count()


class CountingDevice(SimulatedDevice):
    def compute(self, function, name, args, kwargs):
        is_collective = (getattr(function, "__module__", None) or "").startswith("torch.distrib")
        if COUNTS.is_paused or is_collective or name in NO_KERNEL:
            return super().compute(function, name, args, kwargs)
        with OperationCounter() as counter:
            result = super().compute(function, name, args, kwargs)
        moved = measure_call(name, args, kwargs, result, self.is_on_device) or Transfers()
        if moved.bytes_to_device or moved.bytes_to_host:
            is_queued = kwargs.get("non_blocking", False)
            is_small = 0 < moved.bytes_to_device < SMALL_BYTES
            COUNTS.add(transfers=1, small_uploads=is_small, waits=not is_queued)
            COUNTS.add(moved_bytes=moved.bytes_to_device + moved.bytes_to_host)
        elif any(map(self.is_on_device, list_tensors((args, kwargs, result)))):
            COUNTS.add(operations=counter.operations, device_bytes=counter.nbytes)
            COUNTS.add(waits=moved.synchronizations)
        return result

    def wait_for_stream(self):
        super().wait_for_stream()
        COUNTS.add_wait(next(MOMENTS))

    def wait_for_device(self, device=None):
        super().wait_for_device(device)
        COUNTS.add_wait(next(MOMENTS))


class CountingEvent(Event):
    def record(self, stream=None):
        super().record(stream)
        self.moment = next(MOMENTS)

    def synchronize(self):
        super().synchronize()
        COUNTS.add_wait(self.moment)


class RandomGradient(torch.autograd.Function):
    """Stands for a layer: it gives a parameter a random gradient, without activations."""

    @staticmethod
    def forward(context, parameter):
        context.parameter = parameter
        return parameter.new_zeros(())

    @staticmethod
    def backward(context, _):
        with COUNTS.paused():
            return torch.empty_like(context.parameter).uniform_(-0.01, 0.01)


class Model(nn.Module):
    def __init__(self, shrink, device):
        super().__init__()
        torch.manual_seed(0)
        shapes = list_gpt2_shapes(shrink)
        self.weights = nn.ParameterList(torch.rand(shape).to(device) for shape in shapes)

    def forward(self):
        with COUNTS.paused():
            return sum(RandomGradient.apply(parameter) for parameter in self.weights)


def make_adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)


def leave_out_adam():
    """Return a context in which AdamW's own work is not counted. AsGrad would spot a subclass."""
    module = import_module("torch.optim.adam")
    return patch.object(module, "adam", COUNTS.paused()(module.adam))


def take_step(model, optimizer):
    optimizer.zero_grad()
    loss = model()
    with COUNTS.paused():
        one = torch.ones_like(loss)
    # ``loss.backward()`` would hide the simulated device from the hooks.
    torch.autograd.graph._engine_run_backward((loss,), (one,), False, False, (), True, True)
    optimizer.step()


@contextmanager
def shrink_pieces(shrink):
    """Also leave out the first rounds, in each of which the scales of small entries change."""
    modules = {import_module(f"offbeat.{name}"): constants for name, constants in SIZES.items()}
    with ExitStack() as stack:
        stack.enter_context(patch.object(entry_scales, "EAGER_ROUNDS", 1))
        for module, constants in modules.items():
            smaller = {constant: getattr(module, constant) // shrink for constant in constants}
            stack.enter_context(patch.multiple(module, **smaller))
        yield


def count_steps(model, optimizer, steps, deals_batches=False):
    """Return the mean counts of that many steps, which follow as many uncounted ones."""
    for _ in range(2):
        COUNTS.totals.clear()
        for _ in range(steps):
            for _ in optimizer.batches(lambda: 0) if deals_batches else [0]:
                take_step(model, optimizer)
    return Counter({name: total / steps for name, total in COUNTS.totals.items()})


def count_step(rank, name, shrink, is_fused=True):
    """Return the first rank's mean counts in a step of one of the ``METHODS``. Restart the pool.

    Bytes are in float32 models, and ``memory`` is the peak beyond the weights, their gradients and
    the optimiser's state.
    """
    options, steps = METHODS[name]
    if name == "DDP":
        return count_ddp(rank, shrink, steps)
    add = None if rank else COUNTS.add
    with count_fused_stages(add, COUNTS.paused) if is_fused else nullcontext():
        return count_method(rank, name, shrink, steps, **options)


def count_method(rank, algorithm, shrink, steps=4, **options):
    with (
        patch.multiple(simulated_device, SimulatedDevice=CountingDevice, Event=CountingEvent),
        shrink_pieces(shrink),
        leave_out_adam(),
        open_strict_world() as device,
    ):
        model = Model(shrink, "cuda:1")
        model_bytes = sum(parameter.nbytes for parameter in model.parameters())
        device.generators[1].manual_seed(rank)
        with DistributedOptimizer(model, make_adamw(model), algorithm, **options) as optimizer:
            # AsGrad looks ahead only in ``batches``. There, rounds of local steps follow the clock.
            counts = count_steps(model, optimizer, steps, algorithm.startswith("asgrad"))
            counts["memory"] = device.peak_bytes - 4 * model_bytes
    for name in ("device_bytes", "moved_bytes", "memory"):
        counts[name] /= model_bytes
    return counts


def count_ddp(rank, shrink, steps=4):
    """DDP works in C++, so it runs on the CPU, which stands for a GPU."""

    class Mode(OperationCounter):
        def __torch_dispatch__(self, *arguments):
            self.operations = self.nbytes = 0
            result = super().__torch_dispatch__(*arguments)
            COUNTS.add(operations=self.operations, device_bytes=self.nbytes)
            return result

    model = Model(shrink, "cpu")
    model_bytes = sum(parameter.nbytes for parameter in model.parameters())
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=25 / shrink)
    with Mode(), leave_out_adam():
        counts = count_steps(wrapped, make_adamw(model), steps)
    counts["device_bytes"] /= model_bytes
    buckets = wrapped.reducer._get_zeros_like_grad_buckets()
    counts["memory"] = sum(bucket.buffer().nbytes for bucket in buckets) / model_bytes
    dist.barrier()
    return counts
