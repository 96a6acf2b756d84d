"""Writes a training loop's progress to a run folder, to trackers and to Prometheus."""

import itertools
import json
import os
import threading
import tomllib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import msgspec
import tomli_w

from offbeat.core import clock, system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, StorageError, suggest_name
from offbeat.core.logs import log
from offbeat.core.registry import Spec
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.reporting.journal import COUNTERS
from offbeat.runtime.distributed.reporting.records import summarize_statuses
from offbeat.runtime.distributed.variables import RUN_NAME
from offbeat.runtime.experiment.files import describe_differences, flatten
from offbeat.runtime.experiment.loading import TRAINING_LOOP, read_toml
from offbeat.runtime.formats.method_names import DERIVED_OPTIONS, has_gained_preset, parse_algorithm
from offbeat.runtime.formats.settings import stamp_settings
from offbeat.runtime.formats.versions import RUN_FORMAT, read_format
from offbeat.runtime.run import loop_folder
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.loop_evaluations import EVALUATIONS, Evaluation, EvaluationLog
from offbeat.runtime.run.loop_folder import (
    FILES_OF_OTHER_RUNS,
    RESERVED,
    TRAINING,
    Event,
    LastSave,
    Machine,
)
from offbeat.runtime.run.records import AppendOnlyFile, read_lines
from offbeat.runtime.run.trackers import TRACKERS

WAITED_FOR = "waited for "  # with a neighbour's name, a key of ``Machine.reported``
STATE_AFTER = {"left": "left", "joined": TRAINING, "paused": "paused", "resumed": TRAINING}
RUN_FILE = "run-name.txt"
RECORDS = (
    "metrics.jsonl",
    EVALUATIONS,
    loop_folder.EVENTS,
    loop_folder.MACHINES,
    "summary.json",
    "experiment.toml",
)
# The options of a method that may differ from those with which its state was saved.
TUNABLE_OPTIONS = "lr", "max_grad_norm", "compressor", *DERIVED_OPTIONS
FIXED_SETTINGS = ("task", "algorithm", "optimizer", "seed", TRAINING_LOOP)


class RunLog:
    """The records of a training loop. Any thread may call it, and a new process continues them.

    Args:
        folder: The run folder, which it locks; None for no files.
        settings: ``Setup.settings``.
        names: The machines.
        metrics: The port or address at which to serve Prometheus metrics; "" for none.
        track: The trackers to log to.

    Raises:
        ConfigError: The folder holds another run, or a tracker or the port is not available.
        Fenced: Another process writes the folder.
        StorageError: The folder cannot be read or written.
    """

    def __init__(
        self,
        folder: Path | None,
        settings: Mapping[str, Any],
        names: Sequence[str],
        *,
        metrics: str = "",
        track: Sequence[str] = (),
    ) -> None:
        track = [track] if isinstance(track, str) else track
        for unknown in set(track) - set(TRACKERS):
            raise ConfigError(
                f'track: unknown tracker "{unknown}"{suggest_name(unknown, TRACKERS)}'
            )
        self._trackers = [TRACKERS[name]() for name in track]
        self._folder = folder
        self._run = os.environ.get(RUN_NAME)  # None without offbeat launch
        self._lock = RunLock(None)
        self._new_settings: bytes | None = None  # until they are written
        self._machines = {name: Machine() for name in names}
        self._announced: set[str] = set()  # the machines whose state an event has set
        self._files: dict[str, AppendOnlyFile] = {}
        self._evaluations = EvaluationLog()
        self._event_counts: Counter[str] = Counter()
        self._row: dict[str, float] = {"time_s": 0.0, "step": 0}  # the latest
        self._written_row = self._row
        self._start_s = clock.read_s()
        self._mutex = threading.Lock()
        self._is_closed = self._has_warned = False
        self.exporter = None
        self.list_saves: Callable[[], Mapping[str, LastSave | None]] = dict  # by machine
        self._table = table = describe_loop(settings, len(names))
        self._step_settings: Mapping[str, Any] = {}
        self.details: Mapping[str, Any] = {}  # further keys of summary.json
        with ExitStack() as resources:
            if metrics:
                from offbeat.runtime.run.prometheus import Exporter

                self.exporter = resources.enter_context(closing(Exporter(metrics, "loop")))
            if folder is not None:
                try:
                    self._open_folder(folder, table, resources)
                except OSError as error:
                    raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None
            self._resources = resources.pop_all()
        self._name = folder.name if folder else settings["algorithm"]
        for tracker in self._trackers:
            tracker.start_run(self._name, table, folder)

    def _open_folder(self, folder: Path, table: dict[str, Any], resources: ExitStack) -> None:
        # First, since the lock changes a file of the run.
        is_same_run = _check_same_run(folder, table, self._run)
        folder.mkdir(parents=True, exist_ok=True)
        self._lock = resources.enter_context(closing(RunLock(folder, "script")))
        if not is_same_run:
            _set_records_aside(folder)
        for name in ("metrics.jsonl", loop_folder.EVENTS, EVALUATIONS):
            file = resources.enter_context(closing(AppendOnlyFile(folder / name)))
            file.cut(file.path.read_bytes().rfind(b"\n") + 1)
            self._files[name] = file
        if rows := read_lines(folder / "metrics.jsonl"):
            self._row = self._written_row = rows[-1]
        events = loop_folder.read_events(folder)
        self._event_counts.update(one.event for one in events)
        self._start_s -= max([self._row["time_s"], *(one.time_s for one in events)])
        for name, machine in loop_folder.read_machines(folder).items():
            if machine.state == "finished":  # its next process may pass the old counters unseen
                machine.restart_counters()
            machine.state = "left"  # until it reports again
            self._machines[name] = machine
        self._new_settings = stamp_settings(tomli_w.dumps(table)).encode()
        # A launch may yet be refused, and must then leave the records of its run as they are.
        if self._run is None or not loop_folder.is_loop_folder(folder):
            self._take_over_folder()

    def _take_over_folder(self) -> None:
        if self._folder is None or self._new_settings is None:
            return
        try:
            write_atomically(self._folder / "experiment.toml", self._new_settings)
            if self._run is not None:
                write_atomically(self._folder / RUN_FILE, self._run.encode())
            (self._folder / "summary.json").unlink(missing_ok=True)
        except OSError as error:
            raise StorageError(f"{self._folder}: cannot be written ({error.strerror})") from None
        self._new_settings = None

    def note_first_step(self, settings: Mapping[str, Any]) -> None:
        """Have the next ``write`` add to experiment.toml, if this is the first stage."""
        self._step_settings = self._step_settings or settings

    def _write_step_settings(self) -> None:
        if self._step_settings.keys() - self._table.keys():
            self._table = {**self._table, **self._step_settings}
            text = stamp_settings(tomli_w.dumps(self._table))
            self._replace_file("experiment.toml", text.encode(errors="replace"))

    def write(
        self,
        step: int,
        statuses: Mapping[str, RankStatus],
        bytes_sent: Mapping[str, int],
        evaluation: Evaluation | None = None,
    ) -> None:
        """Record the run's ``step``, and what its machines have last reported. It syncs a file.

        With an ``evaluation``, the statuses are those at its beginning.
        """
        with self._mutex:
            if self._is_closed:
                return
            self._lock.check(surely=False)
            if statuses:
                self._take_over_folder()
                self._write_step_settings()
            for name, status in statuses.items():
                self._update_machine(name, status, bytes_sent.get(name))
            self._write_evaluations(statuses, evaluation)
            # A restarted script is at 0 until it has loaded its state. Until it has heard from the
            # machines, it is then at the step of that state, which the run may have long passed.
            if step and statuses:
                self._row = self._make_row(step, statuses)
                now_s, last = self._row["time_s"], self._written_row
                spacing_s = loop_folder.find_row_spacing_s(now_s)
                if step != last["step"] and now_s - last["time_s"] >= spacing_s:
                    self._write_row()
            self._publish_machines()

    def _write_evaluations(
        self, statuses: Mapping[str, RankStatus], evaluation: Evaluation | None
    ) -> None:
        if evaluation is not None:
            costs = {"time_s": evaluation.time_s - self._start_s}
            costs |= loop_folder.sum_costs(self._machines.values())
            self._evaluations.begin(evaluation.step, costs)
        for name, status in statuses.items():
            for row in self._evaluations.add(name, status.evaluations):
                self._append(EVALUATIONS, row)

    def add_event(self, event: str, name: str, why: str, step: int) -> None:
        """Record that a machine has "left", "joined", "paused", "resumed" or was "rejected"."""
        with self._mutex:
            if self._is_closed:
                return
            self._event_counts[event] += 1
            if event in STATE_AFTER and name in self._machines:
                self._machines[name].state = STATE_AFTER[event]
                self._announced.add(name)
            row = Event(clock.read_s() - self._start_s, int(step), name, event, why)
            self._append(loop_folder.EVENTS, msgspec.structs.asdict(row))

    def close(self, is_finished: bool) -> None:
        """Write the last row, and release the folder. Later calls of any method do nothing."""
        with self._mutex, self._resources:
            if self._is_closed:
                return
            self._is_closed = True
            if self._row | {"time_s": 0} != self._written_row | {"time_s": 0}:
                self._write_row()
            for machine in self._machines.values():
                if is_finished and machine.state == TRAINING:
                    machine.state = "finished"
            self._publish_machines()
            if is_finished:
                summary = {"reason": "finished", **self._written_row, **self.details}
                self._replace_file("summary.json", (json.dumps(summary, indent=1) + "\n").encode())
            for tracker in self._trackers:
                tracker.end_run(failed=not is_finished)

    def _update_machine(self, name: str, status: RankStatus, bytes_sent: int | None) -> None:
        machine = self._machines.setdefault(name, Machine())
        if name not in self._announced:
            machine.state = TRAINING
        counters = {key: getattr(status, key) for key in (*COUNTERS, "seconds_waited")}
        counters |= {WAITED_FOR + other: seconds for other, seconds in status.waited_for.items()}
        # Counters begin at 0 in every process.
        if any(value < machine.reported.get(key, 0) for key, value in counters.items()):
            machine.restart_counters()
        if bytes_sent is not None:
            counters["bytes"] = int(bytes_sent)
            if bytes_sent < machine.reported.get("bytes", 0):
                machine.reported["bytes"] = 0
        growth = {key: value - machine.reported.get(key, 0) for key, value in counters.items()}
        for key in COUNTERS:
            setattr(machine, key, getattr(machine, key) + int(growth[key]))
        machine.seconds_waited += growth["seconds_waited"]
        for other in status.waited_for:
            machine.add_wait(other, growth[WAITED_FOR + other])
        machine.bytes += int(growth.get("bytes", 0))
        machine.reported |= counters

    def _make_row(self, step: int, statuses: Mapping[str, RankStatus]) -> dict[str, float]:
        present = [one for name, one in statuses.items() if self._machines[name].state != "left"]
        machines = self._machines.values()
        row = {
            "time_s": clock.read_s() - self._start_s,
            "step": int(step),
            **loop_folder.sum_costs(machines),
            "seconds_waited": sum(one.seconds_waited for one in machines),
            "alive": len(present),
        }
        for name, mean in summarize_statuses(present).means.items():
            row[f"recorded_{name}" if name in RESERVED else name] = mean
        return row

    def _write_row(self) -> None:
        row, last_step = self._row, int(self._written_row["step"])
        if row["step"] < last_step:
            why = f"the run had reached step {last_step:,}"
            log.warning("%s: the run continues at step %d, but %s.", self._folder, row["step"], why)
            event = Event(row["time_s"], int(row["step"]), "all", "restarted", why)
            self._append(loop_folder.EVENTS, msgspec.structs.asdict(event))
        self._written_row = row
        self._append("metrics.jsonl", row)
        by_machine = {
            f"machines/{name}/{key}": getattr(machine, key)
            for name, machine in self._machines.items()
            for key in ("steps", "seconds_waited", "bytes", "is_training")
        }
        for tracker in self._trackers:
            tracker.on_evaluation(row | by_machine)

    def _publish_machines(self) -> None:
        self._replace_file(loop_folder.MACHINES, msgspec.json.encode(self._machines))
        if self.exporter is not None:
            saves = self.list_saves()
            machines = [
                {"node": name, "up": one.is_training, **msgspec.structs.asdict(one)}
                | loop_folder.describe_save(saves.get(name))
                for name, one in self._machines.items()
            ]
            status = {key: self._row.get(key) for key in ("step", "time_s", "loss", "alive")}
            details = {"measured": self._row, "counts": dict(self._event_counts)}
            self.exporter.show({"run": self._name, "machines": machines, **status, **details})

    def _append(self, name: str, row: Mapping[str, object]) -> None:
        if self._files:
            self._files[name].write(json.dumps(row) + "\n")
            self._files[name].spill()

    def _replace_file(self, name: str, data: bytes) -> None:
        if self._folder is None or self._new_settings is not None:
            return
        try:
            write_atomically(self._folder / name, data)
        except OSError as error:
            if not self._has_warned:
                text = "%s: cannot be written (%s). Training continues, but its records are behind."
                log.warning(text, self._folder / name, error.strerror)
            self._has_warned = True


def describe_loop(settings: Mapping[str, Any], machines: int) -> dict[str, Any]:
    """Return the experiment.toml of a training loop with these ``Setup.settings``."""
    name, options = parse_algorithm(settings["algorithm"])
    table = {
        "seed": settings["seed"],
        "clock": "real",
        "task": {"name": "training loop", "model": settings["the order of the parameters"]},
        "algorithm": {"name": name, **options},
        "fleet": {"workers": machines},
        TRAINING_LOOP: {"local_steps": settings["local_steps"]},
    }
    return table | ({"optimizer": {"name": settings["optimizer"]}} if settings["optimizer"] else {})


def _check_same_run(folder: Path, table: Mapping[str, Any], run: str | None) -> bool:
    """Return whether the records in ``folder`` can be continued.

    Raises:
        ConfigError: They cannot, and ``run`` is not the name of a new run of offbeat launch.
    """
    if not loop_folder.is_loop_folder(folder):
        if found := [name for name in FILES_OF_OTHER_RUNS if (folder / name).exists()]:
            raise ConfigError(
                f"folder: {folder} has the {found[0]} of another kind of run. Use a new folder."
            )
        return True
    path = folder / "experiment.toml"
    stored = read_toml(path)
    read_format(path, stored, "run folder", RUN_FORMAT)
    tunable = tuple(
        f"algorithm.{key}" for key in (DERIVED_OPTIONS if run is None else TUNABLE_OPTIONS)
    )
    methods = [dict(one.get("algorithm", {})) for one in (stored, table)]
    if has_gained_preset(*(Spec(options.pop("name", ""), options) for options in methods)):
        tunable = "algorithm", f"{TRAINING_LOOP}.local_steps"
    was, now = (
        {
            key: value
            for key, value in flatten(one)
            if key.startswith(FIXED_SETTINGS) and not key.startswith(tunable)
        }
        for one in (stored, tomllib.loads(tomli_w.dumps(table)))
    )
    if not (differences := describe_differences(was, now)):
        return True
    problem = f"folder: {folder} has the records of another run: {differences}."
    if run is None:
        raise ConfigError(f"{problem} Use a new folder.")
    if (folder / RUN_FILE).exists():
        is_new_run = (folder / RUN_FILE).read_text(encoding="utf-8") != run
    else:  # release 0.6.0 has the name only in the folder of the state
        is_new_run = not (folder / loop_folder.name_state_folder(run)).exists()
    if not is_new_run:
        raise ConfigError(
            f"{problem} To keep them and begin a new run, pass another --run or --out."
        )
    return False


def _set_records_aside(folder: Path) -> None:
    paths = (folder / f"records-{number}" for number in itertools.count(1))
    target = next(path for path in paths if not path.exists())
    target.mkdir()
    for name in RECORDS:
        if (folder / name).exists():
            system.replace_file(folder / name, target / name)
    log.warning("%s: the records of the earlier run are now in %s.", folder, target.name)
