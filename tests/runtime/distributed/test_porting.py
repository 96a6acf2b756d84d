"""What a script needs to move from DistributedDataParallel, on real ranks."""

import copy
import logging
from contextlib import nullcontext
from importlib.metadata import version

import networkx as nx
import pytest
import torch
import torch.distributed as dist
from frameworks import collect_warnings
from gossip_ranks import N, flatten, save_and_load
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, Sampler, TensorDataset

import offbeat
from offbeat.runtime.cli.launch import describe_ranks
from offbeat.runtime.distributed.data.feeds import make_feed
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.report.report import collect_data

WIDE = pytest.mark.wide
STEPS, SAVED, K, BATCH = 14, 7, 2, 3
SAMPLES = N * BATCH * 5  # so a step spans the end of an epoch
LAUNCH = LaunchSettings(["a", "b"], ["", ""], [2, 3], index=1, bind="", min_replicas=1)


def make_data():
    generator = torch.Generator().manual_seed(1)
    inputs, targets = torch.randn(2, SAMPLES, 5, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, targets[:, :2])


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 2)).double()


def compute_loss(model, batch, reduction="mean"):
    return nn.functional.mse_loss(model(batch[0]), batch[1], reduction=reduction)


# -- The run's ranks and the version ---------------------------------------------------------------


def test_the_ranks_are_those_of_all_machines_before_there_is_a_process_group(monkeypatch):
    monkeypatch.setattr(dist, "is_initialized", lambda: False)
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(offbeat.ConfigError, match="init_process_group"):
        offbeat.get_world_size()
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "3")
    assert (offbeat.get_rank(), offbeat.get_world_size()) == (1, 3)
    for variable in LAUNCH.to_environment().items():
        monkeypatch.setenv(*variable)
    assert (offbeat.get_rank(), offbeat.get_world_size()) == (3, 5)
    assert "b has ranks 2 to 4 of 5. RANK, WORLD_SIZE=3" in describe_ranks(LAUNCH)


def test_the_version_is_that_of_the_distribution():
    assert offbeat.__version__ == version("offbeat")


# -- A checkpoint of DDP ---------------------------------------------------------------------------


def train_with_ddp():
    """Return the states after ``SAVED`` steps, and the final weights."""
    model, data = make_model(), make_data()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    ddp, sampler = DistributedDataParallel(model), DistributedSampler(data)
    batches = []
    for epoch in range(STEPS):
        sampler.set_epoch(epoch)
        batches += DataLoader(data, BATCH, sampler=sampler)
    for step in range(STEPS):
        if step == SAVED:
            saved = copy.deepcopy([part.state_dict() for part in (model, optimizer, scheduler)])
        optimizer.zero_grad()
        for batch in batches[step * K : step * K + K]:
            (compute_loss(ddp, batch) / K).backward()
        optimizer.step()
        scheduler.step()
    return saved, flatten(model)


def continue_run(saved, step, end, is_shared, **options):
    model, data = make_model(), make_data()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    optimizer = offbeat.DistributedOptimizer(model, optimizer, "allreduce", **options)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
    if is_shared:
        loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))
    for part, state in zip((model, optimizer, scheduler), saved, strict=True):
        part.load_state_dict(state)
    optimizer.resume_at(step, loader, batches=step * K)
    for _ in range(optimizer.run_step, end):
        for group in optimizer.batches(loader, accumulate=K):
            optimizer.zero_grad()
            for index, batch in enumerate(group):
                with optimizer.no_sync() if index < len(group) - 1 else nullcontext():
                    (compute_loss(model, batch) / K).backward()
            optimizer.step()
        scheduler.step()
    saved = save_and_load([part.state_dict() for part in (model, optimizer, scheduler)])
    optimizer.close()
    return saved, flatten(model)


def port_and_resume_again(rank, is_shared, options):
    saved, expected = train_with_ddp()
    with collect_warnings() as warnings:
        saved, _ = continue_run(saved, SAVED, SAVED + 2, is_shared, **options)
        saved, found = continue_run(saved, SAVED + 2, STEPS, is_shared, **options)
    warnings = [text for text in warnings if not text.startswith("balance: rank")]
    return expected, found, saved[2]["last_epoch"], warnings


@WIDE
@pytest.mark.parametrize(
    ("is_shared", "options"), [(False, {}), (True, {}), (True, {"balance": "micro-batches"})]
)
def test_a_checkpoint_of_ddp_continues_with_its_step_and_its_data(pool, is_shared, options):
    for expected, found, step, warnings in pool.run(port_and_resume_again, is_shared, options):
        assert found == pytest.approx(expected, abs=1e-12)
        assert step == STEPS
        assert warnings == []


def load_without_step(rank, how):
    model, batch = make_model(), make_data()[:4]
    plain = torch.optim.AdamW(model.parameters())
    if how == "stateless":
        plain = torch.optim.SGD(model.parameters())
    compute_loss(model, batch).backward()
    if how != "untrained":
        plain.step()
    saved = save_and_load(plain.state_dict())
    with offbeat.DistributedOptimizer(model, plain, "allreduce") as optimizer:
        if how == "too early":
            optimizer.resume_at(1)
        if how not in ("before wrapping", "untrained"):
            optimizer.load_state_dict(saved)
        if how == "given":
            optimizer.resume_at(0)
        if how == "plain loop":
            compute_loss(model, batch).backward()
            optimizer.step()
        try:
            return optimizer.run_step
        except offbeat.ConfigError as error:
            return "resume_at(step)" in str(error) and "refused"


@WIDE
@pytest.mark.parametrize(
    "how",
    ["loaded", "before wrapping", "stateless", "too early", "plain loop", "given", "untrained"],
)
def test_a_trained_state_without_a_step_has_no_run_step(pool, how):
    expected = {"given": 0, "untrained": 0, "plain loop": 1}.get(how, "refused")
    assert pool.run(load_without_step, how) == [expected] * N


def misuse_resume_at(rank):
    model, data = make_model(), make_data()
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
    plain = torch.optim.SGD(model.parameters())
    with offbeat.DistributedOptimizer(model, plain, "allreduce") as optimizer:
        with pytest.raises(offbeat.ConfigError, match="loader and batches belong together"):
            optimizer.resume_at(3, loader)
        with pytest.raises(offbeat.ConfigError, match="step must be a whole number"):
            optimizer.resume_at(1.5)
        with pytest.raises(offbeat.ConfigError, match="different steps"):
            optimizer.resume_at(rank)
        optimizer.resume_at(torch.tensor(3))
        with pytest.raises(offbeat.ConfigError, match="already at step 3"):
            optimizer.resume_at(2)
        with collect_warnings() as warnings:
            list(optimizer.batches(loader))
        return optimizer.run_step, warnings


@WIDE
def test_resume_at_refuses_what_cannot_be_meant(pool):
    for step, (warning,) in pool.run(misuse_resume_at):
        assert step == 4
        assert "resumes at step 3, but the loader starts from its beginning" in warning


def draw_samples_from(rank, first_step):
    model = make_model()
    loader = DataLoader(range(400), batch_sampler=offbeat.SharedBatchSampler(range(400), 4))
    plain = torch.optim.SGD(model.parameters())
    with offbeat.DistributedOptimizer(model, plain, "allreduce") as optimizer:
        optimizer.resume_at(first_step)
        with collect_warnings() as warnings:
            steps = [list(optimizer.batches(loader, accumulate=2)) for _ in range(first_step, 5)]
    assert warnings == []
    return [torch.cat(batches).tolist() for (batches,) in steps]


def test_a_shared_sampler_continues_at_the_step_that_resume_at_is_given(pool):
    whole, resumed = (pool.run(draw_samples_from, step) for step in (0, 3))
    assert resumed == [steps[3:] for steps in whole]


# -- The first step --------------------------------------------------------------------------------


def log_first_steps(rank, algorithm, has_loader):
    model, data = make_model(), make_data()
    loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, BATCH))
    lines, handler = [], logging.Handler()
    handler.emit = lambda record: lines.append((record.levelname, record.getMessage()))
    logging.getLogger("offbeat").addHandler(handler)
    plain = torch.optim.SGD(model.parameters(), lr=0.025)
    with offbeat.DistributedOptimizer(model, plain, algorithm) as optimizer:
        optimizer.resume_at(30, loader, batches=0)
        for _ in range(3):
            for group in optimizer.batches(loader if has_loader else [data[:4]], accumulate=K):
                compute_loss(model, group[0]).backward()
                optimizer.step()
    logging.getLogger("offbeat").removeHandler(handler)
    return lines


@WIDE
@pytest.mark.parametrize(
    ("algorithm", "has_loader", "path", "size"),
    [
        ("allreduce", True, "the process group (gloo)", "24 samples per step (8 batches of 3)"),
        ("async-allreduce", False, "gloo through the host", "8 batches per step"),
    ],
)
def test_the_first_step_logs_one_line(pool, algorithm, has_loader, path, size):
    line = f"offbeat: {algorithm} over {path}, 4 ranks, {size}, from step 30, lr 0.025"
    assert pool.run(log_first_steps, algorithm, has_loader) == [[("INFO", line)], [], [], []]


# -- Batches ---------------------------------------------------------------------------------------


def train_on_function(rank, algorithm):
    model, data, calls = make_model(), make_data(), []

    def get_batch(split):
        calls.append(split)
        return data[:4]

    saved = None
    with collect_warnings() as warnings:
        for end in (12, 24):  # more lambdas than loaders keep their positions
            plain = torch.optim.SGD(model.parameters())
            with offbeat.DistributedOptimizer(model, plain, algorithm) as optimizer:
                if saved:
                    optimizer.load_state_dict(saved)
                for _ in range(optimizer.run_step, end):
                    for group in optimizer.batches(lambda: get_batch("train"), accumulate=K):
                        compute_loss(model, group[0]).backward()
                        optimizer.step()
                saved = save_and_load(optimizer.state_dict())
    return len(calls), warnings


@WIDE
@pytest.mark.parametrize("algorithm", ["allreduce", "async-allreduce"])
def test_a_function_is_called_once_for_each_batch_of_the_run(pool, algorithm):
    calls, warnings = zip(*pool.run(train_on_function, algorithm), strict=True)
    assert sum(calls) == 24 * K * N
    assert not any(warnings)


class Buckets(Sampler):
    """Its only batch is its epoch, which it keeps under this ``name``."""

    def __init__(self, name):
        self.name = name
        self.set_epoch(0)

    def set_epoch(self, epoch):
        setattr(self, self.name, epoch)

    def __len__(self):
        return 1

    def __iter__(self):
        yield [getattr(self, self.name)]


@pytest.mark.parametrize("name", ["epoch", "_seed_offset"])
@pytest.mark.parametrize("role", ["batch_sampler", "sampler"])
def test_each_pass_sets_the_epoch_of_a_custom_sampler(role, name):
    def open_feed():
        return make_feed(DataLoader(torch.arange(9), **{role: Buckets(name)}))

    feed, resumed = open_feed(), open_feed()
    assert [int(feed.fetch(0)[0]) for _ in range(3)] == [0, 1, 2]
    resumed.restore(feed.state())
    assert [int(resumed.fetch(0)[0]) for _ in range(2)] == [3, 4]


def make_ragged_batch(rank, step):
    data, first = make_data(), 7 * rank + step
    return data[first : first + 1 + (5 * rank + step) % 7]


def train_with_weights(rank, algorithm, island, options):
    model = wrapped = make_model()
    if island:
        wrapped = DistributedDataParallel(model, process_group=dist.new_subgroups(island)[0])
    plain = torch.optim.SGD(model.parameters(), lr=0.1)
    drawn = []

    def draw_batch():
        drawn.append((optimizer.run_step, make_ragged_batch(rank, len(drawn))))
        return drawn[-1][1]

    with offbeat.DistributedOptimizer(wrapped, plain, algorithm, **options) as optimizer:
        if options:  # an unequal division, whatever the speeds
            divider = optimizer._replica.stepper.divider
            divider.counts = [3, 2, 2, 1]
            divider.divide = lambda accumulate: divider.counts
        for _ in range(2):  # in which async-allreduce waits for all
            for group in optimizer.batches(draw_batch, accumulate=K):
                count = optimizer.weigh_batch(sum(batch[1].numel() for batch in group))
                optimizer.zero_grad()
                for index, batch in enumerate(group):
                    with optimizer.no_sync() if index < len(group) - 1 else nullcontext():
                        (compute_loss(wrapped, batch, "sum") / count).backward()
                optimizer.step()
    return flatten(model), drawn


@WIDE
@pytest.mark.parametrize("algorithm", ["allreduce", "async-allreduce"])
@pytest.mark.parametrize(
    ("island", "options"), [(0, {}), (1, {}), (2, {}), (0, {"balance": "micro-batches"})]
)
def test_weighted_batches_give_the_mean_over_all_tokens(pool, algorithm, island, options):
    results = pool.run(train_with_weights, algorithm, island, options)
    assert [len(drawn) for _, drawn in results] == ([6, 4, 4, 2] if options else [4] * N)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(2):
        # Each rank has its own data, which counts as if all had drawn equally many batches.
        shares = [[batch for at, batch in drawn if at == step] for _, drawn in results]
        batches = [batch for share in shares for batch in share * (6 // len(share))]
        optimizer.zero_grad()
        compute_loss(model, [torch.cat(parts) for parts in zip(*batches, strict=True)]).backward()
        optimizer.step()
    for weights, _ in results:
        assert weights == pytest.approx(flatten(model), abs=1e-12)


def misplace_weight(rank, is_late):
    model, batch = make_model(), make_data()[:4]
    optimizer = offbeat.DistributedOptimizer(
        model, torch.optim.SGD(model.parameters()), "allreduce"
    )

    def train():
        for step in range(2):
            if not (is_late or step):
                optimizer.weigh_batch(4)
            compute_loss(model, batch).backward()
            if is_late:
                optimizer.weigh_batch(4)
            optimizer.step()

    with pytest.raises(offbeat.ConfigError) as caught:
        train()
    return str(caught.value)


@WIDE
@pytest.mark.parametrize(("is_late", "text"), [(True, "before backward()"), (False, "every step")])
def test_a_weight_that_comes_late_or_is_left_out_is_an_error(pool, is_late, text):
    assert all(text in error for error in pool.run(misplace_weight, is_late))
    pool.restart()


# -- Clipping --------------------------------------------------------------------------------------


def clip_own_gradient(rank, is_scaled, island, clips):
    model = make_model()
    if island:
        model = DistributedDataParallel(model, process_group=dist.new_subgroups(island)[0])
    plain = torch.optim.SGD(model.parameters())
    scaler = torch.amp.GradScaler("cpu", enabled=is_scaled)
    with (
        collect_warnings() as warnings,
        offbeat.DistributedOptimizer(model, plain, "async-allreduce") as optimizer,
    ):
        for _ in range(3):
            for batch in optimizer.batches(lambda: make_data()[:4]):
                optimizer.zero_grad()
                scaler.scale(compute_loss(model, batch)).backward()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                if clips:
                    nn.utils.clip_grad_value_(model.parameters(), 0.1)
                scaler.step(optimizer)
                scaler.update()
    return sum("clip_grad_norm_" in text for text in warnings)


@WIDE
@pytest.mark.parametrize("clips", [False, True])
@pytest.mark.parametrize(("is_scaled", "island"), [(True, 0), (False, 1), (False, 2), (True, 2)])
def test_only_clipping_by_value_gets_a_warning(pool, is_scaled, island, clips):
    assert sum(pool.run(clip_own_gradient, is_scaled, island, clips)) == clips


def record_gossip(rank, folder, rate):
    model = torch.nn.Linear(2, 1)
    groups = [{"params": [model.weight]}, {"params": [model.bias], "lr": 1.0}]
    graph = nx.path_graph(torch.distributed.get_world_size())
    graph.name = "corridor"
    inner = torch.optim.AdamW(groups, lr=rate)
    optimizer = offbeat.DistributedOptimizer(model, inner, "motef-auto", topology=graph)
    optimizer.log_to(folder)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        scheduler.step()
    optimizer.close()


def test_the_report_has_the_graph_and_the_rates_of_the_latest_start(pool, tmp_path):
    for rate in 0.2, 0.4:
        pool.run(record_gossip, tmp_path, rate)
    settings = dict(collect_data([tmp_path])["configuration"])
    assert settings["learning_rate"] == "first_step = [0.2, 0.5], initial_lr = [0.4, 1.0]"
    assert settings["graph"] == "corridor"
    assert "lam=0.1 in place of AdamW's momentum, and a measured factor" in settings["derived"]
