"""Runs each measurement and each trial once, within a budget.

Results are stored with their cost. A command that is started again charges the stored costs, so it
makes the same decisions until it comes to something that is missing.
"""

import json
import math
from collections.abc import Callable
from functools import cached_property
from time import perf_counter

from numpy.typing import NDArray

from offbeat.core.errors import Diverged
from offbeat.core.state import hash_state
from offbeat.runtime.advice.workload import REFERENCE, Setting, Workload
from offbeat.runtime.api import api
from offbeat.runtime.api.launch import loop
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.divergence import describe_divergence
from offbeat.runtime.experiment.evaluation import MIN_SAMPLES, PASSES
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.run.evaluations import Evaluations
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
from offbeat.workers.tasks import TorchTask
from offbeat.workers.tasks.contract import TEST, TRAIN, VALIDATION
from offbeat.workers.tasks.torch.scope import EvaluationScope

LOSSES = "validation_loss", "test_loss", "loss"  # the first that a task has is its quality
EVALUATED_STEPS = 16  # an evaluation has the samples of this many steps,
MAX_SAMPLES = 2048  # up to this many
MAX_EVALUATIONS = 8  # in a curve,
CURVE_SHARE = 0.2  # which may cost this share of its training

Progress = Callable[[float, str], None]  # receives the share of the budget, and the present work


class OutOfTime(Exception):
    """The budget is spent."""


class ComparedLoss(Evaluations):
    """Evaluates a torch task on a fixed subset of one split, at the end of a run too."""

    def __init__(self, experiment: Experiment, split: str) -> None:
        super().__init__(experiment, recorded=False)
        self._split = split

    def scope(self, x: NDArray, buffers: NDArray | None, final: bool = False) -> EvaluationScope:
        return super().scope(x, buffers)._replace(only_split=self._split)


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
        self._stored = read_cells(file.path.parent)
        self._charged: set[str] = set()

    @cached_property
    def identity(self) -> Table:
        """What the results of the model depend on besides their settings. It takes a gradient."""
        return self.workload.describe_identity()

    def measure(
        self, label: str, settings: Table, compute: Callable[[], Line], uses_model: bool = True
    ) -> Line:
        """Return the stored line of ``settings``, or compute and store it."""
        identity = self.identity if uses_model else None
        inputs = [VERSION, identity, files.rewrite_paths(settings, files.hash_option)]
        key = hash_state(json.dumps(inputs, sort_keys=True))
        if key in self._charged:
            return self._stored[key]
        if self.spent_s >= self.limit_s:
            raise OutOfTime
        if key not in self._stored:
            self._progress(
                self.spent_s / self.budget_s if self.spent_s < self.budget_s else 1.0, label
            )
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
        table["evaluate"] = self._plan_evaluation(steps, has_curve=seed_offset > 0)
        if setting.algorithm == REFERENCE.algorithm and setting.balance is None:
            table["fleet"] = self.workload.fleet.workers  # so other clusters share these runs
        label = f"{setting.name}, {steps:,} steps"
        return self.measure(label, table, lambda: _simulate(self.workload.build_experiment(table)))

    def _plan_evaluation(self, steps: int, has_curve: bool) -> Table:
        """Return a trial's ``evaluate``. A curve has as many points as are cheap."""
        task = self.workload.reference.task
        workers = self.workload.fleet.workers
        points = MAX_EVALUATIONS if has_curve else 1
        table = {}
        if isinstance(task, TorchTask) and task.evaluates_subsets:
            per_step = workers * task.count_samples()[TRAIN] / task.gradients_per_epoch
            samples = min(MAX_SAMPLES, max(MIN_SAMPLES, round(EVALUATED_STEPS * per_step)))
            cost = min(samples, task.count_samples()[_choose_split(task)])
            points = min(points, math.ceil(CURVE_SHARE * PASSES * steps * per_step / cost))
            table["samples"] = samples
        # The last interval ends after the run, whose end is evaluated anyway.
        return table | {"gradients": math.ceil(steps * workers / (points - 0.5))}


def _choose_split(task: TorchTask) -> str:
    return next(one for one in (VALIDATION, TEST, TRAIN) if one in task.count_samples())


def _simulate(experiment: Experiment) -> Line:
    engine = loop(experiment, None, None)
    task = experiment.task
    if isinstance(task, TorchTask) and task.evaluates_subsets and not task.is_customised:
        engine.evaluations = ComparedLoss(experiment, _choose_split(task))
    try:
        result = api.run_loop(engine)
    except Diverged as error:
        return {"error": str(error)}
    if result.reason == "interrupted":
        raise KeyboardInterrupt
    if result.reason == "idle":
        return {"error": "it waits for a worker that never returns"}
    line = summarize_result(result)
    warning = describe_divergence(line["curve"][find_metric(line)])
    return {"error": warning} if warning else line


def find_metric(line: Line) -> str:
    """Return the name of the loss by which a finished run is judged."""
    return next(name for name in LOSSES if name in line["final"])


def get_loss(line: Line) -> float:
    """Return a run's final loss; infinity if it diverged."""
    loss = None if "error" in line else line["final"][find_metric(line)]
    return math.inf if loss is None or math.isnan(loss) else float(loss)
