"""The cases that the ``cover`` mark chooses leave out no value."""

from collections import Counter
from itertools import product

from covering import choose_cover

CASES = [
    {"method": method, "engine": engine, "fault": fault}
    for method, engine, fault in product(range(12), ("zmq", "ray"), (None, {"loss": 1}, ["kill"]))
]


def count_values(indices, *names):
    return Counter(repr([CASES[index][name] for name in names]) for index in indices)


def test_every_value_occurs_and_the_values_take_turns():
    chosen = choose_cover(CASES)
    assert list(count_values(chosen, "method").values()) == [1] * 12
    assert list(count_values(chosen, "engine").values()) == [6] * 2
    assert list(count_values(chosen, "fault").values()) == [4] * 3


def test_a_group_occurs_in_every_combination():
    chosen = choose_cover(CASES, [("method", "engine"), ("engine", "fault")])
    assert len(chosen) == len(count_values(chosen, "method", "engine")) == 24
    assert len(count_values(chosen, "engine", "fault")) == 6


def test_given_cases_stay_and_are_not_repeated():
    chosen = choose_cover(CASES, given=[4, 5])  # both of the first method
    assert chosen > {4, 5}
    assert len(chosen) == 13
