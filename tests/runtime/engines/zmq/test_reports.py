"""A report reaches the driver unchanged, and its large arrays are not copied on the way out."""

import itertools
import json
from types import SimpleNamespace

import numpy as np

from offbeat.core.state import dump_state, hash_tree
from offbeat.runtime.engines.zmq.policies import DrivenPolicy
from offbeat.runtime.engines.zmq.reports import decode_report, encode_report
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.gossip.live.messages import NodeReport, Notify, encode_command
from offbeat.runtime.network.protocol.messages import ReportRequest
from offbeat.runtime.network.protocol.wire import PIECE_BYTES


def test_arrays_of_any_shape_survive():
    large = np.arange(PIECE_BYTES // 2 + 3, dtype=np.float64)
    odd = [np.zeros((0, 7)), np.float32(2), np.array([True]), np.eye(3, dtype=np.int16).T, b"abc"]
    fields = {"answers": {1: (0.5, large, None)}, "odd": odd, "again": large[::2]}
    pieces = encode_report(fields)
    assert all(0 < len(piece) <= PIECE_BYTES for piece in pieces)
    assert sum(np.shares_memory(piece, large) for piece in pieces) == 4
    decoded = decode_report(bytearray(np.concatenate(pieces)))
    assert hash_tree(dump_state(decoded)) == hash_tree(dump_state(fields))
    assert decoded["answers"][1][1].flags.aligned


def test_a_request_that_is_repeated_on_a_new_connection_loses_no_report():
    jobs = itertools.count(1)

    def make_report(wait_s):
        report = NodeReport()
        report.inputs = {0: [["done", next(jobs)]]}
        return report

    executed = []
    table = {"task": "quadratic", "algorithm": "dsgd", "topology": "ring", "stop": {"steps": 3}}
    peer = SimpleNamespace(
        experiment=from_table(table)[0],
        me=0,
        protocol=SimpleNamespace(incarnation=1, round=0),
        node_loop=SimpleNamespace(report=make_report, execute=executed.append),
        parts=[],
        pack_reply=lambda kind, piece, arrays: decode_report(bytearray(arrays["part"]))["inputs"],
    )
    policy = DrivenPolicy(peer)
    for address, question in [(b"old", 1), (b"new", 1), (b"new", 2), (b"old", 1), (b"new", 2)]:
        commands = json.dumps([1, [encode_command(Notify("extend", question))]])
        policy.on_driver_request(address, "watcher", ReportRequest(question, commands))
    policy.close()
    assert executed == [Notify("extend", 1), Notify("extend", 2)]
    first, second = {0: [["done", 1]]}, {0: [["done", 2]]}
    assert peer.parts == [(b"old", first), (b"new", first), (b"new", second), (b"new", second)]
