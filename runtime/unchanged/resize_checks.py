"""Finds out whether a script's loader and model allow its batches to be resized."""

import torch.distributed as dist
from torch import nn
from torch.utils.data import DistributedSampler, IterableDataset

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.data.feeds import find_length
from offbeat.runtime.unchanged.loaders import LoaderPass, LoaderWatch
from offbeat.runtime.unchanged.samplers import describe_unknown_sampler

MAX_OVERLAP = 1.5  # the samples of all ranks in an epoch, over those of the data set


def is_partition(current: LoaderPass | None) -> bool:
    """Return whether the ranks' passes divide one data set among them."""
    if current is None or isinstance(current.loader.dataset, IterableDataset):
        return False
    samples = dist.get_world_size() * (current.batch_size or 1) * ((current.length or 1) - 1)
    return samples <= MAX_OVERLAP * (find_length(current.loader.dataset) or 0)


def is_shuffled_among_ranks(current: LoaderPass | None) -> bool:
    """Return whether a ``DistributedSampler`` deals one shuffled data set to all ranks."""
    sampler = None if current is None else current.loader.sampler
    if type(sampler) is not DistributedSampler:
        return False
    return bool(sampler.shuffle) and sampler.num_replicas == dist.get_world_size()


def find_resize_obstacle(loaders: LoaderWatch, model: nn.Module) -> str:
    """Return why this rank's batches cannot be resized; "" if they can."""
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return "the model has SyncBatchNorm, which assumes equal batches"
    if (current := loaders.training) is None:
        return "the script's batches do not come from a DataLoader"
    if isinstance(current.loader.dataset, IterableDataset):
        return "the script's data set is a stream"
    if (current.batch_size or 0) < 2:
        return "the script's DataLoader has no batch_size above 1"
    if current.indices is None:
        return "the script's loader saves its sampler's position"
    if loaders.has_parallel_pass:
        return "the script draws each batch from several loaders"
    if not is_partition(current):
        return "each rank reads its whole data set, which may not be the others'"
    return describe_unknown_sampler(current.loader)


def make_resize_refusal(problem: str) -> ConfigError:
    """Return the error for a script whose batches must keep their size."""
    return ConfigError(
        f"balance: the batches cannot be resized, because {problem}. Leave balance out, or port "
        "the script to offbeat.DistributedOptimizer, which divides micro-batches."
    )
