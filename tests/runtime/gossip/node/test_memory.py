"""What keeps a peer's memory small changes neither its results nor its checkpoints."""

import gc
import queue
import time
import tracemalloc
from copy import deepcopy
from dataclasses import replace

import numpy as np
import pytest
from canonical import METHODS, canonical
from simulated import Simulation, experiment
from torch_models import build

import offbeat
from offbeat.algorithms.gossip import dsgd, motef
from offbeat.core.state import deserialize_tree, hash_tree, serialize_tree
from offbeat.runtime.experiment.engines import zmq
from offbeat.runtime.gossip.live.make import make_node
from offbeat.runtime.gossip.live.node_loop import NodeLoop
from offbeat.runtime.messaging.effects import Compute, Send
from offbeat.runtime.run import checkpoint
from offbeat.workers.tasks import quadratic


@pytest.mark.each(10)
@pytest.mark.parametrize("topology", ["ring", "matching"])
@pytest.mark.parametrize("name", ["motef", "choco, overlapped", "sparta", "cedas"])
def test_changes_in_place_never_reach_a_state_that_was_taken(name, topology):
    taken = []

    def record(simulation, i):
        if simulation.counts["events"] % 7 == 0:
            state = simulation.nodes[i].state()
            taken.append((state, hash_tree(state)))

    def run(check):
        graph = topology if METHODS[name].varying else "ring"
        simulation = Simulation(experiment(canonical(n=4), METHODS[name], graph), 0, 9, check=check)
        simulation.later(3.0, simulation.part, 0, 1)
        simulation.later(8.0, simulation.heal, 0, 1)
        return simulation.run().x

    np.testing.assert_array_equal(run(record), run(None))
    assert len(taken) > 10
    assert all(hash_tree(state) == digest for state, digest in taken)


def test_a_checkpoint_holds_packed_vectors_as_plain_arrays(tmp_path):
    simulation = Simulation(experiment(canonical(n=4), METHODS["motef"]), 0, 6).run(until_s=5.0)
    states = [node.state() for node in simulation.nodes.values()]
    assert "PackedVector" in repr(states)
    checkpoint.write(tmp_path, 0, {"nodes": states})
    stored = checkpoint.read(tmp_path)[0]["nodes"]
    assert "PackedVector" not in repr(stored)
    assert hash_tree(stored) == hash_tree(states)


@pytest.mark.parametrize(("method", "most"), [(dsgd(), 2.1), (motef(), 12.1)])
def test_a_node_holds_only_the_state_of_its_method(method, most):
    """D-SGD: x and its published value. MoTEF: x, m, v, 6 copies, 2 flows and its messages."""
    d = 2**17
    settings = experiment(quadratic(d, workers=3), method)
    gc.disable()  # a reference cycle must not hide behind a collection
    tracemalloc.start()
    try:
        nodes = [make_node(settings, i) for i in range(3)]
        for node in nodes:
            node.limit = 4
        pending = [(node, effect) for node in nodes for effect in node.start()]
        while pending:
            node, effect = pending.pop(0)
            if isinstance(effect, Send):
                sender, node = node.i, nodes[effect.to]
                effects = node.receive(sender, effect.kind, effect.number, effect.items)
            elif isinstance(effect, Compute):
                effects = node.computed(effect.number, *node.compute_job(effect))
                serialize_tree(node.state())
            else:
                continue
            pending += [(node, effect) for effect in effects]
        assert all(node.round == 4 for node in nodes)
        assert tracemalloc.get_traced_memory()[0] / (3 * 8 * d) < most
    finally:
        tracemalloc.stop()
        gc.enable()


def test_a_frozen_node_handles_nothing_until_it_is_thawed():
    jobs = queue.Queue()
    settings = experiment(quadratic(5, workers=1), dsgd(momentum=0.5), "complete")
    loop = NodeLoop(settings, [0], print, compute_elsewhere=lambda i, job: jobs.put(job))
    loop.begin(0.0, 10)
    try:
        job = jobs.get(timeout=30)
        loop.freeze(7)
        while 7 not in (report := loop.report(30)).answers:
            pass
        captured = deepcopy(report.answers[7][0]["node"])
        loop.computed(0, job.number, [1.0], np.ones(5))
        with pytest.raises(queue.Empty):
            jobs.get(timeout=0.2)
        assert hash_tree(loop.nodes[0].state()) == hash_tree(captured)
        loop.thaw()
        assert jobs.get(timeout=30).number == job.number + 1
    finally:
        loop.end(30)


def test_a_state_never_holds_part_of_a_step_that_is_made_in_place():
    rounds = 150
    task = offbeat.TorchTask(*build("batch norm"), batch=8, workers=1)
    options = {"optimizer": "AdamW(lr=0.01)", "stop": {"steps": 1}, "progress": False}
    made = offbeat.run(task, "dsgd", 1, "complete", **options).experiment
    fleet = offbeat.Fleet(workers=1, speeds="real")
    made = replace(made, fleet=fleet, engine=zmq(), clock="real")
    loop = NodeLoop(made, [0], print)
    loop.begin(0.0, rounds)
    saved = []
    try:
        while not saved or loop.nodes[0].round < rounds:
            loop.freeze(7)
            while 7 not in (report := loop.report(30)).answers:
                report.check()
            time.sleep(0.01)  # a job that was requested goes on meanwhile
            saved.append(serialize_tree(report.answers[7][0]["node"]))
            loop.thaw()
            time.sleep(0.02)
        while not loop.report(0.1).rests:
            pass
    finally:
        loop.end(30)
    for data in saved[:: max(1, len(saved) // 3)]:
        node = make_node(made, 0)
        node.limit = rounds
        node.restore(deserialize_tree(data))
        while node.job is not None:
            node.computed(node.job.number, *node.compute_job(node.job))
        np.testing.assert_array_equal(node.model, loop.nodes[0].model)
