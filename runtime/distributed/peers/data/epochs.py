"""Implements ``optimizer.epoch`` under ``offbeat launch``, as one ``batches`` call per step."""

from collections.abc import Iterable, Iterator
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.data.feeds import SamplerFeed, find_length
from offbeat.runtime.distributed.loop.schedule import Schedule
from offbeat.runtime.distributed.peers.data.dealer import LedgerDealer
from offbeat.runtime.distributed.replica import Replica


def iterate_steps(
    replica: Replica, loader: Iterable[Any], schedule: Schedule, steps: int | None
) -> Iterator[Any]:
    """Yield this machine's shares of an epoch's steps. ``optimizer.epoch`` has the arguments."""
    replica.check_may_train("epoch()")
    loop, status = replica.loop, replica.connection.board.own
    if (length := steps or find_length(loader)) is None:
        raise ConfigError(
            "epoch(): the loader has no length, so the machines cannot share its batches. Pass "
            "steps, the number of batches that each would take under DDP."
        )
    is_shared = isinstance(loop.position.make_feed(loader), SamplerFeed)
    if not is_shared:  # else all machines have the same length
        assert isinstance(loop.dealer, LedgerDealer)
        loop.team.check_present()
        loop.check_may_continue("epoch()")
        loop.join(may_jump=False)
        length = loop.dealer.epoch_lengths.agree(length, is_given=steps is not None)
    loop.position.begin_epoch(length)
    history = loop.position.epochs  # it counts the batches of all nodes, as under torchrun
    done = history.taken * length // history.total if history.taken < history.total else 0
    for step in range(done, length):
        history.nodes, history.total = 1, length
        history.taken = history.scheduled = step
        for batch in loop.iterate_step(loader, None):
            steps_before = status.steps
            yield batch
            if status.steps == steps_before and (schedule.is_used or not replica.setup.is_timed):
                raise ConfigError(
                    "epoch(): a batch has ended without optimizer.step(), but under offbeat launch "
                    "each is a step of the run. To accumulate gradients, train in "
                    "optimizer.batches(loader, accumulate=...)."
                )
        schedule.advance_to(schedule.steps + 1)
        history.taken = history.scheduled = step + 1
        if loop.position.should_stop:
            break
    if history.taken >= history.total:
        loop.position.end_epoch()
        history.total = history.taken = history.scheduled = 0
