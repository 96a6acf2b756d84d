"""The ways in which scripts save and resume, also on other ranks and from earlier formats."""

import copy
from contextlib import nullcontext
from pathlib import Path

import gossip_ranks
import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import STORED, N, Trainer, flatten, save_and_load
from quantised_reference import without_entry_scales
from script_loops import DILOCO, PlainDiLoCo, assert_same, make_model, train, wrap
from torch import nn

import offbeat

STATES = Path(__file__).parents[2] / "compat" / "optimizer_states"


def build(method, seed=0, state=None):
    model = make_model(seed).insert(1, nn.BatchNorm1d(6).double())
    if method == "motef":
        return model, offbeat.DistributedOptimizer(model, None, method, "ring")
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    if state is not None:
        inner.load_state_dict(state)
    return model, wrap(model, method, inner, topology="ring" if method == "choco" else None)


def resume_by_torch_checkpoint(trained, fresh, folder, group=None, **options):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    if trained is not None:
        state = dict(zip("mo", get_state_dict(*trained), strict=True))
        dcp.save(state, checkpoint_id=folder, process_group=group)
    dist.barrier()
    state = dict(zip("mo", get_state_dict(*fresh), strict=True))
    dcp.load(state, checkpoint_id=folder, planner=dcp.DefaultLoadPlanner(**options))
    set_state_dict(*fresh, model_state_dict=state["m"], optim_state_dict=state["o"])


def resume(rank, method, way, folder):
    right, optimizer = build(method)
    train(right, [optimizer], 10)
    model, optimizer = trained = build(method)
    train(model, [optimizer], 5)
    if way == "before wrapping":
        fresh = build(method, 1, save_and_load(optimizer.state_dict()))
        fresh[0].load_state_dict(model.state_dict())
    elif way == "one file":
        with optimizer.averaged():
            saved = save_and_load([model.state_dict(), optimizer.gather_state_dict()])
        dist.broadcast_object_list(saved)
        fresh = build(method, 1)
        for part, state in zip(fresh, saved, strict=True):
            part.load_state_dict(state)
    else:
        resume_by_torch_checkpoint(trained, fresh := build(method, 1), folder)
    for model, optimizer in (trained, fresh):
        train(model, [optimizer], 5)
        np.testing.assert_array_equal(flatten(model), flatten(right))
        assert method == "allreduce" or model[1].running_var.equal(right[1].running_var)


METHODS = [DILOCO, "allreduce", "choco", f"async-diloco(step_counts={[[1, 2]] * N})"]
METHODS += ["async-allreduce(compressor=int4)", "allreduce(compressor=int8)"]
METHODS += ["async-allreduce(compressor=rotated2)"]
WAYS = ["before wrapping", "one file", "torch.distributed.checkpoint"]
CASES = [(method, way) for method in METHODS for way in WAYS] + [("motef", WAYS[2])]


@pytest.mark.each(len(CASES))
@pytest.mark.parametrize(("method", "way"), CASES)
def test_a_run_resumes_bitwise(method, way, pool, tmp_path):
    pool.run(resume, method, way, tmp_path)


def load_into_wrapped_optimizer(rank):
    model, optimizer = build(DILOCO)
    optimizer.optimizer.load_state_dict(optimizer.state_dict())
    with pytest.raises(offbeat.ConfigError, match="load_state_dict on the wrapper"):
        train(model, [optimizer], 1)


@pytest.mark.wide
def test_a_state_that_bypasses_the_wrapper_is_refused(pool):
    pool.run(load_into_wrapped_optimizer)


def lose_ranks(rank, method):
    pair, _ = dist.new_subgroups(2)
    right, model = make_model(), make_model()
    optimizer = wrap(model, method)
    train(model, [optimizer], 7)
    state = save_and_load(optimizer.state_dict())
    model = copy.deepcopy(model)
    optimizer = wrap(model, method, group=pair)
    optimizer.load_state_dict(state)
    train(model, [optimizer], 7)
    reference = PlainDiLoCo(right)
    for reference.group in (None, pair):
        if method.endswith("allreduce"):
            wrapper = nn.parallel.DistributedDataParallel(right, process_group=reference.group)
            train(wrapper, reference.inner, 7)
        else:
            train(right, [reference], 7)
    assert_same(model, right)


@pytest.mark.each(6)
@pytest.mark.parametrize(
    "method",
    [DILOCO, "allreduce", "async-allreduce", "diloco(allreduce=ring, compressor=identity)"],
)
def test_fewer_ranks_continue_with_the_moments_and_the_outer_momentum(method, pool):
    pool.run(lose_ranks, method)


def read_shared_state(optimizer):
    node = optimizer._replica.stepper.round.vectors
    return np.stack([node.anchor, node.u])


def gain_ranks(rank, folder):
    pair, _ = dist.new_subgroups(2)
    model, fresh = make_model(), make_model(1)
    optimizer = wrap(model, "async-diloco", group=pair)
    train(model, [optimizer], 9)  # the last step starts a transfer
    resumed = wrap(fresh, "async-diloco")
    trained = (model, optimizer) if rank < 2 else None
    resume_by_torch_checkpoint(trained, (fresh, resumed), folder, pair, allow_partial_load=True)
    assert all(state["step"] == 9 for state in resumed.state.values())
    optimizer.synchronize()
    resumed.synchronize()
    states = [read_shared_state(optimizer), read_shared_state(resumed)]
    for _ in resumed.epoch(range(9)):
        train(fresh, [resumed], 1)
    return *states, read_shared_state(resumed)


@pytest.mark.wide
def test_async_diloco_continues_on_more_ranks(pool, tmp_path):
    saved, loaded, last = zip(*pool.run(gain_ranks, tmp_path), strict=True)
    np.testing.assert_array_equal(loaded, [saved[0]] * N)
    np.testing.assert_array_equal(last, [last[0]] * N)


def continue_stored_run(rank, version, name, graph, saved):
    with without_entry_scales() if version < 4 else nullcontext():  # 0.5.0 had none
        trainer = Trainer(rank, name, graph)
        trainer.load(saved[rank])
        assert trainer.optimizer.run_step == 4
        trainer.run(5)
    return flatten(trainer.model)


FIRST_NAMES = ["diloco", "allreduce", "motef", "choco, overlapped"]
FIXED_NAMES = [
    name
    for name in (*FIRST_NAMES, *STORED)
    if "timed" not in name and name not in (*gossip_ranks.QUANTISED, gossip_ranks.TWO_BITS)
]
STORED_CASES = [(1, name) for name in FIRST_NAMES]
STORED_CASES += [(3, name) for name in gossip_ranks.QUANTISED]
STORED_CASES += [
    (version, name) for version in (2, 3) for name in FIXED_NAMES if "unequal" not in name
]
STORED_CASES += [(4, name) for version, name in STORED_CASES if version == 3]
STORED_CASES += [(5, name) for version, name in STORED_CASES if version == 4]
STORED_CASES += [(6, name) for version, name in STORED_CASES if version == 5]
STORED_CASES += [(7, name) for version, name in STORED_CASES if version == 6]
STORED_CASES += [(8, name) for version, name in STORED_CASES if version == 7]
STORED_CASES += [(9, name) for version, name in STORED_CASES if version == 8]


def read_stored(version, name):
    graph, saved, models = torch.load(STATES / f"format-{version}.pt", weights_only=True)[name]
    assert saved[0][1]["offbeat"]["format"] == version
    return graph, saved, models.numpy()


@pytest.mark.each(4)
@pytest.mark.parametrize(("version", "name"), STORED_CASES)
def test_a_stored_state_continues_as_in_its_release(version, name, pool):
    graph, saved, expected = read_stored(version, name)
    found = pool.run(continue_stored_run, version, name, graph, saved)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


def test_two_bits_continue_with_their_stored_errors(pool):
    graph, saved, expected = read_stored(9, gossip_ranks.TWO_BITS)
    found = pool.run(continue_stored_run, 9, gossip_ranks.TWO_BITS, graph, saved)
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


def test_two_bits_of_a_state_without_errors_continue_from_zero_errors(pool):
    stored = torch.load(STATES / "format-8-two-bits.pt", weights_only=True)
    graph, saved, earlier = stored[gossip_ranks.TWO_BITS]
    found = pool.run(continue_stored_run, 8, gossip_ranks.TWO_BITS, graph, saved)
    start = torch.cat([one.flatten() for one in saved[0][0].values()]).numpy()
    np.testing.assert_array_equal(found[0], found[3])
    assert np.linalg.norm(found[0] - earlier[0].numpy()) < 0.3 * np.linalg.norm(found[0] - start)


@pytest.mark.wide
@pytest.mark.parametrize("name", FIXED_NAMES)
def test_fixed_step_counts_give_the_results_of_0_4_0(name, pool):
    graph, _, expected = read_stored(2, name)
    found = [own for _, own, _ in pool.run(gossip_ranks.train, name, graph, 9)]
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12)


def load_different_rounds(rank, name, saved):
    with pytest.raises(offbeat.ConfigError, match=r"different rounds, \[2, 1, 1, 2\]"):
        Trainer(rank, name, None).load(saved[rank])
    Trainer(rank, name, None).load(saved[1])


@pytest.mark.wide
def test_states_of_different_rounds_are_refused_and_one_of_them_loads(pool):
    name = "async-diloco, unequal"
    pool.run(load_different_rounds, name, read_stored(2, name)[1])


def continue_in_batches(rank, name, saved):
    trainer = Trainer(rank, name, None)
    trainer.load(saved[rank])
    loaded = torch.tensor(flatten(trainer.model))
    assert loaded.equal(saved[rank][1]["offbeat"]["parameters"])
    loader = range(5)
    for _ in range(trainer.optimizer.run_step, 12):
        for _ in trainer.optimizer.batches(loader):
            trainer.run(1)
    trainer.optimizer.synchronize()
    return sum(trainer.optimizer.stats().steps), read_shared_state(trainer.optimizer)


@pytest.mark.wide
@pytest.mark.parametrize("version", [2, 3, 4])
def test_a_stored_state_of_timed_rounds_continues_at_its_step(version, pool):
    name = "async-diloco, timed"
    found = pool.run(continue_in_batches, name, read_stored(version, name)[1])
    np.testing.assert_equal(found, [(8 * N, found[0][1])] * N)
