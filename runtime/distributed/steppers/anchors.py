"""Restarts a method's outer momentum for the parameters that the user has replaced or frozen.

The *anchor* is the model from which a round's local steps start. An *edit* is a change that the
script makes to the weights between two steps. The method would take loaded weights for progress,
and its momentum would overshoot them several times. But a clamp or a normalisation after every step
is part of training.

So an edit counts as a replacement, unless it only takes back part of the last step, or is small and
also followed the step before. A sample of each parameter's entries decides, because a copy of the
model per step would cost as much as the optimiser. Checksums cover the other entries: a change
there is a replacement if it is larger than the parameter's last step.

A rank makes a replaced parameter's current values its anchor, without communicating. If the method
needs the same anchor on all ranks, the rank also flags the parameter in its next all-reduce, after
which the ranks average that anchor.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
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
MAX_HABITUAL_STEPS = 4  # an edit that follows every step may be this many times the step's size
NEGLIGIBLE_WEIGHT = 2.0**-60  # not zero, so that the mean exists even if all ranks have this weight
ROUNDING_UNITS = 4  # in the last place of the weights
ROUNDING = 1e-5  # the relative error left by swapping weights in and out with arithmetic


def exceeds_rounding(now: Tensor, before: Tensor, dtypes: Iterable[torch.dtype]) -> Tensor:
    """Return whether weights differ by more than a perturbation leaves once it is subtracted."""
    share = ROUNDING_UNITS * max(torch.finfo(dtype).eps for dtype in dtypes)
    before = before.to(now.device)
    return torch.gt((now - before).norm(), share * before.norm())


class EditDetector:
    """Finds the parameters that the script has replaced between two steps.

    It compares sketches (samples and checksums) of the parameters, on their device.
    """

    def __init__(self, parameters: LoopParameters, has_checksums: bool = True) -> None:
        self._trainable = list(parameters.trainable.values())
        self._device = parameters.device
        self._parameters = parameters
        self._sketcher = Sketcher(self._trainable, has_checksums)
        self._before = self._after = self._sketcher.sketch()  # before and after the last step
        self._was_edited = torch.zeros(len(self._trainable), dtype=torch.bool, device=self._device)
        self._is_replaced = torch.zeros_like(self._was_edited)
        self._is_first = True
        shares = [max(ROUNDING, torch.finfo(dtype).eps) for dtype in parameters.dtypes]
        self._rounding = torch.tensor(shares, device=self._device)

    def begin_step(self) -> None:
        """Check which parameters the script has edited or replaced since ``end_step``."""
        now = self._sketcher.sketch()
        if self._device.type == "cpu" and all(map(torch.equal, now, self._after, strict=True)):
            is_edited = torch.zeros_like(self._was_edited)
        else:  # on a GPU, testing for equality first would make the host wait
            is_edited = self._judge_edits(now)
        self._was_edited = is_edited | self._is_first
        self._is_first = False
        self._before = self._after = now

    def _judge_edits(self, now: Sketch) -> Tensor:
        """Record the replaced parameters, and return a mask of all whose samples changed."""
        before, after = self._before, self._after
        if not _have_same_shapes(now, after):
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
        """Record the parameters as the optimiser and the method have left them."""
        self._after = self._sketcher.sketch()

    def has_changed(self) -> bool:
        """Return whether the parameters have changed since ``end_step``."""
        now, after = self._sketcher.sketch(), self._after
        if not (_have_same_shapes(now, after) and torch.equal(now.samples, after.samples)):
            return True
        return bool((self._measure_checksums(now) > 0).any())

    def finds_replaced(self) -> bool:
        """Return whether ``begin_step`` would now find a replaced parameter."""
        before = self._before, self._after, self._was_edited, self._is_replaced, self._is_first
        self._is_replaced = torch.zeros_like(self._is_replaced)
        self.begin_step()
        is_replaced = bool(self._is_replaced.any())
        self._before, self._after, self._was_edited, self._is_replaced, self._is_first = before
        return is_replaced

    def list_edited(self) -> set[int]:
        """Return the indices of the parameters whose samples have changed since ``end_step``."""
        flags = (self.read_samples() - self._after.samples).abs().amax(1).gt(0).tolist()
        return {index for index, is_edited in enumerate(flags) if is_edited}

    def read_samples(self) -> Tensor:
        """Return some entries of each parameter, as they are now."""
        return self._sketcher.sketch().samples

    def take_replaced(self) -> set[int]:
        """Return the indices of the parameters that were replaced since the last call."""
        flags = [] if self._parameters.accepts_edits else self._is_replaced.tolist()
        self._is_replaced = torch.zeros_like(self._is_replaced)
        return {index for index, is_replaced in enumerate(flags) if is_replaced}

    def state(self) -> DetectorState:
        """Return the detector's state. Its tensors are never modified later."""
        before, after = self._before, self._after
        return {
            "tensors": [before.samples, after.samples, self._was_edited, self._is_replaced],
            "is_first": self._is_first,
            "checksums": [before.checksums, after.checksums],
        }

    def restore(self, state: DetectorState) -> None:
        """Load what ``state`` returned. The parameters must have been loaded first."""
        tensors = (tensor.to(self._device) for tensor in state["tensors"])
        before, after, self._was_edited, self._is_replaced = tensors
        checksums = state.get("checksums") or 2 * [self._sketcher.sketch().checksums]
        checksums_before, checksums_after = checksums
        self._before = Sketch(before, checksums_before.to(self._device))
        self._after = Sketch(after, checksums_after.to(self._device))
        self._is_first = state["is_first"]


def _have_same_shapes(first: Sketch, second: Sketch) -> bool:
    return all(left.shape == right.shape for left, right in zip(first, second, strict=True))


class Anchors:
    """Keeps the script's edits of the weights out of one rank's outer momentum.

    Parameters are identified by their index among the trainable parameters.

    Attributes:
        fields: The names of the method's vectors that hold models and momenta.
        detector: Finds the replaced parameters.
        flagged: The parameters whose anchor this rank has reset, but has not yet reported.
        unequal: The parameters that any rank has flagged, and whose anchors are not averaged yet.
        frozen: The parameters that this rank's script has frozen.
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
        self._sent: set[int] = set()  # the parameters that this rank flagged in its last update
        if state is not None:
            self.flagged, self.unequal, self.frozen = map(set, state["sets"])
            self._sent = set(state.get("sent", ()))
            self.detector.restore(state["detector"])

    def reset_changed(self, fragments: Sequence[Fragment], optimizers: OptimizerSet) -> bool:
        """Restart the replaced, frozen and unfrozen parameters. Return whether any was replaced.

        Changes do not count if they affect only parameters that an unwrapped optimiser trains.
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
        """Clear the momentum of the ``frozen`` parameters.

        An update that was computed before they were frozen may have given them some.
        """
        if frozen:
            for fragment in fragments:
                self._clear_momenta(fragment, frozen)

    def _reset(self, fragments: Sequence[Fragment], indices: set[int]) -> None:
        """Copy the given parameters into the method's models, and clear their momenta."""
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
        if not flagged:
            return {}
        pieces: dict[int, list[Tensor]] = {}
        for fragment in fragments:
            for segment, piece in fragment.list_pieces("anchor", flagged):
                pieces.setdefault(segment.tensor, []).append(piece)
        return {index: torch.cat(own) for index, own in pieces.items()}

    def adopt_edits(self, fragments: Sequence[Fragment], edits: Mapping[int, Tensor]) -> None:
        """Make the ``edits`` the new anchors, except where this rank has a newer edit.

        The method's other models move by the same amount, so local progress is kept.
        """
        indices = edits.keys() - self.flagged
        for fragment in fragments:
            node = fragment.vectors
            fragment.make_writable(("anchor", "x", "sent"))
            # Several names may refer to one vector, which must move only once.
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
        """After loading a state, flag again the edits whose averaging had not begun."""
        self.flagged |= self.unequal & (self._sent | self.frozen)
        self.unequal, self._sent = set(), set()

    def take_flags(self, nodes: int) -> list[float]:
        """Return a flag for each parameter, to be averaged over the ranks for ``note_flags``.

        The flag is ``2 * nodes`` if this rank has reset the anchor, 1 if it has frozen the
        parameter, and 0 otherwise. So the ranks' sum is 0 or ``nodes`` exactly if no rank has reset
        the anchor and all ranks agree on the freezing.
        """
        self._sent, self.flagged = self.flagged, set()
        flags = [float(index in self.frozen) for index in range(len(self._parameters.sizes))]
        for index in self._sent:
            flags[index] = 2.0 * nodes
        return flags

    def note_flags(self, means: Collection[float], nodes: int) -> None:
        """Add to ``unequal`` the parameters that any rank has flagged or only some have frozen."""
        totals = (round(mean * nodes) for mean in means)
        self.unequal.update(index for index, total in enumerate(totals) if total not in (0, nodes))

    def start_averaging(
        self, fragments: Sequence[Fragment], transport: Transport, prefers_edits: bool = False
    ) -> Callable[[], None]:
        """Start to average the ``unequal`` anchors and momenta. Call the result to finish.

        With ``prefers_edits``, only the ranks that have edited a parameter count in its mean. So a
        rank whose script has not reached the edit yet does not dilute it.
        """
        indices, self.unequal = self.unequal, set()
        edited = self._sent | self.flagged
        started = []
        for fragment, name in product(fragments, self.fields.shared if indices else ()):
            if pairs := fragment.list_pieces(name, indices):
                pieces = [piece for _, piece in pairs]
                weights = [
                    1.0 if segment.tensor in edited else NEGLIGIBLE_WEIGHT for segment, _ in pairs
                ]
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
    """Replace the given parameters' entries in the method's vector ``name``.

    If that vector is the anchor, the model moves with it, so local progress is kept.
    """
    node = fragment.vectors
    has_progress = name == "anchor" and node.x is not node.anchor
    fragment.make_writable(["anchor", "x"] if name == "anchor" else [name])
    if has_progress:
        node.x -= node.anchor
    for (_, piece), values in zip(fragment.list_pieces(name, indices), new, strict=True):
        piece.copy_(values)
    if has_progress:
        node.x += node.anchor
