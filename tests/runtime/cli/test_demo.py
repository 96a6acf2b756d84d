"""The demo shows what its text claims, and the starter experiment runs."""

import json
import re
import tomllib

import pytest
from typer.testing import CliRunner

from offbeat.core.install import format_install_command
from offbeat.runtime.cli import demo
from offbeat.runtime.cli.commands import app
from offbeat.runtime.experiment.loading import from_table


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
    assert run_part("ray", tmp_path)["shuffled-auto"]["accuracy"] > 0.85
    assert "bitwise identical" in invoke("replay", str(tmp_path))


@pytest.mark.wide
def test_the_demo_replaces_an_earlier_one_and_says_how_to_get_ray(tmp_path, monkeypatch):
    short = demo.PARTS[0]._replace(experiment=demo.PARTS[0].experiment | {"stop": {"steps": 20}})
    monkeypatch.setattr(demo, "PARTS", (short,))
    runs = {name: [name, "--steps", "20"] for name in ("allreduce", "async-allreduce")}
    monkeypatch.setattr(demo.demo_script, "RUNS", runs)
    monkeypatch.setattr(demo, "find_spec", lambda name: None)
    for _ in range(2):
        output = invoke("demo", "--out", str(tmp_path))
    assert re.search(r"allreduce reaches val_loss [\d.]+ ", output)
    assert "pip install" in output
    assert "offbeat advise" in output.splitlines()[-1]
    assert (tmp_path / short.name / "picture.png").exists()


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
