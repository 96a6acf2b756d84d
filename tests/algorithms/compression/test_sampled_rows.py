"""The host's sample of a sender's rows has the bits that decoding all of them gives."""

import numpy as np
import pytest

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.partition import Partition, PartReducer
from offbeat.algorithms.compression.sampled_rows import RowSample

SIZES = [130, 0, 1001, 256, 1]


@pytest.mark.parametrize("is_adaptive", [False, True])
@pytest.mark.parametrize("compressor", ["identity", "bf16", "int8", "int4", "rotated2", "rotated1"])
def test_a_sample_equals_those_entries_of_the_whole(compressor, is_adaptive):
    form = COMPRESSORS.parse(compressor), SIZES, np.dtype("f4"), 1
    partition, rng = Partition(*form, scales_entries=is_adaptive), np.random.default_rng(0)
    encoder, whole = (PartReducer(partition, 0, has_owners=False) for _ in range(2))
    positions = np.array([0, 129, 130, *range(131, partition.d - 1, 7), partition.d - 1])
    sample, sizes = RowSample(partition, positions), 10 ** rng.uniform(-5, 0, partition.d)
    decoder = sample.make_decoder()
    for number in range(30):
        if number == 21:  # as after a resume
            decoder = sample.make_decoder(whole.dump_scales())
        values = sizes * rng.standard_normal(partition.d) * (rng.random(partition.d) < 0.9)
        data = encoder.encode(values.astype("f4"))
        encoder.advance_scales(data)
        np.testing.assert_array_equal(sample.decode(decoder, data), whole.decode(data)[positions])
