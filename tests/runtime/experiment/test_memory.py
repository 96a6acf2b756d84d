"""The estimate of peak memory. ``benchmarks/memory.py`` compares it with real processes."""

import pytest
import torch

from offbeat import TorchTask
from offbeat.algorithms.server import outer
from offbeat.extend import ALGORITHMS
from offbeat.runtime.experiment import memory
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.experiment.memory import estimate_experiment_memory, estimate_memory

BILLION = 10**9


def count_models(role, algorithm, **options):
    method = ALGORITHMS.parse(algorithm)
    small, large = (estimate_memory(role, method, size, **options) for size in (0, BILLION))
    return (large - small) / (4 * BILLION)


def estimate(role, **table):
    (experiment,) = from_table({"engine": "zmq", "fleet": "8 real", "stop": {"steps": 1}} | table)
    return estimate_experiment_memory(experiment, role)


@pytest.mark.parametrize(
    ("algorithm", "each"), [("diloco", 1), ("minibatch", 1), ("pure", 2), ("ringleader", 4)]
)
def test_only_the_server_grows_with_the_workers(algorithm, each):
    few, many = (count_models("server", algorithm, workers=n) for n in (8, 64))
    assert many - few == 56 * each
    assert count_models("worker", algorithm, workers=64) == count_models("worker", algorithm)


def test_optimiser_state_is_counted_where_it_is_kept():
    plain = count_models("server", "diloco(outer='sgd')")
    assert count_models("server", "diloco(outer='adam')") == plain + 2
    assert (
        count_models("worker", "diloco") == count_models("worker", "pure", optimizer_states=0) + 2
    )


def test_the_tables_name_existing_classes():
    methods = [ALGORITHMS.parse(name) for name in ALGORITHMS]
    parts = methods + [rule for method in methods for rule in getattr(method, "rules", ())]
    names = {cls.__name__ for part in parts for cls in type(part).__mro__} | vars(outer).keys()
    assert {*memory.RULE_MODELS, *memory.MODELS_PER_WORKER, *memory.NODE_MODELS} <= names


def test_a_peer_grows_with_its_neighbours():
    run = {"algorithm": "dsgd", "task": f"external({BILLION})", "work": "own-loop"}
    ring, star = (estimate("peer", topology=name, **run) for name in ("ring", "star"))
    assert star - ring == (7 - 2) * 4 * BILLION


def test_the_server_stores_moments_only_if_they_are_recorded():
    run = {"algorithm": "diloco", "task": "quadratic(1000)", "work": "local-steps(adamw)"}
    extra = estimate("server", **run) - estimate("server", record={"moments": False}, **run)
    assert extra == pytest.approx(8 * 2 * 2 * 8000, rel=0.01)  # stored, and arriving with a result


def test_frozen_weights_count_once():
    def estimate_worker(width):
        frozen = torch.nn.Linear(width, 4, bias=False).requires_grad_(False)
        model = torch.nn.Sequential(frozen, torch.nn.Linear(4, 2))
        data = torch.utils.data.TensorDataset(torch.ones(16, width), torch.arange(16) % 2)
        task = TorchTask(model, torch.nn.CrossEntropyLoss(), data)
        return estimate("worker", algorithm="pure", task=task)

    assert estimate_worker(110) - estimate_worker(10) == 100 * 4 * 4
