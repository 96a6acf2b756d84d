"""Runs the cells of a script's study, each as one ``offbeat launch --fleet``."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Generator, Sequence
from pathlib import Path

from offbeat.core import system
from offbeat.core.errors import OffbeatError
from offbeat.core.registry import Reads
from offbeat.runtime.distributed.variables import STOP_AFTER_S
from offbeat.runtime.emulation.fleets import needs_emulation, parse_fleet
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.launch.fleet.plan import FILES
from offbeat.runtime.launch.script_log import LOG_VARIABLE, LogEntry, ScriptFailed, read_script_log
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.studies.cell import CellJob
from offbeat.runtime.studies.lines import Line, encode_line, start_line
from offbeat.runtime.studies.loop_line import describe_loop_run, drop_repeated_steps, read_rows
from offbeat.runtime.studies.script_command import LAUNCH, OWN_FOLDER, STOP, replace_script_paths
from offbeat.runtime.studies.script_inputs import (
    KEEP_APART,
    describe_files,
    describe_weights,
    find_shared_checkpoint,
)
from offbeat.workers.fleet.fleet import Fleet

OUTPUT = "output.log"  # in a cell's run folder
SCRIPT_LOG = "script-log.jsonl"  # likewise
FIRST_START = ".first-start"  # beside the run folders; it has the time at which the first began
# "python -m offbeat", which does not outlive a killed study or Ray task.
RUN_OFFBEAT = (
    "import runpy; from offbeat.core import system; system.exit_with_parent({pid}); "
    "runpy.run_module('offbeat', run_name='__main__')"
)
POLL_S = 0.1
STOP_S = 30.0  # for a launch to end its workers, before it is killed
MEMORY_MARGIN = 1.25
ERROR_LINE = re.compile(r"(?:^|: )((?:[\w.]+(?:Error|Exception)|\S+: error): .*)")
OWN_LINE = re.compile(r"(?:\[\w+\] )?offbeat: (.*)")  # from the driver, or from a machine
MAX_ERROR_LENGTH = 500


def write_fleet_text(job: CellJob) -> str:
    """Return the cell's fleet, with the rates that the study's stored runs were charged."""
    text: str = job.table["fleet"]
    rates = parse_fleet(text).rates
    # Those releases read rates only from a file.
    if not job.has_earlier_rates or rates is None or "rates" in Fleet.parse_options(text):
        return text
    return f"{text} rates={{gpu_quantise={rates.gpu_quantise!r}}}"


class Launch:
    """The command of one cell, which starts at once. It replaces an unfinished earlier attempt."""

    def __init__(self, job: CellJob) -> None:
        assert job.folder is not None
        self.job, self.folder = job, Path(job.folder)
        self.started_s = time.monotonic()
        self.is_late = False
        clear_run_folder(self.folder)
        self._log = self.folder.absolute() / SCRIPT_LOG
        self._log.touch()
        self._began_ns = self._log.stat().st_mtime_ns  # on the file system's clock
        if not (self.folder.parent / FIRST_START).exists():
            (self.folder.parent / FIRST_START).touch()
        table, fleet = job.table, parse_fleet(job.table["fleet"])
        self.workers = fleet.workers
        command = [sys.executable, "-P", "-c", RUN_OFFBEAT.format(pid=os.getpid())]
        command += ["launch", "--fleet", write_fleet_text(job)]
        for key, text in table.get(LAUNCH, {}).items():
            command.append(f"--{key.replace('_', '-')}={text}")
        command += ["--seed", str(table["seed"])] if needs_emulation(fleet) else []
        command += ["--out", job.folder, "--save-every-s", "0", "--script", table["script"]]
        (out := self.folder.absolute() / FILES).mkdir()
        arguments = [word.replace(OWN_FOLDER, str(out)) for word in table["arguments"]]
        variables = {LOG_VARIABLE: str(self._log)}
        if STOP in table:
            variables[STOP_AFTER_S] = str(table[STOP]["seconds"])
        with (self.folder / OUTPUT).open("wb") as output:
            self.process = subprocess.Popen(
                [*command, "--", *arguments],
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    @property
    def has_stepped(self) -> bool:
        """Whether all its workers have started, and so have most of their memory."""
        return (self.folder / "metrics.jsonl").exists()

    def stop(self) -> None:
        """End the command, and with it its workers."""
        self.process.terminate()
        try:
            self.process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()

    def read_line(self, limit_s: float) -> Line:
        """Return the cell's line, after the command has ended."""
        table = {key: value for key, value in self.job.table.items() if key != "files"}
        line = start_line(self.job.cell, self.job.table)
        line["wall_s"] = time.monotonic() - self.started_s
        entries = read_script_log(self._log)
        script = Path(os.path.abspath(os.path.expanduser(table["script"])))
        line |= describe_files(entries, script, Path.cwd(), self._began_ns)
        line |= describe_weights(entries, table["seed"])
        digests = self.job.table.get("files", {})

        def check_digest(path: str, reads: Reads) -> str:
            if files.hash_option(path, reads) != digests[path]:
                line["error"] = f"{path} has changed during the study. Run the study again."
            return ""

        try:
            replace_script_paths(table, check_digest, digests)
            if self.is_late:
                line["error"] = f"took longer than {limit_s:g} s"
            elif self.process.returncode:
                line["error"] = self._describe_failure(entries)
            if "error" not in line:
                line |= _read_results(self.folder)
        except OffbeatError as error:
            line["error"] = f"{type(error).__name__}: {error}"
        return line | self._check_start(line, entries)

    def _check_start(self, line: Line, entries: Sequence[LogEntry]) -> Line:
        """Return an ``error`` if the run has loaded the checkpoint of another, and else nothing."""
        since_ns = None  # a run that begins at step 0 may well read data that another has cached
        if line.get("first_step") or not self.has_stepped:
            since_ns = (self.folder.parent / FIRST_START).stat().st_mtime_ns
        if (path := find_shared_checkpoint(entries, since_ns)) is None:
            return {}
        cause = f"has resumed from {path}, which a run of this study has written. {KEEP_APART}"
        return {"error": f"{line['error']}. It {cause}" if "error" in line else f"the run {cause}"}

    def _describe_failure(self, entries: Sequence[LogEntry]) -> str:
        path = self.folder / OUTPUT
        if raised := [entry for entry in entries if isinstance(entry, ScriptFailed)]:
            why = min(raised, key=lambda entry: entry.is_consequence).error
        else:  # the script's parser, a signal or the driver has ended it
            lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
            errors = [found[1] for line in lines if (found := ERROR_LINE.search(line))]
            ours = [found[1] for line in lines if (found := OWN_LINE.match(line))]
            why = (errors or ours or [f"exit code {self.process.returncode}"])[-1]
        return f"{why[:MAX_ERROR_LENGTH]} (see {path})"


def clear_run_folder(folder: Path) -> None:
    """Make an empty folder, or raise Fenced if an earlier attempt is still running in it."""
    if folder.exists():
        RunLock(folder, "driver").close()
        shutil.rmtree(folder)
    folder.mkdir(parents=True)


def _read_results(folder: Path) -> Line:
    if not (folder / "summary.json").exists():
        why = "the script has ended without a step, as after loading a finished run's checkpoint"
        return {"error": f"{why} (see {folder / OUTPUT})"}
    settings = read_toml(folder / "experiment.toml")
    final = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    rows = drop_repeated_steps(read_rows(folder / "metrics.jsonl"))
    common = {"reason": final["reason"], "histogram": [1], "topology": None, "splits": {}}
    common["first_step"] = final.get("first_step", 0)
    return common | {"recorded": settings} | describe_loop_run(folder, settings, rows, final)


class MemoryBudget:
    """Decides from the first launch's memory how many fleets fit at a time."""

    def __init__(self) -> None:
        self._free_bytes = system.find_free_memory()
        self._worker_bytes: float | None = None

    def admits(self, workers: int, running: Sequence[Launch]) -> bool:
        """Return whether a fleet of so many ``workers`` fits beside the ``running`` ones."""
        if not running:
            return True
        taken = sum(launch.workers for launch in running)
        if all(launch.has_stepped for launch in running):
            used = (self._free_bytes - system.find_free_memory()) / taken
            self._worker_bytes = max(used, self._worker_bytes or 0.0)
        if self._worker_bytes is None:
            return False
        return MEMORY_MARGIN * self._worker_bytes * (taken + workers) < self._free_bytes


def run_script_cells(
    work: Sequence[CellJob], jobs: int, limit_s: float
) -> Generator[bytes, None, None]:
    """Yield each cell's encoded line. At most ``jobs`` run at a time, and fewer if memory is short.

    Fleets whose batches take their real time run one after the other, since they are timed.
    """
    fleets = {job.cell: parse_fleet(job.table["fleet"]) for job in work}
    if any(fleet.law().measured for fleet in fleets.values()):
        jobs = 1
    todo, budget = deque(work), MemoryBudget()
    running: list[Launch] = []
    try:
        while todo or running:
            if (
                todo
                and len(running) < jobs
                and budget.admits(fleets[todo[0].cell].workers, running)
            ):
                running.append(Launch(todo.popleft()))
                continue
            time.sleep(POLL_S)
            for launch in list(running):
                if launch.process.poll() is None and time.monotonic() > launch.started_s + limit_s:
                    launch.is_late = True
                    launch.stop()
                if launch.process.poll() is not None:
                    running.remove(launch)
                    yield encode_line(launch.read_line(limit_s))
    finally:
        for launch in running:
            launch.process.terminate()
        for launch in running:
            launch.stop()
