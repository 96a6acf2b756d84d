"""The core methods in an unchanged script: no rank waits for a delay, and looks see one model."""

import json
from textwrap import dedent, indent

import pytest
import torch
from processes import command
from unchanged import LAUNCHERS, assert_same_weights, run_command

ASYNCHRONOUS = "asgrad", "delayed-nesterov-auto", "async-allreduce", "async-diloco"
ALL = *ASYNCHRONOUS, "motef-auto", "motef-pairs"
NOISY = "3 lognormal(0.9, mean=0.05)"
SCRIPT = """
import copy, json, os, sys, time
import torch, torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy

for word in sys.argv[2:]:
    import offbeat
    offbeat.patch_ddp(**json.loads(word.removeprefix("patch=")))
dist.init_process_group("gloo")
rank, world, seen = dist.get_rank(), dist.get_world_size(), {{}}
torch.manual_seed(0)
X = torch.randn(4000, 8).double()
Y = (X @ torch.randn(8, 4).double()).argmax(1)
net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4)).double()
optimizer = torch.optim.AdamW(net.parameters(), 0.01, weight_decay=0)

def flatten(tensors):
    return torch.cat([one.detach().flatten() for one in tensors])

{setup}
model = nn.parallel.DistributedDataParallel(net)
for step in range(1, {steps} + 1):
    x, y = (one[(step * world + rank) * 8 % 3000 :][:8] for one in (X, Y))
    optimizer.zero_grad()
    cross_entropy(model(x), y).backward()
{step}
{end}
dist.destroy_process_group()
seen["last"], seen["loss"] = flatten(net.parameters()), cross_entropy(net(X), Y).item()
os.makedirs("out", exist_ok=True)
torch.save(seen, f"out/{{rank}}.pt")
"""


@pytest.fixture
def train(tmp_path):
    """Return a function that runs the script with further lines, under a launcher."""

    def run(method, launcher="launch", steps=40, setup="", step="optimizer.step()", end="", **more):
        parts = {"setup": dedent(setup), "step": indent(dedent(step), "    "), "end": dedent(end)}
        script = tmp_path / "train.py"
        script.write_text(SCRIPT.format(steps=steps, **parts))
        if method in ("delayed-nesterov-auto", "async-diloco"):
            more["local_steps"] = 4
        if launcher == "launch":
            more = {"fleet": NOISY} | more
        return LAUNCHERS[launcher](tmp_path, script=script, method=method, **more)

    return run


@pytest.mark.each(4)
@pytest.mark.parametrize("method", ASYNCHRONOUS)
def test_no_rank_waits_for_a_passing_delay(train, method):
    ddp, own = (train(one, steps=100) for one in ("ddp", method))
    assert own.summary["time_s"] < ddp.summary["time_s"] / 1.15
    assert own.ranks[0]["loss"] < 1.3 * ddp.ranks[0]["loss"]
    assert own.summary["step"] == 100


@pytest.mark.wide
@pytest.mark.parametrize("method", ["async-allreduce", "delayed-nesterov-auto"])
def test_the_lead_is_bounded(train, method):
    step = "optimizer.step()\nseen.setdefault('times', []).append(clock.read_s())"
    options = {"setup": "from offbeat.core import clock", "fleet": "3 50ms stragglers=1x4"}
    times = [
        torch.tensor(one["times"]) for one in train(method, steps=100, step=step, **options).ranks
    ]
    slow = max(times, key=lambda one: one[-1])
    leads = torch.arange(100) - torch.searchsorted(slow, min(times, key=lambda one: one[-1]))
    assert 12 <= leads.max() <= 17
    assert leads[:16].max() <= 6


@pytest.mark.each(4)
@pytest.mark.parametrize("method", ["asgrad", "async-allreduce"])
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_shared_step_has_the_rate_of_its_step_on_all_ranks(train, method, launcher):
    setup = """
        class Recording(torch.optim.SGD):
            def step(self):
                if self is optimizer:  # and not a copy on which offbeat tries a step
                    seen.setdefault("rates", []).append(round(self.param_groups[0]["lr"] * 1000))
                super().step()
        optimizer = Recording(net.parameters(), 0.001)
    """
    step = """
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 0.001 * (step + 1)
        time.sleep(0.02 * rank * (step % 10 < 3))
    """
    first, second, *_ = train(method, launcher, setup=setup, step=step).ranks
    assert first["rates"] == second["rates"] == sorted(first["rates"])
    rates = torch.tensor(first["rates"], dtype=float)
    assert (rates[0], rates[-1]) == (1, 40)
    assert rates.diff().max() <= (2 if method == "asgrad" else 3)  # its rounds may be merged
    assert rates.mean() == pytest.approx(20.5, abs=2)


SAVE_ALONE = """
    optimizer.step()
    if step % 7 == 0 and rank == 0:
        torch.save(net.state_dict(), "model.pt")
        with torch.no_grad():
            net.eval()(X)
        net.train()
"""


@pytest.mark.each(6)
@pytest.mark.parametrize("method", ALL)
def test_a_look_of_one_rank_does_not_change_the_training(train, method):
    assert_same_weights(train(method, step=SAVE_ALONE).ranks, train(method).ranks, tolerance=0)


@pytest.mark.each(7)
@pytest.mark.parametrize("method", ALL)
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_all_ranks_evaluate_one_model(train, method, launcher):
    step = """
        optimizer.step()
        time.sleep(0.01 * rank * (step % 10 < 5))
        if step % 6 == 0:
            with torch.no_grad():
                seen[step] = net(X[:5])
    """
    first, *others = train(method, launcher, step=step).ranks
    for other in others:
        assert_same_weights(first, other, tolerance=1e-12)


@pytest.mark.each(4)
@pytest.mark.parametrize("method", ["delayed-nesterov-auto", "motef-pairs"])
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_rank_zero_saves_the_mean_while_the_others_are_in_a_barrier(train, method, launcher):
    end = """
        seen["own"] = flatten(net.parameters())
        dist.barrier()
        if rank == 0:
            torch.save(dict(net.named_parameters()), "model.pt")
            seen["saved"] = flatten(torch.load("model.pt").values())
        dist.barrier()
    """
    ranks = train(method, launcher, steps=22, end=end).ranks
    assert not torch.equal(ranks[0]["own"], ranks[1]["own"])
    assert_same_weights(ranks[0]["saved"], torch.stack([one["own"] for one in ranks]).mean(0))


@pytest.mark.wide
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_after_a_barrier_a_save_has_every_gradient_of_asgrad(train, launcher):
    end = "dist.barrier()\nif rank == 0:\n    seen['saved'] = flatten(net.state_dict().values())"
    step = "time.sleep(0.02 * rank)\noptimizer.step()"
    first, *_ = train("asgrad", launcher, step=step, end=end).ranks
    assert_same_weights(first["saved"], first["last"], tolerance=0)


@pytest.mark.wide
@pytest.mark.parametrize("method", ["asgrad", "delayed-nesterov-auto", "motef-pairs"])
def test_all_processes_of_a_machine_evaluate_the_runs_model(train, method):
    step = """
        if (step, rank // 2) != (9, 1):
            optimizer.step()
        if step % 6 == 0:
            seen[step] = flatten(net.state_dict().values())
        if step == 20 and rank == 1:
            net.state_dict()
    """
    run = train(method, step=step, fleet="2 lognormal(0.9, mean=0.05)", nproc_per_node=2)
    for other in run.ranks[1:]:
        assert_same_weights(run.ranks[0], other, tolerance=1e-12)


@pytest.mark.wide
def test_a_copy_of_a_compiled_model_is_on_its_own(train):
    end = """
        twin = copy.deepcopy(net)
        torch.save(net, f"whole-{rank}.pt")
        with torch.no_grad():
            seen["equal"] = torch.equal(twin(X), net(X))
            twin._orig_mod[2].bias += 1
            seen["moved"] = (twin(X) - net(X)).mean().item()
    """
    run = train("motef-auto", "patch_ddp", 5, 'net = torch.compile(net, backend="eager")', end=end)
    assert (run.ranks[0]["equal"], run.ranks[0]["moved"]) == (True, pytest.approx(1))


@pytest.mark.wide
def test_a_look_in_every_step_sends_nothing(train):
    step = "optimizer.step()\nseen['average'] = flatten(net.state_dict().values())"
    plain, looking = (train("motef-pairs", steps=100, **more) for more in ({}, {"step": step}))
    assert not torch.equal(looking.ranks[0]["average"], looking.ranks[1]["average"])
    assert looking.summary["bytes"] < 1.2 * plain.summary["bytes"]


@pytest.mark.wide
def test_a_rank_that_does_not_answer_holds_up_no_save(train):
    setup = "from offbeat.runtime.unchanged import run_model\nrun_model.PATIENCE_S = 1.0"
    end = """
        pids = [None] * world
        dist.all_gather_object(pids, os.getpid())
        if rank == 0:
            os.kill(pids[1], 19)
            own = flatten(net.parameters())
            seen["is_own"] = torch.equal(own, flatten(net.state_dict().values()))
            os.kill(pids[1], 18)
    """
    run = train("motef-auto", "patch_ddp", setup=setup, end=end)
    assert run.ranks[0]["is_own"]
    assert "another rank has not answered" in run.output


@pytest.mark.each(4)
@pytest.mark.parametrize("method", ["delayed-nesterov-auto", "asgrad"])
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_distributed_checkpoint_is_one_state(train, method, launcher):
    end = """
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict
        state = dict(zip("mo", get_state_dict(model, optimizer)))
        seen["given"] = copy.deepcopy([state["m"], state["o"]["state"]])
        dcp.save(state, checkpoint_id="saved")
        state = copy.deepcopy(state)
        dcp.load(state, checkpoint_id="saved")
        seen["loaded"] = [state["m"], state["o"]["state"]]
    """
    first, second, *_ = train(method, launcher, steps=22, end=end).ranks
    assert_same_weights(second["loaded"], first["given"], tolerance=0)
    assert_same_weights(second["given"][0], first["given"][0], tolerance=0)


@pytest.mark.each(7)
@pytest.mark.parametrize("method", ALL)
@pytest.mark.parametrize("loads", [True, False])
def test_the_method_starts_again_after_a_rollback(train, method, loads):
    setup = """
        optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
        saved = copy.deepcopy((net.state_dict(), optimizer.state_dict()))
    """
    by_hand = "for p, old in zip(net.parameters(), saved[0].values()): p.data.copy_(old)"
    step = f"""
        optimizer.step()
        optimizer.param_groups[0]["lr"] = 0.1 * GROWTH**step if step < 20 else 0.1
        if step == 20:
            {"net.load_state_dict(saved[0])" if loads else by_hand}
            {"optimizer.load_state_dict(saved[1])" if loads else "optimizer.state.clear()"}
    """
    runs = [train(method, setup=setup, step=step.replace("GROWTH", one)) for one in ("1", "1.3")]
    assert runs[1].ranks[0]["loss"] == pytest.approx(runs[0].ranks[0]["loss"], rel=0.02)
    assert runs[1].ranks[0]["loss"] < 0.7  # it begins at 1.4


@pytest.mark.each(7)
@pytest.mark.parametrize("method", ALL)
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_a_rank_that_skips_steps_holds_up_no_round(train, method, launcher):
    step = """
        if rank == 0 or step % 3 != 1:
            optimizer.step()
        dist.all_reduce(torch.ones(1))
    """
    first, second, *_ = train(method, launcher, step=step).ranks
    # It begins at 1.4, and DDP reaches 0.69 without those steps. On real ranks, async-allreduce may
    # merge a lone gradient with the next round, and so has no more steps than that.
    limit = 0.8 if (method, launcher) == ("async-allreduce", "patch_ddp") else 0.7
    assert first["loss"] == second["loss"] < limit


@pytest.mark.each(2)
@pytest.mark.parametrize("method", ["motef-pairs", "asgrad"])
def test_a_rank_that_keeps_the_gradient_of_a_skipped_step_holds_up_no_later_call(train, method):
    step = """
        if rank == 0 or step % 5 != 1:
            optimizer.step()
            net.zero_grad()
        if step % 5 == 4:
            dist.all_reduce(torch.ones(1))
    """
    first, second, *_ = train(method, setup="optimizer.zero_grad = lambda: None", step=step).ranks
    assert first["loss"] == second["loss"] < 0.7  # it begins at 1.4


@pytest.mark.each(6)
@pytest.mark.parametrize("method", ALL)
def test_without_a_step_no_gradient_moves_a_weight(train, method):
    step = """
        if step <= 12:
            optimizer.step()
        else:
            dist.barrier()
            seen.setdefault("weights", []).append(flatten(net.parameters()))
    """
    for one in train(method, step=step).ranks:
        assert_same_weights(one["weights"][0], one["weights"][-1], tolerance=0)


@pytest.mark.each(4)
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize(
    ("method", "condition", "reason"),
    [
        ("motef-auto", "rank == 0", "has left out 16 steps in a row that others took"),
        ("async-allreduce", "rank == 0", "has left out 16 steps in a row that others took"),
        ("asgrad", "net[0].weight.grad.norm() < 1e-6", "has read its gradient and left out"),
    ],
)
def test_a_rank_that_never_steps_ends_the_run(train, launcher, method, condition, reason):
    run = train(method, launcher, step=f"if {condition}:\n    optimizer.step()")
    assert run.code
    assert reason in run.output


@pytest.mark.each(6)
@pytest.mark.parametrize("method", ALL)
def test_masked_weights_stay_and_clamped_ones_are_shared(train, method):
    setup = """
        net[0].weight.register_hook(lambda gradient: gradient * (torch.arange(8) > 2))
        seen["first"] = net[0].weight[:, :3].detach().clone()
    """
    step = "optimizer.step()\nnet[2].weight.data.clamp_(-0.3, 0.3)"
    first, second, _ = train(method, setup=setup, step=step).ranks
    assert_same_weights(first["last"][:128].view(16, 8)[:, :3], first["first"], tolerance=1e-12)
    assert first["loss"] == second["loss"] < 0.8


@pytest.mark.each(4)
@pytest.mark.parametrize("method", ["asgrad", "motef-auto"])
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_buffers_follow_rank_zero_and_equal_ones_never_go_back(train, method, launcher):
    setup = """
        net.register_buffer("code", torch.zeros(2))
        net.register_buffer("calls", torch.zeros(()))
        def count(module, _):
            module.calls += 1
            module.code += (rank + 1) * (module.calls == 1)
        net.register_forward_pre_hook(count)
    """
    step = """
        optimizer.step()
        seen.setdefault("calls", []).append(int(net.calls))
        seen["code"] = net.code.tolist()
        time.sleep(0.01 * (rank == 0))
    """
    for one in train(method, launcher, setup=setup, step=step).ranks:
        assert (one["code"], one["calls"]) == ([1, 1], list(range(1, 41)))


@pytest.mark.each(3)
@pytest.mark.parametrize("method", ["delayed-nesterov-auto", "async-allreduce"])
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_in_a_port_an_epoch_of_a_distributed_sampler_has_each_sample_once(
    tmp_path, method, launcher
):
    (script := tmp_path / "port.py").write_text(
        dedent(f"""
            import json, time, torch, offbeat
            from torch.utils.data import DataLoader, DistributedSampler
            torch.distributed.init_process_group("gloo")
            data, rank, seen = torch.arange(800), offbeat.get_rank(), []
            sampler = DistributedSampler(data, offbeat.get_world_size(), rank)
            loader, model = DataLoader(data, 8, sampler=sampler), torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters(), 0.05)
            optimizer = offbeat.DistributedOptimizer(model, optimizer, "{method}")
            for epoch in range(2):
                sampler.set_epoch(epoch)
                for indices in optimizer.epoch(loader):
                    seen += indices.tolist()
                    optimizer.zero_grad()
                    model(indices[:, None] / 800).square().mean().backward()
                    time.sleep(0.02 * rank)
                    optimizer.step()
            optimizer.close()
            json.dump(seen, open(f"seen-{{rank}}.json", "w"))
        """)
    )
    if launcher == "launch":
        words = "launch", "--fleet", "2 10ms stragglers=1x4", "--script", script
        run = run_command(tmp_path, command(*words))
    else:
        run = LAUNCHERS[launcher](tmp_path, script=script)
    assert run.code == 0, run.output
    fast, slow = (json.loads((run.folder / f"seen-{rank}.json").read_text()) for rank in range(2))
    assert len(fast) > 1.3 * len(slow)
    assert sorted(fast + slow) == sorted(2 * list(range(800)))
