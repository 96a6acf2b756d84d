"""Each worker's own order of the data."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, WeightedRandomSampler

from offbeat.integrations.shuffling import reseed_samplers

DATA = range(50)
SHUFFLED = {
    "shuffle": lambda: {"shuffle": True},
    "generator": lambda: {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
    "weighted": lambda: {"sampler": WeightedRandomSampler([1.0] * 50, 50)},
    "distributed": lambda: {"sampler": DistributedSampler(DATA, num_replicas=1, rank=0)},
}
FIXED = {
    "sequential": lambda: {},
    "indices": lambda: {"sampler": [3, 1, 2]},
    "divided by the user": lambda: {"sampler": DistributedSampler(DATA, num_replicas=2, rank=1)},
}


def draw_order(options, worker):
    torch.manual_seed(0)
    loader = DataLoader(DATA, 5, **options())
    if worker is not None:
        reseed_samplers({"train": [loader]}, worker)
    return tuple(torch.cat(list(loader)).tolist())


@pytest.mark.parametrize("kind", SHUFFLED)
def test_shuffled_data_has_a_repeatable_order_per_worker(kind):
    orders = [draw_order(SHUFFLED[kind], worker) for worker in (None, 0, 1, 2, 2)]
    assert orders[0] == orders[1] != orders[2] != orders[3] == orders[4]


@pytest.mark.parametrize("kind", FIXED)
def test_an_order_that_the_user_chose_is_kept(kind):
    assert draw_order(FIXED[kind], 1) == draw_order(FIXED[kind], None)
