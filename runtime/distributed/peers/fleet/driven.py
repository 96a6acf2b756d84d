"""Sets up the journal and the emulation of a machine under ``offbeat launch --fleet``."""

import zlib
from functools import partial
from pathlib import Path

import tomli_w
import torch

from offbeat.core.logs import log
from offbeat.core.parameter_vector import get_local
from offbeat.runtime.allreduce.buckets import Layout, choose_bucket_bytes, scale_bucket_sizes
from offbeat.runtime.distributed.comm.transport import wait_for_stream
from offbeat.runtime.distributed.model.parameters import LoopParameters, compute_checksums
from offbeat.runtime.distributed.peers.fleet.emulated_costs import (
    estimate_work_costs,
    find_value_scale,
    make_ddp_rings,
)
from offbeat.runtime.distributed.peers.fleet.emulated_messages import MessageCosts
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.distributed.reporting.journal import Opened, journal
from offbeat.runtime.distributed.reporting.run_log import describe_loop
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.emulation.batches import Averaging, BatchPacer
from offbeat.runtime.emulation.machine import EmulatedMachine, open_emulation
from offbeat.runtime.experiment.loop_memory import ROUND_VECTORS, estimate_loop_memory
from offbeat.runtime.experiment.memory import ADAM_STATES
from offbeat.runtime.experiment.unchanged import BATCH_SIZE
from offbeat.topologies.healing import join_rounds

STAND_IN_NOTE = (
    "parameters: PowerSGD is timed with %.1f times fewer bytes, which is the ratio of the script's "
    "own model. The wider layers of a large model would be compressed more."
)


def open_journal(launch: LaunchSettings, setup: Setup) -> None:
    """Record a new ``DistributedOptimizer`` in the journal that the fleet's driver reads."""
    if not launch.has_driver:
        return
    table = describe_loop(setup.settings, len(launch.names))
    table["balance"] = "micro-batches" if setup.is_balanced else "none"
    table["balance"] = BATCH_SIZE if setup.resizes_batches else table["balance"]
    machine = find_emulation(launch)
    if machine is not None and find_value_scale(machine.settings.fleet, setup) != 1:
        table["fleet"]["parameters"] = machine.settings.fleet.parameters  # it has a stand-in
    if machine is not None and setup.is_ddp:
        table["algorithm"]["name"] = "ddp"
    journal.open(Path(launch.scratch), launch.process_index)
    if journal.on_weights is not None and not (launch.index or launch.process_index):
        journal.read_weights = partial(_summarize_weights, setup.parameters)
    journal.note(Opened, tomli_w.dumps(table), estimate_host_bytes(setup))


def _summarize_weights(parameters: LoopParameters) -> tuple[int, int]:
    """Return the number of trainable weights in this process, and a checksum of their bits."""
    tensors = [get_local(tensor).detach() for tensor in parameters.parameters()]
    return parameters.dim, zlib.crc32(repr(compute_checksums(tensors)).encode())


def estimate_host_bytes(setup: Setup) -> int:
    """Return the host memory that training takes, without the data and the activations."""
    parameters, topology, neighbours = setup.parameters, setup.network_settings.topology, 0
    has_copies = not setup.method.exact and any(c.memory for c in setup.method.channels.values())
    # The neighbours are an average, since the driver multiplies by the number of machines.
    if has_copies:  # the method keeps public copies for the links of all rounds
        neighbours = int(join_rounds(topology).sum()) // topology.n
    elif setup.is_gossip:
        weights = topology.matrix(0)
        neighbours = (weights.count_nonzero() - weights.shape[0]) // weights.shape[0]
    memory = estimate_loop_memory(
        setup.method,
        offload=setup.offloads_gradients or None,
        fragments=setup.fragments,
        neighbours=max(neighbours, 0),
        is_fixed=topology.period == 1,
        adaptive_workers=topology.n if setup.is_adaptive else 0,
        gains_from_feedback=any(parameters.fed_back),
    )
    model_bytes = parameters.dim * parameters.dtype.itemsize
    if parameters.device.type not in ("cpu", "mps"):  # Apple's GPU has the host's memory
        return int(max(memory.host, ROUND_VECTORS) * model_bytes)
    trained = sum(p.numel() * p.element_size() for p in parameters.trainable.values())
    frozen = sum(p.numel() * p.element_size() for p in parameters.frozen.values())
    moments = ADAM_STATES if "Adam" in str(setup.settings["optimizer"]) else 0
    own_bytes = (2 + moments) * trained + frozen  # with the gradients
    return int(own_bytes + max(memory.gpu + memory.host, ROUND_VECTORS) * model_bytes)


def find_emulation(launch: LaunchSettings) -> EmulatedMachine | None:
    """Return the emulated machine if this is its first process, and otherwise None."""
    if not launch.emulation:
        return None
    return open_emulation(launch.emulation, launch.index, launch.process_index)


def make_pacer(launch: LaunchSettings, setup: Setup) -> BatchPacer | None:
    """Return the pacer that gives batches their emulated times; None without emulation."""
    if (machine := find_emulation(launch)) is None:
        return None
    sizes = [p.numel() * p.element_size() for p in setup.parameters.trainable.values()]
    device, fleet = setup.parameters.device, machine.settings.fleet
    wait_for_gpu = None if device.type == "cpu" else partial(_synchronize_device, device)
    scale = find_value_scale(fleet, setup)
    rings = make_ddp_rings(fleet, setup)
    if scale != 1 and setup.hook is not None and setup.hook.rank and not launch.index:
        log.warning(STAND_IN_NOTE, 1 / rings[Averaging.COMPRESSED].sent_share if rings else 1)
    bucket_scale = 1.0 if rings else scale  # a ring times its own buckets
    scale_bucket_sizes(bucket_scale)
    sizes = [round(bucket_scale * size) for size in sizes]
    if sum(sizes) <= choose_bucket_bytes(setup.method.compressor, sum(sizes)):
        sizes = []
    layout = Layout(setup.method.compressor, setup.parameters.sizes)
    is_early = not rings and launch.processes[launch.index] == 1  # else DDP completes the gradient
    buckets = len(layout.list_buckets(setup.parameters.dtype.itemsize)) if is_early else 1
    pacer = machine.make_pacer(sizes, estimate_work_costs(fleet, setup, buckets), wait_for_gpu)
    machine.adjust_message = MessageCosts(setup, pacer, scale, rings).adjust_message
    return pacer


def _synchronize_device(device: torch.device) -> None:
    if device.type == "mps":  # it has no streams
        torch.mps.synchronize()
    wait_for_stream(device)
