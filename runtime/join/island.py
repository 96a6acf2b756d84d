"""Islands: ``torch.distributed`` processes that hold one model and join a run as one worker.

The ranks compare a checksum after each job, since nothing else reveals a model that lacks DDP.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, NoReturn, cast

from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.runtime.compute.flat import JobExchange
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.compute.source import Source
from offbeat.runtime.join.process_group import ProcessGroupMonitor, make_picklable
from offbeat.runtime.join.sharded_params import ShardedExchange

if TYPE_CHECKING:
    from torch import nn
    from torch.distributed import ProcessGroup

CONTINUE, OVER, SUPERSEDED, RAISED = range(4)  # what the leader broadcasts after each step


def make_island(
    module: nn.Module,
    make_source: Callable[[JobExchange], Source],
    bf16: bool,
    owns: bool,
    group: ProcessGroup | None,
    timeout_s: float,
    save_frozen: bool = True,
) -> tuple[JobExchange, Source]:
    """Return the parameters and the job source of a loop, alone or as part of an island.

    Args:
        module: The loop's model.
        make_source: Creates the source of a single process, or of an island's leader.
        bf16: Whether results are sent as bfloat16.
        owns: Whether received models may be overwritten.
        group: The processes that hold the model; None for all of ``torch.distributed``.
        timeout_s: How long one of them may be unresponsive.
        save_frozen: Whether frozen parameters and large buffers are sent to the run.
    """
    import torch.distributed as dist

    if dist.is_available() and dist.is_initialized():
        group = dist.group.WORLD if group is None else group
        if dist.get_rank(group) < 0:
            raise ConfigError("this process is not in the group that it passed to join")
    elif group is not None:
        raise ConfigError("a group was passed to join, but torch.distributed is not initialised")
    if group is None or (dist.get_world_size(group) == 1 and not _is_distributed(module)):
        parameters = JobExchange(module, bf16, save_frozen)
        return parameters, make_source(parameters)
    monitor = ProcessGroupMonitor(group, timeout_s)
    try:
        distributed = ShardedExchange(module, bf16, owns, monitor, save_frozen)
        return distributed, Island(monitor, distributed, make_source)
    except BaseException:
        monitor.leave(failed=True)
        raise


def _is_distributed(module: nn.Module) -> bool:
    """Return whether the module has DTensors, which FSDP may have swapped out for the moment."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is not None and any(isinstance(part, fsdp.FSDPModule) for part in module.modules()):
        return True
    return any(hasattr(parameter, "device_mesh") for parameter in module.parameters())


class Island(Source):
    """The job source of one process of an island.

    The first process, the leader, talks to the run and broadcasts what it learns. The methods are
    collective: all processes call them in the same order, because they make the same steps.

    Args:
        group: Connects the processes.
        parameters: Their model.
        make_source: Creates the leader's own source.
    """

    def __init__(
        self,
        group: ProcessGroupMonitor,
        parameters: ShardedExchange,
        make_source: Callable[[JobExchange], Source],
    ) -> None:
        self._group = group
        self._parameters = parameters
        self._job: Job | None = None
        self._last_code = CONTINUE
        self._inner = group.call_collectively(
            lambda: make_source(parameters) if group.is_leader else None
        )
        parameters.initial = None  # free it
        if self._inner is not None:
            group.on_failure = self._inner.abandon

    def start(self) -> None:
        if self._inner is not None:
            self._inner.start()

    def _ask_leader[T](self, query: Callable[[Source], T]) -> T:
        """Call ``query`` on the leader's source; return its result, or raise, in all processes."""
        if self._inner is None:
            outcome = self._group.broadcast()
            if isinstance(outcome, BaseException):
                raise outcome
            return cast(T, outcome)
        try:
            result = query(self._inner)
        except BaseException as error:
            self._group.broadcast(make_picklable(error))
            raise
        self._group.broadcast(result)
        return result

    @property
    def over(self) -> bool:
        """Whether the run has ended. All processes read it once per step."""
        code = CONTINUE
        failure = None
        if self._inner is not None:
            try:
                code = self._check_run(self._inner)
            except BaseException as error:
                code = RAISED
                failure = error
        self._last_code = self._group.broadcast_int(code)
        if self._last_code == RAISED:

            def reraise(inner: Source) -> NoReturn:
                assert failure is not None
                raise failure

            self._ask_leader(reraise)
        if self._last_code == OVER:
            self._end()
        return self._last_code == OVER

    def _check_run(self, inner: Source) -> int:
        assert self._job is not None
        if inner.over:
            return OVER
        return SUPERSEDED if inner.is_superseded(self._job) else CONTINUE

    def is_superseded(self, job: Job) -> bool:
        return self._last_code == SUPERSEDED

    def next_job(self, timeout_s: float | None) -> Job | None:
        """Wait for the leader's next job, and give all processes the leader's buffers."""

        def receive(inner: Source) -> tuple[int, int, int, int, int, int] | None:
            self._job = job = inner.next_job(timeout_s)
            if job is None:
                return None
            return job.serial, job.worker, job.step, job.shard, job.draw, job.steps

        fields = self._ask_leader(receive)
        if fields is None:
            self._end()
            return None
        self._parameters.sync_buffers()
        if self._inner is None:
            serial, worker, step, shard, draw, steps = fields
            no_model = cast(NDArray, None)  # only the leader has it
            self._job = Job(serial, worker, serial, no_model, step).set_input(shard, draw, steps)
        return self._job

    def _end(self) -> None:
        self._parameters.sync_buffers()
        self._group.finish()

    @property
    def delivered(self) -> bool:
        return self._inner is not None and self._inner.delivered

    def send_result(self, job: Job) -> None:
        """Send the result from the leader, with the mean of all processes' losses."""
        losses = [loss for loss in self._group.all_gather(job.loss) if loss is not None]
        if self._inner is not None:
            job.loss = sum(losses) / len(losses) if losses else None
            self._inner.send_result(job)
        self._job = None  # so that its model is freed once the result is sent

    def abandon(self, error: BaseException) -> None:
        if self._inner is not None:
            self._inner.abandon(error)

    def leave(self, why: str) -> None:
        """Leave the run. A process that fails or leaves alone ends the whole island."""
        try:
            self._group.leave(failed=sys.exception() is not None)
        finally:
            if self._inner is not None:
                failure = self._group.failure
                self._inner.leave(why if failure is None else f"{why}; {failure}")
