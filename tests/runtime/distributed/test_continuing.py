"""A plain ``request_stop()`` finishes a run, and ``offbeat launch --continue`` trains it on."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from forked_launches import launch_functions

from offbeat.core.errors import ConfigError
from offbeat.runtime.cli import launch as command

AT_CALL = "request_stop() finishes this run"
FINISHED = "takes no further step. To train on, add --continue"


@pytest.fixture
def launch(tmp_path, monkeypatch):
    def launch(*options, script="train", code=0, **settings):
        """Return the step at which all machines have ended."""
        codes = launch_functions(tmp_path, f"stopping_scripts.{script}", *options, **settings)
        assert set(codes) == {code}
        if code:
            return None
        first, *others = (read_rows(name)[-1] for name in "ab"[: len(options)])
        assert all(row == first for row in others)
        return first["step"]

    monkeypatch.chdir(tmp_path)
    return launch


def read_rows(name):
    return list(map(json.loads, Path(f"{name}.jsonl").read_text().splitlines()))


def read_log(name):
    return Path(f"{name}.log").read_text()


def train_plain_loop(steps):
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.ones(2, 3)).square().mean().backward()
        optimizer.step()
    return model.weight[0].tolist()


def test_an_unchanged_script_trains_on_only_with_the_flag(launch):
    first = launch({})
    assert read_log("a").count(AT_CALL) == 1
    assert launch({}) == first
    assert FINISHED in read_log("a")
    second = launch({}, continues=True)
    assert first < second < 40
    assert FINISHED not in read_log("a")
    assert launch({}) == second
    assert launch({"budget": 99}, continues=True) == 40
    assert read_rows("a")[-1]["weights"] == pytest.approx(train_plain_loop(40), abs=1e-6)
    assert launch({"budget": 99}, continues=True) == 40
    assert "--continue changes nothing" in read_log("a")


def test_a_handler_that_resets_its_signal_pauses_the_run(launch):
    first = launch({"by_signal": True})
    assert AT_CALL not in read_log("a")
    assert launch({"by_signal": True}) > first


@pytest.mark.each(6)
@pytest.mark.parametrize("flagged", "ab")
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce", "async-diloco"])
def test_the_flag_of_one_machine_continues_all(launch, method, flagged):
    first = launch({"method": method}, {"method": method})
    options = [{"method": method, "budget": 99, "flag": name == flagged} for name in "ab"]
    assert first < launch(*options) == 40
    assert "another machine continues the run" in read_log("b" if flagged == "a" else "a")
    if method == "allreduce":
        assert read_rows("a")[-1]["weights"] == pytest.approx(train_plain_loop(40), abs=1e-6)


@pytest.mark.wide
def test_a_machine_without_its_disk_cannot_continue_the_others_alone(launch):
    first = launch({}, {})
    shutil.rmtree("b")
    assert launch({}, {"flag": True}) == first
    assert "has no saved state" in read_log("b")
    assert "Start all machines with --continue" in read_log("b")
    assert launch({}, {}, continues=True) > first


def test_a_restart_does_not_undo_a_stop_of_the_same_launch(launch):
    first = launch({})
    launch({"fails": True}, continues=True, max_restarts=1)
    assert "is started again" in read_log("a")
    _, before_restart, after_restart = (row["step"] for row in read_rows("a"))
    assert first < before_restart == after_restart


@pytest.mark.wide
def test_the_last_stage_trains_on_and_the_first_keeps_its_files(launch):
    first = launch({}, script="train_two_stages")
    saved = {path: path.read_bytes() for path in Path().glob("a-[01].*")}
    second = launch({}, script="train_two_stages", continues=True)
    kept = sorted(path.name for path, data in saved.items() if path.read_bytes() == data)
    assert (len(saved), kept) == (4, ["a-0.pt", "a-0.safetensors"])
    assert "passes through this stage without batches" in read_log("a")
    assert second[1] > first[1]


@pytest.mark.parametrize("settings", [{"folder": ""}, {"save_every_s": 0}])
def test_the_flag_needs_a_saved_state(launch, settings):
    launch({}, code=2, continues=True, **settings)
    assert "--continue needs the saved state" in read_log("a")


@pytest.mark.parametrize(
    ("options", "text"),
    [({"fleet": "2"}, "with --fleet"), ({"address": "tcp://127.0.0.1:1"}, "offbeat.join")],
)
def test_the_command_refuses_the_flag_where_it_has_no_use(options, text):
    with pytest.raises(ConfigError, match=f"--continue .*{text}"):
        command.launch(script=Path(__file__), continues=True, **options)
