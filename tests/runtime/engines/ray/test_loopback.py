"""A local Ray listens on loopback only and contacts no other host. No test sends a request."""

import ipaddress
import json
import os
import subprocess
import sys
from unittest.mock import MagicMock

import pytest

import offbeat
from offbeat.runtime.engines.ray import start
from offbeat.runtime.engines.ray.loopback import ENVIRONMENT


@pytest.fixture
def calls(monkeypatch):
    """Replace each of Ray's calls to other hosts with a stub, and return the recorded calls."""
    ray, recorded = start.load(), []
    from ray._private.accelerators import tpu

    def stub(name, result):
        def record(*args, **options):
            recorded.append(name)
            return result

        return record

    services = ray._private.services
    monkeypatch.setattr(services, "node_ip_address_from_perspective", stub("udp", "192.0.2.1"))
    monkeypatch.setattr(services, "start_api_server", stub("dashboard", (None, None)))
    monkeypatch.setattr(tpu, "_get_tpu_metadata", stub("tpu metadata", None))
    monkeypatch.setattr(ray._private.worker, "_global_node", None)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "shutdown", lambda: None)

    def init(*args, **options):
        """Take the steps of ``ray.init`` that reach other hosts, without any process."""
        node = MagicMock(_gcs_address=None, _gcs_client=None, all_processes={})
        node.get_log_file_names.return_value = None, None
        node.start_api_server = lambda **given: ray._private.node.Node.start_api_server(
            node, **given
        )
        ray._private.node.Node.start_head_processes(node)
        tpu.TPUAcceleratorManager.get_current_node_tpu_name()
        recorded.append(ray.util.get_node_ip_address())

    monkeypatch.setattr(ray, "init", init)
    return recorded


def test_a_local_start_reaches_none_of_the_stubs(calls):
    start.start().stop()
    assert calls == ["127.0.0.1"]


def test_ray_is_restored_for_the_users_own_cluster(calls):
    before = {name: os.environ.get(name) for name in ENVIRONMENT}
    start.start().stop()
    calls.clear()
    start.load().init()
    assert calls == ["dashboard", "tpu metadata", "udp", "192.0.2.1"]
    assert {name: os.environ.get(name) for name in ENVIRONMENT} == before


def test_a_ray_that_cannot_be_confined_is_not_started(calls, monkeypatch):
    monkeypatch.delattr(start.load()._private.ray_constants, "ENABLE_RAY_CLUSTER")
    with pytest.raises(offbeat.ConfigError, match="cannot be confined to loopback"):
        start.start()
    assert calls == []


# Loaded by every Python process of the Ray: records a call to another host and prevents it.
SITECUSTOMIZE = """
import os, socket, sys

LOCAL = {None, "", "localhost", "127.0.0.1", "::1", socket.gethostname()}

def guard(event, args):
    if event in ("socket.connect", "socket.sendto") and isinstance(args[1], tuple):
        host = args[1][0]
    elif event in ("socket.getaddrinfo", "socket.gethostbyname"):
        host = args[0]
    else:
        return
    if host not in LOCAL:
        with open(os.environ["RECORDED_CALLS"], "a") as file:
            print(event, host, file=file)
        raise OSError("prevented by the test")

sys.addaudithook(guard)
"""
DRIVER = """
import json, os, psutil
from offbeat.runtime.engines.ray.start import load, start

os.environ.pop("PYTHONBREAKPOINT", None)
start().stop()  # a process can start one Ray after another
assert not {"RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "PYTHONBREAKPOINT"} & set(os.environ)
os.environ["PYTHONBREAKPOINT"] = "0"
session, ray = start(), load()
try:
    assert os.environ["PYTHONBREAKPOINT"] == "0"
    worker_address = ray.get(ray.remote(lambda: ray.util.get_node_ip_address()).remote())
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    sockets = [one for process in processes for one in process.net_connections("inet")]
    print(json.dumps({
        "commands": [" ".join(process.cmdline()[:3]) for process in processes],
        "listening": [one.laddr.ip for one in sockets if not one.raddr],
        "connected": [worker_address, *(one.raddr.ip for one in sockets if one.raddr)],
    }))
finally:
    session.stop()
"""


@pytest.mark.wide
def test_real_processes_use_loopback_only_and_leave_the_home_folder_alone(tmp_path):
    home, recorded = tmp_path / "home", tmp_path / "calls"
    home.mkdir()
    recorded.touch()
    (tmp_path / "sitecustomize.py").write_text(SITECUSTOMIZE)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    variables = {"HOME": str(home), "PYTHONPATH": path, "RECORDED_CALLS": str(recorded)}
    done = subprocess.run(
        [sys.executable, "-c", DRIVER],
        env={k: v for k, v in os.environ.items() if not k.startswith("RAY_AUTH")} | variables,
        capture_output=True,
        text=True,
        timeout=180,
    )
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout.splitlines()[-1])
    assert len(seen["listening"]) >= 3  # the GCS, the raylet and a worker
    for address in seen["listening"] + seen["connected"]:
        assert ipaddress.ip_address(address.removeprefix("::ffff:")).is_loopback, seen
    assert not any("dashboard.py" in command for command in seen["commands"])
    assert recorded.read_text() == ""
    assert list(home.iterdir()) == []
