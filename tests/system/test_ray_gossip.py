"""Gossip on Ray matches local runs without failures, and stays consistent with them."""

import os
import signal
import subprocess
import sys
import time
from unittest.mock import patch

import numpy as np
import pytest
import ray
from baselines import BASELINES
from canonical import METHODS, N, canonical
from gradient_reference import assert_compressed_run_replays, assert_stalled_run_is_exact
from outer_reference import assert_live_run_is_exact
from survival import METHODS as SURVIVORS
from survival import assert_others_go_on

import offbeat
from offbeat.algorithms.gossip import ad_psgd, dsgt, motef_pairs
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.engines.ray.actors import ActorSupervisor
from offbeat.runtime.engines.ray.gossip import GossipActor, RayGossip
from offbeat.runtime.engines.ray.start import start
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.gossip.live.driver import GossipDriver

NOISY = canonical(noise=0.1)
# One method for each kind of message: dense, with two channels, sparse and overlapped, quantised,
# with shared randomness, with a weight, and absent in some rounds.
KINDS = [
    "dsgd",
    "dsgt",
    "choco, overlapped",
    "motef-auto",
    "motef-vr",
    "gradient-push",
    "graph-scaffnew",
]
APACE = {"ad-psgd": ad_psgd(lr=0.03)} | {
    n: METHODS[n] for n in [*KINDS, "motef"] if METHODS[n].asynchronous
}


SLOW = pytest.param("synchronous", marks=pytest.mark.soak)
ACTORS = []  # running actors, shared by tests that do not kill them


@pytest.fixture(scope="module", autouse=True)
def one_ray():
    """One Ray for all tests. Runs use it and leave it running."""
    session = start()
    # Beside other test files, an actor may get so little of a core that it needs over a minute to
    # start. The timeout itself is checked in test_start_timeout.py.
    with patch("offbeat.runtime.engines.ray.actors.START_S", 300.0):
        yield
    ACTORS.clear()
    session.stop()


class Lending(ActorSupervisor):
    """A supervisor that reuses existing actors and leaves them running."""

    def _create_actor(self, index, stored, *arguments, **options):
        if not ACTORS:
            return super()._create_actor(index, stored, *arguments, **options)
        actor = ACTORS.pop()
        actor.__ray_call__.remote(lambda actor: actor._node_loop.end())
        return actor, actor.__ray_call__.remote(
            GossipActor.__init__, ray.get(stored), *arguments, **options
        )

    def close(self):
        for slot in self.slots:
            if slot.is_running:
                ACTORS.append(slot.actor)
                slot.actor = None
        super().close()


class Borrowing(RayGossip):
    supervisor_class = Lending


class Borrowed:
    """A Ray engine that reuses the actors of earlier runs."""

    def __init__(self, workers_per_actor=N // 2):
        self.made = ENGINES["ray"](workers_per_actor)
        self.spec, self.clocks = self.made.spec, self.made.clocks

    def gossip(self, experiment, records, **around):
        if not experiment.real:
            return None
        return GossipDriver(experiment, Borrowing(experiment, self.made), records, **around)


def run(method, engine=None, topology="ring", fleet=f"{N} 1..3", steps=20, task=NOISY, **more):
    more = {"stop": {"steps": steps}, "evaluate": {"steps": 10}, "seed": 0, **more}
    engine = Borrowed() if engine is None else engine
    return offbeat.run(task, method, fleet, topology, engine=engine, **more)


def replayed(result, folder):
    task, method = result.experiment.task, result.experiment.algorithm
    again = offbeat.replay(folder, task=task, algorithm=method)
    np.testing.assert_array_equal(again.x, result.x)


# -- Conformance -----------------------------------------------------------------------------------


@pytest.mark.wide
@pytest.mark.parametrize("mode", ["synchronous", "asynchronous"])
def test_runs_are_bit_identical_under_the_virtual_clock(mode):
    for method in (METHODS["motef"], METHODS["motef-vr"]):
        ours, whole = (
            run(method, engine, mode=mode, clock="virtual") for engine in (Borrowed(), "virtual")
        )
        np.testing.assert_array_equal(ours.x, whole.x)
        np.testing.assert_array_equal(ours.trace, whole.trace)


@pytest.mark.wide
def test_motef_pairs_matches_the_virtual_run(tmp_path):
    method, graph = motef_pairs(lr=0.02), "one-peer-hypercube"
    ours = run(method, topology=graph, pace=1e-3, folder=tmp_path / "run")
    whole = run(method, "virtual", graph)
    np.testing.assert_allclose(ours.x, whole.x, rtol=0, atol=1e-12)
    assert ours.facts["bytes"] == whole.facts["bytes"]
    replayed(ours, tmp_path / "run")


@pytest.mark.wide
@pytest.mark.parametrize("name", KINDS)
def test_every_kind_of_message_matches_the_virtual_run(name, tmp_path):
    graph = "base" if METHODS[name].varying else "ring"
    for topology in {"ring", graph}:
        folder = tmp_path / topology
        ours = run(METHODS[name], topology=topology, pace=1e-3, folder=folder)
        whole = run(METHODS[name], "virtual", topology)
        np.testing.assert_allclose(ours.x, whole.x, rtol=0, atol=1e-12)
        for key in ("loss", "consensus", "step", "gradients"):
            np.testing.assert_allclose(ours.column(key), whole.column(key), atol=1e-12)
        for key in ("messages", "bytes"):
            assert ours.facts[key] == whole.facts[key]
        replayed(ours, folder)


@pytest.mark.wide
@pytest.mark.parametrize("name", BASELINES)
def test_all_reduce_and_relayed_messages_match_the_virtual_run(name, tmp_path):
    method, topology = BASELINES[name]
    ours = run(method, topology=topology, pace=1e-3, folder=tmp_path)
    whole = run(method, "virtual", topology)
    np.testing.assert_allclose(ours.x, whole.x, rtol=0, atol=1e-12)
    for key in ("messages", "bytes"):
        assert ours.facts[key] == whole.facts[key]
    replayed(ours, tmp_path)


@pytest.mark.wide
@pytest.mark.parametrize("name", APACE)
def test_every_asynchronous_method_converges_and_is_replayed(name, tmp_path):
    result = run(APACE[name], mode="asynchronous", pace=1e-3, steps=60, folder=tmp_path / "run")
    assert result.reason == "steps"
    losses = result.column("loss")
    assert losses[-1] < losses[0] / 2
    replayed(result, tmp_path / "run")


@pytest.mark.wide
def test_large_models_travel_through_the_store():
    task = offbeat.workers.tasks.quadratic(30_000, workers=4, noise=0.1)
    more = {"task": task, "fleet": "4", "steps": 6}
    ours = run("dsgd(lr=0.1)", Borrowed(2), pace=1e-3, **more)
    whole = run("dsgd(lr=0.1)", "virtual", **more)
    np.testing.assert_allclose(ours.x, whole.x, rtol=0, atol=1e-12)


# -- Faults ----------------------------------------------------------------------------------------


class Killing(GossipDriver):
    """Kills the process of one actor after another, at given steps."""

    def __init__(self, *args, kills, **more):
        super().__init__(*args, **more)
        self._kills, self.killed = list(kills), []

    def _evaluate(self):
        super()._evaluate()
        there = all(slot.is_running for slot in self._slots)
        if there and self._kills and self.step >= self._kills[0][0]:
            _, at = self._kills.pop(0)
            actor = self._backend._slots[at].actor
            pid = ray.get(actor.__ray_call__.remote(lambda self: os.getpid()))
            os.kill(pid, signal.SIGKILL)
            self.killed.append(pid)

    def _on_process_lost(self, slot, *reason):
        super()._on_process_lost(slot, *reason)
        self._set_limit(max(self._rounds.values()) + 30)  # the others continue, but not to the end

    def _on_nodes_started(self, slot):
        returned = slot.lost
        super()._on_nodes_started(slot)
        if returned:
            self._unpause()


class Deadly:
    """A Ray engine that kills actors."""

    def __init__(self, kills, workers_per_actor=2, **more):
        self.made = ENGINES["ray"](workers_per_actor, **more)
        self.spec, self.clocks = self.made.spec, self.made.clocks
        self.kills = kills

    def gossip(self, experiment, records, **around):
        carrier = RayGossip(experiment, self.made)
        self.loop = Killing(experiment, carrier, records, kills=self.kills, **around)
        return self.loop


@pytest.mark.wide
@pytest.mark.parametrize("mode", [SLOW, "asynchronous"])
def test_an_actor_that_is_killed_joins_again(mode, tmp_path):
    task, method = canonical(), dsgt(lr=0.05)
    engine = Deadly([(20, 1), (60, 2)])
    # Killing acts at evaluations. Rarer ones would leave too few steps after the last return.
    options = {"mode": mode, "evaluate": {"steps": 20}, "folder": tmp_path / "run"}
    # Saving would release the nodes that Killing holds back.
    options["record"] = {"save_every_s": 1e6}
    result = run(method, engine, "random-regular", f"{N} 0.01", 450, task, **options)
    assert len(set(engine.loop.killed)) == 2
    told = [event["event"] for event in result.events]
    assert told.count("gone") == told.count("back") == 4
    assert result.facts["restarts"] == 2
    assert result.facts["joined"] == 4
    assert result.facts["links_closed"] > 0
    # The dead nodes leave no bias. It would be 0.4 if their exchanges were not undone.
    assert result.final["grad_norm"] < 5e-3
    if mode == "synchronous":
        replayed(result, tmp_path / "run")


class DyingAsked(GossipDriver):
    """Kills an actor when it is asked for its state."""

    killed = 0

    def _query(self, subject, limit_s):
        if subject == "state" and self.step >= 10 and not self.killed:
            type(self).killed += 1
            ray.kill(self._backend._slots[1].actor)
        return super()._query(subject, limit_s)


@pytest.mark.wide
@pytest.mark.parametrize("mode", [SLOW, "asynchronous"])
def test_an_actor_dies_while_a_checkpoint_is_taken(mode, tmp_path, monkeypatch):
    monkeypatch.setattr(DyingAsked, "killed", 0)
    engine = Deadly([])
    engine.gossip = lambda e, records, **around: DyingAsked(
        e, RayGossip(e, engine.made), records, **around
    )
    options = {"mode": mode, "record": {"save_every_s": 0.3}, "folder": tmp_path / "run"}
    parts = dsgt(lr=0.05), engine, "random-regular", f"{N} 0.01", 100, canonical()
    result = run(*parts, **options)
    assert DyingAsked.killed == result.facts["restarts"] == 1
    assert result.reason == "steps"
    assert offbeat.resume(tmp_path / "run", task=canonical()).final["step"] >= 100


@pytest.mark.wide
def test_nodes_that_cannot_rejoin_return_to_a_checkpoint(tmp_path):
    """One method needs every node, and in the other run one actor has all nodes."""
    for name, nodes_per_actor in (("cedas", N // 2), ("dsgd", N)):
        options = {"fleet": f"{N} 0.01", "steps": 60}
        result = run(
            METHODS[name], Deadly([(20, 0)], nodes_per_actor), folder=tmp_path / name, **options
        )
        assert result.facts["restarts"] == 1
        whole = run(METHODS[name], "virtual", **options)
        np.testing.assert_allclose(result.x, whole.x, rtol=0, atol=1e-12)
        replayed(result, tmp_path / name)


@pytest.mark.wide
def test_unrecoverable_failures_are_reported():
    with pytest.raises(ComputeError, match="has no checkpoint to return to"):
        run(METHODS["dsgd"], Deadly([(2, 0)], N), fleet=f"{N} 0.01", steps=200)
    with pytest.raises(ComputeError, match="was replaced 0 times already"):
        run(METHODS["dsgd"], Deadly([(2, 0)], 4, restarts=0), fleet=f"{N} 0.01", steps=200)
    outage = offbeat.Fleet(
        workers=N, outages=[offbeat.Outage(worker=0, from_s=1.0, to_s=2.0)], on_outage="lose"
    )
    with pytest.raises(ConfigError, match="is for virtual time"):
        run(METHODS["dsgd"], fleet=outage)


SCRIPT = """
import offbeat
offbeat.run("quadratic(5, noise=0.1)", "{method}", "4 0.02", "ring", mode="{mode}", seed=1,
            stop={{"steps": 150}}, evaluate={{"steps": 50}}, engine="ray(2)",
            record={{"save_every_s": 0.3}}, folder={folder!r})
"""


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "mode"),
    [pytest.param("motef", "synchronous", marks=pytest.mark.soak), ("dsgd", "asynchronous")],
)
def test_a_driver_that_is_killed_is_resumed(method, mode, tmp_path):
    folder = tmp_path / "run"
    script = SCRIPT.format(method=method, mode=mode, folder=str(folder))
    driver = subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.DEVNULL)
    until_s = time.monotonic() + 120
    try:
        while len(list(folder.glob("checkpoint/*.safetensors"))) < 2:  # an intermediate checkpoint
            assert time.monotonic() < until_s
            assert driver.poll() is None
            time.sleep(0.05)
    finally:
        driver.kill()
        driver.wait()
    result = offbeat.resume(folder)
    assert (np.diff(result.trace[:, 0]) >= 0).all()
    if mode == "asynchronous":
        np.testing.assert_array_equal(result.trace[:, 4], np.arange(len(result.trace)))
    assert result.reason == "steps"
    assert result.final["step"] >= 150
    assert result.final["loss"] < 0.05
    if mode == "synchronous":
        whole = offbeat.run(
            "quadratic(5, noise=0.1)", method, "4 0.02", "ring", seed=1, stop={"steps": 150}
        )
        np.testing.assert_allclose(result.x, whole.x, rtol=0, atol=1e-12)
    again = offbeat.replay(folder)
    np.testing.assert_array_equal(again.x, result.x)


@pytest.mark.wide
@pytest.mark.parametrize("variant", ["plain", "top-k, warm-up"])
def test_async_diloco_equals_a_plain_loop_and_replays(variant, tmp_path):
    assert_live_run_is_exact(
        variant, "4 0.01 stragglers=1x4", tmp_path, engine="ray(workers_per_actor=2)"
    )


@pytest.mark.wide
@pytest.mark.parametrize(
    ("engine", "tolerance"), [("ray(workers_per_actor=1)", 0.0), ("ray(transport='torch')", 1e-10)]
)
def test_async_allreduce_goes_on_without_a_stalled_node(engine, tolerance, tmp_path):
    assert_stalled_run_is_exact("AdamW", tmp_path, tolerance, engine=engine)


@pytest.mark.wide
@pytest.mark.parametrize("compressor", ["bf16", "int8", "int4"])
def test_async_allreduce_compresses(compressor, tmp_path):
    assert_compressed_run_replays(compressor, tmp_path, engine="ray(workers_per_actor=2)")


@pytest.mark.wide
@pytest.mark.cover
@pytest.mark.parametrize("fault", ["killed", "frozen", "nan"])
@pytest.mark.parametrize("method", SURVIVORS)
def test_an_all_reduce_goes_on_without_a_lost_actor(method, fault, tmp_path):
    assert_others_go_on(method, fault, "ray(workers_per_actor=1, job_timeout_s=6)", tmp_path)
