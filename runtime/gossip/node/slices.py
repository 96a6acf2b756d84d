"""Runs a method's ``ask`` or ``tell`` in one pass over the model.

A method is written as in its paper, where every ``+`` and ``*`` makes a new vector. Here it gets
formulas in place of its vectors, and all that it assigns, publishes and returns is then computed
together. This needs a built-in method that declares ``Capabilities(elementwise=True)``.
"""

import sys
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from offbeat.algorithms.gossip.contract import MeanStepper
from offbeat.core.tensors import count_memory_users, is_tensor
from offbeat.runtime.gossip.node.formulas import (
    Formula,
    Operation,
    Targets,
    compute,
    compute_together,
    defer,
    list_vectors,
)
from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.messaging.vectors import Vectors


class RecordingNode:
    """A proxy that gives a method the vectors of ``node`` as formulas, and records its calls."""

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
        """Record ``value``, which is published once it is computed."""
        self._published[channel] = value

    def all_reduce(self, value: Formula) -> None:
        """Record the contribution to an all-reduce."""
        self._contributions.append(value)

    push = publish
    pushed = mix


class PendingStep(Formula):
    """The model after an optimiser's step, which is taken only once its result is needed.

    By then it is usually known that the step may overwrite the old model.

    Args:
        take_step: Takes the step, given the vector that it may overwrite or None.
        operands: The model before it, and its other arguments.
    """

    def __init__(self, take_step: Callable[[Any], Any], operands: Sequence[Any]) -> None:
        self._take_step: Callable[[Any], Any] | None = take_step
        self.operands = operands

    def finish(self, target: Any = None) -> Any:
        """Take the step unless that is done, and return its result."""
        if self._take_step is not None:
            take_step, self._take_step, self.operands = self._take_step, None, ()
            self._result = take_step(target)
        return self._result

    @property
    def source(self) -> Any:
        """The model after the step. Reading it triggers the step."""
        return self.finish()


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
        optimizer = self._optimizer

        def take_step(target: Any) -> Any:
            given, given_momentum = compute(gradient), compute(momentum)
            step = optimizer.step_in_place
            if isinstance(x, Formula) and isinstance(x.source, Operation) and target is not None:
                step = getattr(optimizer, "step_overwriting", step)
            return step(compute(x, target), given, state, index, momentum=given_momentum)

        if isinstance(x, Formula):
            return PendingStep(take_step, (x, gradient, momentum))
        return take_step(None)


def call_in_slices(hook: Callable[..., Any], node: MethodNode, *arguments: Vectors) -> Any:
    """Return ``hook(node, *arguments)``, and apply its assignments and publications to ``node``."""
    unshared = _list_unshared_fields(node)
    record = RecordingNode(node)
    returned = hook(record, *(_map_vectors(defer, argument) for argument in arguments))
    updates, results = node._take_updates(), _list_results(record, returned)
    _finish_steps(record, [*results, *updates], unshared)
    compute_together({**updates, **_choose_targets(record, results, unshared)})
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
        if sys.getrefcount(fields[name]) == sys.getrefcount(probe["unshared"])
        and _owns_memory(fields[name])
    ]


def _owns_memory(vector: object) -> bool:
    """Return whether ``vector`` may be written to. A tensor must also have no other view."""
    if isinstance(vector, np.ndarray):
        return vector.flags.owndata and vector.flags.writeable
    if not is_tensor(vector) or not vector.untyped_storage().resizable():  # as an array's is not
        return False
    users = count_memory_users(vector)
    return users is not None and users == count_memory_users(vector.new_empty(1))


def _list_results(record: RecordingNode, returned: Any) -> list[Formula]:
    results = [*record._assigned.values(), *record._published.values(), *record._contributions]
    results += returned if isinstance(returned, tuple) else [returned]
    return [result for result in results if isinstance(result, Formula)]


def _can_overwrite(new: Formula, old: Any) -> bool:
    return (new.make_empty().dtype, new.size) == (old.dtype, len(old))


def _finish_steps(record: RecordingNode, results: list[Formula], unshared: list[str]) -> None:
    """Take the optimiser's step in the memory of the old model, if nothing else reads that."""
    for field in unshared:
        old, step = getattr(record._node, field), record._assigned.get(field)
        if not isinstance(step, PendingStep) or not step.operands:
            continue
        x, *others = step.operands
        readers = [operand for operand in (*others, *results) if isinstance(operand, Formula)]
        read = [vector for other in readers if other is not step for vector in list_vectors(other)]
        is_needed = any(operand is old or operand is x for operand in (*read, *others, *results))
        if _can_overwrite(x, old) and not is_needed:
            step.finish(old)


def _choose_targets(record: RecordingNode, results: list[Formula], unshared: list[str]) -> Targets:
    """Return the method's results. A field's new value overwrites an old one that nobody needs."""
    targets = dict.fromkeys(results)
    for field in unshared:
        old = getattr(record._node, field)
        new = record._assigned.get(field)
        is_passed_on = any(result.source is old for result in targets)
        if isinstance(new, Formula) and not is_passed_on:
            targets[new] = old if _can_overwrite(new, old) else None
    return targets
