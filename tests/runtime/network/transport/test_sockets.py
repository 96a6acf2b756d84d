"""How ZeroMQ behaves with the socket limits that we set."""

import signal
import subprocess
import sys

import pytest
import zmq

from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.transport import sockets

BUSY = """
import os, subprocess, sys, time, zmq
from offbeat.runtime.network.transport import sockets
from offbeat.runtime.experiment.engines import Liveness

context = zmq.Context()
server = sockets.make_socket(context, zmq.ROUTER, Liveness())
endpoint = sockets.bind(server, "tcp://127.0.0.1:*")
talker = subprocess.Popen([sys.executable, "-c", sys.argv[1], endpoint], stdout=subprocess.PIPE)
assert talker.stdout.readline()  # all is said; nothing of it is read yet
talker.kill()
talker.wait()
time.sleep(2.0)
count = 0
while server.poll(500):
    server.recv_multipart()
    count += 1
print(count, flush=True)
os._exit(0)
"""
TALKS = """
import sys, time, zmq
from offbeat.runtime.network.transport import sockets
from offbeat.runtime.experiment.engines import Liveness

socket = sockets.make_socket(zmq.Context(), zmq.DEALER, Liveness())
socket.connect(sys.argv[1])
for _ in range(400):
    assert socket.poll(10_000, zmq.POLLOUT)
    socket.send(b"pulse")
    time.sleep(0.0005)
print("said", flush=True)
time.sleep(60.0)
"""


@pytest.mark.wide
def test_a_client_that_dies_does_not_crash_a_busy_server():
    """Nothing is read during an evaluation, and libzmq must keep receiving meanwhile."""
    busy = subprocess.run(
        [sys.executable, "-c", BUSY, TALKS], capture_output=True, text=True, timeout=120
    )
    assert busy.returncode != -signal.SIGABRT, busy.stderr
    assert busy.returncode == 0, busy.stderr
    assert int(busy.stdout) > 300


@pytest.mark.parametrize("use", [sockets.bind, sockets.connect])
def test_an_out_of_range_port_is_refused(use):
    """ZeroMQ would use it modulo 65536."""
    with (
        zmq.Context() as context,
        context.socket(zmq.DEALER) as socket,
        pytest.raises(ConfigError, match="71071: the port must be at most 65535"),
    ):
        use(socket, "tcp://127.0.0.1:71071")


def test_an_ipc_path_in_use_is_not_taken_over(tmp_path):
    """ZeroMQ would take it over, and the first listener would stop receiving."""
    endpoint = f"ipc://{tmp_path}/run"
    with zmq.Context() as context, context.socket(zmq.ROUTER) as first:
        assert sockets.bind(first, endpoint) == endpoint
        with (
            context.socket(zmq.ROUTER) as second,
            pytest.raises(ConfigError, match=r"cannot listen there [(]another process does"),
        ):
            sockets.bind(second, endpoint)
        with context.socket(zmq.DEALER) as dealer:
            sockets.connect(dealer, endpoint)
            dealer.send(b"here")
            assert first.poll(10_000)
    (tmp_path / "run").touch()  # as a killed process leaves it
    with zmq.Context() as context, context.socket(zmq.ROUTER) as third:
        assert sockets.bind(third, endpoint) == endpoint


@pytest.mark.parametrize("kind", [zmq.ROUTER, zmq.DEALER])
def test_libzmq_itself_never_stops_reading(kind):
    with zmq.Context() as context, sockets.make_socket(context, kind, Liveness()) as socket:
        assert socket.rcvhwm == 0
        assert socket.sndhwm == sockets.QUEUED
