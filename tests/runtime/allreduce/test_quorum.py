"""The rounds and the healing on random schedules of faults of processes, links and copies."""

import itertools
import json
import pickle
import random
from collections import Counter, deque
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import astuple

from offbeat.algorithms.compression.integers import Integers
from offbeat.core.errors import PeerError, Refused
from offbeat.runtime.allreduce import buckets
from offbeat.runtime.allreduce.buckets import Layout, WeightedSum
from offbeat.runtime.allreduce.quorum import snapshots
from offbeat.runtime.allreduce.quorum.attempt import InvalidMessage
from offbeat.runtime.allreduce.quorum.healing import Healer
from offbeat.runtime.allreduce.quorum.rounds import QuorumRounds, count_majority
from offbeat.runtime.allreduce.quorum.views import BEGUN, Position, Standing, choose_source
from offbeat.runtime.messaging.effects import Send

SIZES = [3, 4, 4]
EVENTS = ["kill", "freeze", "split", "cut", "repair", "reset", "save"]
EVENTS += ["stall", "corrupt", "fail", "erase"]
STALL_TICKS = 30  # after which the transport takes a link down whose data is not acknowledged
# A node's own ticks, for MODELLESS_S. That is at most a link's timeout, for which both ends tick.
MODELLESS_TICKS = STALL_TICKS // 2


def make_values(update):
    return np.sin(update * np.arange(1.0, 12.0)) * np.where(np.arange(11) % 3, 1, 1e-4)


class Node:
    """A process whose model is the sum of the means, and the list of the updates in each."""

    def __init__(self, cluster, me, is_checkpoint=False):
        self.cluster, self.me = cluster, me
        run = cluster.random.randbytes(4).hex()
        position = Position(run, cluster.random.choice([b"one", b"another"]))
        self.x, self.history = np.full(11, float(len(position.digest))), []
        self.start = float(self.x[0])
        self.work = 0
        if me in cluster.checkpoints:
            saved, self.work, data = cluster.checkpoints[me]
            position = Position(saved.run, b"saved" + saved.digest, max(saved.progress, 1))
            self.load_model(data)
        place = me, cluster.n, cluster.quorum, position, cluster.random.getrandbits(62)
        layout = [Layout(cluster.compressor, SIZES, scales_entries=True)], np.dtype("f8")
        with patch.object(buckets, "BUCKET_BYTES", 1 if cluster.has_buckets else 100):
            self.rounds = QuorumRounds(self, *place, *layout, is_checkpoint=is_checkpoint)
        self.early = None  # the update that it expects to contribute, and its values
        self.ready = 0
        self.copies = snapshots.SnapshotExchange(max_chunk_bytes=50)
        self.healer = Healer(deque(), position, self.copies, max_backlog=50)
        self.model_position = position
        self.is_frozen = False
        self.sent = []
        self.resets = 0
        self.modelless_ticks = 0  # for which no member of its view has had the model
        self.sessions = {}  # of the links that it takes for up

    @property
    def has_model(self):
        return self.healer.has_model

    @property
    def spare(self):
        return None if self.has_model else self.model_position

    def restore_spare(self):
        self.cluster.counts["spare"] += 1
        self.work = len(self.list_updates())
        run, _, progress, _ = astuple(self.model_position)
        digest, rounds = self.cluster.random.randbytes(8), self.rounds.position.rounds + 1
        self.model_position = Position(run, digest, progress, rounds)
        self.healer.adopt_model(self.model_position)
        return self.model_position

    def count_work(self):
        return self.work

    def check_note(self, note):
        if not note.isdigit():
            raise PeerError("a note is not a number")

    def find_rejected(self, notes):
        return [node for node, note in notes.items() if int(note) % 11 == 1]

    def apply_result(self, result):
        assert len(result.notes) >= self.cluster.quorum
        self.work += sum(map(bool, map(int, result.notes.values())))
        self.healer.results.append(result)
        self.apply_results()

    def apply_results(self):
        while self.has_model and self.healer.results:
            result = self.healer.take_result()
            self.history.append([int(note) for note in result.notes.values()])
            if result.mean is not None:
                self.x = self.x + result.mean
            self.model_position, model = result.position, self.dump_model()
            assert self.cluster.models.setdefault(result.position.digest, model) == model
            updates = self.list_updates()
            assert len(updates) == len(set(updates))

    def list_updates(self):
        return [update for row in self.history for update in row if update]

    def dump_shared_state(self):
        return b"%d" % self.work

    def load_shared_state(self, state):
        self.check_note(bytes(state))
        self.work = int(state)
        self.resets += 1
        self.healer.drop_model(self.rounds.position)

    def dump_model(self):
        return json.dumps([self.start, self.x.tolist(), self.history]).encode()

    def load_model(self, data):
        self.start, x, self.history = json.loads(data)
        self.x = np.array(x)

    def heal(self):
        copies, chance, before = self.copies, self.cluster.random, self.model_position
        if copies.sender not in (None, *self.sessions) and chance.random() < self.cluster.gives_up:
            copies.forget(copies.sender)  # its link has stayed down for too long
        if (taken := self.healer.take_snapshot()) is None:
            others = sorted(set(self.rounds.members) & set(self.sessions))
            self.healer.ask_for_snapshot(chance.sample(others, len(others)))
            return
        model, *backlogs = (one.data.getvalue() for one in taken)
        self.cluster.counts["backlog"] += len(backlogs)
        self.load_model(model)
        self.model_position = taken[0].position
        missed = [one for data in backlogs for one in pickle.loads(data)]
        self.healer.results.extendleft(reversed(missed))
        self.apply_results()
        assert self.model_position.progress >= before.progress, "it has given up a better model"

    def serve(self):
        for request in self.healer.list_requests():
            self.copies.accept(request.node)
            if self.cluster.random.random() < self.cluster.failing_copies:
                self.healer.refuse(request, "there is no memory")
            else:
                is_model = request.results is None
                data = self.dump_model() if is_model else pickle.dumps(request.results)
                self.healer.offer(request, self.healer.applied, data)

    def set_link(self, other, session):
        self.rounds.set_link(other, session is not None)
        self.copies.set_link(other, session is not None)
        self.sessions[other] = session
        if session is None:
            del self.sessions[other]

    def reject(self, other):
        self.cluster.counts["invalid"] += 1
        pair = frozenset((self.me, other))
        if self.cluster.sessions.get(pair) is self.sessions[other]:
            del self.cluster.sessions[pair]
        self.set_link(other, None)
        self.copies.forget(other)

    def contribute(self):
        """Send an update, or a further bucket of one that may yet be withdrawn."""
        cluster, chance = self.cluster, self.cluster.random
        if self.has_model and cluster.has_buckets and chance.random() < 0.6:
            if self.early is None:
                update = next(cluster.updates)
                self.early, self.ready = (update, WeightedSum((make_values(update), 1.0))), 0
            self.ready = min(self.ready + 1, len(SIZES))
            self.rounds.send_early(self.early[1], self.ready)
            return
        early, self.early = self.early, None
        if early and self.has_model and chance.random() < 0.9:
            update, values = early
            cluster.counts["early"] += 1
        else:
            update = next(cluster.updates) if self.has_model and chance.random() < 0.8 else 0
            values = make_values(update) if update else None
            cluster.counts["withdrawn"] += bool(early)
        self.sent.append(update)
        self.rounds.contribute(values, b"%d" % update)

    def act(self):
        cluster = self.cluster
        if self.has_model:
            self.serve()
        else:
            self.heal()
        if self.rounds.is_ready and (cluster.trains or self.rounds.is_requested):
            self.contribute()
        try:
            sends = self.rounds.advance()
        except InvalidMessage as error:
            self.reject(error.node)
            return
        self.modelless_ticks = self.modelless_ticks + 1 if self.rounds.modelless else 0
        for send in sends + self.copies.outbox:
            if send.to in self.sessions:
                self.sessions[send.to][send.to].append(send)
        self.copies.outbox.clear()


class Cluster:
    """Each end of a link learns of a change at its own time, and may get old messages till then."""

    def __init__(self, seed, n, quorum=None, compressor=None):
        self.random = random.Random(seed)
        self.n, self.quorum, self.compressor = n, quorum or count_majority(n), compressor
        self.has_buckets = seed >= 40 and seed % 2
        self.updates = itertools.count(1)
        self.models, self.checkpoints, self.sessions = {}, {}, {}
        self.cut = set()
        self.stalled = {}  # the ticks for which links have carried heartbeats, but no data
        self.corrupt = set()  # the links whose next message is damaged
        self.failing_copies = 0.0  # their share
        self.gives_up = (
            0.02  # how likely a node is to give up a sender whose link is down, per tick
        )
        self.trains = True
        self.counts = Counter()
        self.nodes = {me: Node(self, me) for me in range(n)}

    def reset_links(self, node):
        self.sessions = {pair: one for pair, one in self.sessions.items() if node not in pair}

    def kill(self, node):
        self.nodes.pop(node, None)
        self.reset_links(node)

    def cut_links(self, pairs):
        for pair in map(frozenset, pairs):
            self.cut.add(pair)
            self.sessions.pop(pair, None)

    def serve_link(self, node, other):
        pair = frozenset((node.me, other))
        if other in self.nodes and not self.nodes[other].is_frozen and pair not in self.cut:
            self.sessions.setdefault(pair, {node.me: deque(), other: deque()})
        known, current = node.sessions.get(other), self.sessions.get(pair)
        if known is not current and self.random.random() < 0.3:
            node.set_link(other, current if known is None else None)
            return
        if pair in self.stalled:
            self.stalled[pair] += 1
            if self.stalled[pair] > STALL_TICKS:
                self.counts["stalled"] += 1
                del self.stalled[pair]
                self.cut_links([pair])
            return
        while known and known[node.me] and self.random.random() < 0.7:
            send = known[node.me].popleft()
            if pair in self.corrupt:
                self.corrupt.remove(pair)
                send = self.damage(send)
            self.counts[send.kind] += 1
            receiver = node.copies if send.kind in snapshots.KINDS else node.rounds
            try:
                receiver.receive(other, send.kind, send.number, send.items)
            except PeerError:
                node.reject(other)
                return

    def damage(self, send):
        """Return the message with another kind, an item too few, or a damaged item."""
        head, data = send.items
        choices = [("parts", send.items), (send.kind, [head])]
        if send.kind != "cancel":  # its head is empty
            choices.append((send.kind, (b"\xc1", data)))
        if data is not None and send.kind != "chunk":
            choices.append((send.kind, (head, bytes(data) + b"x")))
        kind, items = self.random.choice(choices)
        return Send(send.to, kind, send.number, items)

    def run(self, ticks):
        for _ in range(ticks):
            node = self.nodes.get(self.random.randrange(self.n))
            if node is None or node.is_frozen:
                continue
            for other in self.random.choices(range(self.n), k=self.n):
                if other != node.me:
                    self.serve_link(node, other)
            node.act()
            if node.modelless_ticks >= MODELLESS_TICKS:
                self.report_lost_model(node)

    def report_lost_model(self, node):
        """Act as the user of a node that says which machines lack the model, as under launch."""
        if self.nodes.keys() - set(node.rounds.modelless):
            return  # it names a running machine that it does not reach, and waits for that
        assert not any(one.model_position.progress for one in self.nodes.values())
        self.counts["all lost"] += 1
        self.kill(node.me)
        self.nodes[node.me] = Node(self, node.me)

    def run_until(self, is_done):
        for _ in range(1000):
            if is_done():
                return
            self.run(self.n)
        raise AssertionError("the nodes wait for ever")

    def run_until_copying(self):
        """Return a node in the middle of its copy, if there is one soon."""
        for _ in range(20):
            self.run(self.n)
            if copying := [one for one in self.nodes.values() if one.copies.head is not None]:
                return copying[0]
        return None

    def disturb(self, victims):
        chance = self.random
        victim = chance.choice(victims)
        node = self.nodes.get(victim)
        event = chance.choice(EVENTS)
        if chance.random() < 0.3 and (healing := self.run_until_copying()):
            self.counts["in recovery"] += 1
            victim = chance.choice([healing.me, healing.copies.sender])
            node, event = self.nodes.get(victim), chance.choice(["kill", "reset", "miss rounds"])
        if node is None:
            self.nodes[victim] = Node(self, victim)
        elif node.is_frozen:
            node.is_frozen = False
        elif event == "kill":
            self.kill(victim)
        elif event == "freeze":
            node.is_frozen = True
            if chance.random() < 0.7:  # for longer than the timeout
                self.reset_links(victim)
        elif event == "split":
            side = set(chance.sample(victims, chance.randint(1, len(victims))))
            self.cut_links(itertools.product(side, set(range(self.n)) - side))
        elif event == "cut":
            self.cut_links([chance.sample(range(self.n), 2)])
        elif event == "repair":
            self.cut.clear()
        elif event == "reset":
            self.reset_links(victim)
        elif event == "miss rounds":
            node.is_frozen = True
            self.reset_links(victim)
            self.run(40 * self.n)
            node.is_frozen = False
        elif event == "stall":
            self.stalled[frozenset(chance.sample(range(self.n), 2))] = 0
        elif event == "corrupt":
            self.corrupt.add(frozenset(chance.sample(range(self.n), 2)))
        elif event == "fail":
            self.failing_copies = 0.5
        elif event == "erase":  # it starts fresh
            self.checkpoints.pop(victim, None)
            self.kill(victim)
            self.nodes[victim] = Node(self, victim)
        elif event == "save" and node.has_model and node.rounds.position.rounds:
            self.checkpoints[victim] = node.rounds.position, node.work, node.dump_model()

    def expect_progress(self, members):
        first = next(self.updates)

        def has_trained(me):
            node = self.nodes[me]
            is_member = node.has_model and node.rounds.members == tuple(members)
            return is_member and max(set(node.sent) & set(node.list_updates()), default=0) > first

        self.run_until(lambda: all(map(has_trained, members)))

    def finish(self):
        """Repair the network, and check that all live nodes train and end with the right model."""
        self.cut.clear()
        self.stalled.clear()
        best = max((node.model_position.progress for node in self.nodes.values()), default=0)
        for me in range(self.n):
            if me not in self.nodes and (len(self.nodes) < self.quorum or me % 2):
                self.nodes[me] = Node(self, me)
        nodes = self.nodes.values()
        for node in nodes:
            node.is_frozen = False
        self.expect_progress(sorted(self.nodes))
        self.trains = False
        self.run_until(lambda: all(node.rounds.is_ready and node.has_model for node in nodes))
        assert len({node.dump_model() for node in nodes}) == 1
        node = next(iter(nodes))
        assert node.model_position.progress >= best
        expected = np.full(11, node.start)
        for row in node.history:
            expected += sum(make_values(update) for update in row if update % 11 != 1) / len(row)
        tolerance = len(node.history) / 127 if self.compressor else 1e-12
        np.testing.assert_allclose(node.x, expected, rtol=0, atol=tolerance)
        assert {one.work for one in nodes} == {len(node.list_updates())}


def run_schedule(seed):
    n = 2 + seed % 6
    cluster = Cluster(seed, n, 1 if seed % 5 == 0 else None, None if seed % 7 else Integers(8, 4))
    for _ in range(16):
        cluster.run(cluster.random.choice([1, 4, 15, 40]) * n)
        cluster.disturb(list(range(n)))
    cluster.finish()
    return cluster.counts


@pytest.mark.brief
def test_all_live_nodes_end_with_one_model_that_has_no_update_twice():
    counts = sum(map(run_schedule, range(74)), Counter())
    faults = "stalled", "invalid", "failed", "in recovery", "spare", "backlog", "early", "withdrawn"
    assert all(counts[kind] for kind in ("result", "state", "next", *faults)), str(counts)


@pytest.mark.wide
@pytest.mark.parametrize(
    "first",
    [
        *range(1000, 2000, 250),
        *(pytest.param(first, marks=pytest.mark.soak) for first in range(2000, 4000, 250)),
    ],
)
def test_thousands_of_schedules(first):
    assert sum(map(run_schedule, range(first, first + 250)), Counter())["result"]


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 400), marks=pytest.mark.wide)])
def test_survivors_lose_no_update_and_never_copy_a_model(seeds):
    for seed in seeds:
        cluster = Cluster(seed, 5)
        cluster.expect_progress(range(5))
        victims = cluster.random.sample(range(5), 2)
        survivors = {node: node.resets for me, node in cluster.nodes.items() if me not in victims}
        for node in survivors:
            node.sent.clear()
        for _ in range(8):
            cluster.run(cluster.random.choice([3, 20, 100]))
            victim = cluster.random.choice(victims)
            if victim in cluster.nodes:
                cluster.kill(victim)
            else:
                cluster.nodes[victim] = Node(cluster, victim)
        cluster.finish()
        for node, resets in survivors.items():
            assert node.resets == resets, seed
            assert set(node.sent) - {0} <= set(node.list_updates())


def test_the_smaller_side_of_a_split_pauses():
    cluster = Cluster(0, 5)
    cluster.expect_progress(range(5))
    cluster.cut_links(itertools.product([0, 1], [2, 3, 4]))
    cluster.run(300)
    cluster.expect_progress([2, 3, 4])
    assert cluster.nodes[0].rounds.members == cluster.nodes[1].rounds.members == ()
    trained = set(cluster.nodes[2].list_updates())
    cluster.finish()
    assert trained <= set(cluster.nodes[0].list_updates())


@pytest.mark.parametrize("pair", list(itertools.combinations(range(4), 2)))
def test_one_cut_link_leaves_out_one_of_its_ends(pair):
    cluster = Cluster(0, 4)
    cluster.expect_progress(range(4))
    cluster.cut_links([pair])
    cluster.run(400)
    members = [me for me, node in cluster.nodes.items() if node.rounds.members]
    assert len(members) == 3
    cluster.expect_progress(members)


def test_the_newest_checkpoint_prevails_and_one_of_another_run_is_refused():
    cluster = Cluster(0, 3)
    for me in 0, 2:
        cluster.expect_progress(range(3))
        node = cluster.nodes[me]
        cluster.checkpoints[me] = node.rounds.position, node.work, node.dump_model()
    for me in range(3):
        cluster.kill(me)
        cluster.nodes[me] = Node(cluster, me)
        cluster.nodes[me].rounds.wait_for_all(True)
    cluster.expect_progress(range(3))
    assert cluster.nodes[0].history[: len(node.history)] == node.history

    cluster.kill(0)
    cluster.checkpoints[0] = Position("other", b"", 10**6), 10**6, node.dump_model()
    cluster.nodes[0] = Node(cluster, 0, is_checkpoint=True)
    with pytest.raises(Refused, match="checkpoint of another run"):
        cluster.run(1000)
    cluster.kill(0)
    cluster.expect_progress([1, 2])
    assert cluster.nodes[1].work < 10**6


def test_fresh_nodes_do_not_outvote_one_that_has_trained_more():
    cluster = Cluster(0, 3, quorum=1)
    cluster.kill(0)
    cluster.kill(1)
    cluster.run(600)
    trained = cluster.nodes[2]
    trained.is_frozen, updates = True, trained.list_updates()
    cluster.nodes |= {me: Node(cluster, me) for me in (0, 1)}
    cluster.expect_progress([0, 1])
    assert 0 < cluster.nodes[0].work < len(updates)
    cluster.finish()
    assert cluster.nodes[0].list_updates()[: len(updates)] == updates


@pytest.mark.parametrize(
    ("saved_progress", "rounds", "last_view", "source"),
    [
        (BEGUN, 0, 1, "running"),  # it is in its first round
        (BEGUN, 1, 1, "running"),
        (BEGUN, 0, 0, "restarted"),  # it has just started too, without a state
        (8, 0, 1, "restarted"),  # it has missed the others' training
    ],
)
def test_a_state_of_the_first_round_does_not_displace_a_running_node(
    saved_progress, rounds, last_view, source
):
    standings = {
        "restarted": Standing(Position("run", b"saved", saved_progress), True, 0, None, ()),
        "running": Standing(Position("run", b"live", 0, rounds), True, last_view, None, ()),
    }
    assert choose_source(standings) == source


def test_a_running_node_with_one_update_prevails_over_more_rounds_without_any():
    standings = {
        "idle": Standing(Position("other", b"idle", 0, 4), True, 1, None, ()),
        "trained": Standing(Position("run", b"trained", 1, 2), True, 1, None, ()),
    }
    assert choose_source(standings) == "trained"


def test_a_copy_continues_after_a_lost_link_while_the_others_train():
    cluster = Cluster(0, 3)
    cluster.gives_up = 0
    cluster.run_until(lambda: len(cluster.nodes[0].dump_model()) > 700)
    cluster.kill(2)
    joiner = cluster.nodes[2] = Node(cluster, 2)
    cluster.run_until(lambda: joiner.copies.received_bytes > 50)
    first_chunk, before = joiner.copies.head, cluster.nodes[0].work
    cluster.cut_links([(0, 2), (1, 2)])
    joiner.is_frozen = True
    cluster.run_until(lambda: cluster.nodes[0].work > before + 5)
    joiner.is_frozen = False
    cluster.cut.clear()
    cluster.run_until(lambda: joiner.copies.received)
    assert joiner.copies.received[0].position == first_chunk.position
    cluster.finish()
    assert cluster.counts["backlog"] == 1


@pytest.mark.parametrize("message", [("presence", 0, (b"x", None)), ("part", 0, ()), ("x", 0, ())])
def test_an_invalid_message_is_a_peer_error(message):
    rounds = Cluster(0, 2).nodes[0].rounds
    rounds.set_link(1, True)
    with pytest.raises(PeerError):
        rounds.receive(1, *message)


def train_with_repeated_views(seed, rate):
    """Return the model after 12 rounds of fixed updates, and how often a result was adopted."""
    cluster = Cluster(seed, 3, quorum=3, compressor=Integers(4, 4))
    start = cluster.nodes[0].rounds.position
    for node in cluster.nodes.values():
        node.rounds.position = node.model_position = start
        node.x, node.start = np.zeros(11), 0.0

    def contribute(node):
        if (number := node.rounds.position.rounds) < 12:
            update = 11 * (3 * number + node.me + 1)  # none is rejected
            node.rounds.contribute(make_values(update), b"%d" % update)

    nodes = list(cluster.nodes.values())
    with patch.object(Node, "contribute", contribute):
        while min(len(node.history) for node in nodes) < 12:
            cluster.run(1)
            if cluster.random.random() < rate:
                cluster.random.choice(nodes).rounds.end_view()
    return nodes[0].x.tolist(), cluster.counts["result"]


def test_views_that_end_in_mid_round_leave_no_trace_in_the_rounding():
    expected, _ = train_with_repeated_views(0, rate=0.0)
    models, adopted = zip(
        *(train_with_repeated_views(seed, 0.02) for seed in range(36, 46)), strict=True
    )
    assert sum(adopted) >= 10
    assert all(model == expected for model in models)
