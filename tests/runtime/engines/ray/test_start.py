"""Starting Ray."""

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


@pytest.mark.parametrize("address", ["ray://127.0.0.1:10001", "http://127.0.0.1:8265"])
def test_the_address_of_ray_client_or_the_dashboard_is_refused(monkeypatch, address):
    monkeypatch.setattr(start, "load", lambda: SimpleNamespace(is_initialized=lambda: False))
    with pytest.raises(offbeat.ConfigError, match=r"is not supported.*ray job submit"):
        start.start(address)
