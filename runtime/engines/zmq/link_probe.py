"""Measures the link between two ZeroMQ sockets on this machine."""

from contextlib import ExitStack

import numpy as np
import zmq

from offbeat.core.errors import ComputeError
from offbeat.runtime.engines.link_probe import LinkTimes, measure_link

TIMEOUT_MS = 60_000


def measure_loopback(max_bytes: int) -> LinkTimes:
    """Time messages of up to ``max_bytes`` over TCP on the loopback device.

    Raises:
        ComputeError: A message did not arrive.
    """
    payload = np.ones(max_bytes, np.uint8)
    with ExitStack() as stack:
        # Each context has its own I/O thread, as two processes would.
        contexts = [stack.enter_context(zmq.Context()) for _ in range(2)]
        sender, receiver = (stack.enter_context(one.socket(zmq.PAIR)) for one in contexts)
        for socket in (sender, receiver):
            socket.linger = 0
            socket.rcvtimeo = socket.sndtimeo = TIMEOUT_MS

        def send_and_await_reply(nbytes: int) -> None:
            sender.send(payload[:nbytes].data, copy=False)
            receiver.recv(copy=False)
            receiver.send(b"")
            sender.recv()

        try:
            receiver.bind("tcp://127.0.0.1:*")
            sender.connect(receiver.getsockopt_string(zmq.LAST_ENDPOINT))
            # This process's CPU time includes that of both ends of the link.
            return measure_link(send_and_await_reply, max_bytes, ends=2)
        except zmq.ZMQError as error:
            raise ComputeError(f"cannot measure the loopback link: {error}") from None
