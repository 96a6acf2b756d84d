"""The counts of transfers and memory on which the device tests rely."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from child_devices import count_in_children
from devices import DEVICES, count_transfers, simulate_named_device, track_memory  # noqa: F401
from simulated_device import simulate

# Each takes 10 floats on the host and 10 on the device: bytes up, bytes down, synchronisations.
CROSSINGS = {
    "to": (lambda host, there: host.to(there.device), (40, 0, 0)),
    "cpu": (lambda host, there: there.cpu(), (0, 40, 1)),
    "tensor": (lambda host, there: torch.tensor([1.0, 2.0], device=there.device), (8, 0, 0)),
    "asarray": (lambda host, there: torch.asarray(host.numpy(), device=there.device), (40, 0, 0)),
    "as_tensor": (lambda host, there: torch.as_tensor(there, device="cpu"), (0, 40, 1)),
    "new_tensor": (lambda host, there: there.new_tensor(host.numpy()), (40, 0, 0)),
    "copy up": (lambda host, there: there.copy_(host), (40, 0, 0)),
    "copy down": (lambda host, there: host.copy_(there), (0, 40, 1)),
    "assign": (lambda host, there: there.__setitem__(slice(5), host[:5]), (20, 0, 0)),
    "tolist": (lambda host, there: there.tolist(), (0, 40, 1)),
    "numbers": (lambda host, there: (there[0].item(), float(there[1])), (0, 8, 2)),
    "bool": (lambda host, there: bool(there[0] > 0), (0, 1, 1)),
    "host index": (lambda host, there: there[torch.arange(3)], (24, 0, 0)),
    "array index": (lambda host, there: there[np.arange(3)], (24, 0, 0)),
    "mask": (lambda host, there: there[there > 0], (0, 0, 1)),
    "none": (lambda host, there: (there.to(there.device) * 2, host.cpu().tolist()), (0, 0, 0)),
}


def read_counts(counter):
    return counter.bytes_to_device, counter.bytes_to_host, counter.synchronizations


@pytest.mark.parametrize("name", DEVICES)
def test_every_way_of_crossing_is_counted_also_in_threads(name):
    host, there = torch.ones(10), torch.ones(10, device=name)
    for way, (cross, expected) in CROSSINGS.items():
        with count_transfers() as moved:
            cross(host, there)
        assert read_counts(moved) == expected, way
        with count_transfers() as moved, ThreadPoolExecutor(1) as pool:
            pool.submit(cross, host, there).result()
        assert read_counts(moved) == expected, way


def test_the_simulated_device_counts_by_itself():
    for way, (cross, expected) in CROSSINGS.items():
        with simulate("cuda") as device:
            cross(torch.ones(10), torch.ones(10, device="cuda:1"))
        assert read_counts(device) == expected, way


@pytest.mark.parametrize("name", DEVICES)
def test_memory_is_tracked_until_the_last_view_is_gone(name):
    with track_memory(name) as memory:
        first = torch.ones(1024, device=name)
        view = (first + 1)[:2]
        del first
    assert (memory.peak_bytes, memory.live_bytes, len(view)) == (8192, 4096, 2)


FORKING = """
import os, sys, torch
child = os.fork()
torch.ones(2048 if child else 1024).to(sys.argv[1])[:2].cpu()
if child:
    os.wait()
os._exit(0)
"""


@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.wide
def test_child_processes_report_their_counts(name):
    with count_in_children(name) as children:
        subprocess.run([sys.executable, "-c", FORKING, name], check=True, timeout=120)
    devices = [torch.device(name).index or 0]
    found = sorted(child[:5] for child in children.read())
    assert found == [(4096, 8, 1, 4096, devices), (8192, 8, 1, 8192, devices)]
