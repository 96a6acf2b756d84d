"""Simulated peers on a network that delays, duplicates, reorders and drops messages.

A seed determines the whole simulation bit for bit.
"""

import heapq
import itertools
from collections import Counter

import numpy as np
from simulated import experiment

from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.messages import Envelope
from offbeat.runtime.messaging.effects import Compute, Send
from offbeat.runtime.network.protocol import messages
from offbeat.runtime.network.protocol.messages import Stage
from offbeat.runtime.network.protocol.neighbour import MAX_NONCE, get_incarnation
from offbeat.runtime.network.protocol.peer import PeerProtocol, StartMode

MAX_EVENTS = 400_000  # a run with more events counts as hung
LIVENESS = Liveness(4.0)
AGAIN_S = 20.0  # a node retransmits after this long without a new round
COMPUTE_S = 1.0


class Party:
    """One simulated process: a peer protocol and, once started, its node."""

    def __init__(self, net, i, incarnation, state):
        self.net, self.i, self.state = net, i, state
        e = net.experiment
        born = make_node(e, i)
        parts = net.names, sorted(born.neighbours), net.kinds, LIVENESS
        options = {"incarnation": incarnation, "nonce": int(net.rng.integers(1, MAX_NONCE))}
        options |= {"saved": state is not None, "joins": born.tolerates_failures, "now_s": net.now}
        self.mesh = PeerProtocol(net.runs[i], net.texts[i], i, *parts, **options)
        self.node, self.serial, self.moved_s = None, itertools.count(), net.now
        self.address = b"%d" % i

    def turn(self):
        """Perform one iteration of the process's main loop."""
        net, m = self.net, self.mesh
        m.tick(net.now)
        if self.node is None and (how := m.choose_start_mode(net.now)) is not None:
            self._begin(how)
        if self.node is not None:
            while m.events or m.inbox:
                events, m.events = m.events, []
                for what, j in events:
                    self._do(getattr(self.node, what)(j))
                envelopes, m.inbox = m.inbox, []
                for p in envelopes:
                    self._do(self.node.receive(p.frm, p.kind, p.number, p.items, p.incarnation))
            if net.now - self.moved_s > AGAIN_S:
                self.moved_s = net.now
                self._do(self.node.again(), again=True)
            m.round, m.lacks_model = self.node.round, self.node.joining
            if m.stage == Stage.RUNNING and self.node.is_paused:
                m.leave(Stage.DONE, net.now)
        posts, m.outbox = m.outbox, []
        for to, _, frames in posts:
            net.carry(self, to, [bytes(memoryview(f).cast("B")) for f in frames])
        answers, m.replies = m.replies, []
        for address, frames in answers:
            for party in (*net.parties.values(), net.stray):
                if party is not None and party.address == address:
                    party.mesh.receive_refusal(self.i, frames)

    def _begin(self, how):
        m, net = self.mesh, self.net
        net.counts[how] += 1
        if how == StartMode.OVER:
            return
        node = self.node = make_node(
            net.experiment, self.i, incarnation=m.incarnation, joining=how == StartMode.JOIN
        )
        up = m.begin(how, net.now)
        node.limit = 0 if how == StartMode.RESTORE else net.limit
        self._do(node.restore(self.state) if how == StartMode.RESTORE else node.start())
        if how != StartMode.JOIN:
            for j in up:
                node.meet(j, get_incarnation(m.neighbours[j].session))
        if how == StartMode.RESTORE:
            for j in m.neighbours:
                self._do(node.down(j))
                node.forget(j)
            for j in up:
                self._do(node.up(j))
            self._do(node.extend(net.limit))

    def computed(self, node, job):
        if self.node is node:
            self.moved_s = self.net.now
            self._do(node.computed(job.number, *node.compute_job(job)))

    def _do(self, effects, again=False):
        for e in effects:
            if isinstance(e, Send):
                parcel = Envelope(
                    e.to,
                    self.i,
                    self.node.incarnation,
                    next(self.serial),
                    e.kind,
                    e.number,
                    e.items,
                    again,
                )
                self.mesh.send(parcel, self.net.now)
            elif isinstance(e, Compute):
                delay_s = COMPUTE_S * self.net.rng.exponential()
                self.net.later(delay_s, self.net.compute, self.i, self, self.node, e)


class Net:
    """All peers of an experiment. ``drop`` and ``double`` are probabilities per message."""

    def __init__(self, task, method, topology, seed, limit, drop=0.0, double=0.0, texts=None):
        self.experiment = experiment(task, method, topology)
        self.n, self.limit, self.drop, self.double = task.workers, limit, drop, double
        self.rng = np.random.default_rng(seed)
        self.names = [f"n{i}" for i in range(self.n)]
        self.texts, self.runs = texts or ["text"] * self.n, ["run"] * self.n
        self.kinds = messages.make_peer_kinds(task.initial(0))
        self.now, self.order, self.heap = 0.0, itertools.count(), []
        self.counts, self.cut, self.frozen = Counter(), set(), set()
        self.incarnations = Counter()
        self.parties, self.stray = {}, None
        for i in range(self.n):
            self.later(self.rng.exponential(), self.start, i)

    def later(self, seconds, do, *what):
        heapq.heappush(self.heap, (self.now + seconds, next(self.order), do, what))

    def run(self, until_s=np.inf):
        while self.heap and self.heap[0][0] <= until_s and not self.settled:
            self.now, _, do, what = heapq.heappop(self.heap)
            do(*what)
            self.counts["events"] += 1
            assert self.counts["events"] < MAX_EVENTS, "it hangs"
        return self

    @property
    def settled(self):
        return len(self.parties) == self.n and all(
            p.mesh.stage == Stage.DONE and p.mesh.may_exit(self.now) for p in self.parties.values()
        )

    def start(self, i, state=None):
        if i not in self.parties:
            self.incarnations[i] += 1
            self.parties[i] = Party(self, i, self.incarnations[i], state)
            self._tick(i, self.parties[i])

    def elsewhere(self, i):
        """Start a second process as node ``i``, at an address that no peer connects to."""
        self.stray = Party(self, i, 1, None)
        self.stray.address = b"elsewhere"
        self._tick(i, self.stray)
        return self.stray.mesh

    def _tick(self, i, party):
        if party in (self.parties.get(i), self.stray) and party.mesh.error is None:
            if i not in self.frozen:
                party.turn()
            self.later(LIVENESS.tick_s, self._tick, i, party)

    def compute(self, i, party, node, job):
        if i in self.frozen:
            self.later(1.0, self.compute, i, party, node, job)
        elif self.parties.get(i) is party:
            party.computed(node, job)
            party.turn()

    def carry(self, party, to, frames):
        i = party.i
        copies = 1 + (self.rng.random() < self.double)
        self.counts["doubled"] += copies - 1
        for _ in range(copies):
            if self.rng.random() < self.drop or frozenset((i, to)) in self.cut:
                self.counts["lost"] += 1
            else:
                delay_s = self.rng.exponential(0.1) * (20 if self.rng.random() < 0.05 else 1)
                self.later(delay_s, self._arrive, i, to, frames, party.address)

    def _arrive(self, i, to, frames, address):
        if frozenset((i, to)) in self.cut:
            self.counts["lost"] += 1
        elif to in self.frozen:
            self.later(1.0, self._arrive, i, to, frames, address)
        elif to in self.parties:
            party = self.parties[to]
            party.mesh.receive(address, self.names[i], frames, self.now)
            party.turn()

    # -- Faults --------------------------------------------------------------------------------

    def kill(self, i):
        if i in self.parties and len(self.parties) > 1:
            del self.parties[i]
            self.counts["killed"] += 1

    def freeze(self, i):
        self.frozen.add(i)
        self.counts["frozen"] += 1

    def thaw(self, i):
        self.frozen.discard(i)

    def part(self, i, j):
        self.cut.add(frozenset((i, j)))
        self.counts["parted"] += 1

    def heal(self, i, j):
        self.cut.discard(frozenset((i, j)))

    def faults(self, count, until_s):
        """Schedule temporary kills, stops and partitions at random times."""
        for _ in range(count):
            at, lasts = self.rng.uniform(5, until_s), self.rng.exponential(until_s / 5)
            i, j = (int(k) for k in self.rng.choice(self.n, 2, replace=False))
            does, undoes, who = [
                (self.kill, self.start, (i,)),
                (self.freeze, self.thaw, (i,)),
                (self.part, self.heal, (i, j)),
            ][self.rng.integers(3)]
            self.later(at, does, *who)
            self.later(at + lasts, undoes, *who)

    @property
    def x(self):
        return np.stack([self.parties[i].node.model for i in range(self.n)])
