"""Computing on a device: equal results, few host transfers, and errors.

Without a GPU, the devices are simulated; see ``simulated_device``.
"""

import sys
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
from devices import DEVICES, SIMULATED, simulate_named_device  # noqa: F401
from servers import METHODS, N, make
from simulated_device import Event, simulate

import offbeat
from offbeat.algorithms.compression import decode
from offbeat.core import tensors
from offbeat.runtime.compute import in_process
from offbeat.runtime.compute.jobs import Job, select_model_part
from offbeat.runtime.compute.runner import Runner
from offbeat.runtime.engines.zmq.worker import Worker
from offbeat.workers.tasks import TorchTask, lm, logistic, mixtures, mlp, quadratic
from offbeat.workers.tasks.torch import device
from offbeat.workers.tasks.torch.gradients import Gradients
from offbeat.workers.work.compressed import SENT
from offbeat.workers.work.contract import WORK, get_server_input_shapes, get_update_size
from offbeat.workers.work.optimizers.microadam import microadam  # noqa: F401 - which registers it

SMALL = {"length": 16, "batch": 4, "evaluated": 8, "workers": 3}


def make_lm_task(name="cpu"):
    return lm(**SMALL, device=name)


def make_tabular_task(name="cpu", workers=3):
    """Return a task on a TensorDataset whose module can be vmapped."""
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.Tanh(), torch.nn.Linear(4, 3))
    data = torch.utils.data.TensorDataset(torch.randn(60, 5), torch.randint(3, (60,)))
    loss = torch.nn.functional.cross_entropy
    return TorchTask(module, loss, data, workers=workers, batch=4, device=name)


def make_jobs(task, k):
    x = np.tile(task.initial(0), (k, 1)) * np.linspace(0.9, 1.1, k, dtype=np.float32)[:, None]
    return x, np.arange(k) % 3, np.arange(k) * 7


def assert_same(there, one, other, **tolerances):
    """Compare exactly if simulated, and within tolerances on a GPU, which rounds differently."""
    if there in SIMULATED:
        np.testing.assert_array_equal(one, other)
    else:
        np.testing.assert_allclose(one, other, **tolerances)


@pytest.mark.each(3)
@pytest.mark.filterwarnings("ignore:There is a performance drop")  # does not occur on a GPU
@pytest.mark.parametrize("k", [1, 2, 20])  # 20 are vmapped
@pytest.mark.parametrize("made", [make_lm_task, make_tabular_task])
@pytest.mark.parametrize("name", DEVICES)
def test_device_gradients_equal_cpu_gradients_and_are_numpy_arrays(name, made, k):
    here = made()
    there = made(name)
    assert (here.computes_on_device, there.computes_on_device) == (False, True)
    x, worker, draw = make_jobs(here, k)
    before = x.copy()
    for one, other in zip(
        here.gradient(x, worker, draw), there.gradient(x, worker, draw), strict=True
    ):
        assert type(other) is np.ndarray
        is_vmapped_only_there = made is make_lm_task and k == 20
        assert_same("" if is_vmapped_only_there else name, one, other, rtol=1e-4, atol=1e-6)
    np.testing.assert_array_equal(x, before)
    one = here.evaluate(x[0])
    other = there.evaluate(x[0])
    assert other == (one if name in SIMULATED else pytest.approx(one, rel=1e-4))


@pytest.mark.each(13)
@pytest.mark.parametrize(
    ("work", "exact"),
    [
        ("local-steps(sgd(weight_decay=0.1), steps=3)", True),
        ("local-steps(momentum(nesterov=true), steps=3)", True),
        ("local-steps(momentum, steps=3, fresh=true)", True),
        # torch rounds square roots and orders sums differently from NumPy.
        ("local-steps(adamw(weight_decay=0.1), steps=4, warmup=2)", False),
        ("local-steps(adamw, steps=4, clip=0.1)", False),
        ("local-steps(muon, steps=3)", False),
        ("local-steps(microadam(share=0.2), steps=3)", False),
    ],
)
@pytest.mark.parametrize("name", DEVICES)
def test_local_steps_on_a_device_equal_those_on_the_cpu(name, work, exact):
    """Compare losses, updates and state over two jobs of two workers with unequal step counts."""
    work = WORK.parse(work)
    found = []
    for task in (make_lm_task(), make_lm_task(name)):
        x, worker, _ = make_jobs(task, 2)
        kept = work.init_state(2, x[0])
        before = x.copy()
        work.update(task, x, worker, np.array([0, 9]), np.array([3, 3]), kept)
        losses, updates = work.update(task, x, worker, np.array([4, 20]), np.array([2, 3]), kept)
        np.testing.assert_array_equal(x, before)
        assert type(updates) is np.ndarray
        found.append({"losses": losses, "updates": updates} | kept)
    one, other = found
    assert one.keys() == other.keys()
    for key in one:
        assert one[key].dtype == other[key].dtype
        if one[key].dtype != np.uint8:  # quantised values, which rounding may move by a level
            assert_same(name if exact else "", one[key], other[key], rtol=1e-4, atol=2e-6)


def count_transfers(monkeypatch):
    """Return live counts of the values copied to and from the device from now on."""
    transferred = {"to_device": 0, "to_numpy": 0}

    def counted(name, original):
        def cross(x, *more):
            if name == "to_device" or torch.is_tensor(x):
                transferred[name] += x.size if name == "to_device" else x.numel()
            return original(x, *more)

        return cross

    for name in transferred:
        original = getattr(tensors, name)
        for module in [m for n, m in sys.modules.items() if n.startswith("offbeat.")]:
            if getattr(module, name, None) is original:
                monkeypatch.setattr(module, name, counted(name, original))
    return transferred


@pytest.mark.parametrize(
    ("work", "vectors"), [("gradient", 1), ("local-steps(sgd)", 1), ("local-steps(adamw)", 3)]
)
@pytest.mark.parametrize("name", DEVICES)
def test_each_vector_is_transferred_once_each_way_per_job(monkeypatch, name, work, vectors):
    """This holds for the model and the worker state, for any number of local steps."""
    work = WORK.parse(work)
    task = make_lm_task(name)
    x, worker, draw = make_jobs(task, 1)
    transferred = count_transfers(monkeypatch)
    work.update(task, x, worker, draw, np.array([5]), work.init_state(1, x[0]))
    assert transferred["to_numpy"] // task.dim == vectors
    assert transferred["to_device"] // task.dim == vectors
    assert max(transferred.values()) % task.dim < 5 * 4 * 17  # the remainder is the sample indices


@pytest.mark.each(13)
@pytest.mark.parametrize("compressor", ["topk(0.01)", "scaled-sign", "bf16", "blocks(topk(1), 64)"])
@pytest.mark.parametrize("name", DEVICES)
def test_only_the_message_of_a_compressed_update_leaves_the_device(monkeypatch, name, compressor):
    """In a process's second job the model is loaded, and h is already on the device."""
    work = WORK.parse(f"compressed({compressor}, local-steps(sgd, steps=3))")
    task = make_lm_task(name)
    runner = Runner(task, work)
    x = task.initial(0)
    runner.compute([Job(0, 1, 0, x).set_input(1, 0, 3, work.init_state(1, x))])
    assert torch.is_tensor(runner._states[1][SENT])
    before = tensors.to_numpy(runner._states[1][SENT]).copy()
    transferred = count_transfers(monkeypatch)
    (result,) = runner.compute([Job(1, 1, 0, x).set_input(1, 3, 3)])
    message = decode([result.payload], task.dim)
    halves = compressor == "bf16"  # sends all values, in half the bytes
    assert transferred["to_numpy"] <= (1.01 if halves else 0.14) * task.dim
    assert transferred["to_device"] <= (2.1 if halves else 1.2) * task.dim
    monkeypatch.undo()
    np.testing.assert_array_equal(
        tensors.to_numpy(runner._states[1][SENT]), before + message.dense()[None]
    )


@pytest.mark.each(16)
@pytest.mark.parametrize("work", ["gradient", "local-steps(momentum, steps=3)"])
@pytest.mark.parametrize("compressor", ["topk(0.01)", "natural", "randk(0.1), feedback=false"])
@pytest.mark.parametrize("name", DEVICES)
def test_compressed_updates_are_the_same_on_any_device(name, compressor, work):
    """Includes compressors without device support, and several workers in one process."""
    compressor, _, more = compressor.partition(", ")
    if compressor == "natural":
        more = "feedback=false"
    work = WORK.parse(f"compressed({compressor}, {work}{more and ', '}{more})")
    found = []
    for task in (make_lm_task(), make_lm_task(name)):
        runner = Runner(task, work)
        x = task.initial(0)
        orders = [Job(i, i % 2, 0, x).set_input(i % 2, 5 * i, 3) for i in range(4)]
        results = runner.compute(orders[:2]) + runner.compute(orders[2:])
        found.append([decode([a.payload], task.dim).dense() for a in results])
        kept = work.init_state(2, x)
        three = np.array([3, 3])
        job = np.array([x, x]), np.arange(2), np.array([0, 5]), three, kept
        losses, updates = work.update(task, *job)
        assert {type(one) for one in (losses, updates, *kept.values())} == {np.ndarray}
        np.testing.assert_array_equal(updates, found[-1][:2])
    for one, other in zip(*found, strict=True):
        if name in SIMULATED:
            np.testing.assert_array_equal(one, other)
        else:  # rounding may change which borderline entry is kept
            assert np.linalg.norm(one - other) < 0.05 * np.linalg.norm(one)


@pytest.mark.parametrize("name", DEVICES)
def test_moments_stay_on_the_device_and_are_reported(monkeypatch, name):
    """In a second job the model is loaded once, and the update and moments are fetched once."""
    work = WORK.parse("local-steps(adamw, steps=3)")
    task = make_lm_task(name)
    runner = Runner(task, work)
    x = task.initial(0)
    (first,) = runner.compute([Job(0, 1, 0, x).set_input(1, 0, 3)])
    before = {key: row.copy() for key, row in first.worker_state.items()}
    transferred = count_transfers(monkeypatch)
    (second,) = runner.compute([Job(1, 1, 0, x).set_input(1, 3, 3)])
    assert (transferred["to_device"] // task.dim, transferred["to_numpy"] // task.dim) == (1, 3)
    monkeypatch.undo()
    again = Runner(task, work)  # a second process, which is sent the first one's state
    (repeated,) = again.compute([Job(1, 1, 0, x).set_input(1, 3, 3, before)])
    np.testing.assert_array_equal(second.payload, repeated.payload)
    for key, row in second.worker_state.items():
        assert type(row) is np.ndarray
        np.testing.assert_array_equal(row, repeated.worker_state[key])
        np.testing.assert_array_equal(first.worker_state[key], before[key])


def test_dropout_does_not_disturb_the_global_generator():
    torch.manual_seed(3)
    module = torch.nn.Sequential(torch.nn.Linear(5, 4), torch.nn.Dropout(), torch.nn.Linear(4, 3))
    data = torch.utils.data.TensorDataset(torch.randn(60, 5), torch.randint(3, (60,)))
    task = TorchTask(module, torch.nn.functional.cross_entropy, data, workers=3, batch=4)
    x, worker, draw = make_jobs(task, 1)
    state = torch.get_rng_state()
    one, other, third = (task.gradient(x, worker, at)[1] for at in (draw, draw, draw + 1))
    np.testing.assert_array_equal(one, other)
    assert (one != third).any()
    assert torch.equal(torch.get_rng_state(), state)


def test_tied_parameters_are_counted_once():
    class Tied(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.one = torch.nn.Linear(4, 4, bias=False)
            self.two = torch.nn.Linear(4, 4, bias=False)
            self.two.weight = self.one.weight

        def forward(self, x):
            return self.two(torch.tanh(self.one(x)))

    module = Tied()
    data = torch.utils.data.TensorDataset(torch.randn(8, 4), torch.randn(8, 4))
    loss = torch.nn.functional.mse_loss
    task = TorchTask(module, loss, data, workers=1, batch="full")
    assert task.dim == 16
    x = task.initial(0)
    value = loss(
        module(data.tensors[0][task.data_division.order]), data.tensors[1][task.data_division.order]
    )
    value.backward()
    found = task.gradient(x[None], np.array([0]), np.array([0]))[1]
    np.testing.assert_allclose(found[0], module.one.weight.grad.ravel(), rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize("name", DEVICES)
def test_a_non_finite_update_on_a_device_is_reported_as_a_nan_loss(name):
    task = make_lm_task(name)
    work = WORK.parse("compressed(topk(0.1))")
    x = np.full(task.dim, np.inf, np.float32)
    (result,) = Runner(task, work).compute([Job(0, 0, 0, x).set_input(0, 0, 1)])
    assert np.isnan(result.loss)
    assert np.isfinite(decode([result.payload], task.dim).dense()).all()


def test_gpu_results_are_fetched_through_pinned_memory_after_a_sync():
    with simulate("cuda") as simulated, patch.object(Event, "synchronize", autospec=True) as wait:
        download = tensors.Download([torch.ones(3, device="cuda:1")])
        assert (simulated.pinned_sizes, wait.call_count) == ([12], 0)
        assert download.wait()[0].tolist() == [1, 1, 1]
        assert wait.call_count == 1
    assert not tensors.allocate_host(3, torch.float32, torch.device("cpu")).is_pinned()


@pytest.mark.wide
@pytest.mark.parametrize("name", DEVICES)
@pytest.mark.parametrize("work", ["{}", "compressed(topk(0.1), {})"])
def test_a_whole_run_on_a_device_is_the_same(work, name):
    work = work.format("local-steps(momentum, steps=3)")
    one, other = (
        offbeat.run(made, "delayed-nesterov", "3 1..3", work=work, stop={"gradients": 30})
        for made in (make_lm_task(), make_lm_task(name))
    )
    if name in SIMULATED:
        np.testing.assert_array_equal(one.x, other.x)
    assert other.final["loss"] == pytest.approx(one.final["loss"], rel=0.02)


GOSSIP = [
    "dsgd(momentum=0.5)",
    "dsgt",
    "exact-diffusion",
    "consensus-innovation",
    "noloco",
    "graph-scaffnew",
    "dsgd(order='combine-then-adapt')",
]


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("method", GOSSIP)
@pytest.mark.parametrize("name", DEVICES)
def test_gossip_models_are_mixed_on_their_device(monkeypatch, tmp_path, name, method):
    """They are transferred only at the start, for evaluations and for checkpoints."""
    run = partial(offbeat.run, topology="ring", evaluate={"steps": 20})
    here = run(make_tabular_task(workers=5), method, "5 1..3", stop={"steps": 40})
    transferred = count_transfers(monkeypatch)
    there = run(make_tabular_task(name, 5), method, "5 1..3", stop={"steps": 40})
    assert transferred["to_numpy"] < 12 * there.x.size * 5  # in 40 rounds
    monkeypatch.undo()
    np.testing.assert_allclose(there.x, here.x, rtol=1e-3, atol=1e-5)
    run(make_tabular_task(name, 5), method, "5 1..3", stop={"steps": 17}, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, task=make_tabular_task(name, 5), overrides=["stop.steps=40"])
    np.testing.assert_array_equal(resumed.x, there.x)


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore:There is a performance drop")  # does not occur on a GPU
@pytest.mark.parametrize("name", DEVICES)
def test_vmapped_language_model_gradients_equal_serial_ones(name):
    task = make_lm_task(name)
    x, worker, draw = make_jobs(task, 20)
    found = []
    for task._gradients.vmaps in (False, True):
        found.append(task.gradient(x, worker, draw))
        assert task._gradients.vmaps == bool(len(found) - 1)  # vmap did not fall back
    for one, other in zip(*found, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(("name", "most"), [("cpu", 1), ("cpu:0", 20)])
def test_large_models_are_batched_only_on_a_device(monkeypatch, name, most):
    monkeypatch.setattr(in_process, "LARGE_MODEL_BYTES", 100)
    task = make_tabular_task(name, 20)
    sizes = []
    computed = Gradients.compute
    monkeypatch.setattr(
        Gradients,
        "compute",
        lambda *given: sizes.append(len(given[1])) or computed(*given),
    )
    offbeat.run(task, "minibatch", 20, stop={"steps": 2})
    assert max(sizes) == most


# A torch task has no exact minimisers, and Muon's products round differently in torch.
OTHERS = {"demo", "consensus-admm", "muloco"}
METHODS_WITH_OWN_WORK = [
    name for name in sorted({*METHODS} - OTHERS) if "(" in "".join(make(name).compatible_work[:1])
]


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("method", METHODS_WITH_OWN_WORK)
@pytest.mark.parametrize("name", DEVICES)
def test_method_specific_update_rules_are_the_same_on_a_device(name, method):
    """Checked in-process, and in a runner whose state and server inputs are tensors."""
    made = make(method)
    found = []
    for task in (make_tabular_task(workers=N), make_tabular_task(name, N)):
        found.append([offbeat.run(task, made, N, stop={"steps": 4}).x])
        work = WORK.parse(made.compatible_work[0])
        x = select_model_part(work, task, task.initial(0))
        runner = Runner(task, work)
        for k in range(2):
            job = Job(k, 1, k, x).set_input(1, 3 * k, 3)
            shapes = get_server_input_shapes(work, task.dim)
            job.note = {key: np.ones(shape, x.dtype) for key, shape in shapes.items()}
            (result,) = runner.compute([job])
            sent = result.payload
            if isinstance(sent, bytes):
                sent = decode([sent], get_update_size(work, task.dim)).dense()
            found[-1] += [sent, *result.worker_state.values()]
    for one, other in zip(*found, strict=True):
        assert one.dtype == other.dtype != np.float64
        assert_same(name, one, other, rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize(
    ("made", "name"),
    [
        (lambda: mixtures(4, samples=64), "mixtures"),
        (lambda: mlp("iris"), "mlp"),
        (lambda: logistic("iris"), "logistic"),
        (lambda: quadratic(5), "quadratic"),
    ],
)
def test_numpy_tasks_refuse_a_gpu_and_name_the_alternatives(made, name):
    task = made()
    with pytest.raises(offbeat.ConfigError) as caught:
        device.placed(task, "cuda:0")
    assert str(caught.value) == (
        f'{name} is computed by NumPy on the CPU, and cannot use device "cuda:0". '
        "Use lm or a TorchTask."
    )
    assert device.placed(task, "cpu") is task


@pytest.mark.parametrize("name", ["gpu", "cuda:", "cuda:x", "cpu:1", "meta", "nn", "cuda:01", ""])
def test_invalid_device_names_are_refused(name):
    with pytest.raises(offbeat.ConfigError, match=f'"{name}" is not a device. Use cpu, cuda,'):
        device.found(name)


def test_an_unavailable_device_is_refused_before_anything_starts(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    assert device.found("cuda:1") == torch.device("cuda:1")
    with pytest.raises(offbeat.ConfigError, match=r'"cuda:2" .* torch sees cuda:0 to cuda:1'):
        device.found("cuda:2")
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    for begin in (
        lambda: Worker("tcp://127.0.0.1:1", device="cuda:0"),
        lambda: device.check(make_tabular_task(), "cuda:0", here=True),
        lambda: device.placed(make_tabular_task(), "cuda:0"),
        lambda: make_tabular_task("cuda:0"),
    ):
        with pytest.raises(
            offbeat.ConfigError, match=r'"cuda:0" is not available: torch sees no GPU'
        ):
            begin()
    device.check(make_tabular_task(), "cuda:0")  # the device may exist on the remote machine
