"""Gossip on a device: the results of NumPy, bitwise resumes, and only messages that cross."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from baselines import BASELINES
from canonical import METHODS
from devices import DEVICES, count_transfers, simulate_named_device, track_memory  # noqa: F401
from simulated import Simulation
from torch import nn

import offbeat
from offbeat.algorithms.gossip import ALGORITHMS, Channel, Gossip
from offbeat.core.state import deserialize_tree, serialize_tree
from offbeat.core.tensors import is_tensor
from offbeat.runtime.experiment.settings import Stop
from offbeat.runtime.gossip.node import formulas

N = 4
STEPS = 7
# ADOM needs a dual gradient, which only convex tasks have.
CASES = {name: (method, "ring") for name, method in METHODS.items() if name != "adom"}
CASES |= {name: (ALGORITHMS.parse(spec), graph) for name, (spec, graph) in BASELINES.items()}
CASES["ad-psgd"] = (ALGORITHMS.parse("ad-psgd(lr=0.03)"), "ring")
CASES["motef-pairs"] = (ALGORITHMS.parse("motef-pairs(lr=0.02)"), "one-peer-hypercube")
CASES["rotated1"] = (ALGORITHMS.parse("motef-auto(lr=0.02, compressor=rotated1)"), "base")
OUTAGE = {"worker": 1, "from_s": 2.5, "to_s": 4.5}
FAULTS = {
    "none": {},
    "a changing graph": {"topology": "one-peer-exponential"},
    "lost messages": {"fleet": {"workers": N, "loss": 0.3}},
    "an outage": {"fleet": {"workers": N, "outages": [OUTAGE], "on_outage": "lose"}},
    "asynchronous": {"mode": "asynchronous", "fleet": f"{N} 1..2"},
}
ADAMW = {"optimizer": "AdamW(lr=1e-3)"}


def make_task(device, width=8, batch_norm=False):
    torch.manual_seed(0)
    dtype = torch.float32 if device == "mps" or width > 8 else torch.float64
    middle = nn.BatchNorm1d(width) if batch_norm else nn.Tanh()
    model = nn.Sequential(nn.Linear(width, width), middle, nn.Linear(width, 3)).to(dtype)
    data = torch.utils.data.TensorDataset(
        torch.randn(64, width, dtype=dtype), torch.randint(3, (64,))
    )
    return offbeat.TorchTask(model, nn.CrossEntropyLoss(), data, batch=4, device=device)


def supports(method, fault):
    if fault == "asynchronous":
        return method.asynchronous
    if fault == "none":
        return method.synchronous
    can_vary = method.synchronous and method.varying and not method.allreduce_scheme
    needs_own_graph = method.has_neighbour_channels or method._exchanges_in_pairs
    return can_vary and not (fault == "a changing graph" and needs_own_graph)


def make_settings(case, fault="none"):
    method, graph = CASES[case]
    return {"algorithm": method, "topology": graph, "fleet": N, "progress": False} | FAULTS[fault]


def run(task, settings, steps=STEPS, **more):
    return offbeat.run(task, **settings | more, stop={"steps": steps}, evaluate={"steps": 1000})


def assert_close(found, expected):
    tolerance = 1e-10 if found.dtype == np.float64 else 2e-5
    np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance)


def to_host(task):
    """Return the task on the plain CPU, in the same precision."""
    return task.to("cpu")


TABLE = [(case, fault) for case in CASES for fault in FAULTS if supports(CASES[case][0], fault)]


@pytest.mark.cover("fault name")
@pytest.mark.each(109)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize(("case", "fault"), TABLE)
def test_the_simulator_equals_numpy_and_resumes_and_replays_bitwise(case, fault, name, tmp_path):
    settings = make_settings(case, fault)
    objects = {"algorithm": settings["algorithm"]}
    whole = run(make_task(name), settings, folder=tmp_path / "whole")
    on_host = run(to_host(make_task(name)), settings)
    assert_close(whole.x, on_host.x)
    assert whole.final["time_s"] == on_host.final["time_s"]
    run(make_task(name), settings, steps=3, folder=tmp_path / "parts")
    resumed = offbeat.resume(
        tmp_path / "parts",
        overrides=[f"stop.steps={STEPS}"],
        task=make_task(name),
        progress=False,
        **objects,
    )
    np.testing.assert_array_equal(resumed.x, whole.x)
    replayed = offbeat.replay(tmp_path / "whole", task=make_task(name), **objects)
    np.testing.assert_array_equal(replayed.x, whole.x)


def make_live(task, settings, seed=0, steps=STEPS):
    experiment = run(task, settings, steps=1).experiment
    fleet = offbeat.Fleet(workers=N, loss=experiment.fleet.loss)
    return Simulation(replace(experiment, fleet=fleet, stop=Stop(steps=steps)), seed, steps)


def read_models(live):
    return np.stack([torch.as_tensor(node.model).cpu().numpy() for node in live.nodes.values()])


def restart_from_checkpoints(live):
    """Replace every node by one that is restored from the bytes of its state."""
    live.heap = [event for event in live.heap if event[2] != live._arrive]
    for i, old in list(live.nodes.items()):
        live.nodes[i] = live._made(i, 0, False)
        live._do(i, live.nodes[i].restore(deserialize_tree(serialize_tree(old.state()))))


@pytest.mark.each(29)
@pytest.mark.parametrize(
    ("case", "fault"), [row for row in TABLE if row[1] in ("none", "asynchronous")]
)
def test_slices_on_a_device_give_bitwise_the_numbers_of_whole_vectors(case, fault, monkeypatch):
    def train():
        live = make_live(make_task("cpu:0"), make_settings(case, fault))
        restart_from_checkpoints(live.run(until_s=5.0))
        assert all(is_tensor(node.node.x) for node in live.nodes.values())
        return read_models(live.run())

    whole = train()
    monkeypatch.setattr(formulas, "DEVICE_SLICE_SIZE", 40)
    np.testing.assert_array_equal(train(), whole)


@pytest.mark.cover("fault name")
@pytest.mark.each(73)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize(("case", "fault"), [row for row in TABLE if row[1] != "an outage"])
def test_live_nodes_equal_numpy_also_across_checkpoints(case, fault, name):
    def train(task, restarts=True):
        live = make_live(task, make_settings(case, fault))
        for cut_s in (2.0, 5.0, 11.0) if restarts else ():
            restart_from_checkpoints(live.run(until_s=cut_s))
        return live.run()

    live = train(make_task(name))
    assert all(is_tensor(node.node.x) for node in live.nodes.values())
    assert_close(read_models(live), read_models(train(to_host(make_task(name)))))
    if fault != "asynchronous":  # where the order of messages does not matter
        uninterrupted = train(make_task(name), restarts=False)
        np.testing.assert_array_equal(read_models(live), read_models(uninterrupted))


@pytest.mark.wide
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("fault", ["none", "asynchronous"])
def test_a_node_that_rejoins_is_on_the_device_again(fault, name):
    def train(task):
        live = make_live(task, make_settings("beer", fault), steps=25)
        live.later(5.0, live.kill, 2)
        live.later(15.0, live.restart, 2)
        return live.run()

    live = train(make_task(name))
    assert live.nodes[2].counts["joined"] == 1
    assert is_tensor(live.nodes[2].node.v)
    assert_close(read_models(live), read_models(train(to_host(make_task(name)))))


TOP = "compressor='topk(0.01)'"
COUNTED = {
    "dsgd": {"algorithm": "dsgd", "topology": "ring"} | ADAMW,
    "motef": {"algorithm": f"motef(lr=0.01, {TOP})", "topology": "ring"},
    "allreduce": {"algorithm": "allreduce"} | ADAMW,
    "choco": {"algorithm": f"choco({TOP})", "topology": "one-peer-exponential"} | ADAMW,
    "gradient-push": {"algorithm": "gradient-push", "topology": "ring"} | ADAMW,
    "relaysgd": {"algorithm": "relaysgd", "topology": "ring"},
    "slowmo": {"algorithm": "slowmo(period=2)", "topology": "ring"} | ADAMW,
    "ad-psgd": {"algorithm": "ad-psgd", "topology": "ring"} | ADAMW,
    "asynchronous motef": {
        "algorithm": f"motef({TOP})",
        "topology": "ring",
        "mode": "asynchronous",
    },
}


@pytest.mark.cover
@pytest.mark.each(10)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("case", COUNTED)
def test_the_simulator_leaves_its_state_on_the_device(case, name):
    def measure(steps):
        task = make_task(name, width=256, batch_norm=True)
        with count_transfers() as moved:
            result = run(task, COUNTED[case], steps, fleet=N, progress=False)
        return np.array([moved.bytes_moved / result.x.nbytes, result.final["gradients"]])

    models, jobs = measure(10) - measure(4)
    assert models / jobs < 0.3


@pytest.mark.cover
@pytest.mark.each(10)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("case", COUNTED)
def test_only_messages_leave_the_device_of_a_live_node(case, name):
    task = make_task(name, width=256, batch_norm=True)
    live = make_live(task, COUNTED[case] | {"fleet": N, "progress": False}, steps=3).run()

    def count(key):
        return sum(node.counts[key] for node in live.nodes.values())

    live.heap = [event for event in live.heap if event[2] != live._again]  # which is not counted
    sent = -count("bytes")
    with count_transfers() as moved:
        for i, node in live.nodes.items():
            live._do(i, node.extend(9))
        live.run()
    sent += count("bytes")
    # An index takes more bytes than on the wire, and a sender also adds its message to its copy.
    allowed = sent * (4 if "topk" in COUNTED[case]["algorithm"] else 1)
    small = 0.1 * 6 * N * task.initial(0).nbytes  # buffers, batches' indices and losses
    assert 0 < moved.bytes_to_host < allowed + small
    assert 0 < moved.bytes_to_device < allowed + small


@pytest.mark.parametrize("name", DEVICES)
def test_a_motef_node_holds_few_models_on_its_device(name):
    task = make_task(name, width=512)
    with track_memory(name) as memory:
        live = make_live(task, COUNTED["motef"] | {"fleet": N, "progress": False}, steps=4).run()
    # x, m, v, six public copies and two flows
    assert memory.live_bytes / (N * task.initial(0).nbytes) < 11.5
    assert live.nodes[0].round == 4


class NumpyOnly(Gossip):
    def __init__(self):
        super().__init__({"x": Channel()})

    def init(self, node):
        node.publish("x", node.x)

    def ask(self, node):
        node.x = np.add(node.x, node.mix("x"))
        return node.x

    def tell(self, node, gradient):
        assert type(gradient) is type(node.x) is np.ndarray
        node.x = node.x - 0.1 * gradient
        node.publish("x", node.x)


@pytest.mark.each(4)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("fault", ["none", "asynchronous"])
def test_a_custom_method_gets_arrays(fault, name):
    settings = make_settings("dsgd", fault) | {"algorithm": NumpyOnly()}
    builtin = settings | {"algorithm": "dsgd(lr=0.1)"}
    assert_close(run(make_task(name), settings).x, run(make_task(name), builtin).x)
    models = [read_models(make_live(make_task(name), one).run()) for one in (settings, builtin)]
    assert_close(*models)


@pytest.mark.parametrize("name", DEVICES)
def test_mixing_keeps_its_precision_with_tf32(name):
    if name == "mps":
        pytest.skip("it has neither TF32 nor float64")
    settings = make_settings("dsgd")
    torch.set_float32_matmul_precision("high")
    try:  # the nodes mix equal models, and hardly move
        found = run(make_task(name, width=16), settings | {"algorithm": "dsgd(lr=1e-9)"}).x
    finally:
        torch.set_float32_matmul_precision("highest")
    np.testing.assert_allclose(found, make_task(name, width=16).initial(0), rtol=1e-5)


@pytest.mark.each(8)
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("options", [{}, ADAMW])
def test_late_gradients_equal_numpy_and_resume_bitwise(options, name, tmp_path):
    settings = {"algorithm": "async-allreduce(overlap=true, max_grad_norm=0.5)", **options}
    settings |= {"fleet": f"{N} lognormal(1.5) latency_s=0.1", "progress": False}
    whole = run(make_task(name), settings, 16)
    assert_close(whole.x, run(to_host(make_task(name)), settings, 16).x)
    run(make_task(name), settings, 3, folder=tmp_path)
    for steps in range(4, 17):  # some have unsent gradients, or a held sum
        overrides = [f"stop.steps={steps}"]
        resumed = offbeat.resume(tmp_path, overrides=overrides, task=make_task(name))
    np.testing.assert_array_equal(resumed.x, whole.x)


@pytest.mark.wide
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("method", ["async-allreduce", "async-diloco(compressor=topk(9))"])
def test_a_simulated_node_heals_as_in_numpy(method, name):
    settings = {"algorithm": method, **FAULTS["an outage"], **ADAMW}
    settings |= {"work": "local-steps(steps=2)"} if "diloco" in method else {}
    result = run(make_task(name), settings)
    assert result.facts["joined"] == 1
    assert_close(result.x, run(to_host(make_task(name)), settings).x)
