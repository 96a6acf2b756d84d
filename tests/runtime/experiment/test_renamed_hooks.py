"""A hook under a name that offbeat no longer calls is refused, and not silently skipped."""

import pytest

import offbeat
from offbeat.algorithms.gossip.dsgd import DSGD
from offbeat.workers.work.contract import Gradient


def run(algorithm, **options):
    return offbeat.run("quadratic(3)", algorithm, 3, stop={"steps": 2}, progress=False, **options)


def test_the_error_names_the_new_hook():
    class Quiet(DSGD):
        def speaks(self, k, rng):
            return False

    class Stateful(Gradient):
        def keep(self, n, x):
            return {}

    with pytest.raises(offbeat.ConfigError, match=r"Quiet.speaks .* to should_communicate"):
        run(Quiet(0.1, 0.0, "adapt-then-combine"), topology="ring")
    with pytest.raises(offbeat.ConfigError, match=r"Stateful.keep .* to init_state"):
        run("pure", work=Stateful())


def test_an_unrelated_method_of_that_name_is_accepted():
    class Own(Gradient):
        def keep(self, value):
            return value

    assert run("pure", work=Own()).final["step"] == 2
