"""The measured length of the steps of "motef-auto" and "asgrad"."""

import logging
import shutil
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
from forked_launches import launch_functions
from gossip_ranks import N, flatten, make_problem, save_and_load
from simulated_device import Event
from strict_group import open_strict_group, simulate_cuda
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import TensorDataset
from transfers import ignore_queued_copies
from unusual_optimizers import Fading, UnusualName, as_observer

import offbeat
from offbeat.runtime.distributed.comm.ranks import Ranks, list_island_groups
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.peers.disk.saved_state import StateFolder
from offbeat.runtime.distributed.steppers.changed_steps import ShardSampler
from offbeat.workers.work import torch_steps
from offbeat.workers.work.mean_optimizer import MeanOptimizer
from offbeat.workers.work.optimizers.momentum import StepChanges
from offbeat.workers.work.optimizers.step_length import READINGS, Readings

ADAM = {"lr": 0.01, "betas": [0.8, 0.99], "weight_decay": 0.1}
MOTEF = "motef-auto(compressor=identity)"
PRESETS = [MOTEF, "asgrad"]
STEPS = 12
GPU = "cuda:1"


def wrap(model, inner, method, **options):
    topology = "ring" if method.startswith("motef") else None
    return offbeat.DistributedOptimizer(model, inner, method, topology, **options)


def take_steps(model, optimizer, inputs, targets, count):
    for _ in range(count):
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()


def simulate(method, optimizer=None, steps=STEPS, task=None, fleet=N, **settings):
    settings |= {"topology": "ring"} if method.startswith("motef") else {}
    optimizer = optimizer or {"name": "AdamW", **ADAM}
    stop = {"steps": steps}
    return offbeat.run(
        task or make_task(), method, fleet, optimizer=optimizer, stop=stop, **settings
    )


def make_task(**options):
    model, inputs, targets = make_problem()
    datasets = [*map(TensorDataset, inputs, targets, strict=True)]
    return offbeat.TorchTask(model, mse_loss, datasets, batch=12, sampling="passes", **options)


# -- Plain loops ---------------------------------------------------------------------------------


class PlainWorker:
    """A model with an AdamW that has no momentum, and steps on any vector."""

    def __init__(self):
        self.model, self.inputs, self.targets = make_problem()
        self.adamw = torch.optim.AdamW(self.model.parameters(), betas=(0.0, 0.99))

    def compute_gradient(self, x, node):
        nn.utils.vector_to_parameters(x.clone(), self.model.parameters())
        loss = mse_loss(self.model(self.inputs[node]), self.targets[node])
        return torch.cat([g.flatten() for g in torch.autograd.grad(loss, self.model.parameters())])

    def step(self, x, gradient, lr, factor):
        parameters = list(self.model.parameters())
        nn.utils.vector_to_parameters(x.clone(), parameters)
        for p, piece in zip(
            parameters, gradient.split([p.numel() for p in parameters]), strict=True
        ):
            p.grad = piece.view_as(p).clone()
        self.adamw.param_groups[0] |= {"lr": lr * factor, "weight_decay": 0.1 / factor}
        self.adamw.step()
        return nn.utils.parameters_to_vector(parameters).detach()


def run_plain_motef(lr=0.01, steps=STEPS):
    """Return the nodes' mean model, their last factors, and whether their V has ever reversed."""
    workers, lam = [PlainWorker() for _ in range(N)], 0.2
    x = nn.utils.parameters_to_vector(workers[0].model.parameters()).detach().repeat(N, 1)
    m = v = published = torch.zeros_like(x)
    factors, given, implied = torch.ones(N, dtype=torch.float64), 0, 0
    has_reversed = torch.zeros(N, dtype=torch.bool)

    def mix(rows):
        return (rows.roll(1, 0) + rows.roll(-1, 0) - 2 * rows) / 3

    for step in range(1, steps + 1):
        last_v = v
        noise = torch.stack([one.compute_gradient(x[i], i) for i, one in enumerate(workers)]) - m
        m, v = m + lam * noise, v + mix(published) + lam * noise
        published = v if step > 1 else published
        x, corrected = x + mix(x), v / (1 - (1 - lam) ** step)
        x = torch.stack(
            [one.step(x[i], corrected[i], lr, factors[i].item()) for i, one in enumerate(workers)]
        )
        given = 0.99 * given + corrected.square().sum(1)
        implied = 0.99 * implied + corrected.square().sum(1) + noise.square().sum(1) / N
        limits = torch.where(has_reversed, 1.04 * factors, torch.inf)
        if step > 3:
            is_large = v.square().sum(1) > 0.1 * m.square().sum(1)
            reverses = ((v * last_v).sum(1) < 0) & is_large
            limits[reverses] = (lam / (2 - lam)) ** 0.5
            has_reversed |= reverses
        factors = (given / implied).sqrt().minimum(limits)
    return x.mean(0), factors, has_reversed


def train_script(rank, method, lr=0.01, steps=STEPS):
    model, inputs, targets = make_problem()
    inner = torch.optim.AdamW(model.parameters(), **ADAM | {"lr": lr})
    with wrap(model, inner, method) as optimizer:
        take_steps(model, optimizer, inputs[rank], targets[rank], steps)
        optimizer.synchronize()
        stats = optimizer.stats()
    assert inner.param_groups[0].items() >= {"lr": lr, "weight_decay": 0.1}.items()
    assert stats.means == stats.sums == stats.counts == {}
    return np.asarray(flatten(model)), stats.rate_factor


def test_motef_equals_a_plain_loop_in_a_script_and_in_the_simulator(pool):
    expected, factors, _ = run_plain_motef()
    for found, factor in pool.run(train_script, MOTEF):
        np.testing.assert_allclose(found, expected, atol=1e-12)
        assert factor == pytest.approx(factors.mean().item(), rel=0.1)  # a mean over all steps
    result = simulate(MOTEF)
    np.testing.assert_allclose(result.x, expected, atol=1e-12)
    assert result.final["rate_factor"] == pytest.approx(factors.mean().item())


def test_an_oscillation_lowers_the_factor_as_in_a_plain_loop_also_after_a_resume(pool, tmp_path):
    lr, steps = 0.5, 30
    assert run_plain_motef(lr, steps - 8)[2].all()
    expected, factors, _ = run_plain_motef(lr, steps)
    for found, _ in pool.run(train_script, MOTEF, lr, steps):
        np.testing.assert_allclose(found, expected, atol=1e-9)
    simulate(MOTEF, {"name": "AdamW", **ADAM, "lr": lr}, steps - 8, folder=tmp_path)
    result = offbeat.resume(tmp_path, overrides=[f"stop.steps={steps}"], task=make_task())
    np.testing.assert_allclose(result.x, expected, atol=1e-9)
    assert result.final["rate_factor"] == pytest.approx(factors.mean().item())


def test_at_a_low_rate_the_presets_make_the_progress_of_ddp():
    def find_fall(method, steps, **settings):
        optimizer, stop = "AdamW(lr=0.0005)", {"steps": steps}
        run = offbeat.run("mlp:digits", method, 4, optimizer=optimizer, stop=stop, **settings)
        return run.metrics[0]["loss"] - run.final["loss"]

    ddp = find_fall("allreduce", 60)
    assert find_fall("motef-auto", 60, topology="ring") == pytest.approx(ddp, rel=0.15)
    assert find_fall("shuffled-auto", 240) == pytest.approx(ddp, rel=0.15)
    assert find_fall("motef-auto(rate=fixed)", 60, topology="ring") < 0.5 * ddp


# -- States --------------------------------------------------------------------------------------


def train_with_a_resume(rank, first, second, dtype=torch.float64):
    """Return the weights of a run that is saved on the way, and those of its continuation."""
    ends, saved = [], None
    for method in first, second:
        model, inputs, targets = make_problem()
        batch = inputs[rank].to(dtype), targets[rank].to(dtype)
        inner = torch.optim.AdamW(model.to(dtype).parameters(), **ADAM)
        with wrap(model, inner, method) as optimizer:
            if saved is None:
                take_steps(model, optimizer, *batch, 5)
                saved = save_and_load(optimizer.state_dict())
            else:
                optimizer.load_state_dict(saved)
            take_steps(model, optimizer, *batch, 7)
        ends.append(nn.utils.parameters_to_vector(model.parameters()).tolist())
    return ends


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16], ids=str)
@pytest.mark.parametrize("method", PRESETS)
def test_a_resumed_script_ends_with_the_same_weights(method, dtype, pool):
    for whole, resumed in pool.run(train_with_a_resume, method, method, dtype):
        assert whole == resumed


def test_a_state_keeps_the_fixed_rule_unless_the_script_asks_for_the_other(pool):
    name = "motef-auto"
    whole, kept = pool.run(train_with_a_resume, f"{name}(rate=fixed)", name)[0]
    _, changed = pool.run(train_with_a_resume, f"{name}(rate=fixed)", f"{name}(rate=measured)")[0]
    assert whole == kept != changed


@pytest.mark.parametrize("method", PRESETS)
def test_a_resumed_and_a_replayed_run_end_with_the_same_model(method, tmp_path):
    simulate(method, steps=7, folder=tmp_path)
    resumed = offbeat.resume(tmp_path, overrides=["stop.steps=18"], task=make_task())
    np.testing.assert_array_equal(resumed.x, simulate(method, steps=18).x)
    np.testing.assert_array_equal(offbeat.replay(tmp_path, task=make_task()).x, resumed.x)


@pytest.mark.parametrize("preset", ["motef-auto", "shuffled-auto"])
def test_under_launch_the_meter_is_resumed_and_copied_to_a_new_machine(preset, tmp_path):
    def launch(steps):
        options = {"preset": preset, "steps": steps}
        assert launch_functions(tmp_path, "preset_scripts.train_launched", options, options) == [
            0,
            0,
        ]
        states = [StateFolder(tmp_path / name / "state").read(checks_sum=True) for name in "ab"]
        return [Readings(*one["method"]["meters"]["0"][:READINGS].tolist()) for one in states]

    before, _ = launch(11)
    shutil.rmtree(tmp_path / "b")
    resumed, copied = launch(14)
    assert min(resumed.given, copied.given) > 0.98 * before.given > 0  # it sums the squared norms
    if preset == "shuffled-auto":
        assert resumed == copied
    else:
        assert resumed.start_weight == copied.start_weight == pytest.approx(0.9**14)


# -- Shards and devices --------------------------------------------------------------------------


def sample_shards(rank, shape):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(101, 3), nn.Linear(101, 101), nn.Linear(7, 7))
    whole = nn.utils.parameters_to_vector(model.parameters()).detach()
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])
    for layer in model[:-1]:  # the first has fewer rows than ranks, and the last stays whole
        fully_shard(layer, mesh=mesh)
    parameters = LoopParameters(model)
    sampler = ShardSampler(parameters, Ranks(None, parameters.device, list_island_groups(model)))
    (found,) = sampler.read([parameters.read_parameters()])
    return len(found) < len(whole) / 2 and torch.equal(found, whole[sampler.sample.positions])


@pytest.mark.parametrize("shape", [(4,), (2, 2)], ids=["flat", "hybrid"])
def test_the_sample_does_not_depend_on_the_sharding(shape, pool):
    assert all(pool.run(sample_shards, shape))


def count_waits(rank, method):
    with simulate_cuda() as device, open_strict_group("cuda") as group, ignore_queued_copies():
        model, inputs, targets = make_problem()
        batch = inputs[rank].to(GPU), targets[rank].to(GPU)
        optimizer = wrap(model.to(GPU), torch.optim.AdamW(model.parameters()), method, group=group)
        take_steps(model, optimizer, *batch, 2)
        device.synchronizations = device.stream_waits = device.device_waits = 0
        take_steps(model, optimizer, *batch, 3)
        waits = device.synchronizations + device.stream_waits + device.device_waits
        optimizer.close()
        return waits


def test_measuring_adds_no_wait_for_the_gpu(pool):
    assert pool.run(count_waits, MOTEF) == [0] * N


@pytest.mark.parametrize("name", ["motef-auto", "shuffled-auto"])
def test_in_a_run_the_sample_leaves_the_gpu_during_the_step(name):
    def count_stream_waits(method):
        with simulate_cuda() as device, ignore_queued_copies():
            task = make_task(device=GPU)
            result = simulate(method, task=task)
            return device.synchronizations + device.stream_waits + device.device_waits, result

    (fixed, _), (measured, result) = map(count_stream_waits, (f"{name}(rate=fixed)", name))
    assert measured <= fixed + 1  # the sample's positions go to the device once
    assert result.final["rate_factor"] == pytest.approx(simulate(name).final["rate_factor"])


@pytest.mark.parametrize("name", ["motef-auto", "shuffled-auto"])
def test_in_a_run_no_step_waits_for_its_own_sample(name, monkeypatch):
    step_in_place, copies, waited = MeanOptimizer.step_in_place, [], []

    def watch_step(*arguments, **options):
        earlier = len(copies)
        stepped = step_in_place(*arguments, **options)
        waited.extend(event.is_known for event in copies[earlier:])
        return stepped

    monkeypatch.setattr(MeanOptimizer, "step_in_place", watch_step)
    monkeypatch.setattr(Event, "record", lambda event, stream: copies.append(event))
    with simulate_cuda():
        simulate(name, task=make_task(device=GPU))
    assert len(waited) >= STEPS - 1
    assert not any(waited)
    assert all(event.is_known for event in copies)


@pytest.mark.parametrize("method", PRESETS)
def test_reading_the_sample_later_changes_nothing_when_workers_fail(method, monkeypatch):
    def train():
        fleet = offbeat.Fleet(workers=N, availability="failures(4, 2)", on_outage="lose")
        return simulate(method, steps=40, fleet=fleet, evaluate={"steps": 100}).x

    deferred = train()
    monkeypatch.setattr(torch_steps, "defer_meter_updates", lambda state, updates: updates[0]())
    np.testing.assert_array_equal(deferred, train())
    assert not np.array_equal(deferred, simulate(method, steps=40).x)


def find_final_factor(rank, engine):
    return simulate(MOTEF, engine=engine).final["rate_factor"]


def test_gossip_on_the_torch_engine_records_the_factor(pool):
    assert pool.run(find_final_factor, "torch")[0] == pytest.approx(
        run_plain_motef()[1].mean().item()
    )


@pytest.mark.wide
def test_gossip_over_zeromq_records_the_factor():
    assert find_final_factor(0, "zmq") == pytest.approx(run_plain_motef()[1].mean().item())


# -- Weights of low precision ----------------------------------------------------------------------


def push_constantly(rank, method, dtype):
    """Return how far a constant gradient moves weights of 1, and the last that a hook has seen."""
    model = nn.Linear(8, 1, bias=False).to(dtype)
    nn.init.ones_(model.weight)
    inner, seen = torch.optim.AdamW(model.parameters(), 2**-8, weight_decay=0), []
    inner.register_step_post_hook(as_observer(lambda *_: seen.append(model.weight.min().item())))
    with wrap(model, inner, method) as optimizer:
        for _ in range(24):
            model.weight.grad = torch.ones_like(model.weight)
            optimizer.step()
    return 1 - model.weight.float().mean().item(), seen[-1]


@pytest.mark.parametrize("method", PRESETS)
def test_shortened_steps_add_up_on_bfloat16_weights(method, pool):
    """A whole step is one unit in the last place, so each shorter one would be rounded away."""
    exact, _ = pool.run(push_constantly, method, torch.float32)[0]
    found, lowest = pool.run(push_constantly, method, torch.bfloat16)[0]
    assert found == pytest.approx(exact, abs=2**-8)
    assert exact > 0.05
    assert lowest == 1 - found  # a hook sees the shortened step


# -- Optimisers of the script's own ----------------------------------------------------------------


class Summing(torch.optim.Optimizer):
    """SGD with decoupled weight decay, which does not derive from torch's."""

    def __init__(self, parameters, lr=0.01, momentum=0.8, weight_decay=0.0):
        super().__init__(parameters, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay})

    def weigh(self, group):
        return 1.0

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                velocity = self.state[p].setdefault("velocity", torch.zeros_like(p))
                velocity.mul_(group["momentum"]).add_(p.grad, alpha=self.weigh(group))
                p -= group["lr"] * (velocity + group["weight_decay"] * p)


class Averaging(Summing):
    def weigh(self, group):
        return 1 - group["momentum"]


class Opaque(Summing):
    def __init__(self, parameters, secret):
        super().__init__(parameters)


@pytest.mark.parametrize(
    ("method", "cls", "options"),
    [
        (MOTEF, Summing, {"lr": 0.01 / 0.2, "weight_decay": 0.1 * 0.2}),
        (MOTEF, Averaging, {"lr": 0.01, "weight_decay": 0.1}),
    ],
)
def test_an_unknown_optimiser_keeps_the_length_of_its_steps(method, cls, options):
    found = simulate(method, lambda parameters: cls(parameters, weight_decay=0.1))
    spelled_out = "motef(gamma=1, lam=0.2, compressor=identity)"
    expected = simulate(spelled_out, lambda parameters: Summing(parameters, momentum=0, **options))
    np.testing.assert_allclose(found.x, expected.x, atol=1e-12)
    assert not any(cls.__name__ in note for note in found.notes[1:])


@pytest.mark.parametrize("factory", [lambda parameters: Opaque(parameters, 1), UnusualName])
def test_an_optimiser_that_trials_cannot_explain_keeps_its_own_momentum(factory):
    found = simulate(MOTEF, factory)
    np.testing.assert_array_equal(
        found.x, simulate("beer(gamma=1, compressor=identity)", factory, topology="ring").x
    )


@pytest.mark.parametrize(
    "factory",
    [
        partial(Fading, total=100, eps=0.01),
        partial(torch.optim.NAdam, eps=0.1, weight_decay=0.1, decoupled_weight_decay=True),
    ],
)
def test_the_factor_scales_a_large_eps_and_leaves_a_decoupled_decay(factory):
    def step(factor):
        """Return the weights after steps on gradients that are so many times DDP's."""
        weight = nn.Parameter(torch.ones(3, dtype=torch.float64))
        optimizer = factory([weight])
        for _ in range(5):
            weight.grad = factor * torch.tensor([0.0, 0.05, 5.0], dtype=torch.float64)
            with StepChanges(rate_factor=factor).apply_to(optimizer):
                optimizer.step()
        return 1 - weight.detach()

    ddp, found = step(1.0), step(0.25)
    assert found[0].item() == pytest.approx(ddp[0].item(), rel=1e-3)  # it only decays
    np.testing.assert_allclose((found - found[0])[1:], 0.25 * (ddp - ddp[0])[1:], rtol=0.01)


class Trusting(torch.optim.Optimizer):
    """LAMB. Like that of timm, it has a trust ratio only where it decays the weights."""

    def __init__(self, parameters, lr=0.01, betas=(0.8, 0.99), eps=1e-6, weight_decay=0.1):
        options = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(parameters, options)

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                m, v = (self.state[p].setdefault(key, torch.zeros_like(p)) for key in "mv")
                m.lerp_(p.grad, 1 - group["betas"][0])
                v.lerp_(p.grad.square(), 1 - group["betas"][1])
                update = m / (v.sqrt() + group["eps"]) + group["weight_decay"] * p
                ratio = p.norm() / update.norm() if group["weight_decay"] else 1.0
                p -= group["lr"] * ratio * update


def test_under_motef_a_trust_ratio_takes_the_place_of_the_factor():
    found = simulate(MOTEF, Trusting)
    expected = simulate("motef(gamma=1, lam=0.2, compressor=identity)", Trusting)
    np.testing.assert_allclose(found.x, expected.x, atol=1e-12)
    assert found.final["rate_factor"] == 1
    assert "1 times its rate" in found.notes[0]
    without_ratio = simulate(MOTEF, lambda parameters: Trusting(parameters, weight_decay=0))
    assert without_ratio.final["rate_factor"] < 1


# -- SGD -----------------------------------------------------------------------------------------


def descend_bowl(rank, method, lr):
    """Return the weight after steps on x^2 / 2 from x = 1, and the warnings."""
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    nn.init.ones_(model.weight)
    inner = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
    with (
        wrap(model, inner, method) as optimizer,
        patch.object(logging.getLogger("offbeat"), "warning") as warn,
    ):
        for _ in range(50):
            optimizer.zero_grad()
            ((model.weight - 0.01 * (rank - 1.5)).square().sum() / 2).backward()
            optimizer.step()
        weight = abs(model.weight.item())  # the rank's own, since a mean hides a disagreement
    return weight, [call.args[-1] for call in warn.call_args_list if "lr=" in str(call.args[-1])]


@pytest.mark.parametrize("kind", [torch.optim.SGD, Summing], ids=["short", "whole"])
def test_asgrad_limits_a_rate_that_is_stable_only_under_ddp(kind):
    def descend(method):
        optimizer, stop = partial(kind, lr=1.0, momentum=0.9), {"steps": 300}
        return offbeat.run("quadratic(5)", method, N, optimizer=optimizer, stop=stop).metrics

    limited, fixed = descend("asgrad"), descend("shuffled-auto(rate=fixed)")
    assert limited[-1]["loss"] <= limited[0]["loss"] < 1e4 < fixed[-1]["loss"]


def test_sgd_is_limited_at_a_rate_that_is_stable_only_under_ddp(pool):
    """With a momentum of 0.9, DDP converges up to a rate of 3.8."""
    fixed, _ = pool.run(descend_bowl, "motef-auto(rate=fixed)", 1.0)[0]
    limited, warnings = pool.run(descend_bowl, "motef-auto", 1.0)[0]
    assert limited < 1 < 1e4 < fixed
    assert [text[-11:] for text in warnings] == ["try lr=0.5."]


@pytest.mark.each(2)
@pytest.mark.parametrize("name", ["motef-auto", "shuffled-auto"])
def test_a_stable_rate_of_sgd_stays_as_it_is(name, pool):
    assert pool.run(descend_bowl, name, 0.03) == pool.run(descend_bowl, f"{name}(rate=fixed)", 0.03)


def test_a_run_that_diverges_all_the_same_says_so_and_names_a_rate(caplog):
    simulate("shuffled-auto", "SGD(lr=40, momentum=0.9)", steps=24)
    assert "the run diverges at lr=40" in caplog.text
    assert "Start again with lr=10" in caplog.text
