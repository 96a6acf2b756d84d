"""The real server and worker protocols on a simulated network, determined by one seed.

Every message travels as bytes and may be dropped, duplicated, delayed, reordered or blocked by a
partition. Workers and the server are killed, frozen and restarted, the server from its last
checkpoint. ``python tests/support/simnet.py SEED`` prints a seed's faults and repeats its run.
"""

import copy
import heapq
import random
import sys
from typing import NamedTuple

import numpy as np

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.runtime.compute.backend import JobFailed, ProcessLost, ProcessReady
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import Liveness
from offbeat.runtime.network.protocol import wire
from offbeat.runtime.network.protocol.channel import MAX_QUEUED, WINDOW
from offbeat.runtime.network.protocol.messages import kinds
from offbeat.runtime.network.protocol.server import SERVER, ServerProtocol
from offbeat.runtime.network.protocol.worker import WorkerProtocol
from offbeat.workers.work.compressed import SENT

D = 6
X0 = np.zeros(D)
TOP = COMPRESSORS.parse("topk(2)")
STEP_S = 0.1  # interval between a process's timer ticks
MAX_EVENTS = 200_000
PIECE_BYTES, INLINE_BYTES = wire.PIECE_BYTES, wire.INLINE_BYTES
CALM_S = 90.0  # a run must finish within this many seconds of the last fault


class Fault(NamedTuple):
    """A fault's kind, start time, target and duration."""

    at_s: float
    kind: str
    node: str
    for_s: float


def gradient(x, shard, draw, memory):
    """Return a job's result, which is the same wherever it is computed."""
    return 0.25 * x + np.sin(1.0 + shard + 10.0 * draw + np.arange(D)) + 0.125 * memory


def difference(x, shard, draw, sent):
    """Return the compressed difference between the result and what was already sent."""
    return TOP.compress(gradient(x, shard, draw, 0.0) - sent)


class Run:
    """The server's application, which applies results, assigns jobs and keeps a log."""

    def __init__(self, n, target, kept):
        self.n, self.target, self.name = n, target, kept
        self.x, self.step, self.serial = X0.copy(), 0, 0
        self.draws = [0] * n
        self.sent = {}  # serial -> job
        self.worker_state = {}  # worker -> memory
        self.unaware = set(range(n))
        self.applied = []  # (job, worker state, payload)
        self.cancelled = set()

    def begin(self, hub, now_s):
        for worker in range(self.n):
            self.assign(worker, hub, now_s)

    def assign(self, worker, hub, now_s):
        x = self.x.copy()
        x.flags.writeable = False
        job = Job(self.serial, worker, self.draws[worker], x, self.step)
        self.serial += 1
        self.draws[worker] += 1
        self.submit(job, hub, now_s)

    def submit(self, job, hub, now_s):
        job.worker_state = None
        if job.worker in self.unaware:
            job.worker_state = {self.name: self.worker_state.get(job.worker, np.zeros((1, D)))}
            self.unaware.discard(job.worker)
        self.sent[job.serial] = job
        hub.submit(job, now_s)

    def hear(self, event, hub, now_s, g):
        if isinstance(event, Job):
            if self.sent.pop(event.serial, None) is None:
                return
            assert np.isfinite(event.loss)
            memory = self.worker_state.get(event.worker, np.zeros((1, D)))
            update = event.payload
            if self.name == SENT:  # every result belongs to a job that was sent
                assert not event.worker_state
                self.worker_state[event.worker] = memory + update
                update = self.worker_state[event.worker][0]
            else:
                self.worker_state[event.worker] = event.worker_state["memory"].copy()
            self.applied.append((event, memory, event.payload.copy()))
            self.x = self.x - 0.125 * update
            self.step += 1
            if self.step < self.target:
                self.assign(event.worker, hub, now_s)
        elif isinstance(event, JobFailed):
            if event.job.serial in self.sent:
                self.unaware.add(event.job.worker)
                self.submit(event.job, hub, now_s)
        elif isinstance(event, ProcessLost):
            self.unaware.add(event.worker)
        elif isinstance(event, ProcessReady):
            self.unaware.add(event.worker)
            mine = [job for _, job in sorted(self.sent.items()) if job.worker == event.worker]
            for job in mine:
                if g.random() < 0.2:  # as a method that cancels jobs would
                    del self.sent[job.serial]
                    hub.cancel(job, now_s)
                    self.cancelled.add(job.serial)
                    self.assign(job.worker, hub, now_s)
                else:
                    self.submit(job, hub, now_s)


class Process:
    """A worker that computes one job at a time."""

    def __init__(self, world, node):
        world.nonces += 1
        self.nonce = world.nonces
        self.node, self.address = node, f"{node}/{self.nonce}".encode()
        self.spoke = WorkerProtocol(node, self.nonce, "1", "here", world.local_s(node))
        self.busy = None
        self.memory = {}  # by worker


class World:
    """One simulated run, fully determined by ``seed``."""

    def __init__(self, seed):
        g = self.g = random.Random(seed)
        self.now_s, self.events, self.count, self.nonces = 0.0, [], 0, 0
        self.n = g.randint(1, 4)
        self.drop, self.double = g.choice([0, 0, 0.02, 0.2]), g.choice([0, 0.05, 0.5])
        self.jitter_s = g.choice([0.001, 0.02, 0.2])
        self.raises, self.spoils = g.choice([0, 0, 0.02]), g.choice([0, 0, 0.01])
        self.compute_s = g.choice([0.01, 0.3, 2.0])
        wire.PIECE_BYTES = g.choice([20, PIECE_BYTES])  # half of the runs have large models
        self.nodes = [f"w{i}" for i in range(self.n + g.randint(0, 1))]
        # Half of the runs compress updates, and half of those send arrays in separate frames.
        self.name = random.Random(seed + 0.5).choice(["memory", SENT])
        wire.INLINE_BYTES = random.Random(seed + 0.25).choice([0, INLINE_BYTES])
        self.kinds = kinds(X0, {self.name: np.zeros((1, D))})
        self.faults = self.plan()
        self.offsets = {node: g.uniform(0, 1e5) for node in [SERVER, *self.nodes]}
        self.blocked = set()  # (from, to)
        self.frozen = {}  # node -> until
        self.links = {}  # id of a channel -> its last acknowledged number
        self.happened = dict.fromkeys(("drop", "double", "kill", "server", "freeze", "cut"), 0)
        self.run, self.saved = Run(self.n, g.randint(20, 60), self.name), None
        self.incarnations = {}
        self.hub = None
        self.processes = {}
        self.seen = set()  # incarnations of members
        self.totals = {}  # from earlier servers

    def plan(self):
        g, faults, at_s = self.g, [], 1.0
        for _ in range(g.randint(0, 6)):
            at_s += g.expovariate(0.5)
            kind = g.choice(["kill", "kill", "server", "freeze", "cut", "deaf", "mute", "clog"])
            node = SERVER if kind == "server" else g.choice(self.nodes)
            if kind == "freeze" and g.random() < 0.3:
                node = SERVER
            faults.append(Fault(at_s, kind, node, g.choice([0.3, 1.2, 4.0, 10.0])))
        return faults

    # -- The event loop ----------------------------------------------------------------------------

    def local_s(self, node):
        return self.now_s + self.offsets[node]

    def at(self, delay_s, node, call, *args):
        self.count += 1
        heapq.heappush(self.events, (self.now_s + delay_s, self.count, node, call, args))

    def go(self):
        """Process events until the run reaches its target."""
        self.boot_server()
        for node in self.nodes:
            self.at(self.g.random(), node, self.boot, node)
        for fault in self.faults:
            self.at(fault.at_s, None, self.strike, fault)
        end_s = max([f.at_s + f.for_s for f in self.faults], default=0.0) + CALM_S
        pieces = 16 if wire.PIECE_BYTES == PIECE_BYTES else 80
        end_s += self.run.target * (4 * self.compute_s + 20 * self.jitter_s + pieces * self.drop)
        handled = 0
        while self.run.step < self.run.target:
            handled += 1
            assert handled < MAX_EVENTS, "events without end"
            self.now_s, _, node, call, args = heapq.heappop(self.events)
            assert self.now_s < end_s, f"{self.run.step} of {self.run.target} by {end_s:.0f} s"
            if node in self.frozen:
                self.at(self.frozen[node] - self.now_s, node, call, *args)
                continue
            call(*args)
            self.check()
        self.check_replay()
        return self

    def boot_server(self):
        incarnation = self.incarnations[SERVER] = self.incarnations.get(SERVER, 0) + 1
        self.hub = ServerProtocol(
            "run", "text", self.kinds, self.n, incarnation, Liveness(1.0), "1"
        )
        if self.saved is not None:
            self.run = copy.deepcopy(self.saved)
        self.run.unaware = set(range(self.n))
        if not self.run.serial:
            self.run.begin(self.hub, self.local_s(SERVER))
        self.at(0, SERVER, self.server_tick, incarnation)
        self.save(incarnation)

    def save(self, incarnation):
        if incarnation != self.hub.incarnation:
            return
        self.saved = copy.deepcopy(self.run)
        self.at(1.5, SERVER, self.save, incarnation)

    def boot(self, node):
        self.processes[node] = process = Process(self, node)
        self.at(0, node, self.worker_tick, process)

    def server_tick(self, incarnation):
        if incarnation != self.hub.incarnation:
            return
        self.hub.tick(self.local_s(SERVER))
        self.serve()
        self.at(STEP_S, SERVER, self.server_tick, incarnation)

    def worker_tick(self, process):
        if self.processes.get(process.node) is not process:
            return
        process.spoke.tick(self.local_s(process.node))
        self.work(process)
        self.at(STEP_S, process.node, self.worker_tick, process)

    # -- Processes ---------------------------------------------------------------------------------

    def serve(self):
        """Pass events to the server's application, and send its messages."""
        hub = self.hub
        while hub.events:
            events, hub.events = hub.events, []
            for event in events:
                self.run.hear(event, hub, self.local_s(SERVER), self.g)
        for address, frames in hub.outbox:
            self.send(SERVER, address.decode().split("/")[0], frames, address)
        hub.outbox.clear()
        assert not hub.cuts, hub.notes

    def work(self, process):
        spoke, now_s = process.spoke, self.local_s(process.node)
        if spoke.error is not None:
            raise AssertionError(spoke.error)
        if spoke.welcome is not None:
            process.memory = {}
            spoke.ready(self.kinds, now_s)
        if spoke.state != "working":
            process.memory = {}
        if process.busy is None and (job := spoke.take()) is not None:
            if job.worker_state is not None:
                process.memory[job.shard] = job.worker_state[self.name]
            process.busy = job, process.memory[job.shard]
            self.at(self.g.expovariate(1 / self.compute_s), process.node, self.computed, process)
        for frames in spoke.outbox:
            self.send(process.node, SERVER, frames, process.address)
        spoke.outbox.clear()

    def computed(self, process):
        if self.processes.get(process.node) is not process:
            return
        (job, memory), process.busy = process.busy, None
        spoke, now_s = process.spoke, self.local_s(process.node)
        if self.g.random() < self.raises:
            spoke.failed(job, "the test's own", now_s)
        else:
            if self.name == SENT:
                message = difference(job.x, job.shard, job.draw, memory[0])
                (payload,), kept, told = message.encode(), memory + message.dense(), {}
            else:
                payload = gradient(job.x, job.shard, job.draw, memory[0])
                kept = (memory + payload) / 2
                told = {"memory": kept}
            if process.memory.get(job.shard) is memory:
                process.memory[job.shard] = kept
            if self.spoils and self.g.random() < self.spoils:
                self.garble(process)
            spoke.answer(job.set_result(1.0, payload, told), now_s)
        self.work(process)

    def garble(self, process):
        """Send random bytes from a client that is not part of the run."""
        before = self.run.x.tobytes()
        hub, now_s = self.hub, self.local_s(SERVER)
        hub.receive(b"nobody", None, [self.g.randbytes(self.g.randint(0, 40))], now_s)
        answered = [post for post in hub.outbox if post[0] == b"nobody"]
        assert len(hub.cuts) + len(answered) == 1
        hub.cuts.clear()
        hub.outbox = [post for post in hub.outbox if post[0] != b"nobody"]
        assert self.run.x.tobytes() == before

    # -- The network -----------------------------------------------------------------------------

    def send(self, src, dst, frames, address):
        g = self.g
        if g.random() < self.drop:
            self.happened["drop"] += 1
            return
        copies = 1
        if g.random() < self.double:
            self.happened["double"] += 1
            copies = 2
        whole = [bytes(frame) for frame in frames]
        for _ in range(copies):
            delay_s = 0.0005 + g.expovariate(1 / self.jitter_s)
            self.at(delay_s, dst, self.deliver, src, dst, whole, address)

    def deliver(self, src, dst, frames, address):
        if (src, dst) in self.blocked:
            self.happened["drop"] += 1
            return
        if dst == SERVER:
            self.hub.receive(address, None, frames, self.local_s(SERVER))
            self.serve()
            return
        process = self.processes.get(dst)
        if process is not None and process.address == address:
            process.spoke.receive(frames, self.local_s(dst))
            self.work(process)

    # -- Faults ----------------------------------------------------------------------------------

    def strike(self, fault):
        kind, node = fault.kind, fault.node
        if kind == "kill":
            self.happened["kill"] += self.processes.pop(node, None) is not None
            self.at(fault.for_s, None, self.boot, node)
        elif kind == "server":
            self.happened["server"] += 1
            self.boot_server()
        elif kind == "freeze":
            self.happened["freeze"] += 1
            self.frozen[node] = max(self.now_s + fault.for_s, self.frozen.get(node, 0.0))
            self.at(fault.for_s, None, self.thaw, node)
        else:  # clog some links, each for its own duration
            self.happened["cut"] += 1
            both = {(node, SERVER), (SERVER, node)}
            ways = {"deaf": {(SERVER, node)}, "mute": {(node, SERVER)}}.get(kind, both)
            self.blocked |= ways
            length_s = fault.for_s * (self.g.random() if kind == "clog" else 1)
            self.at(length_s, None, self.heal, ways)

    def thaw(self, node):
        if self.frozen.get(node, np.inf) <= self.now_s + 1e-9:
            del self.frozen[node]

    def heal(self, ways):
        self.blocked -= ways

    # -- Invariants ------------------------------------------------------------------------------

    def check(self):
        hub, run, jobs = self.hub, self.run, self.hub.jobs
        # I1: every job is accepted, cancelled or outstanding, in the protocol and in the run.
        assert jobs.assigned == jobs.counts["accepted"] + jobs.counts["taken back"] + len(
            jobs.outstanding
        )
        assert run.serial == len(run.applied) + len(run.sent) + len(run.cancelled)
        # I2: the number of jobs in the system equals the concurrency.
        assert len(jobs.outstanding) <= len(run.sent) <= self.n
        # I5: the model is finite.
        assert np.isfinite(run.x).all()
        ends = [(s.link, s.node) for s in hub.members.values()]
        ends += [(p.spoke._link, p.node) for p in self.processes.values()]
        for link, _ in ends:
            # I6: a channel's delivered count never decreases.
            assert link.acknowledged >= self.links.get(id(link), (0, None))[0]
            self.links[id(link)] = link.acknowledged, link
            # I7: nothing grows without limit.
            assert len(link._in_flight) <= WINDOW
            assert link.held <= WINDOW
            assert len(link._queue) <= MAX_QUEUED
        for seat in hub.members.values():
            known = self.incarnations.get((hub.incarnation, seat.node), 0)
            assert seat.incarnation >= known
            self.incarnations[hub.incarnation, seat.node] = seat.incarnation
        for process in self.processes.values():
            assert len(process.spoke.jobs) <= self.n

    def check_replay(self):
        """I8: recomputing the applied updates without faults gives the same model."""
        serials = [job.serial for job, *_ in self.run.applied]
        assert len(set(serials)) == len(serials)  # nothing was applied twice
        x, sent = X0.copy(), {}
        for job, memory, payload in self.run.applied:
            given = job.x, job.shard, job.draw, memory[0]
            if self.name == SENT:
                again = difference(*given).dense()
                update = sent[job.worker] = sent.get(job.worker, 0.0) + again
            else:
                again = update = gradient(*given)
            np.testing.assert_array_equal(again, payload)
            x = x - 0.125 * update
        np.testing.assert_array_equal(x, self.run.x)


def simulate(seed):
    """Perform one run. On failure, report the command that repeats it."""
    world = World(seed)
    try:
        return world.go()
    except Exception as error:
        raise AssertionError(
            f"seed {seed} fails; repeat it with\n"
            f"    python tests/support/simnet.py {seed}\nafter {world.faults}"
        ) from error
    finally:
        wire.PIECE_BYTES, wire.INLINE_BYTES = PIECE_BYTES, INLINE_BYTES


if __name__ == "__main__":
    done = simulate(int(sys.argv[1]))
    print(*done.faults, sep="\n")
    print(done.happened, f"{done.now_s:.1f} s", done.hub.counts)
