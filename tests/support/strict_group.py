"""A process group that sends over gloo, and fails where NCCL would fail, hang or corrupt data.

- One thread per group stands for NCCL's stream. It runs each batch or collective to its end before
  it starts the next, so an order that would deadlock times out.
- There are no tags, and both ends of a transfer must post the same count and dtype.
- All ranks must take part in the group's first call.
- Tensors must be contiguous and on the group's kind of device, which must be the current one.
- Until ``wait()``, a tensor must stay alive and unchanged, and one that receives holds only NaN.

A broken rule raises ``Violation``. The device "cuda" is that of ``simulated_device``.
"""

import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import torch
import torch.distributed as dist
from simulated_device import get_device

DTYPES = [torch.uint8, torch.bool, torch.int64, torch.float16, torch.float32, torch.float64]
KINDS = ["transfer", "allreduce", "broadcast", "allgather"]
DATA, SENDERS_LABEL, RECEIVERS_LABEL = range(3)  # gloo's tags
UNWRITTEN = 0xFF  # in every byte, it is NaN or -1
on_host = torch._C.DisableTorchFunction  # hides the simulated device, and is not counted by it


class Violation(AssertionError):
    """A rule of NCCL is broken."""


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
    def __init__(self, future, buffers):
        super().__init__()
        self.future = future
        self.buffers = buffers

    def wait(self, timeout=None):
        try:
            self.future.result()
        except RuntimeError as error:
            raise Violation(f"the ranks deadlock: {error}") from None
        with on_host():
            while self.buffers:
                self.buffers.pop().release()
        return True


class StrictGroup(dist.ProcessGroup):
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

    def getBackendName(self):
        return f"strict_{self.kind}"

    def get_group_store(self):
        return self.store

    def make_buffer(self, tensor, receives, is_object=False):
        device = get_device(tensor)
        if device.type != self.kind and not is_object:  # torch places pickled objects itself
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

        return Request(self.stream.submit(run), buffers)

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
        buffers = [self.make_buffer(inputs[0], receives=False, is_object=True)]
        buffers += [self.make_buffer(one, receives=True, is_object=True) for one in outputs[0]]
        return self.start_collective(
            "allgather", buffers, lambda x, *ys: self.gloo.allgather([list(ys)], [x])
        )


@contextmanager
def open_strict_group(kind="cpu", timeout_s=60.0):
    """Yield a new strict group of all ranks, for tensors on devices of this ``kind``."""
    name = f"strict_{kind}"
    if name not in dist.Backend.backend_list:
        dist.Backend.register_backend(name, partial(StrictGroup, kind), devices=[kind])
    group = dist.new_group(backend=name, timeout=timedelta(seconds=timeout_s))
    post_each = dist.batch_isend_irecv

    def post_batch(operations):
        """Torch marks the bounds of a batch only for backends that are written in C++."""
        if operations[0].group is not group:
            return post_each(operations)
        transfers = group.batch = []
        try:
            post_each(operations)
        finally:
            group.batch = None
        return [group.start_batch(transfers)]

    with patch.object(dist, "batch_isend_irecv", post_batch):
        yield group
