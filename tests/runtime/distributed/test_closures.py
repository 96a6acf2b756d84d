"""Machines may differ in what their schedules' functions read, but not in plain settings."""

import json
import shutil
import time

import closure_scripts as scripts
import pytest
import torch
from forked_launches import launch_functions
from torch.optim import lr_scheduler as lrs

from offbeat.runtime.distributed.state.script_setup import (
    is_clock_reading,
    list_shared_settings,
    may_depend_on_clock,
    read_setup,
)

WARNING = "depends on other values than this machine's"


def list_settings(make_scheduler, lr=0.01, is_registered=True):
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr)
    scheduler = make_scheduler(optimizer)
    named = {"scheduler": scheduler} if is_registered else {}
    states = {name: one.state_dict() for name, one in named.items()}
    return list_shared_settings(read_setup(optimizer.param_groups, named, states, 0, True))


def choose(schedule, value):
    return lambda optimizer: scripts.list_schedules(optimizer, value)[schedule]()


@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("schedule", scripts.SCHEDULES)
def test_a_value_that_a_function_reads_is_not_required_to_be_equal(schedule, is_registered):
    first, second = (list_settings(choose(schedule, n), 0.01, is_registered) for n in (30, 31))
    assert first.required == second.required
    assert first.closures != second.closures or not is_registered


@pytest.mark.parametrize("schedule", sorted(set(scripts.SCHEDULES) - {"cyclic"}))
def test_the_optimizers_rate_must_be_equal_beside_a_function(schedule):
    first, second = (list_settings(choose(schedule, 30), lr).required for lr in (0.01, 0.02))
    assert (first["initial_lr of group 0"], second["initial_lr of group 0"]) == ("0.01", "0.02")


def test_plain_settings_of_a_scheduler_must_be_equal_beside_a_function():
    def list_required(gamma):
        return list_settings(
            lambda one: lrs.ChainedScheduler(
                [choose("closure", 30)(one), lrs.ExponentialLR(one, gamma)]
            )
        ).required

    assert list_required(0.9) != list_required(0.8)


def test_readings_of_the_clock_are_told_from_settings():
    readings = [int(time.time()) + 1 / 3, int(time.monotonic()) - 1 / 3]
    doubtful = [int(time.monotonic()) + 10000 / 3, 2e9]  # a deadline, or the length of a schedule
    settings = [1 / 3, 3600.0, 1e6, 10**12, round(time.monotonic(), 1)]
    assert all(map(is_clock_reading, readings))
    assert not any(map(is_clock_reading, doubtful + settings))
    assert all(map(may_depend_on_clock, readings + doubtful))
    assert not any(map(may_depend_on_clock, settings))


@pytest.fixture
def launch(tmp_path):
    def launch(*options):
        """Return the last report and the log of each machine."""
        assert launch_functions(tmp_path, "closure_scripts.train", *options) == [0, 0]
        rows = [(tmp_path / f"{name}.jsonl").read_text().splitlines()[-1] for name in "ab"]
        return list(map(json.loads, rows)), [(tmp_path / f"{n}.log").read_text() for n in "ab"]

    return launch


@pytest.mark.each(3)
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "async-diloco"])
def test_machines_with_shards_of_different_lengths_train_together(launch, tmp_path, method):
    for steps in 8, 30:
        options = {"schedule": "closure", "method": method, "steps": steps}
        rows, logs = launch(options | {"value": 30}, options | {"value": 31})
        assert [row["step"] for row in rows] == [steps, steps]
        assert [log.count(WARNING) for log in logs] == [1, 1]
        assert "here lr of group 0 = " in logs[1]
        assert "function.value of scheduler = 31; there" in logs[1]
        assert "changes" not in "".join(logs)
        shutil.rmtree(tmp_path / "b")  # it returns without its disk


@pytest.mark.each(3)
@pytest.mark.parametrize("schedule", ["closure", "callable object", "multiplicative"])
def test_a_new_reading_of_the_clock_does_not_reopen_a_finished_run(launch, schedule):
    options = {"schedule": schedule, "steps": 30, "stop_step": 3}
    first, _ = launch(options, options)
    second, logs = launch(options, options)
    assert [row["step"] for row in second] == [row["step"] for row in first]
    assert first[0]["step"] < 30
    assert "changes" not in "".join(logs)
