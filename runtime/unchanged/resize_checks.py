"""Finds out whether a script's batches can be resized, and whether its loss needs a weight."""

import sys
from collections.abc import Sequence
from types import FrameType

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DistributedSampler, IterableDataset

from offbeat.runtime.distributed.data.feeds import find_length
from offbeat.runtime.unchanged.loaders import LoaderPass, LoaderWatch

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
    return ""


def describe_unequal_call(name: str, tensors: Sequence[Tensor], batch_size: int | None) -> str:
    """Return why a collective call within a batch needs equal batches; "" if it does not.

    A number for a log does not, and neither does a loss that is repeated for each sample.
    """
    if not tensors:
        return ""
    sent = tensors[-1]
    has_labels = sent.shape == (batch_size,) and sent.dtype == torch.int64
    if (sent.ndim > 1 and ("gather" in name or "reduce" in name)) or (
        has_labels and "gather" in name
    ):
        return "the script exchanges features within a batch, which assumes equal batches"
    return ""


def is_divided_by_all_tokens() -> bool:
    """Return whether the caller is Hugging Face's Trainer, and divides by all ranks' tokens."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "training_step" and "num_items_in_batch" in frame.f_locals:
            arguments = getattr(frame.f_locals.get("self"), "args", None)
            is_global = getattr(arguments, "average_tokens_across_devices", False)
            return is_global and frame.f_locals["num_items_in_batch"] is not None
        frame = frame.f_back
    return False
