"""Encodes a peer's report for its driver without copying the arrays.

Copying a large state would hold the interpreter lock, and so delay the peer's heartbeats.
"""

import json
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.state import dump_state, extract_arrays, insert_arrays, load_state
from offbeat.runtime.network.protocol.wire import PIECE_BYTES

LENGTH_BYTES = 8  # of the header's length, which comes first
ALIGNMENT = 64  # bytes; every array starts at a multiple of it


def encode_report(fields: dict[str, Any]) -> list[NDArray[np.uint8]]:
    """Return ``fields`` as pieces of at most PIECE_BYTES. Large ones are views of its arrays.

    >>> decode_report(bytearray(np.concatenate(encode_report({"x": {3: np.ones(2)}}))))
    {'x': {3: array([1., 1.])}}
    """
    arrays: dict[str, NDArray] = {}
    tree = extract_arrays(dump_state(fields), arrays)
    layout = {key: (array.dtype.str, array.shape) for key, array in arrays.items()}
    header = json.dumps([tree, layout]).encode()
    first = np.frombuffer(len(header).to_bytes(LENGTH_BYTES, "big") + header, np.uint8)
    parts = []
    for array in (first, *arrays.values()):
        parts += [array.reshape(-1).view(np.uint8), np.zeros(-array.nbytes % ALIGNMENT, np.uint8)]
    return list(_cut_into_pieces(parts))


def _cut_into_pieces(parts: list[NDArray[np.uint8]]) -> Iterator[NDArray[np.uint8]]:
    small: list[NDArray[np.uint8]] = []  # to be joined in one piece
    size = 0
    for part in parts:
        if size and size + len(part) > PIECE_BYTES:
            yield np.concatenate(small)
            small = []
            size = 0
        whole = len(part) - len(part) % PIECE_BYTES
        yield from (part[start : start + PIECE_BYTES] for start in range(0, whole, PIECE_BYTES))
        small.append(part[whole:])
        size += len(part) - whole
    if size:
        yield np.concatenate(small)


def decode_report(data: bytearray) -> dict[str, Any]:
    """Return the fields in the joined pieces ``data``. Their arrays are views of it."""
    end = LENGTH_BYTES + int.from_bytes(data[:LENGTH_BYTES], "big")
    tree, layout = json.loads(data[LENGTH_BYTES:end])
    arrays: dict[str, NDArray] = {}
    for key, (dtype, shape) in layout.items():
        start = end + -end % ALIGNMENT
        arrays[key] = np.ndarray(shape, dtype, data, start)
        end = start + arrays[key].nbytes
    fields: dict[str, Any] = load_state(None, insert_arrays(tree, arrays))
    return fields
