"""A peer's node stands still while its arrays are written, and continues whatever happens."""

import errno
import time

import pytest

from offbeat.core.state import hash_tree
from offbeat.runtime.engines.zmq.peer import PeerProcess
from offbeat.runtime.engines.zmq.peer_config import make_standalone
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.network.peer_sockets import PeerAddress
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.checkpoint_file import CheckpointFile

SAVES = 3


@pytest.mark.each(2)
@pytest.mark.parametrize("fails", [False, True])
def test_the_node_does_not_change_during_a_slow_capture(fails, tmp_path, monkeypatch, caplog):
    table = {
        "task": "quadratic(5, noise=0.1)",
        "algorithm": "motef(compressor='topk(2)')",
        "topology": "complete",
        "fleet": "1 real",
        "engine": "zmq",
        "stop": {"steps": 10**9, "wall_s": 60},
        "record": {"save_every_s": 0.01, "trace": False},
    }
    experiment = make_standalone(from_table(table)[0])
    peer = PeerProcess(experiment, [PeerAddress("n0", "tcp://127.0.0.1:*")], 0, tmp_path)
    capture = CheckpointFile.capture
    seen = []

    def capture_slowly(file, constants):
        node = peer.node_loop.nodes[0]
        before = hash_tree(node.state())
        time.sleep(0.03)
        seen.append((node.round, before == hash_tree(node.state())))
        peer.leaving = len(seen) >= SAVES
        if fails and len(seen) == 1:
            raise OSError(errno.ENOSPC, "No space left on device")
        capture(file, constants)

    monkeypatch.setattr(CheckpointFile, "capture", capture_slowly)
    try:
        assert peer.serve() == "interrupted"
    finally:
        peer.close()
    rounds, unchanged = zip(*seen, strict=True)
    assert all(unchanged)
    assert rounds[0] < rounds[SAVES - 1]
    assert ("failed save 1 of" in caplog.text) == fails
    assert checkpoint.read(tmp_path / "checkpoint")[0]["step"] == rounds[-1]
