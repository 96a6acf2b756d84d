"""With given speeds, an emulated run repeats bit for bit, whatever else the host does."""

import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
from fleets import launch_fleet

SCRIPT = """
import hashlib, random, sys, time
from contextlib import nullcontext
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import offbeat

method, balance, width, steps = sys.argv[1], sys.argv[2] or None, *map(int, sys.argv[3:])
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(512, width)
data = TensorDataset(x, x.sum(1, keepdim=True))
loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, batch_size=4))
model = torch.nn.Sequential(*(torch.nn.Linear(width, size) for size in (width, width, 1)))
adam = torch.optim.AdamW(model.parameters(), 0.001)
topology = "ring" if method.startswith(("motef", "dsgd")) else None
optimizer = offbeat.DistributedOptimizer(model, adam, method, topology, balance=balance)
for step in range(optimizer.run_step, steps):
    for share in optimizer.batches(loader, accumulate=2):
        optimizer.zero_grad()
        for index, (inputs, targets) in enumerate(share):
            time.sleep(random.random() / 500)  # each run meets other real times
            with optimizer.no_sync() if index < len(share) - 1 else nullcontext():
                loss = torch.nn.functional.mse_loss(model(inputs), targets)
                (loss / 2).backward()
            optimizer.record(loss=loss)
        optimizer.step()
own = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy().tobytes()
optimizer.close()
last = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy().tobytes()
Path(f"weights-{offbeat.get_rank()}").write_text(hashlib.sha256(own + last).hexdigest())
"""
FLEET = """
[fleet]
workers = 4
speeds = "lognormal(0.5)"
stragglers = "1x4"
latency_s = 0.02
jitter_s = 0.02
bandwidth = {bandwidth}
outages = [{{worker = 1, from_s = 8, to_s = 14}}]
"""
RECORDS = "timeline.jsonl", "metrics.jsonl", "events.jsonl"
WIDE = pytest.mark.wide


@contextmanager
def keeping_cores_busy():
    with ExitStack() as stack:
        for _ in range(2):
            spin = [sys.executable, "-c", "while True: pass"]
            stack.callback(stack.enter_context(subprocess.Popen(spin)).kill)
        yield


def train(folder, method, balance="", *options, width=8, steps=14):
    """Return the weights of all machines and the run's records, by the name of the file."""
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (folder / "fleet.toml").write_text(FLEET.format(bandwidth=1000 * width**2))
    arguments = [method, balance, width, steps]
    words = "--fleet", "fleet.toml", *options
    with launch_fleet(folder, *words, script="train.py", arguments=arguments) as run:
        run.check_end(0)
    changes = [(row["machine"], row["event"]) for row in run.read_rows("events.jsonl")]
    assert [one for one in changes if one[0] != "all"] == [("w1", "left"), ("w1", "joined")]
    assert "paused" not in (run.out / "logs" / "w0.log").read_text()
    assert run.summary["repeatable"]
    paths = [*(folder / f"weights-{rank}" for rank in range(4)), *map(run.out.joinpath, RECORDS)]
    return {path.name: path.read_text() for path in paths}


@pytest.mark.parametrize(
    ("method", "balance"),
    [
        ("motef-auto", "micro-batches"),
        pytest.param("delayed-nesterov-auto", "", marks=WIDE),
        pytest.param("shuffled-auto", "micro-batches", marks=WIDE),
        pytest.param("asgrad", "micro-batches", marks=WIDE),
        pytest.param("allreduce", "micro-batches", marks=WIDE),
        pytest.param("async-allreduce", "", marks=WIDE),
        pytest.param("async-diloco", "", marks=WIDE),
    ],
)
def test_a_run_with_a_straggler_and_a_kill_repeats_beside_busy_processes(method, balance, tmp_path):
    first = train(tmp_path / "first", method, balance)
    with keeping_cores_busy():
        assert train(tmp_path / "second", method, balance) == first


@WIDE
@pytest.mark.parametrize("method", ["shuffled-auto", "delayed-nesterov-auto", "motef-auto"])
def test_another_seed_gives_other_weights_and_timelines(method, tmp_path):
    first = train(tmp_path / "first", method, "micro-batches")
    other = train(tmp_path / "other", method, "micro-batches", "--seed", 1)
    assert [name for name in first if other[name] == first[name]] == []


@WIDE
def test_ray_actors_repeat_the_run_of_plain_processes(tmp_path):
    first = train(tmp_path / "processes", "shuffled-auto")
    assert train(tmp_path / "ray", "shuffled-auto", "", "--engine", "ray") == first


@WIDE
def test_a_run_repeats_whose_buckets_leave_during_the_backward_pass(tmp_path):
    first = train(tmp_path / "first", "async-allreduce", width=1500)
    assert train(tmp_path / "second", "async-allreduce", width=1500) == first
