"""A thread that acts for a script that is busy or blocked, and fetches the other ranks' notices.

This is not the round thread of ``rounds/``. It serves every method, and uses the script's own
process group.
"""

import atexit
import logging
import threading
import time
import weakref
from types import FrameType

import torch
import torch.distributed as dist

from offbeat.core import clock
from offbeat.core.errors import ComputeError, ConfigError, OffbeatError
from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.comm.collectives import find_blocking_call
from offbeat.runtime.distributed.comm.connection import GroupConnection
from offbeat.runtime.distributed.comm.exchange_tracker import ADVICE, START
from offbeat.runtime.distributed.comm.groups import find_shortest_pause_s
from offbeat.runtime.distributed.comm.status import MAX_REFRESH_S, MIN_REFRESH_S
from offbeat.runtime.distributed.comm.thread_device import select_device_for_thread
from offbeat.runtime.distributed.steppers.base import RoundStepper, Stepper

log = logging.getLogger("offbeat")

STALL_POLL_S = 0.5
WARN_AFTER_S = 60.0
JOIN_S = 5.0  # how long stopping waits for an exchange of the thread

_running: "weakref.WeakSet[BackgroundThread]" = weakref.WeakSet()


class BackgroundThread:
    """Makes up for skipped steps, fetches notices and logs long waits, until it is stopped.

    The thread holds only a weak reference to this object, so it also ends when the object is freed.
    """

    def __init__(
        self, connection: GroupConnection, stepper: Stepper, monitor: ScriptMonitor
    ) -> None:
        self._connection = connection
        self._stepper = stepper
        self._monitor = monitor
        self._rank = dist.get_rank()
        self._is_alone_in_emulation = clock.is_emulated() and len(connection.all_ranks) == 1
        self._script = threading.get_ident()
        self._last_call: FrameType | None = None  # the collective that blocked the last poll
        self._stalled_polls = 0
        self._due_s: dict[str, float] = {}
        self._stopped = threading.Event()
        device = connection.transport.model_device
        self._thread = threading.Thread(
            target=_run,
            args=(weakref.ref(self), self._stopped, find_shortest_pause_s(), device),
            name="offbeat",
            daemon=True,
        )
        self._thread.start()
        _running.add(self)

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()
        self._thread.join(JOIN_S)

    def _is_due(self, job: str, interval_s: float) -> bool:
        if (now_s := time.monotonic()) < self._due_s.get(job, 0.0):
            return False
        self._due_s[job] = now_s + interval_s
        return True

    def poll(self) -> float:
        """Run the jobs that are due, and return the seconds until the next call."""
        board = self._connection.board
        try:
            if self._monitor.loop:
                if self._is_due("notices", board.refresh_interval_s):
                    board.refresh(self._connection.thread_store)
                    self._monitor.check_batch()
            elif self._is_due("stalls", STALL_POLL_S):
                self._relay_skipped_steps()
            if self._is_due("warning", WARN_AFTER_S / 2):
                self._warn_of_long_wait()
            self._make_room()
        except ConfigError as error:  # keep running: other ranks may need more rounds to reach it
            board.failure = error
        except Exception as error:  # the script raises it at its next step or wait
            log.info("the background thread of rank %d has failed", self._rank, exc_info=True)
            wrapped = ComputeError(f"the background thread has failed: {error!r}")
            board.failure = board.failure or (error if isinstance(error, OffbeatError) else wrapped)
            self._stopped.set()
        if self._is_alone_in_emulation:
            return MAX_REFRESH_S  # no other rank posts notices, and many machines share the cores
        return MIN_REFRESH_S if self._monitor.loop else STALL_POLL_S

    def _make_room(self) -> None:
        lock = self._connection.lock
        if self._monitor.loop and lock.acquire(blocking=False):  # else the script is at a step
            try:
                self._stepper.make_room()
            finally:
                lock.release()

    def _relay_skipped_steps(self) -> None:
        """End the deadlock of a script that has skipped a step, and waits in its own collective.

        The other ranks wait for this rank's round, and will reach that collective only afterwards.
        So this thread takes part in the round. On NCCL the host does not wait inside the
        collective, and this cannot help.
        """
        connection, stepper = self._connection, self._stepper.current
        if connection.transport.device.type != "cpu" or connection.ranks.is_in_island:
            return
        if not isinstance(stepper, RoundStepper) or not stepper.relays_skipped_steps:
            return
        # The others also begin a round just after the collective has ended for them. So the stall
        # must last from one poll to the next, and only a long one is served at full speed.
        call = find_blocking_call(self._script)
        if call and not (connection.is_usable and connection.exchanges.find_missed_exchange()):
            call = None
        is_still_blocked = call is not None and call is self._last_call
        self._stalled_polls = self._stalled_polls + 1 if is_still_blocked else 0
        self._last_call = call
        if not (self._stalled_polls and connection.lock.acquire(blocking=False)):
            return
        try:
            for _ in range(self._stalled_polls**2):
                kind = connection.exchanges.find_missed_exchange()
                if kind is None or find_blocking_call(self._script) is not call:
                    break
                if kind != START:
                    connection.warn_once(
                        "rank %d has skipped a step that the others took, and made up for it with "
                        "a step of zero after a delay. To skip a batch at once, and on NCCL, call "
                        "zero_grad() and then step().",
                        self._rank,
                    )
                stepper.relay_exchange(kind)
        finally:
            connection.lock.release()

    def _warn_of_long_wait(self) -> None:
        waiting = self._connection.transport.waiting
        if waiting is None:
            return
        since_s, ranks = waiting
        if (waited_s := clock.read_s() - since_s) > WARN_AFTER_S:
            text = "rank %d has waited %.0f s for ranks %s. %s"
            log.warning(text, self._rank, waited_s, ranks, ADVICE)


def _run(
    reference: "weakref.ref[BackgroundThread]",
    stopped: threading.Event,
    shortest_s: float,
    device: torch.device,
) -> None:
    # The thread uses the script's tensors, so a separate stream would race with the script's work.
    select_device_for_thread(device)
    while not stopped.is_set() and (owner := reference()) is not None:
        pause_s = owner.poll()
        del owner
        stopped.wait(max(pause_s, shortest_s))


@atexit.register
def _stop_all() -> None:
    """Stop all threads, because a daemon thread inside torch at exit would abort the process."""
    for thread in list(_running):
        thread.stop()
