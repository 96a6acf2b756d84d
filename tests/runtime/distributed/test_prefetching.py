"""While a script computes one list of micro-batches, its loader's workers load the next."""

import multiprocessing
import time

import pytest
import torch
from torch.utils.data import DataLoader

import offbeat

SAMPLES = 1000
LIMIT_S = 60


class WrappedLoader(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


def train_and_wait_for_workers(rank, kind):
    multiprocessing.current_process().daemon = False  # or a rank of the pool has no workers
    data, loads = range(SAMPLES), multiprocessing.RawArray("i", SAMPLES)

    def collate(rows):
        loads[rows[0]] += 1
        return rows[0]

    options = {"num_workers": 2, "multiprocessing_context": "fork", "collate_fn": collate}
    if kind == "shared":
        options["batch_sampler"] = offbeat.SharedBatchSampler(data, 1, shuffle=False)
    loader = (WrappedLoader if kind == "wrapped" else DataLoader)(data, **options)
    model, used = torch.nn.Linear(1, 1), []
    with offbeat.DistributedOptimizer(model, None, "allreduce") as optimizer:
        for count in (9, 9) if kind == "wrapped" else (9, 9, 16, 16):
            for group in optimizer.batches(loader, accumulate=count):
                used += group
                end_s = time.monotonic() + LIMIT_S
                while sum(loads) < len(used) + count:
                    assert time.monotonic() < end_s, "the workers rest"
                    time.sleep(0.01)
                model(torch.ones(1)).backward()
                optimizer.step()
        expected = data[rank :: optimizer.world_size] if kind == "shared" else data
    assert used == list(expected[: len(used)])
    assert sum(loads) <= len(used) + count + 1  # none was loaded in vain
    assert loader.prefetch_factor == 2


@pytest.mark.each(2)
@pytest.mark.parametrize("kind", ["shared", "own", "wrapped"])
def test_the_workers_are_a_whole_share_ahead(kind, pool):
    pool.run(train_and_wait_for_workers, kind)
