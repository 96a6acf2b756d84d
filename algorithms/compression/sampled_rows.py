"""Decodes a few fixed entries of a sender's rows on the host, while a device decodes them all."""

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.entry_scales import EntryScales, ScaledFormat
from offbeat.algorithms.compression.partition import Partition, PartReducer
from offbeat.algorithms.compression.row_formats import IntegerRows


class RowSample:
    """Picks the bytes that some ``positions`` of a ``partition``'s vector depend on.

    Blocks are coded independently, and so are the bytes of a block of integers. So the picked bytes
    are rows of a smaller partition, whose decoder gives the same bits.
    """

    def __init__(self, partition: Partition, positions: NDArray) -> None:
        self._whole = form = partition.format
        runs = partition.list_runs()
        starts = np.array([(run.start, blocks.start * form.block) for run, blocks in runs]).T
        run_indices = np.searchsorted(starts[0], positions, "right") - 1
        blocks, places = np.divmod(positions + (starts[1] - starts[0])[run_indices], form.block)
        self._blocks = blocks[:, None]
        self._columns, self._entries = np.arange(form.nbytes), np.arange(form.block)
        if isinstance(form, IntegerRows):
            form = type(form)(form.dtype, form.bits, 8 // form.bits)
            columns, places = np.divmod(places, form.block)
            self._columns = np.stack([columns, 0 * columns - 2, 0 * columns - 1], 1)
            self._entries = columns[:, None] * form.block + np.arange(form.block)
        self._places = np.arange(len(positions)) * form.block + places
        self._count = partition.block_count
        self._partition = partition.resize([len(positions) * form.block], 1, form)

    def make_decoder(self, scales: bytes = b"") -> PartReducer:
        """Return a decoder for one sender, given a dump of the ``scales`` of all its entries."""
        decoder = PartReducer(self._partition, 0, has_owners=False)
        if scales:
            assert isinstance(self._whole, ScaledFormat)
            rounds, entries, peaks = self._whole.parse_scales(scales, self._count)
            picked = entries[self._blocks, self._entries], peaks[self._blocks[:, 0]]
            decoder.load_scales(EntryScales(rounds, *picked).dump())
        return decoder

    def decode(self, decoder: PartReducer, data: NDArray) -> NDArray:
        """Return the entries in a sender's next ``data``. Its ``decoder`` must get each once."""
        rows = data.reshape(self._count, -1)[self._blocks, self._columns]
        values: NDArray = np.asarray(decoder.decode(rows.reshape(-1)))[self._places]
        return values
