"""What a port keeps of its DDP script gives DDP's result, or an error."""

import copy
import json
import math
import time

import ported_scripts
import pytest
import torch
from fleets import launch_fleet
from ported_scripts import EPOCHS, RATE, SAMPLES, make_loader, take_step, wrap
from torch.nn.utils import clip_grad_norm_

import offbeat
from offbeat.core.errors import ConfigError

WIDE = pytest.mark.wide
ASYNCHRONOUS = [
    "delayed-nesterov-auto",
    *(pytest.param(name, marks=WIDE) for name in ("asgrad", "async-allreduce", "async-diloco")),
]


def launch(folder, fleet, *arguments, code=0):
    options = {"script": ported_scripts.__file__, "arguments": arguments}
    with launch_fleet(folder, "--fleet", fleet, **options) as run:
        run.check_end(code)
    return run.output, [json.loads(path.read_text()) for path in sorted(folder.glob("result-*"))]


def check_epochs(results):
    """Every batch has the cosine's rate at its step, and every epoch has each sample once."""
    steps = EPOCHS * SAMPLES // (ported_scripts.BATCH * len(results))
    assert [last for _, last in results] == [steps] * len(results)
    rows = [row for own, _ in results for row in own]
    for step, rate, _ in rows:
        assert rate == pytest.approx(RATE * (1 + math.cos(math.pi * step / steps)) / 2)
    for epoch in range(EPOCHS):
        used = [i for step, _, batch in rows if step * EPOCHS // steps == epoch for i in batch]
        assert sorted(used) == list(range(SAMPLES))


@pytest.mark.parametrize("method", ASYNCHRONOUS)
def test_launched_epochs_have_ddps_rates_and_samples_despite_a_straggler(method, tmp_path):
    _, results = launch(tmp_path, "3 10ms stragglers=1x4", "step_scheduler_in_epoch", method)
    check_epochs(results)


def step_with_straggler(rank, method):
    return ported_scripts.step_scheduler_in_epoch(method, lambda: time.sleep(0.02 * (rank == 1)))


@pytest.mark.parametrize("method", ASYNCHRONOUS)
def test_epochs_have_ddps_rates_and_samples_despite_a_straggler(method, pool):
    check_epochs(pool.run(step_with_straggler, method))


def follow_own_count(rank, habit):
    (model, optimizer), loader = wrap("async-allreduce"), make_loader()
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    steps = (batch for _ in range(45) for batch in optimizer.batches(loader))
    batches = steps if "batches" in habit else optimizer.epoch(loader, steps=45)

    def train():
        for count, indices in enumerate(batches):
            if "by hand" in habit:
                optimizer.param_groups[0]["lr"] = RATE / (count + 1)
            time.sleep(0.3 * (rank == 3))  # one straggler, for which the rounds do not wait
            take_step(model, optimizer, indices)
            if "scheduler" in habit and ("sometimes" not in habit or count % 2):
                scheduler.step()

    with pytest.raises(ConfigError) as error, optimizer:
        train()
    return str(error.value)


@pytest.mark.parametrize(
    ("habit", "message"),
    [
        ("scheduler in batches", "Move it behind that loop"),
        ("scheduler sometimes in epoch", "scheduler=scheduler"),
        ("by hand in batches", "Compute it from optimizer.run_step"),
        ("by hand in epoch", "Compute it from optimizer.run_step"),
    ],
)
def test_a_rate_that_follows_a_ranks_own_count_is_refused(habit, message, pool):
    assert all(message in text for text in pool.run(follow_own_count, habit))
    pool.restart()


def test_machines_that_seed_by_torchs_rank_are_refused(tmp_path):
    output, results = launch(tmp_path, "2 10ms", "seed_by_torchs_rank", "allreduce", code=2)
    assert "offbeat.get_rank()" in output
    assert not results


@WIDE
@pytest.mark.parametrize("is_constant", [False, True])
def test_machines_with_the_same_loader_are_refused_unless_it_is_constant(is_constant, tmp_path):
    arguments = "read_unsplit_data", "constant" if is_constant else "varied"
    output, results = launch(tmp_path, "2 10ms", *arguments, code=0 if is_constant else 2)
    assert ("have read the same first batches" in output) != is_constant
    assert len(results) == 2 * is_constant


@pytest.mark.parametrize(
    "outage", ["from_s=1.05", pytest.param("from_s=1.05, to_s=1.55", marks=WIDE)]
)
def test_the_successor_of_the_main_rank_opens_the_log_and_continues_it(outage, tmp_path):
    launch(tmp_path, f"4 100ms outages=[{{worker=0, {outage}}}]", "log_on_main", "allreduce")
    lines = (tmp_path / "log").read_text().splitlines()
    assert [line for line in lines if "opened" in line] == ["opened by 0", "opened by 1"]
    steps = [int(line) for line in lines if "opened" not in line]
    assert steps == sorted(set(steps))
    assert (steps[0], steps[-1]) == (0, 39)


def clip(rank, method, options):
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 3)
    plain = torch.optim.SGD(model.parameters(), 0.1)

    @plain.register_step_pre_hook
    def clip_mean(*_):
        clip_grad_norm_(model.bias, 0.05)

    torch.manual_seed(rank)
    with offbeat.DistributedOptimizer(model, plain, method) as optimizer:
        for _ in range(5):  # in a plain loop, no rank is late
            optimizer.zero_grad()
            (model(torch.randn(2, 8)) - torch.randn(2, 3)).square().sum().backward()
            clipped = model.weight if options.get("norm_type") else model.parameters()
            clip_grad_norm_(clipped, 0.5, **options)
            optimizer.step()
    model(torch.ones(8)).sum().backward()
    clip_grad_norm_(model.parameters(), 0.0)
    assert not model.weight.grad.any()  # after close(), it clips at once again
    return dict(model.state_dict())


@pytest.mark.parametrize("options", [{}, {"norm_type": math.inf}])
def test_clip_grad_norm_clips_the_mean_of_async_allreduce(options, pool):
    expected = pool.run(clip, "allreduce", options)
    torch.testing.assert_close(pool.run(clip, "async-allreduce", options), expected)


def continue_ddp(rank, method, options, loads_first):
    """Return the model after a checkpoint of DDP, loaded before or after wrapping."""
    torch.manual_seed(0)
    earlier, model = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    plain = torch.optim.AdamW(earlier.parameters(), 0.02)
    take_step(earlier, plain, torch.arange(SAMPLES))
    saved = copy.deepcopy(plain.state_dict())
    optimizer = torch.optim.AdamW(model.parameters())

    def load():
        model.load_state_dict(earlier.state_dict())
        optimizer.load_state_dict(saved)

    if loads_first:
        load()
    optimizer = offbeat.DistributedOptimizer(model, optimizer, method, **options)
    if not loads_first:
        load()
    optimizer.resume_at(1)
    assert optimizer.run_step == 1
    for _ in range(16):
        take_step(model, optimizer, torch.arange(rank, SAMPLES, 7))
    optimizer.close()
    return dict(model.state_dict())


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("delayed-nesterov-auto", {}),
        ("diloco(allreduce=ring)", {"local_steps": 2}),
        ("motef-auto", {"topology": "ring"}),
        ("dsgd", {"topology": "ring"}),
    ],
)
def test_a_checkpoint_of_ddp_loads_into_the_wrapper_as_before_wrapping(method, options, pool):
    expected = pool.run(continue_ddp, method, options, True)
    torch.testing.assert_close(pool.run(continue_ddp, method, options, False), expected)


@pytest.mark.parametrize("method", [*ASYNCHRONOUS, pytest.param("motef-auto", marks=WIDE)])
def test_a_launched_port_continues_a_checkpoint_of_ddp(method, tmp_path):
    model = torch.nn.Linear(1, 1)
    plain = torch.optim.AdamW(model.parameters(), RATE)
    torch.nn.init.constant_(model.bias, 7)
    for _ in range(50):
        take_step(model, plain, torch.arange(SAMPLES))
    torch.save([model.state_dict(), plain.state_dict()], tmp_path / "ddp.pt")
    _, results = launch(tmp_path, "2 10ms", "load_after_wrapping", method)
    for bias, optimizer_steps in results:
        assert 0.05 < model.bias.item() - bias < 0.6  # 16 steps at the rate 0.01 move it by 0.16
        assert optimizer_steps > 50
