"""Gossip under network faults, with each ``offbeat peer`` in its own namespace and with keys.

Each test also checks that its fault happened.
"""

import subprocess
import sys
import time
from contextlib import ExitStack

import numpy as np
import psutil
import pytest
import tomli_w
from namespaces import PORT, Net, needed
from peering import LIMIT_S, SUSPECT_S, Ring, keyring, sound, table

import offbeat
from offbeat.runtime.cli.status import StatusClient

pytestmark = needed


class Wide(Ring):
    """A ring with each peer on its own host."""

    def __init__(self, table, folder, suspect_after_s=SUSPECT_S):
        self.stack = ExitStack()
        self.net = self.stack.enter_context(Net(4))
        super().__init__(table, folder)
        self.seats = [(name, self.net.endpoint(i)) for i, name in enumerate(self.names)]
        keyring(folder / "keys", self.names)
        hosts = [
            {"name": name, "address": self.net[i].address} for i, name in enumerate(self.names)
        ]
        (folder / "hosts.toml").write_text(tomli_w.dumps({"port": PORT, "hosts": hosts}))
        (folder / "run.toml").write_text(tomli_w.dumps(table))
        self._suspect_after_s, self._asks = suspect_after_s, {}

    def __exit__(self, *error):
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.stack.close()

    def start(self):
        for i, name in enumerate(self.names):
            self.processes[i] = self.start_peer(i, i, name)
        return self

    def start_peer(self, i, host, folder, *more):
        """Start a process as node ``i`` on ``host``."""
        words = [
            *("peer", str(self.folder / "run.toml"), "--hosts", str(self.folder / "hosts.toml")),
            *("--node", self.names[i], "--keys", str(self.folder / "keys" / self.names[i])),
            *("--out", str(self.folder / folder)),
            *("--suspect-after-s", str(self._suspect_after_s), *more),
        ]
        with self.net[host].entered(), (self.folder / f"{folder}.log").open("w") as said:
            return subprocess.Popen(
                [sys.executable, "-m", "offbeat.runtime.cli.commands", *words],
                stdout=said,
                stderr=said,
            )

    def join(self, limit_s=LIMIT_S):
        until_s = time.monotonic() + limit_s
        return [p.wait(until_s - time.monotonic()) for p in self.processes.values()]

    def ask(self, i):
        """Request a peer's status from its own host, using a neighbour's key."""
        if i not in self._asks:
            name, other = self.names[i - 1], self.names[i]
            with self.net[i].entered():  # the sockets' threads also run in the namespace
                of = StatusClient(self.seats[i][1], self.folder / "keys" / name, name, other)
                self._asks[i] = self.stack.enter_context(of)
        return self._asks[i]()

    def rounds(self):
        return [self.round(i) for i in range(4)]

    def wait_until_all_run(self, rounds=5):
        """Wait until all peers have done some rounds."""
        self.await_(lambda: self.begins() and min(self.rounds()) >= rounds)

    def begins(self):
        return all((self.folder / name / "experiment.toml").exists() for name in self.names)

    def goes_on(self, rounds=10):
        """Wait until all peers have done some more rounds."""
        before = self.rounds()
        self.await_(
            lambda: all(b - a >= rounds for a, b in zip(before, self.rounds(), strict=True))
        )

    def hits(self):
        return sum(self.net[i].hits for i in range(4))

    def mean(self):
        return np.mean([self.state(i)["x"] for i in range(4)], axis=0)


def equal(ring, of):
    """Check that no peer was given up and that the models match the virtual run."""
    assert not [row for i in range(4) for row in ring.events(i, "down")]
    np.testing.assert_allclose(ring.mean(), offbeat.run(**of).x, rtol=0, atol=1e-12)


@pytest.mark.soak
@pytest.mark.parametrize("percent", [2, 20])
def test_peers_survive_packet_loss(tmp_path, percent):
    of = table(40)
    with Wide(of, tmp_path, suspect_after_s=10.0) as ring:
        for i in range(4):
            ring.net[i].fault("in", f"numgen random mod 100 < {percent}")
        assert ring.start().join() == [0] * 4
        assert ring.hits() > 0
        equal(ring, of)


@pytest.mark.wide
def test_a_partitioned_graph_heals(tmp_path):
    steps = 300
    with Wide(table(steps, seconds=0.02), tmp_path) as ring:
        ring.start().wait_until_all_run()
        ring.net.cut([0, 1], [2, 3])
        ring.await_(lambda: all(ring.events(i, "down") for i in range(4)))
        ring.goes_on()  # each half continues alone
        assert ring.hits() > 0
        ring.net.heal()
        assert ring.join() == [0] * 4
        for i, other in enumerate([3, 2, 1, 0]):
            assert {row["node"] for row in ring.events(i, "down")} == {other}
            assert {row["node"] for row in ring.events(i, "up")} == {other}
        sound(ring, steps)
        assert spread(ring) < 1e-2


def spread(ring):
    """Return the spread of the models around their mean."""
    x = np.array([ring.state(i)["x"] for i in range(4)])
    return np.square(x - x.mean(axis=0)).sum() / 4


@pytest.mark.soak
@pytest.mark.parametrize("way", ["in", "out"])
def test_peers_survive_a_one_way_partition(tmp_path, way):
    steps = 300
    with Wide(table(steps, seconds=0.02), tmp_path) as ring:
        ring.start().wait_until_all_run()
        ring.net[1].fault(way)
        ring.await_(lambda: all(ring.events(i, "down") for i in range(3)))
        ring.goes_on()
        assert ring.hits() > 0
        ring.net.heal()
        assert ring.join() == [0] * 4
        assert not ring.events(3, "down")
        assert all(ring.events(i, "up") for i in range(3))
        sound(ring, steps)


@pytest.mark.soak
def test_a_second_process_of_a_node_on_another_host_is_refused(tmp_path):
    steps = 1500  # the run must still be going when the second process has started
    with Wide(table(steps, seconds=0.02), tmp_path, suspect_after_s=1.0) as ring:
        ring.start().wait_until_all_run()
        second = ring.start_peer(0, 2, "again", "--bind", f"tcp://*:{PORT + 1}")
        assert second.wait(LIMIT_S) == 4
        assert "another process is connected as n0" in (tmp_path / "again.log").read_text()
        assert ring.join(limit_s=0.2 * steps) == [0] * 4  # a busy machine takes 0.08 s a round
        assert not [row for i in range(4) for row in ring.events(i, "down")]
        sound(ring, steps)


@pytest.mark.wide
def test_peers_survive_connection_resets(tmp_path):
    of = table(100, seconds=0.02)
    with Wide(of, tmp_path, suspect_after_s=4.0) as ring:
        ring.start().wait_until_all_run()
        for i in range(4):
            before = ring.net[i].hits
            ring.net[i].fault("in", f"tcp dport {PORT}", "reject with tcp reset")
            ring.await_(lambda: ring.net[i].hits >= before + 2)  # noqa: B023
            ring.net.heal()
        assert ring.join() == [0] * 4
        equal(ring, of)


@pytest.mark.soak
def test_peers_survive_links_that_flap_every_second(tmp_path):
    steps = 4000
    # Above 0.6, a one-second cut can go unnoticed. Below it, machine load looks like a cut.
    with Wide(table(steps, seconds=0.02), tmp_path, suspect_after_s=0.6) as ring:
        ring.start().wait_until_all_run()
        opened = [psutil.Process(p.pid).num_fds() for p in ring.processes.values()]
        for _ in range(30):
            ring.net.cut([0, 1], [2, 3])
            time.sleep(1.0)
            ring.net.heal()
            time.sleep(1.0)
        assert ring.hits() >= 30
        ring.goes_on()
        for most, p in zip(opened, ring.processes.values(), strict=True):
            ring.await_(lambda: psutil.Process(p.pid).num_fds() <= most + 4)  # noqa: B023
        assert all(p.poll() is None for p in ring.processes.values())  # a finished peer has none
        for i in range(4):
            assert 0 < len(ring.events(i, "down")) <= 30
        assert ring.join(limit_s=180.0) == [0] * 4
        sound(ring, steps)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("rate", "dim", "suspect_after_s"), [("1mbit", 2**16, 3.0), ("8mbit", 250_000, 1.0)]
)
def test_a_slow_link_causes_no_false_failures(tmp_path, rate, dim, suspect_after_s):
    """With models of 0.5 and 2 MB, a round takes many seconds."""
    of = table(3, "dsgd(lr=0.1)", task=f"quadratic({dim}, noise=0.1, workers=4)")
    with Wide(of, tmp_path, suspect_after_s) as ring:
        for i in range(4):
            ring.net[i].limit(rate)
        assert ring.start().join(limit_s=180.0) == [0] * 4
        assert min(ring.net[i].held_up for i in range(4)) > 100
        equal(ring, of)
