"""Emulated "ddp" averages once for each step, however the script accumulates."""

import json
import tomllib

import pytest
from fleets import launch_fleet

# Each argument is a stage: a method, and the function that takes one step of four micro-batches.
SCRIPT = """
import json, sys, torch, offbeat
from contextlib import nullcontext
from offbeat.core import clock

def backward(inputs):
    (model(inputs).square().mean() / 4).backward()

def finish():
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    optimizer.zero_grad()

def with_no_sync():
    for batches in optimizer.batches(draw, accumulate=4):
        for index, inputs in enumerate(batches):
            with optimizer.no_sync() if index < 3 else nullcontext():
                backward(inputs)
        finish()

def without_no_sync():
    for batches in optimizer.batches(draw, accumulate=4):
        for inputs in batches:
            backward(inputs)
            torch.autograd.grad(model(inputs).sum(), list(model.parameters()))
        finish()

def by_hand():
    for index in range(4):
        for inputs in optimizer.batches(draw):
            backward(inputs)
            if index == 3:
                finish()

def with_two_means():
    for batches in optimizer.batches(draw, accumulate=4):
        backward(batches[0])
        optimizer.zero_grad(set_to_none=False)
        for inputs in batches:
            backward(inputs)
        finish()

torch.distributed.init_process_group("gloo")
results = []
for method, loop in map(json.loads, sys.argv[1:]):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Tanh(), torch.nn.Linear(64, 64))
    torch.manual_seed(1 + offbeat.get_rank())
    draw = lambda: torch.randn(16, 64)
    optimizer = offbeat.DistributedOptimizer(model, torch.optim.SGD(model.parameters(), 1), method)
    optimizer.run_step
    began_s = clock.read_s()
    for step in range(6):
        globals()[loop]()
    results.append({"seconds": (clock.read_s() - began_s) / 6, "bytes": optimizer.bytes_sent})
    optimizer.close()
    results[-1]["weights"] = model[0].weight[0].tolist()
if offbeat.get_rank() == 0:
    with open("results.json", "w") as file:
        json.dump(results, file)
"""
MODEL_BYTES = 4 * 2 * (64 * 64 + 64)


def train(folder, fleet, *stages, options=()):
    (folder / "train.py").write_text(SCRIPT)
    script = {"script": "train.py", "arguments": list(map(json.dumps, stages))}
    with launch_fleet(folder, "--fleet", fleet, *options, **script) as run:
        run.check_end(0)
    return json.loads((folder / "results.json").read_text())


def test_ddp_is_charged_one_all_reduce_for_each_mean_that_the_script_uses(tmp_path):
    loops = "with_no_sync", "without_no_sync", "by_hand", "with_two_means"
    fleet = f"2 100ms bandwidth={MODEL_BYTES}"  # an all-reduce takes a second
    results = train(tmp_path, fleet, *(("ddp", loop) for loop in loops))
    assert [one["seconds"] for one in results] == pytest.approx([1.4, 1.4, 1.4, 2.4], rel=0.01)
    models = [one["bytes"] / 6 / MODEL_BYTES for one in results]
    assert models == pytest.approx([1, 1, 1, 2], rel=0.05)
    for result in results[1:]:
        assert result["weights"] == pytest.approx(results[0]["weights"], abs=1e-6)


@pytest.mark.wide
def test_the_records_have_the_kept_clipping_and_the_dropped_settings(tmp_path):
    stage = "async-allreduce(max_grad_norm=0.5, weights=equal)", "without_no_sync"
    train(tmp_path, "2 100ms", stage, options=["--algorithm", "shuffled-auto"])
    settings = tomllib.loads((tmp_path / "run" / "experiment.toml").read_text())
    assert (settings["max_grad_norm"], settings["dropped"]) == (0.5, ["weights='equal'"])
