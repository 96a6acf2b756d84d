"""Each pass over an IterableDataset with ``set_epoch`` has its own order."""

import pytest
from torch.utils.data import DataLoader, IterableDataset

from offbeat.runtime.distributed.data.feeds import LoaderFeed


class Stream(IterableDataset):
    """Yields its epoch twice, which it keeps in the attribute ``name``."""

    def __init__(self, name="epoch"):
        self.name = name
        self.set_epoch(0)

    def set_epoch(self, epoch):
        setattr(self, self.name, epoch)

    def __iter__(self):
        return iter([getattr(self, self.name)] * 2)


def take(feed, count):
    return [int(feed.fetch(0)[0]) for _ in range(count)]


@pytest.mark.parametrize("name", ["epoch", "_seed"])
@pytest.mark.parametrize("wrap", [DataLoader, lambda stream: stream], ids=["loader", "bare"])
def test_each_pass_has_the_next_epoch_also_after_a_restart(name, wrap):
    feed = LoaderFeed(wrap(Stream(name)))
    assert take(feed, 5) == [0, 0, 1, 1, 2]
    restarted = LoaderFeed(wrap(Stream(name)))
    restarted.restore(feed.state())
    assert take(restarted, 4) == [2, 2, 3, 3]  # a stream repeats the pass that it was in


def test_a_script_that_sets_the_epoch_keeps_it():
    feed = LoaderFeed(DataLoader(stream := Stream()))
    assert take(feed, 1) == [0]
    stream.set_epoch(7)
    assert take(feed, 5) == [0, 7, 7, 7, 7]
