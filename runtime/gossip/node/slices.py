"""Runs a method's ``ask`` or ``tell`` in one pass over the model.

A method is written as in its paper, where every ``+`` and ``*`` makes a new vector. Here it gets
formulas in place of its vectors, and all that it assigns, publishes and returns is then computed
together. This needs a built-in method that declares ``Capabilities(elementwise=True)``.
"""

import sys
from collections.abc import Callable
from typing import Any

import numpy as np

from offbeat.algorithms.gossip.contract import MeanStepper
from offbeat.runtime.gossip.node.formulas import Formula, Targets, compute, compute_together, defer
from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.gossip.node.vectors import Vectors


class RecordingNode:
    """Shows a method the vectors of ``node`` as formulas, and notes what it does with them."""

    def __init__(self, node: MethodNode) -> None:
        self._node = node
        self._mixes: dict[str, Any] = {}
        self._assigned: dict[str, Any] = {}
        self._published: dict[str, Formula] = {}
        self._contributions: list[Formula] = []

    def __getattr__(self, field: str) -> Any:
        if field in self._assigned:
            return self._assigned[field]
        return defer(getattr(self._node, field))

    def __setattr__(self, field: str, value: object) -> None:
        if field.startswith("_"):
            super().__setattr__(field, value)
        else:
            self._assigned[field] = defer(value)

    def mix(self, channel: str) -> Any:
        """Return the node's mix."""
        if channel not in self._mixes:
            self._mixes[channel] = defer(self._node._read_mix(channel))
        return self._mixes[channel]

    def average(self, channel: str) -> Any:
        """Return the node's average."""
        return defer(self._node._get_published(channel)) + self.mix(channel)

    def publish(self, channel: str, value: Formula) -> None:
        """Note ``value``, which is published once it is computed."""
        self._published[channel] = value

    def all_reduce(self, value: Formula) -> None:
        """Note the contribution to an all-reduce."""
        self._contributions.append(value)

    push = publish
    pushed = mix


class FormulaStepper:
    """Lets a run's optimiser, which needs whole vectors, step on formulas."""

    def __init__(self, optimizer: MeanStepper) -> None:
        self._optimizer = optimizer

    def init_state(self, x: Any) -> dict[str, Any]:
        """Return the state of a new optimiser."""
        return self._optimizer.init_state(x)

    def step_in_place(
        self,
        x: Any,
        gradient: Any,
        state: dict[str, Any],
        index: int | None = None,
        *,
        momentum: Any = None,
    ) -> Any:
        """Return the model after a step, and update ``state``."""
        x, gradient, momentum = compute(x), compute(gradient), compute(momentum)
        return self._optimizer.step_in_place(x, gradient, state, index, momentum=momentum)


def call_in_slices(hook: Callable[..., Any], node: MethodNode, *arguments: Vectors) -> Any:
    """Return ``hook(node, *arguments)``, and apply its assignments and publications to ``node``."""
    unshared = _list_unshared_fields(node)
    record = RecordingNode(node)
    returned = hook(record, *(_map_vectors(defer, argument) for argument in arguments))
    compute_together({**node._take_updates(), **_choose_targets(record, returned, unshared)})
    record._mixes.clear()  # frees the vectors that they read
    for field, value in record._assigned.items():
        setattr(node, field, compute(value))
    for channel, value in record._published.items():
        node.publish(channel, compute(value))
    for value in record._contributions:
        node.all_reduce(compute(value))
    return _map_vectors(compute, returned)


def _map_vectors(function: Callable[[Any], Any], vectors: Any) -> Any:
    return tuple(map(function, vectors)) if isinstance(vectors, tuple) else function(vectors)


def _list_unshared_fields(node: MethodNode) -> list[str]:
    """Return the fields whose memory no job, message, checkpoint, view or other field refers to.

    NumPy finds the temporaries that it may overwrite in the same way.
    """
    fields = vars(node)
    probe = {"unshared": object()}
    return [
        name
        for name in fields
        if isinstance(fields[name], np.ndarray)
        and fields[name].flags.owndata
        and fields[name].flags.writeable
        and sys.getrefcount(fields[name]) == sys.getrefcount(probe["unshared"])
    ]


def _choose_targets(record: RecordingNode, returned: Any, unshared: list[str]) -> Targets:
    """Return the method's results. A field's new value overwrites an old one that nobody needs."""
    results = [*record._assigned.values(), *record._published.values(), *record._contributions]
    results += returned if isinstance(returned, tuple) else [returned]
    targets = dict.fromkeys(result for result in results if isinstance(result, Formula))
    for field in unshared:
        old = getattr(record._node, field)
        new = record._assigned.get(field)
        is_passed_on = any(result.source is old for result in targets)
        if isinstance(new, Formula) and not is_passed_on:
            fits = (new.source.dtype, new.source.size) == (old.dtype, old.size)
            targets[new] = old if fits else None
    return targets
