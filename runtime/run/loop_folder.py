"""The run folder of a user's training loop. It has records, but no task and no checkpoint.

Its experiment.toml has the table ``[training_loop]``. Two files describe its machines.
"""

import re
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Literal, NamedTuple, get_args

import msgspec

from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.experiment.loading import TRAINING_LOOP, read_toml
from offbeat.runtime.experiment.metrics import COSTS

MACHINES = "machines.json"
EVENTS = "events.jsonl"
TIMELINE = "timeline.jsonl"  # only of offbeat launch --fleet
TRAINING = "training"
ROW_SPACING = 0.001  # between two rows of metrics, as a share of the run's time so far
MAX_ROW_SPACING_S = 60.0
# A recorded number with one of these names gets the prefix "recorded_".
RESERVED = {*COSTS, "alive", "seconds_waited", "reason", "histogram", "error"}
FILES_OF_OTHER_RUNS = ("experiment.toml", "study.toml", "runs.txt", "metrics.jsonl", "summary.json")

Activity = Literal["computing", "communicating", "waiting", "away"]
ACTIVITIES: tuple[Activity, ...] = get_args(Activity)


class Machine(msgspec.Struct):
    """A machine's state, and its totals over all its restarts."""

    state: str = "not started"
    steps: int = 0
    seconds_waited: float = 0.0
    bytes: int = 0
    batches: int = 0  # that ``optimizer.batches`` has given it
    updates: int = 0  # that a server method has applied
    staleness: int = 0  # the sum over them
    reported: dict[str, float] = {}  # the counters of its current process
    times_s: dict[Activity, float] | msgspec.UnsetType = msgspec.UNSET  # the sums of its timeline
    waited_for: dict[str, float] = {}  # with gossip, the seconds of waiting for each neighbour

    def restart_counters(self) -> None:
        """Note that its next report is that of a new process, which counts from 0."""
        self.reported = {"bytes": self.reported.get("bytes", 0)}

    def add_wait(self, neighbour: str, seconds: float) -> None:
        """Count the seconds in which the last missing message was that of a ``neighbour``."""
        self.waited_for[neighbour] = self.waited_for.get(neighbour, 0.0) + seconds

    @property
    def is_training(self) -> bool:
        """Whether it takes part in the run."""
        return self.state == TRAINING


class Event(msgspec.Struct):
    """A change of the run's members."""

    time_s: float
    step: int
    machine: str
    event: str
    why: str


def sum_costs(machines: Collection[Machine]) -> dict[str, float]:
    """Return the gradients and the bytes of all machines, as columns of a row."""
    gradients = sum(machine.steps for machine in machines)
    return {"gradients": gradients, "bytes": sum(machine.bytes for machine in machines)}


def find_row_spacing_s(time_s: float) -> float:
    """Return the least time between two rows of metrics, ``time_s`` into a run."""
    return min(ROW_SPACING * time_s, MAX_ROW_SPACING_S)


def is_loop_folder(folder: Path) -> bool:
    """Return whether a training loop has written ``folder``."""
    path = folder / "experiment.toml"
    return path.is_file() and TRAINING_LOOP in read_toml(path)


def refuse_loop_folder(folder: Path) -> None:
    """Raise ConfigError for a training loop's folder."""
    if is_loop_folder(folder):
        raise ConfigError(
            f"{folder}: has the records of a training loop, but no task, model or trace. Use "
            "offbeat watch or offbeat report on it. To continue the run, start its script again."
        )


def read_machines(folder: Path) -> dict[str, Machine]:
    """Return the machines by name; none if the folder has no such record."""
    path = folder / MACHINES
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Machine])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        raise StorageError(f"{path}: cannot be read ({error}). You can delete it.") from None


def read_events(folder: Path) -> list[Event]:
    """Return the events, without a last one that is still being written."""
    path = folder / EVENTS
    try:
        return msgspec.json.Decoder(Event).decode_lines(path.read_bytes().rpartition(b"\n")[0])
    except FileNotFoundError:
        return []
    except (OSError, msgspec.DecodeError) as error:
        raise StorageError(f"{path}: cannot be read ({error}). You can delete it.") from None


def name_state_folder(run: str) -> str:
    """Return the folder for the state of the run with this ``--run``, within its run folder.

    >>> name_state_folder(""), name_state_folder("try 2/b")
    ('state', 'state-try%202%2Fb')
    """
    return "state" + (run and "-" + re.sub(r"[^\w.-]", lambda found: f"%{ord(found[0]):02X}", run))


class LastSave(NamedTuple):
    """The step of the state on disk, and the Unix time at which it was written."""

    step: int
    time_s: float


def describe_save(save: LastSave | None) -> dict[str, float | None]:
    """Return a machine's entries for ``offbeat status`` and Prometheus."""
    if save is None:
        return {"saved_step": None, "save_age_s": None}
    return {"saved_step": save.step, "save_age_s": max(time.time() - save.time_s, 0.0)}


def describe_step(step: int, time_s: float, means: Mapping[str, float]) -> str:
    """Return how far a run is.

    >>> describe_step(1200, 3.14159, {"loss": 0.25})
    'step 1,200 after 3.14 s, loss 0.25'
    """
    values = (f"{name} {mean:.4g}" for name, mean in means.items())
    return ", ".join([f"step {step:,} after {time_s:,.2f} s", *values])
