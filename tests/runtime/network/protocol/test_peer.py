"""The peer protocol without sockets: its results under network faults, and whom it trusts."""

from collections import Counter

import numpy as np
import pytest
from canonical import METHODS, canonical, rounds
from meshes import LIVENESS, Net
from simulated import put_in

from offbeat.algorithms.gossip import ALGORITHMS
from offbeat.core.errors import ConfigError, Fenced, Refused
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.channel import MAX_QUEUED
from offbeat.runtime.network.protocol.membership import MAX_OFFENCES
from offbeat.runtime.network.protocol.messages import (
    GossipMessage,
    PeerHeartbeat,
    Stage,
)
from offbeat.runtime.network.protocol.peer import LATE_S
from offbeat.runtime.network.protocol.wire import pack, split_message
from offbeat.workers.fleet.fleet import Fleet

NOISY = canonical(noise=0.1)
SEEDS = 16


@pytest.mark.each(6)
@pytest.mark.parametrize(
    ("name", "graph"),
    [("dsgd", "ring"), ("motef", "ring"), ("motef", "matching"), ("gradient-push", "exponential")],
)
def test_without_faults_peers_match_the_stacked_run(name, graph):
    """Lost, duplicated, late and reordered frames change nothing."""
    whole = rounds(NOISY, METHODS[name], graph, Fleet(workers=8))
    for _ in range(15):
        whole._advance()
    live = Net(NOISY, METHODS[name], graph, seed=1, limit=15, drop=0.1, double=0.1).run()
    assert live.settled
    assert live.counts["lost"] > 50
    assert live.counts["doubled"] > 50
    assert live.counts["start"] == 8
    np.testing.assert_allclose(live.x, whole.method.models(whole.node), rtol=0, atol=1e-12)


@pytest.mark.each(2)
@pytest.mark.parametrize("cut_s", [5.0, 7.0, 9.0])
@pytest.mark.parametrize(
    "spec", ["allreduce(0.03)", "gossip-pga(0.03, 2)", "exact-diffusion(0.03)"]
)
def test_methods_that_wait_for_a_neighbour_continue_after_a_partition(spec, cut_s):
    """All messages that the reset links have dropped are repeated, not only the oldest."""
    task = canonical(n=3, noise=0.1)
    whole = rounds(task, ALGORITHMS.parse(spec))
    for _ in range(12):
        whole._advance()
    live = Net(task, ALGORITHMS.parse(spec), "ring", seed=1, limit=12)
    live.later(cut_s, live.cut.update, map(frozenset, [(0, 1), (1, 2), (0, 2)]))
    live.later(cut_s + 15, live.cut.clear)
    assert live.run(until_s=300).settled
    assert live.counts["lost"] > 0
    np.testing.assert_allclose(live.x, whole.method.models(whole.node), rtol=0, atol=1e-12)


FAULTY = [("dsgd", "ring"), ("dsgt", "ring"), ("motef", "matching"), ("choco", "random-regular")]


def faulty(seed):
    name, graph = FAULTY[seed % len(FAULTY)]
    live = Net(NOISY, METHODS[name], graph, seed=seed, limit=40, drop=0.02, double=0.02)
    live.faults(4, 50.0)
    live.run()
    assert live.settled, f"tests/runtime/network/protocol/test_peer.py: faulty({seed})"
    nodes = [party.node for party in live.parties.values()]
    assert {node.round for node in nodes} == {40}
    if "v" in METHODS[name].channels:
        v = sum(node.node.v for node in nodes)
        np.testing.assert_allclose(v, sum(map(put_in, nodes)), atol=1e-9)
    return live


@pytest.mark.wide
@pytest.mark.parametrize("first", range(0, SEEDS, 8))
def test_with_faults_all_rounds_finish_and_sums_are_preserved(first):
    """A failure names its seed, which reproduces it."""
    counts = sum((faulty(seed).counts for seed in range(first, first + 8)), Counter())
    for happened in ("killed", "frozen", "parted", "join"):
        assert counts[happened] > 3


@pytest.mark.soak
@pytest.mark.parametrize(
    ("first", "count"),
    [
        *((first, 20) for first in range(SEEDS, 2000, 20)),
        pytest.param(3000, 1, marks=pytest.mark.brief),
    ],
)
def test_with_faults_all_rounds_finish_for_many_seeds(first, count):
    assert all(faulty(first + k).settled for k in range(count))


@pytest.mark.wide
def test_all_peers_die_and_resume_from_checkpoints_of_different_times():
    live = Net(NOISY, METHODS["dsgt"], "ring", seed=4, limit=60)
    states = {}
    for i in range(8):
        live.run(until_s=10.0 + 2 * i)
        states[i] = live.parties[i].node.state()
    rounds_ = {live.parties[i].node.round for i in range(8)}
    live.parties.clear()
    for i in range(8):
        live.later(live.rng.exponential(5.0), live.start, i, states[i])
    live.run()
    assert live.settled
    assert len(rounds_) > 1
    assert live.counts["restore"] == 8
    assert live.counts["join"] == 0
    nodes = [party.node for party in live.parties.values()]
    assert {node.round for node in nodes} == {60}
    v = sum(node.node.v for node in nodes)
    np.testing.assert_allclose(v, sum(map(put_in, nodes)), atol=1e-9)


@pytest.mark.wide
def test_a_joining_peer_does_not_restart_the_run_when_all_others_die(monkeypatch):
    """It keeps waiting, and returning peers do not give up their checkpoints for its model."""
    monkeypatch.setattr("offbeat.runtime.network.protocol.peer.WAIT_S", 20.0)
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=60).run(until_s=20.0)
    states = {i: party.node.state() for i, party in live.parties.items() if i != 3}
    live.kill(3)
    live.start(3)
    newborn = live.parties[3]
    for until_s in np.arange(20.0, 40.0, 0.05):
        if newborn.node is None:
            live.run(until_s)
    assert newborn.node.joining
    live.parties = {3: newborn}
    live.run(until_s=80.0)
    assert newborn.node.joining
    for i, state in states.items():
        live.start(i, state)
    live.run()
    assert live.settled
    assert (live.counts["restore"], live.counts["join"], live.counts["start"]) == (7, 1, 8)
    assert newborn.node.counts["joined"] == 1


@pytest.mark.parametrize(("there", "begin"), [(4, 0), (5, 5)])
def test_a_new_run_starts_with_half_of_the_neighbours(there, begin, monkeypatch):
    monkeypatch.setattr("offbeat.runtime.network.protocol.peer.WAIT_S", 20.0)
    live = Net(NOISY, METHODS["dsgd"], "complete", seed=4, limit=5)
    live.heap.clear()
    for i in range(there):
        live.start(i)
    live.run(until_s=30.0)
    assert live.counts["start"] == begin


def test_a_peer_that_lost_its_disk_joins_with_the_next_incarnation():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=60).run(until_s=20.0)
    live.kill(3)
    live.run(until_s=22.0)
    live.incarnations[3] = 0  # it has no record of its earlier life
    live.start(3)
    live.run()
    assert live.settled
    assert live.counts["join"] == 1
    assert live.parties[3].mesh.incarnation == 2


def test_a_peer_that_arrives_after_the_end_learns_that_the_run_is_over():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=10).run(until_s=8.0)
    live.kill(3)
    live.run(until_s=60.0)
    assert all(live.parties[i].mesh.stage == Stage.DONE for i in (2, 4))
    live.start(3)
    live.parties[3].mesh._may_join = False
    live.run(until_s=64.0)
    assert live.counts["over"] > 0
    assert live.parties[3].node is None


def test_a_finished_peer_stops_waiting_for_a_dead_one():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=10).run(until_s=8.0)
    live.kill(3)
    meshes = [party.mesh for party in live.parties.values()]
    while not all(m.stage == Stage.DONE for m in meshes):
        live.run(until_s=live.now + 1.0)
    neighbour, other = live.parties[2].mesh, live.parties[7].mesh
    assert other.may_exit(live.now + 1.0)
    assert not neighbour.may_exit(neighbour._finished_s + LATE_S - 1.0)
    assert neighbour.may_exit(neighbour._finished_s + LATE_S)


def test_a_newer_process_with_the_same_name_ends_the_older():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    old = live.parties.pop(3)
    live.start(3)
    live.run(until_s=30.0)
    young, live.parties[3] = live.parties[3], old
    live._tick(3, old)
    live.run(until_s=40.0)
    assert isinstance(old.mesh.error, Fenced)
    assert young.mesh.error is None


@pytest.mark.each(10)
@pytest.mark.parametrize("seed", range(8))  # each process has the larger number in some seeds
def test_a_live_peer_keeps_its_name_and_a_second_process_is_refused(seed):
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=seed, limit=60).run(until_s=20.0)
    second = live.elsewhere(3)
    live.run(until_s=40.0)
    assert isinstance(second.error, Refused)
    assert "another process is connected as n3" in str(second.error)
    live.run()
    assert live.settled
    assert all(party.mesh.counts["down"] == 0 for party in live.parties.values())


@pytest.mark.each(2)
@pytest.mark.parametrize("kill", [False, True])
def test_a_second_process_cannot_take_the_name_of_a_briefly_silent_peer(kill):
    """The peer is partitioned from its neighbours, or killed and restarted immediately."""
    live = Net(NOISY, METHODS["dsgt"], "ring", seed=4, limit=60).run(until_s=20.0)
    if kill:
        live.kill(3)
    for j in (2, 4):
        live.part(3, j)
    second = live.elsewhere(3)
    live.run(until_s=40.0)
    assert all(not live.parties[j].mesh.neighbours[3].up for j in (2, 4))
    for j in (2, 4):
        live.heal(3, j)
    live.start(3)
    live.run()
    assert live.settled
    assert (second.has_started, live.counts["join"]) == (False, kill)
    assert {party.node.round for party in live.parties.values()} == {60}


def test_a_repeatedly_stalled_peer_still_detects_dead_neighbours():
    """As on an overloaded machine, each turn takes longer than two heartbeats."""
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    m = live.parties[1].mesh
    for j, n in m.neighbours.items():
        n.heard_s = live.now if j == 2 else live.now - 1.0
    for _ in range(5):
        live.now += 2.5 * LIVENESS.heartbeat_s
        m.neighbours[2].heard_s, m.neighbours[2].excused = live.now, False
        m.tick(live.now)
    assert [m.neighbours[j].up for j in (0, 2)] == [False, True]


def test_a_different_experiment_is_reported_with_the_difference():
    texts = ["seed = 0\nalgorithm.lr = 0.1"] * 8
    texts[3] = "seed = 0\nalgorithm.lr = 0.2"
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=5, texts=texts)
    live.runs[3] = "other"
    live.run(until_s=15.0)
    fate = live.parties[3].mesh.error
    assert isinstance(fate, ConfigError)
    assert "here algorithm.lr = 0.2; there algorithm.lr = 0.1" in str(fate)
    for i in (2, 4):  # they still hear peers of their own run
        assert live.parties[i].mesh.error is None
        assert live.parties[i].mesh.counts["wrong_run"] > 0


def test_peers_of_two_versions_say_which_to_upgrade():
    texts = ["offbeat 0.3.0\nseed = 0\nalgorithm.new = 1"] * 8
    texts[3] = "offbeat 0.2.0\nseed = 0"
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=5, texts=texts)
    live.runs[3] = "other"
    live.run(until_s=15.0)
    mesh = live.parties[3].mesh
    assert str(mesh.error).endswith(f"runs offbeat 0.3.0. Upgrade {mesh.name} to 0.3.0.")


BAD = [
    (0, "said", GossipMessage("mail", 0, 0, 40), {}, "bad_header"),
    (0, "said", GossipMessage("mail", 0, 0, 1), {"1": np.zeros(20)}, "bad_array"),
    (0, "said", GossipMessage("mail", 0, 0, 1), {"0": np.zeros((2, 10))}, "bad_array"),
    (0, "said", GossipMessage("mail", 0, 0, 1), {"0": np.zeros(21)}, "bad_array"),
    (0, "said", GossipMessage("mail", 0, 0, 1), {"0": np.zeros(20, np.float32)}, "bad_array"),
    (0, "said", GossipMessage("mail", 0, 0, 1), {"0": b"x" * 10**6}, "too_large"),
    (0, "beat", messages.WorkerHeartbeat(), {}, "bad_header"),
    (0, "work", messages.WorkerHeartbeat(), {}, "unknown_kind"),
    (5, "said", GossipMessage("mail", 0, 0, 0), {}, "wrong_node"),
]


@pytest.mark.each(3)
@pytest.mark.parametrize("bad", BAD, ids=lambda bad: bad[4])
def test_invalid_messages_are_counted_and_never_delivered(bad):
    frm, kind, body, arrays, name = bad
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    m = live.parties[1].mesh
    n = m.neighbours.get(frm, m.neighbours[0])
    before = len(m.inbox)
    parcel = split_message(kind, body, arrays)[0]
    ends = {"node": f"n{frm}", "incarnation": n.session, "to": n.own_session}
    frames = pack(parcel, run="run", sequence=n.link.acknowledged + 1, **ends)
    m.receive(b"x", None, frames, live.now)
    assert m.counts[name] == 1
    assert len(m.inbox) == before
    assert n.up == (list(arrays) != ["1"])  # only that has a header which shows who sent it


@pytest.fixture
def heard():
    """A running peer, its neighbour 0, and a function that builds messages from that neighbour."""
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    m = live.parties[1].mesh
    n = m.neighbours[0]
    n.link.acknowledge(n.link._base + len(n.link._in_flight), live.now)
    m.inbox.clear()
    m.counts.clear()

    def says(body, sequence=0, **changes):
        kind = "said" if isinstance(body, GossipMessage) else "beat"
        head = {"run": "run", "node": "n0", "incarnation": n.session, "to": n.own_session} | changes
        m.receive(
            b"x", "n0", pack(split_message(kind, body)[0], sequence=sequence, **head), live.now
        )

    return m, n, says


MESSAGE = GossipMessage("mail", 7, 0, 0)


def test_a_message_must_match_the_session_of_both_ends(heard):
    m, n, says = heard
    first = n.link.acknowledged + 1
    says(MESSAGE, first, incarnation=n.session - 1)
    says(MESSAGE, first, to=n.own_session - 1)
    assert m.counts["old_incarnation"] == 2
    assert (m.inbox, n.link.acknowledged) == ([], first - 1)
    says(MESSAGE, first)
    assert ([p.number for p in m.inbox], n.link.acknowledged) == ([7], first)


def test_buffered_messages_are_discarded_with_their_link(heard):
    m, n, says = heard
    says(MESSAGE, n.link.acknowledged + 1)
    assert len(m.inbox) == 1
    before = n.own_session
    # It does not hear this peer.
    says(PeerHeartbeat(n.last_heartbeat + 1, before, 0, False, Stage.RUNNING, True, 3))
    assert not n.up
    assert m.events == [("down", 0)]
    assert m.inbox == []
    assert (n.own_session, n.link.acknowledged) == (before + 1, 0)


def test_messages_from_a_peer_that_left_are_ignored(heard):
    m, n, says = heard
    says(PeerHeartbeat(n.last_heartbeat + 1, n.own_session, 0, True, Stage.LEFT, True, 3))
    assert not n.up
    says(MESSAGE, 1, to=n.own_session)
    assert (m.counts["old_incarnation"], m.inbox) == (1, [])


def test_a_link_with_a_full_queue_is_given_up(heard):
    m, n, _ = heard
    n.link._queue.extend([None] * MAX_QUEUED)
    m.send(Envelope(0, 1, 1, 0, "mail", 7, ()), 0.0)
    assert (n.up, m.events, n.link.pending) == (False, [("down", 0)], 0)


def test_repeated_invalid_messages_are_logged_at_a_limited_rate(heard):
    m = heard[0]
    for _ in range(3 * MAX_OFFENCES):
        m.receive(b"x", "n0", [b"garbage"], 0.0)
    assert len([note for note in m.notes if note.event == "rejected"]) == 3


def test_a_peer_is_identified_by_its_key():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    m = live.parties[1].mesh
    n = m.neighbours[0]
    before = n.heard_s, n.last_heartbeat
    live.now += 0.1
    body = PeerHeartbeat(n.last_heartbeat + 1, n.own_session, 0, True, Stage.DONE, False, 7)
    frames = pack(
        split_message("beat", body)[0],
        run="run",
        node="n0",
        incarnation=n.session,
        to=n.own_session,
    )
    m.receive(b"x", "n2", frames, live.now)
    assert m.counts["wrong_node"] == 1
    assert (n.heard_s, n.last_heartbeat) == before
    m.receive(b"x", "n0", frames, live.now)
    assert (n.heard_s, n.last_heartbeat, n.stage) == (live.now, before[1] + 1, Stage.DONE)


def test_a_repeat_offender_is_disconnected():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    m = live.parties[1].mesh
    for _ in range(MAX_OFFENCES):
        m.receive(b"x", "n0", [b"garbage"], live.now)
    assert m.counts["bad_header"] == MAX_OFFENCES
    assert m.cuts == [(b"x", "bad_header")]
    assert not m.neighbours[0].up


def test_a_dead_neighbour_is_not_reported_as_connected():
    live = Net(NOISY, METHODS["dsgd"], "ring", seed=4, limit=400).run(until_s=20.0)
    m = live.parties[1].mesh
    assert {n.number for n in m.list_reachable(live.now)} == {0, 2}
    m.neighbours[0].heard_s = live.now - 2 * LIVENESS.down_after_s
    assert m.neighbours[0].hears_me
    assert [n.number for n in m.list_reachable(live.now)] == [2]
