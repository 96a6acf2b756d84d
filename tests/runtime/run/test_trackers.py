"""Trackers write what a run measures, with the real packages where these are installed."""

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


@pytest.mark.wide
def test_mlflow_gets_the_metrics(tmp_path, monkeypatch):
    mlflow = pytest.importorskip("mlflow")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    mlflow.set_tracking_uri(f"file:{tmp_path / 'mlruns'}")
    known = tracked("mlflow")
    client = mlflow.MlflowClient()
    (run,) = client.search_runs([client.get_experiment_by_name("offbeat").experiment_id])
    history = client.get_metric_history(run.info.run_id, "loss")
    assert [(one.step, one.value) for one in history] == known
    assert (run.info.status, run.data.params["algorithm.lr"]) == ("FINISHED", "0.1")


@pytest.mark.wide
def test_wandb_gets_the_metrics(tmp_path, monkeypatch):
    wandb = pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_DIR", str(tmp_path))
    seen, log = [], wandb.Run.log

    def noted(run, row, step):
        seen.append((step, row["loss"]))
        log(run, row, step=step)

    monkeypatch.setattr(wandb.Run, "log", noted)
    known = tracked("wandb")
    assert seen == known
    assert [*tmp_path.rglob("*.wandb")]


def test_trackio_gets_the_metrics(tmp_path, monkeypatch):
    monkeypatch.setenv("TRACKIO_DIR", str(tmp_path))
    storage = pytest.importorskip("trackio.sqlite_storage").SQLiteStorage
    known = tracked("trackio")
    (run,) = storage.get_runs("offbeat")
    assert [(one["step"], one["loss"]) for one in storage.get_logs("offbeat", run)] == known


def test_a_failing_tracker_warns_once_and_the_run_continues(monkeypatch, caplog):
    def broken(**options):
        raise OSError("no network")

    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=broken))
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
