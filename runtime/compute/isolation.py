"""What methods of a user's own are given: memory that nobody else reads."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.capabilities import Capabilities, get_declared
from offbeat.core.errors import ConfigError, nearest
from offbeat.core.instances import (
    copy_instance,
    dump_changes,
    dump_generators,
    find_generators,
    load_changes,
)
from offbeat.workers.tasks.contract import copied

if TYPE_CHECKING:
    from offbeat.algorithms.gossip import Gossip, Points

CALLS = {"init", "begin", "ask", "tell"}  # of a method
VERBS = {"publish", "mix", "average", "push", "pushed"}  # what a node does for a method
INSTANCE = "_instance"  # the attribute of a node that holds its instance of a custom method
PRIVATE = "private:"  # before a method's field with an underscore, which is state like any other


class Facade:
    """A server as a method of a user's own sees it: models given and taken are copies.

    Args:
        server: all else is its.
    """

    def __init__(self, server: Any) -> None:
        vars(self).update(_server=server)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._server, name)
        return value.copy() if name == "x" else value

    def __setattr__(self, name: str, value: Any) -> None:
        raise ConfigError(
            f"the method sets server.{name}, which changes nothing; "
            "server.apply(delta) takes the step x - delta"
        )

    def apply(self, delta: Any) -> None:
        """See ``Server``; the model keeps its precision."""
        x = self._server.x
        step = np.asarray(delta, x.dtype)
        if step.shape != x.shape:
            raise ConfigError(
                f"the method applied a step of shape {list(step.shape)}; the model's is "
                f"{list(x.shape)}"
            )
        self._server.apply(step)

    def assign(self, worker: int, like: Any = None, *, at: Any = None, **job: Any) -> None:
        if at is not None or like is not None:
            job["at"] = np.array(like.x if at is None else at)
        self._server.assign(worker, like, **job)


class OwnNode:
    """A node as a method of a user's own sees it: what it says and is told are copies.

    Args:
        node: whose fields it has.
        channels: that there are.
    """

    def __init__(self, node: Any, channels: Collection[str]) -> None:
        vars(self).update(_node=node, _channels=channels)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") and hasattr(self._node, PRIVATE + name):
            name = PRIVATE + name
        value = getattr(self._node, name)
        if name not in VERBS:
            return value

        def does(channel: str, *values: Any) -> Any:
            if channel not in self._channels:
                raise ConfigError(
                    f'the method has no channel "{channel}"{nearest(channel, self._channels)}'
                )
            return copied(value(channel, *map(np.array, values)))

        return does

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._node, PRIVATE + name if name.startswith("_") else name, value)


class OwnGossip:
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
        template: "Gossip",
        shared: Sequence[object] = (),
        *,
        scheduled: bool = False,
        copies: bool | None = None,
    ) -> None:
        self.template, self.shared = template, shared
        self._scheduled = scheduled
        declared = get_declared(template) or Capabilities()
        self._copies = declared.mutates_inputs if copies is None else copies
        self._first: Gossip | None = None  # the instance of the first node that was called

    def __getattr__(self, name: str) -> Any:
        if name == "template":  # while it is unpickled
            raise AttributeError(name)
        if name in CALLS:
            return partial(self._call, name)
        return getattr(self.template, name)

    def _call(self, name: str, node: object, *gradient: "Points") -> "Points | None":
        result: Points | None = getattr(self.get_instance(node), name)(self._view(node), *gradient)
        return result

    def get_instance(self, node: object) -> "Gossip":
        """Return the instance of the method that belongs to ``node``."""
        instance: Gossip | None = vars(node).get(INSTANCE)
        if instance is None:
            shared = [*self.shared, *find_generators(self.template)]
            instance = vars(node)[INSTANCE] = copy_instance(self.template, shared)
            if self._first is None:
                self._first = instance
        if self._scheduled:
            vars(instance)["lr"] = self.lr
        return instance

    def speaks(self, k: int, rng: np.random.Generator) -> bool:
        """See ``Gossip``."""
        return (self.template if self._first is None else self._first).speaks(k, rng)

    def models(self, node: Any) -> NDArray:
        """See ``Gossip``; the fields stay as they were."""
        instance = self.get_instance(node)
        held = dict(vars(node))
        try:
            return np.array(instance.models(self._view(node)))
        finally:
            vars(node).clear()
            vars(node).update(held)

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
        for name, held in list(vars(node).items()):
            if not name.startswith("_"):
                setattr(node, name, copied(held))
        return OwnNode(node, self.template.channels)


def list_shared(method: "Gossip", task: object, topology: object) -> list[object]:
    """Return the large, constant objects that the instances of ``method`` need no copies of."""
    data = getattr(task, "__dict__", {}).values()
    return [task, *data, topology, method.compressor, method.channels]
