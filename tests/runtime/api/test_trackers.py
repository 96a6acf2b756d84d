"""Trackers write what a run measures, with the real packages where these are installed."""

import os
import sys
from types import SimpleNamespace

import pytest

import offbeat

RUN = {"task": "quadratic(5)", "algorithm": "pure", "stop": {"steps": 20}}
EVERY = {"steps": 10}


def tracked(name, folder=None, **options):
    """Run with this tracker, and return the losses by step."""
    record = {"track": [name]}
    result = offbeat.run(**RUN | options, evaluate=EVERY, record=record, folder=folder)
    return [(row["step"], pytest.approx(row["loss"], rel=1e-5)) for row in result.rows]


def test_tensorboard_gets_the_metrics(tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    known = tracked("tensorboard", tmp_path / "run")
    for _ in range(2):  # the second time, after a resumed run has written its end again
        events = EventAccumulator(str(tmp_path / "run" / "tensorboard")).Reload()
        assert [(one.step, one.value) for one in events.Scalars("loss")] == known
        assert events.Scalars("loss")[-1].wall_time == 2.0  # virtual seconds
        assert offbeat.resume(tmp_path / "run").reason == "steps"


@pytest.fixture
def mlflow(tmp_path, monkeypatch):
    """MLflow with its default store, in a new working directory."""
    for name in [name for name in os.environ if name.startswith("MLFLOW_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.chdir(tmp_path)
    return pytest.importorskip("mlflow")


def resume_to_step_40(folder):
    """Resume twice, the second time with nothing left to do; return the losses by step."""
    offbeat.resume(folder, overrides=["stop.steps=40"])
    rows = offbeat.resume(folder).rows
    assert len(rows) == 5
    return [(row["step"], pytest.approx(row["loss"], rel=1e-5)) for row in rows]


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore::DeprecationWarning:mlflow", "ignore:The ``noload``")
def test_mlflow_gets_one_run_across_resumes_and_leaves_the_callers_open(mlflow, tmp_path):
    tracked("mlflow", tmp_path / "run")
    known = resume_to_step_40(tmp_path / "run")
    client = mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("offbeat").experiment_id])
    history = client.get_metric_history(run.info.run_id, "loss")
    assert [(one.step, one.value) for one in history] == known
    assert (run.info.status, run.data.params["algorithm.lr"]) == ("FINISHED", "0.1")

    client.delete_run(run.info.run_id)
    with mlflow.start_run() as own:
        offbeat.resume(tmp_path / "run", overrides=["stop.steps=50"])
        assert mlflow.active_run().info.run_id == own.info.run_id
    child, parent = client.search_runs([own.info.experiment_id])
    assert child.data.tags["mlflow.parentRunId"] == parent.info.run_id
    assert (child.data.metrics["step"], parent.data.metrics) == (50, {})


def test_mlflow_without_the_packages_of_its_store_is_refused_before_the_run(monkeypatch):
    skinny = SimpleNamespace(get_tracking_uri=lambda: "sqlite:///mlflow.db")
    monkeypatch.setitem(sys.modules, "mlflow", skinny)
    monkeypatch.setitem(sys.modules, "sqlalchemy", None)
    with pytest.raises(offbeat.ConfigError, match=r"store needs sqlalchemy.*install .*\[mlflow\]"):
        tracked("mlflow")


@pytest.mark.wide
def test_wandb_gets_one_run_across_resumes_and_leaves_the_callers_open(tmp_path, monkeypatch):
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    seen, ids, log = [], set(), wandb.Run.log

    def noted(run, row, step):
        seen.append((step, row["loss"]))
        ids.add(run.id)
        log(run, row, step=step)

    monkeypatch.setattr(wandb.Run, "log", noted)
    tracked("wandb", tmp_path / "run")
    with wandb.init() as own:
        assert resume_to_step_40(tmp_path / "run") == seen
        assert len(ids) == 1
        tracked("wandb")
        assert wandb.run is own
        assert len(ids - {own.id}) == 2
        log(own, {"still": "open"})
    assert [*tmp_path.rglob("*.wandb")]


def test_trackio_gets_one_run_across_resumes_and_leaves_the_callers_open(tmp_path, monkeypatch):
    monkeypatch.setenv("TRACKIO_DIR", str(tmp_path))
    storage = pytest.importorskip("trackio.sqlite_storage").SQLiteStorage
    trackio = sys.modules["trackio"]
    tracked("trackio", tmp_path / "run")
    trackio.init(project="own", name="own")
    known = resume_to_step_40(tmp_path / "run")
    trackio.log({"still": 1})
    trackio.finish()
    (run,) = storage.get_runs("offbeat")
    assert [(one["step"], one["loss"]) for one in storage.get_logs("offbeat", run)] == known
    assert [one["still"] for one in storage.get_logs("own", "own")] == [1]


def test_a_failing_tracker_warns_once_and_the_run_continues(monkeypatch, caplog):
    def broken(**options):
        raise OSError("no network")

    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=broken, run=None))
    assert len(tracked("wandb")) == 3
    (said,) = caplog.messages
    assert said == "wandb failed, and the run continues without it: OSError: no network"


def test_a_missing_tracker_is_reported_before_the_run(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "trackio", None)
    with pytest.raises(offbeat.ConfigError, match=r"needs trackio.*pip install .*\[trackio\]"):
        tracked("trackio", tmp_path / "run")
    assert not (tmp_path / "run").exists()
    with pytest.raises(offbeat.ConfigError, match=r"record: .*'tensorboard', 'wandb'"):
        tracked("tensorbored")
