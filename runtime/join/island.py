"""Processes of ``torch.distributed`` that hold one model, and take part in a run as one."""

import sys
from collections.abc import Callable
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.runtime.compute.flat import FlatParameters
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import Source
from offbeat.runtime.join.process_group import Bond, portable
from offbeat.runtime.join.sharded_params import Spread

GO, OVER, REPLACED, RAISED = range(4)  # what follows a step


def seated(
    module: Any,
    made: Callable[[FlatParameters], Source],
    bf16: bool,
    owns: bool,
    group: Any,
    silence_s: float,
    save_frozen: bool = True,
) -> tuple[FlatParameters, Source]:
    """The parameters of a loop, and who gives it jobs.

    Args:
        module: of the loop.
        made: makes who gives jobs to a process that is alone, or speaks for others.
        bf16, owns, save_frozen: see ``FlatParameters`` and ``Spread``.
        group: those that hold the model together; None: all, where ``torch.distributed`` runs.
        silence_s: after which one of them is gone.
    """
    import torch.distributed as dist

    if not (dist.is_available() and dist.is_initialized()):
        if group is not None:
            raise ConfigError("group is one of torch.distributed, which is not initialised here")
        alone = True
    else:
        group = dist.group.WORLD if group is None else group
        if dist.get_rank(group) < 0:
            raise ConfigError("this process is not in the group that it gives to join")
        alone = dist.get_world_size(group) == 1
    if alone:
        flat = FlatParameters(module, bf16, save_frozen)
        return flat, made(flat)
    bond = Bond(group, silence_s)
    try:
        spread = Spread(module, bf16, owns, bond, save_frozen)
        return spread, Island(bond, spread, made)
    except BaseException:
        bond.leave(failed=True)
        raise


class Island(Source):
    """The source of one process of an island.

    The first process speaks for all; the others do what it was told.  All call the same methods in
    the same order, as they make the same steps.

    Args:
        bond: between the processes.
        spread: their model.
        made: makes the source of the one that speaks.
    """

    def __init__(
        self, bond: Bond, spread: Spread, made: Callable[[FlatParameters], Source]
    ) -> None:
        self._bond, self._spread = bond, spread
        self._job: Job | None = None
        self._next = GO  # what follows the step that was made
        self._inner = bond.agreed(lambda: made(spread) if bond.speaks else None)
        spread.begin = None
        if self._inner is not None:
            bond.lost = self._inner.abandon

    def start(self) -> None:
        if self._inner is not None:
            self._inner.start()

    def _told(self, say: Callable[[Source], Any]) -> Any:
        """What the speaker's source says, or the error that it raises, everywhere."""
        if self._inner is None:
            if isinstance(word := self._bond.told(), BaseException):
                raise word
            return word
        try:
            word = say(self._inner)
        except BaseException as error:
            self._bond.told(portable(error))
            raise
        return self._bond.told(word)

    @property
    def over(self) -> bool:
        """See ``Source``; asked once a step, by all processes."""
        said, failure = GO, None
        if self._inner is not None:
            try:
                said = self._look(self._inner)
            except BaseException as error:
                said, failure = RAISED, error
        self._next = self._bond.number(said)
        if self._next == RAISED:

            def again(inner: Source) -> None:
                assert failure is not None
                raise failure

            self._told(again)
        if self._next == OVER:
            self._end()
        return self._next == OVER

    def _look(self, inner: Source) -> int:
        assert self._job is not None
        return OVER if inner.over else REPLACED if inner.is_superseded(self._job) else GO

    def is_superseded(self, job: Job) -> bool:
        return self._next == REPLACED

    def next_job(self, patience_s: float | None) -> Job | None:
        """See ``Source``; from now on all have the speaker's buffers, too."""

        def ask(inner: Source) -> Any:
            self._job = job = inner.next_job(patience_s)
            return job and (job.serial, job.worker, job.step, job.shard, job.draw, job.steps)

        if (said := self._told(ask)) is None:
            self._end()
            return None
        self._spread.level()
        if self._inner is None:
            serial, worker, step, *rest = said
            nothing: Any = None  # the model is with the speaker
            self._job = Job(serial, worker, serial, nothing, step).addressed(*rest)
        return self._job

    def _end(self) -> None:
        self._spread.level()
        self._bond.part()

    @property
    def delivered(self) -> bool:
        return self._inner is not None and self._inner.delivered

    def send_result(self, job: Job) -> None:
        """See ``Source``; its loss is the mean of what the processes say."""
        losses = [loss for loss in self._bond.heard(job.loss) if loss is not None]
        if self._inner is not None:
            job.loss = sum(losses) / len(losses) if losses else None
            self._inner.send_result(job)
        self._job = None  # and its model, once it is sent

    def abandon(self, error: BaseException) -> None:
        if self._inner is not None:
            self._inner.abandon(error)

    def leave(self, why: str) -> None:
        """See ``Source``; a process that fails, or leaves alone, takes the others with it."""
        try:
            self._bond.leave(failed=sys.exception() is not None)
        finally:
            if self._inner is not None:
                failure = self._bond.failure
                self._inner.leave(why if failure is None else f"{why}; {failure}")
