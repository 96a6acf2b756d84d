"""AsGrad and delayed Nesterov in a script, against plain loops of the papers' recursions."""

import json
import time
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import server_script
import torch
import torch.distributed as dist
from fleets import launch_fleet
from gossip_ranks import N, flatten, make_problem, save_and_load
from server_script import replay_asgrad, replay_nesterov
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader

import offbeat
from offbeat.runtime.report.machines import tabulate_machines

WIDE = pytest.mark.wide
BOTH = PRESETS = ["asgrad", "delayed-nesterov-auto"]
UNCORRECTED = "delayed-nesterov-auto(correct_drift=false)"
SHARED_MOMENTUM = "delayed-nesterov(lr=0.5, momentum=0.6, buffer=3, c=0.2, grace_s=0.01)"
CORRECTED = "delayed-nesterov-auto(correct_drift=true)"
CORRECTED_INT4, CORRECTED_INT8 = (f"{CORRECTED[:-1]}, compressor=int{bits})" for bits in (4, 8))
RULES = {
    CORRECTED: {"lr": 1.0, "beta": 0.21, "corrects": True},
    CORRECTED_INT8: {"lr": 1.0, "beta": 0.21, "corrects": True},
    SHARED_MOMENTUM: {"lr": 0.5, "beta": 0.6, "buffer": 3, "c": 0.2},
    UNCORRECTED: {"lr": 1.0, "beta": 0.21},
}
STAGES = [
    {"steps": 24, **one}
    for one in (
        {"method": "shuffled(lr=1)"},
        {"method": "pure"},
        {"method": "random"},
        {"method": "shuffled(lr=1)", "meets_every": 5},
        {"method": "shuffled-auto", "balance": "micro-batches"},
        {"method": "shuffled-auto(compressor=int8)"},
        {"method": "asgrad", "meets_every": 5},
        {"method": "asgrad(compressor=int8)", "balance": "micro-batches"},
        {"method": "delayed-nesterov(lr=0.7)", "local_steps": 3},
        {"method": SHARED_MOMENTUM, "local_steps": 3, "meets_every": 5},
        {"method": "dylu(lr=0.7, seconds=[1, 1, 1, 4], grace_s=0.05)", "local_steps": 4},
        {"method": "dylu(lr=0.7, compressor=int8)", "local_steps": 4},
        {"method": CORRECTED, "local_steps": 3, "meets_every": 5},
        {"method": CORRECTED_INT8, "local_steps": 3},
        {"method": CORRECTED, "local_steps": 4, "balance": "micro-batches"},
        {"method": UNCORRECTED, "balance": "micro-batches"},
    )
]


def check_recursion(ends, stage, **rule):
    method, has_meetings = stage["method"], "meets_every" in stage
    for key in "final", "arrivals", "evaluated":
        assert [end[key] for end in ends] == [ends[0][key]] * len(ends), stage
    if method.startswith("d"):
        expected = replay_nesterov(ends, **RULES.get(method, {}) | rule, has_meetings=has_meetings)
    else:
        expected = replay_asgrad(ends, method, has_meetings and method != "asgrad")
    error = np.linalg.norm(ends[0]["final"] - expected.numpy()) / expected.norm().item()
    assert 1e-8 < error < 0.02 if "int8" in method else error < 1e-10, stage
    if "seconds" in method:
        assert {one[4] for one in ends[0]["arrivals"] if one[0] == 3} == {1}


def train_stage(rank, stage):
    return server_script.train(**stage)


@pytest.mark.parametrize("stage", STAGES, ids=lambda stage: stage["method"])
def test_a_run_under_torchrun_equals_the_recursion_on_its_order_of_arrivals(stage, pool):
    ends = pool.run(train_stage, stage)
    check_recursion(ends, stage)
    arrivals = ends[0]["arrivals"]
    delays = [[one.step - one.start for one in arrivals if one.rank == rank] for rank in range(N)]
    assert [end["staleness"][rank] for rank, end in enumerate(ends)] == list(map(np.mean, delays))
    assert ends[0]["update_shares"] == [len(own) / len(arrivals) for own in delays]
    if "balance" not in stage:
        assert sum(one.local_steps for one in arrivals) == stage["steps"] * N


def launch(folder, fleet, stages, *options):
    """Return what each rank has reported, by stage."""
    stages = [{"batch_s": 0, **stage} for stage in stages]
    script = {"script": server_script.__file__, "arguments": [folder, json.dumps(stages)]}
    with launch_fleet(folder, "--fleet", fleet, *options, **script) as run:
        run.check_end(0)
    files = [path.read_text().splitlines() for path in sorted(folder.glob("*.jsonl"))]
    return list(zip(*(map(json.loads, lines) for lines in files), strict=True))


def test_a_run_under_launch_equals_the_recursion_on_its_order_of_arrivals(tmp_path):
    results = launch(tmp_path, "4 10ms stragglers=1x4", STAGES)
    for ends, stage in zip(results, STAGES, strict=True):
        check_recursion(ends, stage)
    shuffled, pure, _, _, balanced, _, _, _, plain, *_, corrected, preset = (
        ends[-1] for ends in results
    )
    assert shuffled["update_shares"][-1] > 0.2 > 0.12 > pure["update_shares"][-1]
    assert len(balanced["own"][-1][1]) == 1
    assert balanced["staleness"][-1] < shuffled["staleness"][-1] / 1.5  # its jobs do not queue
    assert plain["staleness"][-1] > 2 * plain["staleness"][0]
    assert max(one[4] for one in preset["arrivals"] if one[0] == 3) <= 2
    assert len(corrected["own"][-1][1]) == 1  # with fewer micro-batches, it takes all local steps
    assert max(one[4] for one in corrected["arrivals"] if one[0] == 3) == 4
    table = tabulate_machines(tmp_path / "run", 0)[0]
    staleness = [row[table["columns"].index(("mean staleness", 1))] for row in table["rows"]]
    assert staleness[-1] > staleness[0] > 0


@WIDE
def test_a_machine_of_two_processes_is_one_worker(tmp_path):
    chosen = STAGES[3], STAGES[5], STAGES[6], STAGES[9]
    stages = [stage | {"wrap": wrap} for wrap in ("ddp", "fsdp") for stage in chosen]
    stages.append(STAGES[4] | {"wrap": "ddp"})
    results = launch(tmp_path, "2 10ms stragglers=1x4", stages, "--nproc-per-node", 2)
    for ends, stage in zip(results, stages, strict=True):
        check_recursion(ends[::2], stage)


@WIDE
def test_a_machine_of_two_processes_corrects_its_drift(tmp_path):
    stage = {"steps": 24, "method": CORRECTED, "local_steps": 3}
    stages = [stage | {"wrap": "ddp", "balance": "micro-batches"}, stage | {"wrap": "fsdp"}]
    for ends in launch(tmp_path, "2 10ms stragglers=1x4", stages, "--nproc-per-node", 2):
        check_recursion(ends[::2], stage, beta=0.11)


@WIDE
@pytest.mark.parametrize(
    "stage",
    [
        {"method": "shuffled-auto(compressor=int4)", "bad_batch": 3, "kind": "Adamax"},
        {"method": "delayed-nesterov-auto(compressor=int4)", "local_steps": 3},
        {"method": "asgrad(compressor=int4)", "bad_batch": 3},
        {"method": "shuffled"},
        {"method": "pure"},
        {"method": "random"},
        {"method": "delayed-nesterov(momentum=0.5)", "local_steps": 3},
        {"method": "dylu(momentum=0.5)", "local_steps": 3},
        pytest.param({"method": "asgrad(compressor=rotated2)", "bad_batch": 3}, id="two bits"),
    ],
    ids=lambda stage: stage["method"].partition("(")[0],
)
def test_a_run_survives_the_loss_of_the_first_machine_and_then_of_all(stage, tmp_path):
    outages = [(0, 2.03, 5), *((machine, 9.03, 10) for machine in range(3))]
    rows = ", ".join("{{worker = {}, from_s = {}, to_s = {}}}".format(*one) for one in outages)
    fleet = tmp_path / "fleet.toml"
    fleet.write_text(f"[fleet]\nworkers = 3\nspeeds = 0.1\noutages = [{rows}]")
    stage = stage | {"steps": 160, "meets_every": 20, "decay": 1.0}  # so that it can converge
    (ends,) = launch(tmp_path, fleet, [stage], "--save-every-s", 0.5)
    assert [end["final"] for end in ends] == [ends[0]["final"]] * 3
    assert min(end["first"] for end in ends) > 25  # beyond the first loss
    assert ends[0]["arrivals"][0][2] > 20  # the server has continued too
    assert np.mean(ends[0]["final"]) == pytest.approx(1, abs=0.25)  # the optimum of all data
    updates = Counter(one[0] for one in ends[0]["arrivals"])
    assert min(updates[machine] for machine in range(3)) > updates.total() / 5


# -- Other parts of a script ---------------------------------------------------------------------


class Script:
    """The first rank is the slow one, at which the jobs queue."""

    def __init__(self, rank, method, **options):
        self.model, inputs, targets = make_problem()
        self.rank, self.loader = rank, [(inputs[rank], targets[rank])] * 12
        inner = torch.optim.AdamW(self.model.parameters(), 0.01)
        self.optimizer = offbeat.DistributedOptimizer(self.model, inner, method, **options)

    def step(self):
        time.sleep(0 if self.rank else 0.01)
        self.optimizer.zero_grad()
        mse_loss(self.model(self.loader[0][0]), self.loader[0][1]).backward()
        self.optimizer.step()

    def train(self, steps, after_step=lambda: None):
        for _ in range(steps):
            for _ in self.optimizer.batches(self.loader):
                self.step()
            after_step()
            if self.optimizer.should_stop:
                break

    def finish(self):
        self.optimizer.synchronize()
        steps = sum(one.local_steps for one in self.optimizer.stats().arrivals)
        self.optimizer.close()
        return steps, self.optimizer.run_step, np.asarray(flatten(self.model)).tolist()


def wait_elsewhere(rank, method, place):
    script = Script(rank, method)
    optimizer = script.optimizer
    if place.startswith("epoch"):
        for number, _ in enumerate(optimizer.epoch(script.loader)):
            script.step()
            if place == "epoch, evaluation" and number == 4:
                optimizer.synchronize()
            if place == "epoch, break" and number == 4:
                break
        dist.barrier()
    else:
        calls = {
            "barrier": dist.barrier,
            "meeting": optimizer.synchronize,
            "lone save": lambda: rank or optimizer.run_step % 5 or optimizer.state_dict(),
            "stop": lambda: rank == 2 and optimizer.run_step == 5 and optimizer.request_stop(),
        }
        script.train(1000 if place == "stop" else 12, calls[place])
    return script.finish()


@pytest.mark.each(3)
@pytest.mark.parametrize("method", PRESETS)
@pytest.mark.parametrize(
    "place",
    ["barrier", "meeting", "lone save", "stop", "epoch", "epoch, evaluation", "epoch, break"],
)
def test_no_rank_waits_for_a_job_whose_owner_waits_for_it(method, place, pool):
    (gradients, step, model), *others = pool.run(wait_elsewhere, method, place)
    assert [one[2] for one in others] == [model] * (N - 1)
    if "," not in place:
        assert {one[1] for one in others} == {step}
        assert gradients == step * N < 1000


def resume_plain_loop(rank, method):
    script = Script(rank, method)
    for _ in range(11):
        script.step()
    state = save_and_load(script.optimizer.state_dict())
    ends = []
    for is_resumed in False, True:
        if is_resumed:
            script = Script(rank, method)
            script.optimizer.load_state_dict(state)
        for _ in range(14):
            script.step()
        ends.append(script.finish()[1:])
    return ends


@pytest.mark.parametrize(
    "method", [*PRESETS, *(f"{name}(compressor=int4)" for name in PRESETS), CORRECTED_INT4]
)
def test_a_resumed_plain_loop_equals_one_without_a_break(method, pool):
    for whole, resumed in pool.run(resume_plain_loop, method):
        assert resumed == whole


STORED = Path(__file__).parents[2] / "compat/optimizer_states/format-5-server.pt"


def train_from_stored_state(rank, method, path):
    script = Script(rank, method)
    if path:
        script.optimizer.load_state_dict(torch.load(path, weights_only=True)[method][rank])
    for _ in range(script.optimizer.run_step, 20):
        script.step()
    return script.finish()[2]


@pytest.mark.parametrize(
    ("stored", "same_rule", "tolerance"),
    [("delayed-nesterov-auto", UNCORRECTED, 1e-9), ("shuffled-auto", "asgrad", 0.1)],
)
def test_a_stored_state_of_format_5_continues(stored, same_rule, tolerance, pool):
    """It is of this script after 11 plain steps, so in the middle of a job of local steps."""
    resumed = pool.run(train_from_stored_state, stored, STORED)
    whole = pool.run(train_from_stored_state, same_rule, None)
    np.testing.assert_allclose(resumed, whole, atol=tolerance)


def resume_batches(rank, method):
    script = Script(rank, method)
    script.train(10)
    state = save_and_load(script.optimizer.state_dict())
    updates, saved = len(script.optimizer.stats().arrivals), script.finish()[2]
    script = Script(rank, method)
    script.optimizer.load_state_dict(state)
    assert np.asarray(flatten(script.model)).tolist() == saved
    script.train(10)
    script.optimizer.synchronize()
    assert script.optimizer.stats().arrivals[0].step == updates
    return script.finish()


@pytest.mark.parametrize("method", PRESETS)
def test_a_checkpoint_has_the_server(method, pool):
    first, *others = pool.run(resume_batches, method)
    assert others == [first] * (N - 1)
    assert first[:2] == (10 * N, 20)


def resume_on_two_ranks(rank, method):
    script = Script(rank, method)
    script.train(10)
    state, saved = save_and_load(script.optimizer.state_dict()), script.finish()[2]
    pairs = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    script = Script(rank, method, group=pairs[rank // 2])
    script.optimizer.load_state_dict(state)
    assert np.asarray(flatten(script.model)).tolist() == saved
    script.train(10)
    return script.finish()


@pytest.mark.parametrize(
    "method", [*(f"{name}(compressor=int8)" for name in PRESETS), CORRECTED_INT8]
)
def test_a_checkpoint_loads_on_fewer_ranks(method, pool):
    ends = pool.run(resume_on_two_ranks, method)
    assert ends[0] == ends[1] != ends[2] == ends[3]
    assert ends[0][:2] == (10 * 2, 20)


def load_weights(rank, method, synchronizes):
    script = Script(rank, method)
    script.train(12)
    if synchronizes:
        script.optimizer.synchronize()
    for p in script.model.parameters():
        p.data.fill_(5)
    script.optimizer.param_groups[0]["lr"] = 0.0
    script.train(20)
    return script.finish()[2]


@pytest.mark.parametrize("method", PRESETS)
def test_weights_that_all_ranks_load_become_the_model(method, pool):
    np.testing.assert_array_equal(pool.run(load_weights, method, True), 5)


def test_delayed_nesterov_does_not_take_loaded_weights_for_progress(pool):
    with pytest.raises(AssertionError, match=r"Call optimizer.synchronize\(\) first"):
        pool.run(load_weights, "delayed-nesterov-auto", False)


def swap_and_freeze(rank, method):
    script = Script(rank, method)
    model, optimizer = script.model, script.optimizer
    script.train(12)
    optimizer.synchronize()
    frozen = model[0].requires_grad_(False).weight.clone()
    script.train(12)
    if method.startswith(("asgrad", "shuffled")):  # its ranks are at different steps of one model
        optimizer.synchronize()
    own = {key: one.clone() for key, one in model.state_dict().items()}
    model.load_state_dict({key: torch.full_like(one, 99) for key, one in own.items()})
    with optimizer.averaged():
        assert (np.asarray(flatten(model)) == 99).all()
    model.load_state_dict(own)
    script.train(12)
    result = script.finish()
    assert torch.equal(model[0].weight, frozen)
    return result


@pytest.mark.parametrize("method", PRESETS)
def test_frozen_weights_stay_and_swapped_ones_leave_no_trace(method, pool):
    first, *others = pool.run(swap_and_freeze, method)
    assert others == [first] * (N - 1)
    assert first[0] == 36 * N
    assert np.abs(first[2]).max() < 3


def train_with_scaler(rank, method, is_scaled):
    model, inputs, targets = make_problem()
    sgd = torch.optim.SGD(model.float().parameters(), 0.05)
    scaler = torch.amp.GradScaler("cpu", 256.0, enabled=is_scaled)
    with offbeat.DistributedOptimizer(model, sgd, method) as optimizer:
        for step in range(10):
            optimizer.zero_grad()
            loss = mse_loss(model(inputs[rank].float()), targets[rank].float())
            factor = 1 if (step, rank) != (3, 1) else np.inf if is_scaled else 0
            scaler.scale(loss * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    return np.asarray(flatten(model))


@pytest.mark.parametrize("method", PRESETS)
def test_a_gradient_that_the_scaler_rejects_is_left_out(method, pool):
    scaled, plain = (pool.run(train_with_scaler, method, on) for on in (True, False))
    np.testing.assert_array_equal(scaled, plain)


def draw_shared_samples(rank):
    script = Script(rank, "shuffled-auto", balance="micro-batches")
    script.optimizer._replica.stepper.divider._timer.stop = lambda: 1.0 if rank else 4.0
    loader = DataLoader(range(400), batch_sampler=offbeat.SharedBatchSampler(range(400), 1))
    groups = []
    for _ in range(20):
        for group in script.optimizer.batches(loader, accumulate=4):
            groups.append(torch.cat(group).tolist())
            script.step()
    script.finish()
    return groups


def test_with_balance_the_jobs_use_each_shared_sample_once(pool):
    by_rank = pool.run(draw_shared_samples)
    assert [{len(one) for one in groups[-8:]} for groups in by_rank] == [{1}, {5}, {5}, {5}]
    uses = Counter(sample for groups in by_rank for group in groups for sample in group)
    assert set(uses.values()) == {1}
    assert 20 * 16 <= len(uses) < 20 * 16 + 5  # the last job is not cut short


REFUSED = {
    "sends every gradient": ("shuffled", {"local_steps": 2}),
    "sends whole updates": ("dylu", {"local_steps": 2, "fragments": 2}),
    "has no step to divide": ("delayed-nesterov(lr=0.7)", {"balance": "micro-batches"}),
    "cannot choose the data": ("dylu(sample_shards=true)", {}),
    "only a simulation": ("delayed-nesterov(charged=false)", {}),
    "without an end": ({"name": "dylu", "grace_s": np.inf}, {}),
    'Use "rotated2", "int4"': ("pure(compressor='topk(0.1)')", {}),
    "at most 4": ("pure(wait=5)", {}),
    "needs a parameter server": ("fedavg", {}),
}


def try_refused_settings(rank):
    for text, (method, options) in REFUSED.items():
        with pytest.raises(offbeat.ConfigError, match=text):
            Script(rank, method, **options)


def test_settings_that_a_script_cannot_have_are_refused(pool):
    pool.run(try_refused_settings)
