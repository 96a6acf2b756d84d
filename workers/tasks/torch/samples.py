"""Loads batches and labels from a user's torch data set, and seeds the global generators."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from types import ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.tensors import move_tensor, to_device, use_device
from offbeat.workers.tasks.torch.scores import one_hot

if TYPE_CHECKING:
    import torch
    from torch import Tensor


Batch = tuple[Any, Any]  # inputs and targets, each a tensor or any nest of tensors
Part = int | str | None  # which part of a sample is its target
GeneratorStates = tuple[Any, ...]
LABEL_KEYS = ("labels", "label")  # the target of a dict sample that the model gets whole
CHECKED_LABELS = 64  # samples with which a data set's list of targets is compared


class WholeBatch(dict[str, Any]):
    """A dict batch that is passed to the module as keyword arguments, labels included."""


class Samples:
    """Loads rows of a map-style data set as batches on a device.

    A sample is an (input, target) pair, unless ``target`` selects one of its parts. The module
    then receives the other parts, by name for dict samples and otherwise in order. Without
    ``target``, a dict is passed whole as keyword arguments, as Hugging Face models expect. Its
    target is then the entry "labels", or else the dict itself.

    A plain ``TensorDataset``, or a plain ``Subset`` of one, is indexed a whole batch at a time.
    Any other data set is read sample by sample, as ``DataLoader`` does.

    Args:
        dataset: An object with ``__getitem__`` and ``__len__``.
        target: The key or position of the target. None means that samples are pairs.
        collate: Turns a list of samples into a batch. None uses torch's ``default_collate``.
        own_loss: Whether the module computes its own loss, and so also receives the target.
        parameters: The names of the module's parameters in ``forward``. A single input with
            another name is passed by position.

    Raises:
        ConfigError: The data set is empty or not map-style.
    """

    def __init__(
        self,
        dataset: Any,
        target: Part,
        collate: Callable[..., Any] | None,
        own_loss: bool = False,
        parameters: Sequence[str] = (),
    ) -> None:
        check_dataset(dataset)
        self._parameters = parameters
        self._dataset = dataset
        self._target = target
        self._own_loss = own_loss
        self._collate = collate
        tensors = None if collate else find_tensors(dataset)
        self.direct = tensors is not None and target is None and len(tensors[0]) == 2
        self._tensors: tuple[Tensor, ...] = ()
        self._chosen: Tensor | None = None  # a Subset's row indices; None for all rows
        if tensors is not None and self.direct:
            self._tensors, self._chosen = tensors
        self.stacks = collate is None  # whether equally long batches have the same shape
        self.device: torch.device | None = None

    def __len__(self) -> int:
        return len(self._dataset)

    def to(self, device: torch.device) -> None:
        """Return future batches on ``device``, and move directly indexed tensors there."""
        self.device = device
        self._tensors = tuple(move_tensor(tensor, device) for tensor in self._tensors)
        self._chosen = None if self._chosen is None else self._chosen.to(device)

    def batch(self, rows: NDArray) -> Batch:
        """Return new copies of the inputs and targets of ``rows [B]``.

        If the data set is indexed directly, ``rows`` may also be ``[k, B]``.
        """
        if self.direct:
            index = to_device(rows, self.device)
            index = index if self._chosen is None else self._chosen[index]
            inputs, targets = self._tensors
            return _select_rows(inputs, index), _select_rows(targets, index)
        return self.place(self.collate(rows))

    def collate(self, rows: NDArray) -> Any:
        """Load and collate ``rows [B]``. This is the part of ``batch`` that needs no device."""
        from torch.utils.data import default_collate

        samples = self._fetch_samples(rows)
        if self._collate is not None:
            return self._collate(samples)
        if isinstance(samples[0], Mapping) and (self._target is None or self._own_loss):
            samples = [_convert_lists(sample) for sample in samples]
        return default_collate(samples)

    def place(self, collated: Any) -> Batch:
        """Return the inputs and targets of a collated batch, on the device."""
        return self._split_target(mapped(self._move_to_device, collated))

    def collates_randomly(self, rows: NDArray) -> bool:
        """Return whether the collate function draws from the global generators."""
        if self._collate is None:
            return False
        samples = self._fetch_samples(rows)
        before = drawn()
        self._collate(samples)
        return drawn() != before

    def arguments(self, inputs: Any, targets: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments with which the module is called."""
        if isinstance(inputs, WholeBatch):
            return (), inputs
        args, kwargs = self.called(inputs)
        if not self._own_loss:
            return args, kwargs
        if isinstance(self._target, str):
            return args, kwargs | {self._target: targets}
        if self._target is None and isinstance(inputs, dict):
            return (), inputs | {LABEL_KEYS[0]: targets}
        position = len(args) if self._target is None else self._target % (len(args) + 1)
        return (*args[:position], targets, *args[position:]), kwargs

    def called(self, inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the module's positional and keyword arguments for ``inputs``, without targets."""
        if self._target is None:
            return (inputs,), {}
        if not isinstance(inputs, dict):
            return tuple(inputs), {}
        names = self._parameters
        if (
            len(inputs) == 1
            and names
            and names[0] != self._target
            and inputs.keys().isdisjoint(names)
        ):
            return tuple(inputs.values()), {}
        return (), inputs

    @property
    def is_list(self) -> bool:
        """Whether the samples are in a plain list, and need no collate function to load them."""
        return type(self._unwrap_subsets()[0]) in (list, tuple) and self._collate is None

    def list_indices(self) -> NDArray | None:
        """Return a ``Subset``'s rows of the underlying data set; None for other data sets."""
        return self._unwrap_subsets()[1]

    def _unwrap_subsets(self) -> tuple[Any, NDArray | None]:
        from torch.utils.data import Subset

        dataset = self._dataset
        indices = None
        while type(dataset) is Subset:
            inner = np.asarray(dataset.indices)
            indices = inner if indices is None else inner[indices]
            dataset = dataset.dataset
        return dataset, indices

    def list_targets(self, max_values: float = math.inf) -> NDArray | None:
        """Return all targets if that needs no loading, as for tensors and torchvision's data sets.

        A data set's attribute ``targets`` or ``labels`` is not checked against its samples.
        """
        if self.direct:  # the inputs may be larger than memory
            targets = self._tensors[1]
            if len(self) * math.prod(targets.shape[1:]) > max_values:
                return None
            listed: Any = (targets if self._chosen is None else targets[self._chosen]).cpu()
            indices = None
        else:
            dataset, indices = self._unwrap_subsets()
            listed = getattr(dataset, "targets", getattr(dataset, "labels", None))
            if not hasattr(listed, "__len__") or len(listed) != len(dataset):
                return None
            is_transformed = getattr(dataset, "target_transform", None) is not None
            if is_transformed or len(listed) > max_values:
                return None
        try:
            return np.asarray(listed) if indices is None else np.asarray(listed)[indices]
        except (
            TypeError,
            ValueError,
            RuntimeError,
        ):  # they differ in shape, or NumPy lacks the type
            return None

    def labels(self) -> NDArray | None:
        """Return each sample's class ``[N]``, or None unless targets are integers or one-hot."""
        if self.direct:
            targets = self.list_targets()
            return None if targets is None else classes(targets)
        rows = np.arange(len(self))
        checked = np.random.default_rng(0).choice(rows, min(len(rows), CHECKED_LABELS), False)
        if self._collate is not None:
            collated = _read_classes(self._read_collated_target, checked)
            plain = _read_classes(self._read_target, checked)
            if collated is not None and (plain is None or not _group_alike(plain, collated)):
                return _read_classes(self._read_collated_target, rows)
        listed = self.list_targets() if len(rows) > CHECKED_LABELS else None
        if listed is not None and _confirms(self._read_target, listed, checked):
            return classes(listed)
        return _read_classes(self._read_target, rows)

    def _read_target(self, row: int) -> NDArray:
        return np.asarray(self._split_target(self._fetch_samples(np.array([row]))[0])[1])

    def _read_collated_target(self, row: int) -> NDArray:
        """Collate one sample by itself, since a collate function may sort or mix its batch."""
        return np.asarray(self._split_target(self.collate(np.array([row])))[1]).squeeze()

    def _fetch_samples(self, rows: NDArray) -> list[Any]:
        chosen = rows.tolist()
        get_items = getattr(self._dataset, "__getitems__", None)
        if get_items:
            items: list[Any] = get_items(chosen)
            return items
        return [self._dataset[row] for row in chosen]

    def _split_target(self, sample: Any) -> Batch:
        """Split a sample or a batch into its inputs and its target."""
        target = self._target
        is_dict = isinstance(sample, Mapping)
        if not is_dict and not (isinstance(sample, Sequence) and not isinstance(sample, str)):
            raise ConfigError(
                f"TorchTask: a sample is {type(sample).__name__}, not an (input, target) pair. "
                "Pass a data set of pairs, or collate=."
            )
        if target is None and not is_dict and len(sample) == 2:
            return sample[0], sample[1]
        if target is None and is_dict:
            key = next((key for key in LABEL_KEYS if key in sample), None)
            return WholeBatch(sample), dict(sample) if key is None else sample[key]
        if target is None:
            raise ConfigError(
                f"TorchTask: samples have {len(sample)} parts, and are not (input, target) pairs. "
                f"Specify the target, for example target={len(sample) - 1}; the module receives "
                "the other parts."
            )
        if is_dict and target in sample:
            return {key: part for key, part in sample.items() if key != target}, sample[target]
        if not is_dict and isinstance(target, int) and -len(sample) <= target < len(sample):
            position = target % len(sample)
            return [part for place, part in enumerate(sample) if place != position], sample[
                position
            ]
        description = (
            f"the parts {', '.join(map(str, sample))}" if is_dict else f"{len(sample)} parts"
        )
        raise ConfigError(
            f"TorchTask: target={target!r} is not a part of a sample, which has {description}"
            + (suggest_name(str(target), map(str, sample)) if is_dict else "")
        )

    def _move_to_device(self, tensor: Tensor) -> Tensor:
        assert self.device is not None
        # A custom collate function may return tensors that it still owns.
        return move_tensor(tensor, self.device, copy=self._collate is not None)


def _read_classes(read_target: Callable[[int], NDArray], rows: NDArray) -> NDArray | None:
    try:
        return classes(np.array([read_target(row) for row in rows.tolist()]))
    except TypeError, ValueError, RuntimeError, IndexError:  # the targets are no classes
        return None


def _confirms(read_target: Callable[[int], NDArray], listed: NDArray, rows: NDArray) -> bool:
    """Return whether the samples in ``rows`` have the ``listed`` targets."""
    try:
        return all(np.array_equal(read_target(row), listed[row]) for row in rows.tolist())
    except TypeError, ValueError, RuntimeError:  # the targets are no arrays
        return False


def _group_alike(plain: NDArray, collated: NDArray) -> bool:
    """Return whether the samples' own labels stand for the classes that collate makes of them."""
    count = len(set(collated.tolist()))
    pairs = set(zip(plain.tolist(), collated.tolist(), strict=True))
    # With one class, the collate function may number the targets within a batch.
    if count == 1:
        return True
    is_identifier = count < len(pairs) == len(plain)  # which differs from sample to sample
    return len(pairs) == len(set(plain.tolist())) and not is_identifier


def _convert_lists(sample: Mapping[str, Any]) -> dict[str, Any]:
    """Turn lists of numbers, as tokenizers return them, into tensors."""
    import torch

    return {
        key: torch.tensor(value)
        if isinstance(value, list) and value and isinstance(value[0], int | float)
        else value
        for key, value in sample.items()
    }


def check_dataset(dataset: Any, name: str = "the dataset") -> None:
    """Raise ConfigError unless ``dataset`` is map-style and has samples."""
    from torch.utils.data import DataLoader, IterableDataset

    if isinstance(dataset, DataLoader):
        raise ConfigError(
            "TorchTask: the data set is a DataLoader. Pass its .dataset, and its collate_fn as "
            "collate=. Batches are controlled by batch, sampling and seed."
        )
    is_map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if isinstance(dataset, IterableDataset) or not is_map_style:
        raise ConfigError(
            f"TorchTask: {type(dataset).__name__} cannot be indexed, but jobs draw samples by "
            "index. Pass a map-style data set, for example list(dataset)."
        )
    if not len(dataset):
        raise ConfigError(f"TorchTask: {name} is empty")


def find_tensors(dataset: object) -> tuple[tuple[Tensor, ...], Tensor | None] | None:
    """Return a plain TensorDataset's tensors and a Subset's rows; None for other data sets."""
    import torch
    from torch.utils.data import Subset, TensorDataset

    if type(dataset) is TensorDataset:
        return dataset.tensors, None
    if type(dataset) is not Subset:
        return None
    inner = find_tensors(dataset.dataset)
    if inner is None:
        return None
    tensors, inner_rows = inner
    rows = torch.as_tensor(np.asarray(dataset.indices))
    if rows.dtype != torch.int64:  # for example a boolean mask
        return None
    return tensors, rows if inner_rows is None else inner_rows[rows]


def mapped(change: Callable[[Tensor], object], tree: Any) -> Any:
    """Return a copy of nested dicts and sequences with ``change`` applied to each tensor."""
    if isinstance(tree, Mapping):
        changed = {key: mapped(change, part) for key, part in tree.items()}
        return WholeBatch(changed) if isinstance(tree, WholeBatch) else changed
    if isinstance(tree, tuple) and hasattr(tree, "_fields"):
        return type(tree)(*(mapped(change, part) for part in tree))
    if isinstance(tree, list | tuple):
        return type(tree)(mapped(change, part) for part in tree)
    return change(tree) if hasattr(tree, "requires_grad") else tree


def leaves(tree: object) -> list[Tensor]:
    """Return the tensors in nested dicts and sequences, in order."""
    tensors: list[Tensor] = []
    mapped(tensors.append, tree)
    return tensors


def stacked(trees: Sequence[Any]) -> Any:
    """Return one tree whose tensors are the stacked tensors of equally structured ``trees``."""
    import torch

    columns = zip(*map(leaves, trees), strict=True)
    tensors = iter([torch.stack(column) for column in columns])
    return mapped(lambda _: next(tensors), trees[0])


def classes(targets: NDArray) -> NDArray | None:
    """Return the classes ``[N]`` of integer or one-hot ``targets [N, ...]``; otherwise None.

    >>> classes(np.array([[0.0, 1.0], [1.0, 0.0]])).tolist(), classes(np.array([2, 0])).tolist()
    ([1, 0], [2, 0])
    >>> classes(np.array([[0.3, 0.7], [1.0, 0.0]])) is classes(np.array([0.5, 1.0])) is None
    True
    """
    if targets.dtype.kind not in "biuf":
        return None
    flat = targets.reshape(len(targets), -1)
    if flat.shape[1] == 1:
        is_integer = targets.dtype.kind != "f" or bool((flat == np.floor(flat)).all())
        return flat[:, 0] if is_integer else None
    return flat.argmax(axis=1) if targets.ndim == 2 and one_hot(targets) else None


@cache
def _get_job_generator() -> np.random.MT19937:
    """Return the bit generator that temporarily replaces NumPy's global one during a job."""
    return np.random.MT19937(0)


def _select_rows(tensor: Tensor, index: Tensor) -> Tensor:
    """Return ``tensor[index]``, several times as fast."""
    if index.ndim == 1:
        return tensor.index_select(0, index)
    selected: Tensor = tensor.index_select(0, index.reshape(-1)).unflatten(0, index.shape)
    return selected


class _BackendGenerator:
    """The global generator of the current device, for a backend that does not expose it."""

    def __init__(self, backend: ModuleType, device: torch.device) -> None:
        self.manual_seed = backend.manual_seed
        self.get_state = partial(backend.get_rng_state, device)
        self.set_state = partial(backend.set_rng_state, device=device)


@contextmanager
def generators(device: torch.device) -> Iterator[Callable[[int], None]]:
    """Yield a function that seeds the global generators of torch, NumPy and Python.

    Their states are restored afterwards. This is like ``fork_rng`` with ``manual_seed``, but
    touches only ``device``. NumPy's generator is swapped instead of copied, which is thirty times
    faster. The only effect is that NumPy forgets a cached second normal number.

    Within the block, ``device`` is also the current device.
    """
    import torch

    torch_generators: list[torch.Generator | _BackendGenerator] = [torch.default_generator]
    if device.type == "cuda":
        index = torch.cuda.current_device() if device.index is None else device.index
        torch_generators.append(torch.cuda.default_generators[index])
    elif device.type != "cpu":
        torch_generators.append(_BackendGenerator(torch.get_device_module(device), device))

    def seed(number: int) -> None:
        for generator in torch_generators:
            generator.manual_seed(number)
        np.random.seed(number % 2**32)
        random.seed(number)

    states = [generator.get_state() for generator in torch_generators]
    numpy_random: Any = np.random  # its stubs lack get_bit_generator and set_bit_generator
    numpy_generator = numpy_random.get_bit_generator()
    python_state = random.getstate()
    numpy_random.set_bit_generator(_get_job_generator())
    try:
        with use_device(device):
            yield seed
    finally:
        for generator, state in zip(torch_generators, states, strict=True):
            generator.set_state(state)
        numpy_random.set_bit_generator(numpy_generator)
        random.setstate(python_state)


def drawn() -> GeneratorStates:
    """Return a comparable snapshot of the states of the global CPU generators."""
    import torch

    torch_state = torch.default_generator.get_state().numpy().tobytes()
    numpy_state: Any = np.random.get_state()  # (name, array of words, position, ...)
    return torch_state, numpy_state[1].tobytes(), numpy_state[2:], random.getstate()


def restore_generators(states: GeneratorStates) -> None:
    """Within ``generators``, put the global CPU generators into a state that ``drawn`` returned."""
    import torch

    torch_state, words, position, python_state = states
    torch.default_generator.set_state(torch.frombuffer(bytearray(torch_state), dtype=torch.uint8))
    numpy_state: Any = "MT19937", np.frombuffer(words, np.uint32), *position
    np.random.set_state(numpy_state)
    random.setstate(python_state)
