"""The files of a fleet's run folder."""

import json
import logging
import shlex
import tomllib
from collections.abc import Mapping
from contextlib import ExitStack, closing

import tomli_w

from offbeat.core.errors import ConfigError, StorageError
from offbeat.runtime.emulation.fleets import needs_emulation
from offbeat.runtime.formats.settings import stamp_settings
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.run.checkpoint import write_atomically
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.run.loop_folder import FILES_OF_OTHER_RUNS
from offbeat.runtime.run.records import AppendOnlyFile

log = logging.getLogger("offbeat")

LOGS = "logs"
RAY_COPIES = "working_dir_files"  # where Ray unpacks the working directory of a job


class FleetFolder:
    """Locks and writes ``plan.out``. A launch that has ended before its first step leaves no run.

    Raises:
        ConfigError: It holds a run.
        Fenced: Another driver writes it.
        StorageError: It cannot be written.
    """

    def __init__(self, plan: FleetPlan) -> None:
        self._plan = plan
        self.path = plan.out
        if found := [name for name in FILES_OF_OTHER_RUNS if (self.path / name).exists()]:
            raise ConfigError(
                f"--out: {self.path} already holds a run (it has {found[0]}), and --fleet does not "
                "continue one. Use another folder, or remove this one."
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

    def append(self, name: str, text: str) -> None:
        """Add to a file, which the first call empties."""
        if name not in self._files:
            file = self._resources.enter_context(closing(AppendOnlyFile(self.path / name)))
            file.cut(0)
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
            "script": shlex.join([str(plan.script), *plan.arguments]),
            "machines": "processes" if plan.engine is None else "Ray actors",
            "nproc_per_node": plan.processes,
        }
        text = stamp_settings(tomli_w.dumps(table))
        self.replace("experiment.toml", text.encode(errors="replace"))

    def close(self) -> None:
        """Close the files, and release the folder."""
        self._resources.close()
