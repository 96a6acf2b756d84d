"""The round of ``async-allreduce``, without I/O.

    punctual node    | gradient | transfer | gradient | transfer | gradient | transfer |
    straggler        | gradient                                 | gradient
    what it sends              zeros                 zeros                 its gradient

The simulator, a live node and a training loop feed it gradients and times, and give it the same
``Transfer`` as an ``OuterRound``. A node sends as soon as it has a gradient, or at its deadline.
The means depend only on which gradients each round has, so that is all that a replay needs.
"""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from offbeat.core.array_types import Array
from offbeat.core.state import Stateful
from offbeat.core.tensors import get_device, get_namespace
from offbeat.runtime.allreduce.deadlines import Deadlines
from offbeat.runtime.allreduce.outer_round import Transfer, Update
from offbeat.runtime.messaging.items import load_vector
from offbeat.runtime.messaging.vectors import stack_vectors

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_allreduce import AsyncAllReduce

EARLY_SHARE = 0.75  # a late node sends after this share of a typical step, to delay nobody
MAX_UNSENT = 2  # even a straggler waits once this many of its gradients are undelivered
MAX_BACKOFF = 6  # doublings of the deadline, while rounds have no gradient


class Gradient(NamedTuple):
    """The gradient of one batch, with its age, compute time and weight."""

    values: Array  # [d]
    version: int  # the steps that its model had taken
    seconds: float  # the compute time
    samples: int = 1  # in any unit that all nodes share; 0 if it must not be used


class Report(NamedTuple):
    """The statistics that a node sends with its sum of gradients. The first five are counts."""

    finished: float
    gradients: float  # the finished gradients that are in the sum
    stale: float
    dropped: float
    samples: float
    step_s: float
    transfer_s: float  # of the round before


class Contributor(Stateful):
    """One node's unsent gradients, and its recent participation in the rounds."""

    def __init__(self) -> None:
        # These attribute names are checkpoint keys.
        self.unsent: list[Gradient] = []
        self.was_in_time = True  # for the last round
        self.last_round = -1  # the last round with a gradient of this node
        self.last_gap = 1  # the rounds between that one and the one before
        self.transfer_s = 0.0

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        self.unsent = [Gradient(*saved) for saved in self.unsent]


class GradientRound(Stateful):
    """Collects and weighs gradients for each round, for one node or all nodes of the simulator.

    Args:
        method: The update rule and its options.
        size: The number of nodes in the run.
        nodes: The indices of the nodes that this object handles.
        transfer: Averages their updates with those of all other nodes.
        owns_results: Whether it may overwrite the means that the transfer returns.

    Attributes:
        number: The number of finished rounds.
        version: The number of rounds that led to an optimiser step.
        finished: The number of gradients in all finished rounds, whether or not they were used.
        held: The sum of the rounds since the last step, which did not have enough gradients.
        dropped: For each node, the number of its gradients that were too stale to use.
    """

    def __init__(
        self,
        method: "AsyncAllReduce",
        size: int,
        nodes: Sequence[int],
        transfer: Transfer,
        owns_results: bool = False,
    ) -> None:
        self._owns_results = owns_results
        self._method = method
        self._size = size
        self._transfer = transfer
        # These attribute names are checkpoint keys.
        self.contributors = {node: Contributor() for node in nodes}
        self.deadlines = Deadlines(size, bool(method.usual_delay))
        self.number = 0
        self.version = 0
        self.finished = 0
        self.is_sending = False
        self.empty_rounds = 0  # in a row
        self.dropped = [0] * size
        self._clear_held()

    def restore(self, state: Mapping[str, Any]) -> None:
        contributors = self.contributors
        super().restore({**state, "contributors": None})  # it cannot fill a dictionary's objects
        self.contributors = contributors
        for node, saved in state["contributors"]["dict"]:
            contributors[node].restore(saved["state"])

    def _clear_held(self) -> None:
        self.held: Array | None = None
        self.held_rounds = self.held_gradients = self.held_stale = self.held_samples = 0

    def add_gradient(self, node: int, gradient: Gradient, has_sent: bool) -> int:
        """Queue a gradient, and return how many rounds must end before the node's next batch.

        If the node ``has_sent`` in the current round, the gradient is part of the next. A node that
        was late once waits too. If it went on, it would stay out of phase and always be stale.
        """
        contributor = self.contributors[node]
        contributor.unsent.append(gradient)
        own_round = self.number + has_sent
        if self.deadlines.is_straggler(node):
            # On slow links it would otherwise send more gradients than the punctual nodes do.
            in_transfer = has_sent and contributor.was_in_time
            return own_round if len(contributor.unsent) + in_transfer >= MAX_UNSENT else 0
        return own_round + 1 - self._method.usual_delay

    def is_expected(self, node: int, started_s: float | None) -> bool:
        """Return whether this round waits for ``node``.

        ``started_s`` is the time from the last round's end to the start of its batch, if it has
        one.
        """
        if self.deadlines.is_straggler(node):
            return False
        if self.contributors[node].was_in_time:
            return True
        if started_s is None or started_s < 0:
            return False
        return bool(self.held_rounds) or started_s < (1 - EARLY_SHARE) * self.deadlines.typical_s

    def find_deadline_s(self, node: int, started_s: float | None, lead_s: float = 0.0) -> float:
        """Return when ``node`` sends zeros, from the end of the last round. It may be inf.

        The punctual nodes begin to send ``lead_s`` before their gradients are complete.
        """
        deadlines = self.deadlines
        if self.is_expected(node, started_s) or self.empty_rounds:
            backoff: int = 2 ** min(self.empty_rounds, MAX_BACKOFF)
            return backoff * (deadlines.ready_s + deadlines.find_slack_s(node))
        return EARLY_SHARE * max(deadlines.ready_s - lead_s, 0.0)

    def is_usable(self, gradient: Gradient) -> bool:
        """Return whether a gradient that is sent now is part of the sum."""
        return gradient.samples > 0 and self.version - gradient.version <= self._method.max_delay

    def send(
        self, gradients: Sequence[Sequence[Gradient]], like: Array, buffers: Sequence[Array] = ()
    ) -> None:
        """Start the transfer.

        Args:
            gradients: What ``take_gradients`` returned, for each of its nodes.
            like: Has the type and device of the values, and their shape: ``[d]`` or ``[nodes, d]``.
            buffers: Further vectors to average.
        """
        reports = np.zeros((self._size, len(Report._fields)))
        sums = []
        device = get_device(like)  # restored gradients are on the host
        for node, own in zip(self.contributors, gradients, strict=True):
            reports[node], terms = self.weigh_gradients(node, own)
            if not terms:
                sums.append(get_namespace(like).zeros_like(like if like.ndim == 1 else like[0]))
                continue
            first, *others = (load_vector(grad.values, device) * factor for grad, factor in terms)
            total: Any = first
            for product in others:
                total += product
            sums.append(total)
        values = sums[0] if like.ndim == 1 else stack_vectors(sums)
        self._transfer.start(Update(self.number, values, [], False, buffers, reports))

    def take_gradients(self, node: int, count: int | None = None) -> list[Gradient]:
        """Close this round for ``node``, and return its unsent gradients, at most ``count``."""
        contributor = self.contributors[node]
        taken = contributor.unsent[:count]
        del contributor.unsent[:count]
        contributor.was_in_time = bool(taken)
        self.is_sending = True
        return taken

    def weigh_gradients(
        self, node: int, gradients: Sequence[Gradient]
    ) -> tuple[Report, list[tuple[Gradient, float]]]:
        """Return the report of a node that sends these now, and the factor of each usable one."""
        contributor = self.contributors[node]
        used = list(filter(self.is_usable, gradients))
        report = Report(
            finished=len(gradients),
            gradients=len(used),
            stale=sum(self.version - grad.version > self._method.usual_delay for grad in used),
            dropped=sum(gradient.samples > 0 for gradient in gradients) - len(used),
            samples=sum(gradient.samples for gradient in used),
            step_s=gradients[-1].seconds if gradients else 0.0,
            transfer_s=contributor.transfer_s,
        )
        terms = list(zip(used, self.find_factors(node, used), strict=True))
        if used and self._method.weights == "equal":
            contributor.last_gap, contributor.last_round = self._find_gap(node), self.number
        return report, terms

    def find_factors(self, node: int, gradients: Sequence[Gradient]) -> list[float]:
        """Return the factors of these usable ``gradients`` in what ``node`` sends in this round."""
        factor = 1.0
        if gradients and self._method.weights == "equal":
            factor = self._find_gap(node) / sum(gradient.samples for gradient in gradients)
        return [factor * gradient.samples for gradient in gradients]

    def _find_gap(self, node: int) -> int:
        contributor = self.contributors[node]
        # One long stall must not give a single gradient the weight of all that it has missed.
        return min(self.number - contributor.last_round, 2 * contributor.last_gap)

    def receive(
        self, transfers_s: Sequence[float], members: Sequence[int] | None = None
    ) -> tuple[Array | None, Sequence[Array]]:
        """Finish the round, whose transfer took ``transfers_s`` for each of the local nodes.

        If nodes are missing, the result has the mean and the reports of the ``members`` only.

        Returns:
            The gradient to step on, or None if it must wait for more; and the mean buffers.
        """
        mean, buffers, table = self._transfer.take_result()
        members = range(self._size) if members is None else members
        if len(members) < self._size and self._method.weights != "equal":
            mean = mean * (len(members) / self._size)  # as if the others had sent zeros
        columns = dict(zip(Report._fields, table.T.tolist(), strict=True))
        for contributor, seconds in zip(self.contributors.values(), transfers_s, strict=True):
            contributor.transfer_s = seconds
        self.deadlines.update(columns["step_s"], columns["transfer_s"], members)
        self.number += 1
        self.is_sending = False
        # The counts have been rounded on the way.
        finished = round(sum(columns["finished"]))
        self.finished += finished
        self.empty_rounds = 0 if finished else self.empty_rounds + 1
        dropped = dict(zip(members, columns["dropped"], strict=True))
        self.dropped = [old + round(dropped.get(node, 0)) for node, old in enumerate(self.dropped)]
        self.held = mean if self.held is None else load_vector(self.held, get_device(mean)) + mean
        self.held_rounds += 1
        self.held_gradients += round(sum(columns["gradients"]))
        self.held_stale += round(sum(columns["stale"]))
        self.held_samples += sum(map(round, columns["samples"]))
        if self._method.is_enough(self.held_gradients, self.held_stale, len(members)):
            return self.take_held(), buffers
        return None, buffers

    def take_held(self) -> Array | None:
        """Return the mean of the held gradients, if any. At a run's end they may be few."""
        mean: Any = None
        if self.held is not None and self.held_gradients:
            is_equal = self._method.weights == "equal"
            divisor = self.held_rounds if is_equal else self.held_samples / self._size
            mean = self.held
            if divisor != 1 and self._owns_results:
                mean /= divisor
            elif divisor != 1:
                mean = mean / divisor
            self.version += 1
        self._clear_held()
        return mean
