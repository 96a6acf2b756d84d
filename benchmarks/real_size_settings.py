"""The cases and contenders of ``real_size.py``, and the description of one run."""

import math
from typing import NamedTuple

from race_settings import DDP, GRAPH, POWER_SGD, SLOWDOWN, Contender

RANKS = 4
LAYERS = 24
PARAMETERS = 25_000_000
STEP_S = 1.5  # long enough that four ranks on two cores rarely wait for a core


class Case(NamedTuple):
    """A cluster.

    Args:
        transfer_steps: How long the bytes of one all-reduce take, in steps of computing.
        stragglers: The number of ranks that are ``SLOWDOWN`` times slower. They are the last ones.
        micro_batches: Into how many passes a rank's step is divided under DDP.
        site_share: The bandwidth between the two halves of the ranks, relative to a rank's link.
    """

    transfer_steps: float
    stragglers: int = 0
    micro_batches: int = 1
    site_share: float | None = None


CASES = {
    "equal": Case(0.5),
    "equal, micro-batches": Case(0.5, micro_batches=4),
    "straggler": Case(0.5, stragglers=1, micro_batches=4),
    "slow links": Case(4),
    "very slow links": Case(16),
    "both": Case(4, stragglers=1, micro_batches=4),
    "two sites": Case(0.5, site_share=1 / 8),
}

FLOAT16 = "DDP, float16 hook"
PLAIN = Contender(method="allreduce")
INT4 = Contender(method="allreduce(compressor=int4)")
ASYNC = Contender(method="async-allreduce")
ASYNC_INT4 = Contender(method="async-allreduce(compressor=int4)")
MOTEF = Contender(method="motef-auto", topology="ring")
MOTEF_ONE_BIT = MOTEF._replace(method="motef-auto(compressor=rotated1)")
ASGRAD = Contender(method="asgrad(compressor=int4)")
CONTENDERS = {
    DDP: Contender(hook="allreduce"),
    FLOAT16: Contender(hook="float16"),
    POWER_SGD: Contender(hook="powersgd"),
    "allreduce": PLAIN,
    "allreduce, int4": INT4,
    "allreduce, rotated2": Contender(method="allreduce(compressor=rotated2)"),
    "allreduce, balance": PLAIN._replace(divides_steps=True),
    "allreduce, int4, balance": INT4._replace(divides_steps=True),
    "async-allreduce": ASYNC,
    "async-allreduce, int4": ASYNC_INT4,
    "async-allreduce, balance": ASYNC._replace(divides_steps=True),
    "async-allreduce, int4, balance": ASYNC_INT4._replace(divides_steps=True),
    "async-diloco, int4": Contender(method="async-diloco(compressor=int4)", local_steps=4),
    "asgrad, int4": ASGRAD,
    "asgrad, rotated2": Contender(method="asgrad(compressor=rotated2)"),
    "asgrad, int4, balance": ASGRAD._replace(divides_steps=True),
    "delayed-nesterov-auto, int4": Contender(
        method="delayed-nesterov-auto(compressor=int4)", local_steps=8
    ),
    "dsgd": Contender(method="dsgd(order=combine-then-adapt)", topology=GRAPH),
    "motef-auto": MOTEF,
    "motef-auto, balance": MOTEF._replace(divides_steps=True),
    "motef-auto, rotated1": MOTEF_ONE_BIT,
    "motef-auto, rotated1, one peer": MOTEF_ONE_BIT._replace(topology="one-peer-exponential"),
    "motef-pairs": Contender(method="motef-pairs"),
    "launch": ASYNC._replace(is_launched=True),
    "launch, int4": ASYNC_INT4._replace(is_launched=True),
    "launch, int4, overlap": Contender(
        method="async-allreduce(compressor=int4, overlap=true)", is_launched=True
    ),
}
LAUNCHED = (
    "asgrad, int4",
    "asgrad, rotated2",
    "asgrad, int4, balance",
    "allreduce, int4",
    "allreduce, rotated2",
    "allreduce, int4, balance",
    "delayed-nesterov-auto, int4",
    "motef-auto",
    "motef-auto, balance",
    "motef-auto, rotated1",
    "motef-auto, rotated1, one peer",
    "motef-pairs",
)
CONTENDERS |= {f"launch, {name}": CONTENDERS[name]._replace(is_launched=True) for name in LAUNCHED}


class Run(NamedTuple):
    """The settings of one run.

    Args:
        contender: Its name in ``CONTENDERS``.
        case: Its name in ``CASES``.
        steps: The steps that are timed.
        min_parameters: The model has the smallest square layers that reach this size.
        step_s: How long a fast rank computes in a step of DDP.
        optimizer: Its class in ``torch.optim``.
    """

    contender: str
    case: str
    steps: int
    min_parameters: int = PARAMETERS
    step_s: float = STEP_S
    optimizer: str = "SGD"

    @property
    def width(self) -> int:
        return math.ceil(math.sqrt(self.min_parameters / LAYERS))

    @property
    def parameters(self) -> int:
        return LAYERS * self.width**2

    @property
    def bandwidth(self) -> float:
        """Bytes per second of each rank's link, in each direction."""
        sent_bytes = 2 * (RANKS - 1) / RANKS * 4 * self.parameters
        return sent_bytes / (CASES[self.case].transfer_steps * self.step_s)

    @property
    def topology(self) -> str | None:
        """That of a gossip method. Between two sites it is a path, of which one edge crosses."""
        graph = CONTENDERS[self.contender].topology
        return "path" if graph and CASES[self.case].site_share else graph

    def find_pass_s(self, rank: int) -> float:
        """Return how long the forward and backward pass of one micro-batch take on a rank."""
        case = CASES[self.case]
        slowdown = SLOWDOWN if rank >= RANKS - case.stragglers else 1
        return slowdown * self.step_s / case.micro_batches
