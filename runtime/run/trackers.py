"""Callbacks that log a run's metrics to TensorBoard, Weights & Biases, MLflow or Trackio."""

import json
import logging
import os
import secrets
from abc import abstractmethod
from collections.abc import Callable, Mapping
from contextvars import Context
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, Protocol

import tomli_w

from offbeat.core.atomic_files import write_atomically
from offbeat.core.imports import import_optional
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.files import flatten

log = logging.getLogger("offbeat")
PROJECT = "offbeat"  # unless the tracker's own environment variables name another
EVENTS = "tensorboard"  # the subfolder of a run folder
TRACKED_RUNS = "trackers.json"  # in a run folder: each tracker's run id, and its last step
MLFLOW_EXPERIMENT_VARIABLES = {"MLFLOW_EXPERIMENT_NAME", "MLFLOW_EXPERIMENT_ID", "MLFLOW_RUN_ID"}


class EndedRun(Protocol):
    """What a tracker reads of a run's result."""

    @property
    def final(self) -> Mapping[str, float]:
        """The last metrics."""


class Tracker:
    """Base class of trackers. If one fails, it logs a warning and the run continues without it.

    The tracker's own environment variables determine where it writes. A resumed run continues the
    same tracked run, and a run that the caller has open in the tracker is left alone.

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
        self._path: Path | None = None
        self._resumed_step = -1  # the tracked run has the rows up to this step
        self.run_id: str | None = None  # stored by an earlier process, or else set by ``begin``

    @abstractmethod
    def begin(self, name: str, settings: Mapping[str, Any], folder: Path | None) -> None:
        """Continue the tracker's run ``run_id``, or start one of this name and set ``run_id``."""

    @abstractmethod
    def write(self, row: dict[str, float], step: int) -> None:
        """Add a row of metrics."""

    @abstractmethod
    def close(self, failed: bool) -> None:
        """Finish the run in the tracker."""

    def on_start(self, experiment: Experiment, folder: Path | None) -> None:
        method = experiment.algorithm
        name = folder.name if folder else str(method.spec or type(method).__name__)
        self.start_run(name, experiment.table(), folder)

    def start_run(self, name: str, settings: Mapping[str, Any], folder: Path | None) -> None:
        """Start the tracked run, or continue the one of ``folder``."""
        self._path = folder and folder / TRACKED_RUNS
        self._try(self._load_run_id)
        self._try(lambda: self.begin(name, settings, folder))
        self._try(self._save_run_id)

    def on_evaluation(self, row: Mapping[str, float]) -> None:
        numbers = {key: float(value) for key, value in row.items() if isinstance(value, Real)}
        # The final row may repeat the last evaluation.
        if numbers != self._last and row["step"] > self._resumed_step:
            self._last = numbers
            self._try(lambda: self.write(numbers, int(row["step"])))

    def on_end(self, result: EndedRun | None) -> None:
        if result is not None:
            self.on_evaluation(result.final)
        self.end_run(failed=result is None)

    def end_run(self, failed: bool) -> None:
        """Finish the tracked run."""
        self._try(lambda: self.close(failed))
        self._try(self._save_run_id)

    def _read_tracked_runs(self) -> dict[str, Any]:
        if self._path is None or not self._path.exists():
            return {}
        runs: dict[str, Any] = json.loads(self._path.read_bytes())
        return runs

    def _load_run_id(self) -> None:
        if stored := self._read_tracked_runs().get(self._name):
            self.run_id = stored["id"]
            self._resumed_step = stored["step"]

    def _save_run_id(self) -> None:
        if self._path is not None and self.run_id is not None:
            step = int(self._last.get("step", self._resumed_step))
            runs = self._read_tracked_runs() | {self._name: {"id": self.run_id, "step": step}}
            write_atomically(self._path, json.dumps(runs).encode())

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

    def begin(self, name: str, settings: Mapping[str, Any], folder: Path | None) -> None:
        self._writer: Any = None
        self._folder = folder and folder / EVENTS
        self._about = f"```toml\n{tomli_w.dumps(settings)}```"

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

    def begin(self, name: str, settings: Mapping[str, Any], folder: Path | None) -> None:
        options = {}
        if self.library.run is not None:  # otherwise init returns the caller's run
            options = {"reinit": "create_new", "id": secrets.token_hex(4)}
        if self.run_id is not None:
            options |= {"id": self.run_id, "resume": "allow"}
        project = os.environ.get("WANDB_PROJECT", PROJECT)
        self._run = self.library.init(project=project, name=name, config=settings, **options)
        self.run_id = self._run.id

    def write(self, row: dict[str, float], step: int) -> None:
        self._run.log(row, step=step)

    def close(self, failed: bool) -> None:
        self._run.finish(exit_code=int(failed))


class Trackio(Wandb):
    """Trackio, which logs as Weights & Biases does, but finds a run by its name."""

    package = "trackio"

    def begin(self, name: str, settings: Mapping[str, Any], folder: Path | None) -> None:
        start = partial(
            self.library.init,
            project=os.environ.get("WANDB_PROJECT", PROJECT),
            name=self.run_id or name,
            config=settings,
            resume="allow" if self.run_id else "never",
        )
        # init finishes the run in this context variable, and a new context has none.
        self._is_current = self.library.context_vars.current_run.get() is None
        self._run = start() if self._is_current else Context().run(start)
        self.run_id = self._run.name

    def close(self, failed: bool) -> None:
        if self._is_current and self.library.context_vars.current_run.get() is self._run:
            self.library.finish()
        else:
            self._run.finish()


class Mlflow(Tracker):
    """MLflow. If the caller has an active run, this one is nested in it.

    Raises:
        ConfigError: The store is a database, as it is by default, and its packages are missing.
    """

    package = "mlflow"

    def __init__(self) -> None:
        super().__init__()
        scheme = self.library.get_tracking_uri().partition(":")[0].partition("+")[0]
        if scheme in ("sqlite", "postgresql", "mysql", "mssql"):
            for module in ("sqlalchemy", "alembic"):
                import_optional(module, "mlflow", f"MLflow's {scheme} store")

    def begin(self, name: str, settings: Mapping[str, Any], folder: Path | None) -> None:
        parent = self.library.active_run()
        if self.run_id is not None and self._is_stored(self.run_id):
            self.library.start_run(self.run_id, nested=parent is not None)
            return  # parameters cannot be changed
        self._resumed_step = -1
        experiment_id = None if parent is None else parent.info.experiment_id
        if parent is None and not MLFLOW_EXPERIMENT_VARIABLES & os.environ.keys():
            client = self.library.MlflowClient()  # set_experiment would outlast this run
            found = client.get_experiment_by_name(PROJECT)
            experiment_id = found.experiment_id if found else client.create_experiment(PROJECT)
        run = self.library.start_run(
            experiment_id=experiment_id, run_name=name, nested=parent is not None
        )
        self.run_id = run.info.run_id
        self.library.log_params(dict(flatten(settings)))

    def _is_stored(self, run_id: str) -> bool:
        """Return whether the store has that run; the folder may be from another machine."""
        try:
            return bool(self.library.get_run(run_id).info.lifecycle_stage == "active")
        except self.library.MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
            return False

    def write(self, row: dict[str, float], step: int) -> None:
        self.library.log_metrics(row, step=step, run_id=self.run_id)

    def close(self, failed: bool) -> None:
        active = self.library.active_run()
        if active is not None and active.info.run_id == self.run_id:  # never the caller's
            self.library.end_run("FAILED" if failed else "FINISHED")
        else:  # another thread has started it
            status = "FAILED" if failed else "FINISHED"
            self.library.MlflowClient().set_terminated(self.run_id, status)


TRACKERS: dict[str, Callable[[], Tracker]] = {
    "tensorboard": Tensorboard,
    "wandb": Wandb,
    "mlflow": Mlflow,
    "trackio": Trackio,
}
