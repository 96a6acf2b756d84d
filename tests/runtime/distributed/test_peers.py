"""The parts of ``offbeat launch`` that need no processes."""

import pickle
import random
from collections import Counter, deque
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from offbeat.core.errors import ConfigError, PeerError
from offbeat.runtime.allreduce.quorum.fingerprints import Fingerprint
from offbeat.runtime.cli.commands import app
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.peers.thread.ledger import NEVER, Distance, Ledger, MemberNote
from offbeat.runtime.distributed.state.state_codec import decode_state, encode_state


def make_note(**fields):
    note = MemberNote(RankStatus(), True, False, 0, 0, False, False, False, {})
    return msgspec.structs.replace(note, **fields)


def test_every_batch_is_used_once_while_machines_come_and_go():
    chance, ledger, used = random.Random(0), Ledger(0, 0, {}), []
    for _ in range(300):
        notes = {}
        for node in sorted(chance.sample(range(4), chance.randint(3, 4))):
            own = ledger.reserved.get("data", {}).get(node, [])[: chance.randint(0, 2)]
            notes[node] = make_note(wants={"data": 4}, used={"data": own}, batches=len(own))
            used += own
        ledger.add_round(notes, {}, [1, 2, 1, 1])
        ledger = msgspec.msgpack.decode(msgspec.msgpack.encode(ledger), type=Ledger)
    assert len(used) == len(set(used)) == ledger.batches > 500
    assert max(used) < len(used) + 20
    assert sorted(used) == [batch for pair in ledger.used["data"] for batch in range(*pair)]


@pytest.mark.parametrize(
    ("totals", "rejected"),
    [([5, 1, 1], {0}), ([1, 1.001, 1], set()), ([1, 5], {1}), ([1, 5, None], set())],
)
def test_a_model_that_differs_from_most_is_rejected(totals, rejected):
    notes = [make_note(fingerprint=total and Fingerprint(3, total, 0.01)) for total in totals]
    assert Ledger(0, 0, {}).find_rejected(dict(enumerate(notes))).keys() == rejected


@pytest.mark.parametrize(("last", "rejected"), [(Fingerprint(3, 1, 0.01), {0, 1}), (None, set())])
def test_a_new_copy_of_a_diverged_model_has_no_vote(last, rejected):
    copy = Fingerprint(3, 5, 0.01, is_new_copy=True)
    fingerprints = Fingerprint(3, 5, 0.01), copy, Fingerprint(3, 1, 0.01), last
    notes = {node: make_note(fingerprint=one) for node, one in enumerate(fingerprints)}
    assert Ledger(0, 0, {}).find_rejected(notes).keys() == rejected


def test_a_straggler_is_compared_with_the_model_that_it_had():
    ledger = Ledger(0, 0, {})
    old, new = (make_note(fingerprint=Fingerprint(version, version, 0.01)) for version in (1, 2))
    ledger.add_round({0: old, 1: old, 2: make_note()}, {}, [1] * 3)
    assert not ledger.find_rejected({0: new, 1: new, 2: old})
    wrong = make_note(fingerprint=Fingerprint(1, 2, 0.01))
    assert list(ledger.find_rejected({0: new, 1: new, 2: wrong})) == [2]


@pytest.mark.parametrize(("steps", "rejected"), [(2, {0}), (50, set())])
def test_a_long_update_is_rejected_unless_its_steps_explain_it(steps, rejected):
    distances = Distance(30, steps, True), Distance(1, 2, False)
    notes = {node: make_note(distance=one) for node, one in enumerate(distances)}
    assert Ledger(0, 0, {}).find_rejected(notes).keys() == rejected


def test_a_meeting_and_the_end_wait_for_a_slow_machine_but_not_for_a_hung_one():
    ledger = Ledger(0, 0, {})
    done = make_note(meeting=9, next_step=NEVER, is_closed=True)
    ledger.add_round({0: done, 1: make_note(next_step=8)}, {}, [1, 1])
    assert (ledger.met, ledger.has_ended) == (0, False)
    ledger.add_round({0: done, 1: make_note(next_step=NEVER, is_overdue=True)}, {}, [1, 1])
    assert (ledger.met, ledger.has_ended) == (9, True)


def test_the_step_of_a_stop_is_one_that_no_script_has_passed():
    ledger = Ledger(0, 0, {})
    ledger.add_round({0: make_note(wants_stop=True, step=3), 1: make_note(step=4)}, {}, [1, 1])
    assert ledger.is_choosing_stop
    ledger.add_round({0: make_note(wants_stop=True, step=3), 1: make_note(step=9)}, {}, [1, 1])
    assert (ledger.stop_step, ledger.is_choosing_stop) == (11, False)


def test_states_arrive_with_their_types():
    plain = {1: (2.5, None, float("inf")), "a": Counter({3: 1}), "b": [{"tensor"}, 2**100, b"x"]}
    plain["c"] = deque([1j], 3), frozenset({range(2)}), torch.device("cpu"), Path("a")
    assert repr(decode_state(encode_state(plain))) == repr(plain)
    tensors = [torch.randn(3, 2).T.bfloat16(), torch.tensor(4), torch.empty(0, 2), torch.eye(2) > 0]
    tensors += [torch.eye(3).to_sparse(), np.arange(3, dtype=np.uint32), torch.ones(4)[::4]]
    torch.testing.assert_close(decode_state(encode_state(tensors)), tensors, rtol=0, atol=0)


def test_an_object_is_neither_sent_nor_read():
    with pytest.raises(ConfigError, match=r"the scheduler\['rule'\] holds a function"):
        encode_state({"rule": make_note}, "the scheduler")
    trees = ["eval", "1"], ["tensor", 0], ["array", 1], []
    places = [], [("torch.float32", [9], 0)]
    heads = [msgspec.msgpack.encode((tree, place)) for tree in trees for place in places]
    for data in (
        pickle.dumps(RankStatus()),
        *(len(one).to_bytes(8, "little") + one for one in heads),
    ):
        with pytest.raises(PeerError):
            decode_state(data)


def test_a_machine_that_has_crashed_keeps_its_batches_until_it_is_given_up():
    ledger, note = Ledger(0, 0, {}), make_note(wants={"data": 2})
    ledger.add_round({0: note, 1: note}, {}, [1, 1])
    assert ledger.reserved["data"] == {0: [0, 2], 1: [1, 3]}
    ledger.add_round({0: make_note(wants={"data": 3}, restarting=[1])}, {}, [1, 1])
    assert ledger.reserved["data"] == {0: [0, 2, 4], 1: [1, 3]}
    ledger.add_round({0: make_note(wants={"data": 5})}, {}, [1, 1])
    assert ledger.reserved["data"] == {0: [0, 2, 4, 1, 3]}


@pytest.mark.parametrize(
    ("head", "words", "message"),
    [
        ("", [], "--name a"),
        ("", ["--name=b"], 'no node is called "b"'),
        ("", ["--name=a"], "machines on a network need keys"),
        ("", ["--name=a", "--min-replicas=2"], "number of machines is 1"),
        ('through = "/shared/run"', ["--name=a"], "relay://"),
    ],
)
def test_launch_refuses_before_it_starts_the_script(tmp_path, head, words, message):
    hosts = tmp_path / "hosts.toml"
    hosts.write_text(f'{head}\n[[hosts]]\nname = "a"\naddress = "192.0.2.1"')
    command = ["launch", str(hosts), "--script", __file__, *words]
    with pytest.raises(ConfigError, match=message):
        CliRunner().invoke(app, command, catch_exceptions=False, standalone_mode=False)
