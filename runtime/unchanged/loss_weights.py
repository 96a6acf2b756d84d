"""Weights the gradient of a resized batch, according to how the loss depends on the batch's size.

DDP averages the ranks' gradients. If a rank's loss is a mean over its samples, the gradient of a
resized batch must count in proportion to its size. If the loss is a sum, or its divisor is the same
on all ranks, the gradient is right as it is. A loss may have terms of both kinds.

To tell which, the ranks compare their ``LossGraph`` before the first resized backward pass, and
again from time to time. In a sum, each sample has the same factor on all ranks. In a mean, those
factors have the same total, or are inversely proportional to the size.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum
from functools import partial
from typing import NamedTuple, NoReturn

import torch
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.runtime.unchanged.epochs import gather_from_all
from offbeat.runtime.unchanged.loaders import BatchSize
from offbeat.runtime.unchanged.loss_graph import COMPILED, Edge, Leaf, LossGraph, Path, Point
from offbeat.runtime.unchanged.resize_checks import make_resize_refusal

COMPARED_STEPS = 2  # with unequal batches, so that both halves of a GAN are seen
MAX_UNDECIDED_STEPS = 8
UNKNOWN_DIVISOR = "the loss is neither a mean nor a sum over the samples"


class Kind(Enum):
    """How a term of the loss depends on the batch."""

    MEAN = "mean"
    SUM = "sum"
    NONE = "constant"  # as a penalty on the weights, for which any weight with the mean 1 is right


class Sample(NamedTuple):
    """What a rank with a batch of this ``size`` has found in its graph."""

    size: int
    points: dict[Path, Point]
    entries_below: dict[Path, int]
    hidden: set[Path]
    precision: float


class Verdict(NamedTuple):
    """What the ranks' graphs show of one term.

    Attributes:
        kinds: The kinds that it may have.
        fitting: Those that fit any point of its path.
        is_seen: False if its gradient is zero on a rank, or not finite.
    """

    kinds: set[Kind]
    fitting: set[Kind]
    is_seen: bool = True


def take_sample(graph: LossGraph, size: int) -> Sample:
    """Return what the ``graph`` of a batch of that ``size`` shows."""
    hidden = {leaf.path for leaf in graph.leaves if leaf.is_hidden}
    return Sample(size, graph.points, graph.count_entries_below(), hidden, graph.precision)


def is_summed(first: Sample, second: Sample) -> bool:
    """Return whether a loss is a sum over the samples, given two batches of different sizes."""
    paths = (first.entries_below.keys() & second.entries_below.keys()) - first.hidden
    try:
        kinds = [_judge(path, [first, second]).kinds for path in paths]
    except ConfigError:  # it compares the samples with each other
        return False
    return {Kind.SUM} in kinds and all(one in ({Kind.SUM}, {Kind.NONE}) for one in kinds)


def describe_hidden_loss(graph: LossGraph) -> str:
    """Return why the divisor of a loss cannot be read; "" if it can, at least without compiling."""
    if not graph.leaves:
        return "the loss has too many terms"
    names = (leaf.path[-1] for leaf in graph.leaves if leaf.is_hidden)
    name = next((name for name in names if name != COMPILED), "")
    return name and f"the autograd function {name} hides whether the loss is a mean or a sum"


class LossWeights:
    """Knows the kind of each term of the loss. All ranks must make the same calls.

    Attributes:
        obstacle: Why the batches that the script has had so far could not be weighted; or "".
    """

    def __init__(self) -> None:
        self.obstacle = ""
        self._kinds: dict[Path, Kind] = {}
        self._due_steps = self._undecided_steps = 0
        self._has_compared = self._is_undecided = self._is_postponed = False  # in the current step
        self._is_compiled = False
        self._eager = ExitStack()
        self.is_eager = False

    def inspect(self, roots: Sequence[Tensor]) -> None:
        """Look at a loss of the first step, whose batches all have the script's size."""
        graph = LossGraph(roots)
        self.obstacle = self.obstacle or describe_hidden_loss(graph)
        self._is_compiled |= any(leaf.is_hidden for leaf in graph.leaves)

    def request_comparison(self) -> None:
        """Have the ranks compare their next losses. A compiled one first runs without compiling."""
        self._due_steps = self._due_steps or COMPARED_STEPS
        if self._is_compiled and not (self._kinds or self.is_eager):
            stance = torch.compiler.set_stance("force_eager")
            self._eager.push(stance)
            self.is_eager = True

    def end_step(self) -> None:
        """Count a step. The comparisons go on while the ranks' batches have been equal."""
        if self._is_undecided:
            self._undecided_steps += 1
        elif self._has_compared and not self._is_postponed:
            self._due_steps, self._undecided_steps = self._due_steps - 1, 0
        if self._undecided_steps > MAX_UNDECIDED_STEPS:
            _refuse(UNKNOWN_DIVISOR)
        self._has_compared = self._is_undecided = self._is_postponed = False
        if not self._due_steps:
            self._eager.close()
            self.is_eager = False

    @property
    def is_due(self) -> bool:
        """Whether the ranks compare the losses of the current step."""
        return self._due_steps > 0

    @contextmanager
    def weighting(
        self, roots: Sequence[Tensor], gradients: Sequence[Tensor], size: BatchSize
    ) -> Iterator[list[Tensor]]:
        """Yield the ``gradients`` with which the block is to run the backward pass."""
        graph = LossGraph(roots, gradients if self.is_due else None)
        guesses = self._compare(graph, size.samples) if self.is_due else {}
        weight = size.samples / size.given
        if weight == 1:
            yield list(gradients)
            return
        if problem := describe_hidden_loss(graph):
            _refuse(problem)
        kinds = [guesses.get(leaf.path) or self._find_kind(leaf) for leaf in graph.leaves]
        if Kind.SUM in kinds and Kind.MEAN not in kinds:
            yield list(gradients)
            return
        sums = _find_summed_edges(graph, kinds)
        with ExitStack() as hooks:
            for node, index in sums:
                if node is not None:
                    scale = partial(_scale_input, index, 1 / weight)
                    hooks.enter_context(node.register_hook(scale))
            yield [one if (None, i) in sums else weight * one for i, one in enumerate(gradients)]

    def _find_kind(self, leaf: Leaf) -> Kind:
        """Return the kind that a comparison has found for this term, or for those like it."""
        if leaf.path in self._kinds:
            return self._kinds[leaf.path]
        form = _drop_factors(leaf.path)
        alike = {
            kind
            for path, kind in self._kinds.items()
            if (kind is not Kind.NONE if leaf.is_hidden else _drop_factors(path) == form)
        }
        if len(alike) == 1:
            return alike.pop()
        if "Mean" in leaf.path and not alike:  # the next comparison checks it
            return Kind.MEAN
        _refuse(
            "the compiled loss has both a mean and a sum over the samples"
            if leaf.is_hidden
            else "the loss has a summed term that only some batches have"
        )

    def _compare(self, graph: LossGraph, size: int) -> dict[Path, Kind]:
        """Record the kinds that all ranks' graphs show, and return those for this batch alone."""
        samples, guesses = gather_from_all(take_sample(graph, size)), {}
        if len({sample.size for sample in samples}) == 1:
            return {}
        self._has_compared = True
        for path in {path for one in samples for path in one.entries_below.keys() - one.hidden}:
            having = [sample for sample in samples if path in sample.entries_below]
            if len({sample.size for sample in having}) == 1:
                continue
            (kinds, fitting, is_seen), known = _judge(path, having), self._kinds.get(path)
            if known in (Kind.MEAN, Kind.SUM):
                if is_seen and kinds & {Kind.MEAN, Kind.SUM} and known not in fitting:
                    _refuse(f"a term of the loss is no longer a {known.value} over the samples")
            elif not is_seen:
                guesses[path] = Kind.MEAN if kinds == {Kind.MEAN} else Kind.SUM
                self._is_postponed = True
            elif len(kinds) == 1:
                self._kinds[path] = kinds.pop()
            elif kinds:  # the batches have equally many tokens, so equal weights are right
                guesses[path], self._is_undecided = Kind.SUM, True
            else:
                _refuse(UNKNOWN_DIVISOR)
        return guesses


def _refuse(problem: str) -> NoReturn:
    raise make_resize_refusal(problem)


def _find_summed_edges(graph: LossGraph, kinds: Sequence[Kind]) -> set[Edge]:
    """Return the edges at which the summed terms part from the means, one for each such term."""
    sums, means = (
        [leaf.chain for leaf, its in zip(graph.leaves, kinds, strict=True) if its is kind]
        for kind in (Kind.SUM, Kind.MEAN)
    )
    shared = {edge for chain in means for edge in chain}
    edges = {edge for chain in sums for edge in [one for one in chain if one not in shared][:1]}
    if any(graph.has_learned_factor or len(edges.intersection(chain)) != 1 for chain in sums):
        _refuse("the loss has both a mean and a sum over the samples, which it multiplies")
    return edges


def _scale_input(
    index: int, factor: float, gradients: tuple[Tensor | None, ...], _: object
) -> tuple[Tensor | None, ...]:
    pairs = enumerate(gradients)
    return tuple(one if one is None or place != index else factor * one for place, one in pairs)


def _drop_factors(path: Path) -> Path:
    """Return a path from its first sum or mean on."""
    first = next((place for place, name in enumerate(path) if name in ("Sum", "Mean")), 0)
    return path[first:]


def _judge(path: Path, samples: Sequence[Sample]) -> Verdict:
    """Compare a leaf's ``path`` on ranks with unequal batches.

    The points that depend on the batch decide, and a later one overrules an earlier one. After a
    mean, factors that fit neither kind are the samples' weights. After a sum they may be a divisor.
    """
    precision = max(sample.precision for sample in samples)

    def agree(points: Mapping[int, Point], read: Callable[[Point, int], Sequence[float]]) -> bool:
        first, *others = (read(point, samples[rank].size) for rank, point in points.items())
        return all(
            any(math.isclose(value, other, rel_tol=precision) for other in second)
            for one in others
            for values, second in ((first, one), (one, first))
            for value in values
        )

    kinds, all_fitting = {Kind.NONE}, set[Kind]()
    for end in range(1, len(path) + 1):
        points = {rank: one.points.get(path[:end], Point()) for rank, one in enumerate(samples)}
        if len({point.entries for point in points.values()}) == 1:
            continue
        if agree(points, lambda point, size: [point.entries / size**2]):
            _refuse("the loss compares the samples of a batch with each other")
        if not all(0 < point.mass < math.inf for point in points.values()):
            return Verdict(kinds, all_fitting, is_seen=False)
        tests = {
            Kind.SUM: (lambda point, size: point.peaks, lambda point, size: [point.mass / size]),
            Kind.MEAN: (
                lambda point, size: [point.mass],
                lambda point, size: [peak * size for peak in point.peaks],
            ),
        }
        fitting = {kind for kind, reads in tests.items() if any(agree(points, r) for r in reads)}
        kinds, all_fitting = fitting or kinds & {Kind.MEAN}, all_fitting | fitting
    if Kind.NONE in kinds and len({sample.entries_below[path] for sample in samples}) > 1:
        kinds = set()  # a function of the batch's statistics
    return Verdict(kinds, all_fitting)
