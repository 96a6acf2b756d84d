"""What a machine does in addition if ``offbeat launch --fleet`` has started it."""

import os
from functools import partial
from pathlib import Path

import tomli_w
import torch

from offbeat.runtime.distributed.comm.transport import wait_for_stream
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting.journal import Opened, journal
from offbeat.runtime.distributed.reporting.run_log import describe_loop
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.emulation.batches import BatchPacer
from offbeat.runtime.emulation.machine import EmulatedMachine, open_emulation


def open_journal(launch: LaunchSettings, setup: Setup) -> None:
    """Tell the machine's driver, if it has one, of a new ``DistributedOptimizer``."""
    if not launch.has_driver:
        return
    table = describe_loop(setup.settings, len(launch.names))
    table["balance"] = "micro-batches" if setup.is_balanced else "none"
    parameters = setup.parameters
    trained = sum(p.numel() * p.element_size() for p in parameters.trainable.values())
    host_bytes = 2 * trained  # an update and a mean
    if parameters.device.type == "cpu":  # also the weights and their gradients
        frozen = sum(p.numel() * p.element_size() for p in parameters.frozen.values())
        host_bytes += 2 * trained + frozen
    journal.open(Path(launch.scratch), int(os.environ["LOCAL_RANK"]))
    journal.note(Opened, tomli_w.dumps(table), host_bytes)


def find_emulation(launch: LaunchSettings) -> EmulatedMachine | None:
    """Return None unless it is an emulated machine's first process, for which its others wait."""
    if not launch.emulation:
        return None
    return open_emulation(launch.emulation, launch.index, int(os.environ["LOCAL_RANK"]))


def make_pacer(launch: LaunchSettings, setup: Setup) -> BatchPacer | None:
    """Return what gives this process's batches their emulated times, if they have any."""
    if (machine := find_emulation(launch)) is None:
        return None
    sizes = [p.numel() * p.element_size() for p in setup.parameters.trainable.values()]
    device = setup.parameters.device
    return machine.make_pacer(sizes, None if device.type == "cpu" else partial(_wait_for, device))


def _wait_for(device: torch.device) -> None:
    if device.type == "mps":  # it has no streams
        torch.mps.synchronize()
    wait_for_stream(device)
