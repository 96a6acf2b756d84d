"""Knows the samplers whose samples are interchangeable between the ranks' batches.

They shuffle one data set, and have no position that a script could save. A sampler is known by its
``__iter__``, so a subclass counts only if it draws as its base class does.
"""

from typing import Any

from torch.utils.data import DataLoader

# Those that pass on the indices of another sampler, with the attribute that has it.
WRAPPERS = {
    "torch.BatchSampler": "sampler",
    "accelerate.BatchSamplerShard": "batch_sampler",
    "accelerate.SkipBatchSampler": "batch_sampler",
}
SHUFFLING = {
    *("torch.DistributedSampler", "torch.RandomSampler", "torch.SubsetRandomSampler"),
    *("torch.WeightedRandomSampler", "accelerate.SeedableRandomSampler"),
}


def _name_drawing_class(sampler: object) -> str:
    draw = getattr(type(sampler), "__iter__", None)
    package = str(getattr(draw, "__module__", "")).partition(".")[0]
    return f"{package}.{getattr(draw, '__qualname__', '').partition('.')[0]}"


def list_samplers(loader: DataLoader[Any]) -> list[Any]:
    """Return a loader's batch sampler, followed by those whose indices it passes on."""
    samplers: list[Any] = [loader.batch_sampler]
    while attribute := WRAPPERS.get(_name_drawing_class(samplers[-1])):
        samplers.append(getattr(samplers[-1], attribute))
    return samplers


def find_batch_size(loader: DataLoader[Any]) -> int | None:
    """Return the size of the batches that a loader draws, if it shows that."""
    shares = 1
    for sampler in list_samplers(loader):
        if getattr(sampler, "split_batches", False):
            shares = sampler.num_processes
        if size := getattr(sampler, "batch_size", None):
            return int(size) // shares
    return None


def describe_unknown_sampler(loader: DataLoader[Any]) -> str:
    """Return why a loader's samples may not be interchangeable; "" if they are."""
    sampler = list_samplers(loader)[-1]
    name, is_known = type(sampler).__name__, _name_drawing_class(sampler) in SHUFFLING
    if name == "SequentialSampler" or (is_known and not getattr(sampler, "shuffle", True)):
        return f"the script's {name} does not shuffle, so the order of its samples may matter"
    if not is_known:
        return f"the script's {name} may group its samples, or save its position"
    return ""
