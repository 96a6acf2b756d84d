"""A method computes the same on slices of a model as on all of it, with few allocations."""

import tracemalloc

import numpy as np
import pytest
import torch
from baselines import BASELINES
from canonical import METHODS, canonical
from simulated import Simulation, experiment

from offbeat.algorithms.gossip import ALGORITHMS, motef
from offbeat.runtime.gossip.node import formulas
from offbeat.runtime.gossip.node.method_node import MethodNode
from offbeat.runtime.gossip.node.slices import call_in_slices
from offbeat.workers.tasks import quadratic
from offbeat.workers.work.optimizers.torch_optim import OptimizerFactory

CASES = {name: (method, "ring") for name, method in METHODS.items()}
CASES |= {name: (ALGORITHMS.parse(spec), graph) for name, (spec, graph) in BASELINES.items()}
MODES = [(name, mode) for name in CASES for mode in ("synchronous", "asynchronous")]


@pytest.mark.each(9)
@pytest.mark.parametrize(
    ("name", "mode"), [(name, mode) for name, mode in MODES if getattr(CASES[name][0], mode)]
)
def test_slices_give_bitwise_the_numbers_of_whole_vectors(name, mode, monkeypatch):
    def run():
        live = Simulation(experiment(canonical(n=4, noise=0.1), *CASES[name], mode=mode), 0, 9)
        live.later(3.0, live.part, 0, 1)
        live.later(8.0, live.heal, 0, 1)
        return live.run().x

    whole = run()
    monkeypatch.setattr(formulas, "SLICE_SIZE", 7)
    np.testing.assert_array_equal(run(), whole)


def test_a_round_of_motef_updates_its_vectors_in_place():
    d = 2**22
    made = experiment(quadratic(d, workers=2), motef(compressor="topk(0.01)"), "complete")
    live = Simulation(made, 0, 4).run()
    node, other = live.nodes.values()
    (early, late), (other_early, other_late) = (one.extend(5) for one in (node, other))
    (job,) = node.receive(1, "early", 4, other_early.items)
    gradient = node.compute_job(job)
    node.receive(1, "late", 4, other_late.items)
    tracemalloc.start()
    try:
        node.computed(job.number, *gradient)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (node.round, early.kind, late.kind) == (5, "early", "late")
    assert peak / (8 * d) < 0.3  # the message, and a few slices


@pytest.mark.parametrize("hold", [lambda x: x, lambda x: x[:], memoryview, torch.from_numpy])
def test_a_vector_is_overwritten_only_if_nothing_else_refers_to_it(hold, monkeypatch):
    def double(node):
        node.x = 2 * node.x

    monkeypatch.setattr(formulas, "SLICE_SIZE", 7)
    node = MethodNode(np.ones(20), {}, common=False)
    held = hold(node.x)
    call_in_slices(double, node)
    address = node.x.ctypes.data
    call_in_slices(double, node)
    assert (held.tolist(), node.x.tolist()) == ([1] * 20, [4] * 20)
    assert node.x.ctypes.data == address


@pytest.mark.parametrize(
    "hold", [lambda x: x, lambda x: x[:], torch.Tensor.detach, torch.Tensor.numpy]
)
def test_a_tensor_is_overwritten_only_if_nothing_else_refers_to_it(hold, monkeypatch):
    def double(node):
        node.x = 2 * node.x

    monkeypatch.setattr(formulas, "DEVICE_SLICE_SIZE", 7)
    node = MethodNode(torch.ones(20), {}, common=False)
    held = hold(node.x)
    call_in_slices(double, node)
    address = node.x.data_ptr()
    call_in_slices(double, node)
    assert (held.tolist(), node.x.tolist()) == ([1] * 20, [4] * 20)
    assert node.x.data_ptr() == address


def test_a_tensor_in_the_memory_of_an_array_is_not_overwritten(monkeypatch):
    def double(node):
        node.x = 2 * node.x

    monkeypatch.setattr(formulas, "DEVICE_SLICE_SIZE", 7)
    array = np.ones(20)
    node = MethodNode(torch.from_numpy(array), {}, common=False)
    call_in_slices(double, node)
    assert (array.tolist(), node.x.tolist()) == ([1] * 20, [2] * 20)


def test_a_vector_that_the_method_passes_on_is_not_overwritten(monkeypatch):
    def step(node):
        node.before = node.x
        node.x = 2 * node.x

    monkeypatch.setattr(formulas, "SLICE_SIZE", 7)
    node = MethodNode(np.ones(20), {}, common=False)
    call_in_slices(step, node)
    assert (node.before.tolist(), node.x.tolist()) == ([1] * 20, [2] * 20)


@pytest.mark.wide
@pytest.mark.parametrize(
    "method", ["motef", "motef-vr", "dsgt", "dsgt(order='combine-then-adapt')"]
)
def test_an_optimiser_steps_between_slices(method, monkeypatch):
    def run():
        task = canonical(n=4, noise=0.1)
        adamw = OptimizerFactory("AdamW(lr=0.01)")
        made = experiment(task, ALGORITHMS.parse(method), "ring", optimizer=adamw)
        return Simulation(made, 0, 6).run().x

    whole = run()
    monkeypatch.setattr(formulas, "SLICE_SIZE", 7)
    np.testing.assert_array_equal(run(), whole)
