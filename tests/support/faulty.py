"""Tasks that fail on purpose and leave a marker file each time."""

import os
import signal
import time
from pathlib import Path

from offbeat.workers.tasks import quadratic


class Faulty:
    """A quadratic whose chosen gradients trigger a fault a limited number of times.

    Args:
        faults: (worker, draw) -> the fault ("die", "raise" or "sleep") and its maximum count.
        marks: The folder in which each triggered fault leaves a file.
    """

    spec, better = None, {"deaths": "higher"}

    def __init__(self, marks, faults, workers=8, dim=5):
        self.inner = quadratic(dim, workers=workers, noise=0.3, seed=2)
        self.workers, self.dim = workers, dim
        self.marks, self.faults = Path(marks), faults

    def initial(self, seed):
        return self.inner.initial(seed)

    def evaluate(self, x):
        return self.inner.evaluate(x) | {"deaths": self.happened("die")}

    def gradient(self, x, worker, draw):
        for place in zip(worker.tolist(), draw.tolist(), strict=True):
            if place in self.faults:
                self._happen(place, *self.faults[place])
        return self.inner.gradient(x, worker, draw)

    def _happen(self, place, what, most):
        for number in range(most):
            mark = self.marks / f"{what}-{place[0]}-{place[1]}-{number}"
            try:
                mark.touch(exist_ok=False)
            except FileExistsError:
                continue
            if what == "die":
                os.kill(os.getpid(), signal.SIGKILL)
            if what == "raise":
                raise ZeroDivisionError(f"division at {place}")
            time.sleep(1.0)

    def happened(self, what):
        return len(list(self.marks.glob(f"{what}-*")))


class Straggling(Faulty):
    """The second of two workers ends its first job only after the first starts ``lead`` jobs."""

    def __init__(self, marks, lead):
        super().__init__(marks, {}, workers=2)
        self.lead, self.driver = lead, os.getpid()

    def gradient(self, x, worker, draw):
        if os.getpid() == self.driver:  # it only checks the task
            return super().gradient(x, worker, draw)
        if 0 in worker:
            (self.marks / f"job-{draw[0]}").touch()
        end_s = time.monotonic() + 120
        while 1 in worker and self.happened("job") < self.lead:
            assert time.monotonic() < end_s, "the first worker waits for the straggler"
            time.sleep(0.01)
        return super().gradient(x, worker, draw)
