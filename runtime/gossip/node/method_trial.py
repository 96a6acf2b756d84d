"""Tests whether a custom gossip method can compute all nodes at once; see ``core/trial.py``.

The method runs a few rounds on made-up gradients and messages, once on stacked rows ``[k, d]`` and
once node by node on ``[d]``. No task is computed, and the method itself is left as it was.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.gossip import Gossip, Points
from offbeat.core.instances import copy_instance, find_changes
from offbeat.core.trial import (
    ROWS,
    SCALES,
    Case,
    Form,
    Outcome,
    Trial,
    advance_counters,
    attempt,
    copy_container,
    find_class_containers,
    read_counters,
)
from offbeat.runtime.compute.isolation import IsolatedGossip

EARLY_ROUNDS = 5
LATE_ROUNDS = 4  # after the method's counters were advanced
SHAPE_ERRORS = (ValueError, IndexError)


@dataclass(frozen=True)
class MethodVerdict:
    """How a custom method behaves on stacked nodes, compared with single nodes.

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


class _Rounds:
    """Some rounds of a copy of a method, on the rows of one case."""

    def __init__(self, method: Gossip, shared: Sequence[object], case: Case) -> None:
        self._template = copy_instance(method, shared)
        self._method = IsolatedGossip(self._template, shared, copies=True)
        self._case = case
        self._rng = np.random.default_rng(0)
        self._outputs: list[NDArray] = []
        k = len(case.scales)
        self._rows: Sequence[int | slice] = (
            range(k) if case.form is Form.VECTORS else case.split_rows()
        )
        x = np.abs(case.draw(self._rng))  # positive, for methods on a simplex
        pull = self._rng.uniform(-0.2, -0.1, (k, 1))
        self._nodes = [TrialNode(x[row], pull[row]) for row in self._rows]
        self._shapes = [node.x.shape for node in self._nodes]
        self.findings = MethodVerdict()  # what these rounds alone show

    def run(self) -> list[NDArray]:
        """Return every point, published value and model that the method computes, as rows."""
        method = self._method
        nodes = self._nodes
        wanted = [method.init(node) for node in nodes]
        if wanted[0] is not None:
            self._pass_gradients("begin", wanted)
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
            self._pass_gradients("tell", [method.ask(node) for node in nodes])
            for node in nodes:
                if node._mean is not None:
                    method.apply_global_mean(node, node._mean)
                    node._mean = None
            self._record([method.models(node) for node in nodes])
            for channel in nodes[0]._values:
                values = [np.atleast_2d(node._values[channel]) for node in nodes]
                self._outputs.append(np.concatenate(values))
        self.findings = MethodVerdict(
            has_side_state=self._has_side_state(), mixes_own_round=nodes[0]._mixes_own_round
        )
        return self._outputs

    def _pass_gradients(self, call: str, wanted: list[Points]) -> None:
        several = isinstance(wanted[0], tuple)
        gradients = []
        for points in zip(*wanted, strict=True) if several else [wanted]:
            noise = self._case.draw(self._rng)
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
    findings: list[MethodVerdict] = []  # of each stacked pass that has succeeded

    def compute(case: Case) -> list[NDArray]:
        rounds = _Rounds(method, shared, case)
        outputs = rounds.run()
        if case.form is Form.STACKED:
            findings.append(rounds.findings)
        return outputs

    trial = Trial(compute, d, [method], reference=Form.VECTORS, shorten=True)
    agrees = True
    uses_first_axis = False
    fails_stacked = False
    for scales in SCALES:
        is_first = scales is SCALES[0]
        plain = trial.run(Form.VECTORS, scales)
        stacked = trial.run(Form.STACKED, scales)
        if isinstance(plain.error, SHAPE_ERRORS):
            if stacked.failed and n != ROWS:  # it may have arrays with one row per node
                stacked = trial.run(Form.STACKED, np.resize(scales, n).tolist())
            if not stacked.failed:
                return MethodVerdict(needs_rows=True, mixes_own_round=findings[-1].mixes_own_round)
        if plain.failed and stacked.failed and not is_first:
            continue  # it rejects such magnitudes in either form
        fails_stacked |= stacked.failed
        if not plain.agrees_with(stacked) or (is_first and not _is_finite(plain)):
            agrees = False
            single = trial.run(Form.SINGLE_ROWS, scales)
            if not (plain.failed or single.failed or stacked.failed):
                uses_first_axis |= not plain.agrees_with(single)
    return MethodVerdict(
        agrees=agrees,
        uses_first_axis=uses_first_axis,
        has_side_state=fails_stacked or any(found.has_side_state for found in findings),
        mixes_own_round=any(found.mixes_own_round for found in findings),
    )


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
    case = Case(Form.VECTORS, SCALES[0], d)
    with_copies = attempt(lambda: _Rounds(adopting, shared, case).run(), method)
    with_shared = attempt(lambda: _Rounds(method, shared, case).run(), method)
    if not with_copies.failed and not with_copies.agrees_with(with_shared):
        vars(method).update(own)


def _is_finite(outcome: Outcome) -> bool:
    """Return whether all outputs are finite. That two lists of NaN agree proves nothing."""
    return all(np.isfinite(rows).all() for rows in outcome.outputs)
