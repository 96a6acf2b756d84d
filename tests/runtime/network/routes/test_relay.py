"""The relay route, and what the relay can see."""

import asyncio
import socket
import threading
import time

import numpy as np
import pytest
from loops import together, working
from peering import Ring, keyring, made, table

import offbeat
from offbeat.core.errors import ConfigError, Fenced, Refused
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.engines.zmq.worker import Worker
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.network.routes import relay as relays
from offbeat.runtime.network.routes import tunnel
from offbeat.runtime.network.routes.relay import (
    CLOSE,
    DATA,
    GONE_S,
    HELD,
    HERE,
    HOLD,
    Relay,
    Switch,
)
from offbeat.runtime.network.routes.resolve import make_incoming_route, make_outgoing_route
from offbeat.runtime.network.transport import keys, sockets

RUN = {"stop": {"steps": 50}, "clock": "virtual", "seed": 3}


@pytest.mark.wide
def test_the_relay_cannot_read_the_run(tmp_path):
    for name in ("relay", "server", "w0"):
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    relay, said, over = Relay("tcp://127.0.0.1:*", tmp_path), [], threading.Event()
    receive = relay.switch.receive

    def seen(address, node, frames, now_s):
        said.append(bytes(frames[3]))
        return receive(address, node, frames, now_s)

    relay.switch.receive = seen

    def turn():
        while not over.is_set():
            relay.turn()

    thread = threading.Thread(target=turn)
    thread.start()
    try:
        address = relay.endpoint.replace("tcp", "relay")
        engine = {"name": "zmq", "bind": address, "keys": str(tmp_path), "processes": 0}
        task = "quadratic(5, noise=0.3)", "pure(lr=0.05)", "1 lognormal(1.0)"
        with working(address, "w0", tmp_path):
            result = offbeat.run(*task, engine=engine, **RUN)
        stranger = tmp_path / "stranger"
        for name in ("relay", "server"):
            keys.authorize(stranger, name, keys.show(tmp_path, name))
        keys.new(stranger, "w1")
        with pytest.raises(Refused, match="is not in the list of the relay at tcp://"):
            Worker(address, "w1", stranger).run()
    finally:
        over.set()
        thread.join()
        relay.close()
    np.testing.assert_array_equal(result.x, offbeat.run(*task, **RUN).x)
    told = b"".join(said)
    assert b"CURVE" in told  # the handshake of the two ends
    assert b"quadratic" not in told  # the server's welcome to each worker


@pytest.mark.wide
def test_a_run_survives_a_relay_restart(tmp_path):
    """Messages lost with the old relay are retransmitted immediately."""
    for name in ("relay", "server", "w0"):
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    here, over = [Relay("tcp://127.0.0.1:*", tmp_path)], threading.Event()
    again, endpoint = threading.Event(), here[0].endpoint

    def turn():
        while not over.is_set():
            if again.is_set():
                here[0].close()
                here[0] = Relay(endpoint, tmp_path)
                again.clear()
            here[0].turn()
        here[0].close()

    class Ends(offbeat.Callback):
        def on_evaluation(self, row):
            again.set()

    thread, began_s = threading.Thread(target=turn), time.monotonic()
    thread.start()
    address = endpoint.replace("tcp", "relay")
    engine = {"name": "zmq", "bind": address, "keys": str(tmp_path), "processes": 0}
    task = "quadratic(5, noise=0.3)", "pure(lr=0.05)", "1 0.01"
    options = {**RUN, "evaluate": {"steps": 10}}
    try:
        with working(address, "w0", tmp_path):
            result = offbeat.run(*task, engine=engine, callbacks=[Ends()], **options)
    finally:
        over.set()
        thread.join()
    assert time.monotonic() < began_s + sockets.PIECE_S / 2
    np.testing.assert_array_equal(result.x, offbeat.run(*task, **options).x)


def test_a_name_belongs_to_its_key_and_to_one_process():
    switch = Switch()

    def says(address, node, *frames, now_s=0.0):
        switch.receive(address, node, frames, now_s)
        switch.outbox, out = [], switch.outbox
        return out

    assert says(b"\0a", "server", b"", b"", HOLD, b"") == [(b"\0a", [b"", b"", HELD, b""])]
    assert says(b"\0b", "server", b"", b"", HOLD, b"") == [(b"\0b", [b"", b"", HELD, b"another"])]
    data = b"server", b"1", DATA, b"x"
    assert says(b"\0w", "w1", *data) == [(b"\0a", [b"\0w", *data[1:]])]
    assert says(b"\0a", "server", b"\0w", b"", HERE, b"") == [(b"\0w", [b"\0a", b"", HERE, b""])]
    late = says(b"\0b", "server", b"", b"", HOLD, b"", now_s=2 * GONE_S)
    assert late == [(b"\0b", [b"", b"", HELD, b""])]
    assert says(b"\0w", "", *data) == []
    assert [address for address, _ in switch.cuts] == [b"\0w"]


def test_a_relay_requires_keys(tmp_path):
    with pytest.raises(ConfigError, match="give --keys FOLDER"):
        make_incoming_route("relay://host:5556", None, "server")
    for address in ("relay://host", "relay://host:port"):
        with pytest.raises(ConfigError, match="write it as relay://host:5556"):
            make_incoming_route(address, tmp_path, "server")


def test_a_connection_with_dropped_data_closes_on_both_sides(tmp_path, monkeypatch):
    keys.new(tmp_path, "relay")
    relay = Relay("tcp://127.0.0.1:*", tmp_path)
    monkeypatch.setattr(relay._listener, "route", lambda *_: "slow")
    monkeypatch.setattr(relays, "MAX_QUEUED_BYTES", 100)
    try:
        for size in (90, 90):
            relay.switch.outbox.append((b"\0a", [b"\0w", b"1", DATA, bytes(size)]))
            relay._send()
    finally:
        relay.close()
    assert [frames[2] for frames in relay._queues[b"\0a"]] == [DATA, CLOSE]
    assert relay.switch.outbox == [(b"\0w", [b"\0a", b"1", CLOSE, b""])]


def test_an_unreachable_relay_is_reported(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(tunnel, "GONE_S", 0.1)
    monkeypatch.setattr(tunnel, "HOLD_S", 0.05)
    for name in ("relay", "server"):
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    way, end_s = (
        make_incoming_route("relay://127.0.0.1:9", tmp_path, "server"),
        time.monotonic() + 10,
    )
    way.open("tcp://127.0.0.1:9", None, 1.0)
    while not caplog.records and time.monotonic() < end_s:
        time.sleep(0.01)
    way.close()
    assert "this process is unreachable: the relay does not answer" in caplog.text


def test_a_reconnecting_process_waits_for_its_name(tmp_path):
    """For a while, the relay mistakes the lost connection for another process."""
    for name in ("relay", "server"):
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    way = make_incoming_route("relay://127.0.0.1:9", tmp_path, "server")
    way._held_s = time.monotonic()
    asyncio.run(way._on_control(b"", b"", HELD, b"another"))
    way.check()
    way._held_s -= 4 * GONE_S
    asyncio.run(way._on_control(b"", b"", HELD, b"another"))
    with pytest.raises(Fenced, match="another process is using this address"):
        way.check()


@pytest.fixture
def unopened_route(tmp_path):
    for name in ("relay", "server"):
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    return make_incoming_route("relay://127.0.0.1:1", tmp_path, "server")


@pytest.mark.parametrize("loop_turns", range(1, 7))
def test_the_heartbeat_can_be_cancelled_at_any_moment_of_a_send(unopened_route, loop_turns):
    """``close`` waits for the cancelled heartbeat, and would hang if that continued."""
    unopened_route._post = lambda *frames: asyncio.sleep(0)

    async def cancel_heartbeat():
        heartbeat = asyncio.create_task(unopened_route._heartbeat_loop())
        for _ in range(loop_turns):
            await asyncio.sleep(0)
        heartbeat.cancel()
        for _ in range(10):
            await asyncio.sleep(0)
        return heartbeat.cancelled()

    assert asyncio.run(cancel_heartbeat())


def test_a_heartbeat_that_cannot_be_sent_is_dropped(unopened_route, monkeypatch):
    monkeypatch.setattr(tunnel, "HOLD_S", 0.01)

    async def send_heartbeat():
        blocked_send = asyncio.Future()
        unopened_route._post = lambda *frames: blocked_send
        async with asyncio.timeout(60):
            await unopened_route._post_or_drop(b"", b"", HOLD, b"")
        return blocked_send

    assert asyncio.run(send_heartbeat()).cancelled()


@pytest.mark.wide
@pytest.mark.parametrize("slow", ["server", "w0"])
def test_a_slow_link_is_not_mistaken_for_a_dead_one(slow, tmp_path, monkeypatch):
    """The heartbeat queues behind a window of data for longer than the timeout."""
    for module in (relays, tunnel):
        monkeypatch.setattr(module, "GONE_S", 0.4)
        monkeypatch.setattr(module, "HOLD_S", 0.1)
    names, rate, sent = ("relay", "server", "w0"), 2**21, bytes(2**22)  # one window per second
    for name in names:
        keys.new(tmp_path, name)
        keys.authorize(tmp_path, name, keys.show(tmp_path, name))
    relay, over, free_s = Relay("tcp://127.0.0.1:*", tmp_path), threading.Event(), [0.0]
    route, addresses = relay._listener.route, {}
    receive = relay.switch.receive

    def heard(address, node, frames, now_s):
        addresses[node] = address
        return receive(address, node, frames, now_s)

    def slowly(address, frames):
        if address == addresses.get(slow):
            if time.monotonic() < free_s[0]:
                return "slow"
            free_s[0] = time.monotonic() + len(frames[3]) / rate
        return route(address, frames)

    relay.switch.receive, relay._listener.route = heard, slowly
    thread = threading.Thread(target=lambda: [relay.turn() for _ in iter(over.is_set, True)])
    thread.start()
    address = relay.endpoint.replace("tcp", "relay")
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket(socket.AF_UNIX) as one:
        server.settimeout(10)
        callee, caller = (
            make_incoming_route(address, tmp_path, "server"),
            make_outgoing_route(address, tmp_path, "w0"),
        )
        try:
            callee.open(f"tcp://127.0.0.1:{server.getsockname()[1]}", None, 1.0)
            path, end_s = caller.endpoint.removeprefix("ipc://"), time.monotonic() + 10
            while one.connect_ex(path):  # the file exists a moment before anything listens
                assert time.monotonic() < end_s
                time.sleep(0.01)
            other = server.accept()[0]
            speaks, hears = (one, other) if slow == "server" else (other, one)
            threading.Thread(target=speaks.sendall, args=(sent,), daemon=True).start()
            hears.settimeout(10)
            came = 0
            while came < len(sent) and (part := hears.recv(2**20)):
                came += len(part)
            assert came == len(sent)
            other.close()
        finally:
            one.close()
            caller.close()
            callee.close()
            over.set()
            thread.join()
            relay.close()


@pytest.mark.soak
def test_peers_over_a_relay_match_the_virtual_run(tmp_path):
    of = {**table(8, "dsgd(lr=0.1)"), "fleet": "2 0.002"}
    ring = Ring(of, tmp_path, n=2)
    folder = tmp_path / "keys"
    keyring(folder, ["relay", *ring.names])
    relay, over = Relay("tcp://127.0.0.1:*", folder / "relay"), threading.Event()

    def turn():
        while not over.is_set():
            relay.turn()

    thread = threading.Thread(target=turn)
    thread.start()
    place, peers = relay.endpoint.replace("tcp", "relay"), []
    seats = [PeerAddress(name, f"{place}/{name}") for name in ring.names]
    try:
        for i, name in enumerate(ring.names):
            own = {"keys_folder": folder / name, "suspect_after_s": 3.0}
            peers.append(PeerProcess(made(of), seats, i, tmp_path / name, **own))
        assert together(*[peer.serve for peer in peers]) == ["steps"] * 2
    finally:
        for peer in peers:
            peer.close()
        over.set()
        thread.join()
        relay.close()
    x = np.mean([ring.state(i)["x"] for i in range(2)], axis=0)
    np.testing.assert_allclose(x, offbeat.run(**of).x, rtol=0, atol=1e-12)
