"""One cell of a study: an experiment of one seed, and what is kept of its run.

Cells that differ only in their learning rate have the same arrivals. They can run as a *stack*: one
run whose model is the concatenation of theirs, and whose learning rate is a vector.
"""

import hashlib
import json
import math
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from offbeat.algorithms.server import ALGORITHMS
from offbeat.algorithms.server.delay_adaptive import DelayAdaptive
from offbeat.algorithms.server.method import (
    Buffer,
    DiscardStale,
    Method,
    Schedule,
    StalenessWeight,
    StepSize,
)
from offbeat.core.errors import ConfigError, OffbeatError
from offbeat.core.registry import Natural, settings
from offbeat.runtime.api import api
from offbeat.runtime.api.result import Result
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.components import make_fleet, make_part, make_settings
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.experiment.splits import get_splits
from offbeat.runtime.formats.corrections import FIRST_REVISION, LAST_UNRECORDED_REVISION, REVISION
from offbeat.runtime.gossip.loop import summarise_nodes
from offbeat.topologies import TOPOLOGIES, Topology
from offbeat.topologies.spectral import WINDOW, effective_gap
from offbeat.workers.probes.landscape import between, hill
from offbeat.workers.tasks.isolation import is_builtin
from offbeat.workers.tasks.side_by_side import SideBySide
from offbeat.workers.tasks.torch.scope import EvaluationScope, use_scope

MOST_TAUS = 1000  # of the staleness histogram; the last one stands for all beyond
VERSION = version("offbeat")
FIRST_RELEASE_KEYS = {  # of its lines, which have no digest
    *("cell", "version", "settings", "reason", "final", "curve"),
    *("histogram", "topology", "wall_s", "error"),
}
POINTS = 17  # of a line between two models
PROBED_SAMPLES = 128  # on which a torch task is evaluated to learn which metrics it has
MOST_GAP = 2000  # nodes up to which gaps are computed in passing
MOST_STACKED = 8  # cells
STACK_NUMBERS = 2**15  # of their models together; of more, arithmetic is all that takes time
# What may be said of stacked cells: nothing that looks at a model, its size, or the wall clock.
STACKED_KEYS = {"task", "algorithm", "fleet", "stop", "evaluate", "record", "seed", "files"}
STACKED_TASKS = "logistic", "mlp", "quadratic"  # whose memory does not grow with a batch's data
STACKED_RULES = Buffer, DelayAdaptive, DiscardStale, StalenessWeight
STACKED_BUDGETS = ("steps", "seconds", "gradients")
BUDGETS = (*STACKED_BUDGETS, "epochs")  # in which a run's length is known before it


@settings
class Between:
    """A second run of each cell; ``barrier`` is how far the loss rises on the line to its model.

    Args:
        algorithm: of that run; None: the cell's.
        seed: how much larger its seed is; 0: both begin at the same model.
    """

    algorithm: Any = None
    seed: Natural = 0


class CellJob(NamedTuple):
    """What a process is told of a cell; its folder, if its records shall be kept."""

    cell: str
    table: dict[str, Any]
    folder: str | None
    metric: str = "loss"
    """What the study judges by; its curve is kept even if it costs further computation."""


def run_cell(job: CellJob) -> bytes:
    """Run a cell; answers its line in the study's file.  What fails is a line with its error."""
    line = start_line(job.cell, job.table)
    began_s = time.perf_counter()
    try:
        line |= _run(job)
    except OffbeatError as error:
        line["error"] = f"{type(error).__name__}: {error}"
    line["wall_s"] = time.perf_counter() - began_s
    return encode_line(line)


def start_line(cell: str, table: dict[str, Any]) -> dict[str, Any]:
    """What is known of a cell before it is run."""
    return {"cell": cell, "version": VERSION, "revision": REVISION, "settings": table}


def encode_line(line: dict[str, Any]) -> bytes:
    """A line of the study's file, with its digest; a number that is not finite is null there."""
    text = msgspec.json.encode(line)
    return text[:-1] + _end(text)


def decode_line(text: bytes) -> dict[str, Any]:
    """What ``encode`` was given; raises ValueError where it is not what was written."""
    before = text[: -len(_end(b""))] + b"}"
    if text == before[:-1] + _end(before):
        return {"revision": LAST_UNRECORDED_REVISION, **msgspec.json.decode(before)}
    line = msgspec.json.decode(text)
    if not isinstance(line, dict) or line.keys() - FIRST_RELEASE_KEYS or "settings" not in line:
        raise ValueError("its digest is wrong")
    return line | {"revision": FIRST_REVISION}


def _end(text: bytes) -> bytes:
    """What stands in the place of the last brace of ``text``."""
    return b',"digest":"%b"}\n' % hashlib.blake2b(text, digest_size=8).hexdigest().encode()


def _run(job: CellJob) -> dict[str, Any]:
    experiment = build_experiment(job.table)
    folder = Path(job.folder) if job.folder is not None else None
    if folder is not None and (folder / "experiment.toml").exists():
        result = api.resume(folder, progress=False)  # the study was interrupted in its midst
    else:
        result = api.execute(experiment, folder)
    line = _kept(result, job.metric)
    if (across := build_second_experiment(job.table)) is not None:
        found = api.execute(across, None).x
        way = between(experiment.task, result.x, found, POINTS)
        line["final"]["barrier"] = hill(way)
    return line


def _kept(result: Result, judged: str = "loss") -> dict[str, Any]:
    """What a line says of a run."""
    experiment = result.experiment
    own = dict(metrics.own(experiment.task))
    splits = get_splits(experiment)
    kept = metrics.kept(result.final, [*own, *splits])
    # A plain copy of a torch task's row does not compute the gradient norm when it is read.
    rows = [dict(row) for row in result.rows]
    columns = {key: [row.get(key, math.nan) for row in rows] for key in kept}
    if judged in columns:
        columns[judged] = result.column(judged).tolist()
    curves = {key: [float(f"{v:.6g}") for v in values] for key, values in columns.items()}
    taus = result.histogram.tolist()
    if len(taus) > MOST_TAUS:
        taus = [*taus[: MOST_TAUS - 1], sum(taus[MOST_TAUS - 1 :])]
    return {
        "reason": result.reason,
        "final": {k: v for k, v in result.final.items() if isinstance(v, int | float)},
        "curve": curves,  # to six digits: half the size of the file
        "histogram": taus,
        "topology": None if experiment.topology is None else describe_topology(experiment.topology),
        "better": own,
        "splits": splits,
    }


def build_second_experiment(table: dict[str, Any]) -> Experiment | None:
    """The second run of a cell, if there is one."""
    if "between" not in table:
        return None
    changed = make_settings(Between, table["between"])
    algorithm = table["algorithm"] if changed.algorithm is None else changed.algorithm
    return build_experiment(table | {"algorithm": algorithm, "seed": table["seed"] + changed.seed})


def build_experiment(table: dict[str, Any]) -> Experiment:
    """The only experiment that ``table`` describes."""
    experiments = from_table({key: part for key, part in table.items() if key != "between"})
    if len(experiments) != 1:
        raise ConfigError(f"a cell is one experiment, not {len(experiments)}; move lists to [grid]")
    return experiments[0]


def describe_topology(graph: Topology) -> dict[str, Any]:
    """Its ``n`` and ``gap``, None if that was not computed."""
    gap = None
    if graph.spec is not None and graph.n <= MOST_GAP:
        gap = _gap(json.dumps(graph.spec.table()))
    return {"n": graph.n, "gap": gap}


def list_metrics(experiment: Experiment) -> list[str]:
    """The metrics that a run of it has, by a look at its beginning."""
    task = experiment.task
    gossip = [] if experiment.topology is None else ["consensus", "loss_worst"]
    away, x = metrics.AWAY if experiment.fleet.unsteady else (), task.initial(experiment.seed)
    models = np.tile(x, (min(2, task.workers) if gossip else 1, 1))
    with use_scope(EvaluationScope(PROBED_SAMPLES, PROBED_SAMPLES)):  # only the names matter
        probes = (probe.measure(task, x, models) for probe in experiment.evaluate.probes())
        probed = [name for facts in probes for name in facts]
        evaluated = task.evaluate(x)
    nodes = (
        summarise_nodes([evaluated], metrics.own(task))
        if gossip and experiment.record.nodes
        else {}
    )
    return [*evaluated, *nodes, *probed, *gossip, *metrics.LOADS, *away]


@lru_cache(maxsize=256)
def _gap(spec: str) -> float:
    """The effective spectral gap over a period."""
    graph = TOPOLOGIES.table(json.loads(spec))
    return effective_gap(graph, graph.period or WINDOW)


# -- Stacks -------------------------------------------------------------------------------------


def group_into_stacks(work: Sequence[CellJob], jobs: int) -> list[list[CellJob]]:
    """Those of ``work`` that can run together; few enough in each to keep ``jobs`` cores busy."""
    most = min(MOST_STACKED, max(1, len(work) // (2 * jobs - 1)))
    groups: dict[str, list[CellJob]] = defaultdict(list)
    for job in work:
        if job.folder is None and isinstance(method := job.table.get("algorithm"), dict):
            without_lr = job.table | {"algorithm": method | {"lr": None}}
            groups[json.dumps(without_lr, sort_keys=True, default=str)].append(job)
    found = []
    for group in groups.values():
        if len(group) > 1 and _stackable(group[0].table):
            found += _cut(group, most)
    return [stack for stack in found if len(stack) > 1]


def _cut(items: list[Any], most: int) -> list[list[Any]]:
    """As few parts of at most so many as can be, of about one size."""
    size = math.ceil(len(items) / math.ceil(len(items) / most))
    return [items[at : at + size] for at in range(0, len(items), size)]


def _stackable(table: dict[str, Any]) -> bool:
    """Whether no event depends on the model, and the method takes each coordinate by itself."""
    if table.keys() - STACKED_KEYS or table["record"].get("track"):
        return False
    try:
        method = make_part(ALGORITHMS, table["algorithm"])
        fleet = make_fleet(table.get("fleet", {}))
    except ConfigError:  # each cell will say it
        return False
    return (
        table["task"]["name"] in STACKED_TASKS
        and {*table.get("stop", ()), *table.get("evaluate", ())} <= {*STACKED_BUDGETS}
        and not (fleet.bandwidth or fleet.links or fleet.attackers)
        and type(method) is Method
        and is_builtin(ALGORITHMS[table["algorithm"]["name"]])
        and type(method.schedule) is Schedule
        and type(method.rules[-1]) is StepSize
        and all(type(rule) in STACKED_RULES for rule in method.rules[:-1])
    )


def run_stack(stack: Sequence[CellJob]) -> dict[str, bytes]:
    """The lines that ``run`` would answer, by cell, each with its share of the seconds.

    None of them where models are large, or one fails: these cells are to run alone.
    """
    began_s, count = time.perf_counter(), len(stack)
    try:
        first = build_experiment(stack[0].table)
        if 2 * first.task.dim > STACK_NUMBERS:
            return {}
        parts = _cut([*stack], STACK_NUMBERS // first.task.dim)
        if len(parts) > 1:
            del first  # with its data
            smaller = (run_stack(part) for part in parts if len(part) > 1)
            return {key: line for lines in smaller for key, line in lines.items()}
        task = SideBySide({first.seed: first.task}, [first.seed] * count)
        methods = [make_part(ALGORITHMS, job.table["algorithm"]) for job in stack]
        lr = np.repeat([method.rules[-1].lr for method in methods], first.task.dim)
        methods[0].rules[-1].lr = lr
        result = api.execute(replace(first, task=task, algorithm=methods[0]))
    except OffbeatError:
        return {}
    each = zip(*map(task.split, [*result.metrics, result.final]), strict=True)
    lines = [
        _kept(replace(result, experiment=first, metrics=rows, final=final)) for *rows, final in each
    ]
    share = {"wall_s": (time.perf_counter() - began_s) / count, "stacked": count}
    pairs = zip(stack, lines, strict=True)
    return {
        job.cell: encode_line(start_line(job.cell, job.table) | line | share) for job, line in pairs
    }
