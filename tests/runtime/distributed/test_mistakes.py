"""A mistake fails on all ranks with one message, and unequal numbers of batches do not hang."""

import gc

import networkx as nx
import numpy as np
import pytest
import torch
import torch.distributed as dist
from gossip_ranks import METHODS, N, Trainer, flatten
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import offbeat
from offbeat.core.errors import ComputeError, ConfigError, Diverged

pytestmark = pytest.mark.wide


def make_sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def create(rank, change, everywhere):
    """Return the error of an optimiser whose arguments ``change`` alters, on rank 2 or on all."""
    arguments = {"model": nn.Linear(3, 2), "algorithm": "dsgd", "topology": "ring"}
    if everywhere or rank == 2:
        arguments |= change()
    if "optimizer" not in arguments:
        arguments["optimizer"] = make_sgd(arguments["model"])
    with pytest.raises(ConfigError) as error:
        offbeat.DistributedOptimizer(**arguments)
    return str(error.value)


def add_buffer():
    model = nn.Linear(3, 2)
    model.register_buffer("scale", torch.ones(2))
    return {"model": model}


ON_ONE_RANK = {
    'shape of "weight" is [2, 3] on rank 0, but [2, 4] on rank 2': lambda: {
        "model": nn.Linear(4, 2)
    },
    "seed is 0 on rank 0, but 1 on rank 2": lambda: {"seed": 1},
    "local_steps is 1 on rank 0, but 2 on rank 2": lambda: {"local_steps": 2},
    "algorithm is dsgd": lambda: {"algorithm": "choco"},
    "topology is ring with weights": lambda: {"topology": nx.path_graph(N)},
    "torch.float32 on rank 0, but torch.float64": lambda: {"model": nn.Linear(3, 2).double()},
    '"scale" is missing on rank 0': add_buffer,
    "optimizer is SGD on rank 0, but None": lambda: {"optimizer": None},
    "it has 5 nodes, but 4 ranks": lambda: {"topology": nx.cycle_graph(5)},
    "parameters that are not the model's": lambda: {"optimizer": make_sgd(nn.Linear(3, 2))},
    "model must be a torch module": lambda: {"model": [], "optimizer": None},
    "local_steps must be a whole number": lambda: {"local_steps": 0},
}
ON_ALL_RANKS = {
    "nobody to gossip with": lambda: {"model": DistributedDataParallel(nn.Linear(3, 2))},
    "is asynchronous gossip": lambda: {"algorithm": "ad-psgd"},
    "needs a parameter server": lambda: {"algorithm": "fedavg"},
    'Use "async-diloco" with local_steps': lambda: {"algorithm": "diloco"},
    "cedas makes its own step": lambda: {"algorithm": "cedas"},
    "motef tracks every gradient": lambda: {"algorithm": "motef", "local_steps": 2},
    "5 nodes": lambda: {"topology": lambda k: nx.cycle_graph(5)},
    "averages every gradient": lambda: {"algorithm": "allreduce", "local_steps": 2},
    "set a topology": lambda: {"topology": None},
    "seed must be from 0": lambda: {"seed": -1},
    "may diverge if weights are not symmetric": lambda: {
        "algorithm": "cedas",
        "optimizer": None,
        "topology": "exponential",
    },
}


@pytest.mark.parametrize("message", [*ON_ONE_RANK, *ON_ALL_RANKS])
def test_invalid_arguments_fail_on_all_ranks(message, pool):
    change = (ON_ONE_RANK | ON_ALL_RANKS)[message]
    texts = pool.run(create, change, message in ON_ALL_RANKS)
    assert message in texts[2]
    assert {text.removeprefix("on rank 2: ") for text in texts} == {texts[2]}


def load_wrong_state(rank, mistake):
    """Return the error of a load, after which the optimiser must be unharmed."""
    trainer, reference = Trainer(rank, "motef", "ring"), Trainer(rank, "motef", "ring")
    trainer.run(2)
    earlier = trainer.optimizer.state_dict()
    trainer.run(1)
    wrong = state = trainer.optimizer.state_dict()
    match mistake:
        case "rank":
            states = [None] * N
            dist.all_gather_object(states, state)
            wrong = states[0]
        case "step":
            wrong = earlier
        case "plain":
            wrong = make_sgd(trainer.model).state_dict()
        case "world size":
            wrong = Trainer(rank, "motef", "ring", dist.new_subgroups(2)[0]).optimizer.state_dict()
        case "graph":
            wrong = Trainer(rank, "motef", nx.path_graph(N)).optimizer.state_dict()
        case "method":
            wrong = Trainer(rank, "beer", "ring").optimizer.state_dict()
    with pytest.raises(ConfigError) as error:
        trainer.optimizer.load_state_dict(wrong if rank == 1 else state)
    trainer.run(2)
    reference.run(5)
    np.testing.assert_array_equal(flatten(trainer.model), flatten(reference.model))
    return str(error.value)


@pytest.mark.each(6)
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("rank", "node 1 was given the state of node 0"),
        ("step", "different steps, [3, 2, 3, 3]"),
        ("plain", "not the state of a DistributedOptimizer"),
        ("world size", "the world size was 2 when the state was saved, and is 4 now"),
        ("graph", "topology was"),
        ("method", "algorithm was beer"),
    ],
)
def test_a_wrong_state_is_refused_on_all_ranks(mistake, message, pool):
    for text in pool.run(load_wrong_state, mistake):
        assert message in text


def run_unequal_epochs(rank, name, graph, pads):
    """Run two epochs. With ``pads``, each rank fills its epoch with steps that change nothing."""
    trainer = Trainer(rank, name, graph)
    results = []
    for counts in ([7, 3, 0, 5], [4, 7, 5, 1]):
        trainer.run(counts[rank])
        for _ in range(max(counts) - counts[rank] if pads else 0):
            trainer.optimizer.zero_grad()
            trainer.optimizer.step()
        results.append(trainer.read_mean())
        if not pads:
            saved = trainer.save()
            trainer = Trainer(rank, name, graph) if len(results) == 2 else trainer
            trainer.load(saved)
    trainer.run(2 * METHODS[name][2])
    return [*results, flatten(trainer.model)]


@pytest.mark.each(6)
@pytest.mark.parametrize(
    ("name", "graph"),
    [
        ("dsgd, local steps", "one-peer-exponential"),
        ("dsgd, overlapped", "ring"),
        ("motef", "ring"),
        ("choco, overlapped", "ring"),
        ("slowmo", "ring"),
        ("diloco", None),
    ],
)
def test_a_rank_with_fewer_batches_makes_steps_of_zero(name, graph, pool):
    found, expected = (pool.run(run_unequal_epochs, name, graph, pads) for pads in (False, True))
    np.testing.assert_array_equal(found, expected)


def average_unequally(rank, name, how):
    trainer = Trainer(rank, name, None)

    def closure():
        trainer.compute_gradient()
        return 1.0

    for _ in range(2 if rank == 1 and how != "passes" else 4):
        if how == "passes" and rank == 1:
            trainer.compute_gradient()
        if how == "closure":
            trainer.optimizer.step(closure)
        else:
            trainer.run(1)
    with pytest.raises(ConfigError) as error:
        trainer.read_mean()
    return str(error.value)


@pytest.mark.each(4)
@pytest.mark.parametrize(
    ("name", "how"),
    [("allreduce", how) for how in ("closure", "steps", "passes")]
    + [("allreduce, own step", "steps")],
)
def test_allreduce_reports_unequal_batches_on_all_ranks(name, how, pool):
    (text,) = set(pool.run(average_unequally, name, how))
    assert "unequal numbers of batches" in text


def save_alone(rank):
    trainer = Trainer(rank, "motef", "ring")
    for _ in range(3):
        trainer.run(1)
        if rank == 0:
            trainer.save()
        dist.barrier()  # it would hang if saving needed the others
    reference = Trainer(rank, "motef", "ring")
    reference.run(3)
    return flatten(trainer.model), flatten(reference.model)


def test_state_dict_does_not_communicate(pool):
    for found, expected in pool.run(save_alone):
        np.testing.assert_array_equal(found, expected)


def evaluate_alone(rank):
    trainer = Trainer(rank, "dsgd, overlapped", "ring")
    trainer.run(2)
    if rank:
        del trainer
        gc.collect()
        return None
    with pytest.raises(ComputeError) as error:
        trainer.read_mean()
    return str(error.value)


@pytest.mark.wide
def test_a_rank_does_not_wait_in_averaged_for_ranks_that_have_ended(pool):
    assert "Every rank must call averaged()" in pool.run(evaluate_alone)[0]


def diverge(rank):
    trainer = Trainer(rank, "choco", "ring")
    trainer.run(2)
    trainer.batch[1].fill_(np.nan)
    with pytest.raises(Diverged, match=f"rank {rank}"):
        trainer.run(1)
    with pytest.raises(ComputeError, match="an earlier step failed"):
        trainer.run(1)
    with pytest.raises(ComputeError) as error:
        trainer.save()
    return str(error.value)


def test_a_round_that_failed_is_neither_continued_nor_saved(pool):
    assert all("an earlier step failed" in text for text in pool.run(diverge))
