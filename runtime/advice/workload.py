"""What the user trains: a task or a size, with its optimiser, length and cluster."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.limits import find_memory_limit
from offbeat.runtime.advice.cluster import DEVICES
from offbeat.runtime.calibration.measure import measure_mean_step
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import (
    component_to_table,
    make_fleet,
    make_part,
)
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import KEYS, from_table
from offbeat.runtime.studies.plan import measure_task
from offbeat.workers.fleet.fleet import Fleet, expand_file_spec
from offbeat.workers.fleet.fleet_file import expand_file
from offbeat.workers.fleet.units import COUNT, read_count
from offbeat.workers.tasks.torch.deferred_checks import defer_model_checks
from offbeat.workers.tasks.torch.device import get_task_device
from offbeat.workers.tasks.torch.task_file import OWN_FILE
from offbeat.workers.work.contract import WORK, iter_layers

DEFAULT_OPTIMIZER = "AdamW(lr=0.001)"
DEFAULT_STEPS = 1024
WARMUP_SHARE = 0.05  # of the default schedule
ASSUMED_STEP_S = 1.0

MAX_PARAMETERS = 1e14
WORKER_BYTES = 80  # per parameter: about twenty copies, for motef with Adam
PROCESS_BYTES = 200e6  # of an emulated worker, besides its model
USED_KEYS = "task", "optimizer", "scheduler", "weight_decay", "stop", "seed"


class Workload:
    """The task, optimiser, schedule and fleet that all candidates share.

    Args:
        table: An experiment's settings. A scheduler of "" is a constant learning rate. The task
            may be a count of parameters.
        device: What the cluster trains on, if the user has said so.

    Attributes:
        table: The settings of the user's all-reduce run.
        steps: The length of that run, to which the schedule refers.
        clip: The norm to which it clips its gradients, if it does.
        parameters: The size of the model.
        has_model: Whether there is a task to train, and not only a size.
        fleet: The cluster, with a measured or assumed step time if it has stated none.
        notes: What was assumed.

    Raises:
        ConfigError: A setting is missing or invalid.
    """

    def __init__(self, table: Mapping[str, Any], device: str | None = None) -> None:
        self.notes: list[str] = []
        self.fleet, has_speeds = _read_fleet(table.get("fleet"))
        # Unknown keys stay, so that they are reported.
        given = {key: one for key, one in table.items() if key in USED_KEYS or key not in KEYS}
        count = _read_parameter_count(given["task"])
        self.has_model = count is None
        if self.has_model and "optimizer" not in given:
            self.notes.append(f"Assuming the optimiser {DEFAULT_OPTIMIZER}. Pass your own.")
        if "stop" not in given:
            self.notes.append(f"Assuming {DEFAULT_STEPS:,} steps. Pass the length of your run.")
        if count is not None:
            given["task"] = "quadratic"  # on which the other settings are validated
        if given.get("scheduler") == "":
            del given["scheduler"]
        given = {"optimizer": DEFAULT_OPTIMIZER, "stop": {"steps": DEFAULT_STEPS}, **given}
        self.table = files.rewrite_paths(given, files.make_absolute)
        # All-reduce may be impossible on the real fleet, which is reported later.
        self.table |= {"algorithm": "allreduce", "fleet": self.fleet.workers}
        self.table["evaluate"] = {"steps": 1}  # choosing an interval would run the model
        with defer_model_checks():
            (self._reference,) = from_table(self.table)
        self.parameters = count or self._reference.task.dim
        self.steps = self._count_steps()
        if self.has_model and "scheduler" not in table:
            self.table["scheduler"] = {"name": "cosine", "warmup": WARMUP_SHARE * self.steps}
            self.notes.append(f"Assuming a warm-up of {WARMUP_SHARE:.0%} and a cosine schedule.")
        *_, rule = iter_layers(make_part(WORK, table.get("work", "gradient"), seed=0))
        self.clip: float | None = getattr(rule, "clip", None)
        self.device = self._choose_device(device)
        costs = self.fleet.costs
        if costs is not None and costs.parameters not in (None, self.parameters):
            raise ConfigError(
                f"fleet: it was calibrated with a model of {costs.parameters:,} parameters, and "
                f"this one has {self.parameters:,}. Calibrate again."
            )
        if not has_speeds:
            self._complete_speeds()

    @property
    def sized_fleet(self) -> Fleet:
        """The fleet, with the model's size and the cluster's device."""
        return replace(self.fleet, parameters=self.parameters, device=self.device)

    def can_train(self, workers: int) -> bool:
        """Return whether there is a model, and this machine has the memory for so many workers."""
        needed = workers * (PROCESS_BYTES + WORKER_BYTES * self.parameters)
        return self.has_model and needed <= find_memory_limit()

    def check_model(self) -> Experiment:
        """Try the model and the optimiser on a few samples, and return the user's run."""
        task = self._reference.task
        # A model's file is not loaded again. Other tasks may be built on an unchecked one.
        is_from_file = component_to_table(task).get("name") == OWN_FILE
        (self._reference,) = from_table(self.table | ({"task": task} if is_from_file else {}))
        return self._reference

    def _choose_device(self, requested: str | None) -> Any:
        import torch

        if requested not in (None, *DEVICES):
            raise ConfigError(f"device must be one of {', '.join(DEVICES)}, not {requested!r}.")
        if given := requested or self.fleet.device:
            return given
        if not self.has_model or torch.cuda.is_available():
            return "cuda"
        return get_task_device(self._reference.task).partition(":")[0]

    def _complete_speeds(self) -> None:
        """Give the fleet this machine's time for a step, or else an assumed one."""
        step_s, source = ASSUMED_STEP_S, ""
        if self.can_train(workers=1):
            run = self.check_model()
            step_s = float(f"{measure_task(run.task)[1] + measure_mean_step(run):.2g}")
            source = f", as on this machine's {get_task_device(run.task)}"
        self.fleet = replace(self.fleet, speeds=step_s)
        self.notes.append(
            f"Assuming steps of {step_s:.3g} s{source}. The advice depends on that: put your "
            f'cluster\'s time after the number of workers, as in "{self.fleet.workers} 50ms".'
        )

    def _count_steps(self) -> int:
        ends = self._reference.ends
        if ends.steps is None and ends.gradients is None:
            self.notes.append(f"stop has no steps or epochs. Assuming {DEFAULT_STEPS:,} steps.")
        limits = [ends.steps, math.ceil((ends.gradients or 0) / self.fleet.workers)]
        return min(filter(None, limits), default=DEFAULT_STEPS)


def _read_parameter_count(task: object) -> int | None:
    """Return the number that stands in place of a task, or None if it is a task.

    >>> [_read_parameter_count(one) for one in ("1.5B", "82e6", 1000, "mlp")]
    [1500000000, 82000000, 1000, None]
    """
    if isinstance(task, int | float):
        count = task
    elif isinstance(task, str) and COUNT.fullmatch(task.strip()):
        count = read_count(task)
    else:
        return None
    if not 1 <= count <= MAX_PARAMETERS:
        raise ConfigError(f"task: {task} is no count of parameters. Write 125M, 7B or 1.5e9.")
    return round(count)


def _read_fleet(given: object) -> tuple[Fleet, bool]:
    if given is None:
        raise ConfigError(
            'advise needs a fleet, such as "8 50ms stragglers=2x4 bandwidth=1Gbit/s", or its file.'
        )
    fleet = make_fleet(given)
    if fleet.workers < 2:
        raise ConfigError("fleet: one worker has nothing to communicate. Describe at least two.")
    options = expand_file_spec(given)
    if fleet.speeds != Fleet.speeds:
        return fleet, not fleet.law().measured
    return fleet, isinstance(options, Mapping) and "speeds" in expand_file(options)
