"""Recognises a list or dict of data sets, one per client, and joins them into one data set."""

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np

from offbeat.core.errors import ConfigError
from offbeat.workers.tasks.torch.samples import (
    Part,
    Samples,
    check_dataset,
    find_tensors,
    generators,
)

MAX_COPIED_BYTES = 2**28  # tensors up to this size are joined, which makes batches faster to load


class Clients(NamedTuple):
    """The data sets of several clients.

    Attributes:
        dataset: Their samples, one client after the other.
        sizes: The number of samples of each.
        names: The keys of a dict of data sets; None for a list.
    """

    dataset: Any
    sizes: list[int]
    names: list[str] | None

    def check_options(self, workers: int | None, partition: str) -> None:
        """Raise ConfigError if these options of the task ask for another division."""
        if workers not in (None, len(self.sizes)):
            raise ConfigError(
                f"TorchTask: workers={workers}, but there are {len(self.sizes)} data sets, one for "
                "each worker. Remove workers."
            )
        if partition != "iid":
            raise ConfigError(
                f'TorchTask: partition="{partition}" cannot be combined with one data set per '
                "client. Remove partition, or join the data sets with ConcatDataset."
            )


def holds_clients(given: Any, target: Part, collate: Callable[[Any], Any] | None) -> bool:
    """Return whether what the user passed as a data set is a list or dict of data sets."""
    if not isinstance(given, list | tuple | dict) or not given:
        return False
    items = list(islice(given.values() if isinstance(given, dict) else given, 2))
    if _is_torch_dataset(items[0]):
        return True
    # A sample may itself be a list, such as the messages of a conversation.
    return any(map(_is_list_of_samples, items)) and not _can_load(Samples(given, target, collate))


def join_clients(given: Sequence[Any] | dict[Any, Any]) -> Clients:
    """Join a list or dict of data sets.

    Raises:
        ConfigError: One of the data sets is empty or not map-style, or they are splits.
    """
    items = list(given.values()) if isinstance(given, dict) else given
    names = [str(key) for key in given] if isinstance(given, dict) else None
    if names and "train" in names and {"test", "validation", "valid", "val"} & {*names}:
        raise ConfigError(
            f"TorchTask: a dict of data sets has one per client, but this one has the splits "
            f'{", ".join(names)}. Pass its "train" entry, and the others as validation= and test=.'
        )
    for name, dataset in zip(names or range(len(items)), items, strict=True):
        check_dataset(dataset, f"the data set of client {name}")
    return Clients(_join(items), [len(dataset) for dataset in items], names)


def _is_torch_dataset(item: object) -> bool:
    from torch.utils.data import DataLoader, Dataset

    # Hugging Face data sets do not derive from torch's.
    return isinstance(item, Dataset | DataLoader) or hasattr(item, "__getitems__")


def _is_list_of_samples(item: Any) -> bool:
    if isinstance(item, tuple | Mapping) or not hasattr(item, "__len__"):
        return False
    try:
        return isinstance(item[0], tuple | list | Mapping)
    except LookupError, TypeError:  # a sample that cannot be indexed by position
        return False


def _can_load(samples: Samples) -> bool:
    import torch

    host = torch.device("cpu")
    samples.to(host)
    with generators(host):
        try:
            samples.batch(np.arange(min(2, len(samples))))
        except Exception:  # the user's collate function may raise anything
            return False
    return True


def _join(datasets: Sequence[Any]) -> Any:
    """Return one data set; a ``TensorDataset`` if all consist of similar and small tensors."""
    import torch
    from torch.utils.data import ConcatDataset, TensorDataset

    found = [one for dataset in datasets if (one := find_tensors(dataset)) is not None]
    layouts = {
        tuple((tensor.dtype, tensor.device, tensor.shape[1:]) for tensor in tensors)
        for tensors, _ in found
    }
    if len(found) < len(datasets) or len(layouts) > 1:
        return ConcatDataset(datasets)
    sample_bytes = sum(tensor.itemsize * np.prod(tensor.shape[1:]) for tensor in found[0][0])
    if sample_bytes * sum(map(len, datasets)) > MAX_COPIED_BYTES:
        return ConcatDataset(datasets)
    selected = [
        [tensor if rows is None else tensor[rows] for tensor in tensors] for tensors, rows in found
    ]
    return TensorDataset(*map(torch.cat, zip(*selected, strict=True)))
