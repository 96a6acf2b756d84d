"""Plans: how busy a fleet would be, and what it would send, by method, local steps and compressor.

A study of jobs that cost nothing (``costless``), run by the virtual engine: what is
planned is what runs.  A small model stands for the real one, on links that are slower by as much.
"""

from collections.abc import Mapping, Sequence
from itertools import product
from math import ceil, hypot, inf, log
from pathlib import Path
from timeit import Timer
from typing import Any, NamedTuple

import numpy as np
import tomli_w

from offbeat.algorithms.compression import COMPRESSORS
from offbeat.core.errors import ConfigError
from offbeat.core.randomness import rng
from offbeat.runtime.api.plots import COLOURS, MARKS, new_figure, save_figure
from offbeat.runtime.experiment.components import fleet_table, make_part
from offbeat.runtime.run.checkpoint import write_whole
from offbeat.runtime.studies import study as studies
from offbeat.runtime.studies.sampling import OutageTimeline, estimate_rate
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.tasks import TASKS, Task

SMALL = 64  # parameters of the model that travels
WEIGHED = 2**20, 2**22  # numbers that are compressed to know what more would weigh
DAY_S = 86400.0
RATES = {"bandwidth", "down", "shared"}  # in the tables of a fleet and its links
METHODS = ("diloco", "async-local-sgd", "decoupled-diloco")
STEPS = (1, 10, 100)
MESSAGES = ("identity", "topk(0.01)")
SEEDS, MIN_SEEDS = 8, 3  # fewer for a fleet so large that the first simulations use up the jobs
TOLERANCE = 0.05  # relative uncertainty of the time at which a setting is settled
MAX_JOBS = 1_000_000  # in the last simulations of one setting, over all seeds
MIN_GROWTH, MAX_GROWTH = 2.0, 8.0  # of the simulations' length from one stage to the next


class Setting(NamedTuple):
    """A method with its local steps and its compressor."""

    algorithm: str
    steps: int
    compressor: str


class Planned(NamedTuple):
    """What would come of a setting.

    Args:
        algorithm, steps, compressor: of the setting.
        busy: share of all workers' time that goes into results.
        day: bytes that all send and receive in a day.
        seconds: until all have made the steps that are wanted, on average.
        error: the relative uncertainty of ``seconds``, at 95% confidence.
    """

    algorithm: str
    steps: int
    compressor: str
    busy: float
    day: float
    seconds: float
    error: float = 0.0


def measure_task(text: str) -> tuple[int, float]:
    """Parameters of a task, and the mean seconds of a gradient on this machine."""
    task: Task = make_part(TASKS, text)
    job = task.initial(0)[None], np.array([0]), np.array([0])
    task.gradient(*job)  # the first one loads what it needs
    count, seconds = Timer(lambda: task.gradient(*job)).autorange()
    return task.dim, seconds / count


def estimate_message_bytes(compressor: str, parameters: int) -> float:
    """Bytes of a message of so many normal numbers; of very many, by the power law of fewer.

    Sizes that grow in steps, as those of ``natural``, are then off by up to an eighth.
    """
    made = COMPRESSORS.parse(compressor)

    def nbytes(count: int) -> int:
        x = rng(0, "plan").standard_normal((1, count), np.float32)
        return made.compress(x, rng(0, "plan", 1)).nbytes

    if parameters <= WEIGHED[1]:
        return nbytes(parameters)
    few, many = map(nbytes, WEIGHED)
    return float(
        many * (parameters / WEIGHED[1]) ** (log(many / few) / log(WEIGHED[1] / WEIGHED[0]))
    )


def plan(
    fleet: Fleet,
    parameters: int,
    folder: Path,
    algorithms: Sequence[str] = METHODS,
    steps: Sequence[int] = STEPS,
    compressors: Sequence[str] = MESSAGES,
    *,
    wanted: int = 100_000,
    rounds: int = 50,
    jobs: int = 2,
) -> list[Planned]:
    """What would come of every setting.

    Each is simulated with several seeds, for longer and longer, until its time is known to within
    ``TOLERANCE``, the whole planned run is simulated, or ``MAX_JOBS`` are spent.

    Args:
        fleet: whose speeds are seconds a local step.
        parameters: of the model, in single precision.
        folder: of the study.
        algorithms, steps, compressors: what is combined.
        wanted: local steps of each worker, on average.
        rounds: jobs of each worker in the first, shortest simulations.
        jobs: cells at a time.

    Raises:
        ConfigError: a setting cannot be run.
    """
    shrunk = 4 * parameters / 8 / SMALL  # of the bytes of a model in single precision
    weights = {c: estimate_message_bytes(c, parameters) / shrunk for c in compressors}
    seeds = min(SEEDS, max(MIN_SEEDS, MAX_JOBS // (rounds * fleet.workers)))
    timelines = [OutageTimeline(fleet, seed) for seed in range(seeds)] if fleet.unsteady else []
    experiment = {"task": f"quadratic({SMALL})", "fleet": _slower(fleet_table(fleet), shrunk)}
    settings = [Setting(*setting) for setting in product(algorithms, steps, compressors)]
    pending = dict.fromkeys(settings, rounds)
    found: dict[Setting, Planned] = {}
    stage = 0
    while pending:
        columns = {
            "algorithm": [one.algorithm for one in pending],
            "work": [f"costless({weights[c]!r}, steps={h}, value=1e-15)" for _, h, c in pending],
            "stop.gradients": [n * one.steps * fleet.workers for one, n in pending.items()],
        }
        table = {"name": "plan", "experiment": experiment, "zip": [columns], "seeds": seeds}
        place = folder / f"longer-{stage}" if stage else folder
        lines = [line for _, line in studies.run(studies.Study(table), place, jobs=jobs)]
        for at, (setting, length) in enumerate(list(pending.items())):
            own = lines[at * seeds : (at + 1) * seeds]
            found[setting], error = _estimate(
                setting, own, fleet.workers, shrunk, wanted, timelines
            )
            longest = min(ceil(wanted / setting.steps), MAX_JOBS // (seeds * fleet.workers))
            excess = error / TOLERANCE
            if excess <= 1 or length >= longest:
                del pending[setting]
            else:  # the error falls with the root of the length
                growth = min(MAX_GROWTH, max(MIN_GROWTH, 1.2 * excess**2))
                pending[setting] = min(longest, ceil(length * growth))
        stage += 1
    return [found[setting] for setting in settings]


def _estimate(
    setting: Setting,
    lines: Sequence[Mapping[str, Any]],
    workers: int,
    shrunk: float,
    wanted: int,
    timelines: Sequence[OutageTimeline],
) -> tuple[Planned, float]:
    """Return what the seeds of one setting predict, and the error that longer runs would reduce."""
    for line in lines:
        if "error" in line:
            algorithm, h, compressor = setting
            raise ConfigError(f"{algorithm}, {h} steps, {compressor}: {line['error']}")
    finals = [line["final"] for line in lines]
    times_s = np.array([final["time_s"] for final in finals])
    if any(line["reason"] == "idle" for line in lines):  # it waits for a worker that never returns
        return Planned(*setting, busy=0.0, day=0.0, seconds=inf), 0.0
    made = np.array([final["gradients"] for final in finals]) / workers
    rate, error, chance = estimate_rate(made, times_s, wanted, timelines)
    duration_s = made.sum() / rate  # of the same jobs, with the outages of the whole run
    busy_s = np.array([final["busy"] for final in finals]) @ times_s
    sent = sum(f["bytes"] + f["bytes_down"] - 8 * SMALL * f["outstanding"] for f in finals)
    day = float(sent * shrunk / duration_s * DAY_S)
    busy = min(1.0, float(busy_s / duration_s))
    return Planned(*setting, busy, day, wanted / rate, hypot(error, chance)), error


def _slower(table: Mapping[str, Any], factor: float) -> dict[str, Any]:
    """The table of a fleet, or of its links, whose lines carry ``factor`` times less."""
    if (name := table.get("name", "direct")) != "direct":
        raise ConfigError(f"links: a plan cannot slow {name} down; take direct(bandwidth=...)")

    def less(rate: Any) -> Any:
        if isinstance(rate, Mapping):
            return {region: less(one) for region, one in rate.items()}
        return [*map(less, rate)] if isinstance(rate, list) else rate / factor

    slower = {key: less(table[key]) for key in RATES & table.keys()}
    if "links" in table:
        slower["links"] = _slower(table["links"], factor)
    return {**table, **slower}


def choose_setting(found: Sequence[Planned], within: float) -> Planned:
    """Of those at most ``within`` less busy than the busiest, the one that departs least.

    What local steps and compression cost in learning is not planned: so the fewest steps, then the
    compressor that was named first, then the fewest bytes.
    """
    found = [one for one in found if one.seconds < inf]
    if not found:
        raise ConfigError(
            "plan: every setting waits forever for a worker that never returns. Give its outage a "
            'to_s, or set on_outage="lose".'
        )
    most, order = max(one.busy for one in found), [one.compressor for one in found]
    return min(
        (one for one in found if one.busy >= most - within),
        key=lambda one: (one.steps, order.index(one.compressor), one.day),
    )


def format_gigabytes(count: float) -> str:
    """Bytes, as people read them.

    >>> format_gigabytes(1.0754e15), gigabytes(2.5e9)
    ('1,075,400', '2.5')
    """
    return f"{count / 1e9:,.0f}" if count >= 1e11 else f"{count / 1e9:.3g}"


def format_row(one: Planned, best: bool) -> list[str]:
    """A line of the table."""
    percent = ceil(round(100 * one.error, 6))
    days = f"{one.seconds / DAY_S:,.3g} ± {percent}%" if one.seconds < inf else "never"
    numbers = [f"{one.busy:.1%}", format_gigabytes(one.day), days]
    return [one.algorithm + " *" * best, f"{one.steps:,}", one.compressor, *numbers]


def write_experiment(one: Planned, fleet: Fleet, task: str | None, path: Path) -> None:
    """An experiment of that setting; where ``task`` is None, its reader adds one."""
    work = f"local-steps(sgd, steps={one.steps})"
    if one.compressor != "identity":
        work = f"compressed({one.compressor}, {work})"
    parts = {"algorithm": one.algorithm, "work": work, "fleet": fleet_table(fleet)}
    day = format_gigabytes(one.day)
    head = f"# Busy {one.busy:.0%}, {day} GB a day. The step size is yours to choose.\n"
    if task is None:
        head += '# task = "..."  # add yours\n'
    text = tomli_w.dumps(parts if task is None else {"task": task, **parts})
    write_whole(path, (head + text).encode())


def draw(found: Sequence[Planned], best: Planned, path: Path) -> Path:
    """How busy workers are against what is sent: a mark a setting, with its local steps."""
    figure = new_figure((7.5, 4.5))
    axes = figure.subplots()
    methods, compressors = (
        list(dict.fromkeys(getattr(one, key) for one in found))
        for key in ("algorithm", "compressor")
    )
    for method, compressor in product(methods, compressors):
        mine = [one for one in found if (one.algorithm, one.compressor) == (method, compressor)]
        x, y = [one.day / 1e9 for one in mine], [one.busy for one in mine]
        colour = COLOURS[methods.index(method) % len(COLOURS)]
        mark = MARKS[compressors.index(compressor) % len(MARKS)]
        axes.plot(x, y, f"{mark}-", color=colour, label=f"{method}, {compressor}", linewidth=0.8)
        for at, one in zip(zip(x, y, strict=True), mine, strict=True):
            axes.annotate(str(one.steps), at, (3, 4), textcoords="offset points", fontsize=7)
    axes.plot(best.day / 1e9, best.busy, "o", markersize=16, fillstyle="none", color="black")
    axes.set(xscale="log", ylim=(0, 1.05), xlabel="gigabytes a day, of all workers")
    axes.set_ylabel("busy share of the workers' time (numbers: local steps)")
    axes.grid(alpha=0.25)
    axes.legend(frameon=False, fontsize=8)
    return save_figure(figure, path)
