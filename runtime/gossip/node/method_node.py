"""The node that a gossip method sees, and the interface of the channels behind it."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from copy import deepcopy
from typing import TYPE_CHECKING, Any

import numpy as np

from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError
from offbeat.core.state import MovedArrays, Stateful, check_keys, move_arrays
from offbeat.core.tensors import get_device, is_tensor
from offbeat.runtime.gossip.node.formulas import Targets
from offbeat.workers.work.optimizers.step_length import update_meters

if TYPE_CHECKING:
    import torch


OPTIMIZER_STATE = "optimizer_state"  # the one field of a node that changes in place


def copy_optimizer_state(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a node's fields in a form that its later steps do not change."""
    return {key: deepcopy(fields[key]) if key == OPTIMIZER_STATE else fields[key] for key in fields}


class ChannelState(ABC, Stateful):
    """The state of one channel, for one node or for all."""

    value: Any = None
    """The last published value, ``[d]`` or ``[n, d]``; None before the first."""
    _device: "torch.device | None" = None  # of its vectors; None if they are arrays

    def start(self, value: Array) -> None:
        """Publish an initial value that all nodes know without a message."""
        self.publish(value)

    def publish(self, value: Array) -> Array:
        """Publish ``value``, and return it as the neighbours will see it."""
        self.value = value
        return value

    @abstractmethod
    def mix(self) -> Array:
        """Return sum_j w_ij (h_j - h_i) or, for push-sum, the kept and received shares."""

    def average(self) -> Array:
        """Return the weighted average of the published values, sum_j w_ij h_j."""
        return self.value + self.mix()

    def move_to(self, device: "torch.device", moved: MovedArrays) -> None:
        """Move the channel's vectors to ``device``; see ``move_arrays``."""
        self._device = device
        for name in self._map_keys().values():
            value = getattr(self, name)
            if (on_device := move_arrays(value, device, moved)) is not value:
                setattr(self, name, on_device)

    def get_messages(self, name: str) -> Mapping[int, Array]:
        """Return the last exchange's messages by sender. The channel is called ``name``."""
        raise ConfigError(
            f'the method calls get_messages("{name}"), which is no NeighbourChannel. Use mix or '
            "average, or declare it as one."
        )


class MethodNode(Stateful):
    """Implements the ``Node`` that a gossip method sees, for one node or for all.

    The method keeps its state in attributes without a leading underscore.

    Args:
        x: The starting model, ``[d]`` or ``[n, d]``.
        lines: The channels, by name.
        common: Whether all nodes start from the same model.
    """

    _HAS_USER_FIELDS = True
    _lines: Mapping[str, ChannelState]
    _contribution: Array | None = None  # to this round's all-reduce
    is_asynchronous = False

    def __init__(self, x: Array, lines: Mapping[str, ChannelState], common: bool) -> None:
        self.x = x
        self._lines = lines
        self._starting = common
        for line in lines.values():
            line._device = get_device(x)

    if TYPE_CHECKING:  # at run time it would slow down every attribute access

        def __getattr__(self, field: str) -> Any: ...

    def mix(self, channel: str) -> Array:
        """Return the weighted sum of the neighbours' differences from this node's value."""
        return self._lines[channel].mix()

    def publish(self, channel: str, value: Array) -> Array:
        """Publish ``value``, and return it as the neighbours will see it."""
        if self._starting:
            self._lines[channel].start(value)
            return value
        return self._lines[channel].publish(value)

    def average(self, channel: str) -> Array:
        """Return the weighted average of this node's and its neighbours' values."""
        return self._lines[channel].average()

    push = publish
    pushed = mix

    def _read_mix(self, channel: str) -> Any:
        """Like ``mix``, but the result may be a ``Formula``."""
        return self.mix(channel)

    def _take_updates(self) -> Targets:
        """Return the changes to the channels that the caller must compute with the mixes."""
        return {}

    def _get_published(self, channel: str) -> Array:
        """Return the value that ``average`` adds to the mix."""
        return self._lines[channel].value

    def get_messages(self, channel: str) -> Mapping[int, Array]:
        """Return the last exchange's messages on a ``NeighbourChannel``, by sender."""
        return self._lines[channel].get_messages(channel)

    def all_reduce(self, value: Array) -> None:
        """Contribute ``value`` to the mean over all nodes that ends this round."""
        if self._contribution is not None:
            raise ConfigError("the method calls node.all_reduce twice in a round. Call it once.")
        if tuple(np.shape(value)) != tuple(self.x.shape):
            raise ConfigError(
                f"the method all-reduces a value of shape {list(np.shape(value))}. It must have "
                f"the model's shape, {list(self.x.shape)}."
            )
        self._contribution = value

    def _take_contribution(self, is_declared: bool) -> Array | None:
        """Return and forget what the method passed to ``all_reduce``, or None if it did not."""
        value = self._contribution
        if value is None:
            return None
        if not is_declared:
            raise ConfigError(
                'the method calls node.all_reduce. Give its class allreduce_scheme = "ring".'
            )
        self._contribution = None
        return value if is_tensor(self.x) else np.asarray(value, self.x.dtype)

    def end_start_phase(self) -> None:
        """End the start phase: from now on, published values must be sent."""
        self._starting = False

    def _update_meters(self) -> None:
        state = vars(self).get(OPTIMIZER_STATE)
        if isinstance(state, dict):  # a custom method may use that name for something else
            update_meters(state)

    def fields(self) -> dict[str, Any]:
        """Return the method's state."""
        self._update_meters()
        return {key: value for key, value in vars(self).items() if not key.startswith("_")}

    def _move_to(self, device: "torch.device", moved: MovedArrays) -> None:
        """Make the model, the method's vectors and the channels' vectors tensors on ``device``."""
        for name, value in self.fields().items():
            if not isinstance(value, dict):  # an optimiser moves its own state
                setattr(self, name, move_arrays(value, device, moved))
        for line in self._lines.values():
            line.move_to(device, moved)

    def _dump_fields(self) -> dict[str, Any]:
        """Return the method's state as a tree."""
        self._update_meters()
        return copy_optimizer_state(super().state())

    def state(self) -> dict[str, Any]:
        lines = {name: line.state() for name, line in self._lines.items()}
        return {"fields": self._dump_fields(), "lines": lines, "starting": self._starting}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._starting = state["starting"]
        super().restore(state["fields"])
        check_keys("the method's channels", state["lines"], self._lines)
        for name, line in self._lines.items():
            line.restore(state["lines"][name])
