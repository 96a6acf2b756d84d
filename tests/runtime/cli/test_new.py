"""Custom components: offbeat new, components in a user's file, and entry points."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import offbeat
from offbeat.algorithms.server import ALGORITHMS
from offbeat.runtime.cli import commands as cli
from offbeat.runtime.cli.new import new
from offbeat.runtime.engines.zmq.worker import build_from_welcome

RUN = {"task": "quadratic(5)", "fleet": 4, "stop": {"steps": 40}}
PARTS = """
import numpy as np
from offbeat.extend import COMPRESSORS, SPEEDS, TASKS, TOPOLOGIES, Algorithm, Positive

class Mine(Algorithm):
    def __init__(self, lr: Positive = 0.1):
        self.lr = lr
    def arrive(self, server, update):
        server.apply(self.lr * update.payload)
        server.assign(update.worker)

def bowl(workers: int = 10):
    return TASKS["quadratic"](3, workers=workers)

def best(k: int = 1):
    return COMPRESSORS["topk"](k)

def slow(mean: float):
    return SPEEDS["constant"](mean=mean)

def pairs(n: int):
    return TOPOLOGIES["ring"](n=n)
"""


@pytest.mark.wide
def test_a_generated_method_passes_its_generated_tests(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    new("method", "HeavyBall")
    new("gossip", "PushPull")
    assert sum(path.read_text().count("\n") for path in tmp_path.glob("*heavy*.py")) < 60
    words = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(words, capture_output=True, text=True)
    assert "15 passed" in done.stdout, done.stdout
    with pytest.raises(offbeat.StorageError, match=r"cannot be written .File exists"):
        new("method", "heavy_ball")
    for words, said in (
        (("methd", "A"), 'did you mean "method"'),
        (("method", "a-b"), "not a Python name"),
    ):
        with pytest.raises(offbeat.ConfigError, match=said):
            new(*words)


@pytest.fixture
def mine(tmp_path, monkeypatch):
    place = tmp_path / "mine (1)"  # the absolute path is stored, and parsed again on resume
    place.mkdir()
    monkeypatch.chdir(place)
    Path("mine.py").write_text(PARTS)
    return place


def test_components_of_every_kind_load_from_a_file(mine):
    known = offbeat.run(algorithm="pure(lr=0.05)", **RUN).x
    assert np.array_equal(offbeat.run(algorithm="mine.py:Mine(lr=0.05)", **RUN).x, known)
    work = "compressed('mine.py:best(2)')"
    fleet = {"workers": 4, "speeds": "./mine.py:slow(2.0)"}
    result = offbeat.run("mine.py:bowl", "pure", fleet, work=work, stop={"steps": 8}, folder="run")
    assert (len(result.x), result.final["time_s"]) == (3, 4.0)
    assert result.experiment.table()["files"].keys() == {str(mine / "mine.py")}
    offbeat.run("quadratic(5)", "dsgd", 4, "mine.py:pairs", stop={"steps": 8})
    assert np.array_equal(offbeat.replay("run").x, result.x)


def test_a_folder_name_that_no_spec_string_can_hold_is_handled(mine, monkeypatch):
    monkeypatch.chdir(mine.rename(mine.with_name("lr=0.1, 'b'")))
    offbeat.run(algorithm="mine.py:Mine", folder="run", **RUN)
    assert offbeat.resume("run", overrides=["stop.steps=50"]).final["step"] == 50
    with pytest.raises(offbeat.ConfigError, match="cannot be written in a spec string"):
        offbeat.run(algorithm="pure", work="compressed('mine.py:best(2)')", folder="b", **RUN)


def test_resume_notices_a_changed_python_file(mine):
    offbeat.run(algorithm="mine.py:Mine", folder="run", **RUN)
    Path("mine.py").write_text(PARTS.replace("self.lr *", "0.5 * self.lr *"))
    with pytest.raises(offbeat.ConfigError, match=r"mine.py. has other contents"):
        offbeat.resume("run", overrides=["stop.steps=50"])
    with pytest.raises(offbeat.ConfigError, match='has no Mien; did you mean "Mine"'):
        offbeat.run(algorithm="mine.py:Mien", **RUN)
    Path("mine.py").write_text("1 / 0")
    with pytest.raises(offbeat.ConfigError, match=r"mine.py fails: ZeroDivisionError"):
        offbeat.run(algorithm="mine.py:Mine", **RUN)


def test_entry_points_of_other_packages_are_found(mine, monkeypatch, capsys):
    assert "theirs" not in list(ALGORITHMS)  # what is found now is put back afterwards
    monkeypatch.setattr(ALGORITHMS, "_factories", {name: ALGORITHMS[name] for name in ALGORITHMS})
    there = mine / "theirs-1.0.dist-info"
    there.mkdir()
    (there / "METADATA").write_text("Name: theirs\nVersion: 1.0\n")
    points = "[offbeat.algorithms]\ntheirs = mine:Mine\nbroken = nothing:Here\n"
    (there / "entry_points.txt").write_text(points)
    monkeypatch.syspath_prepend(mine)
    monkeypatch.delitem(vars(ALGORITHMS), "_installed")
    result = offbeat.run(algorithm="theirs(lr=0.05)", **RUN)
    assert np.array_equal(result.x, offbeat.run(algorithm="pure(lr=0.05)", **RUN).x)
    with pytest.raises(offbeat.ConfigError, match=r'"broken" .* fails: ModuleNotFoundError'):
        offbeat.run(algorithm="broken", **RUN)
    cli.list_("algorithms")  # a broken plugin does not hide the others
    said = capsys.readouterr().out
    assert "theirs(lr=0.1)" in said
    assert "No module named 'nothing'" in said


def test_a_remote_worker_does_not_need_the_methods_file(mine):
    """Only the server runs the method. A task in a file would have to run, so it is refused."""
    text = offbeat.run(algorithm="mine.py:Mine", **RUN).experiment.toml()
    Path("mine.py").unlink()
    assert build_from_welcome(text, "cpu")[0].task.dim == 5
    Path("mine.py").write_text(PARTS)
    text = offbeat.run("mine.py:bowl", "pure", 4, stop={"steps": 3}).experiment.toml()
    with pytest.raises(
        offbeat.ConfigError, match=r"mine.py is a Python file, and settings from another"
    ):
        build_from_welcome(text, "cpu")
