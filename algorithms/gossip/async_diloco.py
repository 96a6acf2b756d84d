"""Asynchronous DiLoCo: rounds of equal time, whose updates travel while the workers keep training.

All workers share an anchor z. Worker i takes local steps on its own model x_i without a pause:

    when the round's time is up    s_i <- x_i ;  send z - s_i, the result of its c_i steps
    when the mean g has arrived    u <- beta u + g ;  z <- z - lr (g + beta u)
                                   x_i <- z + carry (x_i - s_i)

So the steps that it took during the transfer are part of its next update. They count only by half
by default: in part they undo the noise in s_i, which z does not have, so in full they would add
that noise again. The mean is

    weights="steps"    g = sum_i c_i (z - s_i) / sum_i c_i
    weights="equal"    g = mean(c) mean_i (z - s_i) / c_i    (a carried step counts as carry in c_i)

A plain mean would not be equal, since more steps make a longer update. Dividing by them is the
normalisation of FedNova. With a compressor C, a worker sends C(v + e) in place of its weighted
update v, and keeps the error e <- v + e - C(v + e). With int8 and int4, the all-reduce does that
itself.

The method combines known parts, and follows no one paper. As in ``dylu``, slow workers take fewer
steps, but there is no server and nobody waits for a transfer. As in ``eager-diloco`` and CO2, the
outer step overlaps with local steps, but those take equally many on all workers and apply the mean
a whole round late. As in A-EDiT, rounds end by time, but there the ranks stop to synchronise.
"""

from collections.abc import Callable
from typing import Annotated, Any, Literal

from numpy.typing import NDArray
from pydantic import Field

from offbeat.algorithms.base import ALGORITHMS, OptimizerUse
from offbeat.algorithms.compression.contract import Compressor
from offbeat.algorithms.compression.halves import BF16
from offbeat.algorithms.compression.integers import Integers
from offbeat.algorithms.gossip.allreduce import AllReduceSGD
from offbeat.algorithms.gossip.contract import Gossip, Node
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Fraction, NonNegativeInt, Positive, PositiveInt
from offbeat.topologies.all_reduce import Scheme

Weights = Literal["steps", "equal"]
StepPair = Annotated[list[NonNegativeInt], Field(min_length=2, max_length=2)]


class OuterRounds(Gossip):
    """DiLoCo without a server, one local step at a time. The runtime decides when a round ends.

    It is ``async-diloco``, which describes the arguments. With ``max_delay=0`` it is ``diloco``:
    all workers take the same steps, and wait for the mean. ``outer`` is the outer optimiser.
    Without ``weights``, the mean ignores the numbers of steps.
    """

    _family = "outer rounds"
    asynchronous = False
    optimizer_use: OptimizerUse = "outer"
    compatible_work = ("local-steps",)

    def __init__(
        self,
        outer: AllReduceSGD,
        compressor: str | Compressor,
        warmup_steps: int,
        max_delay: int = 0,
        carry: float = 1.0,
        weights: Weights | None = "steps",
        step_counts: list[list[int]] | None = None,
    ) -> None:
        super().__init__({}, compressor)
        self.outer = outer
        self.allreduce_scheme = outer.allreduce_scheme
        self.warmup_steps = warmup_steps
        self.max_delay = max_delay
        self.carry = carry
        self.weights = weights
        self.step_counts = step_counts
        if self.gathers_updates and self.allreduce_scheme != "ring":
            raise ConfigError(
                f"compressor: updates of {self.compressor} cannot be summed on their way, so they "
                'are passed round a ring. Use allreduce="ring", or compressor="bf16".'
            )
        if self.adds_by_parts and self.allreduce_scheme != "ring":
            raise ConfigError(
                f"allreduce: with {self.compressor}, each node sends directly to all others, so "
                f'"{self.allreduce_scheme}" does not apply. Use allreduce="ring".'
            )

    @property
    def is_timed(self) -> bool:
        """Whether the workers' steps in a round depend on their speeds."""
        return self.max_delay > 0 and self.step_counts is None

    @property
    def adds_by_parts(self) -> bool:
        """Whether its all-reduce is that of ``compression.partition``.

        bfloat16 is summed on its way instead, as in the stored runs that must stay reproducible.
        """
        return type(self.compressor) is Integers

    @property
    def gathers_updates(self) -> bool:
        """Whether every worker needs each compressed update, because they cannot be all-reduced."""
        return not self.exact and type(self.compressor) not in (BF16, Integers)

    def check(self, n: int) -> None:
        counts = self.step_counts
        if counts is not None and (len(counts) != n or any(pair[0] < 1 for pair in counts)):
            raise ConfigError(
                f"step_counts: {counts} does not describe {n} nodes. Pass one pair for each: its "
                "steps before it sends, at least 1, and its steps during the transfer."
            )

    def init(self, node: Node) -> None:
        self.outer.init(node)
        node.anchor = node.x
        node.sent = None
        node.error = None if self.exact or self.adds_by_parts else 0 * node.x

    def ask(self, node: Node) -> NDArray:
        """Return the model, from which the next local step starts."""
        return node.x

    def tell(self, node: Node, gradient: NDArray) -> None:
        """Apply the update of one local step."""
        node.x = node.x - gradient

    def compute_weight(self, steps: int, carried: int, local_steps: int) -> float:
        """Return the factor, about 1, of an update of ``steps``, of which some were ``carried``."""
        if self.weights is None:
            return 1.0
        if self.weights == "steps" or not steps:
            return steps / local_steps
        return local_steps / (steps - (1 - self.carry) * carried)

    def normalize_weights(self, steps: NDArray, local_steps: int) -> float:
        """Return the factor that turns the mean of the weighted updates into g."""
        if self.weights is None:
            return 1.0
        share = float(steps.mean()) / local_steps
        return 1 / share if share and self.weights == "steps" else share

    def make_update(self, node: Node, weight: Any, compress: Callable[[Any], Any]) -> NDArray:
        """Return what a worker sends. ``compress`` returns a vector as its receivers decode it."""
        node.sent = node.x
        update: NDArray = weight * (node.anchor - node.x)
        if node.error is None:
            return update
        corrected = update + node.error
        update = compress(corrected)
        node.error = corrected - update
        return update

    def apply_global_mean(self, node: Node, mean: NDArray) -> None:
        """Take the outer step, and carry over the worker's steps since it sent its update."""
        node.anchor = node.anchor - self.outer.lr * self.outer._update_direction(node, mean)
        has_stepped = node.x is not node.sent
        node.x = node.anchor + self.carry * (node.x - node.sent) if has_stepped else node.anchor
        node.sent = None
        node.steps += 1


@ALGORITHMS.register("async-diloco")
def async_diloco(
    *,
    lr: Positive = 0.7,
    momentum: Fraction = 0.5,
    carry: Annotated[float, Field(gt=0, le=1)] = 0.5,
    weights: Weights = "steps",
    max_delay: PositiveInt = 4,
    compressor: str | Compressor = "identity",
    warmup_steps: NonNegativeInt = 0,
    allreduce: Scheme = "ring",
    step_counts: list[StepPair] | None = None,
) -> OuterRounds:
    """Asynchronous DiLoCo: each worker takes the local steps that fit into a round, and none waits.

    A round lasts as long as the fastest worker needs for the run's local steps.

    Args:
        lr: Outer learning rate. With momentum, 1 overshoots unless slow workers damp the mean.
        momentum: Nesterov momentum of the outer step. DiLoCo's 0.9 is too much for a late one.
        carry: The factor of the steps that a worker has taken while the mean was on its way.
        weights: "steps" trusts fast workers more, which suits shuffled data. "equal" gives all the
            same influence, for workers with different data.
        max_delay: A worker whose mean is late keeps training for at most this many times the local
            steps, and then waits.
        compressor: Compresses the updates, with error feedback. "bf16", "int8" and "int4" shrink
            the all-reduce 2, 3.9 and 7.7 times. With any other, such as "topk(0.05)", every worker
            receives all n updates.
        warmup_steps: The first steps, which average their gradients as DistributedDataParallel
            does. Each counts as a round.
        allreduce: The scheme of the all-reduce: "ring", "tree" or "halving".
        step_counts: For each worker, its steps before it sends and during the transfer. They
            replace the clock, so the result does not depend on timing.
    """
    outer = AllReduceSGD(lr, momentum, True, allreduce)
    return OuterRounds(outer, compressor, warmup_steps, max_delay, carry, weights, step_counts)
