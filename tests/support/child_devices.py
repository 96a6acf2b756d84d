"""Gives child processes the simulated device, and counts their transfers on any device.

It reaches every Python interpreter that is started within the block: ZeroMQ workers and peers,
``offbeat`` commands, and the actors of a Ray that starts within the block. It does not reach a Ray
or a multiprocessing fork server that is already running::

    with count_in_children(name) as children:
        offbeat.run(task, "dsgd", 2, engine="zmq", ...)
    for child in children.read():
        assert child.bytes_to_host < ... and child.peak_bytes < ...

The counts cover a process's whole life, so compare a short run with a long one to get those per
step. They are in a mapped file, which survives ``os._exit`` and SIGKILL.
"""

import mmap
import os
import struct
import sys
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import torch
from simulated_device import SIMULATED, simulate
from torch.overrides import _get_current_function_mode_stack
from transfers import TransferCounter

FOLDER = "DEVICE_COUNTS_FOLDER"
NAME = "DEVICE_COUNTS_NAME"
RECORD = struct.Struct("5q64s")
ENTERED = ExitStack()  # never closed: the child keeps its device until it exits


class ChildCounts(NamedTuple):
    bytes_to_device: int
    bytes_to_host: int
    synchronizations: int
    peak_bytes: int
    devices: list[int]  # the indices of the devices that it allocated on
    visible: str  # its CUDA_VISIBLE_DEVICES, which Ray sets

    @property
    def bytes_moved(self):
        return self.bytes_to_device + self.bytes_to_host


class Children:
    def __init__(self, folder):
        self.folder = folder
        self.final = None

    def read(self):
        """Return the counts of each process that has made a transfer, in the order of their ids."""
        if self.final is not None:
            return self.final
        found = []
        for file in sorted(self.folder.glob("*.counts"), key=lambda file: int(file.stem)):
            *counts, mask, visible = RECORD.unpack(file.read_bytes())
            devices = [index for index in range(63) if mask >> index & 1]
            found.append(ChildCounts(*counts, devices, visible.rstrip(b"\0").decode()))
        return found


@contextmanager
def count_in_children(name):
    """Simulate the device ``name`` in child processes unless it is real, and yield their counts."""
    support = Path(__file__).parent
    paths = [support / "child_site", support, *filter(None, [os.environ.get("PYTHONPATH")])]
    with TemporaryDirectory() as folder:
        variables = {"PYTHONPATH": os.pathsep.join(map(str, paths)), FOLDER: folder, NAME: name}
        children = Children(Path(folder))
        with patch.dict(os.environ, variables):
            yield children
        children.final = children.read()


class CountsFile:
    """Writes a counter's values to a file of the current process."""

    def __init__(self, counter):
        self.counter = counter
        self.memory = None
        os.register_at_fork(after_in_child=lambda: setattr(self, "memory", None))

    def write(self):
        if self.memory is None:
            path = Path(os.environ[FOLDER], f"{os.getpid()}.new")
            with path.open("w+b") as file:
                file.truncate(RECORD.size)
                self.memory = mmap.mmap(file.fileno(), RECORD.size)
            path.rename(path.with_suffix(".counts"))
        counter = self.counter
        counts = counter.bytes_to_device, counter.bytes_to_host, counter.synchronizations
        peaks = counter.list_peak_bytes()
        mask = sum(1 << index for index, peak in enumerate(peaks) if peak)
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").encode()
        RECORD.pack_into(self.memory, 0, *counts, max(peaks), mask, visible)


@cache
def enter_child():
    """Start simulating or counting in this process, unless it is a fork of one that does."""
    name = os.environ[NAME]
    if name in SIMULATED:
        counter = ENTERED.enter_context(simulate(torch.device(name).type))
    else:
        counter = ENTERED.enter_context(TransferCounter().counting())
    counter.on_transfer = CountsFile(counter).write
    if "ray._private.worker" in sys.modules:
        enter_ray_threads(counter, sys.modules["ray._private.worker"].Worker)


def enter_ray_threads(counter, worker_class):
    """Reach the threads that Ray starts from C++, through a method that precedes each call."""
    record_start = worker_class.record_task_log_start

    def enter_and_record(*args, **kwargs):
        if counter not in _get_current_function_mode_stack():
            counter.__enter__()
        return record_start(*args, **kwargs)

    worker_class.record_task_log_start = enter_and_record
