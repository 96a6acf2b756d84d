"""Peers on a ring agree on where to start, with votes that are lost and reordered."""

import random

import pytest
from msgspec.structs import replace

from offbeat.runtime.network.protocol.agreement import Agreement
from offbeat.runtime.network.protocol.messages import EXACT_START, Holdings

N = 6


def hold(*rounds, is_exact=False, reached=0):
    return Holdings(list(rounds), is_exact, False, reached, -1)


BLANK = Holdings(None, False, True, 0, -1)


class Ring:
    """The tree is the path from peer 0 to the last."""

    def __init__(self, holdings, seed=0):
        self.random = random.Random(seed)
        self.holdings = holdings
        self.processes = dict.fromkeys(range(N), 0)
        self.peers = {}
        self.in_flight = []
        self.votes = 0
        for i in range(N):
            self.restart(i)

    def list_neighbours(self, i):
        return [(i - 1) % N, (i + 1) % N]

    def restart(self, i):
        self.processes[i] += 1
        parent, children = i - 1 if i else None, [i + 1] * (i + 1 < N)
        self.peers[i] = Agreement(self.list_neighbours(i), parent, children, self.holdings[i])

    def run(self, steps=3000):
        for _ in range(steps):
            i = self.random.choice(list(self.peers))
            peer = self.peers[i]
            present = [j for j in self.list_neighbours(i) if j in self.peers]
            peer.update(
                {j: self.processes[j] for j in present}, dict.fromkeys(present, self.processes[i])
            )
            for j, vote in peer.make_votes().items():
                self.votes += 1
                self.in_flight.append((j, i, self.processes[i], replace(vote, number=self.votes)))
            if peer.is_restarting:
                self.restart(i)
            self.random.shuffle(self.in_flight)
            while len(self.in_flight) > 10:
                to, sender, process, vote = self.in_flight.pop()
                is_current = process == self.processes[sender]  # the peer protocol checks that
                if to in self.peers and is_current and self.random.random() < 0.8:
                    self.peers[to].receive(sender, process, vote)
        return {peer.start if peer.is_unanimous else None for peer in self.peers.values()}


@pytest.mark.parametrize(
    ("usual", "odd", "start"),
    [
        (BLANK, BLANK, 0),
        (hold(0, 8), BLANK, 0),
        (hold(8, 16), hold(0, 8), 8),
        (hold(8, is_exact=True), hold(8), 8),
        (hold(8, is_exact=True), hold(8, is_exact=True), EXACT_START),
        (hold(8, 16), BLANK, None),  # it must copy a checkpoint first
        (hold(8), hold(16), None),
    ],
)
def test_the_start_is_the_newest_checkpoint_that_all_have(usual, odd, start):
    if odd is BLANK and start == 0 and usual is not BLANK:
        ring = Ring([usual, hold(0), usual, odd, usual, usual])  # one has not saved round 8 yet
    else:
        ring = Ring([usual] * 3 + [odd] + [usual] * 2)
    assert ring.run(600) == {start}


def test_the_first_stop_lies_beyond_every_exact_checkpoint():
    ring = Ring([hold(8, is_exact=True, reached=11 + i % 2) for i in range(N)])
    ring.run(600)
    assert [peer.stops for peer in ring.peers.values()] == [[13]] * N


def test_nobody_starts_while_a_peer_is_missing():
    ring = Ring([hold(8)] * N)
    del ring.peers[4]
    assert ring.run(600) == {None}
    assert all(peer.sum_holdings() is None for peer in ring.peers.values())


@pytest.mark.each(4)
@pytest.mark.parametrize("seed", range(12))
def test_a_restart_at_any_moment_spreads_and_ends_in_agreement(seed):
    ring = Ring([hold(8, is_exact=True)] * N, seed)
    ring.run(ring.random.randrange(150))
    victim = ring.random.randrange(N)
    ring.holdings[victim] = hold(8)
    ring.restart(victim)
    starts = ring.run(1500)
    if starts == {EXACT_START}:  # from outdated votes; a peer that cannot follow restarts again
        ring.restart(victim)
        starts = ring.run(1500)
    assert starts == {8}
