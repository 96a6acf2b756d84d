"""The mailbox route under the faults of a shared folder."""

import errno
import os
import shutil
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import zmq
from fsspec.implementations.local import LocalFileSystem
from loops import together, working
from peering import Ring, made, table

import offbeat
from offbeat.core import system
from offbeat.core.errors import ConfigError, Fenced
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.network.routes import mailbox_store
from offbeat.runtime.network.routes.mailbox import Sender
from offbeat.runtime.network.routes.mailbox_store import Lease, Letters
from offbeat.runtime.network.routes.resolve import make_incoming_route, make_outgoing_route
from offbeat.runtime.network.transport import sockets

LIMIT_S = 20.0


def until(condition):
    end_s = time.monotonic() + LIMIT_S
    while not (found := condition()):
        assert time.monotonic() < end_s
        time.sleep(0.005)
    return found


def test_a_torn_or_duplicated_file_changes_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(mailbox_store, "TORN_S", 0.1)
    reader, writer = Letters(str(tmp_path)), Letters(str(tmp_path))
    writer.write({reader.box: [(b"1", [b"head", b"frame"])]})
    writer.write({reader.box: [(b"1", [b"next"])]})
    first, second = sorted((tmp_path / reader.box).iterdir())
    whole, copy = second.read_bytes(), first.with_name(f"{first.name} (copy)")
    copy.write_bytes(first.read_bytes())
    second.write_bytes(whole[:-3])
    assert reader.read() == [(writer.box, [(b"1", [b"head", b"frame"])])]
    assert reader.read() == []
    second.write_bytes(whole)  # its writer had not finished
    assert reader.read() == [(writer.box, [(b"1", [b"next"])])]
    first.write_bytes(whole[:-3])  # its writer is dead
    until(lambda: not reader.read() and reader.torn)
    assert [*copy.parent.iterdir()] == [copy]


@pytest.fixture
def hub():
    """Return a factory for a ROUTER behind a mailbox, with its end of the route."""
    with ExitStack() as stack:

        def made(address, run="a", incarnation=1, suspect_after_s=0.5):
            way, context = make_incoming_route(address, None, "server"), zmq.Context()
            stack.callback(way.close)
            stack.callback(context.destroy, 0)
            router = stack.enter_context(context.socket(zmq.ROUTER))
            router.bind(way.endpoint)
            claim = SimpleNamespace(run=run, incarnation=incarnation)
            assert way.open(way.endpoint, claim, suspect_after_s) == address
            return router, way

        yield made


def test_a_lease_that_is_being_written_still_counts(tmp_path, monkeypatch):
    """Otherwise a second run could take over a mailbox that is in use."""
    box, lease = Letters(str(tmp_path)), Lease("0" * 16, "a", 1, 0.75)
    box.take(lease)
    whole = (tmp_path / "lease").read_bytes()
    reads = iter([b"", whole[:9], whole])
    monkeypatch.setattr(box._fs, "cat_file", lambda path, start: next(reads))
    assert box.lease() == lease


def test_slow_writes_do_not_expire_the_lease(tmp_path, hub):
    _, held = hub(str(tmp_path / "box"))
    read, over = held.letters.read, threading.Event()
    held.letters.read = lambda: read() if over.wait(LIMIT_S) else []  # a slow link
    count = held.letters.lease().count
    try:
        until(lambda: held.letters.lease().count > count + 4)
    finally:
        over.set()


def test_a_replaced_server_does_not_reclaim_the_mailbox(tmp_path, hub):
    _, held = hub(str(tmp_path / "box"), incarnation=2)
    old = Lease("0" * 16, "a", 1, 0.75)
    held.letters.take(old)  # it read the lease before the takeover
    until(lambda: (there := held.letters.lease()) and there != old)
    held.check()
    held.letters.take(new := Lease("0" * 16, "a", 3, 0.75))
    held.close()
    assert held.letters.lease() == new


class NfsClient(LocalFileSystem):
    """Remembers a missing name until it lists or changes the parent folder, as nfs(5) describes."""

    cachable = False

    def __init__(self):
        super().__init__()
        self.missing = set()

    def look_up(self, path):
        for part in [*map(str, reversed(Path(path).parents)), path]:
            if part in self.missing or not os.path.exists(part):
                self.missing.add(part)
                raise FileNotFoundError(path)

    def revalidate(self, folder):
        self.missing = {path for path in self.missing if os.path.dirname(path) != folder}

    def ls(self, path, detail):
        self.look_up(path)
        self.revalidate(path)
        return super().ls(path, detail=detail)

    def cat_file(self, path, start):
        self.look_up(path)
        return super().cat_file(path, start)

    def mkdir(self, path, create_parents):
        self.look_up(os.path.dirname(path))
        self.revalidate(os.path.dirname(path))
        super().mkdir(path, create_parents=create_parents)


@pytest.mark.parametrize("folder_exists", [True, False])
def test_a_worker_on_nfs_that_starts_first_sees_the_lease_and_its_messages(tmp_path, folder_exists):
    server, worker = Letters(str(tmp_path / "run")), Letters(str(tmp_path / "run"))
    worker._fs = NfsClient()
    if folder_exists:
        server.begin()

    def poll():
        return worker.read(), worker.lease()

    assert poll() == poll() == ([], None)
    server.begin()
    server.take(lease := Lease(server.box, "a", 1, 0.75))
    poll()
    assert poll() == ([], lease)
    server.write({worker.box: [(b"1", [b"welcome"])]})
    assert worker.read() == [(server.box, [(b"1", [b"welcome"])])]


def test_an_unreadable_file_is_reported(tmp_path):
    reader = Letters(str(tmp_path))
    (tmp_path / reader.box / f"{reader.box}-{1:012}").mkdir(parents=True)
    assert reader.read() == []
    assert "IsADirectoryError" in reader.fault


class LateStore(Letters):
    """A store that lists files late, and keeps listing them after they are removed."""

    def _list(self, box):
        self.asked = getattr(self, "asked", {})
        for entry in super()._list(box) or []:
            self.asked.setdefault(entry, 0)
        for entry in self.asked:
            self.asked[entry] += 1
        return [entry for entry, times in self.asked.items() if 3 < times < 9]


@pytest.mark.wide
@pytest.mark.parametrize("store", [Letters, LateStore])
def test_messages_arrive_and_a_dead_server_is_unreachable(tmp_path, monkeypatch, store, hub):
    monkeypatch.setattr("offbeat.runtime.network.routes.mailbox.Letters", store)
    address = str(tmp_path / "box")
    router, held = hub(address)
    with closing(make_outgoing_route(address)) as way, zmq.Context() as context:
        dealer = context.socket(zmq.DEALER)
        dealer.linger, dealer.immediate, dealer.reconnect_ivl = 0, 1, 20
        dealer.connect(way.endpoint)
        sent = [[b"%d" % k, b"x" * k] for k in range(50)]
        for message in sent:
            dealer.send_multipart(message)
        came = [router.recv_multipart() for _ in sent]
        assert sorted((c[1:] for c in came), key=lambda m: int(m[0])) == sent
        router.send_multipart([came[0][0], b"answer"])
        assert dealer.recv_multipart() == [b"answer"]
        held.letters.take = held.letters.release = lambda *_: None  # as if it were killed
        until(lambda: not dealer.poll(0, zmq.POLLOUT))
        router, _ = hub(address, incarnation=2)
        dealer.send(b"hello")
        assert router.recv_multipart()[1:] == [b"hello"]
        until(lambda: held.error)
        with pytest.raises(Fenced, match="another process has taken this mailbox over"):
            held.check()
        with pytest.raises(Fenced, match="another run is served there"):
            hub(address, run="b")
        dealer.close()


@pytest.mark.wide
def test_write_and_read_failures(tmp_path, hub):
    """Reading continues on a full disk, which frees space. An unreachable store looks like a dead
    server.
    """
    router, held = hub(str(tmp_path / "box"))
    with closing(make_outgoing_route(str(tmp_path / "box"))) as way, zmq.Context() as context:
        dealer = context.socket(zmq.DEALER)
        dealer.linger, dealer.immediate, dealer.reconnect_ivl = 0, 1, 20
        dealer.connect(way.endpoint)
        dealer.send(b"first")
        address, _ = router.recv_multipart()

        def fails(*_, **__):
            raise OSError(errno.ENOSPC, "No space left on device")

        ours, theirs = (LocalFileSystem(skip_instance_cache=True) for _ in range(2))
        held.letters._fs, ours.pipe = ours, fails
        router.send_multipart([address, b"answer"])
        until(lambda: "No space left" in held.why)
        dealer.send(b"second")
        assert router.poll(1000 * LIMIT_S)
        del ours.pipe
        assert dealer.recv() == b"answer"
        way.letters._fs, theirs.ls = theirs, fails
        until(lambda: not dealer.poll(0, zmq.POLLOUT))
        del theirs.ls
        dealer.close()


def test_invalid_mailbox_addresses_are_refused(tmp_path, hub):
    for address, why in {
        "s4://b/run": "Protocol not known",
        "/tmp/a[1]": "must not contain",
    }.items():
        with pytest.raises(ConfigError, match=why):
            make_outgoing_route(address)
    with pytest.raises(ConfigError, match="a mailbox has no keys"):
        make_incoming_route(str(tmp_path), tmp_path, "server")
    with pytest.raises(ConfigError, match="a mailbox has no keys"):
        make_outgoing_route(str(tmp_path), tmp_path, "w1")
    with pytest.raises(ConfigError, match="too slow for a timeout of 1e-06 s"):
        hub(str(tmp_path), suspect_after_s=1e-6)


@pytest.mark.wide
def test_messages_in_lost_files_are_retransmitted_soon(tmp_path, monkeypatch):
    """They must not wait for the timeout that a model chunk gets on a slow link."""
    write, written, lost = Letters.write, Counter(), []

    def loses(box, posts):
        write(box, posts)
        written[box] += 1
        if written[box] == 12:
            lost.extend(path for reader in posts for path in box.waiting(reader))
            box._remove(lost)

    monkeypatch.setattr(Letters, "write", loses)
    began_s = time.monotonic()
    test_a_run_over_a_folder_matches_the_virtual_run(tmp_path)
    assert len(lost) > 1
    assert time.monotonic() - began_s < sockets.PIECE_S


def test_a_run_over_a_folder_matches_the_virtual_run(tmp_path):
    """The result does not depend on the worker or on the route."""
    task = "quadratic(5, noise=0.3)", "pure(lr=0.05)", "1 lognormal(1.0)"
    address, options = str(tmp_path / "box"), {"stop": {"steps": 40}, "seed": 3}
    engine = {"name": "zmq", "bind": address, "processes": 0}
    with working(address):
        result = offbeat.run(*task, engine=engine, clock="virtual", **options)
    np.testing.assert_array_equal(result.x, offbeat.run(*task, **options).x)


@pytest.mark.wide
def test_emptying_the_folder_during_a_run_changes_nothing(tmp_path):
    """Its messages are retransmitted as soon as the lease is found missing."""
    task, address = ("quadratic(5, noise=0.3)", "pure(lr=0.05)", "1 0.01"), str(tmp_path / "box")
    options = {"stop": {"steps": 40}, "evaluate": {"steps": 10}, "seed": 3}

    class Empties(offbeat.Callback):
        def on_evaluation(self, row):
            shutil.rmtree(address, ignore_errors=True)

    engine, began_s = {"name": "zmq", "bind": address, "processes": 0}, time.monotonic()
    with working(address):
        result = offbeat.run(*task, engine=engine, callbacks=[Empties()], **options)
    assert time.monotonic() < began_s + sockets.PIECE_S / 2
    np.testing.assert_array_equal(result.x, offbeat.run(*task, **options).x)


def test_peers_over_a_folder_match_the_virtual_run(tmp_path):
    of = {**table(8, "dsgd(lr=0.1)"), "fleet": "2 0.002"}
    ring = Ring(of, tmp_path, n=2)
    (tmp_path / "box").mkdir()
    seats = [PeerAddress(name, str(tmp_path / "box" / name)) for name in ring.names]
    peers = [PeerProcess(made(of), seats, i, tmp_path / ring.names[i]) for i in range(2)]
    try:
        assert together(*[peer.serve for peer in peers]) == ["steps"] * 2
    finally:
        for peer in peers:
            peer.close()
    x = np.mean([ring.state(i)["x"] for i in range(2)], axis=0)
    np.testing.assert_allclose(x, offbeat.run(**of).x, rtol=0, atol=1e-12)


def test_a_senders_thread_and_its_caller_get_the_same_endpoint(tmp_path, monkeypatch):
    """The thread binds it as soon as it has read a lease, while the caller connects to it."""
    make_folder = system.make_socket_folder
    monkeypatch.setattr(system, "make_socket_folder", lambda: time.sleep(0.1) or make_folder())
    with closing(Sender(str(tmp_path))) as end:
        first, second = together(lambda: end.endpoint, lambda: end.endpoint)
    assert first == second
    assert first.startswith("ipc://")


def test_the_thread_can_see_the_close_before_it_is_woken(tmp_path, monkeypatch):
    end, raised = Sender(str(tmp_path)), []
    wake = end._wake.set

    def late():
        end._thread.join(10.0)
        wake()

    monkeypatch.setattr(end._wake, "set", late)
    monkeypatch.setattr("threading.excepthook", raised.append)
    end.close()
    assert raised == []


@pytest.mark.parametrize(("root_mode", "expected"), [(0o755, 0o700), (0o777, 0o770)])
def test_other_users_cannot_enter_an_inbox(tmp_path, root_mode, expected):
    tmp_path.chmod(root_mode)
    umask = os.umask(0)
    try:
        Letters(str(tmp_path)).write({"0" * 16: [(b"a", [b"the model"])]})
    finally:
        os.umask(umask)
    assert (tmp_path / ("0" * 16)).stat().st_mode & 0o777 == expected
