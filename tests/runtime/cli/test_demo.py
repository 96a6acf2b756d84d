"""The demo shows what its text claims, and the starter experiment runs."""

import json
import os
import re
import signal
import tomllib

import processes
import psutil
import pytest
from typer.testing import CliRunner

from offbeat.core import install, system
from offbeat.core.errors import ConfigError
from offbeat.core.install import format_install_command
from offbeat.runtime.cli import demo, demo_script
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.studies.loop_line import read_rows


def invoke(*words):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def run_part(name, folder):
    part = next(part for part in (*demo.PARTS, demo.ON_RAY) if part.name == name)
    demo.run_part(part, folder)
    assert (folder / "picture.png").exists()
    labels = (folder / "runs.txt").read_text().splitlines()
    return {label: json.loads((folder / label / "summary.json").read_text()) for label in labels}


@pytest.mark.wide
def test_shuffling_reaches_the_lowest_loss_without_waiting(tmp_path):
    plain, pure, balanced, shuffled = run_part("asgrad", tmp_path).values()
    assert balanced["loss"] == pytest.approx(shuffled["loss"], rel=0.05)
    assert shuffled["loss"] < plain["loss"] < demo.PARTS[0].target < pure["loss"]
    assert shuffled["busy"] > 0.9 > 0.5 > plain["busy"]


@pytest.mark.wide
def test_int4_without_waiting_is_four_times_sooner_than_allreduce(tmp_path, capsys):
    plain, exact, waiting, quantised = run_part("async-allreduce", tmp_path).values()
    assert 2 * quantised["time_s"] < waiting["time_s"]
    assert {end["reason"] for end in (plain, exact, quantised)} == {"target loss"}
    assert 4 * quantised["time_s"] < plain["time_s"]
    assert quantised["time_s"] < exact["time_s"] < plain["time_s"]
    # Of a round's 8 s, the mean node computes for 1.75 s, and the transfer takes 4 s.
    assert re.search(
        r"^allreduce compressor=None +\d+ +22% +50% +28%", capsys.readouterr().out, re.MULTILINE
    )


@pytest.mark.wide
def test_async_diloco_takes_more_samples_and_less_time_on_very_slow_links(tmp_path):
    every_step, local = run_part("async-diloco", tmp_path).values()
    assert local["gradients"] > every_step["gradients"]
    assert 3 * local["time_s"] < every_step["time_s"]


@pytest.mark.wide
def test_the_others_go_on_while_a_machine_is_dead(tmp_path):
    waiting, going = run_part("failure", tmp_path).values()
    assert (going["joined"], going["alive"]) == (1, 8)
    assert going["lost_work"] == pytest.approx(0.5 / (8 * 110))  # it dies in mid-step
    assert going["step"] >= waiting["step"] + 20


@pytest.mark.wide
def test_delayed_nesterov_needs_less_than_half_the_time(tmp_path):
    plain, delayed = run_part("delayed-nesterov", tmp_path).values()
    assert 2 * delayed["time_s"] < plain["time_s"]


@pytest.mark.wide
def test_motef_needs_more_steps_and_on_the_changing_graph_less_time(tmp_path):
    plain, quantised, ring, changing = run_part("motef", tmp_path).values()
    assert changing["time_s"] < quantised["time_s"] < ring["time_s"] < plain["time_s"]
    assert min(changing["step"], ring["step"]) > plain["step"]


@pytest.mark.soak
def test_the_demo_runs_on_ray_actors_and_replays(tmp_path):
    assert run_part("ray", tmp_path)["asgrad"]["accuracy"] > 0.85
    assert "bitwise identical" in invoke("replay", str(tmp_path))


@pytest.mark.wide
def test_each_core_method_beats_ddp_on_ray_actors_and_a_lost_worker_returns(tmp_path):
    process = processes.start("demo", cwd=tmp_path)
    output, errors = process.communicate()
    assert (process.returncode, errors) == (0, "")
    folder = tmp_path / "runs/demo/starter"
    assert "warning" not in (output + (folder / "demo.log").read_text()).lower()

    seconds = {}
    for label, name in demo_script.FOLDERS.items():
        settings = tomllib.loads((folder / name / "experiment.toml").read_text())
        assert settings["launch"]["machines"] == "Ray actors"
        if label == demo_script.WITH_OUTAGE:
            continue
        seconds[label] = float(re.search(rf"^{label} +([\d.]+)", output, re.MULTILINE)[1])
        rows = read_rows(folder / name / "evaluations.jsonl")
        first = next(row for row in rows if row["values"]["val_loss"] <= 2.3)
        before_s = max(row["time_s"] for row in rows if row["step"] < first["step"])
        assert before_s - 0.05 < seconds[label] < first["time_s"] + 0.05
        last = rows[-1]["values"]["val_loss"]
        assert re.search(rf"^{label} .* {last:.3f}$", output, re.MULTILINE)
        assert last < (2.3 if label == "delayed Nesterov" else 2.22)
    for label, least_gain in {"AsGrad": 3, "delayed Nesterov": 5, "MoTEF": 8}.items():
        gain = float(re.search(rf"^{label} +[\d.]+ +([\d.]+)", output, re.MULTILINE)[1])
        assert gain == pytest.approx(seconds["ddp"] / seconds[label], rel=0.03)
        assert gain > least_gain

    failing = folder / demo_script.FOLDERS[demo_script.WITH_OUTAGE]
    left, joined = read_rows(failing / "events.jsonl")
    assert (left["machine"], left["event"], left["time_s"]) == ("w1", "left", 2.0)
    assert (joined["machine"], joined["event"]) == ("w1", "joined")
    assert joined["step"] > left["step"] + 8
    summary = json.loads((failing / "summary.json").read_text())
    assert [worker["away_s"] >= 2 for worker in summary["workers"]] == [False, True, False, False]
    assert (summary["alive"], summary["step"]) == (4, demo_script.OUTAGE_STEPS)
    assert f"rejoined at {joined['time_s']:.1f} s" in output

    assert output.splitlines()[-1] == "report: runs/demo/starter/report.html"
    verdict = re.search(r"The leader is [\d.]+ times as fast as ddp", output)[0]
    assert verdict in (folder / "report.html").read_text()
    assert len(list(tmp_path.rglob("*.html"))) == 1


@pytest.mark.wide
def test_ctrl_c_leaves_no_process(tmp_path):
    process = processes.start("demo", "--out", str(tmp_path), start_new_session=True)
    processes.wait_for((tmp_path / "starter/ddp/metrics.jsonl").exists, process, limit_s=300)
    started = psutil.Process(process.pid).children(recursive=True)
    assert "raylet" in {child.name() for child in started}
    os.killpg(process.pid, signal.SIGINT)  # as a terminal does
    output, errors = process.communicate(timeout=processes.LIMIT_S)
    assert (process.returncode, errors) == (130, "")
    assert "AsGrad" not in output
    _, alive = psutil.wait_procs(started, timeout=10)
    assert [child for child in alive if child.status() != psutil.STATUS_ZOMBIE] == []


@pytest.fixture
def short_part(monkeypatch):
    short = demo.PARTS[0]._replace(experiment=demo.PARTS[0].experiment | {"stop": {"steps": 20}})
    monkeypatch.setattr(demo, "PARTS", (short,))
    return short


@pytest.mark.wide
def test_a_second_demo_without_ray_replaces_only_the_first(tmp_path, monkeypatch, short_part):
    monkeypatch.setattr(demo, "find_spec", lambda name: None)
    monkeypatch.setattr(demo_script, "OUTAGE_STEPS", 14)
    monkeypatch.setattr(demo_script, "EPOCHS", 2)
    assert "pip install" not in invoke("demo", "--out", str(tmp_path), "--no-ray")
    assert not (tmp_path / short_part.name).exists()
    own_files = [tmp_path / name / "notes.txt" for name in ("", "starter", "starter/ddp")]
    for path in own_files:
        path.write_text("mine")

    monkeypatch.setattr(demo_script, "EPOCHS", 1)
    output = invoke("demo", "--out", str(tmp_path), "--all")
    assert "pip install" in output
    assert "No setting reaches val_loss 2.3" in output  # the conclusion follows the runs
    assert "finished before it could rejoin" in output
    assert json.loads((tmp_path / "starter/ddp/summary.json").read_text())["step"] == 32
    assert [path.read_text() for path in own_files] == ["mine"] * 3
    assert (tmp_path / short_part.name / "picture.png").exists()


@pytest.mark.wide
def test_the_demo_leaves_a_users_folder_alone(tmp_path):
    own = tmp_path / "starter/ddp/summary.json"
    own.parent.mkdir(parents=True)
    own.write_text("mine")
    with pytest.raises(ConfigError, match="not a demo's"):
        invoke("demo", "--out", str(tmp_path))
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [own]


@pytest.mark.wide
def test_windows_gets_the_simulated_parts(tmp_path, monkeypatch, short_part):
    monkeypatch.setattr(system, "IS_POSIX", False)
    output = invoke("demo", "--out", str(tmp_path))
    assert "WSL" in output
    assert [path.name for path in tmp_path.iterdir()] == [short_part.name]
    assert (tmp_path / short_part.name / "picture.png").exists()


@pytest.mark.wide
def test_the_starter_experiment_and_its_commented_alternatives_are_valid(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    invoke("new", "experiment", "first")
    assert "shuffled" in invoke("run", "first.toml", "--set", "stop.seconds=20")
    text = (tmp_path / "first.toml").read_text().replace('\nalgorithm = ["pure', "\n#")
    for key in ("algorithm", "topology", "latency_s", "bandwidth"):
        text = text.replace(f"\n# {key} =", f"\n{key} =")
    assert len(from_table(tomllib.loads(text))) == 4


@pytest.mark.parametrize(
    ("source", "command"),
    [
        ({}, '"PATH/TO/offbeat[ray]"'),
        ({"url": "file:///a%20b", "dir_info": {"editable": True}}, '-e "/a b[ray]"'),
        ({"url": "file:///offbeat.whl", "archive_info": {}}, '"/offbeat.whl[ray]"'),
        (
            {"url": "https://example.org/o.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}},
            '"offbeat[ray] @ git+https://example.org/o.git@abc"',
        ),
    ],
)
def test_an_install_hint_names_where_offbeat_came_from(source, command):
    assert format_install_command("ray", source) == f"pip install {command}"


def test_the_hint_for_ray_names_a_python_that_has_it(monkeypatch):
    monkeypatch.setattr(install, "RAY_PYTHON", (3, 2))
    assert "# use Python 3.2 " in install.describe_install_command("ray")
    assert "#" not in install.describe_install_command("track")
    monkeypatch.setattr(install, "RAY_PYTHON", (3, 99))
    assert "#" not in install.describe_install_command("ray")
