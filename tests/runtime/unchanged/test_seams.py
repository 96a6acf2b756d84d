"""Short scripts for what the generated ones do not have: other methods, timeouts and hosts."""

import json
from textwrap import dedent

import pytest
from ports import find_free_ports
from processes import command
from torch.nn.parallel import DistributedDataParallel
from unchanged import LAUNCHERS, run_command, run_launch, run_torchrun

from offbeat import ConfigError
from offbeat.runtime.distributed.torch_internals import check_seams

HEAD = """
import contextlib, json, os, sys, time
from datetime import timedelta
import torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

rank, options = int(os.environ["RANK"]), dict(one.partition("=")[::2] for one in sys.argv[2:])
dist.init_process_group("gloo", timeout=timedelta(seconds=float(options.get("timeout", 600))))
torch.manual_seed(0)
data = TensorDataset(inputs := torch.randn(640, 4).double(), inputs.sum(1, keepdim=True))
loader = DataLoader(data, 16, sampler=DistributedSampler(data))
net = nn.Linear(4, 1).double()
optimizer = torch.optim.SGD(net.parameters(), 0.02)

def patch():
    if "patch" in options:
        import offbeat
        offbeat.patch_ddp(**json.loads(options["patch"]))

def train(model, step=None, compute=None):
    for x, y in loader:
        net.zero_grad()
        (compute(x, y) if compute else (model(x) - y).square().mean()).backward()
        (step or optimizer.step)()
        sizes.append(len(x))

sizes, result = [], None
"""
TAIL = """
with open(f"{rank}.json", "w") as file:
    json.dump({"weights": net.weight[0].tolist(), "sizes": sizes, "result": result}, file)
dist.destroy_process_group()
"""


@pytest.fixture
def write(tmp_path):
    def write_script(text):
        (path := tmp_path / "train.py").write_text(HEAD + dedent(text) + TAIL)
        return path

    return write_script


def read_ranks(run):
    assert run.code == 0, run.output
    return [json.loads(path.read_text()) for path in sorted(run.folder.glob("[0-9].json"))]


def read_logs(run):
    return run.output + "".join(path.read_text() for path in run.folder.glob("run/logs/*"))


def test_a_scheduler_that_is_older_than_the_patch_hides_no_step(tmp_path, write):
    script = write("""
        if "early" in options:
            patch()
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5)
        patch()
        train(model := DDP(net), lambda: (optimizer.step(), scheduler.step()))
    """)
    early, late = (
        read_ranks(run_torchrun(tmp_path, habits, script=script, method="motef-pairs"))
        for habits in ("early", "")
    )
    assert late == early
    assert late[0]["weights"] == late[1]["weights"]


@pytest.mark.wide
def test_a_step_that_was_stored_before_the_patch_is_refused(tmp_path, write):
    script = write("step = optimizer.step\npatch()\ntrain(model := DDP(net), step)")
    run = run_torchrun(tmp_path, script=script, method="asgrad")
    assert "has stored optimizer.step before this call" in run.output


@pytest.mark.wide
@pytest.mark.parametrize("launcher", LAUNCHERS)
def test_optimizers_in_the_backward_pass_run_with_their_remedy(tmp_path, write, launcher):
    script = write("""
        patch()
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, optimizer_overlap_hooks
        # DDP then registers a hook itself. The real one needs a GPU's streams.
        def hook(_, bucket):
            return default_hooks.allreduce_hook(None, bucket)
        optimizer_overlap_hooks._apply_optim_in_backward_hook = lambda **_: hook
        from torch.distributed.optim import _apply_optimizer_in_backward
        _apply_optimizer_in_backward(torch.optim.SGD, net.parameters(), {"lr": 0.02})
        train(model := DDP(net))
    """)  # noqa: E501
    refused = LAUNCHERS[launcher](tmp_path, script=script, method="allreduce")
    assert ". Use ddp." in refused.output
    run = LAUNCHERS[launcher](tmp_path, script=script, method="ddp")
    assert read_ranks(run) == read_ranks(run_torchrun(tmp_path, script=script))


@pytest.mark.wide
@pytest.mark.parametrize("has_own_step", [False, True])
def test_only_a_step_on_a_local_gradient_is_refused(tmp_path, write, has_own_step):
    script = write(f"""
        patch()
        model, critic = DDP(net), DDP(nn.Linear(1, 1).double())
        own = torch.optim.SGD(critic.parameters(), 0.02)
        def compute(x, y):
            with critic.no_sync():
                return (critic(model(x)) - y).square().mean()
        train(model, lambda: (optimizer.step(), {has_own_step} and own.step()), compute)
    """)
    run = run_torchrun(tmp_path, script=script, method="allreduce")
    if has_own_step:
        assert "a gradient that no_sync() has kept local. Use ddp." in run.output
    else:
        assert read_ranks(run) == read_ranks(run_torchrun(tmp_path, script=script))


ENDS_EARLY = "loader = list(loader)[: 20 - 9 * rank]\ntrain(model := DDP(net))"


def test_a_rank_that_ends_early_is_named(tmp_path, write):
    run = run_launch(tmp_path, script=write(ENDS_EARLY), method="allreduce")
    assert run.code == 5
    assert "w1 has ended after step" in read_logs(run)
    assert "AssertionError" not in read_logs(run)


@pytest.mark.each(3)
@pytest.mark.parametrize("method", ["asgrad", "delayed-nesterov-auto", "motef-auto"])
def test_a_rank_that_ends_early_holds_up_no_round_of_a_core_method(tmp_path, write, method):
    assert run_launch(tmp_path, script=write(ENDS_EARLY), method=method).summary["step"] == 20


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("train(model := DDP(net))", "has waited 3 s for the other ranks' gradients"),
        ("rank or dist.monitored_barrier(timeout=timedelta(seconds=1))", "waits in barrier"),
    ],
)
def test_a_scripts_timeouts_hold(tmp_path, write, call, message):
    waits = "dist.barrier()" if "barrier" not in call else "rank and dist.recv(torch.ones(1), 0)"
    script = write(f"{call}\n{waits}")
    run = run_launch(tmp_path, "timeout=3", "2 1s stragglers=1x10", script)
    assert run.code == 5
    assert message in read_logs(run)


def test_the_mean_of_narrow_types_does_not_overflow(tmp_path, write):
    script = write("""
        values = [torch.tensor([60000.0]).half(), torch.tensor([2**60 + 1]), torch.tensor([200 + rank]).byte()]
        for value in values:
            dist.all_reduce(value, dist.ReduceOp.AVG)
        result = [value.item() for value in values]
    """)  # noqa: E501
    assert read_ranks(run_launch(tmp_path, script=script))[0]["result"] == [60000, 2**60 + 1, 200]


@pytest.mark.wide
def test_an_asynchronous_checkpoint_is_saved_and_loaded(tmp_path, write):
    script = write("""
        import torch.distributed.checkpoint as dcp
        train(model := DDP(net))
        dcp.async_save(net.state_dict(), checkpoint_id="saved").result()
        dcp.load(loaded := {"weight": torch.zeros(1, 4).double()}, checkpoint_id="saved")
        result = loaded["weight"][0].tolist()
    """)
    first, second = read_ranks(run_launch(tmp_path, script=script))
    assert first["result"] == second["result"] == first["weights"]


@pytest.mark.wide
@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_a_compiled_loss_is_weighted(tmp_path, write, reduction):
    script = write(f"""
        model = DDP(net)
        measure = torch.compile(lambda out, y: (out - y).square().{reduction}(), backend="aot_eager")
        train(model, compute=lambda x, y: measure(model(x), y) / 16)
    """)  # noqa: E501
    fleet = "2 50ms stragglers=1x3"
    ranks = read_ranks(run_launch(tmp_path, "", fleet, script, balance="batch-size"))
    assert ranks[1]["sizes"][-1] == 8
    expected = read_ranks(run_torchrun(tmp_path, script=script))[0]["weights"]
    assert ranks[0]["weights"] == pytest.approx(expected, abs=1e-12)


def test_a_wait_within_a_batch_does_not_hide_a_straggler(tmp_path, write):
    script = write("""
        def compute(x, y):
            dist.all_reduce((loss := (model(x) - y).square().mean()).detach().clone())
            return loss
        train(model := DDP(net), compute=compute)
    """)
    run = run_launch(tmp_path, "", "2 50ms stragglers=1x3", script, balance="batch-size")
    assert [rank["sizes"][-1] for rank in read_ranks(run)] == [24, 8]
    assert "takes 3.0 times as long" in run.output


@pytest.mark.wide
@pytest.mark.parametrize(
    ("fleet", "balance", "reason"),
    [
        ("2 50ms stragglers=1x4", "batch-size(max_growth=1.05)", "16 samples cannot grow"),
        ("2 10ms latency_s=50ms", "batch-size", "all ranks wait, as for slow links"),
    ],
)
def test_the_log_says_why_nothing_is_resized(tmp_path, write, fleet, balance, reason):
    script = write("model = DDP(net)\ntrain(model)\ntrain(model)")
    run = run_launch(tmp_path, "", fleet, script, balance=balance)
    assert run.output.count("but no batch is resized") == 1
    assert reason in run.output


@pytest.mark.wide
@pytest.mark.parametrize(("max_batch", "largest"), [(18, 18), (28, 28), (8, None)])
def test_a_host_file_limits_each_hosts_batches(tmp_path, write, max_batch, largest):
    script = write("""
        net.register_forward_hook(lambda _, inputs, output: time.sleep(0.02 * rank * len(output)))
        train(model := DDP(net))
        print("largest", max(sizes))
    """)
    ports, hosts = find_free_ports(2), tmp_path / "hosts.toml"
    tables = (
        f'[[hosts]]\nname = "{name}"\naddress = "127.0.0.1"\nport = {port}\n{extra}\n'
        for name, port, extra in zip("ab", ports, [f"max_batch = {max_batch}", ""], strict=True)
    )
    hosts.write_text("".join(tables))
    words = "--hosts", hosts, "--balance", "batch-size", "--ddp", script, "--out", "run"
    logs = read_logs(run_command(tmp_path, command("launch", *words, "--", "out")))
    assert (f"largest {largest}" if largest else "max_batch of 8 is below the script's") in logs


def test_a_torch_without_a_private_name_is_refused(monkeypatch):
    check_seams()
    monkeypatch.delattr(DistributedDataParallel, "_pre_forward")
    with pytest.raises(ConfigError, match=r"lacks torch.nn.parallel.\w+._pre_forward, which"):
        check_seams()
