"""Runs each measurement and each trial once, within a budget.

Results are stored with their cost. A command that is started again charges the stored costs, so it
makes the same decisions until it comes to something that is missing.
"""

import json
import math
from collections.abc import Callable
from time import perf_counter

from offbeat.core.errors import Diverged
from offbeat.core.state import hash_state
from offbeat.runtime.advice.workload import Setting, Workload
from offbeat.runtime.api import api
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.divergence import describe_divergence
from offbeat.runtime.studies.cell import summarize_result
from offbeat.runtime.studies.lines import (
    VERSION,
    CellsFile,
    Line,
    Table,
    decode_line,
    encode_line,
    read_cells,
    start_line,
)

LOSSES = "validation_loss", "test_loss", "loss"  # the first that a task has is its quality

Progress = Callable[[float, str], None]  # receives the share of the budget, and the present work


class OutOfTime(Exception):
    """The budget, or the share of it that a stage may use, is spent."""


class Trials:
    """The stored results of a workload.

    Attributes:
        spent_s: The cost of all results that were asked for so far.
        limit_s: No trial starts once that much is spent.
    """

    def __init__(
        self, workload: Workload, file: CellsFile, budget_s: float, progress: Progress
    ) -> None:
        self.workload = workload
        self.budget_s = budget_s
        self.limit_s = math.inf
        self.spent_s = 0.0
        self._file = file
        self._progress = progress
        self._identity = workload.describe_identity()
        self._stored = read_cells(file.path.parent)
        self._charged: set[str] = set()

    def measure(self, label: str, settings: Table, compute: Callable[[], Line]) -> Line:
        """Return the stored line of ``settings``, or compute and store it."""
        inputs = [VERSION, self._identity, files.rewrite_paths(settings, files.hash_option)]
        key = hash_state(json.dumps(inputs, sort_keys=True))
        if key in self._charged:
            return self._stored[key]
        if self.spent_s >= self.limit_s:
            raise OutOfTime
        if key not in self._stored:
            self._progress(min(1.0, self.spent_s / self.budget_s), label)
            start_s = perf_counter()
            line = start_line(key, settings) | compute()
            text = encode_line(line | {"wall_s": perf_counter() - start_s})
            self._file.add(text)
            self._stored[key] = decode_line(text)
        self._charged.add(key)
        self.spent_s += self._stored[key]["wall_s"]
        return self._stored[key]

    def train(self, setting: Setting, steps: int, seed_offset: int = 0) -> Line:
        """Return the line of a simulated run. If it diverged, the line has an ``error``."""
        seed = (self.workload.seed + seed_offset) % 2**32
        table = self.workload.describe_run(setting, steps, seed)

        def simulate() -> Line:
            try:
                result = api.execute(self.workload.build_experiment(table))
            except Diverged as error:
                return {"error": str(error)}
            if result.reason == "interrupted":
                raise KeyboardInterrupt
            if result.reason == "idle":
                return {"error": "it waits for a worker that never returns"}
            warning = describe_divergence(row.get("loss") for row in result.rows)
            return {"error": warning} if warning else summarize_result(result)

        return self.measure(f"{setting.name}, {steps:,} steps", table, simulate)


def find_metric(line: Line) -> str:
    """Return the name of the loss by which a finished run is judged."""
    return next(name for name in LOSSES if name in line["final"])


def get_loss(line: Line) -> float:
    """Return a run's final loss; infinity if it diverged."""
    loss = None if "error" in line else line["final"][find_metric(line)]
    return math.inf if loss is None else float(loss)
