"""Habits of GPU jobs: barriers, a best loss, compiled code, many tensors."""

import json
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.distributed as dist
from forked_launches import launch_functions
from gossip_ranks import flatten, make_problem
from master_optimizers import MasterAdamW

import offbeat
from offbeat.runtime.distributed.comm.collectives import CollectiveCounter


def launch(folder, function, **options):
    assert launch_functions(folder, f"gpu_habit_scripts.{function}", options, options) == [0, 0]
    return [json.loads((folder / f"{name}.json").read_text()) for name in "ab"]


def test_the_default_group_refuses_an_all_reduce_and_has_a_barrier_of_all_machines(tmp_path):
    assert launch(tmp_path, "share_file") == [[2, "final"]] * 2
    before, after = (tmp_path / "b.log").read_text().split("closed\n", 1)
    assert "barrier" not in before.replace(str(tmp_path), "")
    assert after.count("a barrier waits only") == 1
    assert "optimizer.all_gather(None)" in after


@pytest.mark.parametrize("has_tensor", [False, pytest.param(True, marks=pytest.mark.wide)])
def test_a_registered_dict_has_each_update_once_after_a_failure(has_tensor, tmp_path):
    options = {"fails_at": 5, "has_tensor": has_tensor}
    assert all(launch_functions(tmp_path, "gpu_habit_scripts.keep_best", options, options))
    results = launch(tmp_path, "keep_best", fails_at=None, has_tensor=has_tensor)
    assert results == [[True, False, 0, list(range(10))]] * 2


@pytest.mark.wide
def test_launched_gossip_compiles_its_loops_before_the_first_step(tmp_path):
    for before, after in launch(tmp_path, "list_compiled_loops"):
        assert before == after != []


@pytest.mark.wide
def test_launched_gossip_does_not_wait_for_the_gpu_once_per_tensor(tmp_path):
    assert max(launch(tmp_path, "count_gpu_reads", layers=40)) < 30


def notice_collective(rank, name):
    cpu = torch.device("cpu")
    with patch.object(type(dist.group.WORLD._get_backend(cpu)), "name", lambda _: name):
        counter = CollectiveCounter(cpu)
    before = counter.has_advanced()
    dist.barrier()
    return before, counter.has_advanced()


@pytest.mark.parametrize("name", ["nccl", "nccl2"])
def test_the_collectives_of_both_nccl_backends_are_counted(name, pool):
    assert set(pool.run(notice_collective, name)) == {(False, True)}


class FusedAdam(MasterAdamW):
    adam_w_mode = 1


def train_with_decay(rank, kind, lr):
    """Return the weights, and the sets of numbers for which a step would have been compiled."""
    model, inputs, targets = make_problem()
    inner, seen = kind(model.parameters(), lr, weight_decay=0.1), set()

    def note_numbers(*_):
        values = inner.param_groups[0].values()
        seen.add(tuple(value for value in values if isinstance(value, float | tuple)))

    inner.register_step_pre_hook(note_numbers)
    method = "motef-auto(compressor=identity)"
    with offbeat.DistributedOptimizer(model, inner, method, "ring") as optimizer:
        for _ in range(8):
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(inputs[rank]), targets[rank]).backward()
            optimizer.step()
    assert type(inner.param_groups[0]["weight_decay"]) is float
    return np.asarray(flatten(model)), len(seen)


@pytest.mark.parametrize("kind", [MasterAdamW, FusedAdam])
def test_with_a_tensor_as_the_rate_the_measured_factor_changes_no_number(kind, pool):
    train = partial(pool.run, train_with_decay)
    expected, plain_variants = train(torch.optim.AdamW, 0.01)[0]
    found, variants = train(kind, torch.tensor(0.01, dtype=torch.float64))[0]
    np.testing.assert_allclose(found, expected, atol=1e-10)
    assert variants == 1 < plain_variants
