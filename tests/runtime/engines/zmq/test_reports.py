"""A report reaches the driver unchanged, and its large arrays are not copied on the way out."""

import numpy as np

from offbeat.core.state import dump_state, hash_tree
from offbeat.runtime.engines.zmq.protocol.wire import PIECE_BYTES
from offbeat.runtime.engines.zmq.reports import decode_report, encode_report


def test_arrays_of_any_shape_survive():
    large = np.arange(PIECE_BYTES // 2 + 3, dtype=np.float64)
    odd = [np.zeros((0, 7)), np.float32(2), np.array([True]), np.eye(3, dtype=np.int16).T, b"abc"]
    fields = {"answers": {1: (0.5, large, None)}, "odd": odd, "again": large[::2]}
    pieces = encode_report(fields)
    assert all(0 < len(piece) <= PIECE_BYTES for piece in pieces)
    assert sum(np.shares_memory(piece, large) for piece in pieces) == 4
    decoded = decode_report(bytearray(np.concatenate(pieces)))
    assert hash_tree(dump_state(decoded)) == hash_tree(dump_state(fields))
    assert decoded["answers"][1][1].flags.aligned
