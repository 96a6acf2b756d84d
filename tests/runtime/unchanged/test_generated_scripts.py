"""Generated scripts get DDP's result, or a refusal whose remedy does."""

import json
import random
import subprocess
import sys
from pathlib import Path

import generated_core_runs
import generated_outage_runs
import generated_runs
import pytest
from generated_runs import Case, Run, compare_runs
from numpy import array


def check_seeds(first, count, program=generated_runs):
    """Return the totals. The ranks are forks of a new process, and a failure shows its script."""
    words = [sys.executable, program.__file__, str(first), str(count)]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    totals = json.loads(done.stdout.splitlines()[-1])
    assert totals.get("invalid", 0) <= max(count / 20, 2)
    return totals


def test_fixed_seeds():
    totals = check_seeds(0, 40)
    assert totals["refused with balance"] < totals["with balance"]


def test_fixed_seeds_of_the_core_methods():
    totals = check_seeds(0, 20, generated_core_runs)
    assert totals["refused without balance"] < totals["without balance"] / 2


def test_fixed_seeds_with_outages():
    totals = check_seeds(0, 6, generated_outage_runs)
    assert totals["refused without balance"] < totals["without balance"]


@pytest.mark.wide
@pytest.mark.parametrize("seed", [100137, 200683, 200770, 300372, 401174, 501285, 601105])
def test_rare_combinations(seed):
    assert not check_seeds(seed, 1).get("faults")


@pytest.mark.wide
@pytest.mark.parametrize("seed", [30023, 30086, 33040, 33304, 50037, 50268, 51007, 51031, 51254])
def test_rare_combinations_of_the_core_methods(seed):
    assert not check_seeds(seed, 1, generated_core_runs).get("faults")


RARE_HABITS = {
    "a message in the batch after a clamp": (
        "asgrad",
        "batch=6, leftover='carry', scaler='overflow', clip='norm', layer='checkpoint', "
        "point='before_backward', weights='clamped', optimizer='switched', resume='distributed', "
        "collective='ring'",
    ),
    "an optimiser of frozen weights": ("asgrad", "weights='frozen', optimizer='in_backward'"),
}


@pytest.mark.wide
@pytest.mark.parametrize("name", RARE_HABITS)
def test_rare_habits_of_the_core_methods(name):
    method, habits = RARE_HABITS[name]
    steps = generated_core_runs.METHODS[method]
    case = f"Case(dict({habits}), {method!r}, delay_seed=80000, local_steps={steps})"
    code = f"from generated_core_runs import *; print(check_case({case})[::2])"
    folder = Path(generated_core_runs.__file__).parent
    done = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True)
    assert done.stdout == "('', True)\n", done.stderr


@pytest.mark.wide
@pytest.mark.parametrize("seed", [1039, 2182, 2212])
def test_rare_combinations_with_outages(seed):
    assert not check_seeds(seed, 1, generated_outage_runs).get("faults")


@pytest.mark.wide
def test_some_scripts_on_this_torch():
    assert check_seeds(40, 10)["without balance"]


@pytest.mark.soak
@pytest.mark.parametrize("count", [pytest.param(5, marks=pytest.mark.smoke), 500])
def test_new_seeds(count):
    totals = check_seeds(random.SystemRandom().randrange(10**9), count)
    assert totals["refused without balance"] <= max(0.05 * totals["without balance"], 1)


@pytest.mark.soak
@pytest.mark.parametrize("count", [pytest.param(5, marks=pytest.mark.smoke), 500])
def test_new_seeds_of_the_core_methods(count):
    assert not check_seeds(random.SystemRandom().randrange(10**9), count, generated_core_runs).get(
        "faults"
    )


@pytest.mark.soak
@pytest.mark.parametrize("count", [pytest.param(3, marks=pytest.mark.smoke), 300])
def test_new_seeds_with_outages(count):
    first = random.SystemRandom().randrange(10**9)
    assert not check_seeds(first, count, generated_outage_runs).get("faults")


@pytest.mark.parametrize(
    ("method", "weights", "fault"),
    [
        ("allreduce", ([1.0], [1.0]), ""),
        ("allreduce", ([1.001], [1.001]), "weights 0 of rank 0 differs from DDP's by 0.001"),
        ("allreduce(compressor=int4)", ([1.1], [1.1]), ""),
        ("allreduce(compressor=int4)", ([1.1], [1.2]), "the weights of rank 1 differ"),
    ],
)
def test_the_comparison_finds_a_wrong_step(method, weights, fault):
    def make_run(values):
        return Run([{"start": [array([0.0])], "weights": [array(one)]} for one in values], "")

    found = compare_runs(Case({}, method), make_run(weights), make_run([[1.0], [1.0]]))
    assert found.startswith(fault)
    assert bool(found) == bool(fault)
