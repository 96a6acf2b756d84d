"""Opens the journal of a machine that ``offbeat launch --fleet`` has started."""

import os
from pathlib import Path

import tomli_w

from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting.journal import Opened, journal
from offbeat.runtime.distributed.reporting.run_log import describe_loop
from offbeat.runtime.distributed.settings import Setup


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
