"""Peers in threads of one process, where a test can delay their work."""

import json
import socket
import threading
import time
from types import SimpleNamespace

import pytest
import zmq
from loops import together
from peering import LIMIT_S, Ring, made, table

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.cli.status import StatusClient, build_status_table
from offbeat.runtime.engines.zmq import policies
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.engines.zmq.policies import StandalonePolicy
from offbeat.runtime.gossip.live.messages import NodeReport
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.messages import Stage
from offbeat.runtime.network.protocol.wire import pack, split_message

STEPS = 8


class Late(StandalonePolicy):
    """Delays evaluations until all rounds are done, and the last until the peer is not needed."""

    def _evaluate(self, k, time_s, x):
        until_s = time.monotonic() + LIMIT_S
        while self.peer.protocol.stage < Stage.DONE or (
            k == STEPS and not self.peer.protocol.may_exit(time.monotonic())
        ):
            assert time.monotonic() < until_s, "it did not happen in time"
            time.sleep(0.01)
        return super()._evaluate(k, time_s, x)


@pytest.mark.wide
def test_a_peer_stays_until_its_last_model_is_evaluated(tmp_path):
    of = {**table(STEPS, "dsgd(lr=0.1)", evaluate={"steps": 1}), "fleet": "2 0.2"}
    seats = [PeerAddress(*seat) for seat in Ring(of, tmp_path, n=2).seats]
    peers = [
        PeerProcess(made(of), seats, i, tmp_path / seats[i].name, suspect_after_s=3.0, policy=Late)
        for i in range(2)
    ]
    try:
        assert together(*[peer.serve for peer in peers]) == ["steps"] * 2
    finally:
        for peer in peers:
            peer.close()
    for seat in seats:
        rows = (tmp_path / seat.name / "metrics.jsonl").read_text().splitlines()
        seen = [json.loads(row)["step"] for row in rows]
        assert len(seen) == 2  # an early one; the ones in between were skipped
        assert seen[0] < seen[1] == STEPS
        assert json.loads((tmp_path / seat.name / "summary.json").read_text())["step"] == STEPS


@pytest.mark.wide
def test_a_peer_resumes_only_its_own_run(tmp_path):
    of = {**table(STEPS, "dsgd(lr=0.1)"), "fleet": "2 0.2"}
    seats = [PeerAddress(*seat) for seat in Ring(of, tmp_path, n=2).seats]
    peers = [PeerProcess(made(of), seats, i, tmp_path / seats[i].name) for i in range(2)]
    try:
        assert together(*[peer.serve for peer in peers]) == ["steps"] * 2
    finally:
        for peer in peers:
            peer.close()
    folder = tmp_path / seats[0].name
    with pytest.raises(ConfigError, match=r"algorithm.lr is 0.2, and was 0.1; .*another folder"):
        PeerProcess(made({**of, "algorithm": "dsgd(lr=0.2)"}), seats, 0, folder)
    before = (folder / "trace.jsonl").read_bytes()
    (folder / "checkpoint").rename(tmp_path / "gone")
    peer = PeerProcess(made(of), seats, 0, folder)  # another incarnation
    peer.policy.begin(None)
    peer.close()
    assert (folder / "trace.jsonl").read_bytes().splitlines() == before.splitlines()[:1]
    assert (folder / "trace-1.jsonl").read_bytes() == before


@pytest.mark.parametrize("finished_jobs", [0, 1])
def test_a_failed_peer_is_replaced_only_after_a_finished_job(finished_jobs, tmp_path, monkeypatch):
    """The finished job and the failure can arrive in the same report."""
    reasons = []
    monkeypatch.setattr(policies, "replace_process", reasons.append)
    report = NodeReport()
    report.rows = [(1.0, 0, 1, 0, 0, 0.0, 1.0)] * finished_jobs
    report.error = ("", "CUDA error")
    settings = {**table(STEPS, "dsgd(lr=0.1)"), "fleet": "2 0.2"}
    seats = [PeerAddress(*seat) for seat in Ring(settings, tmp_path, n=2).seats]
    peer = PeerProcess(made(settings), seats, 0, tmp_path / seats[0].name)
    try:
        with pytest.raises(ComputeError, match="CUDA error"):
            peer.policy.watch(SimpleNamespace(report=lambda wait_s: report))
    finally:
        peer.close()
    assert reasons == ["its job failed:\nCUDA error"] * finished_jobs


ASKED = 10_000  # more replies than the buffers between two processes hold


@pytest.fixture
def waiting(tmp_path):
    """A peer whose neighbour never connects. It ends with the test."""
    of = {**table(STEPS, "dsgd(lr=0.1)"), "fleet": "2 0.2"}
    seats = [PeerAddress(*seat) for seat in Ring(of, tmp_path, n=2).seats]
    peer = PeerProcess(made(of), seats, 0, tmp_path / seats[0].name)
    thread = threading.Thread(target=peer.serve)
    thread.start()
    yield peer
    peer.leaving = True
    thread.join(LIMIT_S)
    peer.close()
    assert not thread.is_alive()


def test_a_client_that_does_not_read_blocks_nobody(waiting):
    ask = pack(
        split_message("ask", messages.StatusRequest())[0], run="", node="deaf", incarnation=0
    )
    with zmq.Context() as context, context.socket(zmq.DEALER) as deaf:
        deaf.linger, deaf.rcvhwm = 0, 1
        deaf.connect(waiting.sockets.endpoint)
        for _ in range(ASKED):
            deaf.send_multipart(ask)
        until_s = time.monotonic() + LIMIT_S
        while waiting.protocol.bytes_in < ASKED * len(ask[0]):
            assert time.monotonic() < until_s, "it does not hear all that is asked"
            time.sleep(0.01)
        with StatusClient(waiting.sockets.endpoint, None, "test") as status:
            assert status()["state"] == "gathering"
        assert not waiting.parts


def test_a_status_is_json_before_there_is_a_loss(waiting):
    told = json.dumps(waiting.status())
    row = json.loads(told, parse_constant=pytest.fail)
    assert row["loss"] is None
    assert str(build_status_table(row).title) == "n0: gathering, round 0, 0 MB sent, incarnation 1"


def test_an_invalid_sender_is_disconnected_and_others_are_served(waiting):
    with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
        stranger.linger = 0
        stranger.connect(waiting.sockets.endpoint)
        stranger.send(b"no header")
        with StatusClient(waiting.sockets.endpoint, None, "test") as status:
            until_s = time.monotonic() + LIMIT_S
            while not (counts := status()["counts"]).get("cut"):
                assert time.monotonic() < until_s, "it did not happen in time"
                time.sleep(0.01)
    assert (counts["cut"], counts["bad_header"]) == (1, 1)


def test_the_handshake_hint_fits_a_peer_without_keys(tmp_path, caplog):
    of = {**table(STEPS, "dsgd(lr=0.1)"), "fleet": "2 0.2"}
    seats = [PeerAddress(*seat) for seat in Ring(of, tmp_path, n=2).seats]
    port = int(seats[1].endpoint.rpartition(":")[2])
    with socket.create_server(("127.0.0.1", port)) as other:
        other.settimeout(LIMIT_S)
        peer = PeerProcess(made(of), seats, 0, tmp_path / seats[0].name)
        thread = threading.Thread(target=peer.serve)
        thread.start()
        try:
            until_s = time.monotonic() + LIMIT_S
            while "the handshake with" not in caplog.text:
                assert time.monotonic() < until_s, "it did not happen in time"
                other.accept()[0].close()
        finally:
            peer.leaving = True
            thread.join(LIMIT_S)
            peer.close()
    name = seats[1].name
    assert f"handshake with {name} fails; does it run with keys? This peer has none" in caplog.text
    assert "is its key right" not in caplog.text
