"""Optimisers skip a parameter without a gradient, but not one whose gradient is zero."""

from functools import partial

import numpy as np
import pytest
import torch
import unused_heads as plain
from devices import CUDA_DEVICES, count_transfers, simulate_named_device  # noqa: F401
from torch import nn
from unused_heads import SPARE, N

import offbeat
from offbeat.runtime.run import loop

STEPS = 8
ADAMW = {"optimizer": "AdamW(lr=0.05, weight_decay=0.3)"}
DECAY = {"weight_decay": 0.3}
RING = {"topology": "ring"}
INNER = "local-steps(adamw(lr=0.05, weight_decay=0.3), steps=2)"
make_sgd = partial(torch.optim.SGD, lr=0.1, weight_decay=0.3)
make_momentum = partial(make_sgd, momentum=0.9)
assert_close = partial(np.testing.assert_allclose, rtol=0, atol=1e-10)


def make_task(model=None, kind=offbeat.TorchTask, **options):
    data = torch.utils.data.TensorDataset(*(one.flatten(0, 1) for one in plain.make_data()))
    options = {"partition": "contiguous", "batch": "full"} | options
    return kind(model or plain.Heads(), nn.MSELoss(), data, **options)


def make_linear(has_spare):
    model = nn.Sequential(nn.Linear(3, 1), nn.Flatten(0)).double()
    if has_spare:
        model.spare = plain.Heads().spare
    return model


def run(method, task=None, steps=STEPS, fleet=N, **options):
    options |= {"stop": {"steps": steps}, "evaluate": {"steps": 100}, "progress": False}
    return offbeat.run(task or make_task(), method, fleet, **options)


def assert_keeps_spare_head(result):
    assert_close(result.x[SPARE], plain.read(plain.Heads())[SPARE])


@pytest.mark.parametrize(
    ("options", "reference"),
    [
        (ADAMW, plain.make_adamw),
        ({"optimizer": make_momentum}, make_momentum),
        (DECAY | {"optimizer": "SGD(lr=0.1)"}, make_sgd),
        (DECAY, make_sgd),
        (DECAY | {"work": "local-steps(steps=1, clip=1000)"}, make_sgd),
    ],
)
def test_allreduce_equals_plain_pytorch(options, reference):
    assert_close(run("allreduce", **options).x, plain.train_plainly(reference, [range(N)] * STEPS))


@pytest.mark.parametrize(
    ("options", "reference"),
    [(ADAMW, plain.make_adamw), ({"optimizer": make_momentum}, make_momentum), (DECAY, make_sgd)],
)
def test_a_server_skips_a_head_in_the_steps_that_do_not_use_it(options, reference, tmp_path):
    result = run("random-reshuffling(lr=0.1)", folder=tmp_path, **options)
    shards = result.trace[:, [1]].astype(int)
    assert_close(result.x, plain.train_plainly(reference, shards))


def test_tracking_trains_a_head_once_its_gradient_arrives():
    assert_close(run(plain.DSGT, **RING, **ADAMW).x, plain.track_plainly(STEPS).mean(0))


@pytest.mark.parametrize("inner", ["sgd(0.1, weight_decay=0.3)", "momentum(0.1, weight_decay=0.3)"])
def test_a_builtin_optimiser_equals_that_of_torch_on_a_head_of_some_steps(inner):
    reference = make_sgd if inner.startswith("sgd") else make_momentum
    task = make_task(partition="iid", batch=2)
    expected = run("local-sgd", task, work="local-steps(steps=3)", optimizer=reference)
    assert_close(run("local-sgd", task, work=f"local-steps({inner}, steps=3)").x, expected.x)


class CustomTask(offbeat.TorchTask):
    def gradient(self, x, worker, draw):
        return super().gradient(x, worker, draw)


def test_all_local_steps_of_adamw_equal_those_on_the_module():
    options = ADAMW | {"work": "local-steps(steps=2)"}
    expected = run("local-sgd", **options).x
    assert_close(run("local-sgd", work=INNER).x, expected)
    assert_close(run("local-sgd", make_task(kind=CustomTask), **options).x, expected)


SETTINGS = [(method, RING | ADAMW) for method in ("motef", "motef-vr", "beer", "dsgt", "choco")]
SETTINGS += [(method, ADAMW) for method in ("pure", "shuffled", "rennala", "ringleader")]
SETTINGS += [
    ("motef", RING | ADAMW | {"mode": "asynchronous"}),
    ("motef", RING | DECAY),
    ("scaffold", DECAY),
    ("pure", ADAMW | {"work": "compressed(topk(0.3))"}),
    ("diloco(allreduce=ring, warmup_steps=3)", ADAMW | {"work": "local-steps(steps=2)"}),
    ("async-diloco(warmup_steps=3)", {"work": INNER}),
    ("diloco", {"work": "local-steps(microadam(weight_decay=0.3), steps=2)"}),
    ("diloco", {"work": "local-steps(muon(weight_decay=0.3, fallback=true), steps=2)"}),
]


@pytest.mark.each(15)
@pytest.mark.parametrize(("method", "options"), SETTINGS)
def test_an_unused_head_keeps_its_weights_and_the_run_resumes(method, options, tmp_path):
    whole = run(method, **options)
    assert_keeps_spare_head(whole)
    run(method, steps=STEPS // 2, folder=tmp_path, **options)
    resumed = offbeat.resume(tmp_path, task=make_task(), overrides=[f"stop.steps={STEPS}"])
    np.testing.assert_array_equal(resumed.x, whole.x)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("engine", "method", "options"),
    [
        ("zmq", "allreduce", DECAY),
        ("ray", "motef", ADAMW | RING),
        ("ray(transport='torch')", "allreduce", ADAMW),
    ],
)
def test_real_processes_equal_the_simulator(engine, method, options):
    task = make_task(make_linear(has_spare=True))
    result = run(method, task, fleet={"workers": 2, "speeds": "real"}, engine=engine, **options)
    assert_keeps_spare_head(result)
    assert_close(result.x, run(method, task, fleet=2, **options).x)


@pytest.mark.each(3)
@pytest.mark.parametrize("name", CUDA_DEVICES)
@pytest.mark.parametrize(
    ("method", "options", "reads"),
    [("allreduce", ADAMW, 1), ("allreduce", DECAY, 0), ("local-sgd", {"work": INNER}, 0)],
)
def test_only_a_torch_optimiser_reads_from_the_device_for_it(name, method, options, reads):
    counts = []
    for has_spare in (False, True):
        task = make_task(make_linear(has_spare), device=name)
        with count_transfers() as moved:
            result = run(method, task, **options)
        counts.append(moved.synchronizations)
    assert_keeps_spare_head(result)
    assert counts[1] - counts[0] == reads * STEPS


@pytest.mark.parametrize(
    ("method", "options", "is_corrected"),
    [
        ("pure", ADAMW, True),
        ("pure", DECAY, True),
        ("diloco", {"work": INNER}, True),
        ("pure", {}, False),
        ("diloco", ADAMW | {"work": "local-steps(steps=2)"}, False),
    ],
)
def test_an_earlier_run_notes_the_correction(method, options, is_corrected, tmp_path, monkeypatch):
    monkeypatch.setattr(loop, "REVISION", 6)
    run(method, folder=tmp_path, **options)
    notes = offbeat.resume(tmp_path, task=make_task(), overrides=["stop.steps=10"]).notes
    assert any("have no gradient" in note for note in notes) == is_corrected
