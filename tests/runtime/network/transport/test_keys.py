"""Keys: who is admitted, who is refused, and what stays secret."""

import errno
import stat
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

from offbeat.core.errors import ConfigError, Refused
from offbeat.runtime.network.transport import keys, sockets


@pytest.fixture
def folder(tmp_path):
    for name in (keys.SERVER, "a", "b"):
        keys.new(tmp_path, name)
    keys.authorize(tmp_path, "ann", keys.show(tmp_path, "a"))
    return tmp_path


@pytest.fixture
def context():
    """A context, and a stack that closes sockets and authenticators before it."""
    with zmq.Context() as context, ExitStack() as stack:
        yield SimpleNamespace(
            zmq=context, stack=stack, socket=lambda kind: stack.enter_context(context.socket(kind))
        )


def test_secret_keys_are_readable_only_by_their_owner(folder):
    path = folder / "a.key_secret"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    own = keys.identity(folder, "a")
    assert own.secret.decode() not in repr(own)
    assert own.secret.decode() not in keys.show(folder, "a")
    path.chmod(0o640)
    with pytest.raises(ConfigError, match=f"others can read this secret; run: chmod 600 {path}"):
        keys.identity(folder, "a")


def test_mistakes_are_reported(folder):
    with pytest.raises(ConfigError, match="exists; remove it first"):
        keys.new(folder, "a")
    with pytest.raises(ConfigError, match="Create it with: offbeat keys new carl"):
        keys.identity(folder, "carl")
    with pytest.raises(ConfigError, match=r'"\.\./x" is not a valid key name'):
        keys.new(folder, "../x")
    with pytest.raises(ConfigError, match="the key: is not a CURVE key of 40 characters"):
        keys.authorize(folder, "carl", "short")
    with pytest.raises(ConfigError, match="that key is authorized already, as ann"):
        keys.authorize(folder, "carl", keys.show(folder, "a"))
    with pytest.raises(ConfigError, match="the server's public key is missing"):
        keys.public(folder / "elsewhere", keys.SERVER)


def test_the_only_key_in_a_folder_needs_no_name(tmp_path):
    with pytest.raises(ConfigError, match=r"has no secret key\. Select one"):
        keys.identity(tmp_path, "")
    keys.new(tmp_path, "w1")
    assert keys.identity(tmp_path, "") == keys.identity(tmp_path, "w1")
    keys.new(tmp_path, "w2")
    with pytest.raises(ConfigError, match=r"has the keys of w1, w2\. Select one"):
        keys.identity(tmp_path, "")


@pytest.mark.parametrize(
    ("endpoint", "alone"),
    [("tcp://127.0.0.1:1", True), ("tcp://[::1]:1", True), ("tcp://localhost:1", True),
     ("ipc:///tmp/x", True), ("tcp://0.0.0.0:1", False), ("tcp://*:1", False),
     ("tcp://10.0.0.1:1", False), ("tcp://example.org:1", False)],
)  # fmt: skip
def test_only_loopback_works_without_keys(endpoint, alone, folder):
    assert keys.loopback(endpoint) == alone
    keys.check_bind(endpoint, folder)
    if not alone:
        with pytest.raises(ConfigError, match="Create them with offbeat keys new server"):
            keys.check_bind(endpoint, None)


@pytest.mark.parametrize("bad", ["127.0.0.1:5555", "node7"])
def test_an_invalid_address_is_not_reported_as_a_network_address(bad):
    with pytest.raises(
        ConfigError, match=f'{bad}: is not a valid address. Write it as "tcp://host:5555"'
    ):
        keys.check_bind(bad, None)


def serve(context, folder):
    gate = keys.Authenticator(context.zmq, folder)
    context.stack.callback(gate.close)
    socket = context.socket(zmq.ROUTER)
    socket.linger = 0
    own = keys.identity(folder, keys.SERVER)
    keys.as_server(socket, own)
    endpoint = f"tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}"
    return gate, socket, endpoint, own.public


def knock(context, endpoint, own=None, server=None):
    """Return the handshake's outcome as the client's monitor reports it."""
    socket = context.socket(zmq.DEALER)
    socket.linger = 0
    if own is not None:
        keys.as_client(socket, own, server)
    monitor = socket.get_monitor_socket()
    socket.connect(endpoint)
    sockets.send(socket, [b"hello"])  # never waits
    ends = keys.REFUSED | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    while monitor.poll(5000):
        event = keys.recv_monitor_message(monitor)["event"]
        if event & (ends | zmq.EVENT_DISCONNECTED):
            break
    socket.disable_monitor()
    monitor.close()
    return event


def test_a_listed_key_is_admitted_under_its_name(folder, context):
    gate, socket, endpoint, server = serve(context, folder)
    gate.self_test(endpoint, server)
    event = knock(context, endpoint, keys.identity(folder, "a"), server)
    assert event == zmq.EVENT_HANDSHAKE_SUCCEEDED
    assert socket.poll(5000)
    frames = socket.recv_multipart(copy=False)
    assert {gate.who(frame) for frame in frames} == {"ann"}
    (folder / keys.AUTHORIZED / "ann.key").unlink()
    assert gate.revoked() == {"ann"}
    assert gate.who(frames[0]) == ""  # even if the connection is still open
    keys.authorize(folder, "ann", keys.show(folder, "b"))
    gate.revoked()
    assert gate.who(frames[0]) == ""  # the name now belongs to another key
    keys.authorize(folder, "anna", keys.show(folder, "a"))
    gate.revoked()
    assert gate.who(frames[0]) == "anna"


def test_others_are_refused(folder, context):
    _, socket, endpoint, server = serve(context, folder)
    for own, key, expected in [
        (keys.identity(folder, "b"), server, zmq.EVENT_HANDSHAKE_FAILED_AUTH),  # not listed
        # Another server's key.
        (keys.identity(folder, "a"), keys.identity(folder, "b").public, None),
        (None, None, None),  # no keys at all
    ]:
        event = knock(context, endpoint, own, key)
        assert event != zmq.EVENT_HANDSHAKE_SUCCEEDED
        assert expected in (None, event)
    assert not socket.poll(200)  # none of their messages arrived


def test_the_self_test_detects_unchecked_keys(folder, context):
    socket = context.socket(zmq.ROUTER)
    own = keys.identity(folder, keys.SERVER)
    socket.curve_secretkey, socket.curve_server = own.secret, True  # a common mistake in examples
    endpoint = f"tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}"
    with pytest.raises(Refused, match="admits a key that is not listed"):
        keys.Authenticator.self_test(SimpleNamespace(_context=context.zmq), endpoint, own.public)


def test_without_an_authenticator_nobody_is_admitted(folder, context):
    socket = context.socket(zmq.ROUTER)
    own = keys.identity(folder, keys.SERVER)
    keys.as_server(socket, own)
    endpoint = f"tcp://127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}"
    event = knock(context, endpoint, keys.identity(folder, "a"), own.public)
    assert event != zmq.EVENT_HANDSHAKE_SUCCEEDED
    assert not socket.poll(200)


def test_a_revoked_key_is_reported_once_and_refused(folder, context):
    gate, _, endpoint, server = serve(context, folder)
    assert gate.revoked() == set()
    (folder / keys.AUTHORIZED / "ann.key").unlink()
    assert gate.revoked() == {"ann"}
    assert gate.revoked() == set()
    event = knock(context, endpoint, keys.identity(folder, "a"), server)
    assert event == zmq.EVENT_HANDSHAKE_FAILED_AUTH


def test_a_dead_authenticator_is_noticed(folder, context):
    gate, *_ = serve(context, folder)
    assert gate.revoked() == set()
    gate._thread.pipe.send(b"TERMINATE")
    gate._thread.thread.join(5.0)
    with pytest.raises(Refused, match="the thread that checks keys has ended"):
        gate.revoked()


def test_an_unreadable_list_admits_nobody_and_is_not_fatal(folder, context, caplog):
    gate, _, _, _ = serve(context, folder)
    path = folder / keys.AUTHORIZED / "ann.key"
    good = path.read_text()
    path.write_text("half a ")
    assert gate.revoked() == {"ann"}
    assert "that name is not admitted" in caplog.text
    path.write_text(good)
    assert gate.revoked() == set()
    assert gate._thread.names == keys.authorized(folder)


def test_generated_keys_never_start_with_a_dash(tmp_path, monkeypatch):
    made, make = [], keys.create_certificates

    def create(folder, name):
        path = make(folder, name)
        first = "-" if len(made) < 2 else "a"  # one random key in ninety would
        text, public = Path(path[0]).read_text(), keys.show(folder, name)
        Path(path[0]).write_text(text.replace(public, first + public[1:]))
        made.append(path)
        return path

    monkeypatch.setattr(keys, "create_certificates", create)
    keys.new(tmp_path, "a")
    assert len(made) == 3
    assert not keys.show(tmp_path, "a").startswith("-")
    assert (tmp_path / "a.key_secret").stat().st_mode & 0o777 == 0o600


def test_running_out_of_descriptors_revokes_nobody(folder, context, monkeypatch):
    gate = keys.Authenticator(context.zmq, folder)
    context.stack.callback(gate.close)
    keys.authorize(folder, "bob", keys.show(folder, "b"))
    load = keys.load_certificate

    def short(path):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(keys, "load_certificate", short)
    assert gate.revoked() == set()
    assert set(gate._thread.names.values()) == {"ann"}
    monkeypatch.setattr(keys, "load_certificate", load)
    assert gate.revoked() == set()
    assert set(gate._thread.names.values()) == {"ann", "bob"}  # checked again
