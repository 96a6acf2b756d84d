"""The trial that decides whether a custom gossip method may be given all nodes at once.

The method runs a few rounds on made-up gradients and messages, once on stacked rows ``[k, d]`` and
once node by node on ``[d]``. No task is computed, and the method itself is left as it was.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip, Points
from offbeat.core.instances import copy_instance, find_changes
from offbeat.core.trial import (
    MAX_COLUMNS,
    ROWS,
    SCALES,
    advance_counters,
    copy_container,
    draw_rows,
    find_class_containers,
    isolated_trial,
    read_counters,
    rows_agree,
)
from offbeat.runtime.compute.isolation import IsolatedGossip

EARLY_ROUNDS = 5
LATE_ROUNDS = 4  # after the method's counters were advanced
TOLERANCE = 1e-9
SHAPE_ERRORS = (ValueError, IndexError)

Form = Literal["stacked", "vectors", "single rows"]


@dataclass(frozen=True)
class MethodVerdict:
    """What the trial has found.

    Args:
        agrees: Stacked nodes and single nodes give the same numbers.
        needs_rows: The method only works on stacked nodes.
        uses_first_axis: It gives other numbers for ``[1, d]`` than for ``[d]``.
        has_side_state: It keeps state on ``self``, or node fields that are not rows.
        mixes_own_round: It mixes a channel after publishing on it in the same round.
    """

    agrees: bool = False
    needs_rows: bool = False
    uses_first_axis: bool = False
    has_side_state: bool = True
    mixes_own_round: bool = False


class TrialNode:
    """One or several nodes without neighbours, whose mixing is a multiple of their own values."""

    is_asynchronous = False

    def __init__(self, x: NDArray, pull: NDArray) -> None:
        self.x = x
        self._pull = pull
        self._values: dict[str, NDArray] = {}
        self._fresh: set[str] = set()  # channels that were published in this round
        self._mixes_own_round = False
        self._mean: NDArray | None = None  # stands for the result of this round's all-reduce

    def publish(self, channel: str, value: NDArray) -> NDArray:
        self._values[channel] = value
        self._fresh.add(channel)
        return value

    def mix(self, channel: str) -> NDArray:
        self._mixes_own_round |= channel in self._fresh
        if channel not in self._values:
            return np.zeros(())
        value = self._values[channel]
        return self._pull * value

    def average(self, channel: str) -> NDArray:
        return self._values[channel] + self.mix(channel)

    def all_reduce(self, value: NDArray) -> None:
        self._mean = value + self._pull * value

    def get_messages(self, channel: str) -> dict[int, NDArray]:
        return {}

    push = publish
    pushed = average


@dataclass
class Outcome:
    """One pass in one form: every point, published value and model as rows, or the error."""

    outputs: list[NDArray] = field(default_factory=list)
    error: Exception | None = None
    has_side_state: bool = False
    mixes_own_round: bool = False


class _Pass:
    """Some rounds of one form of a method, on rows of the given magnitudes."""

    def __init__(
        self, method: Gossip, shared: Sequence[object], form: Form, scales: Sequence[float], d: int
    ) -> None:
        self._template = copy_instance(method, shared)
        self._method = IsolatedGossip(self._template, shared, copies=True)
        self._scales = scales
        self._d = d
        self._rng = np.random.default_rng(0)
        self._outputs: list[NDArray] = []
        self._rows: list[int | slice] = [slice(None)]
        if form == "vectors":
            self._rows = list(range(len(scales)))
        elif form == "single rows":
            self._rows = [slice(row, row + 1) for row in range(len(scales))]
        x = np.abs(draw_rows(self._rng, scales, d))  # positive, for methods on a simplex
        pull = self._rng.uniform(-0.2, -0.1, (len(scales), 1))
        self._nodes = [TrialNode(x[row], pull[row]) for row in self._rows]
        self._shapes = [node.x.shape for node in self._nodes]

    def run(self) -> Outcome:
        """Return what the method computes."""
        method = self._method
        nodes = self._nodes
        wanted = [method.init(node) for node in nodes]
        if wanted[0] is not None:
            self._answer("begin", wanted)
        holders = [*nodes, *map(method.get_instance, nodes)]
        counters: list[dict[str, float]] = []
        for k in range(EARLY_ROUNDS + LATE_ROUNDS):
            if k == 1:
                counters = [read_counters(holder) for holder in holders]
            if k == EARLY_ROUNDS:
                for holder, before in zip(holders, counters, strict=True):
                    advance_counters(holder, before)
            for node in nodes:
                node._fresh.clear()
            self._answer("tell", [method.ask(node) for node in nodes])
            for node in nodes:
                if node._mean is not None:
                    method.apply_global_mean(node, node._mean)
                    node._mean = None
            self._record([method.models(node) for node in nodes])
            for channel in nodes[0]._values:
                values = [np.atleast_2d(node._values[channel]) for node in nodes]
                self._outputs.append(np.concatenate(values))
        return Outcome(self._outputs, None, self._has_side_state(), nodes[0]._mixes_own_round)

    def _answer(self, call: str, wanted: list[Points]) -> None:
        several = isinstance(wanted[0], tuple)
        gradients = []
        for points in zip(*wanted, strict=True) if several else [wanted]:
            noise = draw_rows(self._rng, self._scales, self._d)
            gradients.append(0.1 * self._record(points) + noise)
        for node, row in zip(self._nodes, self._rows, strict=True):
            own = tuple(gradient[row].copy() for gradient in gradients)
            getattr(self._method, call)(node, own if several else own[0])

    def _record(self, vectors: Sequence[Points]) -> NDArray:
        if [np.shape(vector) for vector in vectors] != self._shapes:
            raise ValueError("the method returns points of another shape than its model's")
        rows = np.concatenate([np.atleast_2d(np.asarray(vector)) for vector in vectors])
        self._outputs.append(rows)
        return rows

    def _has_side_state(self) -> bool:
        node = self._nodes[0]
        fields = [value for name, value in vars(node).items() if not name.startswith("_")]
        if any(not isinstance(value, np.ndarray) or value.ndim != node.x.ndim for value in fields):
            return True
        return bool(find_changes(self._method.get_instance(node), self._template))


def try_method(method: Gossip, shared: Sequence[object], n: int, d: int) -> MethodVerdict:
    """Compare the stacked and the node-by-node form of ``method``.

    Args:
        method: A custom method that has been set up for the run.
        shared: Objects that copies of the method share, such as the task.
        n: The number of nodes in the run.
        d: The size of the model.
    """

    def run(form: Form, scales: Sequence[float], columns: int) -> Outcome:
        return _run_pass(method, shared, form, scales, columns)

    columns = min(d, MAX_COLUMNS)
    if columns < d and run("vectors", SCALES[0], columns).error is not None:
        columns = d  # it has arrays of the model's size
    agrees = True
    uses_first_axis = False
    has_side_state = False
    mixes_own_round = False
    for scales in SCALES:
        plain = run("vectors", scales, columns)
        stacked = run("stacked", scales, columns)
        if isinstance(plain.error, SHAPE_ERRORS):
            if stacked.error is not None and n != ROWS:  # it may have arrays with one row per node
                stacked = run("stacked", np.resize(scales, n).tolist(), columns)
            if stacked.error is None:
                return MethodVerdict(needs_rows=True, mixes_own_round=stacked.mixes_own_round)
        if plain.error is not None and stacked.error is not None and scales is not SCALES[0]:
            continue  # it rejects such magnitudes in either form
        has_side_state |= stacked.has_side_state or stacked.error is not None
        mixes_own_round |= stacked.mixes_own_round
        if not _is_same(plain, stacked, needs_finite=scales is SCALES[0]):
            agrees = False
            single = run("single rows", scales, columns)
            worked = plain.error is None and single.error is None and stacked.error is None
            uses_first_axis |= worked and not _is_same(plain, single, needs_finite=False)
    return MethodVerdict(agrees, False, uses_first_axis, has_side_state, mixes_own_round)


def adopt_class_state(method: Gossip, shared: Sequence[object], d: int) -> None:
    """Move containers from the class to ``method``, if nodes would affect each other through them.

    A class attribute such as ``state = {"m": 0.0}`` then belongs to each node's instance. One that
    only records what happens stays on the class, where its user looks for it.
    """
    containers = reversed(find_class_containers(method))  # a subclass's come last, and count
    own = {name: copy_container(value) for _, name, value in containers if name not in vars(method)}
    if not own:
        return
    adopting = copy_instance(method, shared)
    vars(adopting).update(own)
    with_copies = _run_pass(adopting, shared, "vectors", SCALES[0], d)
    with_shared = _run_pass(method, shared, "vectors", SCALES[0], d)
    if with_copies.error is None and not _is_same(with_copies, with_shared, needs_finite=False):
        vars(method).update(own)


def _run_pass(
    method: Gossip, shared: Sequence[object], form: Form, scales: Sequence[float], d: int
) -> Outcome:
    with isolated_trial(method):
        try:
            return _Pass(method, shared, form, scales, d).run()
        except Exception as error:  # a finding; if the run meets it too, the run reports it
            return Outcome(error=error)


def _is_same(one: Outcome, other: Outcome, needs_finite: bool) -> bool:
    if one.error is not None or other.error is not None:
        return False
    if needs_finite and not all(np.isfinite(rows).all() for rows in one.outputs):
        return False  # two lists of NaN prove nothing
    return rows_agree(one.outputs, other.outputs, TOLERANCE)
