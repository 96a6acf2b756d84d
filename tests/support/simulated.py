"""Gossip nodes under faults, on a network that delays, reorders, duplicates and drops messages.

A seed determines the whole simulation bit for bit.
"""

import copy
import heapq
import itertools
from collections import Counter
from dataclasses import replace

import numpy as np

from offbeat.runtime.experiment.components import make_work
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.node.asynchronous import IDLE
from offbeat.runtime.gossip.node.channels import LinkCopyChannel, PairEnd, PublicCopyChannel
from offbeat.runtime.gossip.node.node import OPEN
from offbeat.runtime.messaging.effects import Compute, RoundDone, Send
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet

MAX_EVENTS = 200_000  # a run with more events counts as hung
AGAIN_S = 20.0  # interval between retransmissions
NOTICED_S = 5.0  # the longest delay before a fault or its end is noticed


def experiment(task, method, topology="ring", loss=0.0, mode=None, seed=0, **more):
    made = TOPOLOGIES.parse(topology, n=task.workers) if isinstance(topology, str) else topology
    options = {"mode": mode, "stop": Stop(steps=1), "evaluate": Evaluate(steps=1), "seed": seed}
    fleet = Fleet(workers=task.workers, loss=loss)
    options["work"] = make_work(None, method, 0)
    return Experiment(task=task, algorithm=method, topology=made, fleet=fleet, **options, **more)


class Simulation:
    """All nodes of an experiment.

    Args:
        experiment: The experiment to simulate.
        seed: Seeds every random event.
        limit: The number of rounds per node.
        drop, double: The probabilities of dropping and of duplicating a message.
        check: Called with the simulation and a node after every event at that node.
        start: Initial models ``[n, d]``, if the nodes do not start at one point.
    """

    def __init__(self, experiment, seed, limit, drop=0.0, double=0.0, check=None, start=None):
        self.experiment, self.limit, self.start = experiment, limit, start
        self.rng = np.random.default_rng(seed)
        self.drop, self.double, self.check = drop, double, check
        self.now, self.order, self.heap = 0.0, itertools.count(), []
        self.n = experiment.task.workers
        self.cut = set()  # links that are cut
        self.epoch = Counter()  # per link; only the newest change is noticed
        self.counts = Counter()
        self.nodes = {i: self._made(i, 0, False) for i in range(self.n)}
        self.dead = {}
        for i, node in self.nodes.items():
            self._do(i, node.start())
            self.later(AGAIN_S, self._again, i)

    def _made(self, i, incarnation, joining):
        experiment = self.experiment
        if self.start is not None:
            task = copy.copy(experiment.task)
            task.initial = lambda seed: self.start[i]
            experiment = replace(experiment, task=task)
        node = make_node(experiment, i, incarnation=incarnation, joining=joining)
        node.limit = self.limit
        return node

    # -- Events --------------------------------------------------------------------------------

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
        """Return whether all nodes have finished and no relevant message is in flight.

        While a link is open at only one end, one node may have undone exchanges that the other has
        not.
        """
        if self.dead or self.cut or not all(node.is_paused for node in self.nodes.values()):
            return False
        return all(is_open(one, j) for i, one in self.nodes.items() for j in self.nodes if j != i)

    def _do(self, i, effects):
        node = self.nodes[i]
        for effect in effects:
            if isinstance(effect, Send):
                self._carry(i, node.incarnation, effect)
            elif isinstance(effect, Compute):
                self.later(self.rng.exponential(), self._compute, i, node, effect)
            else:
                assert isinstance(effect, RoundDone)
        if self.check is not None:
            self.check(self, i)

    def _carry(self, i, incarnation, send):
        copies = 1 + (self.rng.random() < self.double)
        self.counts["doubled"] += copies - 1
        for _ in range(copies):
            if self.rng.random() < self.drop or frozenset((i, send.to)) in self.cut:
                self.counts["lost"] += 1
            else:
                delay_s = self.rng.exponential() * (20 if self.rng.random() < 0.05 else 1)
                self.later(delay_s, self._arrive, i, incarnation, send)

    def _arrive(self, i, incarnation, send):
        if send.to in self.nodes and frozenset((i, send.to)) not in self.cut:
            node = self.nodes[send.to]
            items = [x.copy() if isinstance(x, np.ndarray) else x for x in send.items]
            self._do(send.to, node.receive(i, send.kind, send.number, items, incarnation))

    def _compute(self, i, node, job):
        if self.nodes.get(i) is node:
            self._do(i, node.computed(job.number, *node.compute_job(job)))

    def _again(self, i):
        if i in self.nodes:
            self._do(i, self.nodes[i].again())
        self.later(AGAIN_S, self._again, i)

    # -- Faults --------------------------------------------------------------------------------

    def _notice(self, i, j, epoch, what):
        """Notify a node about its neighbour, unless the news is out of date."""
        if i in self.nodes and self.epoch[frozenset((i, j))] == epoch:
            self._do(i, getattr(self.nodes[i], what)(j))

    def tell(self, i, j, what):
        """Notify both ends of a link, each after its own delay."""
        link = frozenset((i, j))
        self.epoch[link] += 1
        for one, other in ((i, j), (j, i)):
            delay_s = self.rng.uniform(0.1, NOTICED_S)
            self.later(delay_s, self._notice, one, other, self.epoch[link], what)

    def kill(self, i):
        if len(self.nodes) > 1 and i in self.nodes:
            self.dead[i] = self.nodes.pop(i)
            self.counts["killed"] += 1
            for j in range(self.n):
                if j != i:
                    self.tell(i, j, "down")

    def restart(self, i):
        if i in self.dead:
            old = self.dead.pop(i)
            self.nodes[i] = self._made(i, old.incarnation + 1, True)
            self.counts["restarted"] += 1
            self._do(i, self.nodes[i].start())
            for j in range(self.n):
                if j != i and frozenset((i, j)) not in self.cut and j in self.nodes:
                    self.tell(i, j, "up")

    def part(self, i, j):
        self.cut.add(frozenset((i, j)))
        self.counts["parted"] += 1
        self.tell(i, j, "down")

    def heal(self, i, j):
        if frozenset((i, j)) in self.cut:
            self.cut.discard(frozenset((i, j)))
            if i in self.nodes and j in self.nodes:
                self.tell(i, j, "up")

    def faults(self, count, until_s):
        """Schedule temporary kills and cuts at random times."""
        for _ in range(count):
            at, lasts = self.rng.uniform(0, until_s), self.rng.exponential(until_s / 10)
            i, j = (int(k) for k in self.rng.choice(self.n, 2, replace=False))
            does, undoes, who = (
                (self.kill, self.restart, (i,))
                if self.rng.random() < 0.5
                else (self.part, self.heal, (i, j))
            )
            self.later(at, does, *who)
            self.later(at + lasts, undoes, *who)

    @property
    def x(self):
        return np.stack([self.nodes[i].model for i in range(self.n)])


def is_open(node, j):
    return (node.links[j].state is OPEN) if j in node.links else not node.newcomer


def find_last_mixed_round(node, channel):
    """Return the last round whose messages on a channel are mixed in; a round mixes in parts."""
    is_read_by_ask = any(channel in part.channels for part in node._before_ask)
    is_mixed = node.full or (is_read_by_ask and node._has_asked)
    return node.round - (node.current is None or not is_mixed)


def copies_agree(simulation, i):
    """Check that at equal rounds every copy equals its owner's vector bit for bit."""
    node = simulation.nodes[i]
    for j, link in node.links.items():
        other = simulation.nodes.get(j)
        if other is None or node.joining or other.joining:
            continue
        back = other.links.get(i)
        if link.state is not OPEN or back is None or back.state is not OPEN:
            continue
        if (
            (link.theirs, link.mine) != (back.mine, back.theirs)
            or link.needs_whole_value
            or back.needs_whole_value
        ):
            continue
        for name, mine in node.node._lines.items():
            theirs = other.node._lines[name]
            last = find_last_mixed_round(node, name)
            if last != find_last_mixed_round(other, name) or last < link.since:
                continue
            if isinstance(mine, PublicCopyChannel) and i in other.view(last).takes:
                if mine.h is not None:
                    assert np.all(theirs.copies.get(i, theirs.first) == mine.h)  # may be 0.0
                    simulation.counts["copies compared"] += 1
            elif isinstance(mine, PairEnd) and j in mine.references:
                assert np.array_equal(mine.references[j], theirs.references[i])
                simulation.counts["copies compared"] += 1
            elif isinstance(mine, LinkCopyChannel) and j in mine.out:
                assert np.array_equal(mine.out[j], theirs.back[i])
                simulation.counts["copies compared"] += 1


def check_sums(simulation, i):
    """Check that tracked values equal inputs plus exchanges, and that weight rows sum to 1."""
    method, node = simulation.experiment.algorithm, simulation.nodes[i]
    if node.joining or not node.is_initialized:
        return
    now = node.current
    if now is not None and not method.pushes:
        assert abs(now.own + sum(now.takes.values()) - 1) < 1e-12
    if now is None and "v" in method.channels:
        end, gain = node.node._lines["v"], method.channels["v"].gain
        taken = sum(end.flow.values()) - end.owed
        np.testing.assert_allclose(node.node.v, put_in(node) + gain * taken, rtol=0, atol=1e-9)
        simulation.counts["sums compared"] += 1


def ends_agree(simulation, i):
    """Check that both ends of an idle link agree on its state and its exchanges."""
    node = simulation.nodes[i]
    for j, at in node.exchanges.items():
        other = simulation.nodes.get(j)
        back = other and other.exchanges.get(i)
        if node.joining or not back or other.joining:
            continue
        mine, theirs = node.links[j], other.links[i]
        if mine.state is not OPEN or theirs.state is not OPEN:
            continue
        if (mine.mine, mine.theirs) != (theirs.theirs, theirs.mine):
            continue
        if node.method.pushes:
            if at.phase is not IDLE or other.seen.get(i) != at.number - 1 or mine.mine:
                continue  # messages in flight when a link closed are unaccounted for
            tables = [(node.node._out, other.node._back)]
        elif at.phase is not IDLE or back.phase is not IDLE or at.number != back.number:
            continue
        else:
            tables = [
                (node.node._out, other.node._back),
                (node.node._back, other.node._out),
                (node.flow, {n: {i: -v for i, v in f.items()} for n, f in other.flow.items()}),
            ]
        for mine, theirs in tables:
            for name in mine:
                assert np.array_equal(mine[name].get(j, 0.0), theirs[name].get(i, 0.0))
                simulation.counts["ends compared"] += 1


def check_moves(simulation, i):
    """Check that a node's tracked and received values equal its inputs plus its exchanges."""
    method, node = simulation.experiment.algorithm, simulation.nodes[i]
    if node.joining or not node.is_initialized or "v" not in method.channels:
        return
    gain = method.channels["v"].gain
    has = node.node.v + gain * node.node._got.get("v", 0.0)
    taken = gain * sum(node.flow["v"].values())
    np.testing.assert_allclose(has, put_in(node) + taken, rtol=0, atol=1e-9)
    simulation.counts["sums compared"] += 1


def put_in(node):
    """Return what a node's tracked variable follows: its momentum or its last gradient."""
    fields = node.node.fields()
    return fields["m"] if "m" in fields else fields["u"]
