"""Restarts a method's outer momentum for the parameters that the user has replaced or frozen.

A rank makes their current values its anchor, without communicating. Where all ranks must have the
same anchor, it also flags them in its next all-reduce, after which the ranks average those anchors.

The method would take loaded weights for progress, and overshoot them several times. But a clamp
or a normalisation is part of a step. So a change is a replacement, unless it only takes back part
of the last step, or is small and also followed the step before. A sample of each parameter decides,
because a copy of the model per step would cost as much as the optimiser. Checksums cover the other
entries: a change there is a replacement if it is larger than the parameter's last step.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import product

import torch
from torch import Tensor

from offbeat.runtime.distributed.checks.sketches import Sketch, Sketcher
from offbeat.runtime.distributed.comm.transport import Transport
from offbeat.runtime.distributed.model.fields import Fields
from offbeat.runtime.distributed.model.fragments import Fragment
from offbeat.runtime.distributed.model.optimizer_set import OptimizerSet
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.state.state_dicts import AnchorState, DetectorState

CHECKSUM_SPREAD = 4  # how many times larger than its entries a weighted sum may be by chance
MAX_HABITUAL_STEPS = 4  # the size of an edit after every step, relative to that step
NEGLIGIBLE_WEIGHT = 2.0**-60  # not zero, so that there is a mean also if all ranks have it
ROUNDING = 1e-5  # of a parameter's largest entry: what swapping by arithmetic and back may leave


class EditDetector:
    """Compares the parameters after a step and before the next, on their device."""

    def __init__(self, parameters: LoopParameters) -> None:
        self._trainable = list(parameters.trainable.values())
        self._device = parameters.device
        self._parameters = parameters
        self._sketcher = Sketcher(self._trainable)
        self._before = self._after = self._sketcher.sketch()  # the last step
        self._was_edited = torch.zeros(len(self._trainable), dtype=torch.bool, device=self._device)
        self._is_replaced = torch.zeros_like(self._was_edited)
        self._is_first = True
        shares = [max(ROUNDING, torch.finfo(dtype).eps) for dtype in parameters.dtypes]
        self._rounding = torch.tensor(shares, device=self._device)

    def begin_step(self) -> None:
        """Judge what has changed since ``end_step``."""
        now = self._sketcher.sketch()
        if self._device.type == "cpu" and all(map(torch.equal, now, self._after)):
            is_edited = torch.zeros_like(self._was_edited)
        else:  # a GPU is not asked, because the host would wait
            is_edited = self._judge_edits(now)
        self._was_edited = is_edited | self._is_first
        self._is_first = False
        self._before = self._after = now

    def _judge_edits(self, now: Sketch) -> Tensor:
        """Note the replaced parameters, and return those whose samples have changed."""
        before, after = self._before, self._after
        if not _have_one_shape(now, after):
            self._parameters.check_shapes()
        edit = now.samples - after.samples
        size = edit.abs().amax(1)
        step = (after.samples - before.samples).abs().amax(1)
        is_beyond_step = (edit * (now.samples - before.samples)).amax(1) > 0
        is_beyond_step &= size > self._rounding * after.samples.abs().amax(1)
        is_habitual = (size <= MAX_HABITUAL_STEPS * step) & self._was_edited
        step = step.maximum(self._sketcher.find_largest(after.checksums - before.checksums))
        is_hidden = self._measure_checksums(now) > step + CHECKSUM_SPREAD * size
        self._is_replaced = self._is_replaced | (is_beyond_step & ~is_habitual) | is_hidden
        return size > 0

    def _measure_checksums(self, now: Sketch) -> Tensor:
        """Return how far each parameter's checksums have moved, beyond what rounding explains."""
        after, find_largest = self._after, self._sketcher.find_largest
        scale = after.samples.abs().amax(1).maximum(find_largest(after.checksums))
        return find_largest(now.checksums - after.checksums) - self._rounding * scale

    def end_step(self) -> None:
        """Note the parameters as the optimiser and the method have left them."""
        self._after = self._sketcher.sketch()

    def has_changed(self) -> bool:
        """Return whether the parameters have changed since ``end_step``."""
        now, after = self._sketcher.sketch(), self._after
        if not (_have_one_shape(now, after) and torch.equal(now.samples, after.samples)):
            return True
        return bool((self._measure_checksums(now) > 0).any())

    def take_replaced(self) -> set[int]:
        """Return the indices of the parameters that were replaced since the last call."""
        flags = self._is_replaced.tolist()
        self._is_replaced = torch.zeros_like(self._is_replaced)
        return {index for index, is_replaced in enumerate(flags) if is_replaced}

    def state(self) -> DetectorState:
        """Return the state, whose tensors are never modified."""
        before, after = self._before, self._after
        return {
            "tensors": [before.samples, after.samples, self._was_edited, self._is_replaced],
            "is_first": self._is_first,
            "checksums": [before.checksums, after.checksums],
        }

    def restore(self, state: DetectorState) -> None:
        """Load what ``state`` returned, after the parameters."""
        tensors = (tensor.to(self._device) for tensor in state["tensors"])
        before, after, self._was_edited, self._is_replaced = tensors
        first, second = state.get("checksums") or 2 * [self._sketcher.sketch().checksums]
        self._before = Sketch(before, first.to(self._device))
        self._after = Sketch(after, second.to(self._device))
        self._is_first = state["is_first"]


def _have_one_shape(first: Sketch, second: Sketch) -> bool:
    return all(one.shape == other.shape for one, other in zip(first, second, strict=True))


class Anchors:
    """Keeps changes from outside a step out of the outer momentum of one rank's node.

    Attributes:
        detector: Finds the replaced parameters.
        flagged: The parameters whose anchor this rank has reset, and not yet told the others of.
        unequal: Those that any rank has flagged, and whose anchors are not averaged yet.
        frozen: Those that this rank's script has frozen.
    """

    def __init__(
        self, parameters: LoopParameters, fields: Fields, state: AnchorState | None
    ) -> None:
        self._parameters = parameters
        self.fields = fields
        self.detector = EditDetector(parameters)
        self.flagged: set[int] = set()
        self.unequal: set[int] = set()
        self.frozen: set[int] = set()
        self._sent: set[int] = set()  # those that it flagged in its last update
        if state is not None:
            self.flagged, self.unequal, self.frozen = map(set, state["sets"])
            self._sent = set(state.get("sent", ()))
            self.detector.restore(state["detector"])

    def reset_changed(self, fragments: Sequence[Fragment], optimizers: OptimizerSet) -> bool:
        """Restart the replaced, frozen and unfrozen parameters, and return whether any is replaced.

        Changes to those alone that an unwrapped optimiser trains do not count.
        """
        replaced = self.detector.take_replaced()
        is_replaced = bool(replaced and replaced - optimizers.find_foreign())
        if is_replaced:
            self._reset(fragments, replaced)
        if changed := self.frozen ^ optimizers.frozen:
            self.frozen = set(optimizers.frozen)
            self._reset(fragments, changed)
        return is_replaced

    def has_changed(self) -> bool:
        """Return whether a parameter was edited, frozen or unfrozen since the last step."""
        trainable = enumerate(self._parameters.trainable.values())
        frozen = {index for index, p in trainable if not p.requires_grad}
        return frozen != self.frozen or self.detector.has_changed()

    def stop_frozen(self, fragments: Sequence[Fragment], frozen: Collection[int]) -> None:
        """Remove the momentum that updates from before their freezing have given parameters."""
        for fragment in fragments if frozen else ():
            self._clear_momenta(fragment, frozen)

    def _reset(self, fragments: Sequence[Fragment], indices: set[int]) -> None:
        self._parameters.reshard()
        for fragment in fragments:
            fragment.make_writable(self.fields.models)
            for name in self.fields.models:
                for segment, piece in fragment.list_pieces(name, indices):
                    piece.copy_(fragment.read_segment(segment))
            self._clear_momenta(fragment, indices)
        self.flagged |= indices

    def _clear_momenta(self, fragment: Fragment, indices: Collection[int]) -> None:
        fragment.make_writable(self.fields.momenta)
        for name in self.fields.momenta:
            for _, piece in fragment.list_pieces(name, indices):
                piece.zero_()

    def take_edits(self, fragments: Sequence[Fragment]) -> dict[int, Tensor]:
        """Return a copy of each flagged parameter's anchor, for ``adopt_edits`` on all ranks."""
        flagged, self.flagged = self.flagged, set()
        pieces: dict[int, list[Tensor]] = {}
        for fragment in fragments if flagged else ():
            for segment, piece in fragment.list_pieces("anchor", flagged):
                pieces.setdefault(segment.tensor, []).append(piece)
        return {index: torch.cat(own) for index, own in pieces.items()}

    def adopt_edits(self, fragments: Sequence[Fragment], edits: Mapping[int, Tensor]) -> None:
        """Replace some anchors, unless this rank has newer ones. Its models keep their distance."""
        indices = edits.keys() - self.flagged
        for fragment in fragments:
            node = fragment.vectors
            fragment.make_writable(("anchor", "x", "sent"))
            distinct = {id(getattr(node, name)): name for name in ("sent", "x", "anchor")}
            moved = [name for name in distinct.values() if name != "anchor"]
            for (index, start, size), anchor in fragment.list_pieces("anchor", indices):
                new = edits[index][start : start + size]
                for name in moved:
                    for _, piece in fragment.list_pieces(name, [index]):
                        piece += new - anchor
                anchor.copy_(new)
            self._clear_momenta(fragment, indices)

    def flag_unequal(self) -> None:
        """Flag again the edits of a loaded state, whose average had not begun."""
        self.flagged |= self.unequal & (self._sent | self.frozen)
        self.unequal, self._sent = set(), set()

    def take_flags(self, nodes: int) -> list[float]:
        """Return a number for each parameter, to be averaged over the ranks."""
        self._sent, self.flagged = self.flagged, set()
        indices = range(len(self._parameters.sizes))
        return [2.0 * nodes if at in self._sent else float(at in self.frozen) for at in indices]

    def note_flags(self, means: Collection[float], nodes: int) -> None:
        """Note the parameters that any rank has flagged, or that only some have frozen so far."""
        totals = (round(mean * nodes) for mean in means)
        self.unequal.update(index for index, total in enumerate(totals) if total not in (0, nodes))

    def start_averaging(
        self, fragments: Sequence[Fragment], transport: Transport, prefers_edits: bool = False
    ) -> Callable[[], None]:
        """Start to give all ranks the same anchors and momenta again. Call the result to finish.

        If it ``prefers_edits``, a rank whose script has not reached an edit yet does not dilute it.
        """
        indices, self.unequal = self.unequal, set()
        edited = self._sent | self.flagged
        started = []
        for fragment, name in product(fragments, self.fields.shared if indices else ()):
            if pairs := fragment.list_pieces(name, indices):
                pieces = [piece for _, piece in pairs]
                weights = [1.0 if one.tensor in edited else NEGLIGIBLE_WEIGHT for one, _ in pairs]
                wait = _start_means(pieces, weights if prefers_edits else [], transport)
                started.append((fragment, name, wait))

        def finish() -> None:
            while started:
                fragment, name, wait = started.pop(0)
                _replace_pieces(fragment, name, indices, wait())

        return finish

    def state(self) -> AnchorState:
        """Return the state as plain values and tensors."""
        sets = [sorted(indices) for indices in (self.flagged, self.unequal, self.frozen)]
        return {"sets": sets, "sent": sorted(self._sent), "detector": self.detector.state()}


def _start_means(
    pieces: list[Tensor], weights: list[float], transport: Transport
) -> Callable[[], list[Tensor]]:
    """Start to average ``pieces``, with ``weights`` if there are any. Call the result to finish."""
    lengths = [*map(len, pieces), len(weights)]
    joined = torch.cat([*pieces, pieces[0].new_tensor(weights)])
    for piece, weight in zip(joined.split(lengths), weights, strict=False):
        piece.mul_(weight)
    wait = transport.start_sum(joined.div_(len(transport.ranks)))

    def finish() -> list[Tensor]:
        *means, totals = wait().split(lengths)
        for mean, total in zip(means, totals, strict=False):
            mean.div_(total)
        return means

    return finish


def _replace_pieces(fragment: Fragment, name: str, indices: set[int], new: list[Tensor]) -> None:
    """Replace some parameters' entries of a vector. The model keeps its distance to the anchor."""
    node = fragment.vectors
    has_progress = name == "anchor" and node.x is not node.anchor
    fragment.make_writable(["anchor", "x"] if name == "anchor" else [name])
    if has_progress:
        node.x -= node.anchor
    for (_, piece), values in zip(fragment.list_pieces(name, indices), new, strict=True):
        piece.copy_(values)
    if has_progress:
        node.x += node.anchor
