"""A report of a simulated and a real run names both, and states the error of the prediction."""

import json
import shutil
import tomllib

import pytest
import tomli_w

import offbeat
from offbeat.runtime.report import report


@pytest.fixture(scope="module")
def simulated(tmp_path_factory):
    """Two workers that compute 20 gradients in 10 seconds."""
    folder = tmp_path_factory.mktemp("prediction") / "first"
    fleet = {"workers": 2, "costs": {"methods": {"choco": {"step_s": 0.25}}}}
    offbeat.run("quadratic(3)", "dsgd", fleet, "complete", stop={"steps": 10}, folder=folder)
    return folder


def copy_as_real(simulated, folder, evaluations=None, **changes):
    """Write the folder of a run on ZeroMQ that took a quarter longer."""
    shutil.copytree(simulated, folder, ignore=shutil.ignore_patterns("summary.json"))
    settings = tomllib.loads((folder / "experiment.toml").read_text())
    settings |= {"engine": {"name": "zmq"}, "fleet": {"workers": 2, "speeds": "real"}} | changes
    (folder / "experiment.toml").write_text(tomli_w.dumps(settings))
    rows = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines()[:evaluations])
    lines = [json.dumps(row | {"time_s": 1.25 * row["time_s"]}) + "\n" for row in rows]
    (folder / "metrics.jsonl").write_text("".join(lines))
    return folder


def test_a_prediction_has_labels_an_error_and_both_fleets(simulated, tmp_path):
    data = report.collect_data([simulated, copy_as_real(simulated, tmp_path / "second")])
    assert [setting["short"] for setting in data["settings"]] == ["simulated", "real"]
    assert data["notes"] == [
        'Prediction error: -20%. For 20 gradients, "dsgd · simulated" takes 10.00 s and '
        '"dsgd · real" takes 12.50 s.'
    ]
    sections = dict(data["configuration"])
    assert sections["real fleet"] == "workers = 2, speeds = real"
    assert sections["simulated fleet.costs.methods.choco"] == "step_s = 0.25"
    assert not any("{" in text for text in sections.values())


def test_runs_of_unequal_length_are_compared_where_the_shorter_ends(simulated, tmp_path):
    real = copy_as_real(simulated, tmp_path / "second", evaluations=5)
    (note,) = report.collect_data([simulated, real])["notes"]
    assert note.startswith("Prediction error: -20%. For 8 gradients")


@pytest.mark.parametrize(
    "changes",
    [
        {"clock": "virtual"},
        {"algorithm": {"name": "dsgt"}},
        {"task": {"name": "least-squares"}},
        {"evaluations": 1},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_no_error_is_stated_for_runs_that_cannot_be_compared(simulated, tmp_path, changes):
    other = copy_as_real(simulated, tmp_path / "second", **changes)
    assert report.collect_data([simulated, other])["notes"] == []
