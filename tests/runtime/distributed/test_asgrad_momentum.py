"""The preset "asgrad", against a plain PyTorch loop on the recorded order of arrivals."""

import logging
import time
from copy import deepcopy
from unittest.mock import patch

import numpy as np
import pytest
import torch
from fleets import launch_fleet
from gossip_ranks import N, flatten, make_problem, save_and_load
from server_script import PlainFactor
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader, TensorDataset
from unusual_optimizers import Fading, HeavyBall, Lion, Opaque, UnusualName, as_observer

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.compression.contract import made
from offbeat.algorithms.compression.partition import Partition
from offbeat.runtime.cli.new import new
from offbeat.runtime.distributed.server_settings import make_carrier
from offbeat.runtime.distributed.steppers.gradient_frames import GradientFrames
from offbeat.runtime.report.recorded import read_rows
from offbeat.workers.work.optimizers.momentum import StepChanges, StepForm

STEPS = 12


def make_two_groups(parameters):
    first, *others = parameters
    groups = [{"params": [first], "betas": (0.5, 0.99)}, {"params": others, "lr": 0.02}]
    return torch.optim.AdamW(groups, 0.01, (0.9, 0.99), weight_decay=0.1)


def make_with_hook(parameters):
    def shrink_weights(optimizer, *_):
        for p in optimizer.param_groups[0]["params"]:
            p.data *= 0.99

    optimizer = torch.optim.AdamW(parameters, 0.01)
    optimizer.register_step_post_hook(shrink_weights)
    return optimizer


# The optimisers that take one step on the mean of N gradients, and the steps that a job is ahead.
WHOLE = {"Muon": 1.9, "Lion": 1.8, "NAdam": 1.6, "custom": 1.6, "own schedule": 1.8, "hook": 1.8}
WHOLE |= {"unknown momentum": 1.0, "no trial": 1.6}
OPTIMIZERS = {
    "AdamW": lambda parameters: torch.optim.AdamW(parameters, 0.01, (0.8, 0.99), weight_decay=0.1),
    "two groups": make_two_groups,
    "SGD": lambda parameters: torch.optim.SGD(parameters, 0.005, 0.9, weight_decay=0.1),
    "Nesterov": lambda parameters: torch.optim.SGD(parameters, 0.005, 0.8, nesterov=True),
    "no momentum": lambda parameters: torch.optim.SGD(parameters, 0.02),
    "Muon": lambda parameters: torch.optim.Muon([p for p in parameters if p.ndim == 2], 0.01),
    "Lion": Lion,
    "NAdam": lambda parameters: torch.optim.NAdam(parameters, 0.01, (0.8, 0.99)),
    "custom": HeavyBall,
    "own schedule": lambda parameters: Fading(parameters, STEPS),
    "unknown momentum": UnusualName,
    "no trial": lambda parameters: Opaque(parameters, 1),
    "hook": make_with_hook,
    "large eps": lambda parameters: torch.optim.Adam(parameters, 0.01, (0.8, 0.99), eps=0.1),
    "one cycle": lambda parameters: torch.optim.AdamW(parameters, 0.01),
}


def divide_step(optimizer, group, factor):
    """Change a group's options to those of one arrival, and return its momentum."""
    b = group["betas"][0] if "betas" in group else group["momentum"]
    if "betas" in group:
        group["betas"] = tuple(beta ** (1 / N) for beta in group["betas"])
        group["eps"] *= factor if group["eps"] > 1e-8 else 1
    else:
        group["momentum"] = b ** (1 / N)
        factor = (1 - b ** (1 / N)) / (1 - b)
    group["lr"] *= factor / N
    if not isinstance(optimizer, torch.optim.SGD):  # the decay per step stays as it is
        group["weight_decay"] /= factor
    return b


def replay_whole_steps(kind, arrivals):
    model, inputs, targets = make_problem()
    parameters = list(model.parameters())
    optimizer, x = OPTIMIZERS[kind](parameters), parameters_to_vector(parameters).detach()
    starts, lead = [x], 0
    for count, (worker, start, _) in enumerate(arrivals, 1):
        vector_to_parameters(starts[start].clone(), parameters)
        (mse_loss(model(inputs[worker]), targets[worker]) / N).backward()
        if count % N == 0:
            vector_to_parameters(x.clone(), parameters)
            optimizer.step()
            model.zero_grad()
            before, x = x, parameters_to_vector(parameters).detach()
            lead = WHOLE[kind] * (x - before)
        starts.append(x + lead)
    return x


def replay(kind, arrivals, cycle_steps=STEPS):
    """Return the model after the ``arrivals``: each worker, its start, and its schedule's step."""
    if kind in WHOLE:
        return replay_whole_steps(kind, arrivals)
    model, inputs, targets = make_problem()
    parameters = list(model.parameters())
    optimizer = OPTIMIZERS[kind](parameters)
    cycle = OneCycleLR(optimizer, 0.01, cycle_steps) if kind == "one cycle" else None
    factor = PlainFactor(N, optimizer.defaults.get("betas", (0, 0))[1] ** (1 / N))
    x = parameters_to_vector(parameters).detach()
    starts = [x]
    for worker, start, schedule_step in arrivals:
        while cycle is not None and cycle.last_epoch < schedule_step:
            cycle.step()
        vector_to_parameters(starts[start].clone(), parameters)
        model.zero_grad()
        mse_loss(model(inputs[worker]), targets[worker]).backward()
        vector_to_parameters(x.clone(), parameters)
        own_options = [dict(group) for group in optimizer.param_groups]
        momenta = {}
        for group in optimizer.param_groups:
            momenta |= dict.fromkeys(group["params"], divide_step(optimizer, group, factor.value))
        factor.add(torch.cat([p.grad.flatten() for p in parameters]))
        optimizer.step()
        for group, options in zip(optimizer.param_groups, own_options, strict=True):
            group.update(options)
        before, x = x, parameters_to_vector(parameters).detach()
        b = torch.cat([torch.full_like(p, momenta.get(p, 0.0)).flatten() for p in parameters])
        starts.append(x + 2 * b * N * (x - before))
    return x


def simulate(method, optimizer, steps=N * STEPS, fleet="4 1..2", **settings):
    model, inputs, targets = make_problem()
    datasets = [*map(TensorDataset, inputs, targets, strict=True)]
    task = offbeat.TorchTask(model, mse_loss, datasets, batch=12, sampling="passes")
    return offbeat.run(task, method, fleet, optimizer=optimizer, stop={"steps": steps}, **settings)


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_the_simulator_equals_a_plain_loop(kind):
    settings = {}
    if kind == "one cycle":  # a server's schedule counts each gradient
        settings["scheduler"] = lambda optimizer: OneCycleLR(optimizer, 0.01, N * STEPS)
    result = simulate("asgrad", lambda parameters: OPTIMIZERS[kind](parameters), **settings)
    arrivals = [(row[1], row[3], step) for step, row in enumerate(result.trace.astype(int))]
    np.testing.assert_allclose(result.x, replay(kind, arrivals, N * STEPS), atol=1e-10)


def train_script(rank, kind):
    """Return the last weights, the arrivals, and the weights that the loop sees between batches."""
    model, inputs, targets = make_problem()
    inner = OPTIMIZERS[kind](list(model.parameters()))
    after_steps, between_batches = [flatten(model).tolist()], []
    inner.register_step_post_hook(
        as_observer(lambda *_: after_steps.append(flatten(model).tolist()))
    )
    optimizer = offbeat.DistributedOptimizer(model, inner, "asgrad")
    cycle = OneCycleLR(optimizer, 0.01, STEPS) if kind == "one cycle" else None
    for step in range(STEPS):
        for _ in optimizer.batches(lambda: 0):
            time.sleep(0.001 * (1 + rank))
            options = deepcopy([group | {"params": None} for group in inner.param_groups])
            model.zero_grad()
            mse_loss(model(inputs[rank]), targets[rank]).backward()
            optimizer.step()
            assert [group | {"params": None} for group in inner.param_groups] == options
            between_batches.append(flatten(model).tolist())
        if cycle is not None and step < STEPS - 1:
            cycle.step()
    optimizer.synchronize()
    arrivals = optimizer.stats().arrivals
    optimizer.close()
    assert all(weights in after_steps for weights in between_batches)
    return after_steps[-1], [(one.rank, one.start, one.run_step) for one in arrivals]


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_a_script_equals_a_plain_loop_and_keeps_its_groups(kind, pool):
    first, *others = pool.run(train_script, kind)
    assert others == [first] * (N - 1)
    np.testing.assert_allclose(first[0], replay(kind, first[1]), atol=1e-10)


@pytest.mark.parametrize("case", ["default", "own choice", "transposed weight", "transposed state"])
def test_a_large_model_takes_the_same_short_steps_with_the_fused_kernel(case):
    def take_steps(**options):
        torch.manual_seed(0)
        weight = torch.randn(1024, 1024)
        p = nn.Parameter(weight.T if case == "transposed weight" else weight)
        optimizer, fused = torch.optim.AdamW([p], 0.01, **options), []
        for step in range(3):
            p.grad = torch.randn(p.shape)
            with StepChanges(parts=N, form=StepForm.SHORT).apply_to(optimizer):
                fused.append(optimizer.param_groups[0]["fused"])
                optimizer.step()
            assert optimizer.param_groups[0]["fused"] is None
            if case == "transposed state" and not step:
                optimizer.state[p]["exp_avg"] = optimizer.state[p]["exp_avg"].T.contiguous().T
        return p.detach(), fused[-1]

    weight, is_fused = take_steps(**{"foreach": True} if case == "own choice" else {})
    torch.testing.assert_close(weight, take_steps(foreach=False)[0])
    assert bool(is_fused) == (case == "default")


def list_warnings(rank, is_plain):
    model, inputs, targets = make_problem()
    inner = OPTIMIZERS["AdamW"](model.parameters())
    with (
        offbeat.DistributedOptimizer(model, inner, "asgrad") as optimizer,
        patch.object(logging.getLogger("offbeat"), "warning") as warn,
    ):
        for _ in range(4):
            for _ in [0] if is_plain else optimizer.batches(lambda: 0):
                model.zero_grad()
                mse_loss(model(inputs[rank]), targets[rank]).backward()
                optimizer.step()
    return [str(call.args) for call in warn.call_args_list]


@pytest.mark.parametrize("is_plain", [True, False])
def test_a_loop_that_cannot_look_ahead_is_told_which_call_it_needs(is_plain, pool):
    warnings = pool.run(list_warnings, is_plain)[0]
    assert sum("outside optimizer.batches(), a gradient" in text for text in warnings) == is_plain


def test_without_an_optimiser_or_another_worker_there_is_nothing_to_extrapolate():
    def run(method, workers, **settings):
        return offbeat.run("mlp:digits", method, workers, stop={"steps": 20}, **settings).x

    np.testing.assert_allclose(run("asgrad", 4), run("shuffled(lr=0.025)", 4), rtol=1e-5, atol=1e-7)
    adamw = {"optimizer": "AdamW(lr=0.01)"}
    np.testing.assert_array_equal(run("asgrad", 1, **adamw), run("shuffled(lr=1)", 1, **adamw))


def test_shuffled_auto_is_another_name():
    found, expected = (simulate(name, make_two_groups).x for name in ("shuffled-auto", "asgrad"))
    np.testing.assert_array_equal(found, expected)


# -- What needs whole steps ----------------------------------------------------------------------


def move_rare_weights(rank, method, kind):
    """Return how far the weights move that only rank 0 has a gradient for."""
    torch.manual_seed(0)
    model = nn.ModuleList(nn.Embedding(2, 3, sparse=kind == "sparse") for _ in range(2))
    make = torch.optim.SparseAdam if kind == "sparse" else torch.optim.Adam
    start, inner = flatten(model).copy(), make(list(model.parameters()), 0.01)
    with offbeat.DistributedOptimizer(model, inner, method) as optimizer:
        for _ in range(30):
            for _ in optimizer.batches(lambda: 0):
                optimizer.zero_grad()
                sum(table(torch.tensor(0)).sum() for table in model[: 1 + (rank == 0)]).backward()
                optimizer.step()
    return (start - flatten(model))[6:9].mean().item()


@pytest.mark.parametrize("kind", ["sparse", "unused"])
def test_weights_with_rare_gradients_move_nearly_as_far_as_under_ddp(kind, pool):
    """DDP moves them by 0.3. Some means have two gradients of rank 0, and some none."""
    assert all(0.18 < way < 0.33 for way in pool.run(move_rare_weights, "asgrad", kind))


def count_hook_calls(rank, first_step):
    """Return the last weights, and the calls of a hook that only rank 1 registers, and late."""
    model, inputs, targets = make_problem()
    inner, calls = OPTIMIZERS["AdamW"](model.parameters()), []
    with offbeat.DistributedOptimizer(model, inner, "asgrad") as optimizer:
        for step in range(30):
            if (rank, step) == (1, first_step):
                inner.register_step_post_hook(lambda *_: calls.append(0))
            for _ in optimizer.batches(lambda: 0):
                model.zero_grad()
                mse_loss(model(inputs[rank]), targets[rank]).backward()
                optimizer.step()
        optimizer.synchronize()
        return (
            flatten(model).tolist(),
            len(calls),
            float(inner.state[next(model.parameters())]["step"]),
        )


@pytest.mark.parametrize("first_step", [0, 10])
def test_a_hook_of_one_rank_runs_about_once_per_step_and_the_replicas_stay_equal(first_step, pool):
    weights, calls, steps = zip(*pool.run(count_hook_calls, first_step), strict=True)
    assert weights == (weights[0],) * N
    assert 30 - first_step - 2 <= calls[1] < 30 - first_step + 4 * N
    assert steps == pytest.approx([30] * N, abs=1)


def resume_within_a_step(rank, method):
    """Return the weights of a run that is saved with an incomplete mean, and of its resume."""
    ends, saved = [], None
    for _ in range(2):
        model, inputs, targets = make_problem()
        with offbeat.DistributedOptimizer(model, Lion(model.parameters()), method) as optimizer:
            for steps in (3 + (rank == 0), 5):
                if steps != 5 and saved is not None:
                    optimizer.load_state_dict(saved)
                    continue
                for _ in range(steps):
                    model.zero_grad()
                    mse_loss(model(inputs[rank]), targets[rank]).backward()
                    optimizer.step()
                optimizer.synchronize()
                saved = saved or save_and_load(optimizer.state_dict())
        ends.append(flatten(model).tolist())
    return ends


@pytest.mark.parametrize(
    "method", ["asgrad", *(f"asgrad(compressor={one})" for one in ("int4", "rotated2"))]
)
def test_a_resume_keeps_an_incomplete_mean_and_the_scales(method, pool):
    for whole, resumed in pool.run(resume_within_a_step, method):
        assert whole == resumed


# -- Small entries and perturbations -------------------------------------------------------------

ROW_WEIGHTS = torch.tensor([1, 1e-4] * 4)


def make_rows_problem():
    torch.manual_seed(0)
    model, teacher, inputs = (
        nn.Linear(16, 8, bias=False),
        torch.randn(8, 16) / 4,
        torch.randn(4096, 16),
    )
    return model, teacher, TensorDataset(inputs, inputs @ teacher.T + torch.randn(4096, 8) / 2)


def weigh_rows(outputs, targets):
    return ((outputs - targets).square() * ROW_WEIGHTS).mean()


def train_small_rows(rank, method="asgrad(compressor=int4)"):
    model, teacher, data = make_rows_problem()
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 16))
    inner = torch.optim.Adam(model.parameters(), 0.01)
    with offbeat.DistributedOptimizer(model, inner, method) as optimizer:
        for _ in range(120):
            for inputs, targets in optimizer.batches(loader):
                optimizer.zero_grad()
                weigh_rows(model(inputs), targets).backward()
                optimizer.step()
    return (model.weight.detach() - teacher).square().sum(1)


def test_int4_trains_the_outputs_whose_loss_has_a_small_weight(pool):
    model, teacher, data = make_rows_problem()
    task, stop = offbeat.TorchTask(model, weigh_rows, data, batch=16), {"steps": 120 * N}
    result = offbeat.run(task, "asgrad(compressor=int4)", N, optimizer="Adam(lr=0.01)", stop=stop)
    simulated = (result.model().weight.detach() - teacher).square().sum(1)
    for errors in simulated, pool.run(train_small_rows)[0]:
        assert errors[1::2].mean() < 5 * errors[::2].mean() < 0.1


def test_two_bits_train_those_outputs_too(pool):
    first, *others = pool.run(train_small_rows, "asgrad(compressor=rotated2)")
    assert all(torch.equal(first, errors) for errors in others)
    assert first[1::2].mean() < 5 * first[::2].mean() < 0.1


def test_frames_of_two_bits_decode_to_the_gradient_on_average():
    partition = Partition(made("rotated2"), [256], np.dtype("float32"), 1, scales_entries=True)
    sender, receiver = (GradientFrames(partition, has_values=True) for _ in range(2))
    gradient, decoded = torch.randn(256, generator=torch.Generator().manual_seed(0)), []
    for _ in range(400):
        assert receiver.accept(0, sender.sent)
        decoded.append(receiver.decode(0, torch.from_numpy(sender.encode(gradient, None))))
    errors = (np.array(decoded) - gradient.numpy()) / gradient.norm().item()
    assert np.linalg.norm(errors, axis=1).mean() < 0.45
    assert np.linalg.norm(errors.mean(0)) < 0.04


@pytest.mark.parametrize(
    "method", ["asgrad(compressor=rotated1)", "delayed-nesterov-auto(compressor=rotated2)"]
)
def test_a_script_refuses_a_rotation_that_would_not_hold_the_loss(method):
    with pytest.raises(offbeat.ConfigError, match=r'cannot use "rotated.*"int4"'):
        make_carrier(ALGORITHMS.parse(method))


def test_after_a_lost_frame_all_skip_its_sender_until_that_starts_again():
    partition = Partition(made("int4"), [256], np.dtype("float32"), 1, scales_entries=True)
    sender, receiver = (GradientFrames(partition, has_values=True) for _ in range(2))
    gradient = torch.linspace(-1, 1, 256)

    def send():
        return sender.sent, torch.from_numpy(sender.encode(gradient, None))

    (first, frame), _, (third, _) = send(), send(), send()
    assert receiver.accept(0, first)
    receiver.decode(0, frame)
    assert not receiver.accept(0, third)
    sender.restart_encoder()
    for _ in range(3):
        earlier, frame = send()
        assert receiver.accept(0, earlier)
        np.testing.assert_allclose(receiver.decode(0, frame), gradient, atol=0.2)


def perturb_weights(rank, method):
    torch.manual_seed(0)
    model = nn.Linear(32, 8)
    inner = torch.optim.AdamW(model.parameters(), 0.01)
    with offbeat.DistributedOptimizer(model, inner, method) as optimizer:
        for _ in range(12):
            for inputs in optimizer.batches(lambda: torch.randn(8, 32)):
                model.weight.data += (move := 0.05 * torch.randn(8, 32))
                optimizer.zero_grad()
                (model(inputs) - 1).square().mean().backward()
                model.weight.data -= move
                optimizer.step()
    return flatten(model).tolist()


@pytest.mark.parametrize("method", ["asgrad", "async-allreduce(overlap=true)"])
def test_a_perturbation_that_is_subtracted_again_is_no_edit(method, pool):
    first, *others = pool.run(perturb_weights, method)
    assert others == [first] * (N - 1)


# -- Rounded weights -----------------------------------------------------------------------------


def push_weights(rank, dtype, name, options):
    """Return the weights of each batch and the last ones, under a constant gradient."""
    model = nn.Linear(8, 1, bias=False).to(dtype)
    nn.init.ones_(model.weight)
    inner, server = getattr(torch.optim, name)(model.parameters(), **options), [1.0]
    inner.register_step_post_hook(
        as_observer(lambda *_: server.append(model.weight.float().mean().item()))
    )
    seen = []
    with offbeat.DistributedOptimizer(model, inner, "asgrad") as optimizer:
        for _ in range(40):
            for _ in optimizer.batches(lambda: 0):
                seen.append(model.weight.float().mean().item())
                model.weight.grad = torch.ones_like(model.weight)
                optimizer.step()
        optimizer.synchronize()
        starts = [one.start for one in optimizer.stats().arrivals if one.rank == rank]
    return [server[start] - at for start, at in zip(starts, seen, strict=True)], server[-1]


@pytest.mark.parametrize(
    ("name", "options"),
    [("AdamW", {"lr": 2**-8, "weight_decay": 0}), ("SGD", {"lr": 2**-8 / 8, "momentum": 0.9})],
)
def test_bfloat16_weights_move_and_look_ahead_as_far_as_exact_ones(name, options, pool):
    """A whole step is about one unit in the last place, so most arrivals change no weight."""
    (exact_leads, exact_end), *_ = pool.run(push_weights, torch.float32, name, options)
    for leads, end in pool.run(push_weights, torch.bfloat16, name, options):
        assert 1 - end == pytest.approx(1 - exact_end, rel=0.1)
        assert np.abs(np.subtract(leads[-15:], np.mean(exact_leads[-15:]))).max() < 1.5 * 2**-8


def test_a_bfloat16_average_still_forgets_on_many_workers():
    weight = nn.Parameter(torch.zeros(64, dtype=torch.bfloat16))
    optimizer = torch.optim.SGD([weight], 0.1, momentum=0.9)
    for gradient in [1.0] * 64 + [0.0] * 64 * 20:  # one step's gradients, and then twenty steps
        weight.grad = torch.full_like(weight, gradient)
        with StepChanges(parts=64, form=StepForm.SHORT).apply_to(optimizer):
            optimizer.step()
    assert optimizer.state[weight]["momentum_buffer"].max() < 64 * 0.9**20


# -- Balance and checkpoints ---------------------------------------------------------------------


def read_applied_gradients(rank, is_shared):
    """Return each arrival's rank and gradient, and this rank's micro-batches in each job."""
    model, data = nn.Linear(1, 1, bias=False), TensorDataset(torch.ones(4000, 1))
    sampler = {"batch_sampler": offbeat.SharedBatchSampler(data, 1)} if is_shared else {}
    loader, inner = DataLoader(data, **sampler), torch.optim.SGD(model.parameters(), 0.01, 0.9)
    applied, counts = [], []
    inner.register_step_pre_hook(as_observer(lambda *_: applied.append(model.weight.grad.item())))
    with offbeat.DistributedOptimizer(model, inner, "asgrad", balance="micro-batches") as optimizer:
        for _ in range(10):
            for micro_batches in optimizer.batches(loader, accumulate=4):
                optimizer.zero_grad()
                for (inputs,) in micro_batches:
                    time.sleep(0.02 if rank == 0 else 0.001)
                    (model(inputs).sum() / 4).backward()
                optimizer.step()
                counts.append(len(micro_batches))
        optimizer.synchronize()
        arrivals = zip(optimizer.stats().arrivals, applied, strict=True)
        return [gradient for one, gradient in arrivals if one.rank == rank], counts


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared data", "own data"])
def test_with_balance_shared_data_count_by_samples_and_own_data_in_full(is_shared, pool):
    results = pool.run(read_applied_gradients, is_shared)
    for gradients, counts in results:
        assert gradients == pytest.approx([count / 4 if is_shared else 1 for count in counts])
    assert any(count != 4 for _, counts in results for count in counts)


@pytest.mark.parametrize("is_shuffled", [True, False], ids=["shuffled", "own data"])
def test_the_simulator_weights_a_divided_step_as_a_script_does(is_shuffled):
    model, data = nn.Linear(1, 1, bias=False), TensorDataset(*torch.ones(2, 400, 1))
    given = data if is_shuffled else [data] * 4
    task = offbeat.TorchTask(model, lambda outputs, _: outputs.mean(), given, batch=16)
    applied = []

    def make_optimizer(parameters):
        optimizer = torch.optim.SGD(parameters, 0.01, 0.9)
        (weight,) = optimizer.param_groups[0]["params"]
        optimizer.register_step_pre_hook(as_observer(lambda *_: applied.append(weight.grad.item())))
        return optimizer

    settings = {"balance": "micro-batches", "optimizer": make_optimizer, "stop": {"steps": 60}}
    offbeat.run(task, "asgrad", "4 1.0 stragglers=1x4", **settings)
    assert {round(value, 4) for value in applied[-20:]} == ({0.25, 1.25} if is_shuffled else {1})


def read_weights_after_a_meeting(rank, action):
    """Return how far the weights of the first batch after a meeting are from those at it."""
    model = nn.Linear(1, 1, bias=False)
    inner, seen = torch.optim.SGD(model.parameters(), 0.1, 0.9), []
    with offbeat.DistributedOptimizer(model, inner, "asgrad") as optimizer:
        for step in range(16):
            if step == 8:
                optimizer.state_dict() if action == "saves" else optimizer.synchronize()
                if action == "loads":
                    nn.init.constant_(model.weight, 50)
                seen = [model.weight.item()]
            for _ in optimizer.batches(lambda: 0):
                seen.append(model.weight.item())
                model.weight.grad = torch.ones_like(model.weight)
                optimizer.step()
    return seen[1] - seen[0]


@pytest.mark.parametrize("action", ["evaluates", "saves", "loads"])
def test_a_queued_job_keeps_its_start_unless_the_script_saves_or_loads(action, pool):
    leads = pool.run(read_weights_after_a_meeting, action)
    assert (0 in leads) == (action != "evaluates")
    assert min(leads) > -5
    # A kept start is behind the model if its job has waited in a late rank's queue.
    assert max(leads) <= (5 if action == "evaluates" else 0)


def measure_steps_after_ddp(rank, method, first_steps):
    """Return the mean length of a step on noisy gradients, after some steps of an all-reduce."""
    torch.manual_seed(rank)
    model, saved = nn.Linear(2000, 1, bias=False), None
    for name, steps in ("allreduce", first_steps), (method, 30):
        inner = torch.optim.Adam(model.parameters(), 0.01)
        if saved is not None:
            inner.load_state_dict(saved)
        start = model.weight.detach().clone()
        with offbeat.DistributedOptimizer(model, inner, name) as optimizer:
            for _ in range(steps):
                model.weight.grad = 0.1 + torch.randn_like(model.weight)
                optimizer.step()
        saved = save_and_load(inner.state_dict())
    return (start - model.weight).mean().item() / steps


@pytest.mark.parametrize("first_steps", [60, pytest.param(2000, marks=pytest.mark.wide)])
def test_the_steps_after_a_checkpoint_of_ddp_are_as_long_as_before(first_steps, pool):
    """Adam's second moment is then of mean gradients, so the factor must rise only with it."""
    ddp, found = (
        pool.run(measure_steps_after_ddp, method, first_steps)[0]
        for method in ("allreduce", "asgrad")
    )
    assert found == pytest.approx(ddp, rel=0.1)


# -- The starter ---------------------------------------------------------------------------------


def find_spike(folder, method, seed):
    """Return the most by which the starter's loss rises above its lowest value so far."""
    folder.mkdir()
    new("script", str(folder / "train"))
    arguments = [method, "--steps", 1000, "--seed", seed]
    script = {"script": folder / "train.py", "arguments": arguments}
    with launch_fleet(folder, "--fleet", "3 20ms", **script) as run:
        run.check_end(0)
    rows = read_rows(run.out / "evaluations.jsonl")
    losses = np.array([*{row["step"]: row["values"]["val_loss"] for row in rows}.values()])
    assert len(losses) == 100
    return (losses - np.minimum.accumulate(losses)).max()


@pytest.mark.wide
def test_the_starter_has_no_spike_in_eight_seeds(tmp_path):
    spikes = [find_spike(tmp_path / f"new-{seed}", "asgrad", seed) for seed in range(8)]
    assert max(spikes) < 0.05
