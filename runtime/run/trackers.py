"""Callbacks that log a run's metrics to TensorBoard, Weights & Biases, MLflow or Trackio."""

from __future__ import annotations

import logging
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any

from offbeat.core.imports import import_optional
from offbeat.runtime.experiment.files import flatten
from offbeat.runtime.run.callbacks import Callback

if TYPE_CHECKING:
    from offbeat.runtime.api.result import Result
    from offbeat.runtime.experiment.experiment import Experiment

log = logging.getLogger("offbeat")
PROJECT = "offbeat"  # unless the tracker's own environment variables name another
EVENTS = "tensorboard"  # the subfolder of a run folder


class Tracker(Callback):
    """Base class of trackers. If one fails, it logs a warning and the run continues without it.

    The tracker's own environment variables determine where it writes.

    Raises:
        ConfigError: Its package is not installed.
    """

    package: str
    """The module to import."""

    def __init__(self) -> None:
        self._name = self.package.rpartition(".")[2]
        self.library = import_optional(self.package, self._name, f'record.track = ["{self._name}"]')
        self._is_working = True
        self._last: dict[str, float] = {}

    @abstractmethod
    def begin(self, name: str, experiment: Experiment, folder: Path | None) -> None:
        """Start a run of this name in the tracker."""

    @abstractmethod
    def write(self, row: dict[str, float], step: int) -> None:
        """Add a row of metrics."""

    @abstractmethod
    def close(self, failed: bool) -> None:
        """Finish the run in the tracker."""

    def on_start(self, experiment: Experiment, folder: Path | None) -> None:
        method = experiment.algorithm
        name = folder.name if folder else str(method.spec or type(method).__name__)
        self._try(lambda: self.begin(name, experiment, folder))

    def on_evaluation(self, row: Mapping[str, float]) -> None:
        numbers = {key: float(value) for key, value in row.items() if isinstance(value, Real)}
        if numbers != self._last:  # the final row may repeat the last evaluation
            self._last = numbers
            self._try(lambda: self.write(numbers, int(row["step"])))

    def on_end(self, result: Result | None) -> None:
        if result is not None:
            self.on_evaluation(result.final)
        self._try(lambda: self.close(failed=result is None))

    def _try(self, act: Callable[[], None]) -> None:
        if self._is_working:
            try:
                act()
            except Exception as error:  # no failure of a tracker may end the training
                self._is_working = False
                reason = f"{type(error).__name__}: {error}"
                log.warning("%s failed, and the run continues without it: %s", self._name, reason)


class Tensorboard(Tracker):
    """Event files in the run's folder; their clock is the run's, so "relative" is virtual time."""

    package = "torch.utils.tensorboard"

    def begin(self, name: str, experiment: Experiment, folder: Path | None) -> None:
        self._writer: Any = None
        self._folder = folder and folder / EVENTS
        self._about = f"```toml\n{experiment.toml()}```"

    def write(self, row: dict[str, float], step: int) -> None:
        if self._writer is None:  # purge what a resumed run repeats after its checkpoint
            self._writer = self.library.SummaryWriter(self._folder, purge_step=step)
            self._writer.add_text("experiment", self._about, step)
        for key, value in row.items():
            self._writer.add_scalar(key, value, step, walltime=row["time_s"])

    def close(self, failed: bool) -> None:
        if self._writer is not None:
            self._writer.close()


class Wandb(Tracker):
    """Weights & Biases."""

    package = "wandb"

    def begin(self, name: str, experiment: Experiment, folder: Path | None) -> None:
        project = os.environ.get("WANDB_PROJECT", PROJECT)
        self._run = self.library.init(project=project, name=name, config=experiment.table())

    def write(self, row: dict[str, float], step: int) -> None:
        self._run.log(row, step=step)

    def close(self, failed: bool) -> None:
        self._run.finish(exit_code=int(failed))


class Trackio(Wandb):
    """Trackio, which has the same interface as Weights & Biases."""

    package = "trackio"

    def close(self, failed: bool) -> None:
        self._run.finish()


class Mlflow(Tracker):
    """MLflow. If the caller has an active run, this one is nested in it."""

    package = "mlflow"

    def begin(self, name: str, experiment: Experiment, folder: Path | None) -> None:
        if not {"MLFLOW_EXPERIMENT_NAME", "MLFLOW_EXPERIMENT_ID"} & os.environ.keys():
            self.library.set_experiment(PROJECT)
        self.library.start_run(run_name=name, nested=self.library.active_run() is not None)
        self.library.log_params(dict(flatten(experiment.table())))

    def write(self, row: dict[str, float], step: int) -> None:
        self.library.log_metrics(row, step=step)

    def close(self, failed: bool) -> None:
        self.library.end_run("FAILED" if failed else "FINISHED")


TRACKERS: dict[str, Callable[[], Tracker]] = {
    "tensorboard": Tensorboard,
    "wandb": Wandb,
    "mlflow": Mlflow,
    "trackio": Trackio,
}
