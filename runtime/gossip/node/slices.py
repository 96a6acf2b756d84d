"""Runs a method's ``ask`` or ``tell`` on one cache-sized slice of the model after another.

A method is written as in its paper, where every ``+`` and ``*`` makes a new vector. On a slice,
these temporaries stay in the CPU cache, and only the results are written to memory. The numbers
are bitwise the same. This needs a method that declares ``Capabilities(elementwise=True)``.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.gossip.node.vectors import Vectors, iter_slices, take_slice

Place = tuple[str, str | int]  # where a method put a value: its kind, and a name or an index
FIELD = "field"
CHANNEL = "channel"
ALL_REDUCE = "all-reduce"
POINT = "point"


class NodeSlice:
    """A node as a method sees it while it works on the entries ``part``.

    Args:
        node: The whole node, which is not changed.
        part: The entries.
        mixes: The mix of each channel that has been read, shared by all slices.
    """

    def __init__(self, node: MethodNode, part: slice, mixes: dict[str, Any]) -> None:
        self._node = node
        self._part = part
        self._mixes = mixes
        self._inputs: dict[int, tuple[NDArray, NDArray]] = {}  # id of a view -> it, and its whole
        self._outputs: dict[Place, Any] = {}

    def __getattr__(self, field: str) -> Any:
        if (FIELD, field) in self._outputs:
            return self._outputs[FIELD, field]
        return self._slice_input(getattr(self._node, field))

    def __setattr__(self, field: str, value: Any) -> None:
        if field.startswith("_"):
            super().__setattr__(field, value)
        else:
            self._outputs[FIELD, field] = value

    def _slice_input(self, value: Any) -> Any:
        """Return the slice of a vector of the model's size, and any other value as it is."""
        if isinstance(value, tuple):
            return tuple(map(self._slice_input, value))
        if not (isinstance(value, np.ndarray) and value.shape == self._node.x.shape):
            return value
        view = value[self._part]
        self._inputs[id(view)] = view, value
        return view

    def mix(self, channel: str) -> NDArray:
        """Return this slice of the node's mix."""
        if channel not in self._mixes:
            self._mixes[channel] = self._node._read_mix(channel)
        mixed = self._mixes[channel]
        if isinstance(mixed, np.ndarray):
            return self._slice_input(mixed)
        return take_slice(mixed, self._part)

    def average(self, channel: str) -> NDArray:
        """Return this slice of the node's average."""
        return self._slice_input(self._node._get_published(channel)) + self.mix(channel)

    def publish(self, channel: str, value: NDArray) -> None:
        """Note a slice of ``value``, which is published once it is complete."""
        self._outputs[CHANNEL, channel] = value

    def all_reduce(self, value: NDArray) -> None:
        """Note a slice of the contribution to an all-reduce."""
        self._outputs[ALL_REDUCE, 0] = value

    push = publish
    pushed = mix


def call_in_slices(hook: Callable[..., Any], node: MethodNode, *arguments: Vectors) -> Any:
    """Return ``hook(node, *arguments)``, and apply its assignments and publications to ``node``."""
    outputs, is_tuple = _compute_outputs(hook, node, arguments)
    for (kind, name), value in outputs.items():
        if kind == FIELD:
            setattr(node, str(name), value)
    points = []
    for (kind, name), value in outputs.items():  # after the old fields are freed
        if kind == CHANNEL:
            node.publish(str(name), value)
        elif kind == ALL_REDUCE:
            node.all_reduce(value)
        elif kind == POINT:
            points.append(value)
    return tuple(points) if is_tuple else points[0]


def _compute_outputs(
    hook: Callable[..., Any], node: MethodNode, arguments: tuple[Vectors, ...]
) -> tuple[dict[Place, Any], bool]:
    """Return the whole value of each output of ``hook``, and whether it returns a tuple."""
    mixes: dict[str, Any] = {}
    outputs: dict[Place, Any] = {}
    to_fill: list[Place] = []
    for part in iter_slices(node.x):
        view = NodeSlice(node, part, mixes)
        returned = hook(view, *map(view._slice_input, arguments))
        for index, point in enumerate(returned if isinstance(returned, tuple) else [returned]):
            view._outputs[POINT, index] = point
        if not outputs:
            outputs, to_fill = _allocate_outputs(view, node.x[part].shape)
        for place in to_fill:
            outputs[place][part] = view._outputs[place]
    return outputs, isinstance(returned, tuple)


def _allocate_outputs(
    first: NodeSlice, shape: tuple[int, ...]
) -> tuple[dict[Place, Any], list[Place]]:
    """Return the outputs that the ``first`` slice shows, and those that every slice must fill.

    An input that is passed on is not copied, and a value with several names is stored once.
    """
    wholes = {key: whole for key, (_, whole) in first._inputs.items()}
    outputs = {}
    to_fill = []
    for place, value in first._outputs.items():
        is_slice = isinstance(value, np.ndarray) and value.shape == shape
        if is_slice and id(value) not in wholes:
            wholes[id(value)] = np.empty(first._node.x.shape, value.dtype)
            to_fill.append(place)
        outputs[place] = wholes.get(id(value), value)
    return outputs, to_fill
