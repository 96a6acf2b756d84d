"""Messages that cover a few contiguous ranges of a vector, such as some modules of a model."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.arrays import add_values
from offbeat.algorithms.compression.coding import BitReader, choose_position_dtype
from offbeat.algorithms.compression.contract import Coded, Message, codec, nested
from offbeat.core.array_types import Array, ArrayKind
from offbeat.core.errors import PeerError

if TYPE_CHECKING:
    import torch

__all__ = ["Runs"]


@codec(17)
class Runs(Coded):
    """A row that is zero outside ``runs``, which ``values [1, m]`` fills in order."""

    def __init__(self, d: int, runs: Sequence[slice], values: Message) -> None:
        super().__init__(1, d, values.dtype)
        self.runs = runs
        self.values = values

    def _rows(self) -> NDArray:
        values = self.values._rows()
        x: NDArray = self._fill_runs(np.zeros((1, self.d), self.dtype), values)
        return x

    def _rows_on_device(self, device: "torch.device") -> "torch.Tensor":
        values = self.values._rows_on_device(device)
        return self._fill_runs(values.new_zeros(1, self.d), values)

    def _fill_runs(self, x: ArrayKind, values: ArrayKind) -> ArrayKind:
        start = 0
        for run in self.runs:
            end = start + run.stop - run.start
            x[:, run] = values[:, start:end]
            start = end
        return x

    def is_finite(self) -> bool:
        return self.values.is_finite()

    def _add_rows(self, target: Array, scale: float) -> None:
        values = self.values._rows_like(target)
        start = 0
        for run in self.runs:
            end = start + run.stop - run.start
            add_values(target[:, run], values[:, start:end], scale)
            start = end

    def _sizes(self) -> NDArray[np.int64]:
        run_bytes = 2 * np.dtype(choose_position_dtype(self.d)).itemsize
        return 4 + run_bytes * len(self.runs) + self.values.sizes

    def _payloads(self) -> list[bytes]:
        pairs = [(run.start, run.stop) for run in self.runs]
        ends = np.array(pairs, choose_position_dtype(self.d)).tobytes()
        return [len(self.runs).to_bytes(4, "little") + ends + self.values.encode()[0]]

    @classmethod
    def _read(cls, source: BitReader, d: int, dtype: np.dtype, depth: int) -> Message:
        ends = source.array(choose_position_dtype(d), 2 * source.number("<u4")).tolist()
        if not ends or ends != sorted(ends) or ends[-1] > d:
            raise PeerError(f"A frame has ranges that are not ascending within 0..{d}.")
        runs = [slice(*pair) for pair in zip(ends[::2], ends[1::2], strict=True)]
        size = sum(run.stop - run.start for run in runs)
        values = nested(source, depth, dtype, size)
        if values.d != size:
            raise PeerError(f"A frame has {values.d} values for ranges of {size} entries.")
        return cls(d, runs, values)
