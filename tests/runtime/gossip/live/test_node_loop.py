"""The node loop, driven by several threads."""

import sys
import threading
import time
from dataclasses import replace

import numpy as np
import pytest
from canonical import METHODS, N, canonical
from simulated import experiment
from threaded import Threaded, Threads

import offbeat
from offbeat.core.errors import ComputeError
from offbeat.runtime.gossip.live.driver import GossipDriver, ProcessStatus
from offbeat.runtime.gossip.live.messages import Envelope, NodeReport, Transmitted
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.gossip.node.node import HELLO
from offbeat.runtime.gossip.node.parts import REGULAR
from offbeat.runtime.run.records import Records

NOISY = canonical(noise=0.1)


@pytest.fixture
def often():
    """Make threads switch as often as possible."""
    before_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before_s)


def run(method, engine, fleet=f"{N} 1..3", topology="ring", task=NOISY, **more):
    more = {"stop": {"steps": 20}, "evaluate": {"steps": 10}, "seed": 0, "pace": 1e-3, **more}
    return offbeat.run(task, method, fleet, topology, engine=engine, **more)


@pytest.mark.each(13)
@pytest.mark.parametrize("name", METHODS)
def test_any_thread_interleaving_matches_the_virtual_run(name, often):
    whole = run(METHODS[name], "virtual", pace=1.0)
    for actors in (2, N):
        ours = run(METHODS[name], Threads(actors))
        np.testing.assert_allclose(ours.x, whole.x, rtol=0, atol=1e-12)
        for key in ("messages", "bytes"):
            assert ours.facts[key] == whole.facts[key]


class Resting(GossipDriver):
    """Counts the nodes that still have messages in flight when all are reported as paused."""

    rested = busy = 0

    def _pause(self):
        super()._pause()
        self.rested += 1
        nodes = [node for loop in self._backend.loops for node in loop.nodes.values()]
        self.busy += sum(not node.is_paused for node in nodes)


@pytest.mark.wide
def test_a_paused_node_pauses_again_after_answering_an_exchange(tmp_path):
    """One node pauses first. The other then offers an exchange, so a reply is in flight."""
    engine = Threads(2, watch_s=1.0, driver=Resting)
    task = offbeat.workers.tasks.quadratic(5, workers=2, noise=0.1)
    fleet = offbeat.Fleet(workers=2, speeds=[0.03, 0.3], latency_s=0.05)
    options = {"mode": "asynchronous", "pace": 1.0, "stop": {"seconds": 0.65}}
    folder = tmp_path / "run"
    result = run("dsgd(lr=0.1)", engine, fleet, "complete", task, folder=folder, **options)
    assert engine.loop.rested == 2
    assert engine.loop.busy == 0
    again = offbeat.replay(tmp_path / "run", task=task)
    np.testing.assert_array_equal(again.x, result.x)


class Bringing(Threaded):
    """Counts the gradients that a delivering thread computes during each delivery."""

    computed = ()

    def _bring(self, process):
        mine = threading.current_thread()
        while (parcels := self._inboxes[process].get()) is not None:
            before = LONG.by.count(mine)
            self.loops[process].deliver_and_process(parcels)
            self.computed = (*self.computed, LONG.by.count(mine) - before)


class Long:
    """A task with slow gradients. ``by`` lists the threads that computed them."""

    spec = None
    workers, dim = N, NOISY.dim

    def __init__(self):
        self.by = []

    def initial(self, seed):
        return NOISY.initial(seed)

    def evaluate(self, x):
        return NOISY.evaluate(x)

    def gradient(self, x, worker, draw):
        time.sleep(0.02)
        self.by.append(threading.current_thread())
        return NOISY.gradient(x, worker, draw)


LONG = Long()


@pytest.mark.wide
def test_a_delivering_thread_is_not_borrowed_for_several_jobs():
    """Commands and queries would have to wait for it."""
    engine = Threads(2, carrier=Bringing)
    run("dsgd(lr=0.03)", engine, f"{N} real", "complete", LONG, pace=1.0)
    assert max(engine.carrier.computed) == 1


def test_the_run_fails_if_only_joining_processes_remain():
    """Both processes are replaced, and the second dies before the first has the run's model."""
    made = experiment(NOISY, METHODS["dsgd"], "ring")
    carrier = Threaded(made, 2, 0.1)
    carrier.send = lambda process, *commands: None
    driver = GossipDriver(made, carrier, Records(made.fleet, None))

    def reports(slot, nodes):
        report = NodeReport()
        report.began, report.rounds = True, dict.fromkeys(nodes, 5)
        driver._on_report(slot, report)

    one, other = driver._slots
    reports(one, one.nodes)
    reports(other, other.nodes)
    driver._on_process_lost(one, "killed")
    reports(one, [])
    with pytest.raises(ComputeError, match="all nodes that had the run's model have failed"):
        driver._on_process_lost(other, "killed")


def test_a_dead_process_frees_its_share_of_shared_links():
    """Two 100-byte messages share 100 bytes per second. The first one's sender dies after 1 s."""
    links = f"direct(regions={{'a': [0], 'b': {[*range(1, N)]}}}, shared={{'a': 100.0}})"
    fleet = offbeat.Fleet(workers=N, links=links)
    made = replace(experiment(NOISY, METHODS["dsgd"], "complete"), fleet=fleet)
    carrier, said, clock = Threaded(made, N, 0.1), [], [0.0]
    carrier.send = lambda process, *commands: said.extend(commands)
    carrier.replace = lambda *process: None
    driver = GossipDriver(made, carrier, Records(fleet, None))
    driver._clock_s = lambda: clock[0]
    driver._rounds = dict.fromkeys(range(N), 0)
    driver._sent = [(1, 0, 7, 100, 0.0), (2, 0, 8, 100, 0.0)]
    for slot in driver._slots:
        slot.status = ProcessStatus.RUNNING
    for clock[0] in (1.0, 1.4, 1.6):
        driver._simulate_links()
        assert said == ([Transmitted(2, 0, 8, 1.5)] if clock[0] == 1.6 else [])
        if clock[0] == 1.0:
            driver._on_process_lost(driver._slots[1], "killed")


# -- Pausing ---------------------------------------------------------------------------------------


class Slow(Long):
    """A task whose gradients take longer than the silence timeout."""

    def gradient(self, x, worker, draw):
        time.sleep(0.3)
        return NOISY.gradient(x, worker, draw)


@pytest.mark.wide
def test_a_checkpoint_waits_for_a_slow_job(monkeypatch, tmp_path):
    monkeypatch.setattr(Threaded, "silence_limit_s", 0.2)
    monkeypatch.setattr("offbeat.runtime.compute.watchdog.SILENCE_LIMIT_S", 0.0)
    engine = Threads(N, watch_s=0.02, driver=Resting)
    saved = {"folder": tmp_path / "run", "record": {"save_every_s": 0.1}, "stop": {"steps": 3}}
    run("dsgd(lr=0.03)", engine, f"{N} real", task=Slow(), pace=1.0, **saved)
    assert engine.loop.rested > 2
    assert engine.loop.busy == 0


class Mute(GossipDriver):
    """A backend on which node 3 is alive but stops reporting."""

    def _on_report(self, slot, report):
        if slot.nodes != [3]:
            super()._on_report(slot, report)


def test_a_silent_process_times_out(monkeypatch):
    monkeypatch.setattr(Threaded, "silence_limit_s", 0.2)
    monkeypatch.setattr("offbeat.runtime.compute.watchdog.SILENCE_LIMIT_S", 0.0)
    with pytest.raises(ComputeError, match="node 3 failed: its process was silent"):
        run("dsgd(lr=0.03)", Threads(N, watch_s=0.02, driver=Mute))


# -- Lost messages ---------------------------------------------------------------------------------


class Pair:
    """Two nodes in separate loops that have finished their rounds. ``lose`` drops messages."""

    def __init__(self, lose):
        self.lost, self.lose = [], lose
        task = canonical(n=2, noise=0.1)
        made = replace(experiment(task, METHODS["dsgt"], "complete"), pace=1e-3)
        self.ends = [NodeLoop(made, [i], self.carry) for i in range(2)]
        for end in self.ends:
            end.begin(0.0, 3)

    def carry(self, parcels):
        for parcel in parcels:
            if self.lose(parcel) and not self.lost:
                self.lost.append(parcel)
            else:
                self.ends[parcel.to].deliver([parcel])

    def until(self, condition):
        end_s = time.monotonic() + 10.0
        while not all(condition(end, i) for i, end in enumerate(self.ends)):
            assert time.monotonic() < end_s, "it did not happen in time"
            time.sleep(0.01)

    def end(self):
        for end in self.ends:
            end.end(10.0)


def rests(end, i):
    return end.report(0.0).rests


@pytest.fixture
def soon(monkeypatch):
    monkeypatch.setattr("offbeat.runtime.gossip.live.node_dispatcher.RETRANSMIT_S", 0.2)
    monkeypatch.setattr("offbeat.runtime.gossip.live.event_queue.MAX_SLEEP_S", 0.05)


@pytest.mark.parametrize("far", [1, 2])
def test_a_finished_node_retransmits_a_lost_greeting(soon, far):
    """Otherwise one end would have undone the exchanges and the other would not."""
    pair = Pair(lambda parcel: parcel.kind == HELLO and parcel.items[0][2] == far)
    pair.until(rests)
    pair.ends[0].notify("down", 1)
    pair.ends[0].notify("up", 1)
    pair.until(lambda end, i: end.nodes[i].counts["opened"])
    pair.end()
    assert len(pair.lost) == 1


def test_a_finished_node_retransmits_its_last_message(soon):
    pair = Pair(lambda parcel: parcel.kind == REGULAR and parcel.number == 2)
    pair.until(rests)
    pair.end()
    assert len(pair.lost) == 1
    assert [end.nodes[i].round for i, end in enumerate(pair.ends)] == [3, 3]


# -- Ending ----------------------------------------------------------------------------------------


def alone(carry):
    return NodeLoop(experiment(NOISY, METHODS["dsgd"], "ring"), [0], carry)


def test_nothing_is_handled_or_sent_after_the_end():
    sent, started = [], threading.Event()
    ours = alone(lambda parcels: (sent.append(parcels), started.set()))
    ours.begin(0.0, 2)
    assert started.wait(10.0)
    envelopes = [Envelope(0, 1, 0, 0, "mail", 0, (NOISY.initial(0),))]
    with ours._turn_lock:  # while it sleeps
        ours._events.put(ours._mark_ended)
        ours.deliver(envelopes)
    ours.end(10.0)
    ours.deliver_and_process(envelopes)
    assert not ours._thread.is_alive()
    assert ours.nodes[0].inbox == {}
    assert len(sent) == 1


def test_a_loop_that_never_began_can_end():
    ours = alone(lambda parcels: None)
    ours.end(1.0)
    assert not ours._thread.is_alive()


@pytest.mark.wide
def test_a_state_includes_all_jobs_reported_with_it():
    """Otherwise a resumed run would repeat the last job."""
    made = experiment(NOISY, METHODS["dsgd"], "ring", mode="asynchronous")
    loop = NodeLoop(made, range(N), lambda parcels: None)
    loop.begin(0.0, limit=10**6)
    loop.query(0, "state")
    rows = []
    while not (report := loop.report(0.01)).answers:
        rows += report.rows
    loop.end()
    rounds = {i: state["node"]["fields"]["round"] for i, state in report.answers[0].items()}
    assert rounds == report.rounds
    assert sum(rounds.values()) == len(rows + report.rows)
