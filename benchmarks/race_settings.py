"""The cases and contenders of ``race.py``, and the description of one run."""

from random import SystemRandom
from typing import NamedTuple

from race_problems import PROBLEMS

RANKS = 8
STEP_S = 0.05
FIXED_COST = 0.2  # the share of a step that a smaller batch takes too
SLOWDOWN = 4
TRANSFER_STEPS = 4  # on slow links, the bytes of one all-reduce take this long
MOVE_S = 2.0  # how long a moving straggler stays on a rank


class Case(NamedTuple):
    """A cluster. With ``is_computing``, a straggler repeats its passes, and no rank sleeps."""

    stragglers: int = 0
    has_slow_links: bool = False
    ranks: int = RANKS
    step_s: float = STEP_S
    is_moving: bool = False
    is_computing: bool = False
    sigma: float = 0.0  # of log-normal step times

    def find_slowdown(self, rank: int) -> int:
        return SLOWDOWN if rank % self.ranks >= self.ranks - self.stragglers else 1

    def draw_step_s(self) -> float:
        return self.step_s * SystemRandom().lognormvariate(-(self.sigma**2) / 2, self.sigma)


RACE_CASES = {
    "neither": Case(),
    "stragglers": Case(stragglers=2),
    "slow links": Case(has_slow_links=True),
    "both": Case(stragglers=2, has_slow_links=True),
}
CASES = RACE_CASES | {
    "untimed": Case(step_s=0),
    "random times": Case(sigma=1.0),
    "moving": Case(stragglers=1, is_moving=True),
    "computing": Case(stragglers=1, ranks=2, step_s=0, is_computing=True),
}


class Contender(NamedTuple):
    """A way to train.

    Args:
        hook: What DDP communicates with: "allreduce", "fp16", "powersgd" or "post-local".
        method: offbeat's method instead; ``{lr}`` stands for the learning rate of its own step.
        topology: The graph of a gossip method.
        local_steps: Optimiser steps per round of communication.
        is_balanced: Whether slow ranks get smaller batches, and are weighted by their samples.
        cases: The cases of ``race.py`` in which it takes part.
        is_on_zmq: Whether ``offbeat.run`` trains it on ZeroMQ, instead of a loop on gloo ranks.
        steps_on_server: Whether a server's AdamW steps on each gradient, without momentum.
    """

    hook: str = ""
    method: str = ""
    topology: str | None = None
    local_steps: int = 1
    is_balanced: bool = False
    cases: tuple[str, ...] = tuple(RACE_CASES)
    is_on_zmq: bool = False
    steps_on_server: bool = False

    @property
    def has_own_step(self) -> bool:
        return "{lr}" in self.method

    @property
    def is_asynchronous(self) -> bool:
        return self.method.startswith(("async-diloco", "dylu")) or self.steps_on_server

    @property
    def depends_on_time(self) -> bool:
        """Whether the ranks' speeds change what it learns."""
        return self.is_asynchronous or self.is_balanced


GRAPH = "one-peer-exponential"
DDP = "DDP"
ASYNC = "async-diloco"
CONTENDERS = {
    DDP: Contender(hook="allreduce"),
    "DDP, fp16 hook": Contender(hook="fp16"),
    "DDP, PowerSGD hook": Contender(hook="powersgd"),
    **{
        f"post-local SGD, period {period}": Contender(hook="post-local", local_steps=period)
        for period in (4, 8, 16, 32)
    },
    "motef": Contender(method="motef(lr={lr}, gamma=0.5)", topology=GRAPH),
    "choco": Contender(method="choco(gamma=0.5, order='overlapped')", topology=GRAPH),
    "balanced allreduce": Contender(
        method="allreduce", is_balanced=True, cases=("stragglers", "both")
    ),
    ASYNC: Contender(method="async-diloco", local_steps=8),
    "async-diloco, bf16": Contender(
        method="async-diloco(compressor='bf16')", local_steps=8, cases=("slow links",)
    ),
    # Those of ``race_core.py``:
    "pure": Contender(method="pure", cases=(), is_on_zmq=True, steps_on_server=True),
    "shuffled": Contender(method="shuffled", cases=(), is_on_zmq=True, steps_on_server=True),
    "dylu": Contender(method="dylu-tuned", local_steps=24, cases=(), is_on_zmq=True),
    "motef, AdamW": Contender(method="motef-tuned", topology=GRAPH, cases=(), is_on_zmq=True),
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
        case = CASES[self.case]
        sent = 2 * (case.ranks - 1) / case.ranks * PROBLEMS[self.problem].count_bytes()
        return sent / (TRANSFER_STEPS * STEP_S) if case.has_slow_links else None


class Outcome(NamedTuple):
    """What a run measured.

    Args:
        loss: The held-out loss of the ranks' mean model at the end.
        accuracy: Its held-out accuracy.
        seconds: From the first step until the ranks have that model.
        step_s: A synchronous method's seconds per step, once it has settled.
        waiting_share: offbeat's ``seconds_waited`` as a share of the time; the mean over the ranks.
        idle_share: The share of the time outside the forward and backward passes, likewise.
    """

    loss: float
    accuracy: float = 0.0
    seconds: float = 0.0
    step_s: float = 0.0
    waiting_share: float = 0.0
    idle_share: float = 0.0
