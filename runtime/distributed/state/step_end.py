"""The registered objects as they were when the batches of the last step ended.

A script may fail anywhere between two steps: before, between or after its schedulers' steps. Its
successor therefore goes back to the end of those batches, and repeats the code that follows them.
"""

import logging
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.runtime.distributed.state.shards import is_sharded
from offbeat.runtime.distributed.state.trees import iterate_leaves, place_tree_like
from offbeat.runtime.distributed.torch_internals import get_version, map_leaves

log = logging.getLogger("offbeat")

MAX_COPIED_ITEMS = 64  # a longer container, such as a log, shares its items with its copy
MARK_DEPTH = 3
MARKED_ITEMS = 4  # of a container's tensors


def is_trainer_progress(one: object) -> bool:
    """Return whether it is a trainer's own record, which has no settings and is cheap to copy."""
    return getattr(one, "is_trainer_progress", False)


def copy_cheaply(tree: Any) -> Any:
    """Return a copy that shares vectors and the items of long containers."""
    if isinstance(tree, Tensor):
        return tree if tree.ndim else tree.detach().clone()
    if not isinstance(tree, dict | list | set | deque) and type(tree) is not tuple:
        return tree
    if len(tree) > MAX_COPIED_ITEMS or isinstance(tree, set | deque):
        return tree if isinstance(tree, tuple) else tree.copy()
    if isinstance(tree, dict):
        dict.update(copy := tree.copy(), {key: copy_cheaply(one) for key, one in tree.items()})
        return copy
    return type(tree)(map(copy_cheaply, tree))


def _has_vectors(state: Any) -> bool:
    leaves = islice(iterate_leaves(state), MAX_COPIED_ITEMS)
    return any(getattr(one, "ndim", 0) or isinstance(one, torch.Generator) for _, one in leaves)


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
        members += [one for one in vars(value).values() if type(one) in (int, float)]
    elif depth == MARK_DEPTH:
        members += getattr(value, "__dict__", {}).values()
    for one in members if depth else ():
        yield from _iterate_marks(one, depth - 1)


class ObjectSnapshots:
    """Copies the small ones among the ``objects`` in every step, and watches the large ones.

    A large one, such as an average of the weights, cannot be taken back. If it is *ahead*, its
    update in the repeated code is undone instead.

    Args:
        objects: The registered ones.
        states: Their state dicts at the start.
        schedulers: The names of those that are always copied.

    Attributes:
        states: The copies.
        ahead: The objects that have had their update after the current step already.
    """

    def __init__(
        self, objects: Mapping[str, Any], states: Mapping[str, Any], schedulers: Collection[str]
    ) -> None:
        self._objects = objects
        self._always = {*schedulers, *(n for n, one in objects.items() if is_trainer_progress(one))}
        self._large = {
            name
            for name, one in objects.items()
            # The state dict of a scaler waits for its GPU, and that of a loader for its workers.
            if name not in self._always
            and (
                isinstance(one, torch.amp.GradScaler)
                or hasattr(one, "__iter__")
                or _has_vectors(states[name])
            )
        }
        self._marks: dict[str, list[object]] = {}
        self.states: dict[str, Any] = {}
        self.ahead: set[str] = set()

    def take(self, names: Collection[str]) -> None:
        """Note the current states of some objects."""
        for name in names:
            one = self._objects[name]
            self._marks[name] = list(_iterate_marks(one))
            self.states.pop(name, None)
            if name in self.ahead:
                self.states[name] = map_leaves(Tensor, _copy_tensor, copy_cheaply(one.state_dict()))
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
        """Return the objects that seem to be as they were."""
        marks = self._marks.items()
        return {name for name, mark in marks if mark == list(_iterate_marks(self._objects[name]))}

    def list_ahead(self) -> set[str]:
        """Return the objects that cannot be taken back to the end of the step."""
        return self.ahead | (self._objects.keys() - self.states.keys() - self.list_unchanged())

    def list_watched(self) -> set[str]:
        """Return the objects that a hook of the optimiser may update, and the script has not."""
        return self.list_unchanged() - self._always - self.ahead

    def undo_repeated_updates(self) -> None:
        """Load the objects that were ahead, once the script has repeated its code."""
        for name in sorted(self.ahead & self.states.keys()):
            one = self._objects[name]
            one.load_state_dict(place_tree_like(self.states[name], one.state_dict()))


def _copy_tensor(tensor: Tensor) -> Tensor:
    return tensor.detach().clone() if is_sharded(tensor) else tensor.detach().to("cpu", copy=True)
