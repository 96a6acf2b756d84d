"""Recorded arithmetic gives bitwise what NumPy gives on whole vectors."""

import operator

import numpy as np
import pytest
import torch

from offbeat.core.fast_paths import reference_path
from offbeat.runtime.gossip.node import formulas
from offbeat.runtime.gossip.node.formulas import (
    Formula,
    compute,
    compute_together,
    defer,
    join_pieces,
)

OPERATORS = [operator.add, operator.sub, operator.mul, np.maximum]
NUMBERS = [0.3, 2, np.float64(0.7), np.float32([1.1])]


@pytest.fixture(autouse=True)
def short_slices(monkeypatch):
    monkeypatch.setattr(formulas, "SLICE_SIZE", 7)


def run_random_program(vectors, seed):
    generator = np.random.default_rng(seed)
    values = list(vectors)
    for _ in range(12):
        function, *operands = (
            choices[generator.integers(len(choices))]
            for choices in (OPERATORS, values, values + NUMBERS)
        )
        values.append(function(*operands[:: generator.choice([1, -1])]))
    return [values[index] for index in generator.choice(range(3, 15), 3, replace=False)]


@pytest.mark.parametrize("overwrites", [False, True])
def test_random_programs_equal_numpy_even_if_they_overwrite_their_inputs(overwrites):
    for seed in range(100):
        vectors = list(np.random.default_rng(seed).standard_normal((3, 23), np.float32))
        expected = run_random_program(vectors, seed)
        results = run_random_program(map(defer, vectors), seed)
        targets = {
            result: vector if overwrites and result.source.dtype == vector.dtype else None
            for result, vector in zip(results, vectors, strict=True)
        }
        compute_together(targets)
        for result, value in zip(results, expected, strict=True):
            np.testing.assert_array_equal(compute(result), value, f"seed {seed}", strict=True)
            assert targets[result] is None or compute(result) is targets[result]


def run_float32_program(vectors, seed):
    generator = np.random.default_rng(seed)
    values = list(vectors)
    for _ in range(12):
        function = [*OPERATORS[:3], operator.truediv][generator.integers(4)]
        first, second = (values[index] for index in generator.integers(len(values), size=2))
        if generator.random() < 0.3:
            second = [0.3, 2][generator.integers(2)]
        values.append(function(first, second))
    return [values[index] for index in generator.choice(range(4, 16), 3, replace=False)]


@pytest.mark.parametrize("place", ["compiled", "arrays", "tensors"])
def test_pieces_and_wide_sums_give_the_same_bits_everywhere(place, monkeypatch):
    calls, size = [], 5003
    monkeypatch.setattr(formulas, "SLICE_SIZE", 700)
    monkeypatch.setattr(formulas, "DEVICE_SLICE_SIZE", 700)
    with reference_path(False):
        loop = formulas.load_program_loop(formulas.PROGRAM_LOADING_ENTRIES, np.dtype(np.float32))

    def run_loop(*arguments):
        calls.append(loop(*arguments))

    chosen = run_loop if place == "compiled" else None
    monkeypatch.setattr(formulas, "load_program_loop", lambda size, dtype: chosen)
    convert = torch.from_numpy if place == "tensors" else np.asarray
    for seed in range(40):
        rng = np.random.default_rng(seed)
        a, b, c = rng.standard_normal((3, size), np.float32)
        wide = rng.standard_normal(size)
        with np.errstate(all="ignore"):
            expected = run_float32_program([a, b, c, wide.astype(np.float32)], seed)
            a, b = convert(a), convert(b)
            pieces = [convert(piece) for piece in np.split(c, [0, 1, 1500, 1500, 1600])]
            narrowed = Formula(convert(wide)).convert(np.dtype(np.float32))
            results = run_float32_program([defer(a), defer(b), join_pieces(pieces), narrowed], seed)
            compute_together(dict(zip(results, [a, b, None], strict=True)))
        assert compute(results[0]) is a
        for result, value in zip(results, expected, strict=True):
            np.testing.assert_array_equal(np.asarray(compute(result)), value, f"seed {seed}")
    assert (len(calls) >= 40) == (place == "compiled")


def test_an_augmented_assignment_keeps_the_dtype():
    x = np.linspace(0, 1, 20, dtype=np.float32)
    found, expected = defer(x) + 1, x + 1
    found *= np.float64(0.1)
    expected *= np.float64(0.1)
    np.testing.assert_array_equal(compute(found), expected, strict=True)


@pytest.mark.parametrize("function", [np.add.reduce, lambda x: x @ x, bool, np.asarray])
def test_what_needs_the_whole_vector_is_refused(function):
    with pytest.raises(TypeError):
        function(Formula(np.ones(20)))
