"""Local-step methods on workers of unequal speed, against plain loops and their papers' claims."""

import numpy as np
import pytest
import reference
import torch
from torch import nn

import offbeat
from offbeat.runtime.run.records import get_column
from offbeat.workers.layout import find_embeddings
from offbeat.workers.tasks import TorchTask, lm, quadratic

PROFILE = [0.58, 0.75, 1.51, 3.33]  # seconds per local step of the DyLU authors' four devices
FLEET = offbeat.Fleet(workers=4, speeds=PROFILE)
STEPS = "local-steps(sgd(0.01), steps=20)"


def count_local_steps(result, speeds, worker):
    jobs = result.trace[get_column(result.trace, "worker") == worker]
    return np.round(
        (get_column(jobs, "end_s") - get_column(jobs, "start_s")) / speeds[worker]
    ).tolist()


@pytest.mark.parametrize(
    "method",
    ["dylu", "delayed-nesterov(dylu=true)", f"dylu(seconds={PROFILE})", "heloco(dylu=true)"],
)
def test_with_dylu_all_workers_meet_in_every_window(method):
    result = offbeat.run("quadratic(5)", method, FLEET, work=STEPS, stop={"steps": 80})
    starts = get_column(result.trace, "start_s").reshape(20, 4)
    assert (starts == starts[:, :1]).all()
    assert [count_local_steps(result, PROFILE, i)[-1] for i in range(4)] == [20, 15, 7, 3]


@pytest.mark.parametrize("method", ["dylu", "dylu(seconds=[1.0, 1.0, 2.0, 1000.0])"])
def test_dylu_does_not_wait_for_a_worker_that_cannot_keep_pace(method):
    fleet = offbeat.Fleet(workers=4, speeds=[1.0, 1.0, 2.0, 1000.0])
    result = offbeat.run("quadratic(5)", method, fleet, work=STEPS, stop={"seconds": 3000})
    assert sum(count_local_steps(result, fleet.speeds, 0)) > 0.85 * 3000


@pytest.mark.wide
def test_dylu_matches_diloco_on_a_language_model_in_a_third_of_its_time():
    task = lm(size="0.1M", length=32, batch=8, workers=4, evaluated=256)
    warm_up = "local-steps(adamw(lr=0.003, weight_decay=0.1), steps=300, clip=1.0, warmup=20)"
    start = offbeat.run(task, "sgd(lr=1.0)", work=warm_up, stop={"steps": 1}, evaluate={}).x
    task.initial = lambda seed: start.copy()
    inner = "adamw(lr=0.001, weight_decay=0.1)"
    work = f"local-steps({inner}, steps=20, clip=1.0, total=400, last_lr=0.0001)"
    diloco, dylu = (
        offbeat.run(task, method, FLEET, work=work, stop={"gradients": 1600}, evaluate={}).final
        for method in ("diloco(sample_shards=true)", "dylu(sample_shards=true)")
    )
    assert dylu["perplexity"] < diloco["perplexity"]
    assert dylu["time_s"] < diloco["time_s"] / 3


def test_dylu_matches_diloco_on_a_classifier_in_a_third_of_its_time():
    diloco, dylu = (
        offbeat.run("mlp", method, FLEET, work=STEPS, stop={"gradients": 1600}, evaluate={}).final
        for method in ("diloco", "dylu")
    )
    assert dylu["loss"] < diloco["loss"]
    assert dylu["time_s"] < diloco["time_s"] / 3


def test_halos_with_dylu_gives_slow_workers_fewer_steps():
    result = offbeat.run("quadratic(5)", "halos(dylu=true)", FLEET, work=STEPS, stop={"steps": 2})
    assert [count_local_steps(result, PROFILE, i)[-1] for i in range(4)] == [20, 15, 7, 3]


def test_the_worker_that_triggers_a_push_of_halos_restarts_before_the_merge():
    task = quadratic(5, workers=1)
    options = "lr=0.3, momentum=0.0, buffer=1, region_lr=1.0, region_momentum=0.0, region_buffer=1"
    work = "local-steps(sgd(0.1), steps=1)"
    result = offbeat.run(task, f"halos({options}, regions=1, push=1)", work=work, stop={"steps": 5})
    gradient = reference.one_by_one(task)
    x = region = start = task.initial(0)
    for job in range(5):
        moved = 0.1 * gradient(start, 0, job)
        start = region - moved
        x = x - 0.3 * moved
        region = 0.75 * start + 0.25 * x
    np.testing.assert_allclose(result.x, x, rtol=1e-12)


@pytest.mark.parametrize(
    ("options", "lr"), [("", 0.1 / 4), ("buffer=2", 0.1 / 2), ("outer=sgd", 1 / 4)]
)
def test_the_default_rate_of_async_local_sgd_is_shared_among_the_workers(options, lr):
    default, explicit = (
        offbeat.run("quadratic(5)", method, FLEET, work=STEPS, stop={"steps": 30}).x
        for method in (f"async-local-sgd({options})", f"async-local-sgd(lr={lr}, {options})")
    )
    np.testing.assert_allclose(default, explicit, rtol=1e-10)


@pytest.mark.parametrize("overlap", [0, 1, 2, 3])
def test_streaming_diloco_is_the_papers_loop_at_any_speeds(overlap):
    task = quadratic(6, workers=4, noise=0.3)
    rounds = 14
    gradient = reference.one_by_one(task)
    parts = [slice(0, 2), slice(2, 4), slice(4, 6)]
    x = task.initial(0).copy()
    m = np.zeros(6)
    theta = np.tile(x, (4, 1))
    for job in range(rounds):
        for i in range(4):
            for step in range(2 * job, 2 * job + 2):
                theta[i] -= 0.1 * gradient(theta[i], i, step)
        sent = parts[job % 3]
        taken = parts[(job - overlap) % 3]
        if 0 < overlap <= job:
            theta[:, taken] = 0.5 * theta[:, taken] + 0.5 * x[taken]
        g = x[sent] - theta[:, sent].mean(axis=0)
        m[sent] = 0.9 * m[sent] + g
        x[sent] -= 0.4 * (g + 0.9 * m[sent])
        if not overlap:
            theta[:, sent] = 0.5 * theta[:, sent] + 0.5 * x[sent]
    method = f"streaming-diloco(lr=0.4, fragments=3, overlap={overlap})"
    options = {"work": "local-steps(sgd(0.1), steps=2)", "stop": {"steps": rounds}}
    equal, *others = (
        offbeat.run(task, method, fleet, **options).x
        for fleet in ("4 1.0", FLEET, "4 lognormal(1.0) latency_s=3")
    )
    np.testing.assert_allclose(equal, x, rtol=1e-10)
    for other in others:
        np.testing.assert_array_equal(other, equal)


def test_the_overlap_of_streaming_diloco_absorbs_random_delays():
    options = {"work": "local-steps(steps=1)", "stop": {"steps": 300}}
    none, some = (
        offbeat.run("quadratic(8)", f"streaming-diloco(overlap={jobs})", "4 exponential", **options)
        for jobs in (0, 3)
    )
    assert some.final["time_s"] < 0.75 * none.final["time_s"]


def test_a_late_learner_of_decoupled_diloco_is_measured_from_the_syncers_model():
    task = quadratic(5, workers=4, noise=0.3)
    options = {"work": "local-steps(sgd(0.1), steps=1)", "stop": {"steps": 40}}
    result = offbeat.run(task, "decoupled-diloco(quorum=1, lr=0.2)", FLEET, **options)
    gradient = reference.one_by_one(task)
    models = [task.initial(0)]
    m = 0.0
    for _, worker, job, read, _ in result.trace[:, :5].astype(int).tolist():
        theta = models[read] - 0.1 * gradient(models[read], worker, job)
        g = models[-1] - theta
        m = 0.9 * m + g
        models.append(models[-1] - 0.2 * (g + 0.9 * m))
    assert result.final["staleness_max"] > 3
    np.testing.assert_allclose(result.x, models[40], rtol=1e-9)


def test_the_default_quorum_of_decoupled_diloco_is_a_majority():
    default, six = (
        offbeat.run("quadratic(5)", method, "10 1..10", work=STEPS, stop={"steps": 5}).x
        for method in ("decoupled-diloco", "decoupled-diloco(quorum=6)")
    )
    np.testing.assert_array_equal(default, six)


def test_decoupled_diloco_merges_embeddings_by_their_mean():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(6, 3), nn.Linear(3, 2))
    data = torch.utils.data.TensorDataset(torch.arange(40) % 6, torch.arange(40) % 5 % 2)
    task = TorchTask(module, nn.functional.cross_entropy, data, workers=2, batch=4)
    assert find_embeddings(task) == [True, False, False]
    options = {"work": "local-steps(steps=3)", "stop": {"steps": 1}}
    radial, mean = (
        offbeat.run(task, method, **options).x
        for method in ("decoupled-diloco", "decoupled-diloco(merge=mean)")
    )
    np.testing.assert_array_equal(radial[:18], mean[:18])
    assert np.abs(radial[18:] - mean[18:]).max() > 1e-3
