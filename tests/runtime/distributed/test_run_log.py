"""A training loop's records, as the commands, a tracker and Prometheus show them."""

import math
import os
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

import pytest
from rich.console import Console
from typer.testing import CliRunner

import offbeat
from offbeat.core.errors import ConfigError, Fenced
from offbeat.runtime.cli.commands import app
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.reporting.run_log import RunLog
from offbeat.runtime.report import recorded, report, watch
from offbeat.runtime.report.figures import _draw_progress
from offbeat.runtime.report.machines import list_marks
from offbeat.runtime.run import loop_folder

SETTINGS = {
    "algorithm": "async-allreduce(lr=0.1, compressor='int8', max_grad_norm=None)",
    "optimizer": "AdamW",
    "local_steps": 1,
    "seed": 0,
    "the order of the parameters": "0badcafe",
}
NAMES = ["paris", "oslo"]


@pytest.fixture(autouse=True)
def keep_every_row(monkeypatch):
    monkeypatch.setattr(loop_folder, "ROW_SPACING", 0.0)


def make_status(steps, **values):
    records = {name: (value, 1, value, 1) for name, value in values.items()}
    return RankStatus(steps=steps, seconds_waited=steps / 10, records=records)


def lose_and_regain_oslo(log):
    def write(step, loss, oslo):
        statuses = {"paris": make_status(step, loss=loss, auc=0.5, step=7.0), "oslo": oslo}
        log.write(step, statuses, {name: one.steps * 10**6 for name, one in statuses.items()})

    write(10, 3.0, make_status(8, loss=5.0))
    log.add_event("left", "oslo", "its [/link] closed", 12)
    write(20, 2.0, make_status(8, loss=5.0))
    log.add_event("joined", "oslo", "from paris", 25)
    write(30, 1.0, make_status(3, loss=2.0))


def render(folder):
    console = Console(width=200)
    shown, has_ended = watch.render_status(folder, 200)
    with console.capture() as capture:
        console.print(shown)
    return " ".join(capture.get().split()), has_ended


def test_watch_and_report_show_the_numbers_the_machines_and_the_events(tmp_path):
    log = RunLog(tmp_path, SETTINGS, NAMES)
    assert not render(tmp_path)[1]
    lose_and_regain_oslo(log)
    text, has_ended = render(tmp_path)
    assert not has_ended
    for part in ("auc", "oslo training 11 1.1 11.0", "oslo left its [/link] closed"):
        assert part in text
    log.close(True)
    assert render(tmp_path)[1]
    data = report.collect_data([tmp_path])
    (curves,) = (one for one in data["curves"] if one["x"] == "step")
    assert curves["at"] == [10, 20, 30]
    expected = {"loss": [[4, 2, 1.5]], "alive": [[2, 1, 2]], "recorded_step": [[7, 7, 7]]}
    assert expected.items() <= curves["bands"].items()
    machines, events = data["machines"]
    assert machines["rows"] == [["paris", "finished", 30, 3, 30], ["oslo", "finished", 11, 1.1, 11]]
    assert [(row[1], row[-1]) for row in events["rows"]] == [("left", 12), ("joined", 25)]


@pytest.mark.wide
def test_the_picture_marks_where_a_machine_left_and_returned(tmp_path):
    for name in NAMES:  # each machine records the events of all
        log = RunLog(tmp_path / name, SETTINGS, NAMES)
        log.add_event("joined", "oslo", "", 0)
        lose_and_regain_oslo(log)
        log.close(True)
    figure = _draw_progress(report.collect_data([tmp_path / name for name in NAMES]))
    marks = [(text.get_text(), text.get_position()[0]) for text in figure.axes[0].texts]
    assert marks == [("oslo left", 12), ("oslo returned", 25)]


def test_marks_are_on_every_axis_and_a_killed_machine_marks_its_own_return(tmp_path):
    paris, oslo = (RunLog(tmp_path / name, SETTINGS, NAMES) for name in NAMES)
    lose_and_regain_oslo(paris)
    for name in NAMES:
        paris.add_event("left", name, "", 30)
    for step in (0, 25):
        oslo.add_event("joined", "oslo", "", step)
    paris.close(True)
    oslo.close(True)
    assert [one["label"] for one in list_marks([tmp_path / "oslo"])] == ["oslo returned"]
    marks = list_marks([tmp_path / "oslo", tmp_path / "paris"])
    assert [one["label"] for one in marks] == ["oslo left", "oslo returned", "oslo, paris left"]
    assert marks[0]["at"]["bytes"] == pytest.approx(20)  # a fifth of the way from 18 MB to 28
    assert marks[0]["at"]["time_s"] < marks[1]["at"]["time_s"] < marks[2]["at"]["time_s"]
    with pytest.raises(ConfigError, match=r"pass one of them, such as .*oslo"):
        report.collect_data([tmp_path])


@pytest.mark.parametrize("figures", [False, pytest.param(True, marks=pytest.mark.wide)])
@pytest.mark.parametrize("values", [{}, {"loss": math.nan}, {"loss": math.inf}, {"loss": 1.0}])
def test_a_loss_may_be_missing_or_not_finite(tmp_path, values, figures):
    log = RunLog(tmp_path, SETTINGS, NAMES)
    log.write(1, {"paris": make_status(1)}, {})
    log.write(2, {"paris": make_status(2, **values)}, {})
    log.close(True)
    assert "oslo not started" in render(tmp_path)[0]
    assert "paris" in report.write([tmp_path], tmp_path / "r.html", figures=figures).read_text()


def test_a_restart_continues_after_half_a_line_and_from_an_earlier_step(tmp_path):
    log = RunLog(tmp_path, SETTINGS, NAMES)
    lose_and_regain_oslo(log)
    with pytest.raises(Fenced, match="another script"):
        RunLog(tmp_path, SETTINGS, NAMES)
    log.close(False)
    for name in ("metrics.jsonl", "events.jsonl"):
        with (tmp_path / name).open("a") as file:
            file.write('{"time_s": 1')
    log = RunLog(tmp_path, SETTINGS, NAMES)
    log.write(0, {"paris": make_status(0)}, {})
    log.write(25, {"paris": make_status(5, loss=0.5)}, {})
    log.close(True)
    rows = recorded.read_evaluations(tmp_path)
    assert [(row["step"], row["gradients"]) for row in rows] == [(10, 18), (20, 28), (25, 46)]
    assert rows == sorted(rows, key=lambda row: row["time_s"])
    assert "all restarted the run had reached step 30" in render(tmp_path)[0]


@pytest.mark.parametrize("rejoins", [False, True])
def test_a_machine_that_waits_with_an_old_saved_state_keeps_its_curve(tmp_path, rejoins):
    log = RunLog(tmp_path, SETTINGS, NAMES)
    lose_and_regain_oslo(log)
    log.close(False)
    log = RunLog(tmp_path, SETTINGS, NAMES)
    log.write(1, {}, {})  # it has loaded step 1, and has yet to reach the others
    if rejoins:
        log.write(50, {"paris": make_status(5, loss=0.5)}, {})
    log.close(rejoins)
    steps = [row["step"] for row in recorded.read_evaluations(tmp_path)]
    assert steps == [10, 20, 30] + rejoins * [50]
    assert "restarted" not in render(tmp_path)[0]


def test_the_folder_of_another_run_stays_unchanged(tmp_path):
    offbeat.run("quadratic(2)", "pure", stop={"steps": 2}, folder=tmp_path / "run")
    RunLog(tmp_path / "loop", SETTINGS | {"optimizer": "SGD"}, NAMES).close(True)

    def read_files():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    before = read_files()
    for name, problem in {"run": "another kind of run", "loop": "optimizer.*SGD"}.items():
        with pytest.raises(ConfigError, match=problem):
            RunLog(tmp_path / name, SETTINGS, NAMES)
    assert read_files() == before


@pytest.mark.parametrize("command", ["resume", "replay", "whatif", "run"])
def test_commands_that_need_a_task_explain_the_folder(tmp_path, command):
    RunLog(tmp_path, SETTINGS, NAMES).close(True)
    path = tmp_path / "experiment.toml" if command == "run" else tmp_path
    with pytest.raises(ConfigError, match="records of a training loop"):
        CliRunner().invoke(app, [command, str(path)], catch_exceptions=False)


def test_prometheus_needs_no_folder():
    log = RunLog(None, SETTINGS, NAMES, metrics="0")
    lose_and_regain_oslo(log)
    with urlopen(log.exporter.endpoint) as response:
        lines = response.read().decode().splitlines()
    log.close(True)
    assert {
        "offbeat_loss 1.5",
        'offbeat_evaluation{metric="auc"} 0.5',
        'offbeat_machine_steps{machine="oslo"} 11.0',
        'offbeat_events_total{event="left"} 1.0',
    } <= set(lines)


def test_tensorboard_gets_the_numbers_and_the_machines(tmp_path):
    pytest.importorskip("tensorboard")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    with pytest.raises(ConfigError, match='did you mean "tensorboard"'):
        RunLog(tmp_path, SETTINGS, NAMES, track=["tensorbord"])
    log = RunLog(tmp_path, SETTINGS, NAMES, track=["tensorboard"])
    lose_and_regain_oslo(log)
    log.close(True)
    events = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert [one.value for one in events.Scalars("loss")] == [4, 2, 1.5]
    assert [one.value for one in events.Scalars("machines/oslo/is_training")] == [1, 0, 1]


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore::DeprecationWarning:mlflow", "ignore:The ``noload``")
def test_mlflow_is_written_and_closed_by_another_thread(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("MLFLOW_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"sqlite:///{tmp_path}/mlflow.db")
    monkeypatch.chdir(tmp_path)
    client = pytest.importorskip("mlflow").MlflowClient()
    with ThreadPoolExecutor(1) as thread:
        log = thread.submit(RunLog, None, SETTINGS, NAMES, track=["mlflow"]).result()
    lose_and_regain_oslo(log)
    log.close(True)
    (run,) = client.search_runs([client.get_experiment_by_name("offbeat").experiment_id])
    assert (run.info.status, run.data.metrics["machines/oslo/steps"]) == ("FINISHED", 11)


def test_a_continued_run_counts_a_machine_whose_first_report_exceeds_its_old_one(tmp_path):
    for step, own_steps in (11, 11), (24, 13):
        log = RunLog(tmp_path, SETTINGS, NAMES)
        log.write(step, {name: make_status(own_steps) for name in NAMES}, dict.fromkeys(NAMES, 0))
        log.close(True)
    assert [one.steps for one in loop_folder.read_machines(tmp_path).values()] == [24, 24]
