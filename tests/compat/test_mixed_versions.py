"""Processes of different versions tell each other so at once, and name the one to upgrade."""

import os
import subprocess
import sys
from importlib.metadata import version

import numpy as np
import pytest
from compat.tools.write_fixtures import ROOT, export_release
from ports import find_free_ports

from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import messages, wire
from offbeat.runtime.network.protocol.mismatch import describe_mismatch
from offbeat.runtime.network.protocol.server import ServerProtocol

EXPERIMENT = """task = "quadratic(5)"
algorithm = "pure"
fleet = { workers = 1, speeds = "real" }
"""


@pytest.mark.parametrize(
    ("worker", "server", "advice"),
    [
        ("0.9.0", "0.10.0", "Upgrade the worker to 0.10.0."),
        ("0.2.1", "0.2.0", "Upgrade the server to 0.2.1."),
        ("0.2.0.dev1", "0.2.0", "Install the same version on both."),
    ],
)
def test_the_older_side_is_the_one_to_upgrade(worker, server, advice):
    assert describe_mismatch("the worker", worker, "the server", server).endswith(advice)


def test_a_refusal_has_the_fields_that_every_release_reads():
    assert messages.Refusal.__struct_fields__ == ("nonce", "why", "retry_s", "replaced")


def test_a_later_hello_with_more_fields_is_refused_by_its_version():
    kinds = messages.kinds(np.zeros(3), {})
    server = ServerProtocol("run", "", kinds, 1, 1, Liveness(), "0.2.0")
    (hello,) = wire.split_message("hello", (7, "0.3.0", "here", 1, "a later field"))
    server.receive(b"w", None, wire.pack(hello, "", "w", 0), 0.0)
    refusal = wire.Reader("", messages.HANDSHAKE_KINDS).read(server.outbox[0][1]).body
    assert refusal.why.endswith("Upgrade the server to 0.3.0.")
    assert refusal.retry_s < 0


def start(environment, folder, *words):
    module, function = environment["OFFBEAT_ENTRY_POINT"].split(":")
    command = [sys.executable, "-c", f"from {module} import {function}; {function}()", *words]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(command, cwd=folder, env=environment | {"COLUMNS": "300"}, **pipes)


@pytest.mark.soak
@pytest.mark.parametrize("older", ["worker", "server"])
@pytest.mark.parametrize("release", ["190e5488", "4edfb115"])
def test_a_real_earlier_release_meets_this_one(tmp_path, release, older):
    if subprocess.run(["git", "cat-file", "-e", release], cwd=ROOT).returncode:
        pytest.skip("this checkout has no history")
    this = os.environ | {"OFFBEAT_ENTRY_POINT": "offbeat.runtime.cli.start:main"}
    builds = {"worker": this, "server": this} | {older: export_release(release, tmp_path)}
    (tmp_path / "run.toml").write_text(EXPERIMENT)
    address = f"tcp://127.0.0.1:{find_free_ports(1)[0]}"
    with (
        start(builds["server"], tmp_path, "serve", "run.toml", "--bind", address) as server,
        start(builds["worker"], tmp_path, "join", address) as worker,
    ):
        try:
            worker_output = worker.communicate(timeout=60)[0]
        finally:
            worker.kill()
            server.terminate()
        server_output = server.communicate(timeout=60)[0]
    assert f"Upgrade the {older} to {version('offbeat')}." in worker_output
    assert "runs offbeat" in server_output
    assert version("offbeat") in server_output
