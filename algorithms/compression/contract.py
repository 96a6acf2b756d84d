"""Base classes of compressors and their messages, and the decoder of the wire format.

A compressor maps x in R^d to a message. It is *contractive* with alpha in (0, 1] if

    E ||C(x) - x||^2 <= (1 - alpha) ||x||^2,

and *unbiased* with omega >= 0 if E Q(x) = x and E ||Q(x) - x||^2 <= omega ||x||^2. Some are
both, and some (sign, hard threshold) are neither. C(x) is exactly what the receiver decodes:
``decode(message.encode()).dense()`` is bitwise identical to ``message.dense()``.

Each row is encoded as one frame: an 8-byte header (magic, version and codec as one byte each,
a byte with the dtype in bit 0 and the high 7 bits of d above it, and the low 32 bits of d),
followed by the codec's payload. Messages nest; a sparse message contains a message of its values.
"""

import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from inspect import isabstract
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, overload

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import add_entries, add_values, move_positions, pieces
from offbeat.algorithms.compression.coding import BitReader
from offbeat.core.array_types import Array, as_declared
from offbeat.core.capabilities import Capabilities, get_declared
from offbeat.core.catalog import import_part
from offbeat.core.errors import ConfigError, PeerError
from offbeat.core.registry import Registry, Spec
from offbeat.core.tensors import (
    concatenate,
    dtype_of,
    get_namespace,
    is_finite,
    is_tensor,
    to_device,
    to_numpy,
)

if TYPE_CHECKING:
    import torch


__all__ = [
    "Coded",
    "Compressor",
    "Message",
    "Stack",
    "codec",
    "decode",
    "error_of",
    "header",
    "made",
    "nest",
    "nested",
    "overflow",
    "pieces",
    "together",
]

COMPRESSORS = Registry("compressor", group="offbeat.compressors", has_catalog=True)

MAX_ENTRIES = 2**39 - 1  # of a row; the most that a header can declare
MAX_PARAMETERS = 2**30  # of a row whose receiver does not specify the length that it expects
MAX_ROWS = 2**20
MAX_NESTING = 6  # depth of messages inside messages; a sum holds two per level
MAX_MEASURED = 2**20  # entries on which the error is measured; longer rows have no smaller error
ROWS_MEASURED = 64

PURE = Capabilities(batch_invariant=True, mutates_inputs=False)
"""The capabilities of a compressor that treats rows independently and never modifies them."""

_HEADER = struct.Struct("<BBBBI")
HEADER = _HEADER.size
MAGIC = 0xFB
VERSION = 1
_DTYPES = (np.dtype(np.float32), np.dtype(np.float64))

Shapes = Sequence[tuple[int, ...]]  # the shapes of the tensors that make up a row
Frame = bytes | bytearray | memoryview
Entries = tuple[NDArray, NDArray]  # ascending positions in the flattened rows, and their values
Random = np.random.Generator | Sequence[np.random.Generator]


class Message(ABC):
    """A compressed array of ``n`` rows with ``d`` entries each."""

    n: int
    d: int
    dtype: np.dtype
    lead: tuple[int, ...]
    """The leading dimensions of the original array; their product is n."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if "_rows" in vars(cls):  # inherited shortcuts would decode as the parent does
            for name in ("is_finite", "_rows_on_device", "_is_sparse", "_add_rows", "_as_blocks"):
                if name not in vars(cls):
                    setattr(cls, name, vars(Message)[name])

    def __init__(self, n: int, d: int, dtype: np.dtype) -> None:
        self.n = n
        self.d = d
        self.dtype = dtype
        self.lead = (n,)

    @overload
    def dense(self, device: None = None) -> NDArray: ...

    @overload
    def dense(self, device: "torch.device") -> "torch.Tensor": ...

    def dense(self, device: "torch.device | None" = None) -> Array:
        """Return the decompressed values ``[..., d]``, as a tensor if ``device`` is given."""
        with np.errstate(all="ignore"):  # a peer may combine finite numbers into infinite ones
            rows = self._rows() if device is None else self._rows_on_device(device)
            return rows.reshape(*self.lead, self.d)

    def add_to(self, target: Array, scale: float = 1.0) -> None:
        """Add ``scale * dense()`` to ``target`` in place. Sparse messages are added by index.

        The result is bitwise that of ``target += scale * dense()``, except for the sign of zeros.

        >>> target = np.ones(3)
        >>> made("topk(1)").compress(np.array([1.0, -4.0, 2.0])).add_to(target, 0.5)
        >>> target
        array([ 1., -1.,  1.])

        Args:
            target: An array, or a tensor on any device, of the shape of ``dense()``.
            scale: A finite factor.

        Raises:
            ConfigError: ``target`` has another shape.
        """
        if tuple(target.shape[-1:]) != (self.d,) or math.prod(target.shape[:-1]) != self.n:
            raise ConfigError(
                f"add_to: the target has shape {list(target.shape)}, but the message has shape "
                f"{[*self.lead, self.d]}."
            )
        is_contiguous = target.is_contiguous() if is_tensor(target) else target.flags.c_contiguous
        with np.errstate(all="ignore"):
            if is_contiguous:
                self._add_rows(target.reshape(self.n, self.d), float(scale))
            else:  # reshaping it would make a copy
                add_values(target, self._rows_like(target).reshape(target.shape), float(scale))

    def is_finite(self) -> bool:
        """Return whether all of ``dense()`` is finite, without making a sparse message dense."""
        with np.errstate(all="ignore"):
            return is_finite(self._entries()[1] if self._is_sparse() else self._rows())

    @property
    def nbytes(self) -> int:
        """Total size of the encoded message in bytes."""
        return int(self.sizes.sum())

    @property
    @abstractmethod
    def sizes(self) -> NDArray[np.int64]:
        """The length in bytes of each row's frame, ``[n]``, computed without encoding."""

    @abstractmethod
    def encode(self) -> list[bytes]:
        """Return one frame per row. ``decode`` reads them back."""

    @classmethod
    def _together(cls, messages: Sequence[Any]) -> "Message":
        """Concatenate messages that are all of this class."""
        return Stack(messages)

    def _join_payloads(self) -> bytes:
        """Return the frames of all rows, each without its header."""
        return b"".join(frame[HEADER:] for frame in self.encode())

    @abstractmethod
    def _rows(self) -> NDArray:
        """Return the decompressed rows ``[n, d]``."""

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        """Return exactly the values of ``_rows`` as a tensor on ``device``."""
        return to_device(self._rows(), device)

    def _rows_like(self, x: Array) -> Array:
        """Return the decompressed rows as an array, or on the device of ``x`` if it is a tensor."""
        return self._rows_on_device(x.device) if is_tensor(x) else self._rows()

    def _as_blocks(self, like: Array) -> Any:
        """Return its only row as a ``BlockMessage`` beside ``like``, or None if it is none."""
        return None

    def _is_sparse(self) -> bool:
        """Return whether the message implements ``_entries``."""
        return False

    def _entries(self) -> Entries:
        """Return the entries that a sparse message holds. All others are zero."""
        raise NotImplementedError

    def _add_rows(self, target: Array, scale: float) -> None:
        """Add ``scale`` times the decompressed rows to the contiguous ``target [n, d]``."""
        if self._is_sparse():
            add_entries(target, *self._entries(), scale)
        else:
            add_values(target, self._rows_like(target), scale)


class Joined(Message):
    """Base class of messages whose flattened rows are those of their parts, one after another."""

    @abstractmethod
    def _list_parts(self) -> Sequence[Message]:
        """Return the parts in order."""

    def is_finite(self) -> bool:
        return all(part.is_finite() for part in self._list_parts())

    def _rows(self) -> NDArray:
        flat = np.concatenate([part._rows().reshape(-1) for part in self._list_parts()])
        return flat.reshape(self.n, self.d)

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        if self._is_sparse():  # one copy to the device, instead of one for each part
            positions, values = self._entries()
            on_device = to_device(values, device)
            flat = on_device.new_zeros(self.n * self.d)
            flat[move_positions(positions, len(flat), device)] = on_device
            rows: torch.Tensor = flat.reshape(self.n, self.d)
            return rows
        parts = [part._rows_on_device(device).reshape(-1) for part in self._list_parts()]
        return concatenate(parts).reshape(self.n, self.d)

    def _is_sparse(self) -> bool:
        return all(part._is_sparse() for part in self._list_parts())

    def _entries(self) -> Entries:
        positions = []
        values = []
        first = 0
        for part in self._list_parts():
            part_positions, part_values = part._entries()
            positions.append(part_positions + first)
            values.append(part_values)
            first += part.n * part.d
        return np.concatenate(positions), np.concatenate(values)

    def _add_rows(self, target: Array, scale: float) -> None:
        if self._is_sparse():  # one copy to the device, instead of one for each part
            super()._add_rows(target, scale)
            return
        flat = target.reshape(-1)
        first = 0
        for part in self._list_parts():
            end = first + part.n * part.d
            part._add_rows(flat[first:end].reshape(part.n, part.d), scale)
            first = end


class Coded(Message):
    """Base class of messages whose rows all use one codec. Register subclasses with ``codec``."""

    codec: ClassVar[int]

    @property
    def sizes(self) -> NDArray[np.int64]:
        sizes = HEADER + self._sizes()
        return sizes if isinstance(sizes, np.ndarray) else np.full(self.n, sizes)

    @classmethod
    def head(cls, dtype: np.dtype, d: int) -> bytes:
        """Return the frame header for a row of ``d`` entries of ``dtype``."""
        high, low = divmod(d, 2**32)
        return _HEADER.pack(MAGIC, VERSION, cls.codec, high << 1 | _DTYPES.index(dtype), low)

    def encode(self) -> list[bytes]:
        head = self.head(self.dtype, self.d)
        return [b"".join((head, payload)) for payload in self._payloads()]

    @abstractmethod
    def _sizes(self) -> int | NDArray[np.int64]:
        """Return each row's payload size ``[n]``, or one number if all are equal."""

    @abstractmethod
    def _payloads(self) -> Sequence[Frame]:
        """Return each row's payload, the bytes that follow the header."""

    @classmethod
    @abstractmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        """Decode one row's payload, at nesting level ``depth``."""

    @classmethod
    def _read_rows(
        cls, source: BitReader, n: int, d: int, dtype: np.dtype, depth: int
    ) -> list[Message]:
        """Decode the payloads of ``n`` rows that share one header."""
        return [cls._read(source, d, dtype, depth) for _ in range(n)]


CODECS: dict[int, type[Coded]] = {}  # those whose modules have been imported
CodedT = TypeVar("CodedT", bound=Coded)


def codec(number: int) -> Callable[[type[CodedT]], type[CodedT]]:
    """Return a class decorator that registers a message class under a wire codec ``number``."""

    def decorate(cls: type[CodedT]) -> type[CodedT]:
        import_part("codec", str(number))
        assert number not in CODECS
        cls.codec = number
        CODECS[number] = cls
        return cls

    return decorate


class Stack(Joined):
    """A concatenation of messages whose rows differ in codec or size."""

    def __init__(self, rows: Sequence[Message]) -> None:
        super().__init__(sum(row.n for row in rows), rows[0].d, rows[0].dtype)
        self.rows = rows

    def _list_parts(self) -> Sequence[Message]:
        return self.rows

    @property
    def sizes(self) -> NDArray[np.int64]:
        return np.concatenate([row.sizes for row in self.rows])

    def encode(self) -> list[bytes]:
        return [frame for row in self.rows for frame in row.encode()]


def together(messages: Sequence[Message]) -> Message:
    """Return one message that holds the rows of all ``messages``, in order."""
    kinds = {type(message) for message in messages}
    return (kinds.pop() if len(kinds) == 1 else Stack)._together(messages)


def header(source: BitReader, most: int) -> tuple[type[Coded], np.dtype, int]:
    """Read a frame header and return its message class, dtype and row length d.

    Raises:
        PeerError: The header is invalid, or d exceeds ``most``.
    """
    magic, version, number, mixed, low = _HEADER.unpack(source.take(HEADER))
    high, dtype_index = divmod(mixed, 2)
    d = high << 32 | low
    if (magic, version) != (MAGIC, VERSION):
        raise PeerError(
            f"A frame has magic and version {magic}, {version}; expected {MAGIC}, {VERSION}."
        )
    if number not in CODECS:
        import_part("codec", str(number))
    if number not in CODECS:
        raise PeerError(f"A frame has unknown codec {number}.")
    if d > most:
        raise PeerError(f"A frame declares d = {d}, but at most {most} is allowed.")
    return CODECS[number], _DTYPES[dtype_index], d


def nested(source: BitReader, depth: int, dtype: np.dtype, most: int) -> Message:
    """Read a message of ``dtype`` and at most ``most`` entries, nested at level ``depth``.

    Raises:
        PeerError: The message is malformed, too long or nested too deeply.
    """
    if depth == MAX_NESTING:
        raise PeerError(f"A frame nests deeper than {MAX_NESTING} messages.")
    cls, inner_dtype, d = header(source, most)
    if inner_dtype != dtype:
        raise PeerError(f"A frame holds {inner_dtype} inside {dtype}.")
    return cls._read(source, d, dtype, depth + 1)


def decode(frames: Sequence[Frame], d: int | None = None) -> Message:
    """Decode frames from ``Message.encode``. One frame gives shape ``[d]``, and n give ``[n, d]``.

    A frame of a few bytes can declare a large d, and memory use grows with d. Pass the expected
    ``d`` for frames from the network: any other is then rejected before anything is allocated.

    >>> import numpy as np
    >>> message = COMPRESSORS.parse("topk(1)").compress(np.array([1.0, -3.0]), None)
    >>> decode(message.encode()).dense()
    array([ 0., -3.])
    >>> decode([b"what?"])
    Traceback (most recent call last):
    ...
    offbeat.PeerError: A frame ends 3 byte(s) early.

    Args:
        frames: One bytes-like object per row.
        d: The required length of every row. None accepts any up to 2**30; longer rows need it.

    Raises:
        PeerError: A frame is malformed or has the wrong length.
    """
    if not 0 < len(frames) <= MAX_ROWS:
        raise PeerError(f"A message has {len(frames)} frames; 1 to {MAX_ROWS} are allowed.")
    rows: list[Message] = []
    for frame in frames:
        source = BitReader(frame)
        cls, dtype, size = header(source, MAX_ENTRIES if d else MAX_PARAMETERS)
        if rows and (size, dtype) != (rows[0].d, rows[0].dtype):
            raise PeerError("The frames of one message differ in d or dtype.")
        if size == 0 or size != (d or size):
            raise PeerError(f"A frame is for d = {size}, not {d or '1 or more'}.")
        rows.append(cls._read(source, size, dtype, 0))
        source.end()
    if len(rows) > 1:
        return Stack(rows)
    rows[0].lead = ()
    return rows[0]


class NotFinite(ConfigError):
    """Raised by ``_compress`` for input that is not finite. ``compress`` names the compressor."""

    def __init__(self, message: str = "A compressor cannot compress values that are not finite."):
        super().__init__(message)


class Compressor(ABC):
    """Base class of compressors. A subclass implements ``_compress``.

    Compressors keep no state, and take all randomness from the caller's generator. ``_compress``
    receives a copy of the input unless the class declares ``Capabilities(mutates_inputs=False)``.
    """

    spec: Spec | None = None
    _KEYS = MappingProxyType({"compresses_on_device": "apart"})  # in checkpoints
    depth = 0
    """How deeply its messages nest."""
    draws = True
    """Whether it needs a random generator."""
    compresses_on_device = False
    """Whether ``_compress`` accepts device tensors. If not, they are first copied to the host.

    A subclass of a built-in compressor has to declare it again.
    """
    batched = True
    """Whether compressing many rows in one call uses the same random numbers as row by row."""
    # Whether the copies of a gossip link start as the nodes' common model, and not as zeros. The
    # compressors of release 0.8 keep their results, so their first message is the whole model.
    _starts_from_model = False

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        # What a built-in compressor declares says nothing about the methods of its subclass.
        owner = next(base for base in cls.__mro__ if "compresses_on_device" in vars(base))
        if owner is not cls and owner.__module__.startswith("offbeat.") and not isabstract(owner):
            cls.compresses_on_device = False

    @property
    def default_feedback(self) -> str:
        """The error feedback that ``compressed`` uses with it if none is named."""
        return "ef21"

    def for_shapes(self, shapes: Shapes) -> "Compressor":
        """Return the compressor for rows made of tensors of these shapes; most ignore them."""
        return self

    def alpha(self, d: int) -> float | None:
        """Return the contraction parameter for ``d`` entries, or None if it is not contractive."""
        return None

    def omega(self, d: int) -> float | None:
        """Return the variance parameter for ``d`` entries, or None if it is biased."""
        return None

    def compress(self, x: Array, rng: Random | None = None) -> Message:
        """Compress each row of ``x [..., d]`` separately, without modifying it.

        With one generator, the result is the same as compressing the rows one after another.

        Args:
            x: Finite float32 or float64 values, as an array or a tensor on any device.
            rng: A generator, or one per row. Deterministic compressors accept None.

        Returns:
            The message. Its ``dense()`` gives C(x), and its ``encode()`` the wire format.

        Raises:
            ConfigError: ``x`` is empty, not finite or of another dtype, or ``rng`` is missing.
        """
        if is_tensor(x):
            x = x.detach()
            is_supported = str(x.dtype) in ("torch.float32", "torch.float64")
        else:
            x = np.asarray(x)
            is_supported = x.dtype in _DTYPES
        if not is_supported or x.ndim == 0 or 0 in x.shape:
            raise ConfigError(
                f"{self} compresses float32 or float64 of shape [..., d], not {x.dtype} of shape "
                f"{list(x.shape)}."
            )
        *lead, d = x.shape
        if d > MAX_ENTRIES:
            raise ConfigError(f"{self} compresses rows of at most {MAX_ENTRIES} entries, not {d}.")
        if not self.compresses_on_device:
            x = to_numpy(x)
        rows = (x if is_tensor(x) else np.ascontiguousarray(x)).reshape(-1, d)
        declared = get_declared(self)
        if declared is None or declared.mutates_inputs:
            rows = get_namespace(rows).asarray(rows, copy=True)
        try:
            with np.errstate(all="ignore"):
                if not self._checks_finiteness() and not is_finite(rows):
                    raise NotFinite
                message = self._compress_with_generators(as_declared(rows), rng)
        except NotFinite:
            raise ConfigError(f"{self} cannot compress values that are not finite.") from None
        message.lead = tuple(lead)
        return message

    def _compress_difference(self, x: Array, h: Array, rng: Random | None) -> Message:
        """Compress ``x - h``, both ``[d]``. A subclass may do so without storing that vector."""
        return self.compress(x - h, rng)

    def _find_block_code(self, d: int) -> Any:
        """Return the ``BlockCode`` of ``d`` entries, if such messages can stay on a device."""
        return None

    def _compress_to_blocks(
        self, x: Array, h: Array | None, rng: np.random.Generator | None
    ) -> Any:
        """Return the ``BlockMessage`` of ``x [d]`` or ``x - h``, without waiting for a device."""
        raise NotImplementedError

    def _prepare(self, d: int, dtype: np.dtype) -> None:
        """Load the compiled loops for rows of ``d`` entries on the host, before the first step."""
        return None

    def _checks_finiteness(self) -> bool:
        """Return whether ``_compress`` raises ``NotFinite`` itself, which saves a pass over x.

        A class that does so returns True only for itself, since a subclass may compress otherwise.
        """
        return False

    def _compress_with_generators(self, rows: NDArray, rng: Random | None) -> Message:
        """Compress ``rows [n, d]`` in one call if the generators allow it, else one by one."""
        if not self.draws:
            return self._compress(rows, _NO_RNG)
        if isinstance(rng, np.random.Generator):
            if self.batched or len(rows) == 1:
                return self._compress(rows, rng)
            return Stack([self._compress(row[None], rng) for row in rows])
        if rng is None or len(rng) != len(rows):
            raise ConfigError(f"{self} is random. Pass a generator, or one for each row.")
        pairs = zip(rows, rng, strict=True)
        return Stack([self._compress(row[None], row_rng) for row, row_rng in pairs])

    @abstractmethod
    def _compress(self, x: NDArray, rng: np.random.Generator) -> Message:
        """Compress the finite, contiguous ``x [n, d]``. The message must not keep a view of it."""

    def __str__(self) -> str:
        return str(self.spec or type(self).__name__)


class WarmStarted(Compressor):
    """A compressor that starts from what it found for the same worker's previous message."""

    warm_size: int
    """How many numbers each worker stores between two messages. They are zero at first."""

    @abstractmethod
    def compress_warm(
        self, x: Array, generators: Sequence[np.random.Generator], warm: NDArray
    ) -> Message:
        """Compress the finite ``x [n, d]``, and update ``warm [n, warm_size]`` in place."""


_NO_RNG = np.random.default_rng(0)  # a placeholder for deterministic compressors


def is_rotated(compressor: Compressor | None) -> bool:
    """Return whether an all-reduce sends its parts as ``RotatedRows``, as its own class declares.

    They suit only a mean of gradients.
    """
    return "_rotated_bits" in vars(type(compressor))


def is_identity(compressor: Compressor) -> bool:
    """Return whether the compressor's own class declares ``is_identity = True``.

    The runtime skips such a compressor. Subclasses do not inherit the declaration, because they
    may override ``_compress``.
    """
    return bool(vars(type(compressor)).get("is_identity", False))


def made(given: "str | Compressor") -> Compressor:
    """Return the compressor for a spec string, or ``given`` itself if it already is one."""
    return COMPRESSORS.parse(given) if isinstance(given, str) else given


def error_of(compressor: Compressor, d: int) -> float:
    """Measure E ||C(x) - x||^2 / E ||x||^2 on small Gaussian vectors of ``d`` entries.

    Worst-case bounds are pessimistic: the omega of qsgd(16) reaches 1 at d = 256, but its error
    on a Gaussian does so only at d = 1,600.
    """
    d = min(d, MAX_MEASURED)
    rng = np.random.default_rng(0)
    rows = min(ROWS_MEASURED, MAX_MEASURED // d)
    x = rng.standard_normal((rows, d), np.float32) * np.float32(1e-6)  # far below any threshold
    error = compressor.compress(x, rng).dense() - x
    return float(np.vecdot(error, error).sum() / np.vecdot(x, x).sum())


def nest(*inner: Compressor) -> int:
    """Return the nesting depth of a message that wraps messages of the ``inner`` compressors.

    Raises:
        ConfigError: The decoder would reject that depth.
    """
    depth = 1 + max(compressor.depth for compressor in inner)
    if depth > MAX_NESTING:
        raise ConfigError(f"Compressors nest {depth} deep, but at most {MAX_NESTING} is allowed.")
    return depth


def overflow(compressor: Compressor, values: Array) -> None:
    """Raise ConfigError if intermediate ``values`` of ``compressor`` have overflowed."""
    if not get_namespace(values).isfinite(values).all():
        raise ConfigError(f"{compressor} received numbers too large for {dtype_of(values)}.")
