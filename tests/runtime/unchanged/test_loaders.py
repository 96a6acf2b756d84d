"""Each backward pass gets the size of its own batch, however the script reads its loader."""

from itertools import batched, chain, pairwise

import pytest
from torch.utils.data import DataLoader

from offbeat.runtime.unchanged.loaders import BatchSize, LoaderWatch

SIZES = [8, 8, 8, 4, 4, 12, 6, 6, 4, 2]  # that the balance has planned


class WatchedPass:
    __module__ = DataLoader.__module__  # only torch's own iterators are resized

    def __init__(self, watch, loader):
        self.watch = watch
        self.indices = watch.begin_pass(self, loader, iter(loader.batch_sampler))
        self.indices.planned = {position: [0] * size for position, size in enumerate(SIZES)}

    def __iter__(self):
        return self

    def __next__(self):
        return self.watch.fetch_batch(lambda _: next(self.indices), self)


def read_ahead(batches):
    return (now for now, _ in pairwise(chain(batches, [None])))


def read_steps(batches):
    return chain.from_iterable(batched(batches, 3, strict=False))


READERS = {
    "plain": iter,
    "one ahead": read_ahead,
    "steps": read_steps,
    "steps and one ahead": lambda batches: read_steps(read_ahead(batches)),
}
SEEN_SIZES = {"whole": lambda size: size, "halves": lambda size: size // 2, "none": lambda _: None}


def check_epochs(reader, seen, skipped=(), passes=1):
    watch, loader = LoaderWatch(), DataLoader(range(75), 8)
    for _ in range(2):
        for position, batch in enumerate(READERS[reader](WatchedPass(watch, loader))):
            for _ in range(0 if position in skipped else passes):
                watch.use_batch(SEEN_SIZES[seen](len(batch)))
                assert watch.training.size == BatchSize(len(batch), min(75 - 8 * position, 8))


@pytest.mark.parametrize("seen", SEEN_SIZES)
@pytest.mark.parametrize("reader", READERS)
def test_a_batch_has_its_size_however_far_the_script_reads_ahead(reader, seen):
    check_epochs(reader, seen)


@pytest.mark.parametrize("seen", SEEN_SIZES)
@pytest.mark.parametrize("reader", ["plain", "one ahead"])
@pytest.mark.parametrize("habit", [{"skipped": (2, 5, 9)}, {"passes": 2}], ids=str)
def test_it_also_has_it_after_a_skipped_or_a_repeated_batch(reader, seen, habit):
    check_epochs(reader, seen, **habit)


def test_the_input_shows_the_size_if_the_script_has_skipped_its_first_batches():
    check_epochs("plain", "whole", skipped=(0, 1))
