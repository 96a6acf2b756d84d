"""The emulated time of compression and optimiser steps, from a fleet's ``rates``."""

from offbeat.algorithms.compression.contract import is_identity
from offbeat.algorithms.gossip.ddp_hooks import DDPHook
from offbeat.runtime.distributed.peers.thread.applied_rounds import AppliedRound
from offbeat.runtime.distributed.rounds.server_updates import ServerDetail
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.emulation.batches import Averaging, WorkCosts
from offbeat.runtime.emulation.ddp import DDPRing, HookCosts
from offbeat.runtime.experiment.exchange_paths import PATHS, Steps, count_seconds, count_vectors
from offbeat.workers.fleet.fleet import Fleet

ADAPTIVE_PASSES, SGD_PASSES = 7, 1  # over the model, in a step of the optimiser
# A pass reads and writes the gradient. bf16 converts it twice, and divides the short copy. PowerSGD
# adds the error, clones, multiplies three times, and subtracts.
HOOK_PASSES = {"bf16": 0.75 + 0.5 + 0.75, "powersgd": 1.5 + 1 + 3 * 0.5 + 1.5}


def find_value_scale(fleet: Fleet, setup: Setup) -> float:
    """Return the size of the emulated model as a multiple of the script's model."""
    return (fleet.parameters or 0) / _count_parameters(setup) or 1.0


def _count_parameters(setup: Setup) -> int:
    return sum(p.numel() for p in setup.parameters.trainable.values())


def _has_gpu(fleet: Fleet, setup: Setup) -> bool:
    return (fleet.device or setup.parameters.device.type) != "cpu"


def estimate_work_costs(fleet: Fleet, setup: Setup, buckets: int = 1) -> WorkCosts:
    """Return the seconds that the method's own work takes on the fleet's kind of device.

    An all-reduce sends so many ``buckets``, of which all but the last leave in the backward pass.
    Beside a GPU, the host works on those meanwhile. On the CPU, that pass needs the same cores.
    """
    if (rates := fleet.rates) is None:
        return WorkCosts()
    compressor, parameters = setup.method.compressor, setup.parameters
    nbytes = (fleet.parameters or _count_parameters(setup)) * parameters.dtype.itemsize
    vectors = count_vectors(setup.server_method or setup.method)
    has_gpu = _has_gpu(fleet, setup)

    def time_steps(steps: Steps) -> float:
        return nbytes * count_seconds(steps, rates, compressor, has_gpu)

    path = PATHS[_name_path(setup)][not is_identity(compressor)]
    exchange_s = vectors * (time_steps(path.blocking) + time_steps(path.staged))
    if setup.is_gossip:
        return WorkCosts(share_s=exchange_s / setup.round_steps)
    if setup.has_outer_step:
        return WorkCosts(update_s=exchange_s / setup.fragments)
    step_s = time_steps({"own_pass": ADAPTIVE_PASSES if setup.is_adaptive else SGD_PASSES})
    if not (path.overlaps and has_gpu and buckets > 1):
        return WorkCosts(share_s=exchange_s, update_s=time_steps(path.per_worker), step_s=step_s)
    on_host = {step: models for step, models in path.staged.items() if not step.startswith("own")}
    overlap = 1 - 1 / buckets
    thread_s, last_s = overlap * time_steps(on_host), time_steps(path.staged) / buckets
    return WorkCosts(exchange_s - thread_s - last_s, last_s, step_s, thread_s, overlap)


def make_ddp_rings(fleet: Fleet, setup: Setup) -> dict[Averaging, DDPRing]:
    """Return what times each kind of all-reduce of "ddp"; nothing for another method."""
    if not setup.is_ddp or fleet.workers == 1:
        return {}
    scale = find_value_scale(fleet, setup)
    sizes = [scale * p.numel() * p.element_size() for p in setup.parameters.trainable.values()]
    rings = {Averaging.PLAIN: DDPRing(fleet, sizes)}
    if setup.hook is not None:
        costs = _estimate_hook_costs(fleet, setup, setup.hook, sum(sizes))
        rings[Averaging.COMPRESSED] = DDPRing(fleet, sizes, costs)
    return rings


def _estimate_hook_costs(fleet: Fleet, setup: Setup, hook: DDPHook, nbytes: float) -> HookCosts:
    scale, parameters = find_value_scale(fleet, setup), setup.parameters
    sent_bytes = [
        [scale * count for count in hook.count_sent_bytes(p.shape, p.element_size())]
        for p in parameters.trainable.values()
    ]
    if fleet.rates is None or fleet.law().measured:  # measured times need no estimate
        return HookCosts(sent_bytes, work_s=0.0)
    steps, has_gpu = {"own_pass": HOOK_PASSES[hook.name]}, _has_gpu(fleet, setup)
    byte_s = count_seconds(steps, fleet.rates, setup.method.compressor, has_gpu)
    return HookCosts(sent_bytes, nbytes * byte_s)


def _name_path(setup: Setup) -> str:
    if setup.is_ddp:
        return "allreduce"
    if setup.server_method is not None:
        return "asgrad in a script" if setup.has_job_queues else "delayed nesterov in a script"
    if setup.is_gossip:
        return "gossip"
    return "async-diloco" if setup.has_outer_step else "all-reduces under launch"


def count_updates(outcome: AppliedRound, has_values: bool) -> int:
    """Return how many gradients or means a script applies one by one for a round."""
    if isinstance(detail := outcome.detail, ServerDetail) and detail.is_encoded:
        return sum(result.info is not None for result in detail.results)
    return int(has_values)
