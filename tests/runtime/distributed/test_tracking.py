"""``DistributedOptimizer`` with a torch optimiser that steps on the tracked gradient."""

import adaptive_reference as plain
import numpy as np
import pytest
import torch
import unused_heads as heads
from gossip_ranks import flatten, save_and_load
from strict_group import open_strict_group, simulate_cuda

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


def wrap_heads(model, method, **options):
    inner = heads.make_adamw(model.parameters())
    return model, offbeat.DistributedOptimizer(model, inner, method, "ring", **options)


def train_heads(shard, parts, steps):
    model, optimizer = parts
    for _ in range(steps):
        optimizer.step(lambda: heads.backward(model, [shard]))
        optimizer.zero_grad()


def resume_heads(rank):
    parts = wrap_heads(heads.Heads(), heads.DSGT)
    train_heads(rank, parts, 1)
    saved = save_and_load(parts[1].state_dict())
    parts = wrap_heads(heads.Heads(), heads.DSGT)
    parts[1].load_state_dict(saved)
    train_heads(rank, parts, 5)
    return flatten(parts[0])


def test_parameters_without_a_gradient_are_skipped_as_in_plain_pytorch(pool):
    np.testing.assert_allclose(pool.run(resume_heads), heads.track_plainly(6), rtol=0, atol=1e-11)


def train_heads_unevenly(rank, method):
    model, optimizer = parts = wrap_heads(heads.Heads(), method)
    train_heads(rank, parts, 2 * rank)
    with optimizer.averaged():
        torch.testing.assert_close(model.spare, heads.Heads().spare, rtol=0, atol=1e-12)


@pytest.mark.wide
@pytest.mark.parametrize("method", ["motef", "motef-vr", "beer", "dsgt"])
def test_a_rank_without_batches_leaves_an_unused_head(method, pool):
    pool.run(train_heads_unevenly, method)


def train_sharded_heads(rank):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("gossip", "island"))
    whole, sharded = heads.Heads(), fully_shard(heads.Heads(), mesh=mesh["island"])
    for model in (whole, sharded):
        train_heads(rank // 2, wrap_heads(model, "dsgt", group=mesh.get_group("gossip")), 4)
    for expected, found in zip(whole.parameters(), sharded.parameters(), strict=True):
        torch.testing.assert_close(found.full_tensor(), expected)


@pytest.mark.wide
def test_shards_skip_what_the_whole_model_skips(pool):
    pool.run(train_sharded_heads)


def count_reads_for_unused_head(rank):
    with simulate_cuda() as device, open_strict_group("cuda") as group:
        model, optimizer = wrap_heads(heads.Heads().to("cuda:1"), "dsgt", group=group)
        for _ in range(3):
            heads.backward(model, [rank])
            device.synchronizations = 0
            optimizer.step()
        return device.synchronizations


@pytest.mark.wide
def test_unused_heads_cost_one_read_from_the_device(pool):
    assert pool.run(count_reads_for_unused_head) == [1] * plain.N


def resume_heads_by_torch_checkpoint(rank, folder):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    parts = wrap_heads(heads.Heads(), heads.DSGT)
    train_heads(rank, parts, 1)
    dcp.save(dict(zip("mo", get_state_dict(*parts), strict=True)), checkpoint_id=folder)
    parts = wrap_heads(heads.Heads(), heads.DSGT)
    state = dict(zip("mo", get_state_dict(*parts), strict=True))
    dcp.load(state, checkpoint_id=folder)
    set_state_dict(*parts, model_state_dict=state["m"], optim_state_dict=state["o"])
    train_heads(rank, parts, 5)
    return flatten(parts[0])


@pytest.mark.wide
def test_a_torch_checkpoint_without_state_for_a_head_loads_partially(pool, tmp_path):
    found = pool.run(resume_heads_by_torch_checkpoint, tmp_path)
    np.testing.assert_allclose(found, heads.track_plainly(6), rtol=0, atol=1e-11)
