"""``async-allreduce`` as a plain PyTorch loop, for the membership in a run's trace."""

import copy
import math
import threading
import time

import numpy as np
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import offbeat
from offbeat.runtime.gossip.live.job_thread import JobThread

N = 4
TOTAL = 60  # of the cosine
ADAMW = {"optimizer": "AdamW(lr=0.01)", "scheduler": f"cosine(total={TOTAL})"}
SGD = {"weight_decay": 0.01, "scheduler": f"cosine(total={TOTAL})"}
CLIP = {"work": "local-steps(steps=1, clip=0.2)"}
# The method's options, the run's, and those of ``train_by_hand``.
VARIANTS = {
    "AdamW": ("max_delay=3, max_grad_norm=0.2", ADAMW, {"max_delay": 3, "clip": 0.2}),
    "overlap": ("overlap=true", ADAMW | CLIP, {"overlap": True, "clip": 0.2}),
    "SGD, equal": ("lr=0.05, momentum=0.5, weights=equal", SGD, {"sgd": True, "equal": True}),
    "SGD, clipped": ("lr=0.05, momentum=0.5", SGD | CLIP, {"sgd": True, "clip": 0.2}),
}


def make_problem(dropout=0.0):
    """Return a model with BatchNorm and an unused parameter, and the data of each node."""
    torch.manual_seed(0)
    layers = nn.Linear(5, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Dropout(dropout)
    model = nn.Sequential(*layers, nn.Linear(6, 2))
    model.unused = nn.Parameter(torch.ones(3))
    return model.double(), torch.randn(N, 8, 5).double(), torch.randn(N, 8, 2).double()


def make_task(loss=nn.functional.mse_loss, dropout=0.0):
    model, inputs, targets = make_problem(dropout)
    data = torch.utils.data.TensorDataset(inputs.flatten(0, 1), targets.flatten(0, 1))
    batch = 4 if dropout else "full"
    return offbeat.TorchTask(model, loss, data, partition="contiguous", batch=batch)


def train_variant(variant, fleet, rounds, task=None, **options):
    arguments, settings, _ = VARIANTS[variant]
    options |= {"stop": {"steps": rounds}, "buffers": "average", "progress": False, **settings}
    return offbeat.run(task or make_task(), f"async-allreduce({arguments})", fleet, **options)


def train_by_hand(trace, rounds, sgd=False, equal=False, overlap=False, clip=None, max_delay=32):
    """Return the model, and the number of dropped gradients."""
    model, inputs, targets = make_problem()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    if sgd:
        optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.5, weight_decay=0.01)
    used = list(model.parameters())[1:]
    previous = parameters_to_vector(used).detach()
    jobs = trace[:, 1:5].astype(int).tolist()
    history, ages = [], []
    last_rounds, gaps = [-1] * N, [1] * N
    steps = total = position = dropped = first_round = 0
    for k in range(rounds):
        x = parameters_to_vector(used).detach()
        history.append((copy.deepcopy(model), x + 2 * overlap * (x - previous), steps))
        norms = [model[1]] * N
        for i in range(N):
            gradients = []
            for _, _, started, _ in sorted(job for job in jobs if (job[0], job[3]) == (i, k)):
                own, point, version = copy.deepcopy(history[started])
                parameters = list(own.parameters())[1:]
                vector_to_parameters(point, parameters)
                loss = nn.functional.mse_loss(own(inputs[i]), targets[i])
                norms[i] = own[1]
                if steps - version > max_delay:
                    dropped += 1
                else:
                    gradients.append(parameters_to_vector(torch.autograd.grad(loss, parameters)))
                    ages.append(steps - version)
            if gradients:
                gaps[i], last_rounds[i] = min(k - last_rounds[i], 2 * gaps[i]), k
                total += sum(gradients) * (gaps[i] / len(gradients) if equal else 1)
        model[1].running_var = sum(norm.running_var for norm in norms) / N
        if len(ages) < N / 2 or sum(age > overlap for age in ages) > len(ages) / 2:
            continue
        mean = total / (N * (k + 1 - first_round) if equal else len(ages))
        for parameter, piece in zip(used, mean.split([p.numel() for p in used]), strict=True):
            parameter.grad = piece.view_as(parameter)
        if clip:
            nn.utils.clip_grad_norm_(used, clip)
        factor = (1 + math.cos(math.pi * position / TOTAL)) / 2
        optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * factor
        optimizer.step()
        position = sum(job[3] <= k for job in jobs) // N
        previous, steps, total, ages, first_round = x, steps + 1, 0, [], k + 1
    return model, dropped


def assert_equals_plain_loop(result, variant):
    options = VARIANTS[variant][2]
    model, dropped = train_by_hand(result.trace, result.final["step"], **options)
    tolerance = 1e-5 if "clip" in options else 1e-10  # torch adds 1e-6 to the norm
    expected = parameters_to_vector(model.parameters()).detach()
    np.testing.assert_allclose(result.x, expected, rtol=0, atol=tolerance)
    variances = result.model()[1].running_var, model[1].running_var
    np.testing.assert_allclose(*variances, rtol=0, atol=tolerance)
    assert result.facts["gradients_dropped"] == dropped
    assert result.final["consensus"] == 0  # the mean of four equal numbers is exact


def make_stalling_loss(path):
    """Return a loss that holds the last node in its third job, for eight jobs of the first."""
    first, *_, last = make_problem()[2]
    jobs = []
    path.touch()

    def loss(outputs, targets):
        is_job = isinstance(threading.current_thread(), JobThread)
        if is_job and targets[0] in first:
            with path.open("a") as file:
                file.write(".")
        if is_job and targets[0] in last:
            jobs.append(path.stat().st_size)
            limit_s = time.monotonic() + 60
            while len(jobs) == 3 and path.stat().st_size < jobs[-1] + 8:
                assert time.monotonic() < limit_s, "the others wait for the stalled node"
                time.sleep(0.005)
        return nn.functional.mse_loss(outputs, targets)

    return loss


def resume_and_replay(folder, rounds, task, tolerance=0.0):
    """Return a run that is extended to ``rounds``, and assert that its replay gives the same."""
    result = offbeat.resume(folder, overrides=[f"stop.steps={rounds}"], task=task, progress=False)
    replayed = offbeat.replay(folder, task=task)
    states = replayed.model().state_dict(), result.model().state_dict()
    torch.testing.assert_close(*states, rtol=0, atol=tolerance)
    assert replayed.final["gradients"] == result.final["gradients"]
    return result


def assert_stalled_run_is_exact(variant, folder, tolerance=0.0, **options):
    """Assert that real nodes go on without a stalled one, as the plain loop does."""
    task = make_task(make_stalling_loss(folder / "jobs"))
    train_variant(variant, f"{N} real", 50, task, folder=folder / "run", **options)
    result = resume_and_replay(folder / "run", 55, make_task(), tolerance)
    assert (result.trace[:, 4] - result.trace[:, 3]).max() >= 5
    assert_equals_plain_loop(result, variant)


def assert_compressed_run_replays(compressor, folder, tolerance=0.0, **options):
    """Assert that the errors are in checkpoints, and that steps do not disturb a job's dropout."""
    task = make_task(make_stalling_loss(folder / "jobs"), dropout=0.2)
    method = f"async-allreduce(compressor={compressor}, overlap=true)"
    options |= {"optimizer": "AdamW(lr=0.01)", "scheduler": "cosine(total=60)", "progress": False}
    offbeat.run(task, method, f"{N} real", stop={"steps": 50}, folder=folder / "run", **options)
    result = resume_and_replay(folder / "run", 55, make_task(dropout=0.2), tolerance)
    assert result.final["consensus"] == 0
    assert result.final["loss"] < result.rows[0]["loss"]
