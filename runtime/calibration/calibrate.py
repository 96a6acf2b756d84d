"""``offbeat.calibrate``: from an experiment to a measured fleet, and its file."""

import math
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median, median_low
from typing import Any, NamedTuple

import numpy as np

from offbeat.algorithms.base import get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.algorithms.server import Algorithm
from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.runtime.api.ranks import is_follower
from offbeat.runtime.api.shown import open_progress
from offbeat.runtime.calibration.experiments import build_experiments, read_experiment
from offbeat.runtime.calibration.fit import Fit, check_stand_in, estimate_speeds, fit_costs
from offbeat.runtime.calibration.fixed_cost import measure_fixed_cost
from offbeat.runtime.calibration.links import measure_links
from offbeat.runtime.calibration.measure import (
    Measurement,
    measure_evaluation,
    measure_method,
    time_jobs,
)
from offbeat.runtime.calibration.output import check_output, round_figure, write_fleet
from offbeat.runtime.calibration.rates import measure_rates
from offbeat.runtime.engines.link_probe import LinkTimes
from offbeat.runtime.engines.torch.group import RankGroup
from offbeat.runtime.experiment.components import component_to_value, make_fleet
from offbeat.runtime.experiment.engines import EngineSettings, Ray, Torch
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.method_costs import LARGE_MODEL
from offbeat.topologies.convert import TopologyLike
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import describe_switch
from offbeat.workers.tasks import Task

SECONDS = 8.0  # per method, in all passes together
PASSES = 3
MAX_PASSES = 100
UNEQUAL_LINKS = 2.0  # the ratio of bandwidths that gets a note
MAX_MISFIT = 0.1
MAX_SPREAD = 0.2
MAX_TRANSFER_SHARE = 0.75  # of a run's time, above which its costs get a note

Method = Algorithm | Gossip | str | Mapping[str, Any]


class Calibration(NamedTuple):
    """The table of a measured fleet, the fit of each method, and notes on their limits."""

    fleet: dict[str, Any]
    fits: dict[str, Fit]
    notes: list[str]


def calibrate(
    task: Task | str | Path | Mapping[str, Any],
    algorithm: Method | Sequence[Method] | None = None,
    workers: int | None = None,
    topology: TopologyLike | Path | str | Mapping[str, Any] | None = None,
    *,
    engine: EngineSettings | str | Mapping[str, Any] | None = None,
    seconds: float = SECONDS,
    passes: int = PASSES,
    out: str | Path | None = None,
    overwrite: bool = False,
    progress: Callable[[float], None] | bool = True,
    **settings: Any,
) -> Fleet:
    """Measure step times, links and the methods' own costs with short runs on real processes.

    Under torchrun every rank calls this function and gets the fleet; only rank 0 writes the file.

    Args:
        task: The task, as for ``run``, or the path of an experiment file that ends in ".toml".
        algorithm: A method or a list of methods, with a server or without. By default the file's.
        workers: How many workers to measure. By default the experiment's, or one per rank.
        topology: The graph of the gossip methods. By default the file's, or a ring.
        engine: "zmq", "ray" or "torch", with their options. By default "torch" under torchrun,
            else the file's real engine, else "zmq".
        seconds: How long each method is timed, in all passes together.
        passes: How often the methods take turns, so that a change of the machine's speed affects
            them alike. Each turn starts new processes, and has at least six jobs per worker.
        out: The fleet file to write.
        overwrite: Replace ``out`` if an earlier calibration wrote it.
        progress: Whether to show a progress bar, or a function of the fraction done.
        **settings: Other keys of an experiment, such as ``work``, ``optimizer`` or ``mode``.

    Returns:
        A fleet for simulated runs. With more workers, the measured ones repeat.

    Raises:
        ConfigError: A setting is invalid or cannot be calibrated, or ``out`` exists.
        Diverged: A method diverged.
        StorageError: ``out`` cannot be written.
        ComputeError: The worker processes failed.
    """
    is_file = isinstance(task, Path) or (isinstance(task, str) and task.lower().endswith(".toml"))
    table = read_experiment(Path(str(task))) if is_file else {"task": task}
    given = {"algorithm": algorithm, "topology": None if topology is None else [topology]}
    table |= {key: value for key, value in (given | settings).items() if value is not None}
    experiments, notes = build_experiments(table, engine, workers)
    path = None if out is None else Path(out)
    found = run_calibration(experiments, notes, seconds, path, overwrite, progress, passes=passes)
    for note in () if is_follower(experiments[0]) else found.notes:
        log.warning("%s", note)
    return make_fleet(found.fleet)


def run_calibration(
    experiments: Sequence[Experiment],
    notes: Sequence[str],
    seconds: float,
    out: Path | None,
    overwrite: bool,
    progress: Callable[[float], None] | bool,
    announce: Callable[[str], None] = lambda stage: None,
    passes: int = PASSES,
) -> Calibration:
    """Measure the runs of ``build_experiments``, and write ``out``. ``calibrate`` has the details.

    ``announce`` is called with a line of text at the start of each stage.
    """
    check_seconds(seconds)
    if isinstance(passes, bool) or not (isinstance(passes, int) and 0 < passes <= MAX_PASSES):
        raise ConfigError(f"passes must be a whole number from 1 to {MAX_PASSES}, not {passes!r}.")
    first = experiments[0]
    is_leader = not is_follower(first)
    if is_leader and out is not None:
        check_output(out, overwrite)
    for experiment in experiments:
        check_stand_in(experiment)
    stages = passes * len(experiments) + 1
    measurements: list[Measurement] = []
    with ExitStack() as stack:
        bar = stack.enter_context(open_progress(is_leader and progress, "calibrate"))

        def report(done: float) -> None:
            if bar is not None:
                bar((len(measurements) + done) / stages)

        def begin(stage: str) -> None:
            if is_leader:
                announce(f"[{len(measurements) + 1}/{stages}] {stage}")
            report(0.0)

        if isinstance(first.engine, Ray):
            from offbeat.runtime.engines.ray.start import start  # Ray is slow to import

            stack.callback(start(first.engine.address).stop)  # one Ray for all runs
        for index in range(passes):
            # Back and forth, so that a steady drift favours no method.
            for experiment in reversed(experiments) if index % 2 else experiments:
                begin(f"{get_method_name(experiment.algorithm)} on {first.fleet.workers} workers")
                measurements.append(measure_method(experiment, seconds / passes, report))
        begin("links and costs")
        found = _finish(measurements)
        report(1.0)
    found = found._replace(notes=[*notes, *found.notes])
    if is_leader and out is not None:
        _write_file(found, first, out)
    return found


def check_seconds(seconds: object) -> None:
    """Raise ConfigError unless a measurement can last that long."""
    if isinstance(seconds, bool) or not (isinstance(seconds, int | float) and 0 < seconds < 1e6):
        raise ConfigError(f"seconds must be a positive number, not {seconds!r}.")


def _finish(measurements: Sequence[Measurement]) -> Calibration:
    """Measure the links and fit the costs. Under torchrun, all ranks get the result of rank 0."""
    experiments = [measured.experiment for measured in measurements]

    def finish(ranks: RankGroup | None) -> Calibration:
        return summarize(measurements, measure_links(experiments, ranks))

    engine = experiments[0].engine
    if not isinstance(engine, Torch):
        return finish(None)
    from offbeat.runtime.engines.torch.job import TorchrunJob  # torch is slow to import

    job = TorchrunJob(experiments[0], engine.device)
    with job.running():
        found: Calibration = job.follow() if job.rank else finish(job)
        if not job.rank:
            job.finish(found)
    return found


def summarize(measurements: Sequence[Measurement], links: Sequence[LinkTimes]) -> Calibration:
    """Return the fleet that explains the measurements. It has the slowest of ``links``.

    A method may have several passes. Its gradients take their mean time, and its costs are those
    of the median pass, since one stall can multiply them.
    """
    first = measurements[0].experiment
    link = min(links, key=lambda one: one.bandwidth)
    link = link._replace(latency_s=max(one.latency_s for one in links))
    typical, spreads = _compare_passes(measurements)
    fits = {measured.name: fit_costs(measured, link) for measured in typical}
    names = [measured.name for measured in measurements]
    speeds = estimate_speeds(measurements, [fits[name] for name in names])
    methods = {}
    for name, fit in fits.items():
        factors = [one for owner, one in zip(names, speeds.factors, strict=True) if owner == name]
        values = {"compute_factor": float(np.mean(factors)), **fit.costs}
        methods[name] = {key: round_figure(value) for key, value in sorted(values.items()) if value}
        if name in spreads:
            methods[name]["spread"] = spreads[name]
    costs: dict[str, Any] = {"parameters": first.task.dim}
    if spreads:
        costs["spread"] = round(median(spreads.values()), 3)
    for measured in typical:
        if not isinstance(measured.experiment.algorithm, Gossip) and "evaluation_s" not in costs:
            costs["evaluation_s"] = round_figure(measure_evaluation(measured.experiment))
    mean = [round_figure(seconds) for seconds in speeds.mean]
    sigma = [round(one, 3) for one in speeds.sigma]
    fleet = {
        "workers": first.fleet.workers,
        "speeds": f"calibrated(mean={mean}, sigma={sigma})",
        "links": describe_switch(round_figure(link.bandwidth), round_figure(link.latency_s)),
        "costs": costs | {"methods": methods},
    }
    if (fixed_cost := measure_fixed_cost(first)) is not None:
        fleet["fixed_cost"] = round(fixed_cost, 3)
    if first.task.dim >= LARGE_MODEL:  # for a smaller one they hardly matter
        rates = measure_rates(first.fleet.workers if _is_one_machine(first) else 1)
        fleet["rates"] = {name: round_figure(rate) for name, rate in rates.items()}
    notes = _describe_machines(first, links, speeds.unmeasured)
    for measured in typical:
        notes += _describe_fit(measured, fits[measured.name])
    return Calibration(fleet, fits, notes + _describe_spreads(spreads))


def _compare_passes(
    measurements: Sequence[Measurement],
) -> tuple[list[Measurement], dict[str, float]]:
    """Return each method's median pass, and the spread of the methods that have several."""
    typical = []
    spreads = {}
    for name in dict.fromkeys(measured.name for measured in measurements):
        passes = [measured for measured in measurements if measured.name == name]
        times_s = [time_jobs(one.trace, one.experiment.fleet.workers) for one in passes]
        typical.append(passes[times_s.index(median_low(times_s))])
        if len(passes) > 1:
            spreads[name] = round((max(times_s) - min(times_s)) / median(times_s), 3)
    return typical, spreads


def _describe_spreads(spreads: Mapping[str, float]) -> list[str]:
    large = [f"{spread:.0%} for {name}" for name, spread in spreads.items() if spread > MAX_SPREAD]
    if not large:
        return []
    return [
        f"The time per job varied between passes by {', '.join(large)}. Predictions may be off by "
        "as much. Calibrate on an idle machine, or for more seconds."
    ]


def _describe_machines(
    experiment: Experiment, links: Sequence[LinkTimes], unmeasured: Sequence[int]
) -> list[str]:
    notes = []
    workers = experiment.fleet.workers
    cores = os.cpu_count() or math.inf
    if workers > cores and _is_one_machine(experiment):
        notes.append(
            f"{workers} workers shared this machine's {cores} cores, and the times include their "
            f"waiting for one. To predict separate machines, measure at most {max(2, cores)}."
        )
    slowest, fastest = np.sort([link.bandwidth for link in links])[[0, -1]]
    if fastest > UNEQUAL_LINKS * slowest:
        notes.append(
            f"The links carry from {slowest:.3g} to {fastest:.3g} bytes per second, and the fleet "
            "has the slowest everywhere. Describe faster groups as regions of fleet.links."
        )
    if unmeasured:
        notes.append(
            f"Workers {list(unmeasured)} finished too few jobs, and have the mean speed of the "
            "others. Calibrate for more seconds, or with a synchronous method."
        )
    return notes


def _is_one_machine(experiment: Experiment) -> bool:
    if isinstance(experiment.engine, Ray):
        return len(sys.modules["ray"].nodes()) == 1
    if isinstance(experiment.engine, Torch):
        return os.environ.get("LOCAL_WORLD_SIZE") == str(experiment.fleet.workers)
    return True


def _describe_fit(measured: Measurement, fit: Fit) -> list[str]:
    notes = []
    if abs(fit.simulated_s / fit.real_s - 1) > MAX_MISFIT:
        notes.append(
            f"{measured.name}: no costs explain its real run, whose simulation takes "
            f"{fit.simulated_s / fit.real_s:.0%} of the time. Its predictions are uncertain."
        )
    elif fit.transfers_s > MAX_TRANSFER_SHARE * fit.real_s:
        notes.append(
            f"{measured.name}: transfers took most of its time and may hide its costs. Its "
            "predictions for faster links are uncertain."
        )
    if not math.isclose(measured.steps, measured.experiment.work.steps, rel_tol=0.01):
        notes.append(
            f"{measured.name}: its jobs differ in their number of local steps, which makes the "
            "workers look more alike than they are. Calibrate it with a fixed number."
        )
    return notes


def _write_file(found: Calibration, experiment: Experiment, path: Path) -> None:
    engine = component_to_value(experiment.engine)
    name = engine if isinstance(engine, str) else engine["name"]
    write_fleet(path, found.fleet, f"on the engine {name}", found.notes)
