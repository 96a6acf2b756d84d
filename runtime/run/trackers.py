"""Trackers: what writes a run's metrics where people compare runs."""

import logging
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping
from numbers import Real
from pathlib import Path
from typing import Any

from offbeat.core.errors import extra
from offbeat.runtime.experiment.files import flat
from offbeat.runtime.run.callbacks import Callback

log = logging.getLogger("offbeat")
PROJECT = "offbeat"  # where a tracker's own environment variables name none
EVENTS = "tensorboard"  # in a run's folder


class Tracker(Callback):
    """Where it fails it says so once, and the run goes on without it.

    Where it writes is said by the tracker's own environment variables.

    Raises:
        ConfigError: its package is not installed.
    """

    package: str
    """As it is imported."""

    def __init__(self) -> None:
        self._name = self.package.rpartition(".")[2]
        self.there = extra(self.package, self._name, f'record.track = ["{self._name}"]')
        self._works = True
        self._last: dict[str, float] = {}

    @abstractmethod
    def begin(self, name: str, experiment: Any, folder: Path | None) -> None:
        """Begin a run of that name."""

    @abstractmethod
    def write(self, row: dict[str, float], step: int) -> None:
        """Add a row of metrics."""

    @abstractmethod
    def close(self, failed: bool) -> None:
        """The run is over."""

    def on_start(self, experiment: Any, folder: Path | None) -> None:
        method = experiment.algorithm
        name = folder.name if folder else str(method.spec or type(method).__name__)
        self._try(lambda: self.begin(name, experiment, folder))

    def on_evaluation(self, row: Mapping[str, float]) -> None:
        numbers = {key: float(value) for key, value in row.items() if isinstance(value, Real)}
        if numbers != self._last:  # the end may be where the last evaluation was
            self._last = numbers
            self._try(lambda: self.write(numbers, int(row["step"])))

    def on_end(self, result: Any | None) -> None:
        if result is not None:
            self.on_evaluation(result.final)
        self._try(lambda: self.close(failed=result is None))

    def _try(self, act: Callable[[], None]) -> None:
        if self._works:
            try:
                act()
            except Exception as error:  # whatever it is, it is not the run's
                self._works = False
                why = f"{type(error).__name__}: {error}"
                log.warning("%s fails, and the run goes on without it: %s", self._name, why)


class Tensorboard(Tracker):
    """Event files in the run's folder; their clock is the run's, so "relative" is virtual time."""

    package = "torch.utils.tensorboard"

    def begin(self, name: str, experiment: Any, folder: Path | None) -> None:
        self._writer: Any = None
        self._folder = folder and folder / EVENTS
        self._about = f"```toml\n{experiment.toml()}```"

    def write(self, row: dict[str, float], step: int) -> None:
        if self._writer is None:  # a resumed run does again what came after its checkpoint
            self._writer = self.there.SummaryWriter(self._folder, purge_step=step)
            self._writer.add_text("experiment", self._about, step)
        for key, value in row.items():
            self._writer.add_scalar(key, value, step, walltime=row["time_s"])

    def close(self, failed: bool) -> None:
        if self._writer is not None:
            self._writer.close()


class Wandb(Tracker):
    """Weights & Biases."""

    package = "wandb"

    def begin(self, name: str, experiment: Any, folder: Path | None) -> None:
        project = os.environ.get("WANDB_PROJECT", PROJECT)
        self._run = self.there.init(project=project, name=name, config=experiment.table())

    def write(self, row: dict[str, float], step: int) -> None:
        self._run.log(row, step=step)

    def close(self, failed: bool) -> None:
        self._run.finish(exit_code=int(failed))


class Trackio(Wandb):
    """Trackio, which is called as Weights & Biases are."""

    package = "trackio"

    def close(self, failed: bool) -> None:
        self._run.finish()


class Mlflow(Tracker):
    """MLflow; inside a run of the caller's own, a run below it."""

    package = "mlflow"

    def begin(self, name: str, experiment: Any, folder: Path | None) -> None:
        if not {"MLFLOW_EXPERIMENT_NAME", "MLFLOW_EXPERIMENT_ID"} & os.environ.keys():
            self.there.set_experiment(PROJECT)
        self.there.start_run(run_name=name, nested=self.there.active_run() is not None)
        self.there.log_params(dict(flat(experiment.table())))

    def write(self, row: dict[str, float], step: int) -> None:
        self.there.log_metrics(row, step=step)

    def close(self, failed: bool) -> None:
        self.there.end_run("FAILED" if failed else "FINISHED")


TRACKERS: dict[str, Callable[[], Tracker]] = {
    "tensorboard": Tensorboard,
    "wandb": Wandb,
    "mlflow": Mlflow,
    "trackio": Trackio,
}
