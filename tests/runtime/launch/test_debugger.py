"""``breakpoint()`` in the script of a fleet."""

import subprocess

import pytest
from processes import command

from offbeat.runtime.cli.new import SCRIPT

pytestmark = pytest.mark.wide


def launch_with_breakpoint(folder, *options):
    line = "        if optimizer.should_stop:"
    text = SCRIPT.replace(line, f"        if step == 3:\n            breakpoint()\n{line}")
    (folder / "train.py").write_text(text)
    done = subprocess.run(
        command("launch", *options, "--out", "run", "--script", "train.py", "--", "--steps", "6"),
        cwd=folder,
        input="p step, offbeat.get_rank()\nc\n",
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    assert "finished: step 6 " in done.stdout
    return done.stdout


@pytest.mark.parametrize(
    ("fleet", "start_method", "hook"),
    [
        ("2 20ms", "fork", ""),
        ("2", "spawn", ""),
        ("2 20ms", "fork", "ray.util.rpdb._driver_set_trace"),  # as after the user's ray.init()
    ],
)
def test_the_first_worker_stops_in_pdb_and_the_others_go_on(
    fleet, start_method, hook, tmp_path, monkeypatch
):
    monkeypatch.setenv("PYTHONBREAKPOINT", hook)
    output = launch_with_breakpoint(tmp_path, "--fleet", fleet, "--start-method", start_method)
    assert "(Pdb) (3, 0)\n" in output
    assert "breakpoint() is skipped" in (tmp_path / "run/logs/w1.log").read_text()


def test_all_workers_on_ray_skip_it(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    launch_with_breakpoint(tmp_path, "--fleet", "2 20ms", "--engine", "ray")
    for worker in ("w0", "w1"):
        assert "breakpoint() is skipped" in (tmp_path / f"run/logs/{worker}.log").read_text()


def test_the_users_own_debugger_is_called(tmp_path, monkeypatch):
    (tmp_path / "custom_debugger.py").write_text("def enter(): print('in the custom debugger')")
    monkeypatch.setenv("PYTHONBREAKPOINT", "custom_debugger.enter")
    assert "in the custom debugger" in launch_with_breakpoint(tmp_path, "--fleet", "1 20ms")
