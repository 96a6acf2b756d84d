"""Meetings: the calls that all ranks make together, such as ``optimizer.averaged()``.

A rank that arrives early keeps taking part in exchanges, which the other ranks may still need.
"""

from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple

import torch

from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.comm.exchange_tracker import ADVICE
from offbeat.runtime.distributed.comm.groups import explaining_lost_store, poll_until_timeout
from offbeat.runtime.distributed.comm.status import Call, RankStatus
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.steppers.base import Stepper

# The store counts the ranks that have made a call. This is added once a rank has skipped the call.
PASSED = 2**32
UNEQUAL_CALLS = (
    "only some ranks have left the loop here, or have called averaged(), synchronize(), close() or "
    "gather_state_dict(). Make these calls on all ranks, at the same step. To leave the loop "
    "early, call optimizer.request_stop() on any rank, and test optimizer.should_stop on all."
)


class Reason(Enum):
    """Why a rank waits for the others."""

    CALL = auto()  # the script has called averaged(), synchronize() or the like
    LOOP_START = auto()
    EPOCH_END = auto()  # the rank has used up its share of an asynchronous epoch
    NO_CALL = auto()  # it has then caught up with ranks that made a call, but has not made the call


class Arrival(NamedTuple):
    """What a rank sends to the others when they meet."""

    reason: Reason
    steps: int  # since the last meeting
    idle_exchanges: int
    note: Any  # the caller's data, which saves it a further collective


class Meetings:
    """Makes all ranks wait for each other, and brings them to the same round.

    Attributes:
        count: How often ``synchronize`` has returned.
        before: Functions to call before each meeting.
        after: Functions to call after each meeting, by purpose. They may make collective calls.
    """

    def __init__(self, context: ReplicaContext, stepper: Stepper, monitor: ScriptMonitor) -> None:
        self._setup = context.setup
        self._connection = context.connection
        self._optimizers = context.optimizers
        self._stepper = stepper
        self._monitor = monitor
        self._steps = 0  # the optimiser's step count at the last meeting
        self.count = 0
        self.before: list[Callable[[], None]] = []
        self.after: dict[str, Callable[[], None]] = {}

    def set_steps(self, steps: int) -> None:
        """Set the optimiser's step count to a value on which all ranks agree."""
        self._optimizers.steps = self._steps = steps

    def synchronize(
        self, make_note: Callable[[], Any] = tuple, reason: Reason = Reason.CALL
    ) -> list[Any]:
        """Wait until all ranks have called this, and return each rank's result of ``make_note``."""
        if not self.do_all_call(is_optional=False):
            self._connection.board.fail_on_all_ranks(UNEQUAL_CALLS)
        arrivals = self.meet(reason, make_note)
        while any(arrival.reason is Reason.EPOCH_END for arrival in arrivals):
            arrivals = self.meet(reason, make_note)  # those ranks catch up, and make this call too
        if any(arrival.reason is not reason for arrival in arrivals):
            raise ConfigError(UNEQUAL_CALLS)
        self.count += 1
        self._monitor.set_out_of_step(self._monitor.is_in_batch)
        return [arrival.note for arrival in arrivals]

    def do_all_call(self, is_optional: bool) -> bool:
        """Return whether all ranks make this call between the same two steps of ``batches()``.

        The result is False as soon as another rank is known to have gone past this place. Outside a
        loop of ``batches()``, it is always True.
        """
        monitor, board = self._monitor, self._connection.board
        if monitor.loop != "batches()":
            return True
        if monitor.is_in_batch:
            board.fail_on_all_ranks(
                "batches(): averaged(), synchronize(), state_dict() and close() are collective "
                "calls, but the ranks take unequal numbers of batches. Move them behind the loop "
                "over the batches."
            )
        call = Call(board.own.run_step, board.own.collectives, self.count)
        field = "optional_call" if is_optional else "call"
        added = int(getattr(board.own, field) != call)  # a rank may save twice at one place
        setattr(board.own, field, call)
        board.publish()
        store, key = self._connection.store, f"{field}/{call}"
        timeout_s = self._connection.exchanges.timeout_s
        with self._connection.transport.waiting_for(None), explaining_lost_store():
            for _ in poll_until_timeout(timeout_s):
                board.raise_failure()
                passed, callers = divmod(store.add(key, added), PASSED)
                added = 0
                if passed or callers == len(self._connection.all_ranks):
                    return not passed
                absent = (
                    status for status in board.read_watched() if getattr(status, field) != call
                )
                if any(_has_passed(status, call) for status in absent):
                    store.add(key, PASSED)
                    return False
        raise ComputeError(f"the other ranks did not arrive within {timeout_s:.0f} s. {ADVICE}")

    def meet(self, reason: Reason, make_note: Callable[[], Any] = tuple) -> list[Arrival]:
        """Wait for all ranks, taking part in their exchanges, and return their arrivals."""
        connection, stepper = self._connection, self._stepper.current
        self._monitor.allow_collectives()
        # The node's new vectors must be writable after an evaluation in inference mode.
        with connection.communicating(), torch.inference_mode(False):
            for function in self.before:
                function()
            stepper.settle()
            idle = connection.exchanges.wait_for_all(stepper.join_exchange, stepper.poll_meeting)
            stepper.finish_meeting()
            own = Arrival(reason, self._optimizers.steps - self._steps, idle, make_note())
            with connection.transport.waiting_for(None):
                arrivals = connection.ranks.gather(own)
            for function in list(self.after.values()):
                function()
        taken = [arrival.steps for arrival in arrivals]
        is_warming_up = self._steps + min(taken) < self._setup.warmup_steps
        self.set_steps(self._steps + max(taken))  # all end their rounds at the same steps again
        if any(arrival.reason is Reason.NO_CALL for arrival in arrivals):
            raise ConfigError(f"epoch(): {UNEQUAL_CALLS}")
        if len({(arrival.steps, arrival.idle_exchanges) for arrival in arrivals}) > 1:
            self._report_unequal_steps(taken, self._setup.averages_gradients or is_warming_up)
        return arrivals

    def _report_unequal_steps(self, taken: list[int], averages: bool) -> None:
        text = "the ranks have had unequal numbers of batches, and have taken %s steps."
        if averages:
            raise ConfigError(
                f"{text % taken} allreduce needs every backward pass on every rank. Give all the "
                "same number of batches, as DistributedSampler does, or use a gossip method."
            )
        has_counts = getattr(self._setup.method, "step_counts", None)
        if not (self._monitor.loop or has_counts):
            text += " Those with fewer made up for them with steps of zero."
            self._connection.warn_on_first_rank(text, taken)


def _has_passed(status: RankStatus, call: Call) -> bool:
    """Return whether a rank that has not announced ``call`` is beyond its place in the script."""
    if status.run_step > call.run_step or status.collectives > call.collectives:
        return True
    if status.lacks_job and status.run_step == call.run_step:  # it waits inside the next step
        return True
    return status.has_ended or status.call == call
