"""Model kinds by method families: each run equals a plain PyTorch loop, and resumes exactly."""

import copy
import math
from functools import partial

import numpy as np
import plain_torch
import pytest
import torch
from plain_torch import Worker
from torch.optim import lr_scheduler
from torch_models import HUGGING_FACE, MODELS, build

import offbeat

# torch warns of this for reentrant checkpointing in any forward pass without gradients.
pytestmark = pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")

N = 4
NESTEROV = partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=1e-2)
ADAMW = partial(torch.optim.AdamW, lr=0.01, eps=1e-3)
STEPS = partial(lr_scheduler.MultiStepLR, milestones=[2, 5], gamma=0.5)
ONE_CYCLE = partial(lr_scheduler.OneCycleLR, max_lr=0.02, total_steps=40)
LOCAL = "local-steps(steps=3)"


def cosine(step):
    return (1 + math.cos(math.pi * step / 20)) / 2


# Name -> options of the run, and the same training in plain PyTorch.
FAMILIES = {
    "dsgd": (
        {"algorithm": "dsgd", "topology": "ring", "optimizer": NESTEROV, "scheduler": STEPS},
        lambda workers, result: plain_torch.dsgd(workers, 8),
    ),
    "diloco": (
        {"algorithm": "diloco", "work": LOCAL, "optimizer": ADAMW, "scheduler": ONE_CYCLE},
        lambda workers, result: plain_torch.diloco(workers, 8, 3),
    ),
    "shuffled": (
        {"algorithm": "shuffled(lr=0.1)", "weight_decay": 0.01, "buffers": "local"}
        | {"scheduler": "cosine(total=20)"},
        lambda workers, result: plain_torch.asynchronous_sgd(
            workers, result.trace, lambda step: 0.1 * cosine(step), 0.01
        ),
    ),
    "motef": (
        {"algorithm": "motef(lr=0.1, gamma=0.5, lam=0.3, compressor=identity)", "topology": "ring"}
        | {"weight_decay": 0.01, "scheduler": "cosine(total=20)"},
        lambda workers, result: plain_torch.motef(
            workers, 8, lambda step: 0.1 * cosine(step), 0.5, 0.3, 0.01
        ),
    ),
    "delayed-nesterov": (
        {"algorithm": "delayed-nesterov(lr=0.7)", "work": LOCAL, "optimizer": ADAMW}
        | {"buffers": "local"},
        lambda workers, result: plain_torch.delayed_nesterov(workers, result.trace, 3),
    ),
}
KINDS = [*MODELS, *(pytest.param(kind, marks=pytest.mark.soak) for kind in HUGGING_FACE)]


@pytest.fixture(autouse=True)
def two_cores():
    """Allow two threads, so that eligible models use the threaded path."""
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


def make_task(kind, **options):
    return offbeat.TorchTask(*build(kind), batch=8, **options)


def run(task, steps=8, **options):
    return offbeat.run(task, fleet=f"{N} 1..2", stop={"steps": steps}, **options)


def make_workers(kind, result, options):
    optimizer = options.get("optimizer")
    scheduler = options.get("scheduler") if optimizer else None
    return [Worker(kind, result.experiment.task, i, optimizer, scheduler) for i in range(N)]


def assert_same_model(result, workers, expected):
    tolerance = 1e-9 if result.x.dtype == np.float64 else 2e-5
    assert np.abs(result.x - result.experiment.task.initial(0)).max() > 1e-3
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=tolerance)
    buffers = dict(result.model().named_buffers())
    for name, mean in plain_torch.mean_buffers(workers).items():
        torch.testing.assert_close(buffers[name], mean, rtol=0, atol=tolerance)


@pytest.mark.cover
@pytest.mark.each(40)
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_equals_a_plain_pytorch_loop(kind, family):
    options, reference = FAMILIES[family]
    task = make_task(kind)
    before = copy.deepcopy(task.module.state_dict())
    result = run(task, **options)
    workers = make_workers(kind, result, options)
    assert_same_model(result, workers, reference(workers, result))
    torch.testing.assert_close(task.module.state_dict(), before, rtol=0, atol=0)


@pytest.mark.each(28)
@pytest.mark.parametrize("kind", KINDS)
def test_many_workers_get_the_same_gradients_whichever_path_is_chosen(kind):
    """From 16 workers on, vmap is a candidate."""
    options = {"algorithm": "motef(lr=0.1, gamma=0.5, lam=0.3, compressor=identity)"}
    result = offbeat.run(make_task(kind), fleet=16, topology="ring", stop={"steps": 3}, **options)
    workers = [Worker(kind, result.experiment.task, i) for i in range(16)]
    assert_same_model(result, workers, plain_torch.motef(workers, 3, lambda k: 0.1, 0.5, 0.3, 0))


@pytest.mark.wide
@pytest.mark.parametrize("kind", ["batch norm", "reassigned buffers"])
def test_the_other_choice_for_buffers_equals_a_plain_loop_too(kind):
    options = FAMILIES["dsgd"][0]
    result = run(make_task(kind), **options, buffers="average")
    workers = make_workers(kind, result, options)
    assert_same_model(result, workers, plain_torch.dsgd(workers, 8, average_buffers=True))
    options = FAMILIES["diloco"][0]
    result = run(make_task(kind, buffers="local"), **options)
    workers = make_workers(kind, result, options)
    assert_same_model(result, workers, plain_torch.diloco(workers, 8, 3, average_buffers=False))


RESUMED = {name: options for name, (options, _) in FAMILIES.items()} | {
    "averaging server": FAMILIES["shuffled"][0] | {"buffers": "average"},
    "compressed": FAMILIES["diloco"][0] | {"work": f"compressed(topk(0.3), {LOCAL})"},
    "sampled shards": {"algorithm": "delayed-nesterov(sample_shards=true)", "optimizer": ADAMW}
    | {"work": LOCAL},
    **{
        f"{algorithm}, {mode}": {"algorithm": algorithm, "topology": "ring", "mode": mode}
        | {"optimizer": NESTEROV, "scheduler": STEPS, "buffers": "average"}
        for algorithm in ("choco(order=overlapped)", "gradient-push")
        for mode in ("synchronous", "asynchronous")
    },
    "ad-psgd": {"algorithm": "ad-psgd", "topology": "ring", "optimizer": ADAMW},
}


@pytest.mark.cover
@pytest.mark.wide
@pytest.mark.parametrize("case", RESUMED)
@pytest.mark.parametrize(
    "kind", ["convolutions", pytest.param("checkpoint", marks=pytest.mark.wide)]
)
def test_resume_and_replay_restore_buffers_and_optimiser_state(kind, case, tmp_path):
    options = RESUMED[case] | {"evaluate": {"steps": 3}, "seed": 5}
    whole = run(make_task(kind), 12, **options)
    run(make_task(kind), 5, **options, folder=tmp_path)
    torch.set_num_threads(1)  # as if resumed on another machine
    resumed = offbeat.resume(tmp_path, task=make_task(kind), overrides=["stop.steps=12"])
    replayed = offbeat.replay(tmp_path, task=make_task(kind))
    expected = whole.model().state_dict()
    for again in (resumed, replayed):
        torch.testing.assert_close(again.model().state_dict(), expected, rtol=0, atol=0)
    assert resumed.final == whole.final
    loaded = build(kind)[0]
    loaded.load_state_dict(offbeat.weights(tmp_path), strict=True)
    torch.testing.assert_close(loaded.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.each(7)
@pytest.mark.parametrize("kind", KINDS)
def test_the_trained_model_is_complete_and_has_the_reported_loss(kind, tmp_path):
    task = make_task(kind, workers=1)
    result = offbeat.run(task, "pure", stop={"steps": 5}, folder=tmp_path)
    model, loss, data = build(kind)
    model.load_state_dict(offbeat.weights(tmp_path), strict=True)
    if isinstance(loss, torch.nn.Module):
        loss = result.loss_module()
    batch = torch.utils.data.default_collate([data[row] for row in range(len(data))])
    for trained in (model, result.model(), result.model(build(kind)[0])):
        torch.testing.assert_close(trained.state_dict(), model.state_dict(), rtol=0, atol=0)
        if kind == "unused parameters":  # its outputs depend on how samples are batched
            continue
        with torch.no_grad():
            trained.eval()
            found = trained(**batch)["loss"] if loss is None else loss(trained(batch[0]), batch[1])
        assert result.final["loss"] == pytest.approx(found.item(), rel=1e-5)
