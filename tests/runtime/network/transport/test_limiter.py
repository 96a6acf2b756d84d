"""The connection limiter: exact byte counts, and limits on unread data and connections."""

import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack

import numpy as np
import pytest
import zmq

from offbeat.core.errors import Refused
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import messages as say
from offbeat.runtime.network.protocol import wire
from offbeat.runtime.network.protocol.channel import ReliableChannel
from offbeat.runtime.network.protocol.membership import GRAVE, MAX_INVALID, MAX_OFFENCES
from offbeat.runtime.network.transport import keys, sockets
from offbeat.runtime.network.transport import limiter as limits
from offbeat.runtime.network.transport.limiter import ConnectionLimiter

LIMIT_S = 20.0
NEEDS = 2**16
SIZES = (0, 1, 33, 34, 222, 223, 255, 256, 300, 9000, 70_000)


def until(condition):
    end_s = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < end_s, "it did not happen in time"
        time.sleep(0.005)


class Place:
    """A watched socket and its clients."""

    def __init__(self, stack, folder=None, heartbeat_s=0.25):
        self.stack, self.folder = stack, folder
        self.context = stack.enter_context(zmq.Context())
        self.router = stack.enter_context(sockets.make_socket(self.context, zmq.ROUTER, Liveness()))
        if folder is not None:
            gate = keys.Authenticator(self.context, folder)
            stack.callback(gate.close)
            keys.as_server(self.router, keys.identity(folder, keys.SERVER))
        self.limiter = ConnectionLimiter(
            self.context, NEEDS, 2, heartbeat_s, keyed=folder is not None
        )
        stack.callback(self.limiter.close)
        self.limiter.watch(self.router, 0)
        self.endpoint = sockets.bind(self.router, "tcp://127.0.0.1:*")
        self.limiter.start()

    def dealer(self, name="a"):
        made = self.stack.enter_context(self.context.socket(zmq.DEALER))
        made.linger = 0
        if self.folder is not None:
            keys.as_client(
                made, keys.identity(self.folder, name), keys.public(self.folder, keys.SERVER)
            )
        made.connect(self.endpoint)
        return made

    def raw(self):
        port = int(self.endpoint.rpartition(":")[2])
        made = self.stack.enter_context(socket.create_connection(("127.0.0.1", port), LIMIT_S))
        made.settimeout(LIMIT_S)
        return made

    def read(self, judge=0):
        """Read the next message, and return its connection."""
        assert self.router.poll(LIMIT_S * 1000)
        address, frames = sockets.receive_address(self.router), sockets.receive(self.router)
        one = self.limiter.count_received(self.router, address, frames, sockets.size(frames))
        if one is not None and judge is not None:
            self.limiter.record_penalty(one, "a" if self.folder else None, judge)
        return one


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def folder(tmp_path):
    for name in (keys.SERVER, "a"):
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    return tmp_path


def open_(made):
    """Return whether the other side is still connected, skipping its greeting."""
    made.setblocking(False)
    try:
        while made.recv(4096):
            pass
    except BlockingIOError:
        return True
    except OSError:
        pass
    return False


@pytest.mark.parametrize("keyed", [False, True])
def test_bytes_are_counted_exactly(stack, folder, keyed):
    place = Place(stack, folder if keyed else None)
    dealer = place.dealer()
    dealer.send(b"first")
    one = place.read()
    began = time.monotonic()
    time.sleep(0.1)
    one.poll(time.monotonic(), rate=1e9)  # the handshake is not a message
    besides = one.received - one.read
    for size in SIZES:
        dealer.send_multipart([bytes(size)] * 3)
        assert place.read() is one
    one.poll(time.monotonic(), rate=0.0)
    assert one.received > 3 * sum(SIZES)
    beats = 100 * (1 + (time.monotonic() - began) / 0.5)  # ZeroMQ's own traffic
    assert 0 <= one.received - one.read - besides <= beats


GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00NULL".ljust(55, b"\0")
READY = b"\x05READY\x0bSocket-Type" + (6).to_bytes(4) + b"DEALER"


def test_an_endless_message_is_cut_off_and_valid_ones_are_read(stack):
    place = Place(stack)
    honest = place.dealer()
    honest.send(b"first")
    one = place.read()
    mallory = place.raw()
    mallory.sendall(GREETING + bytes([4, len(READY)]) + READY)
    said = b""
    while b"READY" not in said:
        said += mallory.recv(4096)
    part = b"\x01\xc8" + bytes(200)  # more will follow
    for _ in range(2 * (NEEDS + limits.EXTRA_BYTES) // len(part)):
        try:
            mallory.sendall(part)
        except OSError:
            break
    until(lambda: place.limiter.ended == 1)
    until(lambda: not open_(mallory))
    ((whence, why),) = place.limiter.pop_disconnects()
    assert whence == "127.0.0.1"
    assert why.endswith("bytes are more than the run can need")
    honest.send(b"second")
    assert place.read() is one
    assert not one.cut


def test_unread_messages_are_bounded(stack):
    place = Place(stack)
    dealer = place.dealer()
    dealer.send(b"first")
    one = place.read()
    for _ in range(NEEDS // 1000 - 1):
        dealer.send(bytes(1000))
    until(lambda: one.received > (NEEDS // 1000 - 1) * 1000 and one.unread > NEEDS // 2)
    with place.limiter._lock:  # that poll has ended
        assert one.unread <= NEEDS  # the most that it can need
        assert not one.cut
    for _ in range(limits.EXTRA_BYTES // 1000 + 100):
        dealer.send(bytes(1000))
    until(lambda: one.cut)


def test_the_oldest_silent_connections_are_closed_and_active_ones_stay(stack):
    place = Place(stack)
    place.limiter._max_silent = 3
    speaker = place.dealer()
    speaker.send(b"first")
    one = place.read()
    silent = []
    for _ in range(5):
        silent.append(place.raw())
        until(lambda: len(place.limiter._silent) + place.limiter.ended == len(silent))
    until(lambda: not open_(silent[0]) and not open_(silent[1]))
    assert all(map(open_, silent[2:]))
    assert place.limiter.ended == 2
    newcomer = place.dealer()
    newcomer.send(b"first")
    assert place.read() is not one
    assert not one.cut


def test_connections_per_key_are_limited(stack, folder, monkeypatch):
    monkeypatch.setattr(limits, "MAX_CONNECTIONS_PER_KEY", 2)
    place = Place(stack, folder)
    ones = []
    for _ in range(3):
        place.dealer().send(b"here")
        ones.append(place.read())
    assert [one.cut for one in ones] == [True, False, False]


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize("poll_before", [0, 1, 2])
def test_the_time_of_a_poll_does_not_decide_which_connection_is_closed(
    stack, folder, monkeypatch, keyed, poll_before
):
    """The only poll comes between a connection's handshake and its first message."""
    poll = ConnectionLimiter._poll
    monkeypatch.setattr(ConnectionLimiter, "_poll", lambda self: None)
    monkeypatch.setattr(limits, "MAX_CONNECTIONS_PER_KEY", 2)
    place = Place(stack, folder if keyed else None)
    place.limiter._max_silent = 2
    connections = []
    for index in range(3):
        dealer = place.dealer()
        until(lambda: len(place.limiter._table) > len(connections))
        if index == poll_before:
            with place.limiter._lock:
                poll(place.limiter)
        dealer.send(b"here")
        connections.append(place.read())
    assert [connection.cut for connection in connections] == [True, False, False]


def test_recently_active_connections_stay(stack):
    """The number of connections is also limited without keys."""
    place = Place(stack)
    place.limiter._max_silent = 2
    first, ones = place.dealer(), []
    first.send(b"here")
    ones.append(place.read())
    for _ in range(2):
        place.dealer().send(b"here")
        ones.append(place.read())
        first.send(b"again")
        assert place.read() is ones[0]
    assert [one.cut for one in ones] == [False, True, False]


@pytest.mark.parametrize(("blame", "most"), [(1, MAX_INVALID), (GRAVE, MAX_OFFENCES + 1)])
def test_a_connection_with_only_invalid_messages_is_closed(stack, blame, most):
    place = Place(stack)
    dealer = place.dealer()
    for k in range(most):
        dealer.send(b"x")
        one = place.read(judge=blame)
        assert one.cut == (k == most - 1)


def test_a_valid_message_resets_the_penalty(stack):
    place = Place(stack)
    dealer = place.dealer()
    for k in range(2 * MAX_INVALID):
        dealer.send(b"x")
        one = place.read(judge=k % 100 > 0)
    assert not one.cut


def test_a_reused_descriptor_is_left_alone(stack):
    """A closed connection's descriptor may now belong to a file or another socket."""
    with socket.create_server(("127.0.0.1", 0)) as other, socket.socket() as mine:
        mine.connect(other.getsockname())
        with pytest.raises(OSError, match="another connection"):
            limits.Connection(mine.fileno(), other.getsockname()[1], is_outgoing=False)
        limits.Connection(mine.fileno(), other.getsockname()[1], is_outgoing=True).socket.close()
    left, right = socket.socketpair()
    with left, right, pytest.raises(OSError, match="another connection"):
        limits.Connection(left.fileno(), "/run/offbeat", is_outgoing=False)
    with open(__file__) as file, pytest.raises(OSError, match="Socket operation on non-socket"):
        limits.Connection(file.fileno(), 1, is_outgoing=False)


def test_a_duplicate_descriptor_is_not_a_connection(stack):
    """A descriptor that is reported late may now be one of the limiter's own duplicates."""
    place = Place(stack)
    place.dealer().send(b"first")
    one = place.read()
    with place.limiter._lock:
        assert place.limiter._register(place.router, one.number) is one
        assert place.limiter._register(place.router, one.socket.fileno()) is None
    assert os.fstat(one.number).st_ino == os.fstat(one.socket.fileno()).st_ino


def leave(place, *messages):
    """Send ``messages`` over a connection, then close it."""
    with place.context.socket(zmq.DEALER) as made:
        made.linger = -1
        made.connect(place.endpoint)
        # A connection that closes before the first poll is not counted.
        until(lambda: place.limiter._table)
        for message in messages:
            made.send(message)
    until(lambda: place.limiter._closed_with_data and not place.limiter._table)


def test_data_from_closed_connections_counts_until_it_is_read(stack):
    place = Place(stack)
    place.limiter._rate = 0.0  # otherwise a late poll takes some of the data for heartbeats
    for k in range(4):
        leave(place, *[bytes(NEEDS // 4)] * 3)
        until(lambda k=k: place.limiter._total_unread > (k + 1) * NEEDS * 3 // 4)
    for _ in range(3 * 4):
        assert place.read() is None  # its connection is no longer known
    for _ in range(2):
        place.limiter.drained()
    until(lambda: not place.limiter._closed_with_data and place.limiter._total_unread == 0)
    assert place.limiter._by_address == {}


def test_leftover_data_is_not_charged_to_a_reused_descriptor(stack):
    place = Place(stack)
    place.router.poll(0)
    leave(place, b"the first")
    second = place.dealer()
    second.send(b"the second")
    until(lambda: place.limiter._table)
    place.read(), place.read()
    for _ in range(2 * (NEEDS + limits.EXTRA_BYTES) // 10_000):
        second.send(bytes(10_000))
        one = place.read(judge=None)
    assert one is None
    place.limiter.drained(), place.limiter.drained()
    for _ in range(2 * (NEEDS + limits.EXTRA_BYTES) // 10_000):
        second.send(bytes(10_000))
        one = place.read()
    with place.limiter._lock:
        place.limiter._poll()
    assert place.limiter._total_unread <= 10_000
    assert place.limiter.ended == 0
    assert one.heard


def test_zeromq_heartbeats_never_count_as_unread_messages(stack):
    place = Place(stack, heartbeat_s=900.0)
    dealer = place.stack.enter_context(place.context.socket(zmq.DEALER))
    dealer.linger, dealer.heartbeat_ivl = 0, 10
    # By default, ZeroMQ disconnects if an answer takes longer than the interval.
    dealer.heartbeat_timeout = round(1000 * LIMIT_S)
    dealer.connect(place.endpoint)
    dealer.send(b"first")
    one = place.read()
    began = one.received
    until(lambda: one.received > began + 1000)
    assert one.unread < 300


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_process_ends_if_its_limiter_thread_dies(stack, monkeypatch):
    place = Place(stack)
    assert list(place.limiter.pop_disconnects()) == []
    monkeypatch.setattr(place.limiter, "_poll", lambda: 1 / 0)
    place.limiter._thread.join(LIMIT_S)
    with pytest.raises(Refused, match="restart this process to resume"):
        list(place.limiter.pop_disconnects())


def test_an_outgoing_connection_ends_when_it_is_closed(stack):
    """The limiter's duplicate descriptor must not keep it open."""
    place = Place(stack)
    with socket.create_server(("127.0.0.1", 0)) as other:
        other.settimeout(LIMIT_S)
        dealer = stack.enter_context(place.context.socket(zmq.DEALER))
        dealer.linger = 0
        watching = ConnectionLimiter(place.context, NEEDS, 2, 0.25, keyed=False)
        stack.callback(watching.close)
        watching.watch(dealer, 0)
        endpoint = f"tcp://127.0.0.1:{other.getsockname()[1]}"
        dealer.connect(endpoint)
        watching.start()
        theirs = stack.enter_context(other.accept()[0])
        until(lambda: watching._table)
        dealer.disconnect(endpoint)
        until(lambda: (dealer.getsockopt(zmq.EVENTS), not open_(theirs))[1])


def test_retransmissions_to_a_busy_process_stay_within_the_allowance():
    link, now_s, sent = ReliableChannel(resend_s=sockets.PIECE_S), 0.0, 0
    for _ in range(400):
        link.send(b"piece")
    while now_s < 3 * 3600:
        sent += len(link.pop_due(now_s)) * (wire.PIECE_BYTES + 200)
        now_s = link.due_s()
    large = {"result": wire.Kind(limits.Connection, {"x": wire.ArraySpec("<f8", (5 * 10**7,))})}
    assert 64 * 2**20 < sent <= limits.count_inflight_bytes(large)


def test_the_allowance_depends_on_the_run():
    small = {"result": wire.Kind(limits.Connection, {"payload": wire.ArraySpec("<f8", (10,))})}
    large = {"result": wire.Kind(limits.Connection, {"payload": wire.ArraySpec("<f8", (10**7,))})}
    assert limits.count_inflight_bytes(say.make_peer_kinds(np.zeros(10))) == 80 * (
        4 * 100 + wire.INLINE_BYTES
    )
    assert limits.count_inflight_bytes({}) == 80 * wire.INLINE_BYTES
    assert limits.count_inflight_bytes(small) == 80 * (100 + wire.INLINE_BYTES)
    assert limits.count_inflight_bytes(large) == 80 * (wire.PIECE_BYTES + wire.INLINE_BYTES)


@pytest.mark.wide
def test_the_open_file_limit_is_raised_to_its_maximum():
    script = (
        "import resource as r\n"
        "from offbeat.core.system import raise_open_file_limit\n"
        "r.setrlimit(r.RLIMIT_NOFILE, (64, 256))\n"
        "print(raise_open_file_limit(), r.getrlimit(r.RLIMIT_NOFILE))"
    )
    said = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert said.stdout == "256 (256, 256)\n"
