"""A process group that sends over gloo, and fails where NCCL would fail, hang or corrupt data.

- One thread per group stands for NCCL's stream. It runs each batch or collective to its end before
  it starts the next, so an order that would deadlock times out.
- There are no tags, and both ends of a transfer must post the same count and dtype.
- All ranks must take part in the group's first call.
- Tensors must be contiguous and on the group's kind of device, which must be the current one.
- Until ``wait()``, a tensor must stay alive and unchanged, and one that receives holds only NaN.
- Pickled objects travel on the device too.
- No other group may have work that nobody has waited for, unless NCCL_LAUNCH_ORDER_IMPLICIT is 1.
- Within ``simulate_cuda``, ``wait()`` returns at once by the host's clock. That clock catches up
  when the host next reads from the device or synchronises with it.

A broken rule raises ``Violation``. The device "cuda" is that of ``simulated_device``.
"""

import os
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from time import monotonic, perf_counter
from unittest.mock import patch

import torch
import torch.distributed as dist
from simulated_device import get_device, simulate
from torch.distributed import distributed_c10d
from torch.overrides import _get_current_function_mode_stack

from offbeat.runtime.distributed.comm import transport
from offbeat.runtime.distributed.steppers.gradients import GradientAverager

DTYPES = [torch.uint8, torch.bool, torch.int32, torch.int64]
DTYPES += [torch.bfloat16, torch.float16, torch.float32, torch.float64]
KINDS = ["transfer", "allreduce", "broadcast", "allgather", "gather", "scatter", "reduce_scatter"]
DATA, SENDERS_LABEL, RECEIVERS_LABEL = range(3)  # gloo's tags
UNWRITTEN = 0xFF  # in every byte, it is NaN or -1
on_host = torch._C.DisableTorchFunction  # hides the simulated device, and is not counted by it


class Violation(AssertionError):
    """A rule of NCCL is broken."""


class HostClock:
    """The time of a host that runs ahead of its device's stream."""

    current = None

    def __init__(self, device):
        self.device = device
        self.stops = 0
        self.ahead_s = 0.0

    def catch_up(self):
        device = self.device
        stops = device.synchronizations + device.stream_waits + device.device_waits
        if stops != self.stops:
            self.stops, self.ahead_s = stops, 0.0

    def skip(self, seconds):
        self.catch_up()
        self.ahead_s += seconds

    def read(self, real_clock):
        self.catch_up()
        return real_clock() - self.ahead_s


@contextmanager
def simulate_cuda():
    """Simulate GPUs with a ``HostClock``, also in backward hooks, which torch hides from modes."""

    def wrap(function):
        def call(*arguments):
            is_hidden = device not in _get_current_function_mode_stack()
            with device if is_hidden else nullcontext():
                return function(*arguments)

        return call

    def get_generator(gpu):
        return device.generators[device.resolve(gpu).index]

    hooks = {name: wrap(getattr(GradientAverager, name)) for name in ("on_gradient", "_complete")}
    functions = {
        "get_rng_state": lambda gpu: get_generator(gpu).get_state(),
        "set_rng_state": lambda state, gpu: get_generator(gpu).set_state(state),
    }
    with (
        simulate("cuda") as device,
        patch.multiple(GradientAverager, **hooks),
        patch.multiple(torch.cuda, **functions),
        patch.object(transport, "_wire_devices", set()),  # or the exit would wait for a real GPU
        patch.object(HostClock, "current", HostClock(device)) as clock,
        patch.object(time, "monotonic", partial(clock.read, monotonic)),
        patch.object(time, "perf_counter", partial(clock.read, perf_counter)),
    ):
        yield device


def view_bytes(tensor):
    return tensor.detach().reshape(-1).view(torch.uint8)


class Buffer:
    """A caller's tensor, and the private copy that gloo works on."""

    def __init__(self, tensor, receives):
        self.tensor = weakref.ref(tensor)
        self.receives = receives
        self.copy = tensor.detach().clone()
        if receives:
            view_bytes(tensor).fill_(UNWRITTEN)
        self.posted = view_bytes(tensor).clone()

    def make_label(self, kind):
        return torch.tensor([KINDS.index(kind), self.copy.numel(), DTYPES.index(self.copy.dtype)])

    def release(self):
        if (tensor := self.tensor()) is None:
            raise Violation("a buffer was freed before wait()")
        if not torch.equal(view_bytes(tensor), self.posted):
            raise Violation("a buffer was changed before wait()")
        if self.receives:
            tensor.detach().copy_(self.copy)


def check_labels(ours, theirs):
    if not torch.equal(ours, theirs):
        texts = [
            f"{KINDS[kind]} of {count} {DTYPES[dtype]}" for kind, count, dtype in (ours, theirs)
        ]
        raise Violation(f"the ranks posted different operations: {' and '.join(texts)}")


class Request(dist.Work):
    def __init__(self, group, future, buffers):
        super().__init__()
        self.group = group
        self.future = future
        self.buffers = buffers

    def is_completed(self):
        return self.future.done()

    def wait(self, timeout=None):
        if self.group.is_held and not self.is_completed():
            raise Violation("the stream waits for a transfer that is held back")
        StrictGroup.in_flight.pop(self.future, None)
        began_s = monotonic()
        try:
            self.future.result()
        except RuntimeError as error:
            raise Violation(f"the ranks deadlock: {error}") from None
        if HostClock.current is not None and self.group.kind == "cuda":
            HostClock.current.skip(monotonic() - began_s)
        with on_host():
            while self.buffers:
                self.buffers.pop().release()
        return True


class StrictGroup(dist.ProcessGroup):
    in_flight = None  # the group of each future that nobody has waited for

    def __init__(self, kind, store, rank, size, timeout):
        super().__init__(rank, size)
        self.kind = kind
        self.store = store
        self.gloo = dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=120))
        self.gloo.barrier().wait()
        self.gloo._set_default_timeout(timeout)
        self.limit = timeout
        self.stream = ThreadPoolExecutor(1)
        self.batch = None  # the transfers of the batch that is being posted
        self.is_connected = False
        self.batch_count = 0
        self.largest_bytes = 0  # of the tensors of one call
        self.is_held = False

    @property
    def group_name(self):
        return distributed_c10d._world.pg_names.get(self, "strict")

    def getBackendName(self):
        return f"strict_{self.kind}"

    @contextmanager
    def holding_back(self):
        """Within the block no new transfer ends, and waiting for one is a violation."""
        released = threading.Event()
        self.stream.submit(released.wait)
        self.is_held = True
        try:
            yield
        finally:
            self.is_held = False
            released.set()

    def get_group_store(self):
        return self.store

    def make_buffer(self, tensor, receives):
        device = get_device(tensor)
        if device.type != self.kind:
            raise Violation(f"a tensor is on {device}, but the group sends only from {self.kind}")
        if device.type == "cuda" and device.index != torch.cuda.current_device():
            raise Violation(f"{device} is not the current device")
        with on_host():
            if not tensor.is_contiguous():
                raise Violation("a tensor is not contiguous")
            return Buffer(tensor, receives)

    def enqueue(self, function, buffers):
        def run():
            with on_host():
                if not self.is_connected:
                    self.gloo.barrier().wait()
                    self.is_connected = True
                function()

        is_ordered = os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT") == "1"
        if not is_ordered and any(group is not self for group in self.in_flight.values()):
            raise Violation("another group has work in flight")
        self.largest_bytes = max(self.largest_bytes, sum(one.copy.nbytes for one in buffers))
        future = self.stream.submit(run)
        self.in_flight[future] = self
        return Request(self, future, buffers)

    def send(self, tensors, peer, tag):
        return self.post(tensors[0], peer, tag, receives=False)

    def recv(self, tensors, peer, tag):
        return self.post(tensors[0], peer, tag, receives=True)

    def post(self, tensor, peer, tag, receives):
        if tag:
            raise Violation("NCCL ignores tags")
        transfer = peer, self.make_buffer(tensor, receives)
        if self.batch is None:
            return self.start_batch([transfer])
        self.batch.append(transfer)
        return None

    def start_batch(self, transfers):
        self.batch_count += 1
        return self.enqueue(partial(self.run_batch, transfers), [one for _, one in transfers])

    def run_batch(self, transfers):
        labels = []
        works = []
        for peer, buffer in transfers:
            ours, theirs = buffer.make_label("transfer"), torch.zeros(3, dtype=torch.int64)
            tags = [SENDERS_LABEL, RECEIVERS_LABEL][:: -1 if buffer.receives else 1]
            works += [
                self.gloo.send([ours], peer, tags[0]),
                self.gloo.recv([theirs], peer, tags[1]),
            ]
            labels.append((ours, theirs))
        for work in works:
            work.wait(self.limit)
        for pair in labels:
            check_labels(*pair)
        works = [
            (self.gloo.recv if buffer.receives else self.gloo.send)([buffer.copy], peer, DATA)
            for peer, buffer in transfers
        ]
        for work in works:
            work.wait(self.limit)

    def start_collective(self, kind, buffers, start):
        def run():
            ours = buffers[0].make_label(kind)
            labels = [torch.empty_like(ours) for _ in range(self.size())]
            self.gloo.allgather([labels], [ours]).wait()
            for theirs in labels:
                check_labels(ours, theirs)
            start(*(buffer.copy for buffer in buffers)).wait()

        return self.enqueue(run, list(buffers))

    def allreduce(self, tensors, opts):
        buffers = [self.make_buffer(tensors[0], receives=True)]
        return self.start_collective("allreduce", buffers, lambda x: self.gloo.allreduce([x], opts))

    def broadcast(self, tensors, opts):
        buffers = [self.make_buffer(tensors[0], receives=opts.rootRank != self.rank())]
        return self.start_collective("broadcast", buffers, lambda x: self.gloo.broadcast([x], opts))

    def allgather(self, outputs, inputs, opts=None):
        buffers = [self.make_buffer(inputs[0], receives=False)]
        buffers += [self.make_buffer(one, receives=True) for one in outputs[0]]
        return self.start_collective(
            "allgather", buffers, lambda x, *ys: self.gloo.allgather([list(ys)], [x])
        )

    def gather(self, outputs, inputs, opts):
        buffers = [self.make_buffer(inputs[0], receives=False)]
        buffers += [self.make_buffer(one, receives=True) for row in outputs for one in row]
        return self.start_collective(
            "gather", buffers, lambda x, *ys: self.gloo.gather([list(ys)] if ys else [], [x], opts)
        )

    def scatter(self, outputs, inputs, opts):
        buffers = [self.make_buffer(outputs[0], receives=True)]
        buffers += [self.make_buffer(one, receives=False) for row in inputs for one in row]
        return self.start_collective(
            "scatter",
            buffers,
            lambda y, *xs: self.gloo.scatter([y], [list(xs)] if xs else [], opts),
        )

    def all_gather_single(self, target, source, opts=None):
        own = source.clone()  # it may be a part of the target

        def start(rows):
            return self.gloo.allgather([list(rows.view(self.size(), -1))], [own.view(-1)])

        return self.start_collective("allgather", [self.make_buffer(target, receives=True)], start)

    def all_gather_single_coalesced(self, targets, sources, opts=None):
        (target,), (source,) = targets, sources
        (request := self.all_gather_single(target, source)).wait()
        return request

    def reduce_scatter_single(self, target, source, opts):
        def start(own, rows):
            (work := self.gloo.allreduce([rows])).wait()
            own.view(-1).copy_(rows.view(self.size(), -1)[self.rank()])
            own /= self.size() if opts.reduceOp == dist.ReduceOp.AVG else 1
            return work

        buffers = self.make_buffer(target, receives=True), self.make_buffer(source, receives=False)
        return self.start_collective("reduce_scatter", buffers, start)

    # Their names in earlier versions of torch:
    _allgather_base, _reduce_scatter_base = all_gather_single, reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def alltoall_base(self, target, source, received, sent, opts=None):
        buffers = self.make_buffer(target, receives=True), self.make_buffer(source, receives=False)

        def run():
            offered = torch.empty(self.size(), dtype=torch.int64)
            self.gloo.alltoall_base(offered, torch.tensor(sent), [], []).wait()
            if offered.tolist() != list(received):
                raise Violation(f"the ranks send {offered.tolist()} entries, not {received}")
            self.gloo.alltoall_base(buffers[0].copy, buffers[1].copy, received, sent).wait()

        return self.enqueue(run, list(buffers))

    all_to_all_single = alltoall_base  # its name in later versions of torch

    def barrier(self, opts=None):
        return self.enqueue(lambda: self.gloo.barrier().wait(), [])


@contextmanager
def use_strict_backend(kind):
    """Yield the name of a backend for tensors on devices of this ``kind``."""
    name = f"strict_{kind}"
    if name not in dist.Backend.backend_list:
        dist.Backend.register_backend(name, partial(StrictGroup, kind), devices=[kind])
    post_each = dist.batch_isend_irecv
    place_objects = distributed_c10d._get_object_coll_device

    # Torch marks the bounds of a batch, and knows the device, only for backends written in C++.
    def post_batch(operations):
        if not isinstance(group := operations[0].group, StrictGroup):
            return post_each(operations)
        transfers = group.batch = []
        try:
            for one in operations:
                one.op(one.tensor, one.peer, one.group, one.tag)
        finally:
            group.batch = None
        return [group.start_batch(transfers)]

    def choose_object_device(group=None):
        group = group or dist.group.WORLD
        return group.kind if isinstance(group, StrictGroup) else place_objects(group)

    with (
        patch.object(dist, "batch_isend_irecv", post_batch),
        patch.object(distributed_c10d, "_get_object_coll_device", choose_object_device),
    ):
        StrictGroup.in_flight = {}  # an earlier test may have left a last message
        yield name


@contextmanager
def open_strict_group(kind="cpu", timeout_s=60.0):
    """Yield a new strict group of all ranks, for tensors on devices of this ``kind``."""
    with use_strict_backend(kind) as name:
        yield dist.new_group(backend=name, timeout=timedelta(seconds=timeout_s))


@contextmanager
def open_strict_world():
    """Simulate GPUs, make the default group a strict one, and yield the device.

    Each rank is on a machine of its own. Restart the pool afterwards.
    """
    rank, size = dist.get_rank(), dist.get_world_size()
    store = dist.PrefixStore("strict", dist.group.WORLD.get_group_store())
    dist.barrier()
    dist.destroy_process_group()
    with (
        simulate_cuda() as device,
        use_strict_backend("cuda") as name,
        patch("socket.gethostname", lambda: f"machine-{rank}"),
    ):
        timeout = timedelta(seconds=60)
        dist.init_process_group(name, store=store, rank=rank, world_size=size, timeout=timeout)
        torch.cuda.set_device(1)
        yield device
