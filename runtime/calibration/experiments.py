"""Builds the short real runs of a calibration from an experiment's settings."""

from collections.abc import Mapping
from dataclasses import replace
from numbers import Integral
from pathlib import Path
from typing import Any

from offbeat.algorithms.base import get_method_name
from offbeat.core.errors import ConfigError
from offbeat.runtime.engines.torch.launcher import is_launched
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.engines import (
    ENGINES,
    EngineSettings,
    Ray,
    Torch,
    Virtual,
    Zmq,
    torch,
    zmq,
)
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.fitting import fit_settings
from offbeat.runtime.experiment.loading import from_table, read_toml
from offbeat.runtime.experiment.settings import Evaluate, Record, Stop
from offbeat.workers.fleet.fleet import Fleet

# These emulate time, write files or change the size of jobs.
IGNORED_KEYS = "clock", "pace", "record", "balance", "scheduler", "files"
# A run of very short jobs ends after these, because it is simulated a dozen times.
MAX_JOBS = 1000
MAX_JOBS_PER_WORKER = 30  # if that is more
NO_SAVE_S = 1e9  # a pause for a recovery checkpoint would count as the cost of a few jobs


def read_experiment(path: Path) -> dict[str, Any]:
    """Return the table of an experiment file, whose fleet file need not exist yet."""
    table = read_toml(path)
    if "experiment" in table:
        raise ConfigError(
            f"{path}: is a study. Calibrate an experiment file with its task and its methods."
        )
    return files.resolve_relative_paths(table, path.parent)


def build_experiments(
    table: Mapping[str, Any], engine: object = None, workers: int | None = None
) -> tuple[list[Experiment], list[str]]:
    """Return one real run for each method that ``table`` names, and notes on what is left out.

    Args:
        table: An experiment's settings. Its methods may be of both kinds, server and gossip.
        engine: Replaces the table's.
        workers: Replaces the size of the table's fleet.

    Raises:
        ConfigError: A setting is invalid, or cannot be calibrated.
    """
    chosen = _choose_engine(engine, table.get("engine", "virtual"))
    if workers is None and not isinstance(chosen, Torch):
        workers = _count_workers(table.get("fleet", {}))
    common = {key: value for key, value in table.items() if key not in IGNORED_KEYS}
    common["engine"] = chosen
    common["fleet"] = {"speeds": "real"} | ({} if workers is None else {"workers": workers})
    methods = table.get("algorithm")
    methods = list(methods) if isinstance(methods, list | tuple) else [methods]
    if not methods or methods[0] is None:
        raise ConfigError('calibrate needs the methods to measure, such as algorithm = "dsgd".')
    experiments: dict[str, Experiment] = {}
    notes = []
    for method in methods:
        fitted = fit_settings(common, method)
        notes += fitted.notes
        first, *others = from_table(fitted.table)
        name = get_method_name(first.algorithm)
        if others or name in experiments:
            notes.append(
                f"{name} has several settings, and a fleet has one set of costs per method. Those "
                "of the first are measured."
            )
        experiments.setdefault(name, _shorten(first))
        common["task"] = first.task  # its data are loaded once
        common["fleet"] = {**common["fleet"], "workers": first.fleet.workers}
    return list(experiments.values()), list(dict.fromkeys(notes))


def _choose_engine(given: object, stored: object) -> EngineSettings:
    engine: EngineSettings = make_part(ENGINES, stored if given is None else given)
    if is_launched() and not isinstance(engine, Torch):
        if given is not None:
            raise ConfigError(
                'calibrate: under torchrun the engine is "torch". Leave the engine out, or start '
                "the command without torchrun."
            )
        return torch()
    if isinstance(engine, Virtual) and given is None:
        return zmq()
    if not isinstance(engine, Zmq | Ray | Torch):
        raise ConfigError(
            'calibrate measures real processes. Use the engine "zmq" on one machine, "ray" on a '
            'cluster, or "torch" under torchrun.'
        )
    return engine


def _count_workers(fleet: object) -> Any:
    """Return the size that a fleet states, or None. Files that it names are not read."""
    if isinstance(fleet, Fleet):
        return fleet.workers
    if isinstance(fleet, Integral):
        return fleet
    if isinstance(fleet, str) and fleet.startswith("trace:"):
        return Fleet.parse(fleet).workers
    options = Fleet.parse_options(fleet) if isinstance(fleet, str) else fleet
    return options.get("workers") if isinstance(options, Mapping) else None


def _shorten(experiment: Experiment) -> Experiment:
    """Return a run that evaluates only at its ends, and that the measurement stops."""
    workers = experiment.fleet.workers
    engine = experiment.engine
    if workers < 2:
        raise ConfigError("calibrate needs at least two workers, to measure the link between them.")
    if experiment.own_loops:
        raise ConfigError(
            "calibrate cannot start training loops that join. Give the model and the data as a "
            "TorchTask or a task file."
        )
    if isinstance(engine, Zmq) and not (engine.starts_all(workers) and engine.bind[:4] == "tcp:"):
        raise ConfigError(
            'calibrate: with engine = "zmq" it starts all workers on this machine, over TCP. '
            "Remove processes and bind, or measure the machines with Ray or torchrun."
        )
    given = experiment.evaluate
    jobs = max(MAX_JOBS, MAX_JOBS_PER_WORKER * workers)
    return replace(
        experiment,
        stop=Stop(gradients=jobs * experiment.work.steps),
        evaluate=Evaluate(samples=given.samples, grad_norm=given.grad_norm),
        record=Record(save_every_s=NO_SAVE_S),
    )
