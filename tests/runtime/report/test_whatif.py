"""What-if predictions from recorded traces agree with real runs."""

import json
import math

import numpy as np
import pytest
from cells import Scored

import offbeat
from offbeat.algorithms.server.method import Finisher, Method, Schedule, StepSize
from offbeat.core.errors import ConfigError
from offbeat.runtime.report.whatif import predict, tabulate_predictions
from offbeat.runtime.run.records import get_column
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.traces import recorded_times

FLEET = "8 lognormal(0.8, 1..4)"
LEVEL = 0.4
IRIS = "logistic(iris, batch=full, workers=4)"


def record(folder, method, seed, fleet=FLEET, **more):
    more |= {"stop": {"steps": 2500}, "evaluate": {"steps": 10}}
    return offbeat.run("logistic:digits", method, fleet, seed=seed, folder=folder, **more)


@pytest.mark.wide
@pytest.mark.parametrize("method", ["pure(lr=0.05)", "ringmaster(lr=0.05)"])
def test_a_trace_predicts_a_run_with_another_seed(tmp_path, method):
    """The other run draws its job times from the same distribution, and may use another method."""
    record(tmp_path / "recorded", "pure(lr=0.05)", 1)
    record(tmp_path / "other", method, 7)
    _, _, found = predict(tmp_path / "recorded", [method], target={"loss": LEVEL})
    _, truth, _ = predict(tmp_path / "other", target={"loss": LEVEL}, seeds=1)
    assert found[-1].middle == pytest.approx(truth, rel=0.15)


@pytest.mark.wide
def test_more_workers_are_predicted(tmp_path):
    record(tmp_path / "recorded", "pure(lr=0.05)", 1)
    _, recorded, found = predict(
        tmp_path / "recorded", workers=["+8", "-4"], target={"loss": LEVEL}
    )
    assert [one.workers for one in found] == [8, 16, 4]
    assert found[1].middle < 0.75 * recorded < 1.25 * recorded < found[2].middle


@pytest.mark.wide
def test_predictions_for_other_graphs_include_latency(tmp_path):
    options = {"stop": {"steps": 400}, "folder": tmp_path / "a", "topology": "ring"}
    fleet = "8 lognormal(0.5) latency_s=1.0"
    offbeat.run("least-squares(5)", "dsgt(lr=0.01)", fleet, **options)
    _, recorded, found = predict(tmp_path / "a", topologies=["complete"], target={"loss": 0.01})
    assert [one.name.endswith(", complete") for one in found] == [False, True]
    assert found[0].middle == pytest.approx(recorded, rel=0.15)
    assert found[1].middle < math.inf


@pytest.mark.wide
@pytest.mark.parametrize("on_outage", ["pause", "lose"])
def test_predictions_include_random_failures(tmp_path, on_outage):
    """The workers are available half of the time."""
    fleet = f"6 0.1..0.3 availability=failures(3, 3) on_outage={on_outage}"
    options = {"stop": {"steps": 2500}, "evaluate": {"steps": 10}, "folder": tmp_path / "a"}
    offbeat.run("logistic:iris", "pure(lr=0.01)", fleet, **options)
    _, recorded, (found,) = predict(tmp_path / "a", target={"loss": 0.4})
    assert found.middle == pytest.approx(recorded, rel=0.25)


@pytest.mark.wide
def test_a_fleet_can_be_read_from_a_run_or_a_csv_file(tmp_path):
    result = record(tmp_path / "recorded", "pure(lr=0.05)", 1)
    fleet = Fleet.parse(f"trace:{tmp_path / 'recorded'}")
    assert fleet.workers == 8
    again = offbeat.run(
        "logistic:digits",
        "pure(lr=0.05)",
        fleet,
        stop={"steps": 2500},
        evaluate={"steps": 10},
        seed=1,
    )
    # Recorded times are differences of seconds: the same to rounding.
    # What was under way at the end was not recorded.
    ends = [get_column(trace, "end_s")[:2400] for trace in (again.trace, result.trace)]
    assert ends[0] == pytest.approx(ends[1])
    path = tmp_path / "recorded" / "trace.jsonl"
    times = recorded_times(tmp_path / "recorded", 8)
    path.write_text("\n".join(map(json.dumps, result.trace.tolist())))  # as peers write: 1.0
    assert recorded_times(path, 8) == times
    path = tmp_path / "times.csv"
    path.write_text("worker,start_s,end_s\n0,10,11.5\n1,10,13\n0,11.5,14\n")
    assert recorded_times(path, 2) == [[1.5, 2.5], [3.0]]
    assert Fleet.parse(f"trace:{path}").workers == 2
    path.write_text("worker,start_s,end_s\n0,10\n1,1,2,3\n")
    with pytest.raises(ConfigError, match=r'line 2: "0,10" has 2 columns, and line 1 has 3'):
        recorded_times(path, 2)


@pytest.mark.parametrize("work", ["{}", "compressed(topk(0.5), {})"])
def test_recorded_times_are_per_local_step(work, tmp_path):
    work = work.format("local-steps(sgd(0.1), steps=5)")
    options = {"work": work, "stop": {"steps": 30}, "folder": tmp_path / "a"}
    offbeat.run("quadratic(3)", "async-local-sgd", "3 1..3", **options)
    assert recorded_times(tmp_path / "a", 3)[2] == pytest.approx([3.0] * 5, abs=1e-9)


@pytest.mark.parametrize("text", ['algorithm = "pure"', 'work = "gradient"', "[[algorithm]]"])
def test_a_foreign_experiment_file_is_rejected(text, tmp_path):
    offbeat.run("quadratic(3)", "pure", "3 1..3", stop={"steps": 30}, folder=tmp_path / "a")
    (tmp_path / "a" / "experiment.toml").write_text(text)
    with pytest.raises(ConfigError, match=r"experiment\.toml: .* written by the run"):
        recorded_times(tmp_path / "a", 3)


@pytest.mark.wide
def test_a_rising_target_is_predicted(tmp_path):
    record(tmp_path / "a", "pure(lr=0.05)", 1)
    goal, recorded, found = predict(tmp_path / "a", ["shuffled(lr=0.5)"], target={"accuracy": 0.8})
    assert (goal.metric, goal.level) == ("accuracy", 0.8)
    again = offbeat.resume(tmp_path / "a")
    assert recorded == pytest.approx(again.time_to("accuracy", 0.8))
    assert found[0].middle == pytest.approx(recorded, rel=0.5)
    assert found[1].middle < math.inf
    with pytest.raises(ConfigError, match=r"did not reach accuracy 1\.5; its best is 0\.9"):
        predict(tmp_path / "a", target={"accuracy": 1.5})
    with pytest.raises(ConfigError, match='has no metric "distance2"'):
        predict(tmp_path / "a", target={"distance2": 1.5})


def test_python_parts_must_be_passed_again(tmp_path):
    task = Scored({"auc": "higher"})
    made = Method(Schedule(Finisher()), [StepSize(0.05)])
    for name, (of, by) in {
        "task": (task, "pure(lr=0.05)"),
        "method": ("quadratic(3)", made),
    }.items():
        offbeat.run(of, by, "4 1..4", stop={"steps": 100}, folder=tmp_path / name)
    with pytest.raises(
        ConfigError, match=r"python:Scored, was made in Python .*predict\(folder, task="
    ):
        predict(tmp_path / "task")
    _, recorded, found = predict(tmp_path / "task", ["shuffled(lr=0.05)"], task=task)
    assert [one.recorded for one in found] == [True, False]
    assert found[0].middle == pytest.approx(recorded, rel=0.3)
    with pytest.raises(ConfigError, match=r"its method was made in Python.*--algorithm"):
        predict(tmp_path / "method")
    _, _, found = predict(tmp_path / "method", ["pure(lr=0.05)", made], target={"loss": 0.05})
    assert [one.name for one in found] == ["pure(lr=0.05)", "Method"]
    assert found[0].seconds == found[1].seconds  # the same method, written differently


def test_an_edited_experiment_file_is_rejected(tmp_path):
    record(tmp_path / "a", "pure(lr=0.05)", 1)
    file = tmp_path / "a" / "experiment.toml"
    file.write_text(file.read_text().replace("lr = 0.05", "lr = 0.5"))
    with pytest.raises(
        ConfigError, match=r"differs from that of the run: algorithm\.lr is 0\.5, and was 0\.05"
    ):
        predict(tmp_path / "a", seeds=1)
    with pytest.raises(ConfigError, match=r"algorithm\.lr is"):
        predict(tmp_path / "a", task="logistic:iris", seeds=1)


def test_invalid_requests_are_rejected(tmp_path):
    record(tmp_path / "a", "pure(lr=0.05)", 1, record={"trace": False})
    with pytest.raises(ConfigError, match="has no trace"):
        predict(tmp_path / "a")
    offbeat.run("quadratic(3)", "pure", stop={"steps": 50}, folder=tmp_path / "b")
    with pytest.raises(ConfigError, match="did not reach loss -1"):
        predict(tmp_path / "b", target={"loss": -1.0})
    with pytest.raises(ConfigError, match=r"\+2 or -1"):
        predict(tmp_path / "b", workers=["two"])
    with pytest.raises(ConfigError, match="leaves none"):
        predict(tmp_path / "b", workers=["-10"])


@pytest.mark.wide
def test_predictions_include_listed_outages(tmp_path):
    """All are unavailable for half of the time, so a synchronous round takes 2 s on average."""
    outages = [
        {"worker": worker, "from_s": from_s, "to_s": from_s + 10}
        for worker in range(4)
        for from_s in np.arange(10.5, 2000, 20).tolist()
    ]
    fleet = {"workers": 4, "outages": outages}
    target = {"loss": 0.5}
    options = {"evaluate": {"steps": 1}, "progress": False}
    offbeat.run(IRIS, "pure(lr=0.01)", fleet, stop={"steps": 600}, folder=tmp_path, **options)
    _, _, found = predict(tmp_path, ["minibatch(lr=0.01)"], target=target, seeds=1)
    rerun = offbeat.run(IRIS, "minibatch(lr=0.01)", fleet, stop={"steps": 600}, seed=1, **options)
    assert found[-1].middle == pytest.approx(rerun.time_to("loss", 0.5), rel=0.05)


def test_a_target_that_is_met_at_the_start_is_shown_as_such(tmp_path):
    offbeat.run("quadratic(5)", "pure", stop={"steps": 10}, folder=tmp_path)
    goal, recorded, found = predict(tmp_path, ["shuffled"], target={"loss": 1000}, seeds=1)
    assert (recorded, found[-1].middle) == (0, 0)
    assert "met at the start" in tabulate_predictions(goal, recorded, found).title


@pytest.mark.wide
def test_balance_and_the_path_of_each_method_are_predicted(tmp_path):
    fleet = {"workers": 4, "stragglers": "1x4"}
    offbeat.run("logistic:digits", "allreduce", fleet, stop={"steps": 100}, folder=tmp_path)
    options = {"seeds": 1, "target": {"loss": 1.2}, "balance": "micro-batches"}
    methods = ["allreduce", "async-allreduce"]
    _, _, (plain, balanced, _) = predict(tmp_path, methods, **options)
    assert (plain.recorded, balanced.name) == (True, "allreduce, micro-batches")
    steps = plain.middle / 4
    assert balanced.middle == pytest.approx(2 * 4 + (steps - 2) * 5 / 4, abs=4)
    slow_host = Fleet(rates={"host_pass": 4 * 650})  # each pass takes a second
    _, _, (_, direct, hosted) = predict(tmp_path, methods, calibrated=slow_host, **options)
    assert direct.middle == pytest.approx(balanced.middle + steps, rel=0.05)
    assert hosted.middle == pytest.approx(balanced.middle + 3 * steps, rel=0.1)  # its passes
