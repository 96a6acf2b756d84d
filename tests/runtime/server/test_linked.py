"""Runs with simulated links: server and gossip methods, under virtual and real clocks."""

import time

import networkx as nx
import numpy as np
import pytest
from servers import WORKS, make
from threaded import Threads

import offbeat
from offbeat.algorithms.server import pure
from offbeat.runtime.compute.backend import ComputeBackend
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.engines.contract import Engine
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.settings import Evaluate, Stop
from offbeat.runtime.run.records import get_column
from offbeat.runtime.server.linked import LinkedLiveScheduler
from offbeat.workers.fleet.links import describe_switch
from offbeat.workers.tasks import quadratic

TASK = "quadratic(5, noise=0.3)"
ALIKE = "latency_s=0.1{0}bandwidth=400.0{0}jitter_s=0.01"
REGIONS = "regions={'a': [0, 1, 2, 3, 4], 'b': [5, 6, 7]}"
UNEQUAL = (
    f"8 lognormal(1.0) links=direct(latency_s=[0.05, 0.2], bandwidth=[900.0, 400.0], {REGIONS}, "
    "jitter_s=0.01, shared={'b': 200.0, 'server': 600.0})"
)
GOSSIP = [
    ("dsgd(lr=0.02)", {"topology": "ring"}),
    ("choco(lr=0.02)", {"topology": "ring", "mode": "asynchronous"}),
]


@pytest.mark.each(3)
@pytest.mark.parametrize(("method", "options"), [("pure", {}), ("rennala(batch=3)", {}), *GOSSIP])
@pytest.mark.parametrize("wide", ["", ", shared={'a': 1e15}"])
def test_one_link_class_matches_scalar_latency_and_bandwidth(method, options, wide):
    links = f"direct({ALIKE.format(', ')}, {REGIONS}{wide})"
    fleets = f"8 1..4 {ALIKE.format(' ')}", f"8 1..4 links={links}"
    old, new = (offbeat.run(TASK, method, f, stop={"steps": 40}, **options) for f in fleets)
    np.testing.assert_array_equal(new.x, old.x)
    np.testing.assert_allclose(new.trace, old.trace, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("wide", ["", ", shared={'a': 1e15}"])
def test_absences_over_links_match_those_with_scalar_settings(wide):
    links = f"direct({ALIKE.format(', ')}, {REGIONS}{wide})"
    away = "availability=failures(20, 5) on_outage=lose"
    fleets = f"8 1..4 {ALIKE.format(' ')} {away}", f"8 1..4 links={links} {away}"
    ends = {"topology": "ring", "stop": {"steps": 40}}
    old, new = (offbeat.run(TASK, "dsgd(lr=0.02)", fleet, **ends) for fleet in fleets)
    assert len(new.trace) < 8 * 40
    np.testing.assert_array_equal(new.x, old.x)
    np.testing.assert_allclose(new.trace, old.trace, rtol=1e-12, atol=1e-12)


def test_an_absent_node_frees_its_share_of_shared_links():
    """48-byte messages cross a 20 bytes/s border each way: two take 4.8 s, and one takes 2.4 s."""
    graph = nx.empty_graph(4)
    graph.add_edges_from([(0, 2), (1, 3)])
    pairs = offbeat.topologies.from_networkx(graph, allow_disconnected=True)
    away = [offbeat.Outage(worker=1, from_s=6.5, to_s=12.0)]
    links = "direct(regions={'a': [0, 1], 'b': [2, 3]}, shared={'a': 20.0})"
    fleet = offbeat.Fleet(workers=4, speeds=1.0, links=links, outages=away, on_outage="lose")
    trace = offbeat.run(TASK, "dsgd", fleet, pairs, stop={"steps": 4}).trace
    starts = {(int(row[2]), int(row[1])): row[5] for row in trace}
    # Node 1 would have started job 3 at 11.6. Nodes 0 and 2 use the border, and 3 is isolated.
    third, fourth = ({i: s for (k, i), s in starts.items() if k == job} for job in (3, 4))
    assert third == pytest.approx({0: 9.2, 2: 9.2, 3: 6.8})
    # Node 1 sends from 11.6, when node 0 has 20 bytes left. In the other direction, 3 began at 7.8.
    assert fourth == pytest.approx({0: 14.0, 1: 13.0, 2: 13.6, 3: 15.0})


def test_jobs_cannot_be_backdated_over_links():
    """A window would restart its workers at the time of its last result."""
    method = "async-local-sgd(grace_s=5.0, charged=false)"
    options = {"work": WORKS["local-sgd"], "stop": {"steps": 8}}
    with pytest.raises(offbeat.ConfigError, match="cannot be backdated"):
        offbeat.run(TASK, method, "3 [1.0, 1.0, 9.0] links=direct(latency_s=0.1)", **options)


def test_workers_share_the_server_port():
    """Eight fast workers: their 40-byte models travel together, and then their updates."""
    fleet = "8 0.01 links=direct(shared={'server': 600.0})"
    trace = offbeat.run(TASK, "pure(lr=0.01)", fleet, stop={"steps": 400}).trace
    assert np.diff(get_column(trace, "time_s")[100:]).mean() == pytest.approx(
        2 * 40 / 600, rel=0.01
    )


@pytest.mark.parametrize(
    ("method", "workers", "job_s", "real_s"),
    [("shuffled", 2, 0.024, 0.186), ("pure", 8, 0.605, 0.866), ("minibatch", 4, 0.104, 0.643)],
)
def test_tcp_sharing_predicts_recorded_runs_behind_a_slow_link(method, workers, job_s, real_s):
    """``real_s`` is the time per job on ZeroMQ at 100 Mbit/s, where a message took 86 ms."""

    def predict(links):
        fleet = {"workers": workers, "speeds": job_s, "links": links}
        result = offbeat.run(TASK, method, fleet, stop={"gradients": 200}, evaluate={})
        return np.diff(get_column(result.trace, "time_s")[workers - 1 :: workers])[7:].mean()

    links = describe_switch(40 / 0.086)
    assert predict(links) == pytest.approx(real_s, rel=0.15)
    assert predict(links | {"sharing": "fair"}) == pytest.approx(job_s + 2 * workers * 0.086)


SERVED = [
    ("random", {}),
    ("ringmaster", {}),
    ("scaffold", {}),  # sends extra inputs to its workers
    ("fedbuff", {"work": "compressed(bernoulli(0.5))"}),
    ("local-sgd", {"work": WORKS["local-sgd"]}),
    ("halos", {"work": WORKS["halos"]}),  # its regional servers exchange messages
]


@pytest.mark.each(30)
@pytest.mark.parametrize("away", ["", "lose", "pause"])
@pytest.mark.parametrize(("method", "options"), [*SERVED, *GOSSIP])
@pytest.mark.parametrize("sharing", ["fair", "tcp"])
def test_resumed_and_replayed_runs_are_byte_identical(method, options, away, sharing, tmp_path):
    whole = run(method, options, away, tmp_path / "whole", 90, sharing)
    run(method, options, away, tmp_path / "cut", 31, sharing)
    for steps in (32, 90):
        cut = offbeat.resume(tmp_path / "cut", overrides=[f"stop.gradients={steps}"])
    np.testing.assert_array_equal(cut.x, whole.x)
    for file in ("metrics.jsonl", "trace.jsonl"):
        one, other = ((tmp_path / name / file).read_bytes() for name in ("whole", "cut"))
        assert one == other
    again = offbeat.replay(tmp_path / "cut")
    np.testing.assert_array_equal(again.x, whole.x)


def run(method, options, away, folder, gradients, sharing):
    made = method if "topology" in options else make(method)
    outages = [offbeat.Outage(worker=w, from_s=2.0 + w, to_s=5.0 + w) for w in (1, 6)]
    fleet = offbeat.Fleet.parse(UNEQUAL.replace("direct(", f"direct(sharing={sharing!r}, "))
    if away:
        fleet = offbeat.Fleet(**{**vars(fleet), "outages": outages, "on_outage": away})
    ends = {"stop": {"gradients": gradients}, "evaluate": {"gradients": 10}, "seed": 3}
    return offbeat.run(TASK, made, fleet, folder=folder, **ends, **options)


def test_a_halos_push_takes_a_round_trip():
    """40 bytes at 20 bytes/s between regions, instant within them. Every update is pushed."""
    lines = "bandwidth=[[1e9, 20.0], [10.0, 1e9]], regions={'a': [1], 'b': [0]}, server='a'"
    method = "halos(push=1, region_lr=0.1, region_buffer=1, region_momentum=0.0, buffer=1)"
    options = {"work": "local-steps(sgd, steps=1)", "stop": {"seconds": 7.5}}
    fleet = f"2 [1.0, 100.0] links=direct({lines})"
    result = offbeat.run(TASK, method, fleet, evaluate={"seconds": 0.25}, **options)
    steps = np.array([row["step"] for row in result.metrics])
    # Worker 0 is in b: pushed at 1 s, 4 s up and 2 s back. The next push follows its merge.
    times = np.array([row["time_s"] for row in result.metrics])
    assert times[steps.argmax()] == pytest.approx(5.0, abs=0.26)
    assert steps.max() == 1
    with pytest.raises(offbeat.ConfigError, match="3 regions have servers, and the fleet's links"):
        offbeat.run(TASK, "halos(regions=3)", "3 links=direct(regions={'a': [0, 1, 2]})", **options)


class Prompt(ComputeBackend):
    """A backend that returns every result immediately."""

    def __init__(self, task, work):
        self.runner, self.given = Runner(task, work), []

    def submit(self, job):
        self.given.append(job)

    def collect(self, timeout_s):
        given, self.given = self.given, []
        if not given:
            time.sleep(max(0.0, timeout_s))
        return self.runner.compute(given) if given else []

    def close(self):
        pass


@pytest.mark.parametrize("speeds", [1.0, "real"])
def test_a_real_clock_withholds_results_until_the_links_deliver_them(speeds):
    """Two 40-byte models over a 40 bytes/s port arrive after 2 s, and the updates 3 s later."""
    task, clock = quadratic(5, workers=2), [0.0]
    fleet = offbeat.Fleet(workers=2, speeds=speeds, links="direct(shared={'server': 40.0})")
    ends = {"stop": Stop(steps=1), "evaluate": Evaluate(steps=1), "engine": ENGINES.parse("zmq")}
    experiment = Experiment(task=task, algorithm=pure(), fleet=fleet, **ends)
    workers = LinkedLiveScheduler(experiment, Prompt(task, experiment.work))
    workers.clock_s = lambda: clock[0]
    for worker in (0, 1):
        workers.assign(worker, task.initial(0), 0)
    for job in workers.backend.collect(0.0):
        job.spent_s = 1.0
        workers._handle_backend_event(job)
    for clock[0], come in ((0.5, 0), (2.5, 0), (4.9, 0), (5.1, 2)):
        events = [workers.pop_event(clock[0]) for _ in range(6)]
        assert sum(event is not None for event in events) == come
    assert [job.end_s for job in events if job] == [3.0, 3.0]


class Here(Engine):
    """An engine that computes immediately under a real clock."""

    clocks = ("real",)

    def backend(self, experiment, folder=None):
        return Prompt(experiment.task, experiment.work)


@pytest.mark.parametrize("method", ["pure", "halos"])
def test_a_real_run_takes_the_time_of_its_links(method):
    """Two 40-byte models share a port of 4000 bytes/s, and the regions are 20 ms apart."""
    lines = "latency_s=[[0.0, 0.02], [0.02, 0.0]], regions={'a': 0, 'b': 1}, server='a'"
    fleet = f"2 0.001 links=direct({lines}, shared={{'server': 4000.0}})"
    options = {"stop": {"steps": 8}, "work": WORKS["halos"] if method == "halos" else None}
    live, virtual = (
        offbeat.run(TASK, method, fleet, engine=engine, **options) for engine in (Here(), "virtual")
    )
    # A late worker leaves the port to the other, so only half of the shared time is guaranteed.
    assert virtual.final["time_s"] / 2 < live.final["time_s"] < 60


# -- Gossip under a real clock ---------------------------------------------------------------------

BORDER = "4 0.01 links=direct(regions={'a': [0, 1], 'b': [2, 3]}, shared={'a': 4000.0})"


@pytest.mark.each(2)
@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
def test_real_time_nodes_wait_for_shared_links(mode, tmp_path):
    """Four 48-byte messages cross a border of 4000 bytes/s in each round."""
    options = {"mode": mode, "stop": {"steps": 4}, "evaluate": {"steps": 4}}
    made = TASK, "dsgd(lr=0.02)", BORDER, "complete"
    virtual = offbeat.run(*made, **options)
    live = offbeat.run(*made, engine=Threads(2), folder=tmp_path / "run", **options)
    if mode == "synchronous":
        np.testing.assert_allclose(live.x, virtual.x, rtol=0, atol=1e-12)
        assert live.final["time_s"] > 0.99 * virtual.final["time_s"] > 3 * 96 / 4000
    steps = live.final["step"] + 8  # a node that stops late has done more rounds
    more = offbeat.resume(tmp_path / "run", engine=Threads(4), overrides=[f"stop.steps={steps}"])
    assert more.final["step"] >= steps
    np.testing.assert_array_equal(offbeat.replay(tmp_path / "run").x, more.x)
