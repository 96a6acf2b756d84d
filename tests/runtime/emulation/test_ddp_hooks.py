"""``ddp(hook=...)`` on an emulated fleet has the steps and the time of PyTorch's hooks."""

import json
import os
import socket
import subprocess
import sys
import tomllib

import pytest
import torch
from fleets import launch_fleet

import offbeat
from offbeat import ConfigError, Fleet
from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip.ddp_hooks import find_hook
from offbeat.runtime.emulation.ddp import DDPRing, HookCosts

# Each argument is a stage: its method, and changes to the defaults below. Under torchrun, it runs
# the lines that offbeat's refusal gives. The model has two buckets, its backward pass does not
# reach the layers from last to first, and two layers of one shape have another between them.
SCRIPT = """
import json, os, sys, torch, offbeat
from contextlib import nullcontext
from torch import nn
from offbeat.core import clock

class Model(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.last = nn.Linear(48, width)
        self.first = nn.Conv1d(16, 48, 3)
        self.middle = nn.ModuleList(nn.Linear(*pair) for pair in [(48, 64), (64, 48), (48, 64)])
        self.back = nn.Linear(64, 48)
        self.narrow = nn.Linear(48, 3)

    def forward(self, x):
        targets = x.flatten(1)[:, torch.arange(self.last.out_features) % 48]
        x = self.first(x).flatten(1)
        for layer in *self.middle, self.back:
            x = torch.tanh(layer(x))
        return (self.narrow(x) - 1).square().mean() + 50 * (self.last(x) - targets).square().mean()

def draw(step, index):
    generator = torch.Generator().manual_seed(1000 * step + 10 * index + offbeat.get_rank())
    return torch.randn(32, 16, 3, generator=generator, dtype=torch.float64).float()

def train_with_torch(method, sgd, model, steps):
    lines = ""
    if method != "ddp":
        try:
            offbeat.DistributedOptimizer(model, sgd, method)
        except offbeat.ConfigError as error:
            lines = str(error).partition("torch's own: ")[2]
        assert "register_comm_hook" in lines
    model = nn.parallel.DistributedDataParallel(model)
    register = model.register_comm_hook
    # With two buckets under way, gloo may start PowerSGD's all-reduces in different orders.
    def register_blocking(state, hook):
        def wait_for_hook(state, bucket):
            (future := hook(state, bucket)).wait()
            return future
        register(state, wait_for_hook)
    model.register_comm_hook = register_blocking
    exec(lines)
    for step in range(steps):
        with model.no_sync():
            model(draw(step, 0)).backward()
        model(draw(step, 1)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 2.0)
        sgd.step()
        sgd.zero_grad()
    return {}

def train_emulated(method, sgd, model, steps, no_sync=False, save="", load="", pause=None):
    if torch.distributed.get_world_size() > 1:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = offbeat.DistributedOptimizer(model, sgd, method)
    if load:
        optimizer.load_state_dict(torch.load(load))
    marks = []
    for step in range(optimizer.run_step, steps):
        for batches in optimizer.batches(lambda: (), accumulate=2):
            with optimizer.no_sync() if no_sync else nullcontext():
                model(draw(step, 0)).backward()
            model(draw(step, 1)).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 2.0)
            optimizer.step()
            optimizer.zero_grad()
        marks.append((clock.read_s(), optimizer.bytes_sent))
        if step == pause:
            optimizer.request_stop(resumable=True)
        if optimizer.should_stop:
            break
    if save and (state := optimizer.gather_state_dict()) and offbeat.get_rank() == 0:
        torch.save(state, save)
    optimizer.close()
    return {"marks": marks}

torch.distributed.init_process_group("gloo")
train = train_emulated if "OFFBEAT_LAUNCH" in os.environ else train_with_torch
results = []
for method, changes in map(json.loads, sys.argv[1:]):
    options = {"steps": 8, "width": 6000} | changes
    torch.manual_seed(0)
    model = Model(options.pop("width"))
    read = lambda: nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    start = read()
    result = train(method, torch.optim.SGD(model.parameters(), 0.05), model, **options)
    results.append(result | {"change": read() - start})
torch.save(results, f"results-{offbeat.get_rank()}.pt")
"""
BF16, POWER_SGD = "ddp(hook=bf16)", "ddp(hook=powersgd, rank=4)"
NARROW = {"width": 100}
WIDE = pytest.mark.wide


def emulate(folder, fleet, *stages, options=()):
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT)
    script = {"script": "train.py", "arguments": list(map(json.dumps, stages))}
    with launch_fleet(folder, "--fleet", fleet, *options, **script) as run:
        run.check_end(0)
    return torch.load(folder / "results-0.pt")


def train_under_torchrun(folder, ranks, *stages):
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    options = ["--master-addr=127.0.0.1", f"--master-port={port}", f"--nproc-per-node={ranks}"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, "train.py"]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    command += map(json.dumps, stages)
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=300)
    return torch.load(folder / "results-0.pt")


def find_distance(first, second):
    """Return the distance between two runs' weights, as a share of how far they have moved."""
    return float((first["change"] - second["change"]).norm() / second["change"].norm())


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=WIDE)])
def test_the_hooks_take_the_steps_of_pytorch(ranks, tmp_path):
    methods = "ddp", BF16, POWER_SGD, "ddp(hook=powersgd, rank=1, start_step=4)"
    stages = [(method, {}) for method in methods]
    plain, bf16, *low_rank = train_under_torchrun(tmp_path / "torch", ranks, *stages)
    our_bf16, *ours = emulate(tmp_path / "ours", f"{ranks} 1s", *stages[1:])
    for our_result, result in zip(ours, low_rank, strict=True):
        assert find_distance(our_result, result) < 1e-4
        assert find_distance(plain, result) > 1e-2
    # A sum of two is rounded once, as here. torch's ring of three rounds it twice.
    assert find_distance(our_bf16, bf16) < (
        find_distance(plain, bf16) / 10 if ranks == 2 else 2**-8
    )
    settings = tomllib.loads((tmp_path / "ours" / "run" / "experiment.toml").read_text())
    assert (settings["algorithm"]["name"], settings["algorithm"]["hook"]) == ("ddp", "bf16")


@WIDE
@pytest.mark.parametrize("method", [BF16, POWER_SGD])
def test_no_sync_and_a_checkpoint_leave_the_steps_as_they_are(method, tmp_path):
    changes = {}, {"no_sync": True}, {"steps": 5, "save": "state.pt"}
    whole, synced, _ = emulate(tmp_path, "2 1s", *((method, NARROW | one) for one in changes))
    stage = method, NARROW | {"load": str(tmp_path / "state.pt")}
    (resumed,) = emulate(tmp_path / "resumed", "2 1s", stage)
    assert len(resumed["marks"]) == 3
    assert find_distance(synced, whole) == find_distance(resumed, whole) == 0


@WIDE
def test_all_processes_of_a_machine_apply_the_hook(tmp_path):
    stages = (POWER_SGD, NARROW), (BF16, NARROW)
    first = emulate(tmp_path, "2 1s", *stages, options=["--nproc-per-node", 2])
    last = torch.load(tmp_path / "results-3.pt")
    assert list(map(find_distance, first, last, strict=True)) == [0, 0]
    (flat,) = emulate(tmp_path / "flat", "4 1s", stages[0])
    assert find_distance(first[0], flat) < 1e-4


@WIDE
def test_powersgd_continues_from_the_state_that_launch_has_saved(tmp_path):
    (whole,) = emulate(tmp_path / "whole", "2 1s", (POWER_SGD, NARROW))
    (first,) = emulate(tmp_path, "2 1s", (POWER_SGD, NARROW | {"pause": 3}))
    (rest,) = emulate(tmp_path, "2 1s", (POWER_SGD, NARROW))
    assert 4 <= len(first["marks"]) < 8
    assert len(rest["marks"]) < 6
    assert find_distance(rest, whole) == 0


@WIDE
def test_a_machine_that_returns_gets_the_state_of_powersgd(tmp_path):
    fleet = "3 1s outages=[{worker=2, from_s=9, to_s=15}]"
    (stayed,) = emulate(tmp_path, fleet, (POWER_SGD, NARROW | {"steps": 16}))
    (returned,) = torch.load(tmp_path / "results-2.pt")
    assert 4 < len(returned["marks"]) < 12
    assert find_distance(returned, stayed) == 0


@WIDE
@pytest.mark.parametrize(
    ("keys", "scale", "pass_s"),
    [
        ("", 1, 0),
        ("parameters=19911000", 1000, 0),
        ("rates={host_pass=79644}", 1, 1),
    ],
)
def test_a_step_takes_the_time_of_the_bytes_that_the_hook_sends(keys, scale, pass_s, tmp_path):
    """Two workers each send the bytes once. The whole model, of 19,911 values, takes 100 s."""
    matrices = [(100, 48), (48, 48), (64, 48), (48, 64), (64, 48), (48, 64)]
    biases, narrow = sum(rows for rows, _ in matrices), 3 * 48 + 3
    values = sum(rows * columns for rows, columns in matrices) + biases + narrow
    low_rank = sum(4 * (rows + columns) for rows, columns in matrices) + biases + narrow
    assert values == 19_911
    fleet = f"2 1ms bandwidth={4 * values * scale / 100} {keys}"
    results = emulate(tmp_path, fleet, *((method, NARROW) for method in ("ddp", BF16, POWER_SGD)))
    shares, passes = (1, 0.5, low_rank / values), (1, 1 + 2, 1 + 5.5)
    for result, share, count in zip(results, shares, passes, strict=True):
        (begin_s, begin_bytes), (end_s, end_bytes) = result["marks"][3], result["marks"][7]
        assert (end_s - begin_s) / 4 == pytest.approx(100 * share + count * pass_s, rel=0.01)
        assert (end_bytes - begin_bytes) / 4 == pytest.approx(4 * values * scale * share, rel=0.05)
    first, second = results[2]["marks"][:2]  # PowerSGD's first two steps are plain
    assert second[0] - first[0] == pytest.approx(100 + pass_s, rel=0.01)


def test_each_all_reduce_of_powersgd_waits_for_the_one_before():
    fleet, sizes = Fleet.parse("4 latency_s=1"), [2**25, 2**25]  # two buckets; six hops
    ring = DDPRing(fleet, sizes, HookCosts([(0, 8, 8), (8, 8, 8)], work_s=0.0))
    assert ring.find_remaining_s(0.0) == pytest.approx(5 * 6)
    assert DDPRing(fleet, sizes, HookCosts([(8,), (8,)], 0.0)).find_remaining_s(0.0) == 6


@pytest.mark.parametrize("method", [BF16, POWER_SGD])
def test_offbeat_run_refuses_a_hook_with_the_line_of_torch(method):
    line = find_hook(ALGORITHMS.parse(method)).write_torch_lines()[1]
    assert line.startswith("model.register_comm_hook(")
    with pytest.raises(ConfigError) as refusal:
        offbeat.run(task="quadratic(5)", algorithm=method, fleet="2 1s", stop={"steps": 2})
    assert line in str(refusal.value)


@WIDE
def test_a_fleet_that_emulates_nothing_refuses_a_hook(tmp_path):
    with launch_fleet(tmp_path, "--fleet", "2", method=BF16) as run:
        assert run.process.wait(300) != 0
    assert "register_comm_hook(None, bf16_compress_hook)" in " ".join(run.output.split())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("hook=fp8", "powersgd"),
        ("rank=4", "only with hook=powersgd"),
        ("hook=bf16, start_step=9", "only with hook=powersgd"),
        ("hook=powersgd, rank=0", "rank"),
        ("hook=powersgd, start_step=1", "start_step"),
        ("hook=bf16, compressor=int4", "takes no compressor"),
        ("hook=bf16, scheme=tree", "takes no scheme"),
    ],
)
def test_options_that_no_hook_has_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        ALGORITHMS.parse(f"ddp({options})")
