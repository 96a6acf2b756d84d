"""The command line suggests commands that work, and prints each note once."""

import json
import shlex
import subprocess

import pytest
from processes import command, start

from offbeat.runtime.cli import runs
from offbeat.runtime.engines.zmq.server import format_join_command
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.network.transport import keys

SCRIPT = """
import torch, offbeat

model = torch.nn.Linear(3, 1)
with offbeat.join("tcp://127.0.0.1:1", model, torch.optim.SGD(model.parameters())) as run:
    while run.step(0.0):
        pass
"""
EXPERIMENTS = {
    "task": 'task = "quadratic"\nalgorithm = "pure"',
    "own loop": 'task = "external(4)"\nalgorithm = "diloco"\nwork = "own-loop(steps=1)"',
}


@pytest.mark.wide
@pytest.mark.parametrize("kind", EXPERIMENTS)
def test_the_command_that_a_server_suggests_finishes_its_run(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.toml").write_text(f'{EXPERIMENTS[kind]}\nfleet = "1 real"\nstop.steps = 3')
    # The files have the names of the hint's placeholders, so that it runs as it is printed.
    (tmp_path / "SCRIPT.py").write_text(SCRIPT)
    folder = tmp_path / "FOLDER"
    keys.new(folder, "server")
    keys.new(folder, "NAME")
    keys.authorize(folder, "NAME", keys.show(folder, "NAME"))
    options = "--bind tcp://127.0.0.1:* --keys FOLDER --log json --suspect-after-s 30 --out run"
    with start("serve", "a.toml", "--max-idle-s", "120", *options.split()) as server:
        try:
            hint = next(json.loads(line) for line in server.stderr if "start some" in line)
            words = shlex.split(hint["message"].partition("with: offbeat ")[2])
            subprocess.run(command(*words), check=True, timeout=120)
            server.communicate(timeout=120)
        finally:
            server.kill()
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["step"] == 3


def test_a_server_on_all_interfaces_suggests_its_host_name(monkeypatch):
    monkeypatch.setattr("platform.node", lambda: "head")
    hint = format_join_command("tcp://0.0.0.0:5555", ["/a/my model.py"], False, True)
    assert hint == "offbeat join tcp://head:5555 --task 'my model.py' --keys FOLDER --name NAME"


def test_logged_and_unlogged_notes_each_appear_once(tmp_path, monkeypatch, caplog, capsys):
    monkeypatch.setattr(runs, "_print_results", lambda *arguments: None)  # drawing is slow
    table = {"task": "quadratic", "algorithm": "allreduce(lr=50)", "balance": "batch"}
    (experiment,) = from_table(table | {"stop": {"steps": 3}})
    runs.run_and_report({"run": tmp_path}, tmp_path, experiment, fail_on_divergence=False)
    printed = capsys.readouterr().out
    assert caplog.text.count("has no fixed_cost") == 1
    assert "has no fixed_cost" not in printed
    assert (caplog.text + printed).count("diverg") == 1
