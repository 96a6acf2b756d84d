"""Starting Ray."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest

import offbeat
from offbeat.runtime.engines.ray import start


@pytest.mark.parametrize(
    ("errors", "tried"), [(["timed out"], 2), (["timed out"] * 5, 4), (["no memory"], 1)]
)
def test_a_start_that_times_out_is_retried(monkeypatch, errors, tried):
    calls = []

    def init(*args, _temp_dir, **options):
        calls.append(_temp_dir)
        if len(calls) <= len(errors):
            raise RuntimeError(f"The node {errors[len(calls) - 1]} during startup")

    constants = SimpleNamespace(ray_constants=SimpleNamespace())
    ray = SimpleNamespace(
        init=init, shutdown=lambda: None, is_initialized=lambda: False, _private=constants
    )
    monkeypatch.setattr(start, "load", lambda: ray)
    if len(errors) < tried:
        start.start().stop()
    else:
        with pytest.raises(offbeat.ConfigError, match=f"does not start .*{errors[-1]}"):
            start.start()
    assert len(set(calls)) == tried  # each attempt has its own folder


@pytest.mark.wide
def test_a_start_that_fails_leaves_no_process_running(monkeypatch):
    before, started = set(psutil.Process().children()), []

    def fail(node):
        started.extend(set(psutil.Process().children()) - before)
        assert "gcs_server" in [process.name() for process in started]
        raise RuntimeError("the raylet is missing")

    monkeypatch.setattr("ray._private.node.Node.start_ray_processes", fail)
    with pytest.raises(offbeat.ConfigError, match="the raylet is missing"):
        start.start()
    assert not [process for process in started if process.is_running()]


SLOW_AGENTS = """
import sys, time
if any(word.endswith(("dashboard/agent.py", "agent/main.py")) for word in sys.orig_argv):
    time.sleep(45)  # the raylet has limits of 15 s and 30 s
"""


@pytest.mark.wide
def test_ray_starts_although_its_agents_exceed_the_raylets_limit(monkeypatch, tmp_path, caplog):
    (tmp_path / "sitecustomize.py").write_text(SLOW_AGENTS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    ray = start.load()
    session = start.start()
    try:
        read = ray.remote(lambda: os.environ["COLOUR"])
        needs_agent = read.options(runtime_env={"env_vars": {"COLOUR": "red"}})
        assert ray.get(needs_agent.remote(), timeout=300) == "red"
    finally:
        session.stop()
    assert "Ray did not start in time" in caplog.text


# The workers that Ray starts before ``ray.init`` returns never register. Later ones do.
STUCK_WORKERS = """
import os, sys, time
if any(word.endswith("default_worker.py") for word in sys.orig_argv):
    if not os.path.exists(os.environ["HAS_STARTED"]):
        time.sleep(600)
"""
START_AND_COMPUTE = """
import os
from offbeat.runtime.engines.ray import start
session, ray = start.start(), start.load()
open(os.environ["HAS_STARTED"], "w").close()
print(ray.get(ray.remote(lambda: 6 * 7).remote()))
session.stop()
"""


@pytest.mark.wide
def test_the_start_does_not_wait_for_workers_that_miss_the_raylets_limit(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(STUCK_WORKERS)
    variables = {"PYTHONPATH": str(tmp_path), "HAS_STARTED": str(tmp_path / "started")}
    command = [sys.executable, "-c", START_AND_COMPUTE]
    output = subprocess.check_output(command, env=os.environ | variables, text=True, timeout=300)
    assert output.split()[-1] == "42"


@pytest.mark.parametrize("address", ["ray://127.0.0.1:10001", "http://127.0.0.1:8265"])
def test_the_address_of_ray_client_or_the_dashboard_is_refused(monkeypatch, address):
    monkeypatch.setattr(start, "load", lambda: SimpleNamespace(is_initialized=lambda: False))
    with pytest.raises(offbeat.ConfigError, match=r"is not supported.*ray job submit"):
        start.start(address)
