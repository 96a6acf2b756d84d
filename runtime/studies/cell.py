"""Run one cell of a study, which is one experiment with one seed, and summarise its result."""

import json
import math
import time
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.registry import NonNegativeInt, settings
from offbeat.runtime.api import api
from offbeat.runtime.api.result import Result
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.components import make_settings
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.gossip.loop import summarise_nodes
from offbeat.runtime.studies.lines import Line, Table, encode_line, start_line
from offbeat.topologies import TOPOLOGIES, Topology
from offbeat.topologies.spectral import WINDOW, effective_gap
from offbeat.workers.tasks.isolation import guarded
from offbeat.workers.tasks.torch.scope import EvaluationScope, use_scope

MAX_STALENESS_BINS = 1000  # the last bin also counts all larger values
BARRIER_POINTS = 17  # at which the loss is evaluated on the line between two models
PROBED_SAMPLES = 128  # on which a torch task is evaluated to learn which metrics it has
MAX_GAP_NODES = 2000  # the spectral gap of a larger graph is not computed


@settings
class Between:
    """A second run of each cell, for measuring the loss barrier between the two final models.

    Args:
        algorithm: The second run's method. None uses the cell's.
        seed: An offset to the cell's seed. With 0, both runs start from the same model.
    """

    algorithm: Any = None
    seed: NonNegativeInt = 0


class CellJob(NamedTuple):
    """What a worker process needs to run one cell.

    Args:
        cell: The cell's key.
        table: Its experiment.
        folder: Its run folder, or None to keep none.
        metric: The metric that the study is judged by. Its curve is kept even if that costs
            further computation.
        earlier_rates: The default rates of the study's oldest runs, where they have changed since.
            A script's new runs must be comparable with those.
        is_private: Whether a script runs in a private view of the project.
    """

    cell: str
    table: Table
    folder: str | None
    metric: str = "loss"
    earlier_rates: Mapping[str, float] | None = None
    is_private: bool = False


def run_cell(job: CellJob) -> bytes:
    """Run a cell and return its encoded line. If the run fails, the line has the error."""
    line = start_line(job.cell, job.table)
    started_s = time.perf_counter()
    try:
        line |= _execute(job)
    except OffbeatError as error:
        line["error"] = f"{type(error).__name__}: {error}"
    line["wall_s"] = time.perf_counter() - started_s
    return encode_line(line)


def _execute(job: CellJob) -> Line:
    experiment = build_experiment(job.table)
    folder = Path(job.folder) if job.folder is not None else None
    if folder is not None and (folder / "experiment.toml").exists():
        result = api.resume(folder, progress=False)  # the study was interrupted during this cell
    else:
        result = api.execute(experiment, folder)
    line = summarize_result(result, job.metric)
    second = build_second_experiment(job.table)
    if second is not None:
        from offbeat.workers.probes.landscape import between, hill

        second_x = api.execute(second, None).x
        losses = between(experiment.task, result.x, second_x, BARRIER_POINTS)
        line["final"]["barrier"] = hill(losses)
    return line


def summarize_result(result: Result, judged_metric: str = "loss") -> Line:
    """Return the fields of a line that describe a finished run."""
    experiment = result.experiment
    directions = dict(metrics.get_custom_directions(experiment.task))
    splits = get_splits(experiment)
    names = metrics.select_curves(result.final, [*directions, *splits])
    # A plain copy of a torch task's row does not compute the gradient norm when it is read.
    rows = [dict(row) for row in result.rows]
    columns = {name: [row.get(name, math.nan) for row in rows] for name in names}
    if judged_metric in columns:
        columns[judged_metric] = result.column(judged_metric).tolist()
    curves = {name: round_curve(values) for name, values in columns.items()}
    histogram = result.histogram.tolist()
    last_bin = MAX_STALENESS_BINS - 1
    if len(histogram) > MAX_STALENESS_BINS:
        histogram = [*histogram[:last_bin], sum(histogram[last_bin:])]
    topology = experiment.topology
    return {
        "reason": result.reason,
        "final": {key: v for key, v in result.final.items() if isinstance(v, int | float)},
        "curve": curves,
        "histogram": histogram,
        "topology": None if topology is None else describe_topology(topology),
        "method_notes": [note for note in experiment.notes if note.startswith(result.name)],
        "better": directions,
        "splits": splits,
        "gradients_per_epoch": float(guarded(experiment.task).gradients_per_epoch or 0) or None,
    }


def round_curve(values: list[float]) -> list[float]:
    """Return a metric's values with six digits, which halves the size of the study's file."""
    return [float(f"{value:.6g}") for value in values]


def build_experiment(table: Table) -> Experiment:
    """Return the experiment of a cell's table; raise ConfigError if it describes several."""
    settings = {key: part for key, part in table.items() if key != "between"}
    experiments = from_table(settings)
    if len(experiments) != 1:
        raise ConfigError(
            f"A cell must be one experiment, but this is {len(experiments)}. Move lists to [grid]."
        )
    return experiments[0]


def build_second_experiment(table: Table) -> Experiment | None:
    """Return the cell's second run if its table has ``between``, and otherwise None."""
    if "between" not in table:
        return None
    second = make_settings(Between, table["between"])
    algorithm = table["algorithm"] if second.algorithm is None else second.algorithm
    return build_experiment(table | {"algorithm": algorithm, "seed": table["seed"] + second.seed})


def describe_topology(topology: Topology) -> dict[str, float | None]:
    """Return the number of nodes ``n``, and the spectral ``gap``, or None if it is not computed."""
    gap = None
    if topology.spec is not None and topology.n <= MAX_GAP_NODES:
        gap = _compute_gap(json.dumps(topology.spec.table()))
    return {"n": topology.n, "gap": gap}


@lru_cache(maxsize=256)
def _compute_gap(spec_json: str) -> float:
    """Return the effective spectral gap over one period of a topology."""
    topology = TOPOLOGIES.table(json.loads(spec_json))
    return effective_gap(topology, topology.period or WINDOW)


def list_metrics(experiment: Experiment) -> list[str]:
    """Return the metrics that a run will record, by evaluating its initial model once."""
    task = experiment.task
    is_gossip = experiment.topology is not None
    x = task.initial(experiment.seed)
    models = np.tile(x, (min(2, task.workers) if is_gossip else 1, 1))
    names = list(metrics.LOADS)
    with use_scope(EvaluationScope(PROBED_SAMPLES, PROBED_SAMPLES)):  # only the names matter
        for probe in experiment.evaluate.probes():
            names += probe.measure(task, x, models)
        evaluated = task.evaluate(x)
    names += evaluated
    if is_gossip:
        names += ["consensus", "loss_worst"]
    if is_gossip and experiment.record.nodes:
        names += summarise_nodes([evaluated], metrics.get_custom_directions(task))
    if experiment.fleet.unsteady:
        names += metrics.OUTAGE_METRICS
    return names
