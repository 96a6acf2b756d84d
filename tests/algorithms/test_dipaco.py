"""DiPaCo: each module is updated by its own paths, and survives the loss of any worker."""

from threading import Timer

import numpy as np
import pytest
from processes import list_local_processes

import offbeat
from offbeat import ConfigError
from offbeat.runtime.run.records import get_column
from offbeat.workers.tasks import Paths, Quadratic, mlp, quadratic

STEPS = "local-steps(sgd(lr=0.2), steps=3{})"
WORK = f"path-steps('{STEPS.format(', fresh=true')}')"


def make_grid(seed=0):
    """Return two levels of two modules with 3 parameters each: paths 00, 01, 10 and 11."""
    task = Quadratic(np.random.default_rng(seed).standard_normal((4, 6)))
    task.tensors = [3, 3]
    return Paths(task, [2, 2])


def run(task, method, fleet, **more):
    return offbeat.run(task, method, fleet, **{"work": WORK, "stop": {"steps": 400}} | more)


def compute_optimum(task):
    """Return the optimum, where each module is the mean of the paths through it."""
    c = task.task.centers
    first = c[:, :3].reshape(2, 2, 3)
    second = c[:, 3:].reshape(2, 2, 3)
    return np.concatenate([first.mean(axis=1).ravel(), second.mean(axis=0).ravel()])


@pytest.mark.parametrize("quorum", [1.0, 0.5])
def test_modules_end_at_the_mean_of_their_paths(quorum):
    """With a quorum of half its paths, a module never waits and is biased to fast workers."""
    task = make_grid()
    result = run(task, f"dipaco(lr=0.5, momentum=0.3, quorum={quorum})", "3 1..3")
    distance = np.abs(result.x - compute_optimum(task)).max()
    assert distance < 1e-12 if quorum == 1 else 0.01 < distance < 1
    assert set(get_column(result.trace, "worker")) == {0, 1, 2}  # three workers share four paths
    jobs = len(result.trace)
    sent = 6 * 8
    assert result.final["bytes"] == jobs * (sent + 8 + 4 + 2 * 8 + 8)
    outstanding = result.final["outstanding"]
    assert (
        result.final["bytes_down"] == (jobs + outstanding) * sent
    )  # 6 of the model's 12 parameters


def test_dipaco_with_one_shared_module_is_diloco():
    task = quadratic(5, workers=4, noise=0.2)
    ours = run(task, "dipaco(lr=0.7)", "4 1..2", stop={"steps": 20})
    theirs = run(task, "diloco(lr=0.7)", "4 1..2", stop={"steps": 20}, work=STEPS.format(""))
    np.testing.assert_allclose(ours.x, theirs.x, rtol=1e-12)


def test_a_module_is_unaffected_by_paths_that_bypass_it():
    one = make_grid()
    other = make_grid()
    other.task.centers[3] += 1  # path 11
    runs = [run(task, "dipaco", 4, stop={"steps": 5}).x for task in (one, other)]
    same = [np.array_equal(*(x[module] for x in runs)) for path in one.paths for module in path]
    assert same == [True, True, True, False, False, True, False, False]


def test_a_worker_that_leaves_permanently_loses_no_path():
    """The same holds for a worker that leaves while idle, or that returns."""
    away = [{"worker": 0, "from_s": 20.5}, {"worker": 1, "from_s": 31.0, "to_s": 70.0}]
    fleet = {"workers": 4, "speeds": "1..4", "on_outage": "lose", "outages": away}
    task = make_grid()
    result = run(task, "dipaco(lr=0.5, momentum=0.3)", fleet)
    assert result.facts["lost"] >= 1
    assert np.abs(result.x - compute_optimum(task)).max() < 1e-12
    late = get_column(result.trace[get_column(result.trace, "time_s") > 100], "worker")
    assert set(late) == {1, 2, 3}


def test_paths_survive_random_outages():
    """Includes workers that are absent at the start, or leave with a result in flight."""
    law = "failures(60, 20)"
    task = make_grid()
    fleet = {"workers": 4, "speeds": "1..4", "on_outage": "lose", "latency_s": 2.0}
    for seed in range(3):
        method = "dipaco(lr=0.5, momentum=0.3)"
        result = run(task, method, fleet | {"availability": law}, stop={"steps": 200}, seed=seed)
        assert result.facts["lost"] > 10
        assert np.abs(result.x - compute_optimum(task)).max() < 1e-12


@pytest.mark.wide
def test_a_worker_killed_in_mid_path_loses_no_module():
    """A real process gets SIGKILL. Its path must be reassigned, or the run would stall."""
    killed = []

    class Killer:
        def on_evaluation(self, row):
            if row["step"] == 20:
                killed.append(next(one for one in list_local_processes() if not one.children()))
                killed[0].suspend()  # it may be idle now, and then keeps the next job that it gets
                Timer(0.5, killed[0].kill).start()

    result = run(
        "paths('mlp(iris, hidden=[6], partition=sorted)', [2, 2])",
        "dipaco",
        {"workers": 3, "speeds": 0.01, "on_outage": "lose"},
        engine={"name": "zmq", "suspect_after_s": 1.0},
        stop={"steps": 60},
        evaluate={"steps": 10},
        callbacks=[Killer()],
    )
    assert not killed[0].is_running()
    (left,) = [row for row in result.events if row["event"] == "left"]
    assert len(left["jobs"]) == 1 == result.facts["lost"]
    assert result.reason == "steps"
    assert result.final["loss"] < 0.5 * result.metrics[2]["loss"]


def test_a_grid_that_does_not_fit_the_task_is_refused():
    with pytest.raises(ConfigError, match="3 levels, but the model has 2 layers"):
        Paths(mlp("iris", workers=8), [2, 2, 2])
    with pytest.raises(ConfigError, match="a grid of 4 paths for 8 shards"):
        Paths(mlp("iris", workers=8), [2, 2])
    with pytest.raises(ConfigError, match='its workers must do "path-steps"'):
        run(make_grid(), "dipaco", 4, work="gradient")


@pytest.mark.parametrize(
    ("rescale", "shared", "own"), [("absolute", 2, 1), ("relative", 1, 0.5), ("none", 1, 1)]
)
def test_outer_gradients_are_rescaled_by_the_root_of_their_paths(rescale, shared, own):
    """Four paths share the first module, and each has its own second one."""
    task = Paths(make_grid().task, [1, 4])
    method = f"dipaco(lr=1.0, momentum=0.0, rescale={rescale})"
    x = run(task, method, 4, stop={"gradients": 12}).x
    moved = (1 - 0.8**3) * task.task.centers
    expected = np.concatenate([shared * moved[:, :3].mean(axis=0), own * moved[:, 3:].ravel()])
    np.testing.assert_allclose(x, expected, atol=1e-12)
