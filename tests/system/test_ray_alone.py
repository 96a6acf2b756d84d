"""A run's private Ray is quiet, always ends with the run, and is noticed when it dies."""

import json
import os
import pickle
import re
import signal
import sys
import time
import types
import uuid
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from processes import checkpoints, start, wait_for

import offbeat
from offbeat.core.errors import ConfigError
from offbeat.core.imports import load_from_file
from offbeat.runtime.api import api
from offbeat.runtime.engines.ray.start import copy_if_mutable, load
from offbeat.runtime.engines.ray.start import start as begin

PARTS = {
    "task": "quadratic(5, noise=0.3)",
    "algorithm": "shuffled(lr=0.05)",
    "work": "local-steps(momentum(lr=0.2), steps=2)",
    "fleet": "8 uniform(0.5)",
}


class Run:
    """``offbeat run`` on two actors, in a process that carries a marker, as its children do."""

    def __init__(self, folder, *words, steps=100_000):
        self.folder, self.mark = folder, uuid.uuid4().hex
        options = [
            word for key, text in PARTS.items() if key != "fleet" for word in (f"--{key}", text)
        ]
        self.words = [
            *("run", *options, "--workers", "8", "--speeds", "uniform(0.5)"),
            *("--engine", "ray(4)", "--steps", str(steps), "--set", "record.save_every_s=0.1"),
            *("--out", str(folder), *words),
        ]

    def __enter__(self):
        return self.start(*self.words)

    def start(self, *words):
        environment = os.environ | {"OFFBEAT_MARK": self.mark, "RAY_ADDRESS": "203.0.113.1:6379"}
        self.process = start(*words, env=environment)
        return self

    def __exit__(self, *error):
        self.process.kill()
        self.process.communicate()
        assert self.left() == []

    def processes(self):
        found = []
        for process in psutil.process_iter():
            try:
                if process.environ().get("OFFBEAT_MARK") == self.mark:
                    found.append(process)
            except psutil.Error:  # it ended meanwhile
                continue
        return found

    def left(self, limit_s=90.0):
        """Return the processes that still exist a while after the run.

        After a kill -9, a Ray agent that was just starting has been seen to stay for over 40 s.
        """
        until = time.monotonic() + limit_s
        while (found := self.processes()) and time.monotonic() < until:
            time.sleep(0.05)
        return found

    def wait(self, count=3):
        wait_for(lambda: len(checkpoints(self.folder)) >= count, self.process)

    def end(self):
        out, err = self.process.communicate(timeout=90)
        return self.process.returncode, out, err


@pytest.mark.wide
def test_ctrl_c_then_another_engine(tmp_path):
    with Run(tmp_path / "run", "--clock", "virtual") as run:
        run.wait()
        for process in run.processes():  # as a terminal does
            process.send_signal(signal.SIGINT)
        code, out, err = run.end()
        assert code == 130, err
        assert f"offbeat resume {tmp_path / 'run'}" in out
        assert "Traceback" not in err
        assert run.left(limit_s=5.0) == []
    reached = json.loads((tmp_path / "run" / "summary.json").read_text())["step"]
    steps = f"stop.steps={reached + 100}"
    result = offbeat.resume(tmp_path / "run", engine="virtual", overrides=[steps])
    whole = offbeat.run(**PARTS, stop={"steps": reached + 100})
    np.testing.assert_array_equal(result.x, whole.x)
    np.testing.assert_array_equal(result.trace, whole.trace)


@pytest.mark.wide
def test_repeated_ctrl_c_leaves_nothing_behind(tmp_path):
    with Run(tmp_path / "run", "--clock", "real", "--pace", "0.01") as run:
        run.wait()
        (raylet,) = [process for process in run.processes() if process.name() == "raylet"]
        folder = Path(re.search("/tmp/offbeat-ray-[a-z0-9_]+", " ".join(raylet.cmdline()))[0])
        sent = 0
        while run.process.poll() is None:
            run.process.send_signal(signal.SIGINT)
            sent += 1
            time.sleep(0.1)
        assert sent > 2
        assert run.left(limit_s=5.0) == []
        assert not folder.exists()


@pytest.mark.wide
def test_kill_9_then_resume_under_a_real_clock(tmp_path):
    """The resumed run finishes, warns only about its moments, and leaves no Ray process."""
    folder, kills = tmp_path / "run", 0
    with Run(folder, "--clock", "real", "--pace", "0.01") as run:
        run.wait()
        run.process.kill()
        run.process.communicate()
        kills += run.process.returncode == -signal.SIGKILL
        assert run.left() == []
        reached = api.read_checkpoint(folder)["step"]
        run.start("resume", str(folder), "--set", f"stop.steps={reached + 100}")
        code, out, err = run.end()
        assert (code, err) == (0, "")
        warning, *others, head, row, picture = out.strip().split("\n")
        assert others == [], out  # so no worker has lost its optimiser's moments
        assert "RAY_ADDRESS is ignored" in warning
        assert [line.split()[0] for line in (head, row, picture)] == ["method", "run", "picture:"]
        assert run.left(limit_s=5.0) == []
    assert kills == 1
    recorded = api.read_checkpoint(folder)
    assert recorded["step"] == reached + 100
    np.testing.assert_array_equal(offbeat.replay(folder).x, recorded["x"])


@pytest.mark.wide
@pytest.mark.parametrize("name", ["raylet", pytest.param("gcs_server", marks=pytest.mark.soak)])
def test_ray_itself_dies(name, tmp_path):
    with Run(tmp_path / "run", "--clock", "real", "--pace", "0.01") as run:
        run.wait()
        killed = [process for process in run.processes() if process.name() == name]
        for process in killed:
            process.kill()
        code, _, err = run.end()
        assert len(killed) == 1
        assert code == 5
        assert err == (
            f"offbeat: Ray is gone: its process {killed[0].pid} died\n"
            f"the last checkpoint is intact: offbeat resume {tmp_path / 'run'}\n"
        )


@pytest.mark.wide
def test_actors_of_a_run_started_by_uv_work_in_its_folder(monkeypatch, caplog):
    """Ray detects uv from the command line of a parent process."""
    ray, inits = load(), []
    hook = "ray._private.runtime_env.uv_runtime_env_hook."
    monkeypatch.setattr(f"{hook}_get_uv_run_cmdline", lambda: ["uv", "run", "offbeat"])
    monkeypatch.setattr(f"{hook}_check_working_dir_files", lambda *args: None)

    def init(*args, **options):
        inits.append(ray._private.worker._maybe_modify_runtime_env({}, False))

    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    monkeypatch.setattr(ray, "init", init)
    init()
    begin().stop()
    assert inits[0]["working_dir"] == os.getcwd()
    assert inits[1:] == [{}]
    context = types.SimpleNamespace(runtime_env=inits[0])
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    begin("auto").stop()  # a cluster's machines cannot reach the folder otherwise
    assert f"Ray copies {os.getcwd()} to the cluster's machines, without the" in caplog.text


class Scribbling:
    """A custom task that writes into an array that was pickled with it."""

    def __init__(self):
        self.pad = np.zeros(4)


@pytest.mark.wide
@pytest.mark.parametrize("sent", [lambda task: task, lambda task: copy_if_mutable(task, task)])
def test_custom_code_writes_to_a_private_copy(sent):
    """Actors on one machine share arrays through Ray's store, outside the pickle."""
    task, buffers = Scribbling(), []
    text = pickle.dumps(sent(task), 5, buffer_callback=buffers.append)
    stored = [bytearray(buffer) for buffer in buffers]
    one, other = (pickle.loads(text, buffers=stored) for _ in range(2))
    torch.from_numpy(one.pad).add_(1)
    assert other.pad[0] == len(stored)  # 1 if it is sent without a private copy


# -- Mistakes --------------------------------------------------------------------------------------


@pytest.mark.wide
def test_actors_need_not_import_the_users_file(tmp_path):
    (tmp_path / "task.py").write_text("class Bowl:\n    dim = 3\n")
    made = load_from_file(tmp_path / "task.py", "Bowl")
    sent = load().cloudpickle.dumps(made())
    del sys.modules[made.__module__]
    assert pickle.loads(sent).dim == 3


def test_no_ray(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ConfigError, match=r"Ray is not installed; pip install .*\[ray\]"):
        load()


def test_an_old_ray(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", types.SimpleNamespace(__version__="2.9.3"))
    with pytest.raises(ConfigError, match=r"needs Ray 2\.40 or newer, not 2\.9\.3"):
        load()


def test_a_broken_ray(monkeypatch, tmp_path):
    (tmp_path / "ray.py").write_text("raise RuntimeError('libray.so: wrong ELF class')\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    for name in [name for name in sys.modules if name.split(".")[0] == "ray"]:
        monkeypatch.delitem(sys.modules, name)
    with pytest.raises(
        ConfigError, match=r"cannot be imported .*wrong ELF class.*install it again"
    ):
        load()
