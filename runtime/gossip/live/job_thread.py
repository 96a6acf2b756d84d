"""A background thread for the jobs of a gossip node."""

import threading
from collections.abc import Callable
from queue import SimpleQueue


class JobThread(threading.Thread):
    """Runs the jobs of nodes that must pass on messages while they compute.

    It is a daemon, so a stuck job cannot keep its process alive.

    Args:
        on_error: Receives what a job raises, after which the thread ends.
    """

    def __init__(self, on_error: Callable[[Exception], None]) -> None:
        super().__init__(daemon=True)
        self._on_error = on_error
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()

    def submit(self, job: Callable[[], None]) -> None:
        """Queue a job. The first one starts the thread."""
        self._jobs.put(job)
        if self.ident is None:
            self.start()

    def run(self) -> None:
        """Run the queued jobs until ``finish`` is called."""
        try:
            while (job := self._jobs.get()) is not None:
                job()
        except Exception as error:
            self._on_error(error)

    def finish(self) -> None:
        """Wait for the queued jobs, and end the thread."""
        self._jobs.put(None)
        if self.ident is not None:
            self.join()
