"""Server runs under network faults, with each process in its own namespace and with keys.

Each test also checks that its fault happened: nftables counts drops, and tbf counts delays.
"""

import socket
import subprocess
import sys
import time
from contextlib import ExitStack

import psutil
import pytest
from namespaces import PORT, Net, needed
from sites import LIMIT_S, Site, done, finish, here, sound

import offbeat
from offbeat.runtime.run.records import get_column, read_trace

pytestmark = needed
ONE_STEP = "local-steps(sgd(lr=0.01), steps=1)"


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def net(stack):
    return stack.enter_context(Net(3))


class Wide(Site):
    """A server on host 0, and a worker on each of the others."""

    def __init__(self, folder, stack, net, **options):
        self.net = net
        super().__init__(folder, stack, secure=True, address=net.endpoint(0), **options)
        self.server = self.serve()
        self.workers = []
        for host in range(1, len(net)):
            self.key(f"w{host}")
            with self.net[host].entered():
                self.workers.append(self.join(f"w{host}"))

    def serve(self, *words):
        with self.net[0].entered():
            return super().serve(*words)

    def ask(self):
        with self.net[0].entered():  # from the server's own host, which faults do not affect
            return super().ask()

    def until(self, condition, process=None, limit_s=LIMIT_S):
        return super().until(condition, process or self.server, limit_s)

    def all_here(self):
        return self.until(here(len(self.workers)))

    def goes_on(self, jobs=20):
        """Wait for some more results."""
        before = self.ask()["jobs"]
        return self.until(lambda status: status["jobs"] >= before + jobs)

    def goes_on_for_all(self, jobs=5):
        """Wait for some more results from every worker."""
        before = {row["node"]: row["jobs"] for row in self.all_here()["workers"]}
        return self.until(
            lambda status: (
                len(status["workers"]) == len(self.workers)
                and all(row["jobs"] >= before[row["node"]] + jobs for row in status["workers"])
            )
        )

    def ends(self):
        """End the run, and check that it is consistent and that all workers heard of the end."""
        assert all(worker.poll() is None for worker in self.workers)
        return self.stopped(self.server)


def state(status, node):
    """Return a worker's state, or None if it is not connected."""
    return {row["node"]: row["state"] for row in status["workers"]}.get(node)


@pytest.mark.wide
@pytest.mark.parametrize("percent", [pytest.param(2, marks=pytest.mark.soak), 20])
def test_a_run_survives_packet_loss(tmp_path, stack, net, percent):
    for way in ("in", "out"):
        net[0].fault(way, f"numgen random mod 100 < {percent}")
    site = Wide(tmp_path, stack, net, steps=150)
    out = done(site.server)
    assert net[0].hits > 0, out
    for worker in site.workers:
        done(worker)  # it heard that the run is over
    assert sound(site)["step"] == 150


@pytest.mark.wide
def test_a_partitioned_worker_rejoins(tmp_path, stack, net):
    site = Wide(tmp_path, stack, net)
    site.all_here()
    net.cut([0], [1])
    site.until(lambda status: state(status, "w1") is None)
    site.goes_on()
    assert net[0].hits + net[1].hits > 0
    net.heal()
    status = site.all_here()
    assert status["counts"]["gone"] == 1
    assert status["counts"]["joined"] == 3
    site.ends()


@pytest.mark.soak
@pytest.mark.parametrize("way", ["in", "out"])
def test_a_run_survives_a_one_way_partition(tmp_path, stack, net, way):
    """Without acknowledgements, TCP soon stops carrying data in either direction."""
    site = Wide(tmp_path, stack, net)
    site.all_here()
    net[1].fault(way)
    site.until(lambda status: state(status, "w1") is None)
    site.goes_on()
    assert net[1].hits > 0
    net.heal()
    status = site.all_here()
    assert status["counts"]["gone"] == 1
    assert status["counts"]["joined"] == 3
    site.ends()


@pytest.mark.wide
def test_a_run_survives_connection_resets(tmp_path, stack, net):
    site = Wide(tmp_path, stack, net)
    for _ in range(3):
        site.all_here()
        for worker in (1, 2):
            before = net[worker].hits
            net[worker].fault("out", "tcp dport 5555", "reject with tcp reset")
            site.until(lambda status: net[worker].hits >= before + 2)  # noqa: B023
            net.heal()
        site.goes_on_for_all()
    site.ends()


@pytest.mark.soak
def test_a_run_survives_a_link_that_flaps_every_second(tmp_path, stack, net):
    site = Wide(tmp_path, stack, net)
    site.all_here()
    server = psutil.Process(site.server.pid)
    for flap in range(30):
        net.cut([0], [1])
        time.sleep(1.0)
        net.heal()
        time.sleep(1.0)
        if flap == 4:
            opened = server.num_fds()
    assert net[0].hits + net[1].hits >= 30
    status = site.all_here()
    assert status["counts"].get("gone", 0) <= 30
    site.until(lambda status: server.num_fds() <= opened + 4)
    site.ends()


@pytest.mark.soak
def test_a_long_partition_heals_promptly(tmp_path, stack, net):
    """The reconnection delay must not grow with the length of the partition."""
    site = Wide(tmp_path, stack, net, seconds=0.02)
    site.all_here()
    net.cut([0], [1])
    site.until(lambda status: state(status, "w1") is None)
    time.sleep(40.0)
    assert net[0].hits + net[1].hits > 0
    net.heal()
    healed_s = time.monotonic()
    site.all_here()
    assert time.monotonic() - healed_s < 10.0
    site.ends()


@pytest.mark.soak
@pytest.mark.parametrize(("rate", "dim"), [("1mbit", 2**16), ("8mbit", 250_000)])
def test_a_slow_link_causes_no_false_failures(tmp_path, stack, net, rate, dim):
    """Models of 0.5 and 2 MB each take seconds to transfer."""
    for host in (1, 2):
        net[host].limit(rate)
    task = f"quadratic({dim}, noise=0.3, workers=3)"
    site = Wide(tmp_path, stack, net, task=task, work=ONE_STEP, every=10_000)
    status = site.all_here()
    assert min(net[1].held_up, net[2].held_up) > 100
    assert status["counts"].get("gone", 0) == 0
    assert status["resends"] == 0  # nothing in flight was retransmitted
    site.ends()


LOOP = """
import torch
import offbeat
model = torch.nn.Linear({dim}, 1, bias=False)
steps = torch.optim.SGD(model.parameters(), lr=0.01)
with offbeat.join({address!r}, model, steps, name={name!r}, keys={keys!r}) as run:
    while run.step():
        pass
"""


class Loop(Wide):
    """A training loop whose model has ``dim`` four-byte values."""

    dim = 2**18

    def join(self, name, address=None):
        facts = {"dim": self.dim, "address": self.address, "name": name, "keys": str(self.keys)}
        process = subprocess.Popen([sys.executable, "-c", LOOP.format(**facts)])
        self.stack.callback(finish, process)
        return process


@pytest.mark.wide
def test_a_training_loop_can_join_over_a_slow_link(tmp_path, stack):
    """One chunk of its model takes longer than the silence timeout."""
    net = stack.enter_context(Net(2))
    net[1].limit("4mbit")
    site = Loop(tmp_path, stack, net, task=f"external({Loop.dim})", work="own-loop(steps=2)")
    status = site.until(lambda status: status["jobs"] >= 2)
    assert net[1].held_up > 100
    assert status["counts"].get("gone", 0) == 0
    assert status["resends"] == 0


@pytest.mark.soak
def test_a_slow_reader_blocks_nobody(tmp_path, stack, net):
    task = f"quadratic({2**16}, noise=0.3, workers=3)"
    site = Wide(tmp_path, stack, net, task=task, work=ONE_STEP, every=10_000)
    site.all_here()
    memory = psutil.Process(site.server.pid).memory_info
    before, jobs = memory().rss, site.goes_on()["jobs"]
    net[1].limit("1mbit")
    status = site.until(lambda status: status["jobs"] > jobs + 200)
    assert net[1].held_up > 100
    assert status["counts"].get("gone", 0) == 0
    assert memory().rss < before + 100 * 2**20
    site.ends()


@pytest.mark.soak
def test_five_hundred_silent_connections_from_another_host(tmp_path, stack, net):
    site = Wide(tmp_path, stack, net)
    site.all_here()
    with net[1].entered():
        silent = [socket.create_connection((net[0].address, PORT)) for _ in range(500)]
    for one in silent:
        stack.callback(one.close)
    end_s = time.monotonic() + 10.0
    for one in silent:  # the server closes each one
        one.settimeout(max(0.01, end_s - time.monotonic()))
        while one.recv(4096):
            pass
    assert site.goes_on()["counts"].get("gone", 0) == 0
    site.ends()


TIRED = """
import time
from pathlib import Path
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.engines.zmq import worker
compute = Runner.compute
def tired(self, orders):
    time.sleep({seconds})
    return compute(self, orders)
Runner.compute = tired
worker.Worker({address!r}, {name!r}, Path({keys!r})).run()
"""
MBIT = 125_000 * 1448 / (1514 + 33)  # bytes per second, excluding headers and acknowledgements


class Unequal(Wide):
    """Workers with the given ``seconds`` per job."""

    seconds = 0.3, 0.2, 0.5

    def join(self, name, address=None):
        facts = {"seconds": self.seconds[int(name[1:]) - 1], "keys": str(self.keys), "name": name}
        code = TIRED.format(address=self.address, **facts)
        process = subprocess.Popen([sys.executable, "-c", code])
        self.stack.callback(finish, process)
        return process


@pytest.mark.soak
def test_emulated_links_take_as_long_as_real_ones(tmp_path, stack):
    """A hundred 256 KiB updates travel over unequal links and the server's shared port."""
    net, rates, port = stack.enter_context(Net(4)), [16, 8, 4], 12
    for host, rate in enumerate([port, *rates]):
        net[host].limit(f"{rate}mbit")
    task = "quadratic(32768, noise=0.3, workers=3)"
    site = Unequal(tmp_path, stack, net, task=task, work=ONE_STEP, every=10_000, steps=120)
    done(site.server)
    assert min(net[host].held_up for host in range(4)) > 100
    lines = {"bandwidth": [rate * MBIT for rate in rates], "shared": {"server": port * MBIT}}
    fleet = offbeat.Fleet(workers=3, speeds=[*site.seconds], links={"name": "direct", **lines})
    ends = {"work": ONE_STEP, "stop": {"steps": 120}, "evaluate": {"steps": 120}}
    emulated = offbeat.run(task, "pure(lr=0.01)", fleet, **ends).trace
    real = read_trace(site.out / "trace.jsonl")
    took, expected = (get_column(trace, "time_s")[[15, 115]] for trace in (real, emulated))
    print(f"100 updates took {took[1] - took[0]:.2f} s, emulated {expected[1] - expected[0]:.2f} s")
    assert took[1] - took[0] == pytest.approx(expected[1] - expected[0], rel=0.1)
