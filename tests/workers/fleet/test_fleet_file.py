"""Fleet files, and the compute times of a calibrated fleet. Times are worked by hand."""

import numpy as np
import pytest
from typer.testing import CliRunner

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import from_table, read
from offbeat.runtime.report.whatif import predict

TASK = "quadratic(1000)"  # 8000 bytes
FILE = """
[fleet]
workers = 2
speeds = "calibrated(mean=[1.0, 2.0], sigma=[0.0, 0.0])"
links = { name = "direct", bandwidth = 8000.0, shared = { server = 8000.0 } }

[fleet.costs]
parameters = 1000
evaluation_s = 50.0
methods.allreduce = { step_s = 0.25, compute_factor = 1.5 }
methods.dsgd = { step_s = 0.5 }
methods.diloco = { step_s = 10.0, encode_s = 1000.0 }
"""


@pytest.fixture(autouse=True)
def fleet_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "fleet.toml").write_text(FILE)
    return tmp_path / "fleet.toml"


def time_round(fleet, algorithm="allreduce", **options):
    return offbeat.run(TASK, algorithm, fleet, stop={"steps": 4}, **options).final["time_s"] / 4


def test_a_run_takes_the_file_in_every_form(fleet_file):
    round_s = 2 * 1.5 + 1 + 0.25  # the slower worker, one model over the link, and the step
    for fleet in ("fleet.toml", fleet_file, {"file": "fleet.toml"}, "2 file=fleet.toml"):
        assert time_round(fleet) == pytest.approx(round_s)
    assert time_round("fleet.toml workers=4") == pytest.approx(3 + 1.5 + 0.25)
    assert time_round("fleet.toml bandwidth=4000") == pytest.approx(3 + 2 + 0.25)
    assert time_round("fleet.toml links=direct()") == pytest.approx(3 + 0.25)
    assert time_round({"file": "fleet.toml", "costs": {"backward_share": 1.0}}) == pytest.approx(
        3.25
    )


def test_another_bandwidth_is_also_that_of_the_server():
    fleet = offbeat.Fleet.parse("fleet.toml bandwidth=100 latency_s=0.5")
    assert fleet.links.capacity == [100, 100]
    assert fleet.links.route(0, 1)[:2] == (0.5, 100)


def test_a_graph_may_set_the_number_of_workers():
    result = offbeat.run(TASK, "dsgd", "fleet.toml", "ring:6", stop={"steps": 1})
    assert result.experiment.fleet.workers == 6


def test_measured_workers_repeat_with_their_own_mean_and_spread():
    fleet = offbeat.Fleet(workers=5, speeds="calibrated(mean=[1.0, 3.0], sigma=[0.1, 0.5])")
    clock = fleet.timing(0, 0).clock
    times = np.array([[clock.finish(i, job, 0.0) for job in range(3000)] for i in range(5)])
    np.testing.assert_allclose(times.mean(axis=1), [1, 3, 1, 3, 1], rtol=0.03)
    np.testing.assert_allclose(np.log(times).std(axis=1), [0.1, 0.5, 0.1, 0.5, 0.1], rtol=0.05)
    assert abs(np.corrcoef(times[0], times[2])[0, 1]) < 0.06


def test_an_experiment_finds_the_file_beside_it_and_its_run_needs_it_no_more(fleet_file):
    folder = fleet_file.parent / "project"
    folder.mkdir()
    fleet_file.rename(folder / "fleet.toml")
    path = folder / "run.toml"
    path.write_text(f'task = "{TASK}"\nalgorithm = "allreduce"\nfleet = "fleet.toml"\n')
    (experiment,) = read(path, {"fleet.workers": 6})
    assert experiment.fleet.workers == 6
    offbeat.run(TASK, "allreduce", folder / "fleet.toml", stop={"steps": 2}, folder="run")
    (folder / "fleet.toml").unlink()
    assert offbeat.resume("run", overrides=["stop.steps=4"]).final["time_s"] == pytest.approx(17)


def test_a_run_that_was_not_calibrated_gets_a_note():
    def list_notes(task=TASK, algorithm="dsgd", **others):
        table = {"task": task, "algorithm": algorithm, "topology": "ring", "fleet": "fleet.toml"}
        return " ".join(from_table(table | others)[0].notes)

    assert list_notes() == ""
    assert "no costs for dsgt" in list_notes(algorithm="dsgt")
    assert "1,000 parameters, and this one has 7" in list_notes("quadratic(7)")
    assert 'use the fleet "2 real"' in list_notes(engine="zmq")
    assert "no fixed_cost" in list_notes(balance="batch")
    assert list_notes(balance="batch", fleet="fleet.toml fixed_cost=0") == ""
    assert "assumed to be free" in list_notes(balance="deadline", fleet="4 stragglers=1x4")
    assert "assumed to be free" in list_notes(balance="batch", fleet="4 0.1", engine="zmq")
    assert list_notes(balance="batch", fleet="4 real", engine="zmq") == ""
    server = {"task": TASK, "algorithm": "pure", "work": "compressed(topk(0.1))"}
    costs = {"parameters": 1000, "methods": {"pure": {"step_s": 1.0}}}
    (note,) = from_table(server | {"fleet": {"costs": costs}})[0].notes
    assert "no costs of compression" in note


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("workers = 2", "no \\[fleet\\] table"),
        ("[fleet]\nfile = 'fleet.toml'", "reads another file"),
        ("[fleet]\nspeeds = 'trace(\"times.csv\")'", "reads another file"),
        ("[fleet]\nworker = 2", "the fleet of fleet.toml.*worker"),
        ("[fleet]\nspeeds = 'calibrated(mean=[1.0], sigma=[])'", "one for each measured worker"),
        (None, "Write it with: offbeat calibrate"),
    ],
)
def test_mistakes_in_the_file_are_refused(fleet_file, text, message):
    fleet_file.unlink() if text is None else fleet_file.write_text(text)
    with pytest.raises(ConfigError, match=message):
        offbeat.run(TASK, "pure", "fleet.toml")


@pytest.mark.wide
def test_a_study_varies_the_workers_and_repeats_its_runs_after_a_new_calibration(fleet_file):
    def list_times():
        experiment = {"task": TASK, "algorithm": "allreduce", "fleet": "fleet.toml"}
        experiment["stop"] = {"steps": 4}
        table = {"experiment": experiment, "grid": {"fleet.workers": [2, 4]}}
        return [row["time_s"] for row in offbeat.study(table, "study", jobs=1).rows]

    assert list_times() == pytest.approx([17, 19])
    fleet_file.write_text(FILE.replace("step_s = 0.25", "step_s = 1.25"))
    assert list_times() == pytest.approx([21, 23])


@pytest.mark.wide
def test_a_plan_takes_the_model_and_the_costs_from_the_file():
    words = ["plan", "fleet.toml workers=4 bandwidth=1e12", "--local", "1", "--steps", "8640"]
    words += ["--algorithm", "diloco", "--algorithm", "pure", "--compressor", "identity"]
    done = CliRunner().invoke(app, words)
    assert done.exit_code == 0, done.output
    assert "no costs for pure" in done.output
    # The server needs 10 s for each of four results, the first of which arrives after 1 s.
    (row,) = [line for line in done.output.splitlines() if line.startswith("diloco")]
    assert row.split()[-3] == "4.1"


def test_what_if_loses_as_much_time_to_evaluations_as_the_recorded_run():
    fleet = {"workers": 1, "costs": {"evaluation_s": 0.5}}
    options = {"stop": {"steps": 20}, "evaluate": {"steps": 10}, "folder": "run"}
    recorded = offbeat.run(TASK, "pure", fleet | {"speeds": 0.6}, **options)
    slow = offbeat.Fleet(costs={"evaluation_s": 5.0})
    target = {"loss": recorded.final["loss"] * (1 + 1e-9)}
    _, recorded_s, (same,) = predict(recorded.folder, target=target, seeds=1, calibrated=slow)
    assert recorded_s <= same.middle <= recorded_s + 2 * 5.0


def test_what_if_charges_each_method_its_own_costs():
    options = {"stop": {"steps": 30}, "evaluate": {"steps": 1}, "folder": "run"}
    recorded = offbeat.run(TASK, "allreduce", "2 [1.5, 3.0]", "complete", **options)
    target = {"loss": recorded.rows[20]["loss"] * (1 + 1e-9)}
    found = predict(recorded.folder, ["dsgd"], target=target, seeds=1, calibrated="fleet.toml")
    _, recorded_s, (same, other) = found
    assert recorded_s == pytest.approx(20 * 3)
    assert same.middle == pytest.approx(20 * (3 + 1 + 0.25), rel=0.05)
    # In two rounds a message goes there and back, with a job and a step at each end.
    assert other.middle == pytest.approx(10 * (1 + 1.5 + 1 + 2.5), rel=0.05)
