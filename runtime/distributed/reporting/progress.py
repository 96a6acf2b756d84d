"""A thread that copies a training loop's progress to its ``RunLog``, so that no step waits."""

import atexit
import logging
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from offbeat.core import clock
from offbeat.core.errors import OffbeatError
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.run.loop_evaluations import Evaluation

if TYPE_CHECKING:
    from offbeat.runtime.distributed.reporting.run_log import RunLog

log = logging.getLogger("offbeat")

INTERVAL_S = 1.0
MAX_UNWRITTEN = 4096  # evaluations that wait for a slow folder


class Progress(NamedTuple):
    """The run's step, its machines, and the arguments of ``RunLog.add_event`` for new events."""

    step: int
    statuses: Mapping[str, RankStatus]
    events: Sequence[tuple[str, str, str, int]] = ()


class ProgressWriter:
    """Writes what ``read`` returns to ``run_log``, until it is closed or the script ends."""

    def __init__(self, run_log: "RunLog", read: Callable[[], Progress]) -> None:
        self.run_log = run_log
        self.read = read
        self._has_warned = False
        self._lock = threading.Lock()
        self._unwritten: deque[tuple[Progress, Evaluation | None]] = deque(maxlen=MAX_UNWRITTEN)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="offbeat log", daemon=True)
        self._thread.start()
        atexit.register(self._close_at_exit)

    def note_evaluation(self, step: int) -> None:
        """Note that all ranks have met for an evaluation, whose time is now."""
        self._read_progress(Evaluation(step, clock.read_s()))

    def _read_progress(self, evaluation: Evaluation | None = None) -> None:
        with self._lock, self._warning_of_errors():  # the counters must be queued in their order
            self._unwritten.append((self.read(), evaluation))

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            self._write()

    def _write(self) -> None:
        self._read_progress()
        while self._unwritten:
            progress, evaluation = self._unwritten.popleft()
            with self._warning_of_errors():
                for event in progress.events:
                    self.run_log.add_event(*event)
                sent = {name: one.bytes_sent for name, one in progress.statuses.items()}
                self.run_log.write(progress.step, progress.statuses, sent, evaluation)

    @contextmanager
    def _warning_of_errors(self) -> Iterator[None]:
        try:
            yield
        except OffbeatError as error:
            if not self._has_warned:
                log.warning("log_to(): the run's records are behind: %s", error)
            self._has_warned = True

    def stay_open_at_exit(self) -> None:
        """Leave ``close`` to a later exit handler, which knows how the script has ended."""
        atexit.unregister(self._close_at_exit)

    def close(self, is_finished: bool) -> None:
        """Write once more, and close the log."""
        self.stay_open_at_exit()
        self._stopped.set()
        self._thread.join()
        self._write()
        self.run_log.close(is_finished)

    def _close_at_exit(self) -> None:
        self.close(is_finished=not hasattr(sys, "last_value"))
