"""Give each worker of a run its own order of the training data.

Trainers seed their samplers from one setting, which is the same on every machine that runs the same
script. Without this, all workers would compute the same update.
"""

from typing import Any

WORKER_STRIDE = 1_000_003  # samplers add the epoch to their seed, so workers' seeds lie far apart


def reseed_samplers(loaders: object, worker: int) -> None:
    """Offset the seeds of shuffling samplers by the worker's index. Worker 0 keeps its order.

    Data that is not shuffled by a sampler is left as it is, and so is a ``DistributedSampler`` with
    which the user divides the data among the workers.

    Args:
        loaders: A ``DataLoader``, or lists and dictionaries of them.
        worker: The worker's index.
    """
    if worker == 0:
        return
    for sampler in _find_samplers(loaders).values():
        _offset_seed(sampler, worker * WORKER_STRIDE)


def _find_samplers(holder: object) -> dict[int, object]:
    """Return the innermost samplers of loaders and of the wrappers around them, by identity."""
    if isinstance(holder, dict):
        inner = list(holder.values())
    elif isinstance(holder, list | tuple):
        inner = list(holder)
    else:
        inner = [getattr(holder, name, None) for name in ("batch_sampler", "sampler")]
        inner = [one for one in inner if one is not None and not isinstance(one, list | tuple)]
        if not inner:
            return {id(holder): holder}
    return {key: sampler for one in inner for key, sampler in _find_samplers(one).items()}


def _offset_seed(sampler: Any, offset: int) -> None:
    import torch
    import torch.distributed as dist

    processes = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    if getattr(sampler, "num_replicas", processes) > processes:
        return  # its shards are disjoint only as long as all workers use the same seed
    for name in ("initial_seed", "seed"):  # accelerate's sampler; DistributedSampler
        if isinstance(seed := getattr(sampler, name, None), int):
            setattr(sampler, name, (seed + offset) % 2**63)
            return
    if hasattr(sampler, "generator"):
        before = sampler.generator
        seed = torch.initial_seed() if before is None else before.initial_seed()
        device = "cpu" if before is None else before.device
        sampler.generator = torch.Generator(device).manual_seed((seed + offset) % 2**63)
