"""The files of a fleet's run folder."""

import json
import logging
import shlex
import tomllib
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import tomli_w

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.emulation.fleets import needs_emulation
from offbeat.runtime.formats.settings import stamp_settings
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.fleet.states import FleetStates, SavedState
from offbeat.runtime.launch.run_folder import is_finished
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.loop_folder import FILES_OF_OTHER_RUNS
from offbeat.runtime.run.records import AppendOnlyFile

log = logging.getLogger("offbeat")

LOGS = "logs"
SUMMARY = "summary.json"
FINISHED = "finished"
TAIL_BYTES = 2**20  # in which a file's last line ends
RAY_COPIES = "working_dir_files"  # where Ray unpacks the working directory of a job


def _find_last_line_end(path: Path) -> int:
    """Return the length of a file without a last line that a kill has cut off."""
    with path.open("rb") as file:
        start = file.seek(max(path.stat().st_size - TAIL_BYTES, 0))
        return start + file.read().rfind(b"\n") + 1


class FleetFolder:
    """Locks and writes ``plan.out``. A launch that has ended before its first step leaves no run.

    Attributes:
        states: The machines' saved states.
        resumed: The state from which this launch continues, if there is one.
        has_records: Whether the folder has those of an unfinished run, which go on.

    Raises:
        ConfigError: It holds a run that cannot be continued.
        Fenced: Another driver writes it.
        StorageError: It cannot be written.
    """

    def __init__(self, plan: FleetPlan) -> None:
        self._plan = plan
        self.path = plan.out
        self.states = FleetStates(plan.out, plan.options.get("run", ""))
        self._keeps_state = plan.options.get("save_every_s") != 0 and plan.kind.keeps_state
        found = [name for name in FILES_OF_OTHER_RUNS if (self.path / name).exists()]
        self.has_records = bool(found)
        if found and (obstacle := self._find_obstacle()):
            raise ConfigError(
                f"--out: {self.path} already holds a run (it has {found[0]}), which {obstacle}. "
                "Use another folder, or remove this one."
            )
        try:
            (self.path / LOGS).mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise StorageError(f"--out: {self.path} cannot be made ({error.strerror})") from None
        if RAY_COPIES in self.path.resolve().parts:
            text = "--out: %s is in a Ray job's temporary folder. Pass an absolute path."
            log.warning(text, self.path)
        self._resources = ExitStack()
        self._resources.enter_context(closing(RunLock(self.path, "driver")))
        self._files: dict[str, AppendOnlyFile] = {}
        self._has_warned = False
        try:
            self.resumed = self._prepare_states()
        except BaseException:
            self.close()
            raise

    def _find_obstacle(self) -> str:
        """Return why the folder's run cannot be continued; "" if it can."""
        keeps_state = self._plan.kind.keeps_state
        if not (keeps_state or self._has_unchanged_run()):
            return "--fleet has not started with --ddp"
        if keeps_state and (self._has_unchanged_run() or not self.states.path.is_dir()):
            return "has no saved state of a fleet"
        if is_finished(self.path):
            return "is finished"
        if not keeps_state:  # the script resumes from its own checkpoints
            return ""
        if self.states.has_other_run:
            return "has another --run"
        return "" if self._keeps_state else "--save-every-s 0 would not continue"

    def _has_unchanged_run(self) -> bool:
        with suppress(FileNotFoundError, ValueError):
            settings = tomllib.loads((self.path / "experiment.toml").read_text("utf-8"))
            return "spec" in settings.get("fleet", {}) and "ddp" in settings.get("launch", {})
        return False

    def _prepare_states(self) -> SavedState | None:
        """Return the state to resume from. Machines on this host then find it in their folders."""
        if not self._keeps_state:
            return None
        try:
            self.states.path.mkdir(exist_ok=True)
            return self.states.prepare_resume(self._plan.names if self._plan.is_local else ())
        except OSError as error:
            raise StorageError(
                f"--out: {error.filename} cannot be used ({error.strerror})"
            ) from None

    def append(self, name: str, text: str) -> None:
        """Add to a file. The first call empties it, unless it is one of a run that goes on."""
        if name not in self._files:
            file = self._resources.enter_context(closing(AppendOnlyFile(self.path / name)))
            file.cut(_find_last_line_end(file.path) if self.has_records or self.resumed else 0)
            self._files[name] = file
        self._files[name].write(text)

    def append_row(self, name: str, row: object) -> None:
        """Add a line of JSON to a file."""
        self.append(name, json.dumps(row) + "\n")

    def flush(self) -> None:
        """Let other processes see what was added."""
        for file in self._files.values():
            file.spill()

    def replace(self, name: str, data: bytes) -> None:
        """Write a whole file. A full disk must not end the training, so that only warns."""
        try:
            write_atomically(self.path / name, data)
        except OSError as error:
            if not self._has_warned:
                text = "%s: cannot be written (%s), so the run's records are incomplete."
                log.warning(text, self.path / name, error.strerror)
            self._has_warned = True

    def write_settings(self, of_script: str, of_step: Mapping[str, object]) -> None:
        """Write experiment.toml, from a script's two parts of it and the command."""
        plan, table = self._plan, {**tomllib.loads(of_script), **of_step}
        table["fleet"]["spec"] = plan.fleet_text
        if needs_emulation(plan.fleet):
            table["clock"] = "emulated"
        table["launch"] = {
            "script": shlex.join(plan.command),
            "machines": "processes" if plan.engine is None else "Ray actors",
            "nproc_per_node": plan.processes,
        }
        if plan.kind is ScriptKind.UNCHANGED:
            table["launch"]["ddp"] = True
        text = stamp_settings(tomli_w.dumps(table))
        self.replace("experiment.toml", text.encode(errors="replace"))
        (self.path / SUMMARY).unlink(missing_ok=True)  # that of an earlier launch

    def close(self) -> None:
        """Close the files, and release the folder."""
        self._resources.close()
