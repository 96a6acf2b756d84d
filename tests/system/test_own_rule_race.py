"""A user's rule from its template to a verdict, with the wheel and in an empty folder."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
STUDY = """
[experiment]
script = "train.py --steps 10"
fleet = "2 20ms"

[grid]
algorithm = ["rules/rule.py:Rule"]
"""
RULE = """
from factors import FACTOR
from offbeat.extend import Algorithm

class Rule(Algorithm):
    optimizer_use = "server"

    def arrive(self, server, update):
        server.apply(update.payload, 1 * FACTOR)
        server.assign(update.worker)
"""
pytestmark = pytest.mark.wide


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    shutil.unpack_archive(next(folder.glob("*.whl")), folder / "site", "zip")
    return folder / "site"


@pytest.fixture
def run_offbeat(installed, tmp_path):
    def run(*words, code=0):
        environment = os.environ | {"PYTHONPATH": str(installed)}
        command = [sys.executable, "-m", "offbeat", *words]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    run("new", "script")
    return run


def test_the_templates_get_a_verdict(run_offbeat):
    run_offbeat("new", "method", "MyRule")
    run_offbeat("new", "gossip", "MyGossip")
    also = "--also", "my_rule.py:MyRule", "--also", "my_gossip.py:MyGossip"
    fleet = "3 20ms stragglers=1x4"
    output = run_offbeat("advise", "--script", "train.py", fleet, *also, "--", "--steps", "20")
    assert re.search(r"Use .*: it ends as well as ddp|Keep DDP", output), output
    for name in "MyRule", "MyGossip":
        assert re.search(rf"{name} +(advised|as good|ends worse) +\d", output), output


def test_a_rule_that_cannot_run_is_refused_before_any_run(run_offbeat, tmp_path):
    advise = "advise", "--script", "train.py", "2 20ms", "--also"
    assert "fedavg needs a parameter server" in run_offbeat(*advise, "fedavg", code=2)
    assert "there is no file" in run_offbeat(*advise, "rule.py:Rule", code=2)
    launch = "launch", "--fleet", "2", "--script", "train.py", "--algorithm"
    assert "there is no file" in run_offbeat(*launch, "rule.py:Rule", code=2)
    assert not (tmp_path / "runs").exists()


def test_a_study_repeats_a_run_whose_rule_or_its_import_was_edited(run_offbeat, tmp_path):
    (tmp_path / "rules").mkdir()
    (tmp_path / "study.toml").write_text(STUDY)
    losses = []
    for rule, factor in (RULE, 0.5), (RULE, 0.25), (RULE.replace("1 *", "2 *"), 0.25):
        (tmp_path / "rules/rule.py").write_text(rule)
        (tmp_path / "rules/factors.py").write_text(f"FACTOR = {factor}")
        run_offbeat("study", "study.toml", "--out", "results")
        last = (tmp_path / "results/cells.jsonl").read_text().splitlines()[-1]
        losses.append(json.loads(last)["final"]["val_loss"])
    assert losses[0] == losses[2] < losses[1]
