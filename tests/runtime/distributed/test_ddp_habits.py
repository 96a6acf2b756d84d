"""What scripts for DDP commonly do: their own collectives, max_norm, and another base model."""

import json

import habit_scripts
import pytest
import torch
from forked_launches import launch_functions

from offbeat.runtime.distributed.model.max_norm import NormLimits


def call(rank, function, *arguments):
    return getattr(habit_scripts, function)(*arguments)


def launch(folder, names, options, **settings):
    """Return each machine's result, and the first one's log."""
    codes = launch_functions(folder, "habit_scripts.report", *[options] * len(names), **settings)
    assert codes == [0] * len(names)
    results = [json.loads((folder / f"{name}.json").read_text()) for name in names]
    return results, (folder / "a.log").read_text()


def check_gathered(results):
    ranks = range(len(results))
    for seen in results:
        assert seen["first"] == list(ranks)
        assert seen["steps"] == [[step] + [None] * (len(ranks) - 1) for step in (1, 2, 3)]
        assert seen["rows"] == [[rank + 0.5, f"r{rank}"] for rank in ranks]
        assert "holds a Linear" in seen["errors"][0]
        assert "each rank may send at most" in seen["errors"][1]
    assert any("inside the loop" in seen["errors"][-1] for seen in results)


@pytest.mark.parametrize("method", ["allreduce", "shuffled-auto", "delayed-nesterov-auto"])
def test_all_gather_returns_the_values_of_all_ranks_under_torchrun(method, pool):
    check_gathered(pool.run(call, "gather_values", method))


@pytest.mark.parametrize(
    ("method", "slow_s"),
    [
        ("delayed-nesterov-auto", 0),
        pytest.param("shuffled-auto", 0, marks=pytest.mark.wide),
        pytest.param("allreduce", 8, marks=pytest.mark.wide),
    ],
)
def test_under_launch_all_gather_reaches_all_machines_and_all_reduce_is_refused(
    method, slow_s, tmp_path
):
    options = {"function": "gather_values", "method": method, "slow_s": slow_s}
    results, _ = launch(tmp_path, "ab", options, timeout_s=4 if slow_s else 30)
    check_gathered(results)
    for seen in results:
        assert seen["all_reduce"].startswith("habit_scripts.py, line")
        assert "dist.all_reduce()" in seen["all_reduce"]
        assert "optimizer.all_gather(value)" in seen["all_reduce"]


@pytest.mark.parametrize(
    ("method", "kind"),
    [
        ("asgrad", "Embedding"),
        ("shuffled-auto", "Embedding"),
        ("delayed-nesterov-auto(correct_drift=false)", "EmbeddingBag"),
    ],
)
def test_an_embedding_with_max_norm_trains_one_model(method, kind, pool):
    results = pool.run(call, "train_embedding", method, kind)
    assert all(one["weights"] == results[0]["weights"] for one in results)
    assert max(one["loss"] for one in results) < 0.05


def test_rows_that_each_step_reads_take_the_steps_of_plain_pytorch():
    outputs = []
    for is_limited in False, True:
        model, tokens = habit_scripts.make_embedding("Embedding"), torch.arange(6)
        optimizer = torch.optim.Adam(model.parameters(), 0.05)
        if is_limited:
            NormLimits(model).follow_optimizer(optimizer)
        for _ in range(20):
            optimizer.zero_grad()
            before = model[0].weight.clone()
            (model(tokens)[:, 0] - tokens).square().mean().backward()
            assert torch.equal(before, model[0].weight) or not is_limited
            optimizer.step()
        outputs.append(model(tokens).flatten().tolist())
    assert outputs[1] == pytest.approx(outputs[0], abs=1e-5)


@pytest.mark.wide
def test_a_resume_names_the_frozen_weights_that_it_replaces(tmp_path):
    def train(base, steps):
        return launch(tmp_path, "a", {"function": "train_on_base", "base": base, "steps": steps})

    train(base=1.0, steps=2)
    assert "base model" not in train(base=1.0, steps=4)[1]
    results, log = train(base=0.5, steps=6)
    assert results == [1.0]
    assert 'the frozen "0.weight", as when it loads another base model' in log
