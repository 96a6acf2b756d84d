"""An unchanged script loses no work when it is stopped or loses a machine, and can train on."""

import json
import signal
from collections import Counter
from textwrap import dedent, indent

import pytest
import torch
from fleets import FleetRun
from processes import command
from unchanged import assert_same_weights, run_command, run_launch

METHODS = "allreduce", "asgrad", "delayed-nesterov-auto", "motef-auto"
SCRIPT = """
import os, signal, sys, time
import torch, torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
rank, world, seen, step = dist.get_rank(), dist.get_world_size(), {{}}, 0
is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
torch.manual_seed(0)
X = torch.randn(480, 8).double()
Y = (X @ torch.randn(8, 4).double()).argmax(1)
sampler, reduction, first = DistributedSampler(range(480)), "mean", 0
net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4)).double()
optimizer = torch.optim.SGD(net.parameters(), 0.05, momentum=0.5)
def die(lost, at, number=signal.SIGKILL):
    if (rank, step, is_first_attempt) == (lost, at, True):
        time.sleep(0.2)  # for its last messages
        os.kill(os.getpid(), number)
{setup}
model = nn.parallel.DistributedDataParallel(net)
for epoch in range(first, 3):
    sampler.set_epoch(epoch)
    for indices in DataLoader(range(480), 8, sampler=sampler):
        optimizer.zero_grad()
        cross_entropy(model(X[indices]), Y[indices], reduction=reduction).backward()
        optimizer.step()
        seen.setdefault(epoch, []).extend(indices.tolist())
        step += 1
{step}
{epoch}
dist.destroy_process_group()
seen["weights"], seen["loss"] = net.state_dict(), cross_entropy(net(X), Y).item()
os.makedirs("out", exist_ok=True)
torch.save(seen, f"out/{{rank}}.pt")
"""


@pytest.fixture
def write(tmp_path):
    def write_script(step="", setup="", epoch=""):
        parts = {"step": indent(dedent(step), 8 * " "), "epoch": indent(dedent(epoch), 4 * " ")}
        (tmp_path / "train.py").write_text(SCRIPT.format(setup=dedent(setup), **parts))
        return tmp_path / "train.py"

    return write_script


@pytest.fixture
def train(tmp_path, write):
    def run(step="", setup="", epoch="", fleet="3 10ms", **options):
        if options.get("method") == "delayed-nesterov-auto":
            options["local_steps"] = 4
        return run_launch(tmp_path, "", fleet, write(step, setup, epoch), **options)

    return run


def read_last_state(run):
    return torch.load(run.folder / "run" / "last_state.pt", weights_only=True)


# -- Stops -----------------------------------------------------------------------------------------

SLOW_SAVE = """
    def save(name):
        if rank == 0:
            time.sleep(4)
            open("saved", "w").write(name)
        sys.exit(1)
"""


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("handled", "sent", "expected"),
    [
        ([], signal.SIGINT, "KeyboardInterrupt"),
        (["SIGTERM"], signal.SIGINT, "SIGTERM"),
        (["SIGTERM", "SIGINT"], signal.SIGINT, "SIGINT"),
        (["SIGTERM", "SIGINT"], signal.SIGTERM, "SIGTERM"),
    ],
)
def test_a_stop_lets_rank_zero_save_after_the_others_have_ended(write, handled, sent, expected):
    setup = f"""{SLOW_SAVE}
    for name in {handled}:
        signal.signal(signal.Signals[name], lambda number, _: save(signal.Signals(number).name))
    """
    step = """
        try:
            open(f"stepped-{rank}", "w").close()
            time.sleep(100)
        except KeyboardInterrupt:
            save("KeyboardInterrupt")
    """
    folder = write(step, setup).parent
    run = FleetRun(folder, ["--fleet", "2", "--ddp", "train.py"])
    run.wait_for(lambda: len(list(folder.glob("stepped-*"))) == 2)
    run.process.send_signal(sent)
    run.check_end(130)
    assert (folder / "saved").read_text() == expected


@pytest.mark.wide
def test_a_failure_does_not_cut_the_checkpoint_of_another_rank(train):
    step = """
        if step == 5 and rank == 0:
            with open("last.ckpt", "wb", buffering=0) as file:
                for _ in range(90):
                    file.write(b"x"), time.sleep(0.1)
        die(1, 5)
    """
    run = train(step, fleet="2")
    assert run.code == 1
    assert (run.folder / "last.ckpt").stat().st_size == 90


@pytest.mark.wide
def test_any_exit_code_of_the_script_counts_as_a_failure(train):
    assert train("if is_first_attempt: sys.exit(3)", max_restarts=1).code == 0


# -- Losses that end the run -----------------------------------------------------------------------


@pytest.mark.each(5)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("fleet", ["3", "3 10ms"])
def test_after_a_loss_the_others_save_a_state_that_torch_loads(train, method, fleet):
    step = "if step == 30 and rank == 1: torch.save(net.state_dict(), 'at-30.pt')\n"
    run = train(step + "if step == 30: dist.barrier()\ndie(0, 30)", fleet=fleet, method=method)
    assert run.code == 1, run.output
    state, expected = read_last_state(run), torch.load(run.folder / "at-30.pt")
    assert 30 <= state["step"] <= (30 if method == "allreduce" else 47)
    assert_same_weights(state["model"], dict(expected), 0 if method == "allreduce" else 0.15)
    parameters = [torch.nn.Parameter(one) for one in state["model"].values()]
    optimizer = torch.optim.SGD(parameters)
    optimizer.load_state_dict(state["optimizer"])
    assert all("momentum_buffer" in optimizer.state[one] for one in parameters)


SAVE = """
    if rank == 0:
        torch.save((net.state_dict(), epoch + 1), "last.pt")
    dist.barrier()
"""
LOAD = """
    if os.path.exists("last.pt") and {}:
        weights, first = torch.load("last.pt")
        net.load_state_dict(weights)
"""


def test_the_records_of_a_resumed_run_have_its_true_steps(train):
    run = train("die(1, 25)", LOAD.format(True), SAVE, max_restarts=1)
    assert run.summary["step"] == 60
    assert "from step 20" in run.output


@pytest.mark.wide
def test_ranks_that_resume_from_different_points_stop_before_a_step(train):
    step = "assert is_first_attempt\ndie(1, 25)"
    run = train(step, LOAD.format("rank < 2"), SAVE, max_restarts=1, method="motef-pairs")
    assert run.code == 2
    assert "sampler's epoch: 1 on w0, w1; 0 on w2" in run.output


# -- Training on -----------------------------------------------------------------------------------


@pytest.mark.each(9)
@pytest.mark.parametrize("method", [*METHODS, "async-allreduce", "async-diloco", "motef-pairs"])
@pytest.mark.parametrize(("fleet", "lost"), [("3 10ms", 2), ("3", 0)])
def test_the_survivors_finish_with_one_model_and_all_samples(train, method, fleet, lost):
    step = f"die({lost}, 7)\nif step % 5 == 0:\n    dist.all_reduce(one := torch.tensor(rank))"
    step += "\n    seen.setdefault('sums', []).append(one.item())"
    run = train(step, fleet=fleet, method=method, min_replicas=2)
    first, second = run.ranks
    assert_same_weights(first["weights"], second["weights"], 0)
    assert first["loss"] < 0.9  # it begins at 1.4; the next test compares it with a whole fleet's
    assert first["sums"] == second["sums"] == [3, *11 * [4 if lost == 0 else 1]]
    assert sorted(first[2] + second[2]) == list(range(480))
    summary = run.summary
    assert summary["lost_machines"] == [f"w{lost}"]
    used = sum(len(one[epoch]) for one in run.ranks for epoch in range(3)) + 7 * 8
    assert summary["samples_left_out"] == pytest.approx(3 * 480 - used, abs=24)
    assert [(one["call"], one["calls"]) for one in summary["copied_calls"]] == [("all_reduce", 11)]
    assert (run.folder / "run" / "last_state.pt").exists() == (lost == 0)
    if lost == 0:
        assert_same_weights(read_last_state(run)["model"], dict(first["weights"]), 0)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "epochs"),
    [("allreduce", 3), ("motef-auto", 3), ("asgrad", 2), ("delayed-nesterov-auto", 2)],
)
def test_the_survivors_come_as_far_as_their_shares_of_a_step_allow(train, method, epochs):
    """A server's method gives each worker a third of a step, so two make two epochs of three."""
    reduced = train("die(2, 7)", method=method, min_replicas=2)
    whole = train(setup=f"first = {3 - epochs}", method=method)
    assert reduced.ranks[0]["loss"] < 1.02 * whole.ranks[0]["loss"]


@pytest.mark.each(2)
@pytest.mark.parametrize("method", ["asgrad", "async-allreduce"])
def test_the_schedule_does_not_wait_for_a_lost_rank(train, method):
    setup = """
        class Recording(torch.optim.SGD):
            def step(self):
                if self is optimizer:  # and not a copy on which offbeat tries a step
                    seen.setdefault("rates", []).append(round(self.param_groups[0]["lr"] * 1000))
                super().step()
        optimizer = Recording(net.parameters(), 0.001)
    """
    step = "optimizer.param_groups[0]['lr'] = 0.001 * (step + 1)\ndie(2, 7)"
    assert train(step, setup, method=method, min_replicas=2).ranks[0]["rates"][-1] == 60


@pytest.mark.wide
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("balance", ["none", "batch-size"])
def test_a_step_with_the_lost_samples_is_ddps(train, reduction, balance):
    setup = f"reduction = '{reduction}'; optimizer.param_groups[0].update(lr=0.01, momentum=0)"
    epoch = "if epoch == 1:\n    torch.manual_seed(1), [nn.init.normal_(p, std=0.3) for p in net.parameters()]"  # noqa: E501
    options = {"min_replicas": 2, "balance": balance}
    whole, reduced = (train(step, setup, epoch, **options) for step in ("", "die(1, 7)"))
    assert_same_weights(reduced.ranks[0]["weights"], whole.ranks[0]["weights"])


@pytest.mark.wide
@pytest.mark.parametrize(("fleet", "processes"), [("4", 1), ("4 10ms", 1), ("3", 2)])
def test_all_survivors_get_the_same_result_of_each_collective(train, fleet, processes):
    step = """
        if (rank, step) == (world - 2, 9):  # somewhere within the calls
            signal.setitimer(signal.ITIMER_REAL, 0.02)
        large, objects = torch.full([50_000], float(rank)), [None] * world
        for _ in range(3 if step == 9 else 1):
            dist.all_reduce(large)
            dist.all_gather_object(objects, "x" * (100 - 10 * rank))
            seen.setdefault("results", []).append((large.tolist()[::999], list(objects)))
    """
    ranks = train(step, fleet=fleet, nproc_per_node=processes, min_replicas=2).ranks
    assert len(ranks) == (int(fleet[0]) - 1) * processes
    assert all(one["results"] == ranks[0]["results"] for one in ranks)
    assert max(Counter(ranks[0]["results"][-1][1]).values()) == 1 + processes


@pytest.mark.wide
def test_a_broadcast_from_a_lost_rank_makes_the_others_save_and_end(train):
    run = train("die(0, 7)\nif step == 12: dist.broadcast(torch.ones(1), 0)", min_replicas=2)
    assert run.code
    assert read_last_state(run)["step"] == 12
    assert "needs the values of rank 0 on w0" in (run.folder / "run/logs/w1.log").read_text()


@pytest.mark.wide
def test_buffers_and_samples_that_cannot_be_shared_do_not_end_the_run(train):
    setup = "net.insert(1, nn.BatchNorm1d(16).double()); sampler.shuffle = False"
    run = train("die(0, 7)", setup, min_replicas=2)
    assert run.summary["samples_left_out"] == pytest.approx(53 * 8, abs=8)
    assert "does not shuffle" in (run.folder / "run/logs/w1.log").read_text()


@pytest.mark.wide
@pytest.mark.parametrize("wakes", [False, True])
def test_a_frozen_rank_is_dropped_and_writes_no_model(train, wakes):
    step = f"""
        if step == 1:
            dist.all_gather_object(pids := [0] * world, os.getpid())
        die(0, 7, signal.SIGSTOP)
        if {wakes} and (rank, step) == (1, 12):
            os.kill(pids[0], signal.SIGCONT), time.sleep(5)
    """
    setup = "import atexit; atexit.register(lambda: open(f'exit-{rank}', 'w').close())"
    run = train(step, setup, fleet="2", min_replicas=1, timeout_s=6)
    assert [path.name for path in run.out.iterdir()] == ["1.pt"]
    assert not (run.folder / "exit-0").exists()
    assert "the run has ended without w0" in run.output
    assert read_last_state(run)["step"] == 90


@pytest.mark.wide
def test_with_too_few_machines_the_run_ends_and_saves(train):
    run = train("die(1, 7), die(2, 12)", min_replicas=2)
    assert run.code == 1
    assert read_last_state(run)["step"] == 12
    assert json.loads((run.folder / "run/summary.json").read_text())["reason"] == "failed"


def test_pytorchs_own_ddp_cannot_train_on(tmp_path, write):
    words = "launch", "--fleet", "2", "--min-replicas", "1", "--algorithm", "ddp", "--ddp", write()
    run = run_command(tmp_path, command(*words))
    assert run.code == 2
    assert "Use allreduce" in run.output
