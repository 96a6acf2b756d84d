"""Fast paths log whether they apply, and one switch disables all of them."""

import logging
import os

import numpy as np
import pytest

import offbeat
from offbeat.core.fast_paths import REFERENCE_PATH_VARIABLE, reference_path

RUNS = {
    "vectorised arrivals": {"algorithm": "pure(lr=0.01)"},
    "vectorised exchanges": {"algorithm": "ad-psgd(lr=0.01)", "topology": "ring"},
    "blocks of rounds": {"algorithm": "dsgd(lr=0.01)", "topology": "ring"},
}


@pytest.fixture(autouse=True)
def _log_choices(caplog):
    with caplog.at_level(logging.DEBUG, "offbeat.fast_paths"), reference_path(False):
        yield


def run(name, fleet="8 1..8"):
    stop = {"steps": 400}
    return offbeat.run("quadratic(noise=0.1)", fleet=fleet, stop=stop, evaluate=stop, **RUNS[name])


@pytest.mark.each(3)
@pytest.mark.parametrize("name", RUNS)
def test_the_switch_forces_the_reference_path_with_the_same_result(name, caplog):
    fast = run(name)
    assert f"{name}: enabled" in caplog.messages
    caplog.clear()
    with reference_path():
        reference = run(name)
    assert f"{name}: enabled" not in caplog.messages
    assert f"{name}: disabled because {REFERENCE_PATH_VARIABLE} is set" in caplog.messages
    np.testing.assert_array_equal(fast.x, reference.x)
    assert fast.final["time_s"] == reference.final["time_s"]


@pytest.mark.each(2)
@pytest.mark.parametrize(
    ("name", "fleet", "reason"),
    [
        ("vectorised arrivals", {"latency_s": 0.1}, "the fleet has network delays"),
        ("vectorised exchanges", {"loss": 0.1}, "message loss is enabled"),
    ],
)
def test_the_log_says_why_a_fast_path_does_not_apply(name, fleet, reason, caplog):
    run(name, {"workers": 8, "speeds": "1..8", **fleet})
    assert f"{name}: disabled because {reason}" in caplog.messages


def test_the_switch_is_restored_after_the_block():
    with reference_path():
        assert os.environ[REFERENCE_PATH_VARIABLE] == "1"
    assert os.environ[REFERENCE_PATH_VARIABLE] == "0"
