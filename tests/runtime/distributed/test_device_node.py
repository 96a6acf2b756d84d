"""Gossip whose messages stay on a GPU: on NCCL, and through the host on gloo."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from devices import GPU, select_shared_gpu
from gossip_ranks import N, Trainer, train
from ranks import RankPool
from strict_group import open_strict_group, simulate_cuda

import offbeat

STEPS = 7
CASES = [
    ("motef-pairs", None),
    ("motef-auto", "ring"),
    pytest.param("motef-pairs, int8", None, marks=pytest.mark.wide),
    pytest.param("motef-auto, one bit", "one-peer-exponential", marks=pytest.mark.wide),
    pytest.param("motef-auto", "matching", marks=pytest.mark.wide),
    pytest.param("choco, int4", "ring", marks=pytest.mark.wide),
]


def train_on_simulated_gpu(rank, name, graph, backend):
    with (
        simulate_cuda(),
        open_strict_group("cuda") if backend == "nccl" else nullcontext() as group,
    ):
        found = train(rank, name, graph, STEPS, save_after=4, group=group, device="cuda:1")
    return found, train(rank, name, graph, STEPS)


def train_on_real_gpu(rank, name, graph, backend):
    device, group = select_shared_gpu(rank, N), torch.distributed.new_group(backend=backend)
    found = train(rank, name, graph, STEPS, save_after=4, group=group, device=device)
    torch.distributed.destroy_process_group(group)
    return found, train(rank, name, graph, STEPS)


def assert_same_as_on_the_host(results):
    for found, expected in results:
        np.testing.assert_allclose(found[:2], expected[:2], rtol=0, atol=1e-10, equal_nan=False)
        assert found[2] == expected[2]


@pytest.mark.parametrize("backend", ["nccl", "gloo"])
@pytest.mark.parametrize(("name", "graph"), CASES)
def test_a_run_that_resumes_on_a_gpu_equals_one_on_the_host(name, graph, backend, pool):
    assert_same_as_on_the_host(pool.run(train_on_simulated_gpu, name, graph, backend))


@pytest.fixture(scope="module")
def gpu_pool():
    ranks = RankPool(N)
    yield ranks
    ranks.close()


@pytest.mark.gpu
@GPU
@pytest.mark.parametrize("backend", ["nccl", "gloo"])
@pytest.mark.parametrize(("name", "graph"), CASES)
def test_so_does_one_on_a_real_gpu(name, graph, backend, gpu_pool):
    assert_same_as_on_the_host(gpu_pool.run(train_on_real_gpu, name, graph, backend))


def move_to_the_host(rank):
    with simulate_cuda(), open_strict_group("cuda") as group:
        first = Trainer(rank, "motef-pairs", None, group, "cuda:1")
        first.run(4)
        saved = torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.cpu, first.save())
        first.optimizer.close()
    second = Trainer(rank, "motef-pairs", None)
    second.load(saved)
    second.run(STEPS - 4)
    return second.read_mean(), train(rank, "motef-pairs", None, STEPS)[0]


def test_a_state_with_messages_in_flight_on_nccl_continues_on_gloo(pool):
    for found, expected in pool.run(move_to_the_host):
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-10)


def overflow(rank, following):
    with simulate_cuda(), open_strict_group("cuda") as group:
        trainer = Trainer(rank, "motef-pairs", None, group, "cuda:1")
        trainer.run(3)
        trainer.batch[0][0, 0] = torch.nan
        trainer.run(1)
        with pytest.raises(offbeat.Diverged) as raised:
            trainer.run(1) if following == "step" else trainer.read_mean()
        trainer.optimizer._own_replica.stepper.node.discard_messages()
    return str(raised.value)


@pytest.mark.parametrize("following", ["step", "mean"])
def test_a_message_that_is_not_finite_ends_the_run_at_the_next_call(following, pool):
    texts = pool.run(overflow, following)
    pool.restart()
    assert all(f"the gradient of rank {rank}" in text for rank, text in enumerate(texts))
