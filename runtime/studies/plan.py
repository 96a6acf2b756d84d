"""Capacity planning: a fleet's utilisation, traffic and training time under each setting.

A plan is a study of stand-ins for the real model, run by the real simulator. A method without
local steps or a compressor is planned without them.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, product
from math import ceil, hypot, inf
from pathlib import Path
from timeit import Timer
from typing import NamedTuple

import numpy as np
import tomli_w

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import ALGORITHMS
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError
from offbeat.core.registry import parse_call
from offbeat.runtime.api.figure_style import COLOURS, MARKS, new_figure, save_figure, use_log_scale
from offbeat.runtime.experiment.components import component_to_table, fleet_table, make_part
from offbeat.runtime.experiment.exchange_paths import Deployment, charge_path
from offbeat.runtime.experiment.fitting import (
    Method,
    fit_settings,
    get_own_topology,
    needs_topology,
)
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.experiment.memory import (
    ADAM_STATES,
    LOOP_MODELS,
    count_neighbours,
    estimate_memory,
)
from offbeat.runtime.experiment.method_costs import describe_calibration_gaps
from offbeat.runtime.experiment.training import (
    corrects_drift,
    find_optimizer_use,
    has_replicated_server,
)
from offbeat.runtime.studies.bottleneck import find_bottleneck
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.sampling import OutageTimeline, estimate_rate
from offbeat.runtime.studies.stand_in import STAND_IN_PARAMETERS, build_stand_in
from offbeat.runtime.studies.study import Study
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import TASKS, Task

DAY_S = 86400.0
METHODS = ("diloco", "async-local-sgd", "decoupled-diloco")
STEPS = (1, 10, 100)
COMPRESSOR_SPECS = ("identity", "topk(0.01)")
# fewer for a fleet so large that the first simulations use up the jobs
SEEDS = 8
MIN_SEEDS = 3
TOLERANCE = 0.05  # relative uncertainty of the time at which a setting is settled
MAX_JOBS = 1_000_000  # in the last simulations of one setting, over all seeds
# of the simulations' length from one stage to the next
MIN_GROWTH = 2.0
MAX_GROWTH = 8.0
BALANCED_GROWTH = 8  # of the first simulations


class Setting(NamedTuple):
    """A method with its local steps and its compressor."""

    algorithm: str
    steps: int
    compressor: str


class Planned(NamedTuple):
    """The prediction for one setting.

    Args:
        algorithm: The method.
        steps: The local steps per job.
        compressor: The compressor of the updates.
        busy: The share of all workers' time that is spent computing.
        day: The bytes that all workers send and receive per day.
        seconds: The time until the workers have made the planned steps, on average.
        error: The relative uncertainty of ``seconds``, at 95% confidence.
        bottleneck: What limits its speed, such as "bandwidth" or "stragglers".
    """

    algorithm: str
    steps: int
    compressor: str
    busy: float
    day: float
    seconds: float
    error: float = 0.0
    bottleneck: str = ""


def measure_task(given: Task | str) -> tuple[int, float]:
    """Return a task's number of parameters, and its mean seconds per gradient on this machine."""
    task: Task = make_part(TASKS, given)
    job = task.initial(0)[None], np.array([0]), np.array([0])
    task.gradient(*job)  # warm up
    count, seconds = Timer(lambda: task.gradient(*job)).autorange()
    return task.dim, seconds / count


def plan(
    fleet: Fleet,
    parameters: int,
    folder: Path,
    algorithms: Sequence[str] = METHODS,
    steps: Sequence[int] = STEPS,
    compressors: Sequence[str] = COMPRESSOR_SPECS,
    *,
    wanted: int = 100_000,
    rounds: int = 50,
    jobs: int = 2,
    topology: str | None = None,
    balance: str | None = None,
    has_gpus: bool = True,
) -> list[Planned]:
    """Return a prediction for every combination of method, local steps and compressor.

    Each is simulated with several seeds, for longer and longer, until its time is known to within
    ``TOLERANCE``, the whole planned run is simulated, or ``MAX_JOBS`` are spent.

    Args:
        fleet: The fleet, with speeds in seconds per local step.
        parameters: The number of float32 parameters of the model.
        folder: The folder for the simulations.
        algorithms: The methods to compare.
        steps: The local steps per job to compare.
        compressors: The compressors to compare.
        wanted: The length of the planned run, in local steps per worker.
        rounds: The jobs per worker in the first, shortest simulations.
        jobs: The number of simulations at a time.
        topology: The graph of gossip methods; by default a ring, or the method's own.
        balance: The rule of the methods that can use it.
        has_gpus: Whether the workers compute on GPUs, which decides what an exchange costs.

    Raises:
        ConfigError: A setting cannot be run.
    """
    seeds = min(SEEDS, max(MIN_SEEDS, MAX_JOBS // (rounds * fleet.workers)))
    timelines = [OutageTimeline(fleet, seed) for seed in range(seeds)] if fleet.unsteady else []
    settings = _list_settings(algorithms, steps, compressors)
    deployment = Deployment(parameters, has_gpus)
    stand_ins = {}
    pending = {}
    for one in settings:
        parts = _describe_method(one, topology, balance)
        method = make_part(ALGORITHMS, parts["algorithm"])
        charged = charge_path(fleet, method, deployment, COMPRESSORS.parse(one.compressor))
        stand_ins[one] = build_stand_in(parts, charged, parameters, *one[1:])
        # The first steps are as slow as without balance, and must not dominate the time.
        pending[one] = rounds * (BALANCED_GROWTH if "balance" in stand_ins[one].table else 1)
    if balance is not None and not any("balance" in one.table for one in stand_ins.values()):
        raise ConfigError(
            f'balance: none of the methods can use "{balance}". Add --algorithm allreduce.'
        )
    predictions: dict[Setting, Planned] = {}
    stage = 0
    while pending:
        columns = {
            key: [stand_ins[one].table.get(key, "") for one in pending]
            for key in ("task", "algorithm", "topology", "work", "fleet", "balance")
        }
        columns["stop.gradients"] = [n * one.steps * fleet.workers for one, n in pending.items()]
        table = {"name": "plan", "experiment": {}, "zip": [columns], "seeds": seeds}
        stage_folder = folder / f"longer-{stage}" if stage else folder
        lines = [line for _, line in run_study(Study(table), stage_folder, jobs=jobs)]
        for index, (setting, length) in enumerate(list(pending.items())):
            seed_lines = lines[index * seeds : (index + 1) * seeds]
            predictions[setting], error = _estimate(
                setting, seed_lines, fleet.workers, stand_ins[setting].scale, wanted, timelines
            )
            longest = min(ceil(wanted / setting.steps), MAX_JOBS // (seeds * fleet.workers))
            excess = error / TOLERANCE
            if excess <= 1 or length >= longest:
                del pending[setting]
            else:  # the error falls with the root of the length
                growth = min(MAX_GROWTH, max(MIN_GROWTH, 1.2 * excess**2))
                pending[setting] = min(longest, ceil(length * growth))
        stage += 1
    for setting, prediction in predictions.items():
        bottleneck = find_bottleneck(stand_ins[setting].table, setting.steps, prediction.busy)
        predictions[setting] = prediction._replace(bottleneck=bottleneck)
    return [predictions[setting] for setting in settings]


def _list_settings(
    algorithms: Sequence[str], steps: Sequence[int], compressors: Sequence[str]
) -> list[Setting]:
    """Return the combinations. A method that cannot vary its steps or compressor has its own."""
    settings = []
    for text in algorithms:
        method = ALGORITHMS.parse(text)
        own_steps = [1] if _takes_single_gradients(method) else steps
        own_compressors = compressors
        if isinstance(method, Gossip) and method.spec is not None:
            if "compressor" not in method.spec.options:
                own_compressors = ["identity"]
            elif "compressor" in parse_call(text, "algorithm")[2]:
                own_compressors = [method.spec.options["compressor"]]
            elif method.optimizer_use == "mean":  # an all-reduce of gradients gathers nothing
                from offbeat.algorithms.compression.partition import can_partition

                usable = [one for one in compressors if can_partition(COMPRESSORS.parse(one))]
                own_compressors = usable or ["identity"]
        elif own := getattr(method, "update_compressor", None):
            own_compressors = [own]
        settings += [Setting(text, *rest) for rest in product(own_steps, own_compressors)]
    return settings


def _takes_single_gradients(method: Method) -> bool:
    return isinstance(method, Gossip) and find_optimizer_use(method) not in ("step", "outer")


def _compresses_itself(method: Method) -> bool:
    """Return whether a compressor must be an option of the method, and not of its work."""
    has_own = bool(getattr(method, "update_compressor", None))
    return isinstance(method, Gossip) or has_own or corrects_drift(method)


def _describe_method(setting: Setting, topology: str | None, balance: str | None) -> Table:
    """Return a setting's ``algorithm``, ``topology`` and ``balance``."""
    method = ALGORITHMS.parse(setting.algorithm)
    table: Table = {"algorithm": setting.algorithm}
    if topology is not None and needs_topology(method):
        table["topology"] = topology
    if balance is not None:
        table["balance"] = balance
    own_compressor = method.spec.options.get("compressor") or "identity"
    if own_compressor != setting.compressor and _compresses_itself(method):
        table["algorithm"] = component_to_table(method) | {"compressor": setting.compressor}
    return table


def _count_traffic(final: Mapping[str, float]) -> float:
    """Return the bytes of a simulation's finished jobs. Every message counts once."""
    if "bytes_down" not in final:
        return final["bytes"]
    return final["bytes"] + final["bytes_down"] - 8 * STAND_IN_PARAMETERS * final["outstanding"]


def _estimate(
    setting: Setting,
    lines: Sequence[Line],
    workers: int,
    scale: float,
    wanted: int,
    timelines: Sequence[OutageTimeline],
) -> tuple[Planned, float]:
    """Return one setting's prediction, and the part of its error that longer runs would reduce."""
    for line in lines:
        if "error" in line:
            algorithm, local_steps, compressor = setting
            raise ConfigError(f"{algorithm}, {local_steps} steps, {compressor}: {line['error']}")
    finals = [line["final"] for line in lines]
    times_s = np.array([final["time_s"] for final in finals])
    if any(line["reason"] == "idle" for line in lines):  # it waits for a worker that never returns
        return Planned(*setting, busy=0.0, day=0.0, seconds=inf), 0.0
    steps_made = np.array([final["gradients"] for final in finals]) / workers
    rate, error, chance = estimate_rate(steps_made, times_s, wanted, timelines)
    duration_s = steps_made.sum() / rate  # of the same jobs, with the outages of the whole run
    busy_s = np.array([final["busy"] for final in finals]) @ times_s
    sent = sum(map(_count_traffic, finals))
    day = float(sent * scale / duration_s * DAY_S)
    busy = min(1.0, float(busy_s / duration_s))
    return Planned(*setting, busy, day, wanted / rate, hypot(error, chance)), error


def describe_cost_gaps(
    fleet: Fleet, parameters: int, algorithms: Sequence[str], compressors: Sequence[str]
) -> list[str]:
    """Return notes on what a plan compares although its fleet was not calibrated for it."""
    compresses = any(one != "identity" for one in compressors)
    names = [get_method_name(ALGORITHMS.parse(text)) for text in algorithms]
    notes = [describe_calibration_gaps(fleet.costs, one, parameters, compresses) for one in names]
    return list(dict.fromkeys(chain.from_iterable(notes)))


def choose_setting(predictions: Sequence[Planned], within: float) -> Planned:
    """Recommend a setting among those that are at most ``within`` less busy than the busiest.

    A plan does not know how local steps and compression affect learning. So it prefers the fewest
    local steps, then the compressor that was listed first, and then the least traffic.
    """
    predictions = [one for one in predictions if one.seconds < inf]
    if not predictions:
        raise ConfigError(
            "plan: every setting waits forever for a worker that never returns. Give its outage a "
            'to_s, or set on_outage="lose".'
        )
    busiest = max(one.busy for one in predictions)
    order = [one.compressor for one in predictions]
    return min(
        (one for one in predictions if one.busy >= busiest - within),
        key=lambda one: (one.steps, order.index(one.compressor), one.day),
    )


def format_gigabytes(count: float) -> str:
    """Format a number of bytes in gigabytes.

    >>> format_gigabytes(1.0754e15), format_gigabytes(2.5e9)
    ('1,075,400', '2.5')
    """
    return _format_number(count / 1e9)


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_row(prediction: Planned, best: bool) -> list[str]:
    """Return a prediction as a row of the printed table, with a star if it is the best."""
    percent = ceil(round(100 * prediction.error, 6))
    days = (
        f"{_format_number(prediction.seconds / DAY_S)} ± {percent}%"
        if prediction.seconds < inf
        else "never"
    )
    numbers = [f"{prediction.busy:.1%}", format_gigabytes(prediction.day), days]
    return [
        f"{prediction.algorithm} *" if best else prediction.algorithm,
        f"{prediction.steps:,}",
        prediction.compressor,
        prediction.bottleneck,
        *numbers,
    ]


def describe_memory(
    algorithm: str, parameters: int, workers: int, topology: str | None = None
) -> str:
    """Return a line with the peak memory of the server and of a training loop that uses Adam."""
    method = ALGORITHMS.parse(algorithm)
    neighbours, is_fixed = 2, True  # of a ring
    if needs_topology(method) and (name := topology or get_own_topology(method)):
        graph = method.select_topology(make_part(TOPOLOGIES, name, n=workers))
        neighbours, is_fixed = count_neighbours(graph), graph.period == 1
    if isinstance(method, Gossip):
        node = format_gigabytes(
            estimate_memory("peer", method, parameters, neighbours=neighbours, is_fixed=is_fixed)
        )
        line = f"memory of {algorithm}: node with Adam {node} GB"
        if not method.synchronous:
            return line
    else:
        server, worker = (
            format_gigabytes(estimate_memory(role, method, parameters, workers=workers))
            for role in ("server", "worker")
        )
        line = f"memory of {algorithm}: server {server} GB, worker with Adam {worker} GB"
        if not has_replicated_server(method):
            return line
    added = estimate_loop_memory(
        method, neighbours=neighbours, is_fixed=is_fixed, adaptive_workers=workers
    )
    gpu, host = (
        format_gigabytes(round(4 * parameters * models))
        for models in (LOOP_MODELS + ADAM_STATES + added.gpu, added.host)
    )
    return f"{line}; under DistributedOptimizer {gpu} GB on the GPU and {host} GB on the host"


def write_experiment(
    prediction: Planned,
    fleet: Fleet,
    task: str | None,
    path: Path,
    topology: str | None = None,
    balance: str | None = None,
) -> None:
    """Write the experiment file of a setting. Without a ``task``, the user must add one."""
    method = ALGORITHMS.parse(prediction.algorithm)
    work = f"local-steps(sgd, steps={prediction.steps})"
    if _takes_single_gradients(method):
        work = "gradient"
    elif prediction.compressor != "identity" and not _compresses_itself(method):
        work = f"compressed({prediction.compressor}, {work})"
    parts = _describe_method(Setting(*prediction[:3]), topology, balance)
    parts |= {"work": work, "fleet": fleet_table(fleet)}
    parts = fit_settings(parts, parts["algorithm"]).table
    day = format_gigabytes(prediction.day)
    head = (
        f"# Busy {prediction.busy:.0%}, {day} GB per day. The learning rate still needs tuning.\n"
    )
    if task is None:
        head += '# task = "..."  # add yours\n'
    text = tomli_w.dumps(parts if task is None else {"task": task, **parts})
    write_atomically(path, (head + text).encode())


def draw(predictions: Sequence[Planned], best: Planned, path: Path) -> Path:
    """Plot utilisation against traffic, with one point per setting, and return the file's path."""
    figure = new_figure((7.5, 4.5))
    axes = figure.subplots()
    methods = list(dict.fromkeys(one.algorithm for one in predictions))
    compressors = list(dict.fromkeys(one.compressor for one in predictions))
    for method, compressor in product(methods, compressors):
        points = [
            one for one in predictions if (one.algorithm, one.compressor) == (method, compressor)
        ]
        x = [one.day / 1e9 for one in points]
        y = [one.busy for one in points]
        colour = COLOURS[methods.index(method) % len(COLOURS)]
        mark = MARKS[compressors.index(compressor) % len(MARKS)]
        axes.plot(x, y, f"{mark}-", color=colour, label=f"{method}, {compressor}", linewidth=0.8)
        for position, one in zip(zip(x, y, strict=True), points, strict=True):
            axes.annotate(str(one.steps), position, (3, 4), textcoords="offset points", fontsize=7)
    axes.plot(best.day / 1e9, best.busy, "o", markersize=16, fillstyle="none", color="black")
    use_log_scale(axes, "x")
    axes.set(ylim=(0, 1.05), xlabel="gigabytes per day, all workers together")
    axes.set_ylabel("busy share of the workers' time (labels: local steps)")
    axes.grid(alpha=0.25)
    axes.legend(frameon=False, fontsize=8)
    return save_figure(figure, path)
