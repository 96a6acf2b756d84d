"""A fast path for studies: cells that differ only in their learning rate run as one *stack*.

Such cells have the same arrivals. A stack is an ordinary run whose model is the concatenation of
their models, and whose learning rate is a vector. Its results are bitwise those of separate runs.

Cells are stacked if all of these hold:

* The task is "logistic", "mlp" or "quadratic", with at most 16,384 parameters.
* The method is of the AsGrad family, or "delay-adaptive", "fedasync", "fedbuff" or "rennala".
* The experiment sets only the task, the method, a fleet without links or bandwidth, its length and
  its evaluation interval.
* No run folders are kept, and there are about four or more runs per process.
"""

import json
import math
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server import ALGORITHMS
from offbeat.algorithms.server.contract import Server, Update
from offbeat.algorithms.server.method import (
    Rule,
    StepSize,
    has_plain_schedule,
)
from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.fast_paths import use_fast_path
from offbeat.runtime.api import api
from offbeat.runtime.experiment.components import make_fleet, make_part
from offbeat.runtime.studies.cell import CellJob, build_experiment, summarize_result
from offbeat.runtime.studies.lines import Table, encode_line, start_line
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.side_by_side import SideBySide

MAX_CELLS = 8  # in one stack
MAX_PARAMETERS = 2**15  # in one stack; beyond that, arithmetic dominates and stacking gains nothing
# Only settings that do not depend on the model's values, its size or the wall clock are allowed.
# To allow a new task, add it here and to test_stacks.py.
STACKABLE_KEYS = {"task", "algorithm", "fleet", "stop", "evaluate", "record", "seed", "files"}
STACKABLE_BUDGETS = {"steps", "seconds", "gradients"}
STACKABLE_TASKS = ("logistic", "mlp", "quadratic")  # their memory does not grow with the batch


class StepSizePerParameter(Rule):
    """``StepSize`` with one learning rate for each parameter of the stacked model."""

    def __init__(self, rates: NDArray) -> None:
        self.rates = rates

    def __call__(self, server: Server, update: Update, g: NDArray) -> NDArray:
        return self.rates.astype(g.dtype, copy=False) * g

    def rows(self, server: Server, g: NDArray, tau: NDArray) -> None:
        """Transform the updates ``g [k, d]`` in place."""
        g *= self.rates.astype(g.dtype, copy=False)


def group_into_stacks(cells: Sequence[CellJob], processes: int) -> list[list[CellJob]]:
    """Return stacks of the cells that can share a run, small enough to keep all processes busy."""
    max_size = min(MAX_CELLS, max(1, len(cells) // (2 * processes - 1)))
    groups: dict[str, list[CellJob]] = defaultdict(list)
    for job in cells:
        method = job.table.get("algorithm")
        if isinstance(method, dict):
            without_lr = job.table | {"algorithm": method | {"lr": None}}
            groups[json.dumps(without_lr, sort_keys=True, default=str)].append(job)
    stacks = []
    for group in groups.values():
        if len(group) > 1 and use_fast_path("stacked learning rates", find_obstacle(group[0])):
            stacks += _split_evenly(group, max_size)
    return [stack for stack in stacks if len(stack) > 1]


def find_obstacle(job: CellJob) -> str | None:
    """Return the reason why a cell cannot be stacked, or None if it can."""
    table = job.table
    if job.folder is not None:
        return "each cell keeps a run folder"
    if other_keys := table.keys() - STACKABLE_KEYS:
        return f"the experiment sets {min(other_keys)}"
    if table["record"].get("track"):
        return "an experiment tracker is enabled"
    if table["task"]["name"] not in STACKABLE_TASKS:
        return f"the task is not one of {', '.join(STACKABLE_TASKS)}"
    for section in ("stop", "evaluate"):
        if other_keys := set(table.get(section, ())) - STACKABLE_BUDGETS:
            return f"the experiment sets {section}.{min(other_keys)}"
    return _find_obstacle_in_parts(table)


def _find_obstacle_in_parts(table: Table) -> str | None:
    try:
        method = make_part(ALGORITHMS, table["algorithm"])
        fleet = make_fleet(table.get("fleet", {}))
    except ConfigError:  # each cell will report the error when it runs alone
        return "the settings are invalid"
    if fleet.bandwidth or fleet.links or fleet.costs:
        return "transfer times depend on the size of the model"
    if fleet.attackers:
        return "the fleet has Byzantine workers"
    if not is_builtin(ALGORITHMS[table["algorithm"]["name"]]):
        return "the method is not built in"
    if not has_plain_schedule(method):
        return "the method has its own way of assigning jobs"
    *rules, last_rule = method.rules
    is_elementwise = all(vars(type(rule)).get("is_elementwise") for rule in rules)  # not inherited
    if type(last_rule) is not StepSize or not is_elementwise:
        return "the method's update is not known to be elementwise"
    return None


def _split_evenly(cells: Sequence[CellJob], max_size: int) -> list[list[CellJob]]:
    """Split into as few parts of at most ``max_size`` as possible, of nearly equal size."""
    parts = math.ceil(len(cells) / max_size)
    size = math.ceil(len(cells) / parts)
    return [list(cells[start : start + size]) for start in range(0, len(cells), size)]


def run_stack(stack: Sequence[CellJob]) -> dict[str, bytes]:
    """Run a stack, and return each cell's encoded line by its key.

    Cells are missing from the result if their model is too large to stack, or if one of their stack
    failed. The caller then runs them alone.
    """
    started_s = time.perf_counter()
    try:
        experiment = build_experiment(stack[0].table)
        dim = experiment.task.dim
        if 2 * dim > MAX_PARAMETERS:
            return {}
        parts = _split_evenly(stack, MAX_PARAMETERS // dim)
        if len(parts) > 1:
            del experiment  # frees its data before the parts build theirs
            results = (run_stack(part) for part in parts if len(part) > 1)
            return {key: line for lines in results for key, line in lines.items()}
        task = SideBySide({experiment.seed: experiment.task}, [experiment.seed] * len(stack))
        methods = [make_part(ALGORITHMS, job.table["algorithm"]) for job in stack]
        rates = [method.rules[-1].lr for method in methods]
        methods[0].rules[-1] = StepSizePerParameter(np.repeat(rates, dim))
        result = api.execute(replace(experiment, task=task, algorithm=methods[0]))
    except OffbeatError:
        return {}
    rows_by_cell = zip(*map(task.split, [*result.metrics, result.final]), strict=True)
    summaries = [
        summarize_result(replace(result, experiment=experiment, metrics=rows, final=final))
        for *rows, final in rows_by_cell
    ]
    timing = {"wall_s": (time.perf_counter() - started_s) / len(stack), "stacked": len(stack)}
    return {
        job.cell: encode_line(start_line(job.cell, job.table) | summary | timing)
        for job, summary in zip(stack, summaries, strict=True)
    }
