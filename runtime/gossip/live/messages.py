"""Messages of a live gossip run: commands, reports, and the envelopes between nodes."""

from collections.abc import Sequence
from dataclasses import astuple, dataclass
from typing import Any, Literal, NamedTuple

from numpy.typing import NDArray

from offbeat.core import errors
from offbeat.runtime.messaging.items import Item


@dataclass(frozen=True)
class Begin:
    """Start the process's nodes, with the run's clock at ``now_s``."""

    now_s: float


@dataclass(frozen=True)
class Notify:
    """Call the method ``event`` of the process's nodes with ``argument``.

    For "extend" it is the new limit on rounds, and for "limit_gradients" that on the gradients of
    all nodes. For "down" and "up" it is a neighbour's index.
    """

    event: str
    argument: float


@dataclass(frozen=True)
class Follow:
    """Tell ``node`` the run's ``RunProgress`` at the start of its ``round``."""

    node: int
    round: int
    position: float
    rate: float
    total: float


@dataclass(frozen=True)
class Query:
    """Report each node's model or state in ``NodeReport.answers[question]``.

    "halt" stops the nodes for good, even in the middle of a job, and reports both as a pair.
    """

    question: int
    subject: Literal["model", "state", "halt"]


@dataclass(frozen=True)
class Transmitted:
    """The simulated shared links finished transmitting a message at ``time_s``."""

    sender: int
    receiver: int
    serial: int
    time_s: float


Command = Begin | Notify | Follow | Query | Transmitted
"""What the driver sends to a process."""

_COMMANDS: dict[str, type[Command]] = {  # by their names on the wire
    "begin": Begin,
    "tell": Notify,
    "follow": Follow,
    "ask": Query,
    "through": Transmitted,
}
_WIRE_NAMES = {command_class: name for name, command_class in _COMMANDS.items()}


def encode_command(command: Command) -> tuple[str | float, ...]:
    """Return ``command`` as its name followed by its fields, for serialisation."""
    return (_WIRE_NAMES[type(command)], *astuple(command))


def decode_command(encoded: Sequence[Any]) -> Command:
    """Invert ``encode_command``. Raises KeyError, TypeError or ValueError for anything else."""
    name, *fields = encoded
    return _COMMANDS[name](*fields)


Input = list[Any]
"""One input to a node, recorded for replay: an event name followed by its arguments."""


class Envelope(NamedTuple):
    """A message between two nodes. ``serial`` counts the messages from ``frm`` to ``to``."""

    to: int
    frm: int
    incarnation: int  # of the sender
    serial: int
    kind: str
    number: int  # of the round or exchange
    items: tuple[Item, ...]
    again: bool = False  # a retransmission, which may be skipped while the original is in transit


class NodeReport:
    """What happened in one process since its last report.

    Attributes:
        rows: Trace rows of the finished jobs.
        models: (round, node, time, model ``[d]``, buffers) at rounds that are evaluated.
        losses: Training losses of users' loops, which the driver cannot compute itself.
        loop_buffers: The latest buffers of users' loops, by node.
        inputs: Each node's inputs, for replay.
        sent: (sender, receiver, serial, bytes, time) of messages put on simulated shared links.
            Each is held until the driver sends ``Transmitted``.
        answers: The replies to each ``Query``, by question and node.
        closed: (node, neighbour, round) of the links that were closed.
        rounds: Each node's completed rounds, in total.
        counts: Each node's counters, in total.
        rate_factors: Each node's latest measured factor of the rate, if the method has one.
        now_s: The process's clock.
        limits: How many round limits the process has received since it began.
        rests: Whether all its nodes have stopped at the last of those limits.
        reached: The most rounds that any of its nodes has begun.
        began: Whether its nodes have started. If not, only ``error`` is meaningful.
        job: Identifies the job that is being computed, if any.
        event: Identifies the event that is being handled, such as a step of the method, if any.
        error: The class name of an offbeat exception (or "" for another), and the message.
    """

    def __init__(self) -> None:
        self.rows: list[tuple[float, ...]] = []
        self.models: list[tuple[int, int, float, NDArray, NDArray | None]] = []
        self.losses: list[float] = []
        self.loop_buffers: dict[int, dict[str, NDArray]] = {}
        self.inputs: dict[int, list[Input]] = {}
        self.sent: list[tuple[int, int, int, int, float]] = []
        self.answers: dict[int, Any] = {}
        self.closed: list[tuple[int, int, int]] = []
        self.rounds: dict[int, int] = {}
        self.counts: dict[int, dict[str, int]] = {}
        self.rate_factors: dict[int, float] = {}
        self.now_s = 0.0
        self.limits = 0
        self.rests = False
        self.reached = 0
        self.began = False
        self.job: tuple[int, float] | None = None
        self.event: int | None = None
        self.error: tuple[str, str] | None = None

    @property
    def has_process_failed(self) -> bool:
        """Whether ``error`` is one that a new process may not have, such as a CUDA error."""
        return self.error is not None and self.error[0] in ("", errors.ComputeError.__name__)

    def check(self) -> None:
        """Raise the error that occurred in the reporting process, if any."""
        if self.error is not None:
            name, message = self.error
            raise getattr(errors, name, errors.ComputeError)(message)
