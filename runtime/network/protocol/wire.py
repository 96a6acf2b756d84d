"""The wire format of messages, and their validation.

A message is a header frame followed by one raw frame per array. The header is a msgpack array
with fixed fields: version, run, sender and its incarnation, receiver's incarnation, sequence
number, acknowledgement, kind, arrays (name, dtype, shape, codec, bytes), and the body of that
kind. The header is checked against what this run can need before any payload is read, and
nothing is ever unpickled.

Arrays of up to ``INLINE_BYTES`` are embedded in the header, since a separate frame costs more
than a copy. Arrays larger than ``PIECE_BYTES`` follow in messages of kind "piece", which the
receiver copies into one buffer. That is twice as fast as one long frame, and does not block
other messages.

Between the machines of ``offbeat launch``, a message of up to ``WHOLE_BYTES`` may instead be sent
*whole*, with a frame for every array that is not embedded. The receiver tells that from the number
of frames, and uses them without a copy.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta, Struct
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import decode
from offbeat.core.errors import BadArray, BadHeader, TooLarge, UnknownKind, WrongRun, WrongVersion

VERSION = 1
MAX_HEADER = 2**18  # bytes; a welcome carries the text of an experiment
MAX_ARRAYS = 32
MAX_NAME = 64
MAX_STREAMS = 16  # parallel connections of one channel
MAX_RANK = 4
INLINE_BYTES = 2**12  # 32 such arrays and a body still fit in a header
PIECE_BYTES = 2**20
WHOLE_BYTES = 2**23
CODED_SLACK = (1.25, 2**16)  # a compressed array may be this factor and these bytes above raw size
DTYPES = ("<f4", "<f8", "<f2", "bf16", "<i2", "<i4", "<i8", "|u1")
_NUMPY = {name: np.dtype("<u2" if name == "bf16" else name) for name in DTYPES}

Body = Struct | tuple[Any, ...]  # a kind's struct, or its fields
Buffer = Any  # bytes, bytearray, memoryview or zmq.Frame
Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME)]
Counter = Annotated[int, Meta(ge=0, lt=2**53)]
Memory = Callable[[int], NDArray[np.uint8]]
"""Allocates an uninitialised buffer of the given size."""


class Array(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A header's description of one array."""

    name: Name
    dtype: Literal["<f4", "<f8", "<f2", "bf16", "<i2", "<i4", "<i8", "|u1"]
    shape: Annotated[tuple[Counter, ...], Meta(max_length=MAX_RANK)]
    codec: Literal["raw", "coded"]
    nbytes: Counter
    """The size on the wire. Above ``PIECE_BYTES`` the array is sent in pieces, unless whole."""
    data: bytearray | None = None
    """The bytes of a small array. Others are in the next frame, or in pieces."""


class Header(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The first frame of every message."""

    version: int
    run: Annotated[str, Meta(max_length=MAX_NAME)]
    node: Name
    """The sender."""
    incarnation: Counter
    """The sender's incarnation; 0 if it has none yet."""
    to: Counter
    """The intended incarnation of the receiver; 0 for any."""
    sequence: Counter
    """The position in the reliable channel; 0 for a message outside it."""
    acknowledged: Counter
    """The last sequence number that the sender has received without a gap."""
    kind: Name
    arrays: Annotated[tuple[Array, ...], Meta(max_length=MAX_ARRAYS)]
    body: bytes


class Piece(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The next bytes of the large array that is being sent."""

    offset: Counter


@dataclass(frozen=True)
class ArraySpec:
    """The dtype and shape that an array in a message must have."""

    dtype: str
    shape: tuple[int, ...]
    optional: bool = False
    loose: bool = False
    """Accept a shorter vector, also of <i8 or <f8, and do not decompress. The caller validates."""

    @cached_property
    def nbytes(self) -> int:
        """The size of the uncompressed array."""
        return math.prod(self.shape) * _NUMPY[self.dtype].itemsize


class Kind(NamedTuple):
    """The body and the arrays that one kind of message may carry."""

    body: type[Struct]
    arrays: Mapping[str, ArraySpec] = {}
    stranger: bool = False
    """Whether it is accepted from a sender that does not know the run's identifier."""


class Frames(Struct, frozen=True, gc=False):
    """An encoded message that still lacks its addresses and sequence number."""

    kind: str
    body: bytes
    arrays: tuple[Array, ...] = ()
    frames: tuple[Any, ...] = ()

    def count_bytes(self) -> int:
        """Return about its size on the wire."""
        return len(self.body) + INLINE_BYTES * len(self.arrays) + sum(map(len, self.frames))


class Received(Struct, frozen=True, gc=False):
    """A validated incoming message."""

    head: Header
    body: Any
    arrays: dict[str, NDArray | None]
    missing: list[Array]
    """The arrays whose pieces are still to come. They are None in ``arrays``."""
    piece: memoryview | None = None


_encode = msgspec.msgpack.Encoder().encode
_header = msgspec.msgpack.Decoder(Header)
PIECE = Kind(Piece)


def split_message(
    kind: str,
    body: Body,
    arrays: Mapping[str, NDArray | bytes] | None = None,
    may_be_whole: bool = False,
) -> list[Frames]:
    """Encode a message, and return it followed by the pieces of its large arrays.

    Args:
        kind: The message kind.
        body: Its fields.
        arrays: Name -> an array, or the bytes of a compressed one.
        may_be_whole: Whether to use no pieces, if the arrays have at most ``WHOLE_BYTES``.
    """
    arrays = arrays or {}
    sizes = (one.nbytes if isinstance(one, np.ndarray) else len(one) for one in arrays.values())
    frame_bytes = WHOLE_BYTES if may_be_whole and sum(sizes) <= WHOLE_BYTES else PIECE_BYTES
    headers = []
    frames = []
    pieces = []
    inline_bytes = min(INLINE_BYTES, PIECE_BYTES)
    for name, value in arrays.items():
        if isinstance(value, np.ndarray):
            flat = np.ascontiguousarray(value).data.cast("B")
            dtype: Any = value.dtype.str  # the receiver checks that it is one of DTYPES
            header = Array(name, dtype, value.shape, "raw", flat.nbytes)
        else:
            flat = memoryview(value)
            header = Array(name, "|u1", (flat.nbytes,), "coded", flat.nbytes)
        headers.append(header)
        if flat.nbytes <= inline_bytes:
            header.data = bytearray(flat)
        elif flat.nbytes <= frame_bytes:
            frames.append(flat)
        else:
            for offset in range(0, flat.nbytes, PIECE_BYTES):
                piece = flat[offset : offset + PIECE_BYTES]
                pieces.append(Frames("piece", _encode(Piece(offset)), (), (piece,)))
    return [Frames(kind, _encode(body), tuple(headers), tuple(frames)), *pieces]


def pack(
    message: Frames,
    run: str,
    node: str,
    incarnation: int,
    to: int = 0,
    sequence: int = 0,
    acknowledged: int = 0,
) -> list[Buffer]:
    """Add a header with the given fields to ``message``, and return the frames to send."""
    addressing = (VERSION, run, node, incarnation, to, sequence, acknowledged)
    header = Header(*addressing, message.kind, message.arrays, message.body)
    return [_encode(header), *message.frames]


class Reader:
    """Decodes incoming messages, and rejects any that this run cannot need.

    Args:
        run: The run's identifier; "" if it is not known yet.
        kinds: The valid messages.
        takes_whole: Whether it accepts large arrays that are not in pieces.

    >>> from offbeat.runtime.network.protocol.wire import *
    >>> reader = Reader("", {"piece": PIECE})
    >>> reader.read([b"garbage"])
    Traceback (most recent call last):
    ...
    offbeat.core.errors.BadHeader: the header cannot be read: Expected `array`, got `int`
    """

    def __init__(self, run: str, kinds: Mapping[str, Kind], takes_whole: bool = False) -> None:
        self.run = run
        self._takes_whole = takes_whole
        self.kinds = {**kinds, "piece": PIECE}
        self._bodies = {
            name: msgspec.msgpack.Decoder(kind.body) for name, kind in self.kinds.items()
        }
        member_kinds = [kind for kind in kinds.values() if not kind.stranger]
        specs = [spec for kind in member_kinds for spec in kind.arrays.values()]
        self._in_pieces = any(_max_compressed_bytes(spec) > PIECE_BYTES for spec in specs)

    def read(self, frames: Sequence[Buffer]) -> Received:
        """Decode and validate one message.

        Raises:
            PeerError: It is invalid; the subclass specifies how.
        """
        if not frames:
            raise BadHeader("a message without frames")
        head = _decode_header(frames[0])
        rest = frames[1:]
        kind = self.kinds.get(head.kind)
        if kind is None:
            raise UnknownKind(f'messages of kind "{head.kind}" are not accepted here')
        if head.run != self.run and not kind.stranger:
            raise WrongRun(f'a message of run "{head.run}", not "{self.run}"')
        try:
            body = self._bodies[head.kind].decode(head.body)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise BadHeader(f"the body of {head.kind} cannot be read: {error}") from None
        if kind is PIECE:
            if head.arrays or len(rest) != 1:
                raise BadArray(f"a piece has one frame, not {len(rest)}")
            part = memoryview(rest[0])
            if not 0 < part.nbytes <= PIECE_BYTES:
                raise TooLarge(f"a piece of {part.nbytes} bytes; at most {PIECE_BYTES}")
            if not self._in_pieces:
                raise BadArray("no array of this run is large enough to come in pieces")
            return Received(head, body, {}, [], part)
        frame_bytes = WHOLE_BYTES if self._takes_whole and _is_whole(head, rest) else PIECE_BYTES
        arrays, missing = _decode_arrays(head, kind.arrays, rest, frame_bytes)
        return Received(head, body, arrays, missing)


def _decode_header(frame: Buffer) -> Header:
    size = len(frame)
    if size > MAX_HEADER:
        raise TooLarge(f"a header of {size} bytes; at most {MAX_HEADER}")
    try:
        head = _header.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        # In every version, a header is a msgpack fixarray (0x9_) that starts with a small integer.
        start = bytes(memoryview(frame)[:2])
        if size > 1 and start[0] >> 4 == 9 and start[1] < 128 and start[1] != VERSION:
            raise WrongVersion(_describe_versions(start[1])) from None
        raise BadHeader(f"the header cannot be read: {error}") from None
    if head.version != VERSION:
        raise WrongVersion(_describe_versions(head.version))
    return head


def _describe_versions(theirs: int) -> str:
    return f"it uses version {theirs} of the protocol, but this side uses version {VERSION}"


def _is_whole(head: Header, frames: Sequence[Buffer]) -> bool:
    sizes = [header.nbytes for header in head.arrays if header.data is None]
    return len(sizes) == len(frames) and sum(sizes) <= WHOLE_BYTES


def _decode_arrays(
    head: Header, specs: Mapping[str, ArraySpec], frames: Sequence[Buffer], frame_bytes: int
) -> tuple[dict[str, NDArray | None], list[Array]]:
    """Return views of a message's arrays by name, and the headers of those still to come."""
    by_name: dict[str, NDArray | None] = {}
    missing: list[Array] = []
    used = 0
    for header in head.arrays:
        spec = specs.get(header.name)
        if spec is None or header.name in by_name:
            raise BadArray(f'{head.kind} has no array "{header.name}", or has it twice')
        check(header, spec, head.kind)
        if header.nbytes > frame_bytes:
            by_name[header.name] = None
            missing.append(header)
            continue
        flat: Buffer = header.data
        if flat is None:
            if used == len(frames):
                raise BadArray(f"{head.kind} lacks the frame of {header.name}")
            flat = frames[used]
            used += 1
        if len(flat) != header.nbytes:
            raise BadArray(f"{header.name} has {len(flat)} bytes; its header says {header.nbytes}")
        by_name[header.name] = decode_array(header, spec, flat)
    if used != len(frames):
        raise BadArray(f"{head.kind} has {len(frames)} frames for {used} arrays")
    for name, spec in specs.items():
        if name not in by_name and not spec.optional:
            raise BadArray(f"{head.kind} lacks {name}")
    return by_name, missing


def check(header: Array, spec: ArraySpec, kind: str) -> None:
    """Raise BadArray or TooLarge unless ``header`` matches ``spec``."""
    if header.codec == "coded":
        if not 0 < header.nbytes <= _max_compressed_bytes(spec):
            raise TooLarge(f"{kind}.{header.name} has {header.nbytes} coded bytes for {spec}")
        return
    if spec.loose and header.dtype in (spec.dtype, "<i8", "<f8") and len(header.shape) == 1:
        spec = ArraySpec(header.dtype, (min(header.shape[0], spec.shape[0]),))
    if header.dtype != spec.dtype or header.shape != spec.shape:
        raise BadArray(
            f"{kind}.{header.name} is {header.dtype}{list(header.shape)}, not "
            f"{spec.dtype}{list(spec.shape)}"
        )
    if header.nbytes != spec.nbytes:
        raise BadArray(f"{kind}.{header.name} has {header.nbytes} bytes, not {spec.nbytes}")


def _max_compressed_bytes(spec: ArraySpec) -> int:
    factor, slack = CODED_SLACK
    return int(factor * spec.nbytes + slack)


def decode_array(header: Array, spec: ArraySpec, flat: Buffer) -> NDArray:
    """Return the array in ``flat``, whose header was validated; a view if it is raw and aligned."""
    if header.codec == "raw":
        array: NDArray = np.ndarray(header.shape, _NUMPY[header.dtype], flat)
        return array if array.flags.aligned else array.copy()
    if spec.loose:
        return np.frombuffer(flat, np.uint8)
    row = decode([flat], math.prod(spec.shape)).dense()
    if row.dtype.str != spec.dtype:
        raise BadArray(f"{header.name} holds {row.dtype.str}, not {spec.dtype}")
    return row.reshape(spec.shape)


def make_blank(nbytes: int) -> NDArray[np.uint8]:
    """Return an uninitialised buffer."""
    return np.empty(nbytes, np.uint8)


class Assembly:
    """Reassembles large arrays from the messages of one channel, which must be in order.

    Args:
        kinds: The valid messages.
        memory: Allocates the buffer of a large array.
    """

    def __init__(self, kinds: Mapping[str, Kind], memory: Memory = make_blank) -> None:
        self._kinds = kinds
        self._memory = memory
        self._message: Received | None = None  # the one whose pieces are arriving
        self._buffer: NDArray[np.uint8] = np.empty(0, np.uint8)
        self._filled = 0

    def take(self, message: Received) -> Received | None:
        """Return ``message`` or the message that this piece completes; None if pieces are missing.

        Raises:
            PeerError: A piece is out of place or cannot be decoded.
        """
        part = message.piece
        if self._message is None:
            if part is not None:
                raise BadArray("a piece without a message")
            if not message.missing:
                return message
            self._message = message
            self._allocate_buffer()
            return None
        if part is None:
            raise BadArray(f"a {message.head.kind} between the pieces of another message")
        start = message.body.offset
        end = message.body.offset + part.nbytes
        if start != self._filled or end > len(self._buffer):
            raise BadArray(f"a piece at {start} to {end}, where {self._filled} comes next")
        self._buffer[start:end] = np.frombuffer(part, np.uint8)
        self._filled = end
        if end < len(self._buffer):
            return None
        whole = self._message
        header = whole.missing.pop(0)
        spec = self._kinds[whole.head.kind].arrays[header.name]
        whole.arrays[header.name] = decode_array(header, spec, self._buffer.data)
        if whole.missing:
            self._allocate_buffer()
            return None
        self._message = None
        self._buffer = np.empty(0, np.uint8)
        return whole

    def _allocate_buffer(self) -> None:
        assert self._message is not None
        header = self._message.missing[0]
        spec = self._kinds[self._message.head.kind].arrays[header.name]
        # Compressed arrays get buffers of one size, so that freed memory is reused. A gossip peer's
        # stay compressed, and so never need that much.
        is_decoded = header.codec == "coded" and not spec.loose
        capacity = _max_compressed_bytes(spec) if is_decoded else header.nbytes
        self._buffer = self._memory(capacity)[: header.nbytes]
        self._filled = 0
