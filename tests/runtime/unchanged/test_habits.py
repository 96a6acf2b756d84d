"""What real DDP scripts do, under ``patch_ddp`` and ``launch --ddp``. The reference is torchrun."""

import sys
from functools import cache

import pytest
import torch
from ports import find_free_ports
from unchanged import (
    LAUNCHERS,
    SCRIPT,
    assert_same_weights,
    run_command,
    run_launch,
    run_torchrun,
)

CORE_METHODS = "asgrad", "delayed-nesterov-auto", "motef-auto"
HABITS = (
    "batch_norm dropout accumulate=3 clip average rank_zero_alone log_loss",
    "late_optimizer two_optimizers accumulate=2 flag no_destroy",
    "scaler overflow clip",
    "scaler overflow fused",
    "overflow clip skip",
    "compile",
    "compile_inside accumulate=2",
    "closure sgd",
    "unused two_forwards",
    "static clamp",
    "unfreeze no_loader",
    "by_hand",
    "zero",
    "outside features",
)
NEED_ALL_REDUCE = {"by_hand", "zero", "outside features"}


@pytest.fixture(scope="module")
def run_ddp(tmp_path_factory):
    return cache(lambda habits: run_torchrun(tmp_path_factory.mktemp("ddp"), habits))


@pytest.mark.each(9)
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("habits", HABITS)
def test_the_all_reduce_ends_where_torchrun_does(tmp_path, run_ddp, launcher, habits):
    run = LAUNCHERS[launcher](tmp_path, habits, method="allreduce")
    assert_same_weights(run.ranks, run_ddp(habits).ranks)
    assert "allreduce has taken over the gradients" in run.output


@pytest.mark.wide
def test_the_cpu_may_be_given_as_the_device_id(tmp_path, run_ddp):
    run = run_torchrun(tmp_path, "sgd cpu_id", method="allreduce")
    assert_same_weights(run.ranks, run_ddp("sgd").ranks)


@pytest.mark.each(6)
@pytest.mark.parametrize("fleet", ["2 50ms latency_s=1ms", "2"])
@pytest.mark.parametrize("habits", [HABITS[0], "fsdp", "hook", "unused static", "zero"])
def test_ddp_is_torchs_own(tmp_path, run_ddp, fleet, habits):
    run = run_launch(tmp_path, habits, fleet, method="ddp")
    assert_same_weights(run.ranks, run_ddp(habits).ranks)
    assert bool(run.summary["needs_ddp"]) == (habits in ("fsdp", "hook"))
    assert run.summary["step"] == len(run.ranks[0]["seen"])


@pytest.mark.each(25)
@pytest.mark.parametrize("method", CORE_METHODS)
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("habits", [one for one in HABITS if one not in NEED_ALL_REDUCE])
def test_a_core_method_trains_as_well_as_ddp(tmp_path, run_ddp, launcher, method, habits):
    run = LAUNCHERS[launcher](tmp_path, habits, method=method)
    if "two_optimizers" in habits and method == "motef-auto":
        assert "motef-auto takes one optimiser, but the script has 2. Use allreduce" in run.output
        return
    (first, second), (reference, _) = run.ranks, run_ddp(habits).ranks
    assert first["seen"] == second["seen"] == reference["seen"]
    assert first["loss"] == pytest.approx(reference["loss"], abs=0.15)  # it begins at 1.4
    assert first["loss"] != reference["loss"]
    assert_same_weights(first["model"], second["model"])


@pytest.mark.wide
@pytest.mark.parametrize(
    "method",  # those whose result does not depend on the ranks' speeds
    ["motef-auto", "allreduce(compressor=int4)", "motef-pairs", "allreduce(compressor=rotated2)"],
)
def test_both_launchers_give_one_model(tmp_path, method):
    patched = run_torchrun(tmp_path, "clip", ranks=4, method=method)
    launched = run_launch(tmp_path, "clip", "4 50ms stragglers=1x3 latency_s=5ms", method=method)
    tolerance = 0.02 if "compressor" in method else 1e-5  # the launchers cut other buckets
    assert_same_weights(launched.ranks[0]["model"], patched.ranks[0]["model"], tolerance)


@pytest.mark.wide
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("method", CORE_METHODS)
def test_a_rank_whose_scaler_skips_alone_still_counts_the_step(tmp_path, launcher, method):
    first, second = LAUNCHERS[launcher](tmp_path, "scaler overflow log_loss", method=method).ranks
    assert (first["scale"], second["scale"]) == (2**16, 2**15)
    assert_same_weights(first["model"], second["model"])


@pytest.mark.each(4)
@pytest.mark.parametrize("habits", ["by_length", "read_ahead accumulate=3", "workers=2"])
@pytest.mark.parametrize("method", ["motef-auto", "async-diloco"])
def test_the_script_sees_the_mean_after_each_epoch(tmp_path, method, habits):
    steps = {"local_steps": 5} if method == "async-diloco" else {}
    run = run_launch(tmp_path, f"batch_norm {habits}", method=method, metric="val loss", **steps)
    assert_same_weights(torch.load(run.out / "epoch-3.pt")["model"], run.ranks[1]["model"])
    assert "Evaluations and checkpoints have the ranks' mean" in run.output
    assert run.summary["val_loss"] == pytest.approx(run.ranks[1]["loss"], abs=1e-6)
    assert not run.summary["is_own_model"]


@pytest.mark.wide
@pytest.mark.parametrize("momentum", [0, 0.9])
def test_asgrad_looks_ahead_only_between_forward_and_backward(tmp_path, momentum):
    """With equal emulated speeds, each round has both gradients."""
    ranks = run_launch(tmp_path, f"ahead sgd={momentum}", method="asgrad").ranks
    servers, others = (torch.stack([server for server, _ in one["seen"]]) for one in ranks)
    assert torch.equal(servers, others)
    jobs = torch.stack([job for one in ranks for _, job in one["seen"][1:]])
    moves = servers.diff(dim=0).repeat(2, 1)
    lead = ((jobs - servers[1:].repeat(2, 1)) * moves).sum() / moves.square().sum()  # in steps
    assert lead > 1 if momentum else -0.5 < lead <= 0


def test_without_a_loader_the_script_sees_the_mean_too(tmp_path):
    run = run_launch(tmp_path, "no_loader", method="motef-auto", metric="val loss")
    assert run.ranks[0]["loss"] == run.ranks[1]["loss"]
    assert not run.summary["is_own_model"]
    assert "DataLoader" in run.summary["resize_obstacle"]


@pytest.mark.each(6)
@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize(
    ("habits", "method", "reason", "fix"),
    [
        ("fsdp", "allreduce", "as with FSDP", "ddp"),
        ("hook", "asgrad", "registers a communication hook", "ddp"),
        ("zero", "motef-auto", "ZeroRedundancyOptimizer communicates itself", "allreduce"),
        ("by_hand", "asgrad", "no torch optimiser", "allreduce"),
        ("outside", "delayed-nesterov-auto", "parameters outside", "allreduce"),
    ],
)
def test_what_cannot_be_taken_over_is_refused(tmp_path, launcher, habits, method, reason, fix):
    run = LAUNCHERS[launcher](tmp_path, habits, method=method)
    assert run.code == (2 if launcher == "launch" else 1)
    assert reason in run.output
    assert f". Use {fix}." in run.output
    assert not list(run.out.iterdir())


@pytest.mark.each(4)
@pytest.mark.parametrize("optimizer", ["batch=4", "batch=4 sgd"])
@pytest.mark.parametrize("method", ["asgrad", "motef-auto", "delayed-nesterov-auto"])
def test_checkpoints_pass_between_a_method_and_ddp(tmp_path, method, optimizer):
    """The steps after a resume must be about as long as those that the run would have taken."""
    habits = f"{optimizer} lr=0.003 lengths epochs=2"

    def run(habits, name):
        if name == "delayed-nesterov-auto":  # on real ranks, its lengths depend on the timing
            return run_launch(tmp_path, habits, "4 50ms", method=name)
        return run_torchrun(tmp_path, habits, 4, method=name)

    runs = {name: run(habits, name) for name in ("ddp", method)}
    saved = {name: torch.load(one.out / "epoch-1.pt")["states"][0] for name, one in runs.items()}
    assert saved[method]["param_groups"] == saved["ddp"]["param_groups"]
    assert saved[method]["state"][0].keys() == saved["ddp"]["state"][0].keys()
    assert saved[method]["state"][0].get("step") == saved["ddp"]["state"][0].get("step")
    for source, target in ("ddp", method), (method, "ddp"):
        resume = f"resume={runs[source].out / 'epoch-1.pt'}"
        lengths = run(f"{habits} {resume}", target).ranks[0]["seen"]
        usual = runs[target].ranks[0]["seen"][-len(lengths) :]
        assert sum(lengths[:16]) == pytest.approx(sum(usual[:16]), rel=0.35)
        if target == "ddp":
            assert lengths[0] == pytest.approx(usual[0], rel=0.5)


@pytest.mark.wide
def test_patch_ddp_reaches_the_processes_of_mp_spawn(tmp_path):
    habits = f"spawn={find_free_ports(1)[0]}", 'patch={"method": "motef-auto"}', "no_destroy"
    run = run_command(tmp_path, [sys.executable, SCRIPT, "out", *habits])
    assert "motef-auto has taken over" in run.output
    assert_same_weights(run.ranks, run_torchrun(tmp_path, method="motef-auto").ranks)


@pytest.mark.wide
def test_launch_refuses_a_script_that_spawns_its_ranks(tmp_path):
    run = run_launch(tmp_path, f"spawn={find_free_ports(1)[0]}")
    assert run.code == 2
    assert "add the line offbeat.patch_ddp()" in run.output
