"""Server methods with hooks of their own in a script, against the simulator."""

import json
import logging
import shutil
from pathlib import Path

import numpy as np
import own_rules
import pytest
import rule_script
import torch
from fleets import launch_fleet
from gossip_ranks import N, save_and_load
from gossip_script import compute_loss, make_batch, read_weights
from strict_group import open_strict_group, simulate_cuda

import offbeat
from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.instances import copy_instance

WIDE = pytest.mark.wide
EXAMPLE = Path(__file__).parents[3] / "examples" / "own_method.py"


def name_rule(name):
    return f"{own_rules.__file__}:{name}"


PATIENT, TABLE = f"{EXAMPLE}:Patient(lr=0.1)", name_rule("Table")
CORE = [{"method": method} for method in (PATIENT, "ringleader", TABLE)]
OWN_STEP = {"has_optimizer": False}
FURTHER = [
    {"method": "ringmaster(threshold=4)"},
    {"method": "rennala(batch=3)"},
    {"method": "delay-adaptive(concurrency=2)"},
    {"method": name_rule("Hoarder")},
    {"method": name_rule("Compensated"), "meets_every": 3},
    {"method": name_rule("Ahead")},
    {"method": TABLE, "balance": "micro-batches"},
    {"method": PATIENT, **OWN_STEP},
    {"method": "ringleader(lr=0.03)", **OWN_STEP},
    {"method": "pure(lr=0.03)", **OWN_STEP},
    {"method": "fedasync(lr=0.05)", **OWN_STEP},
    {"method": name_rule("Mixing"), **OWN_STEP},
    {"method": name_rule("clipped"), **OWN_STEP},
]


@pytest.fixture(autouse=True)
def restore_registry(monkeypatch):
    """Loading the example registers its method, which other files' tests must not see."""
    monkeypatch.setattr(ALGORITHMS, "_factories", {name: ALGORITHMS[name] for name in ALGORITHMS})


def name_stage(stage):
    return "-".join([stage["method"].rpartition(":")[2].partition("(")[0], *list(stage)[1:]])


def check_simulator(folder, ends, stage):
    for key in "final", "arrivals":
        assert [end[key] for end in ends] == [ends[0][key]] * len(ends), stage
    arrivals, has_optimizer = ends[0]["arrivals"], stage.get("has_optimizer", True)
    x, delays = rule_script.simulate(folder, stage["method"], arrivals, len(ends), has_optimizer)
    assert delays == list(map(tuple, arrivals)), stage
    np.testing.assert_allclose(ends[0]["final"], x, atol=1e-10, rtol=0, err_msg=str(stage))
    assert np.abs(x - 0.1).max() > 0.02  # it has trained


def train_stage(rank, stage):
    return rule_script.train(**stage)


@pytest.mark.parametrize(
    "stage",
    [*CORE, *(pytest.param(one, marks=WIDE) for one in FURTHER)],
    ids=name_stage,
)
def test_a_run_with_a_checkpoint_equals_the_simulator_on_its_arrivals(stage, pool, tmp_path):
    ends = pool.run(train_stage, stage | {"resumes_at": 7})
    check_simulator(tmp_path, ends, stage)
    assert "balance" in stage or len(ends[0]["arrivals"]) == 16 * N


@WIDE
@pytest.mark.parametrize(
    "stage",
    [
        *({"method": name} for name in ("sgd", "minibatch", "shuffle-once", "rescaled")),
        {"method": "ringmaster(threshold=4, stop_stale=true)"},
        *({"method": name, **OWN_STEP} for name in ("asgrad", "fedbuff", "ssp(lr=0.02)")),
        {"method": "sampled-sgd(smooth=10, batch=2)", **OWN_STEP},
    ],
    ids=name_stage,
)
def test_a_method_that_leaves_ranks_without_a_job_ends_with_one_model(stage, pool):
    first, *others = pool.run(train_stage, stage | {"resumes_at": 7, "meets_every": 5})
    assert others == [first] * (N - 1)
    # After a start, each rank takes its batch of the first step, even without a job.
    assert (
        16 * N - 2 * (N - 1) <= len(first["arrivals"]) <= 16 * N or "stop_stale" in stage["method"]
    )
    assert np.mean(first["final"]) > 0.15  # on its way to 1.5


def launch(folder, fleet, stages, *options, code=0):
    """Return what each rank has reported, by stage; or the output of a run that fails."""
    stages = [{"batch_s": 0, **stage} for stage in stages]
    script = {"script": rule_script.__file__, "arguments": [folder, json.dumps(stages)]}
    with launch_fleet(folder, "--fleet", fleet, *options, **script) as run:
        run.check_end(code)
    if code:
        return run.output
    files = [path.read_text().splitlines() for path in sorted(folder.glob("*.jsonl"))]
    return list(zip(*(map(json.loads, lines) for lines in files), strict=True))


@pytest.mark.parametrize("stages", [CORE, pytest.param(FURTHER, marks=WIDE)], ids=["core", "more"])
def test_a_run_under_launch_equals_the_simulator_on_its_arrivals(stages, tmp_path):
    stages = [stage | {"resumes_at": 7} for stage in stages]
    results = launch(tmp_path, "3 10ms stragglers=1x4", stages)
    for ends, stage in zip(results, stages, strict=True):
        check_simulator(tmp_path, ends, stage)


@WIDE
@pytest.mark.parametrize("stage", [*CORE, FURTHER[3]], ids=name_stage)
def test_a_launch_that_continues_a_saved_state_equals_the_simulator(stage, tmp_path):
    launch(tmp_path, "3 10ms stragglers=1x4", [stage | {"pauses_at": 5}])
    before, after = launch(tmp_path, "3 10ms stragglers=1x4", [stage])
    assert all(5 <= end["first"] < 12 for end in after)
    ends = [end | {"arrivals": before[0]["arrivals"] + end["arrivals"]} for end in after]
    check_simulator(tmp_path, ends, stage)


@WIDE
def test_a_machine_of_two_processes_is_one_worker(tmp_path):
    stages = [stage | {"is_island": True} for stage in (*CORE, FURTHER[4])]
    results = launch(tmp_path, "2 10ms stragglers=1x4", stages, "--nproc-per-node", 2)
    for ends, stage in zip(results, stages, strict=True):
        assert ends[0]["final"] == ends[1]["final"]
        check_simulator(tmp_path, ends[::2], stage)


@WIDE
@pytest.mark.parametrize(
    "stage",
    [
        *CORE,
        *FURTHER[3:5],
        {"method": "minibatch"},
        {"method": "ringmaster(threshold=4, stop_stale=true)"},
        {"method": "rescaled"},
        {"method": "ssp(lr=0.01)", **OWN_STEP},
    ],
    ids=name_stage,
)
def test_a_run_ends_with_one_model_after_the_loss_of_a_machine_and_of_all(stage, tmp_path):
    outages = [(0, 2.03, 5), *((machine, 9.03, 10) for machine in range(3))]
    rows = ", ".join("{{worker = {}, from_s = {}, to_s = {}}}".format(*one) for one in outages)
    fleet = tmp_path / "fleet.toml"
    fleet.write_text(f"[fleet]\nworkers = 3\nspeeds = 0.1\noutages = [{rows}]")
    stage = stage | {"steps": 160, "meets_every": 20}
    (ends,) = launch(tmp_path, fleet, [stage], "--save-every-s", 0.5)
    assert [end["final"] for end in ends] == [ends[0]["final"]] * 3
    assert min(end["first"] for end in ends) > 25  # beyond the first loss
    assert np.mean(ends[0]["final"]) == pytest.approx(1, abs=0.3)  # the optimum of all data
    assert {one[0] for one in ends[0]["arrivals"][-30:]} == {0, 1, 2}
    if stage["method"] == TABLE:  # whose attributes have lasted through both losses
        assert {end["counted"] for end in ends} == {ends[0]["arrivals"][-1][2] + 1}


# -- Other parts of a script ---------------------------------------------------------------------


def take_steps(rank, model, optimizer, steps, scheduler=None):
    """Take them in lock step, so that the gradients arrive in the order of the ranks."""
    for _ in range(steps):
        optimizer.zero_grad()
        compute_loss(model, make_batch(rank, 0)).backward()
        optimizer.step()
        if scheduler is not None:
            scheduler.step()


def train_with_groups(rank, method, has_optimizer):
    model = torch.nn.Linear(6, 2, dtype=torch.float64)
    sgd = torch.optim.SGD([{"params": model.weight}, {"params": model.bias, "lr": 0.2}], 0.05)
    optimizer = offbeat.DistributedOptimizer(
        model, sgd if has_optimizer else None, method, max_grad_norm=0.5
    )
    for p in model.parameters():  # as a script that loads weights now
        p.data.fill_(0.1)
    take_steps(rank, model, optimizer, 6, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8))
    optimizer.close()
    return torch.cat([p.detach().flatten() for p in model.parameters()]).numpy()


@pytest.mark.parametrize("has_optimizer", [True, False])
def test_a_batch_of_two_steps_gets_the_clipping_and_the_rates_of_the_later(has_optimizer, pool):
    model = torch.nn.Linear(6, 2, dtype=torch.float64)
    for p in model.parameters():
        p.data.fill_(0.1)
    for step in 1, 3, 5:
        totals = [0, 0]
        for rank in range(N):
            model.zero_grad()
            compute_loss(model, make_batch(rank, 0)).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            totals = [total + p.grad for total, p in zip(totals, model.parameters(), strict=True)]
        rates = (0.05, 0.2) if has_optimizer else (0.1, 0.1)
        for p, total, rate in zip(model.parameters(), totals, rates, strict=True):
            p.data -= rate * 0.8**step * total / N
    expected = torch.cat([p.detach().flatten() for p in model.parameters()])
    for x in pool.run(train_with_groups, f"rennala(batch={2 * N})", has_optimizer):
        np.testing.assert_allclose(x, expected, atol=1e-12)


def train_with_scaler(rank):
    model = rule_script.make_model().float()
    optimizer = offbeat.DistributedOptimizer(
        model, torch.optim.SGD(model.parameters(), 0.01), TABLE
    )
    scaler = torch.amp.GradScaler("cpu", 256.0)
    for step in range(5):
        optimizer.zero_grad()
        loss = compute_loss(model, [part.float() for part in make_batch(rank, 0)])
        scaler.scale(loss * (np.inf if (step, rank) == (2, 1) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    optimizer.close()
    return read_weights(model)


def test_a_method_never_gets_a_gradient_that_the_scaler_has_rejected(pool):
    model, table = rule_script.make_model(), torch.zeros(N, 2, 6, dtype=torch.float64)
    for step in range(5):
        losses = [compute_loss(model, make_batch(rank, 0)) for rank in range(N)]
        gradients = [torch.autograd.grad(loss, model.weight)[0] for loss in losses]
        for rank, gradient in enumerate(gradients):
            if (step, rank) != (2, 1):
                table[rank] = gradient
                model.weight.data -= 0.01 * table.mean(0)
    np.testing.assert_allclose(pool.run(train_with_scaler), [read_weights(model)] * N, atol=1e-6)


def train_compressed(rank, compressor):
    method = own_rules.Table()
    method.update_compressor = compressor
    model, optimizer = rule_script.wrap(method)
    take_steps(rank, model, optimizer, 10)
    optimizer.close()
    return read_weights(model)


def test_a_method_gets_the_decoded_gradients_of_its_compressor(pool):
    exact, quantised = (np.array(pool.run(train_compressed, one)) for one in (None, "int8"))
    assert (quantised == quantised[0]).all()
    assert 1e-8 < np.abs(quantised - exact).max() < 0.01


def train_two_heads(rank, device, dtype):
    """Only rank 0 uses the second head, and no rank the third."""
    with simulate_cuda(), open_strict_group(torch.device(device).type) as group:
        heads = torch.nn.ModuleList(rule_script.make_model() for _ in range(3)).to(device, dtype)
        batch = [part.to(device, dtype) for part in make_batch(rank, 0)]
        sgd = torch.optim.SGD(heads.parameters(), 0.01, weight_decay=0.1)
        with offbeat.DistributedOptimizer(heads, sgd, name_rule("Table"), group=group) as optimizer:
            for _ in range(5):
                for _ in optimizer.batches(lambda: batch) if dtype is torch.bfloat16 else [None]:
                    optimizer.zero_grad()
                    sum(compute_loss(head, batch) for head in heads[: 1 if rank else 2]).backward()
                    optimizer.step()
        return [head.weight.detach().cpu().double().numpy() for head in heads]


@pytest.mark.parametrize(
    ("device", "dtype"),
    [("cuda:1", torch.float64), pytest.param("cpu", torch.bfloat16, marks=WIDE)],
    ids=["GPU", "bfloat16"],
)
def test_a_parameter_without_a_gradient_moves_only_if_the_method_moves_it(device, dtype, pool):
    heads = [rule_script.make_model() for _ in range(3)]
    table = torch.zeros(2, N, 2, 6, dtype=torch.float64)
    for _ in range(5):
        gradients = [
            [
                torch.autograd.grad(compute_loss(head, make_batch(rank, 0)), head.weight)[0]
                for head in heads
            ]
            for rank in range(N)
        ]
        for rank in range(N):
            for index, head in enumerate(heads[:2]):
                table[index, rank] = gradients[rank][index] * (rank == 0 or index == 0)
                head.weight.data -= 0.01 * (table[index].mean(0) + 0.1 * head.weight.data)
    expected = [head.weight.detach().numpy() for head in heads]
    ends = pool.run(train_two_heads, device, dtype)
    np.testing.assert_array_equal(ends, [ends[0]] * N)
    np.testing.assert_allclose(ends[0], expected, atol=1e-12 if dtype is torch.float64 else 0.15)


def resume_on_two_ranks(rank):
    model, optimizer = rule_script.wrap(TABLE)
    take_steps(rank, model, optimizer, 3)
    state = save_and_load(optimizer.state_dict())
    optimizer.close()
    pairs = [torch.distributed.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    model, optimizer = rule_script.wrap(TABLE, group=pairs[rank // 2])
    optimizer.load_state_dict(state)
    take_steps(rank, model, optimizer, 3)
    table = optimizer._replica.stepper._server._method
    optimizer.close()
    return read_weights(model), len(table.last), table.arrivals


def test_a_method_starts_again_on_another_number_of_ranks(pool):
    ends = pool.run(resume_on_two_ranks)
    assert ends[0] == ends[1] != ends[2] == ends[3]
    assert ends[0][1:] == (2, 3 * 2)


def test_copies_of_a_method_share_no_generator():
    template = own_rules.Hoarder()
    for _ in range(20):
        copied = vars(copy_instance(template))
        assert not any(copied[name] is vars(template)[name] for name in copied if "draws" in name)


def resume_edited(rank, folder):
    path = Path(folder, f"rank{rank}", "rule.py")
    path.parent.mkdir()
    shutil.copy(own_rules.__file__, path)
    warnings, code = [], path.read_text()
    handler = logging.Handler()
    handler.emit = lambda record: warnings.append(record.getMessage())
    logging.getLogger("offbeat").addHandler(handler)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path.parent)
        model, optimizer = rule_script.wrap("rule.py:Table")
        take_steps(rank, model, optimizer, 3)
        state = save_and_load(optimizer.state_dict())
        optimizer.close()
        path.write_text(code.replace("self.last.mean(0)", "0 * self.last[0]"))
        with rule_script.wrap("rule.py:Table")[1] as optimizer:
            optimizer.load_state_dict(state)
        assert "rule.py:Table has been edited since its state was saved" in warnings[-1]
        path.write_text(code.replace("self.lr = lr\n", "self.lr, self.decay = lr, 1\n"))
        with pytest.raises(offbeat.ConfigError, match="Table had other attributes"):
            rule_script.wrap("rule.py:Table")[1].load_state_dict(state)
    logging.getLogger("offbeat").removeHandler(handler)


def test_an_edited_method_resumes_with_a_warning_unless_its_attributes_differ(pool, tmp_path):
    pool.run(resume_edited, tmp_path)


# -- Refusals --------------------------------------------------------------------------------------

REFUSED = {
    "Timed": "Timed uses server.after, which a script cannot serve",
    "Evaluating": "uses server.loss",
    "LossWeighted": "uses update.loss",
    "Local": r"uses server.assign\(steps=",
    "Forgetful": "has left all workers without a job",
    "Noisy": "is not deterministic",
    "Clocked": "is not deterministic",
    "Viewing": "continues differently once its attributes are saved",
    "Unsaveable": "Unsaveable.entries holds a",
    "Mixing": 'Pass optimizer=None.* declare optimizer_use = "server"',
}


def try_refused_rules(rank):
    for name, text in REFUSED.items():
        with pytest.raises(offbeat.ConfigError, match=text):
            rule_script.wrap(name_rule(name))
    from torch.distributed.fsdp import fully_shard

    mesh = torch.distributed.init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "shards"))
    model = fully_shard(rule_script.make_model(), mesh=mesh["shards"])
    with pytest.raises(offbeat.ConfigError, match="this model is sharded"):
        offbeat.DistributedOptimizer(model, None, "ringleader")


def test_what_a_script_cannot_serve_is_refused_before_training(pool):
    pool.run(try_refused_rules)


def train_in_plain_loop(rank):
    model, optimizer = rule_script.wrap(name_rule("InTurns"))
    for _ in range(8):
        optimizer.zero_grad()
        compute_loss(model, make_batch(rank, 0)).backward()
        optimizer.step()
    optimizer.close()


def test_a_loop_that_cannot_follow_the_methods_jobs_is_refused(pool):
    with pytest.raises(AssertionError, match=r"Iterate over optimizer.batches\(loader\)"):
        pool.run(train_in_plain_loop)


STOPPED = {"ByProcess": "ByProcess is not deterministic", "LateTimer": "uses server.after"}


@WIDE
@pytest.mark.parametrize("name", STOPPED)
def test_a_fault_that_no_trial_shows_stops_the_run(name, pool):
    with pytest.raises(AssertionError, match=STOPPED[name]):
        pool.run(train_stage, {"method": name_rule(name)})


@WIDE
def test_a_meeting_that_finds_different_models_names_that_cause_too(pool):
    with pytest.raises(AssertionError, match=r"not (be )?deterministic"):
        pool.run(train_stage, {"method": name_rule("ByProcess"), "steps": 1, **OWN_STEP})


@WIDE
@pytest.mark.parametrize("fleet", ["2 10ms", "3 10ms", "3 10ms stragglers=1x4"])
def test_a_method_that_differs_between_machines_stops_the_launch(fleet, tmp_path):
    output = launch(tmp_path, fleet, [{"method": name_rule("ByProcess")}], code=2)
    assert STOPPED["ByProcess"] in " ".join(output.split())
