"""The cases and contenders of the races, and the description of one run."""

from random import SystemRandom
from typing import Any, NamedTuple

from race_problems import PROBLEMS

RANKS = 8
FIXED_COST = 0.2  # the share of a step that a smaller batch takes too
SLOWDOWN = 4


class Case(NamedTuple):
    """A cluster."""

    stragglers: int = 0
    transfer_steps: int = 0  # how long the bytes of one all-reduce take; 0 for unlimited links
    sigma: float = 0.0  # of log-normal step times
    ranks: int = RANKS
    is_timed: bool = True  # otherwise no rank sleeps
    micro_batches: int = 1  # into which a rank's batch and its time are divided under DDP


CASES = {
    "neither": Case(),
    "stragglers": Case(stragglers=2),
    "slow links": Case(transfer_steps=4),
    "both": Case(stragglers=2, transfer_steps=4),
    "very slow links": Case(transfer_steps=50),
    "random steps": Case(sigma=0.5),
    "non-IID": Case(stragglers=2),
    "neither, micro-batches": Case(micro_batches=4),
    "stragglers, micro-batches": Case(stragglers=2, micro_batches=4),
    "own classes": Case(stragglers=2, micro_batches=4),
    "untimed": Case(is_timed=False),
    "untimed, micro-batches": Case(is_timed=False, micro_batches=4),
    "one rank": Case(ranks=1, is_timed=False),  # it takes the batches of all eight
}


class Contender(NamedTuple):
    """A way to train.

    Args:
        hook: What DDP communicates with: "allreduce", "float16", "powersgd" or "post-local".
        method: offbeat's method instead; ``{lr}`` stands for the learning rate of its own step.
        topology: The graph of a gossip method.
        local_steps: Optimiser steps per round of communication.
        is_balanced: Whether slow ranks get smaller batches, and are weighted by their samples.
        is_on_zmq: Whether ``offbeat.run`` trains it on ZeroMQ, instead of a loop on gloo ranks.
        steps_on_server: Whether a server's AdamW steps on each gradient, without momentum.
        divides_steps: Whether it has ``balance="micro-batches"``.
        is_launched: Whether ``offbeat launch`` starts its loop, instead of a gloo group.
    """

    hook: str = ""
    method: str = ""
    topology: str | None = None
    local_steps: int = 1
    is_balanced: bool = False
    is_on_zmq: bool = False
    steps_on_server: bool = False
    divides_steps: bool = False
    is_launched: bool = False

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments of its ``DistributedOptimizer``."""
        balance = {"balance": "micro-batches"} if self.divides_steps else {}
        return {"local_steps": self.local_steps, **balance}

    @property
    def has_own_step(self) -> bool:
        return "{lr}" in self.method

    @property
    def is_asynchronous(self) -> bool:
        return (
            self.method.startswith(("async-", "dylu", "delayed-", "shuffled"))
            or self.steps_on_server
        )

    @property
    def depends_on_time(self) -> bool:
        """Whether the ranks' speeds change which rank computes what."""
        return self.is_asynchronous or self.is_balanced or self.divides_steps


GRAPH = "one-peer-exponential"
DDP = "DDP"
POWER_SGD = "DDP, PowerSGD hook"
CONTENDERS = {
    DDP: Contender(hook="allreduce"),
    POWER_SGD: Contender(hook="powersgd"),
    **{
        f"post-local SGD, period {period}": Contender(hook="post-local", local_steps=period)
        for period in (4, 8, 32)
    },
    "allreduce, int4": Contender(method="allreduce(compressor=int4)"),
    "allreduce, balance": Contender(method="allreduce", divides_steps=True),
    "async-allreduce": Contender(method="async-allreduce"),
    "async-allreduce, balance": Contender(method="async-allreduce", divides_steps=True),
    "async-allreduce, equal weights": Contender(method="async-allreduce(weights=equal)"),
    "async-allreduce, int4": Contender(method="async-allreduce(compressor=int4)"),
    "async-allreduce, int8, overlap": Contender(
        method="async-allreduce(compressor=int8, overlap=true)"
    ),
    **{
        f"async-diloco, int4, {steps} steps": Contender(
            method="async-diloco(compressor=int4)", local_steps=steps
        )
        for steps in (8, 16)
    },
    "async-diloco, int4, 2 steps, no momentum": Contender(
        method="async-diloco(compressor=int4, lr=1, momentum=0)", local_steps=2
    ),
    # Those of the quick race:
    "async-diloco": Contender(method="async-diloco", local_steps=8),
    "motef": Contender(method="motef(lr={lr}, gamma=0.5)", topology=GRAPH),
    "choco": Contender(method="choco(gamma=0.5, order='overlapped')", topology=GRAPH),
    "balanced allreduce": Contender(method="allreduce", is_balanced=True),
}


class Run(NamedTuple):
    """The settings of one run. ``steps`` is the mean over the ranks."""

    problem: str
    contender: str
    case: str
    lr: float
    steps: int
    seed: int
    is_simulated: bool = False

    @property
    def bandwidth(self) -> float | None:
        """Bytes per second of each rank's link, or None if it is not limited."""
        problem = PROBLEMS[self.problem]
        transfer_s = CASES[self.case].transfer_steps * problem.step_s
        return 2 * (RANKS - 1) / RANKS * problem.count_bytes() / transfer_s if transfer_s else None

    @property
    def is_timed(self) -> bool:
        """Whether it needs an idle machine."""
        return CASES[self.case].is_timed and not self.is_simulated

    def draw_step_s(self, rank: int) -> float:
        """Return how long a rank's next forward and backward pass take, for a whole batch."""
        case = CASES[self.case]
        slowdown = SLOWDOWN if rank >= RANKS - case.stragglers else 1
        noise = SystemRandom().lognormvariate(-(case.sigma**2) / 2, case.sigma)
        return slowdown * noise * PROBLEMS[self.problem].step_s if case.is_timed else 0.0


class Outcome(NamedTuple):
    """What a run measured.

    Args:
        loss: The held-out loss of the ranks' mean model at the end.
        accuracy: Its held-out accuracy.
        seconds: From the first step until the ranks have that model.
        step_s: A synchronous method's seconds per step, once it has settled.
        waiting_share: offbeat's ``seconds_waited`` as a share of the time; the mean over the ranks.
        idle_share: The share of the time outside the forward and backward passes, likewise.
        slow_accuracy: The held-out accuracy on the classes that only slow ranks have, if any.
    """

    loss: float
    accuracy: float = 0.0
    seconds: float = 0.0
    step_s: float = 0.0
    waiting_share: float = 0.0
    idle_share: float = 0.0
    slow_accuracy: float | None = None
