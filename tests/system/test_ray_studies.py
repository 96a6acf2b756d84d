"""Study cells as Ray tasks give the same results and tolerate the same failures as processes."""

import os
import time

import cells
import pytest
from cells import work
from ray.cloudpickle import register_pickle_by_value

from offbeat.runtime.studies import pool
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study

register_pickle_by_value(cells)  # tasks cannot import this module

SMALL = {
    "seeds": 3,
    "experiment": {"task": "quadratic(3)", "stop": {"steps": 60}},
    "grid": {"algorithm": ["pure", "shuffled"]},
}


@pytest.mark.wide
def test_tasks_give_what_processes_give(tmp_path):
    made = Study(SMALL)
    runs = {
        engine: run_study(made, tmp_path / engine, engine=engine) for engine in ("processes", "ray")
    }
    finals = [[line["final"] for _, line in cells] for cells in runs.values()]
    assert finals[0] == finals[1]
    assert len(finals[0]) == 6


@pytest.mark.wide
def test_a_task_that_dies_or_raises_costs_its_cell_only():
    items = [("fine", 0), ("raise", 1), ("die", 2), ("fine", 3)]
    found = dict(pool.run_on_ray(work, items, 2))
    assert (found[0], found[3]) == ((0, None), (9, None))
    assert found[1] == (None, "ValueError: cannot do 1")
    assert found[2][0] is None
    assert "WorkerCrashedError" in found[2][1]


@pytest.mark.wide
def test_a_task_that_keeps_dying_is_repeated_a_limited_number_of_times(tmp_path):
    def die(path):
        with path.open("a") as file:
            file.write("x")
        os._exit(1)

    ((_, (_, error)),) = pool.run_on_ray(die, [tmp_path / "attempts"], 1, retries=3)
    assert "WorkerCrashedError" in error
    assert (tmp_path / "attempts").read_text() == "xxxx"


@pytest.mark.wide
def test_a_task_that_ray_kills_for_memory_ends_with_that_reason(monkeypatch):
    monkeypatch.setenv("RAY_memory_usage_threshold", "0.001")  # of this test's private Ray
    ((_, (_, error)),) = pool.run_on_ray(time.sleep, [600], 1, retries=1)
    assert error == f"OutOfMemoryError: {pool.OUT_OF_MEMORY}"


@pytest.mark.wide
@pytest.mark.parametrize("shows_gpus", [False, True])
def test_a_task_sees_no_gpu_unless_its_study_names_one(shows_gpus, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    monkeypatch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    run = pool.find_runner("ray", shows_gpus)
    ((_, (seen, _)),) = run(os.getenv, ["CUDA_VISIBLE_DEVICES"], 1, 600)
    assert seen == ("0,1" if shows_gpus else "")
