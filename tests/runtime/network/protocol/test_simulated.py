"""The protocol under a simulated network; see ``simnet``."""

from collections import Counter

import pytest
from simnet import simulate


def seeds(first, last):
    happened = Counter()
    for seed in range(first, last):
        happened.update(simulate(seed).happened)
    return happened


@pytest.mark.wide
@pytest.mark.parametrize("first", range(0, 200, 20))
def test_a_few_hundred_seeds(first):
    happened = seeds(first, first + 20)
    assert min(happened.values()) > 1, happened  # every kind of fault happened


@pytest.mark.parametrize("seed", [2674, 6682])
def test_regression_seeds_for_a_worker_that_reconnected_forever(seed):
    assert simulate(seed).run.step > 0


@pytest.mark.soak
@pytest.mark.parametrize(
    ("block", "count"),
    [*((block, 500) for block in range(20)), pytest.param(20, 20, marks=pytest.mark.brief)],
)
def test_ten_thousand_seeds(block, count):
    happened = seeds(1000 + 500 * block, 1000 + 500 * block + count)
    assert min(happened.values()) > count // 25, happened
