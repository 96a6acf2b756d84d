"""Wrappers that give custom algorithms copies, so that in-place edits cannot corrupt a run."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from offbeat.algorithms.gossip import Gossip, Points
from offbeat.algorithms.server import Server, Update
from offbeat.core.capabilities import Capabilities, get_declared
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.instances import (
    copy_instance,
    dump_changes,
    dump_generators,
    find_generators,
    load_changes,
)
from offbeat.core.tensors import is_tensor
from offbeat.workers.tasks.isolation import copied

# The calls of a gossip method that are for one node.
NODE_HOOKS = {"init", "begin", "ask", "tell", "apply_global_mean", "compose_message"}
CHANNEL_METHODS = {"publish", "mix", "average", "push", "pushed", "get_messages"}  # of a node
INSTANCE = "_instance"  # the attribute of a node that holds its instance of a custom method
PRIVATE = "private:"  # prefixes a method's underscore fields, so that they are saved like others


class IsolatedServer:
    """The server as a custom algorithm sees it: models are copied in both directions.

    All other attributes are forwarded to ``server``.
    """

    def __init__(self, server: Server) -> None:
        vars(self).update(_server=server)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._server, name)
        return value.copy() if name == "x" else value

    def __setattr__(self, name: str, value: object) -> None:
        raise ConfigError(
            f"the method sets server.{name}, which has no effect. "
            "Call server.apply(delta) to take the step x - delta."
        )

    def apply(self, delta: ArrayLike, lr_factor: float = 1.0) -> None:
        """Take the step ``x - lr_factor * delta``, in the model's precision."""
        x = self._server.x
        step = np.asarray(delta, x.dtype)
        if step.shape != x.shape:
            raise ConfigError(
                f"the method applied a step of shape {list(step.shape)}, but the model has shape "
                f"{list(x.shape)}"
            )
        self._server.apply(step, float(lr_factor))

    def assign(
        self,
        worker: int,
        like: Update | None = None,
        *,
        at: ArrayLike | None = None,
        **options: Any,
    ) -> None:
        """Assign a job, copying any model that the algorithm supplies."""
        if at is not None:
            options["at"] = np.array(at)
        elif like is not None:
            options["at"] = np.array(like.x)
        self._server.assign(worker, like, **options)


class IsolatedNode:
    """A node as a custom gossip method sees it: channel values are copied in both directions.

    Args:
        node: Holds the fields and the channels.
        channels: The valid channel names.
    """

    def __init__(self, node: object, channels: Collection[str]) -> None:
        vars(self).update(_node=node, _channels=channels)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") and hasattr(self._node, PRIVATE + name):
            name = PRIVATE + name
        value = getattr(self._node, name)
        if name == "all_reduce":
            return lambda vector: value(np.array(vector))
        if name not in CHANNEL_METHODS:
            return value

        def call_with_copies(channel: str, *values: ArrayLike) -> NDArray:
            if channel not in self._channels:
                raise ConfigError(
                    f'the method has no channel "{channel}"{suggest_name(channel, self._channels)}'
                )
            return copied(value(channel, *map(np.array, values)))

        return call_with_copies

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._node, PRIVATE + name if name.startswith("_") else name, value)


class IsolatedGossip:
    """A custom gossip method, of which each node has its own instance.

    The method may change a node's fields in place: they are copied before each call, so the points
    that it asked for stay as they were.

    Args:
        template: The method as it starts. Everything but the calls for a node is read from it.
        shared: Objects that the instances share, such as the task.
        scheduled: Whether the instances follow the template's ``lr``, which a scheduler sets.
        copies: Whether the method is given copies; None: unless it declares that it needs none.
    """

    def __init__(
        self,
        template: Gossip,
        shared: Sequence[object] = (),
        *,
        scheduled: bool = False,
        copies: bool | None = None,
    ) -> None:
        self.template = template
        self.shared = shared
        self._scheduled = scheduled
        declared = get_declared(template) or Capabilities()
        self._copies = declared.mutates_inputs if copies is None else copies
        self._first: Gossip | None = None  # the instance of the first node that was called

    def __getattr__(self, name: str) -> Any:
        if name == "template":  # while it is unpickled
            raise AttributeError(name)
        if name in NODE_HOOKS:
            return partial(self._call, name)
        return getattr(self.template, name)

    def _call(self, name: str, node: object, *arguments: object) -> Points | None:
        result: Points | None = getattr(self.get_instance(node), name)(self._view(node), *arguments)
        return result

    def get_instance(self, node: object) -> Gossip:
        """Return the instance of the method that belongs to ``node``."""
        instance: Gossip | None = vars(node).get(INSTANCE)
        if instance is None:
            shared = [*self.shared, *find_generators(self.template)]
            instance = vars(node)[INSTANCE] = copy_instance(self.template, shared)
            if self._first is None:
                self._first = instance
        if self._scheduled:
            vars(instance)["lr"] = self.lr
        if self.template.needs_work_lr:
            instance.work_lr = self.template.work_lr
        return instance

    def should_communicate(self, k: int, rng: np.random.Generator) -> bool:
        """Return whether the nodes communicate in round ``k``."""
        method = self.template if self._first is None else self._first
        return method.should_communicate(k, rng)

    def models(self, node: object) -> NDArray:
        """Return a copy of the node's model, leaving its fields unchanged."""
        instance = self.get_instance(node)
        fields = dict(vars(node))
        try:
            model: Any = instance.models(self._view(node))
            return model.clone() if is_tensor(vars(node)["x"]) else np.array(model)
        finally:
            vars(node).clear()
            vars(node).update(fields)

    def dump_state(self, node: object) -> dict[str, list[Any]]:
        """Return what the instance of ``node`` keeps on ``self``, for a checkpoint."""
        instance = self.get_instance(node)
        return dump_changes(instance, self.template) | dump_generators(instance)

    def load_state(self, node: object, state: Mapping[str, list[Any]]) -> None:
        """Restore what ``dump_state`` returned."""
        load_changes(self.get_instance(node), state)

    def _view(self, node: Any) -> Any:
        if not self._copies:
            return node
        for name, value in list(vars(node).items()):
            if not name.startswith("_"):
                setattr(node, name, copied(value))
        return IsolatedNode(node, self.template.channels)


def list_shared(method: Gossip, task: object, topology: object) -> list[object]:
    """Return the large, constant objects that the instances of ``method`` need no copies of."""
    data = getattr(task, "__dict__", {}).values()
    return [task, *data, topology, method.compressor, method.channels, method.mean_optimizer]
