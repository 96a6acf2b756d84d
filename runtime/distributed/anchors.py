"""Restarts a method's outer momentum for the parameters that the user has replaced or frozen.

A rank makes their current values its anchor, without communicating. Where all ranks must have the
same anchor, it also flags them in its next all-reduce, after which the ranks average those anchors.

The method would take loaded weights for progress, and overshoot them several times. But a clamp
or a normalisation is part of a step. So a change is a replacement, unless it only takes back part
of the last step, or is small and also followed the step before. A sample of each parameter decides,
because a copy of the model per step would cost as much as the optimiser.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

import torch
from torch import Tensor

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.core.array_types import Array
from offbeat.core.tensors import is_tensor, to_numpy
from offbeat.runtime.distributed.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.parameters import LoopParameters, copy_to_tensor, sample_entries
from offbeat.runtime.distributed.state_dicts import AnchorState, DetectorState
from offbeat.runtime.distributed.transport import Transport
from offbeat.runtime.experiment.training import is_all_reduce_sgd
from offbeat.runtime.gossip.node.method_node import MethodNode

SAMPLED_ENTRIES = 512  # of each parameter
MAX_HABITUAL_STEPS = 4  # the size of an edit after every step, relative to that step
NEGLIGIBLE_WEIGHT = 2.0**-60  # not zero, so that there is a mean also if all ranks have it
ROUNDING = 1e-5  # of a parameter's largest entry: what swapping by arithmetic and back may leave


class EditDetector:
    """Compares the parameters after a step and before the next, on their device."""

    def __init__(self, parameters: LoopParameters) -> None:
        self._trainable = list(parameters.trainable.values())
        self._device = parameters.device
        self._before = self._after = self._sample()  # the last step
        self._was_edited = torch.zeros(len(self._trainable), dtype=torch.bool, device=self._device)
        self._is_replaced = torch.zeros_like(self._was_edited)
        self._is_first = True
        shares = [max(ROUNDING, torch.finfo(dtype).eps) for dtype in parameters.dtypes]
        self._rounding = torch.tensor(shares, device=self._device)

    def _sample(self) -> Tensor:
        return sample_entries(self._trainable, SAMPLED_ENTRIES)

    def begin_step(self) -> None:
        """Judge what has changed since ``end_step``."""
        before, after = self._before, self._after
        now = self._sample()
        edit = now - after
        size = edit.abs().amax(1)
        is_beyond_step = (edit * (now - before)).amax(1) > 0
        is_beyond_step &= size > self._rounding * after.abs().amax(1)
        is_small = size <= MAX_HABITUAL_STEPS * (after - before).abs().amax(1)
        self._is_replaced = self._is_replaced | (is_beyond_step & ~(is_small & self._was_edited))
        self._was_edited = (size > 0) | self._is_first
        self._is_first = False
        self._before = self._after = now

    def end_step(self) -> None:
        """Note the parameters as the optimiser and the method have left them."""
        self._after = self._sample()

    def has_changed(self) -> bool:
        """Return whether the parameters have changed since ``end_step``."""
        return not torch.equal(self._sample(), self._after)

    def take_replaced(self) -> set[int]:
        """Return the indices of the parameters that were replaced since the last call."""
        flags = self._is_replaced.tolist()
        self._is_replaced = torch.zeros_like(self._is_replaced)
        return {index for index, is_replaced in enumerate(flags) if is_replaced}

    def state(self) -> DetectorState:
        """Return the state, whose tensors are never modified."""
        tensors = [self._before, self._after, self._was_edited, self._is_replaced]
        return {"tensors": tensors, "is_first": self._is_first}

    def restore(self, state: DetectorState) -> None:
        """Load what ``state`` returned."""
        tensors = (tensor.to(self._device) for tensor in state["tensors"])
        self._before, self._after, self._was_edited, self._is_replaced = tensors
        self._is_first = state["is_first"]


class Fields(NamedTuple):
    """The names of a node's ``models`` and ``momenta``, and of those ``shared`` by all nodes."""

    models: tuple[str, ...] = ()
    momenta: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()


FIELDS = {
    "slowmo": Fields(("z",), ("slow",)),
    "noloco": Fields(("x",), ("m",)),
    "relaysgd": Fields(),  # older models are on their way through the tree, so it must restart
}


def find_fields(method: Gossip) -> Fields | None:
    """Return what an edit must reset; None if the method may take it for a local step."""
    if is_all_reduce_sgd(method):
        is_plain_mean = method.is_plain_sgd and method.lr == 1 and not method.momentum
        return None if is_plain_mean else Fields(("x",), ("u",), ("x", "u"))
    return FIELDS.get(get_method_name(method))


class Anchors:
    """Keeps changes from outside a step out of the outer momentum of one rank's node.

    Attributes:
        detector: Finds the replaced parameters.
        flagged: The parameters whose anchor this rank has reset, and not yet told the others of.
        unequal: Those that any rank has flagged, and whose anchors are not averaged yet.
    """

    def __init__(
        self, parameters: LoopParameters, fields: Fields, state: AnchorState | None
    ) -> None:
        self._parameters = parameters
        self.fields = fields
        self.detector = EditDetector(parameters)
        self.flagged: set[int] = set()
        self.unequal: set[int] = set()
        self._frozen: set[int] = set()
        self._sent: set[int] = set()  # those that it flagged in its last update
        if state is not None:
            self.flagged, self.unequal, self._frozen = map(set, state["sets"])
            self._sent = set(state.get("sent", ()))
            self.detector.restore(state["detector"])

    def reset_changed(self, node: MethodNode, optimizers: OptimizerSet) -> bool:
        """Restart the replaced, frozen and unfrozen parameters, and return whether any is replaced.

        Changes to those alone that an unwrapped optimiser trains do not count.
        """
        replaced = self.detector.take_replaced()
        is_replaced = bool(replaced and replaced - optimizers.find_foreign())
        if is_replaced:
            self._reset(node, replaced)
        if changed := self._frozen ^ optimizers.frozen:
            self._frozen = set(optimizers.frozen)
            self._reset(node, changed)
        return is_replaced

    def has_changed(self) -> bool:
        """Return whether a parameter was edited, frozen or unfrozen since the last step."""
        trainable = enumerate(self._parameters.trainable.values())
        frozen = {index for index, p in trainable if not p.requires_grad}
        return frozen != self._frozen or self.detector.has_changed()

    def stop_frozen(self, node: MethodNode) -> None:
        """Remove the momentum that updates from before their freezing have given parameters."""
        if self._frozen:
            self._replace(node, self.fields.momenta, self._frozen, None)

    def _reset(self, node: MethodNode, indices: set[int]) -> None:
        self._parameters.reshard()
        self._replace(node, self.fields.models, indices, self._parameters.read_parameters())
        self._replace(node, self.fields.momenta, indices, None)
        self.flagged |= indices

    def _replace(
        self, node: MethodNode, names: Collection[str], indices: set[int], source: Array | None
    ) -> None:
        for name in names:
            if (vector := getattr(node, name)) is not None:
                setattr(node, name, self._parameters.replace_pieces(vector, indices, source))

    def take_flags(self, nodes: int) -> list[float]:
        """Return a number for each parameter, to be averaged over the ranks."""
        self._sent, self.flagged = self.flagged, set()
        indices = range(len(self._parameters.sizes))
        return [2.0 * nodes if at in self._sent else float(at in self._frozen) for at in indices]

    def note_flags(self, means: Collection[float], nodes: int) -> None:
        """Note the parameters that any rank has flagged, or that only some have frozen so far."""
        totals = (round(mean * nodes) for mean in means)
        self.unequal.update(index for index, total in enumerate(totals) if total not in (0, nodes))

    def start_averaging(
        self, node: MethodNode, transport: Transport, prefers_edits: bool = False
    ) -> Callable[[], None]:
        """Start to give all ranks the same anchors and momenta again. Call the result to finish.

        If it ``prefers_edits``, a rank whose script has not reached an edit yet does not dilute it.
        """
        sizes = self._parameters.sizes
        indices = sorted(self.unequal)
        self.unequal.clear()
        edited = self._sent | self.flagged
        weights = [1.0 if index in edited else NEGLIGIBLE_WEIGHT for index in indices]
        started = []
        for name in self.fields.shared if indices else ():
            if (own := getattr(node, name)) is not None:
                result = copy_to_tensor(own)
                all_pieces = result.split(sizes)
                parts = pieces = [all_pieces[index] for index in indices]
                if prefers_edits:
                    parts = [*map(torch.mul, pieces, weights), result.new_tensor(weights)]
                wait = transport.start_sum(torch.cat(parts) / len(transport.ranks))
                started.append((name, own, result, pieces, [*map(len, parts)], wait))

        def finish() -> None:
            for name, own, result, pieces, lengths, wait in started:
                means = wait().split(lengths)
                for at, piece in enumerate(pieces):
                    piece.copy_(means[at] / means[-1][at] if prefers_edits else means[at])
                setattr(node, name, result if is_tensor(own) else to_numpy(result))
                if name == "anchor":  # the local progress since then stays
                    node.x = node.anchor + (node.x - own)

        return finish

    def state(self) -> AnchorState:
        """Return the state as plain values and tensors."""
        sets = [sorted(indices) for indices in (self.flagged, self.unequal, self._frozen)]
        return {"sets": sets, "sent": sorted(self._sent), "detector": self.detector.state()}
