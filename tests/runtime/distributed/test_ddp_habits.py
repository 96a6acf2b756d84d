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


@pytest.mark.parametrize(
    ("method", "kind"), [("shuffled-auto", "Embedding"), ("delayed-nesterov-auto", "EmbeddingBag")]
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
