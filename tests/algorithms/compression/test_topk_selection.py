"""Top-k of long rows like those of real training, compared with a stable sort."""

import tracemalloc
from importlib import import_module

import numpy as np
import pytest
import torch
from devices import DEVICES, simulate_named_device  # noqa: F401

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.compression.identity import Dense
from offbeat.core.errors import ConfigError

topk = import_module("offbeat.algorithms.compression.topk")

WIDTH = 2048
COLUMNS = np.arange(WIDTH)
ROWS = {  # each turns a Gaussian matrix into a hard case
    "gaussian": lambda m: m,
    "zero": lambda m: 0 * m,
    "fewer than k non-zeros": lambda m: m * (np.abs(m) > 3),
    "all tied": np.sign,
    "few levels": np.rint,
    "dead columns": lambda m: m * (COLUMNS % 4 > 0),
    "large columns": lambda m: m * np.where(COLUMNS % 4, 1, 10),
    "one large layer": lambda m: m * np.where(np.arange(len(m)) < len(m) - 2, 1e-3, 1)[:, None],
    "ascending": lambda m: np.sort(np.abs(m), axis=None),
    "denormal": lambda m: m * 1e-42,
}


def make_row(kind, height, dtype=np.float32):
    gaussian = np.random.default_rng(0).standard_normal((height, WIDTH), dtype)
    return ROWS[kind](gaussian).astype(dtype).ravel()


def select_by_sorting(x, k):
    return np.sort(np.argsort(-np.abs(x), kind="stable")[:k])


@pytest.mark.each(3)
@pytest.mark.parametrize("kind", ROWS)
@pytest.mark.parametrize("name", [None, *DEVICES])
def test_the_largest_entries_are_selected_and_ties_go_to_the_lower_index(kind, name):
    for dtype in (np.float32,) if name == "mps" else (np.float32, np.float64):
        x = make_row(kind, 70, dtype)
        given = x if name is None else torch.tensor(x, device=name)
        order = np.argsort(-np.abs(x), kind="stable")
        for k in (1, 1500, 40_000, len(x) - 1):
            message = topk.topk(k).compress(given)
            np.testing.assert_array_equal(message.index[0], np.sort(order[:k]))
            np.testing.assert_array_equal(message.values.dense()[0], x[message.index[0]])


@pytest.mark.parametrize("kind", ROWS)
def test_no_row_needs_a_temporary_of_its_own_size(kind):
    x = make_row(kind, 1024)
    tracemalloc.start()
    try:
        topk.topk(0.01).compress(x).encode()
        assert tracemalloc.get_traced_memory()[1] < x.nbytes / 3
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", DEVICES)
def test_ties_among_16_bit_numbers_are_counted_without_overflow(name):
    x = torch.ones(1, 70_000, dtype=torch.bfloat16, device=name)
    assert topk.largest_there(x, 40_000)[0].tolist() == list(range(40_000))


@pytest.mark.parametrize("factor", [0.0, 1e6])
def test_a_misleading_sample_does_not_change_the_selection(factor):
    x = make_row("gaussian", 512)
    x[(topk._make_sample_points() * len(x)).astype(np.int64)] *= factor
    for k in (100, 10_000):
        np.testing.assert_array_equal(topk.largest_of_many(x, k)[0], select_by_sorting(x, k))


@pytest.mark.parametrize(
    "text",
    [
        "topk(1)",
        "topk(0.6)",
        "topk(1, chunk=7)",
        "compose(topk(2), qsgd)",
        "layerwise(topk(2))",
        "blocks(topk(1), 9)",
    ],
)
@pytest.mark.parametrize("name", [None, *DEVICES])
def test_values_that_are_not_finite_are_noticed_without_a_pass_of_their_own(text, name):
    for d in (20, 5000, 40_000):
        compressor = COMPRESSORS.parse(text).for_shapes([(5,), (d - 5,)])
        for position, value in ((0, np.nan), (d - 1, -np.nan), (d // 2, -np.inf), (..., np.nan)):
            x = np.full(d, 3e38, np.float32)
            x[position] = value
            given = x if name is None else torch.tensor(x, device=name)
            with pytest.raises(ConfigError) as caught:
                compressor.compress(given, np.random.default_rng(0))
            assert str(caught.value) == f"{compressor} cannot compress values that are not finite."


def test_a_subclass_that_selects_otherwise_still_gets_only_finite_values():
    class Everything(topk.TopK):
        def sparsify(self, x, rng, values):
            return Dense(x.copy())

    with pytest.raises(ConfigError, match="not finite"):
        Everything(1).compress(np.array([1.0, np.nan]))


@pytest.mark.parametrize("kind", ROWS)
def test_a_difference_that_is_not_stored_gives_the_same_message(kind):
    h = np.rint(make_row("gaussian", 70)[::-1])
    x = make_row(kind, 70) + h
    for compressor in map(topk.topk, (1500, 0.6)):
        message = compressor._compress_difference(x, h, None)
        assert message.encode() == compressor.compress(x - h).encode()
        assert message.dense().shape == x.shape


@pytest.mark.parametrize("value", [np.nan, np.inf, 3e38])
def test_a_difference_that_is_not_finite_is_refused(value):
    x = make_row("gaussian", 70)
    x[-1] = value
    with pytest.raises(ConfigError, match="not finite"):
        topk.topk(0.01)._compress_difference(x, -x, None)
