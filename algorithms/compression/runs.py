"""Messages of a few runs of x, as modules are: zero elsewhere."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.coding import BitReader
from offbeat.algorithms.compression.contract import Coded, Message, codec, nested
from offbeat.core.errors import PeerError

__all__ = ["Runs"]


@codec(17)
class Runs(Coded):
    """Values ``[1, m]`` of runs, one after the other."""

    def __init__(self, d: int, runs: Sequence[slice], values: Message) -> None:
        super().__init__(1, d, values.dtype)
        self.runs, self.values = runs, values

    def _rows(self) -> NDArray:
        x, values, at = np.zeros((1, self.d), self.dtype), self.values._rows(), 0
        for run in self.runs:
            end = at + run.stop - run.start
            x[:, run], at = values[:, at:end], end
        return x

    def _sizes(self) -> NDArray[np.int64]:
        return 4 + 8 * len(self.runs) + self.values.sizes

    def _payloads(self) -> list[bytes]:
        ends = np.array([(run.start, run.stop) for run in self.runs], "<u4").tobytes()
        return [len(self.runs).to_bytes(4, "little") + ends + self.values.encode()[0]]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        ends = source.array("<u4", 2 * source.number("<u4")).tolist()
        if not ends or ends != sorted(ends) or ends[-1] > d:
            raise PeerError(f"a frame has runs that are none of 0..{d}")
        runs = [slice(*pair) for pair in zip(ends[::2], ends[1::2], strict=True)]
        size = sum(run.stop - run.start for run in runs)
        values = nested(source, depth, dtype, size)
        if values.d != size:
            raise PeerError(f"a frame has {values.d} numbers for runs of {size}")
        return cls(d, runs, values)
