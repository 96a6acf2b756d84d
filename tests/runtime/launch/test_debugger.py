"""``breakpoint()`` in the script of a local fleet."""

import subprocess

import pytest
from processes import command

from offbeat.runtime.cli.new import SCRIPT


@pytest.mark.wide
@pytest.mark.parametrize(("fleet", "start_method"), [("2 20ms", "fork"), ("2", "spawn")])
def test_the_first_worker_stops_in_pdb_and_the_others_go_on(fleet, start_method, tmp_path):
    line = "        if optimizer.should_stop:"
    text = SCRIPT.replace(line, f"        if step == 3:\n            breakpoint()\n{line}")
    (tmp_path / "train.py").write_text(text)
    options = "--fleet", fleet, "--start-method", start_method, "--out", "run"
    done = subprocess.run(
        command("launch", *options, "--script", "train.py", "--", "--steps", "6"),
        cwd=tmp_path,
        input="p step, offbeat.get_rank()\nc\n",
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    assert "(Pdb) (3, 0)\n" in done.stdout
    assert "finished: step 6 " in done.stdout
    assert "breakpoint() is skipped" in (tmp_path / "run/logs/w1.log").read_text()
