"""DiLoCo's round for a training loop: it works in place, on one fragment after another.

A *fragment* is a part of the model with its own anchor and outer momentum, as in Streaming DiLoCo.
The fragments take turns, one per round. A fragment's update has the local steps since its last
turn, and is weighted by their number.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from offbeat.algorithms.compression.contract import Compressor
from offbeat.core.array_types import Array
from offbeat.core.state import Tree, dump_state, load_state, move_arrays
from offbeat.core.tensors import get_device, get_namespace, to_numpy
from offbeat.runtime.allreduce.outer_round import OuterRound, Result, Transfer
from offbeat.runtime.distributed.model.fragments import InPlaceFragment, divide_model
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.gossip.node.network import Network

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds


class InPlaceTransfer(Transfer, Protocol):
    """A transfer that supplies the memory of each update."""

    def allocate(self, like: Any, buffer_entries: int, /) -> Any:
        """Return memory for the next update's values."""


class InPlaceRound(OuterRound):
    """The ``OuterRound`` of one rank, which starts from the rank's parameters.

    ``vectors`` belong to the current fragment. They change in place, so a snapshot needs a copy.
    """

    _transfer: InPlaceTransfer

    def __init__(
        self,
        method: "OuterRounds",
        network: Network,
        setup: Setup,
        node: int,
        transfer: InPlaceTransfer,
    ) -> None:
        super().__init__(method, network, setup.round_steps, [node], transfer)
        self._setup = setup
        ranges = divide_model(setup.parameters, setup.fragments)
        self.fragments = [InPlaceFragment(setup.parameters, entries) for entries in ranges]
        for fragment in self.fragments:
            method.init(fragment.vectors)
        self._is_divided = len(ranges) > 1  # else the pacers' step counts are the fragment's
        self._select_fragment()

    def _select_fragment(self) -> None:
        turn = max(self.number - self.method.warmup_steps, 0)
        self.select(turn % len(self.fragments))

    def select(self, index: int) -> None:
        """Make fragment ``index`` the current fragment. Each round selects the next in turn."""
        self.fragment = self.fragments[index]
        self.vectors = self.fragment.vectors

    def describe_update(self) -> tuple[int, float]:
        """Return the number of local steps in the next update, and the factor of their sum."""
        return self.fragment.steps, self._list_weights()[0]

    def send(self, buffers: Sequence[Array] = (), weight: Any = 1.0) -> None:
        steps = np.array([self.fragment.steps], self._network.dtype)
        self._extras = [*buffers, steps] if self._is_divided else buffers
        super().send(self._extras, weight)
        self.fragment.steps = 0

    def apply(self) -> Sequence[Array]:
        buffers = super().apply()
        self.fragment.carried_steps = self.fragment.steps
        self.fragment.has_moved = True
        self._select_fragment()
        return buffers[:-1] if self._is_divided else buffers

    def follow(self, result: Result) -> None:
        """Take the outer step of a round that this rank missed, keeping its local steps on top."""
        mean: Any = result.mean
        factor = self._normalize_weights(result)

        def follow_slice(node: Any, place: slice) -> None:
            x, sent, anchor = node.x, node.sent, node.anchor
            node.x = node.sent = anchor
            self.method.apply_global_mean(node, factor * mean[place])
            node.x = node.anchor + (x - anchor)
            node.sent = None if sent is None else node.anchor + (sent - anchor)

        self.fragment.update(follow_slice)
        self.fragment.has_moved = True
        for pacer in self.pacers.values():
            pacer.follow_round(result.reports)

    def _list_weights(self) -> list[float]:
        if not self._is_divided:
            return super()._list_weights()
        fragment, local_steps = self.fragment, self._setup.local_steps
        return [self.method.compute_weight(fragment.steps, fragment.carried_steps, local_steps)]

    def _normalize_weights(self, result: Result) -> float:
        if not self._is_divided:
            return super()._normalize_weights(result)
        return self.method.normalize_weights(to_numpy(result.buffers[-1]), self._setup.local_steps)

    def _choose_compressor(self) -> Compressor:
        if not self._is_divided:
            return super()._choose_compressor()
        method: Any = self._setup.method  # the network's compressor has the whole model's shapes
        return method.compressor.for_shapes(self.fragment.list_shapes())

    def _make_update(self, weight: Any, compress: Callable[[Array], Array]) -> Array:
        method = self.method
        values: Any = self._transfer.allocate(self.vectors.x, sum(map(len, self._extras)))
        compress_slice = (lambda piece: piece) if method.gathers_updates else compress

        def make_slice(node: Any, place: slice) -> None:
            values[place] = method.make_update(node, weight, compress_slice)
            if not method.max_delay:  # no step is carried, so the model need not be kept
                node.x = node.sent = node.anchor

        self.fragment.update(make_slice)
        if not method.gathers_updates:
            return values
        decoded = compress(values)  # top-k and the like need all entries at once
        get_namespace(values).subtract(values, decoded, out=self.vectors.error)
        return decoded

    def _apply_mean(self, mean: Any, factor: float) -> None:
        def apply_slice(node: Any, place: slice) -> None:
            piece = mean[place]
            self.method.apply_global_mean(node, piece if factor == 1 else factor * piece)

        self.fragment.update(apply_slice)

    def state(self) -> Tree:
        """Return the fragments' vectors and step counts. Vectors on the host are not copied."""
        if not self._is_divided:
            return {"vectors": _dump_vectors(self.fragment)}
        return {
            "fragments": [_dump_vectors(fragment) for fragment in self.fragments],
            "steps": [
                [fragment.unread_steps, fragment.steps, fragment.carried_steps]
                for fragment in self.fragments
            ],
        }

    def restore(self, state: Tree) -> None:
        """Load what ``state`` returned, without copying. The pacer must be restored first."""
        trees = state["fragments"] if self._is_divided else [state["vectors"]]
        device = get_device(self.vectors.x)
        for index, (fragment, tree) in enumerate(zip(self.fragments, trees, strict=True)):
            vectors = {name: load_state(None, dumped) for name, dumped in tree.items()}
            vars(fragment.vectors).update(vectors)  # which frees the old ones first
            if device is not None:
                vars(fragment.vectors).update(move_arrays(vectors, device, {}))
            if self._is_divided:
                counts = state["steps"][index]
                fragment.unread_steps, fragment.steps, fragment.carried_steps = counts
        self._select_fragment()


def _dump_vectors(fragment: InPlaceFragment) -> Tree:
    """Return a fragment's fields. A vector with several names is stored once."""
    fields = fragment.vectors.fields()
    distinct = {id(vector): vector for vector in fields.values()}
    dumped = {key: dump_state(vector) for key, vector in distinct.items()}
    return {name: dumped[id(vector)] for name, vector in fields.items()}
