"""Snapshots of the registered objects, from when the batches of the last step ended.

A script may fail anywhere between two steps: before, between or after its schedulers' steps. The
restarted script therefore goes back to the end of those batches, and repeats the code that follows
them.
"""

import logging
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.state.trees import copy_tensor, iterate_leaves, place_tree_like
from offbeat.runtime.distributed.torch_internals import get_version, map_leaves

log = logging.getLogger("offbeat")

MAX_COPIED_ITEMS = 64  # a longer container, such as a log, shares its items with its copy
MARK_DEPTH = 3  # how deep inside an object ``_iterate_marks`` looks for changes
MARKED_ITEMS = 4  # how many items of a container it looks at


class RegisteredDict:
    """Gives a script's dict the methods of a registered object."""

    def __init__(self, dictionary: dict[Any, Any]) -> None:
        self.dictionary = dictionary

    def state_dict(self) -> dict[Any, Any]:
        """Return the current entries."""
        return dict(self.dictionary)

    def load_state_dict(self, state: Mapping[Any, Any]) -> None:
        """Replace the entries, in the dict that the script holds."""
        self.dictionary.clear()
        self.dictionary.update(state)


def is_trainer_progress(registered: object) -> bool:
    """Return whether an object is a trainer's progress, which has no settings and is small."""
    return getattr(registered, "is_trainer_progress", False)


def copy_cheaply(tree: Any) -> Any:
    """Return a copy of ``tree`` that shares non-scalar tensors and long containers' items."""
    if isinstance(tree, Tensor):
        return tree if tree.ndim else tree.detach().clone()
    if not isinstance(tree, dict | list | set | deque) and type(tree) is not tuple:
        return tree
    if len(tree) > MAX_COPIED_ITEMS or isinstance(tree, set | deque):
        return tree if isinstance(tree, tuple) else tree.copy()
    if isinstance(tree, dict):
        copy = tree.copy()
        dict.update(copy, {key: copy_cheaply(value) for key, value in tree.items()})
        return copy
    return type(tree)(map(copy_cheaply, tree))


def _has_vectors(state: Any) -> bool:
    leaves = islice(iterate_leaves(state), MAX_COPIED_ITEMS)
    return any(getattr(leaf, "ndim", 0) or isinstance(leaf, torch.Generator) for _, leaf in leaves)


def _iterate_marks(value: object, depth: int = MARK_DEPTH) -> Iterator[object]:
    """Yield an object's numbers and the versions of a few tensors, which an update changes."""
    members: list[object] = []
    if isinstance(value, Tensor):
        yield id(value), 0 if value.is_inference() else get_version(value)
    elif type(value) in (int, float):
        yield value
    elif isinstance(value, dict | list | tuple):
        yield len(value)
        members += islice(value.values() if isinstance(value, dict) else value, MARKED_ITEMS)
    elif isinstance(value, nn.Module):
        members += [*islice(value.parameters(), MARKED_ITEMS), *value.buffers(recurse=False)]
        members += [member for member in vars(value).values() if type(member) in (int, float)]
    elif isinstance(value, RegisteredDict):
        yield len(value.dictionary)
        members += islice(value.dictionary.values(), MAX_COPIED_ITEMS)
    elif depth == MARK_DEPTH:
        members += getattr(value, "__dict__", {}).values()
    if depth:
        for member in members:
            yield from _iterate_marks(member, depth - 1)


def _is_costly_to_copy(registered: object, state: Any) -> bool:
    """Return whether copying an object with this ``state`` in every step would slow training."""
    if isinstance(registered, torch.amp.GradScaler):  # its state dict waits for the GPU
        return True
    if hasattr(registered, "__iter__"):  # a loader's state dict waits for its workers
        return True
    return _has_vectors(state)


class ObjectSnapshots:
    """Copies the small registered objects in every step, and watches the large objects for changes.

    A large object, such as an average of the weights, has no copy to go back to. If the script has
    already updated it after the step, it is *ahead*. When a restarted script repeats that code, the
    second update is undone instead.

    Args:
        objects: The registered objects, by name.
        states: Their state dicts at the start.
        schedulers: The names of the schedulers, which are always copied.

    Attributes:
        states: The copied state dicts, by name.
        ahead: The names of the objects that already have their update after the current step.
    """

    def __init__(
        self, objects: Mapping[str, Any], states: Mapping[str, Any], schedulers: Collection[str]
    ) -> None:
        self._objects = objects
        progress = [name for name, registered in objects.items() if is_trainer_progress(registered)]
        self._always = {*schedulers, *progress}  # copied whatever their size
        self._large = {
            name
            for name, registered in objects.items()
            if name not in self._always and _is_costly_to_copy(registered, states[name])
        }
        self._marks: dict[str, list[object]] = {}
        self.states: dict[str, Any] = {}
        self.ahead: set[str] = set()

    def take(self, names: Collection[str]) -> None:
        """Take a new snapshot of the objects with these ``names``."""
        for name in names:
            registered = self._objects[name]
            self._marks[name] = list(_iterate_marks(registered))
            self.states.pop(name, None)
            if name in self.ahead:
                self.states[name] = map_leaves(
                    Tensor, _copy_tensor, copy_cheaply(registered.state_dict())
                )
            elif name not in self._large:
                self._copy_if_small(name)

    def _copy_if_small(self, name: str) -> None:
        try:
            state = self._objects[name].state_dict()
        except Exception as error:  # a copy never ends the script, and a save reports this too
            log.debug("%s.state_dict() has raised %r", name, error)
            return
        if name in self._always or not _has_vectors(state):
            self.states[name] = copy_cheaply(state)
        else:
            self._large.add(name)

    def list_unchanged(self) -> set[str]:
        """Return the names of the objects that seem unchanged since their snapshots."""
        marks = self._marks.items()
        return {name for name, mark in marks if mark == list(_iterate_marks(self._objects[name]))}

    def list_ahead(self) -> set[str]:
        """Return the names of the objects that cannot be taken back to the end of the step."""
        return self.ahead | (self._objects.keys() - self.states.keys() - self.list_unchanged())

    def list_watched(self) -> set[str]:
        """Return the names of the objects that an optimiser's hook may update.

        These are the objects that the script itself has not updated since the step.
        """
        return self.list_unchanged() - self._always - self.ahead

    def undo_repeated_updates(self) -> None:
        """Restore the objects that were ahead, once the script has updated them a second time."""
        for name in sorted(self.ahead & self.states.keys()):
            registered, state = self._objects[name], self.states.pop(name)
            registered.load_state_dict(
                place_tree_like(state, registered.state_dict(), hand_over=Tensor.detach)
            )


def _copy_tensor(tensor: Tensor) -> Tensor:
    return copy_tensor(tensor.detach(), None if is_sharded(tensor) else torch.device("cpu"))
