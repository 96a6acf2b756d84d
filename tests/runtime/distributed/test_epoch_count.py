"""``optimizer.count_epochs`` and ``optimizer.is_main``, also when the machines change."""

import json
from types import SimpleNamespace

import pytest
import tomli_w
import torch
from fleets import launch_fleet
from gossip_ranks import N, save_and_load
from torch.utils.data import DataLoader, TensorDataset

import offbeat
from offbeat.runtime.distributed.peers.script.joining import Start, _make_initial_ledger

SCRIPT = """
import json, sys, torch, offbeat
from torch.utils.data import DataLoader, TensorDataset

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
data = TensorDataset(torch.randn(120, 4))
loader = DataLoader(data, batch_sampler=offbeat.SharedBatchSampler(data, 4))
model = torch.nn.Linear(4, 1)
sgd = torch.optim.SGD(model.parameters(), 0.01)
optimizer = offbeat.DistributedOptimizer(model, sgd, sys.argv[1])

def note(name, value):
    with open(f"{name}.jsonl", "a") as file:
        print(json.dumps(value), file=file)

for epoch in range(optimizer.count_epochs(loader), 6):
    for (inputs,) in optimizer.epoch(loader):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        note("samples", len(inputs))
        if optimizer.run_step == int(sys.argv[2]):
            optimizer.request_stop(resumable=True)
    if optimizer.should_stop:
        break
    with optimizer.averaged():
        if optimizer.is_main:
            note("main", [epoch, optimizer.rank])
optimizer.close()
if optimizer.is_main and not optimizer.should_stop:
    note("main", ["end", optimizer.rank])
"""


def read_notes(folder, name):
    return [json.loads(line) for line in (folder / f"{name}.jsonl").read_text().splitlines()]


def count_in_a_resumed_loop(rank, method, is_shared):
    """Return the counts before each epoch, also after ``resume_at`` and after a resume."""
    data, counts, saved = TensorDataset(torch.ones(12 * N, 2)), [], None
    for _ in range(2):
        sampler = {"batch_sampler": offbeat.SharedBatchSampler(data, 4)} if is_shared else {}
        loader, model = DataLoader(data, **sampler or {"batch_size": 16}), torch.nn.Linear(2, 1)
        inner = torch.optim.SGD(model.parameters(), 0.01)
        with offbeat.DistributedOptimizer(model, inner, method) as optimizer:
            if saved is None:
                optimizer.resume_at(7 * len(loader))
            else:
                optimizer.load_state_dict(saved)
            for _ in range(2):
                counts.append(optimizer.count_epochs(loader))
                for (inputs,) in optimizer.epoch(loader):
                    model(inputs).sum().backward()
                    optimizer.step()
            saved = save_and_load(optimizer.state_dict())
            assert optimizer.is_main == (rank == 0)
    return counts


@pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "own loaders"])
@pytest.mark.parametrize("method", ["allreduce", "async-allreduce"])
def test_the_count_is_part_of_the_state_under_torchrun(method, is_shared, pool):
    assert pool.run(count_in_a_resumed_loop, method, is_shared) == [[7, 8, 9, 10]] * N


@pytest.mark.wide
@pytest.mark.parametrize(
    ("method", "before", "after", "stop_step"),
    [("allreduce", 2, 3, 58), ("allreduce", 3, 2, 34), ("delayed-nesterov-auto", 2, 3, 50)],
)
def test_a_run_on_other_machines_trains_all_its_epochs(method, before, after, stop_step, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.replace('f"{name}', f'f"{tmp_path}/{{name}}'))
    for machines, stop in (before, stop_step), (after, -1):
        script = {"script": tmp_path / "train.py", "arguments": [method, stop]}
        with launch_fleet(tmp_path, "--hosts", f"localhost:{machines}", **script) as run:
            run.check_end(0)
    assert sum(read_notes(tmp_path, "samples")) == pytest.approx(6 * 120, rel=0.05)
    assert [epoch for epoch, _ in read_notes(tmp_path, "main")][-3:] == [4, 5, "end"]
    assert f"had {before} ranks, and it now has {after}" in run.output
    assert f"a step had {4 * before} samples" in run.output
    assert f"an epoch had {30 // before} steps, and now has {30 // after}" in run.output


@pytest.mark.parametrize(("ranks", "batches"), [(2, 94), (3, 144), (1, 44)])
def test_a_resumed_run_still_owes_the_batches_that_its_stop_has_skipped(ranks, batches):
    """It stopped at step 50 on two ranks, with 94 of that step's 100 batches."""
    position = json.dumps({"history": ["run", 94, 94, 2], "feeds": {}})
    start = Start(50, position, b"", is_saved=True, lost=None)
    assert _make_initial_ledger(SimpleNamespace(world_size=ranks), start)[0].batches == batches


@pytest.mark.parametrize(
    "method",
    [
        "allreduce",
        *(pytest.param(name, marks=pytest.mark.wide) for name in ("asgrad", "motef-pairs")),
    ],
)
def test_one_rank_is_main_after_each_epoch_while_the_first_fails_and_returns(method, tmp_path):
    outages = [{"worker": 0, "from_s": 14, "to_s": 33}, {"worker": 0, "from_s": 55, "to_s": 500}]
    fleet = {"fleet": {"workers": 3, "speeds": 1.0, "outages": outages}}
    (tmp_path / "fleet.toml").write_text(tomli_w.dumps(fleet))
    (tmp_path / "train.py").write_text(SCRIPT)
    script = {"script": tmp_path / "train.py", "arguments": [method, -1]}
    with launch_fleet(tmp_path, "--fleet", "fleet.toml", **script) as run:
        run.check_end(0)
    epochs, ranks = zip(*read_notes(tmp_path, "main"), strict=True)
    assert epochs == (*range(6), "end")
    assert (ranks[0], ranks[1], ranks[-1]) == (0, 1, 1)
