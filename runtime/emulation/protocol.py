"""What the hub of an emulation and its machines send each other over a Unix socket.

    machine: Hello              hub: Welcome
    hub: Turn                   machine: Report, once both its threads wait again

All times are whole nanoseconds, so that equal times compare equal however they were added up.
"""

import math
import socket
import struct

import msgspec

SOCKET = "hub"  # in the emulation's folder
NEVER_NS = 2**63 - 1
LENGTH = struct.Struct("Q")


def to_ns(seconds: float) -> int:
    """Return a time in nanoseconds; ``NEVER_NS`` for inf."""
    return NEVER_NS if seconds * 1e9 >= NEVER_NS else round(seconds * 1e9)


def to_s(nanoseconds: int) -> float:
    """Invert ``to_ns``."""
    return math.inf if nanoseconds >= NEVER_NS else nanoseconds / 1e9


class Record(msgspec.Struct, tag=True, array_like=True, gc=False):
    """Base class of all that travels."""


class Message(Record):
    """A message to or from the machine ``peer``, which occupies a link with ``nbytes``.

    Attributes:
        body: Only the receiving machine decodes it.
        has_values: Whether it has values of the model's size, and not only notes.
        delay_ns: If set, it takes exactly so long, and occupies no link.
        latency_share: The part of its route's latency that applies to it.
        lead_ns: How much earlier it arrives once all machines are in a free evaluation.
        is_gossip: Whether such an evaluation's messages may overtake it.
    """

    peer: int
    nbytes: int
    body: msgspec.Raw
    has_values: bool = False
    delay_ns: int | None = None
    latency_share: float = 1.0
    lead_ns: int = 0
    is_gossip: bool = False


class LinkChange(Record):
    """The link to the machine ``peer`` has come up or gone down."""

    peer: int
    is_up: bool


class OpenLinks(Record):
    """The machine can be reached from now on."""


class CloseLinks(Record):
    """The machine closes its links, after they have delivered what it has sent."""


class ResetLink(Record):
    """The machine drops its link to ``peer``, which comes up again later."""

    peer: int


Arrival = Message | LinkChange
LinkRequest = Message | OpenLinks | CloseLinks | ResetLink


class Hello(Record):
    """A new process of the machine with this ``index`` has connected."""

    index: int


class Welcome(Record):
    """The hub's reply to ``Hello``."""

    start_ns: int  # the time of the script's first turn
    batches: int  # that the machine's earlier processes have begun


class Turn(Record):
    """The hub lets a machine do all that is due at the time ``now_ns``.

    Attributes:
        arrivals: What its links have brought since its last turn.
        origin_ns: When the run's first batch began; ``NEVER_NS`` before that.
        all_have_models: Whether the first copies of the model are complete.
        any_has_links: Whether some machine's links are open.
        wakes_script: Whether a script that waits for a condition should check that again.
        values_due_ns: When the last values arrive that any machine has sent so far.
    """

    now_ns: int
    arrivals: list[Arrival]
    origin_ns: int
    all_have_models: bool
    any_has_links: bool
    wakes_script: bool
    values_due_ns: int = 0


class Report(Record):
    """A machine has ended its turn.

    Attributes:
        due_ns: When it needs its next turn, unless something arrives earlier.
        requests: What it has done with its links, in order.
        batches: How many it has begun, over all its restarts.
        origin_ns: As in ``Turn``, or the current time if it has begun the run's first batch.
        has_model: Whether it has joined the others, and has their model.
        is_stalled: Whether it has stopped waiting for its script, which sleeps or hangs.
        runs_alone: Whether no other machine may compute during its turns.
        is_evaluating: Whether its script is in an evaluation that the fleet makes free.
    """

    due_ns: int = NEVER_NS
    requests: list[LinkRequest] = []
    batches: int = 0
    origin_ns: int = NEVER_NS
    has_model: bool = False
    is_stalled: bool = False
    runs_alone: bool = False
    is_evaluating: bool = False


class TurnRequest(Record):
    """Something outside the emulation, such as a signal, has woken a machine between its turns."""


FromHub = Welcome | Turn
FromMachine = Hello | Report | TurnRequest


class Connection[T]:
    """One end of a stream ``socket``, whose other end sends what the ``decoder`` reads."""

    def __init__(self, stream: socket.socket, decoder: "msgspec.msgpack.Decoder[T]") -> None:
        self.socket = stream
        self._decoder = decoder
        self._encoder = msgspec.msgpack.Encoder()

    def send(self, record: Record) -> None:
        """Write a record. Raises OSError if the other end is gone."""
        data = bytearray(LENGTH.size)
        self._encoder.encode_into(record, data, LENGTH.size)
        LENGTH.pack_into(data, 0, len(data) - LENGTH.size)
        self.socket.sendall(data)

    def receive(self) -> T:
        """Wait for the next record. Raises OSError if the other end is gone."""
        (length,) = LENGTH.unpack(self._read(LENGTH.size))
        return self._decoder.decode(self._read(length))

    def _read(self, length: int) -> bytearray:
        data, done = bytearray(length), 0
        while done < length:
            count = self.socket.recv_into(memoryview(data)[done:], 0, socket.MSG_WAITALL)
            if not count:
                raise ConnectionResetError("the connection was closed")
            done += count
        return data
