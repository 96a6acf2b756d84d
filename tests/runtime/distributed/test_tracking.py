"""``DistributedOptimizer`` with a torch optimiser that steps on the tracked gradient."""

import adaptive_reference as plain
import numpy as np
import pytest
import torch
from gossip_ranks import flatten, save_and_load

import offbeat


def wrap(name):
    model = plain.make_transformer()
    inner = plain.make_adamw(model.parameters())
    optimizer = offbeat.DistributedOptimizer(model, inner, plain.TRACKING[name], "ring")
    return model, optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, plain.decay_rate)


def train(rank, parts, steps):
    model, optimizer, scheduler = parts
    for _ in range(steps):
        optimizer.step(lambda: plain.compute_clipped_gradient(model, rank))
        scheduler.step()
    return flatten(model)


def train_and_resume(rank, name):
    parts = wrap(name)
    train(rank, parts, 3)
    saved = save_and_load([part.state_dict() for part in parts])
    whole = train(rank, parts, 3)
    assert parts[1].param_groups[0]["betas"] == (0.8, 0.95)
    parts = wrap(name)
    for part, state in zip(parts, saved, strict=True):
        part.load_state_dict(state)
    np.testing.assert_array_equal(train(rank, parts, 3), whole)
    return whole


@pytest.mark.each(4)
@pytest.mark.parametrize("name", plain.TRACKING)
def test_each_rank_equals_plain_pytorch_and_resumes_bitwise(name, pool):
    found = pool.run(train_and_resume, name)
    np.testing.assert_allclose(found, plain.track_plainly(name, 6), rtol=0, atol=1e-11)


def freeze_embedding(rank):
    model, optimizer, _ = parts = wrap("motef")
    train(rank, parts, 2)
    before = model[0].weight.requires_grad_(False).clone()
    train(rank, parts, 2)
    plain.compute_clipped_gradient(model, rank)
    gradient = model[3].weight.grad.clone()
    optimizer.step()
    assert torch.equal(model[0].weight, before)
    assert torch.equal(model[3].weight.grad, gradient)


@pytest.mark.wide
def test_a_step_leaves_frozen_weights_and_the_ranks_own_gradients(pool):
    pool.run(freeze_embedding)


def train_unevenly(rank):
    model, optimizer, _ = parts = wrap("motef")
    start = flatten(model)
    train(rank, parts, 2 + rank)
    with torch.inference_mode(), optimizer.averaged():
        assert not np.allclose(flatten(model), start)
    train(rank, parts, 1)
    assert {float(state["step"]) for state in optimizer.state.values()} == {6}


@pytest.mark.wide
def test_a_rank_without_batches_keeps_following_the_tracked_gradient(pool):
    pool.run(train_unevenly)
