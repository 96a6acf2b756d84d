"""Counts what crosses between the host and a device, whether that is real or simulated."""

import threading
from contextlib import contextmanager
from dataclasses import dataclass
from unittest.mock import patch

import torch
from torch.overrides import TorchFunctionMode

MOVES = {"to", "cpu", "cuda", "type_as", "tensor", "asarray", "as_tensor"}
NUMBER_READS = {"item", "__bool__", "__float__", "__int__", "__index__", "__complex__", "tolist"}
# The host waits for these, because it needs their result or the size of their result.
WAITS = {"equal", "allclose", "is_nonzero", "nonzero", "argwhere", "masked_select", "unique"}
INDEXING = {"__getitem__", "__setitem__", "index_put", "index_put_"}


@dataclass
class Transfers:
    """Bytes copied in each direction, and how often the host waited to read from the device."""

    bytes_to_device: int = 0
    bytes_to_host: int = 0
    synchronizations: int = 0


def list_tensors(value):
    if isinstance(value, torch.Tensor):
        return [value]
    if isinstance(value, dict):
        value = tuple(value.values())
    if isinstance(value, tuple | list):
        return [tensor for item in value for tensor in list_tensors(item)]
    return []


def measure_call(name, args, kwargs, result, is_on_device):
    """Return the transfers of one call of a torch function, or None if it has none."""

    def measure_copy(source, target, nbytes):
        if is_on_device(source) == is_on_device(target):
            return None
        return Transfers(nbytes, 0, 0) if is_on_device(target) else Transfers(0, nbytes, 1)

    if name in MOVES and torch.is_tensor(result):
        return measure_copy(args[0] if args else kwargs.get("data"), result, result.nbytes)
    if name == "new_tensor":
        return measure_copy(args[1], result, result.nbytes)
    if name == "copy_":
        return measure_copy(args[1], args[0], args[0].nbytes)
    if name == "_foreach_copy_":
        pairs = zip(args[1], args[0], strict=True)
        return add_up(measure_copy(source, target, target.nbytes) for source, target in pairs)
    if name in NUMBER_READS and is_on_device(args[0]):
        return Transfers(0, args[0].nbytes, 1)
    if name in WAITS and is_on_device(args[0]):
        return Transfers(0, 0, 1)
    if name not in INDEXING:
        return None
    parts = []
    if len(args) > 2 and torch.is_tensor(args[2]):
        parts.append(measure_copy(args[2], args[0], args[2].nbytes))
    if is_on_device(args[0]):
        for index in args[1] if isinstance(args[1], tuple) else (args[1],):
            if is_on_device(index):
                # A mask selects an unknown number of entries, and a scalar is read as an int.
                waits = index.ndim == 0 or (index.dtype == torch.bool and name == "__getitem__")
                parts.append(Transfers(0, 0, int(waits)))
            elif isinstance(index, list) or getattr(index, "ndim", 0):
                nbytes = index.nbytes if hasattr(index, "nbytes") else 8 * len(index)
                parts.append(Transfers(nbytes, 0, 0))
    return add_up(parts)


def add_up(parts):
    total = Transfers()
    for part in parts:
        if part is not None:
            add_to(total, part)
    return total


def add_to(total, part):
    total.bytes_to_device += part.bytes_to_device
    total.bytes_to_host += part.bytes_to_host
    total.synchronizations += part.synchronizations


class TransferCounter(TorchFunctionMode):
    """Within ``counting()``, adds every transfer to its attributes, which a test may reset."""

    def __init__(self):
        super().__init__()
        self.bytes_to_device = 0
        self.bytes_to_host = 0
        self.synchronizations = 0
        self.is_active = False
        self.lock = threading.RLock()

    @property
    def bytes_moved(self):
        return self.bytes_to_device + self.bytes_to_host

    def is_on_device(self, value):
        return torch.is_tensor(value) and value.device.type != "cpu"

    def compute(self, function, name, args, kwargs):
        return function(*args, **kwargs)

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        if not self.is_active:  # in a thread that has outlived the block
            return function(*args, **kwargs)
        name = getattr(function, "__name__", "")
        result = self.compute(function, name, args, kwargs)
        transfers = measure_call(name, args, kwargs, result, self.is_on_device)
        if transfers is not None:
            with self.lock:
                add_to(self, transfers)
        return result

    @contextmanager
    def counting(self):
        """Apply to this thread and to those started within the block; torch's modes do not."""
        start = threading.Thread.start

        def start_in_mode(thread):
            run = thread.run

            def run_in_mode():
                vars(thread).pop("run", None)  # this cycle would keep the thread's data alive
                with self:
                    run()

            thread.run = run_in_mode
            start(thread)

        self.is_active = True
        try:
            with patch.object(threading.Thread, "start", start_in_mode), self:
                yield self
        finally:
            self.is_active = False
