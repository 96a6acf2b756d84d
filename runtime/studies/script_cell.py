"""Runs the cells of a script's study, each as one ``offbeat launch --fleet``."""

import getpass
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from offbeat.core import system
from offbeat.core.errors import OffbeatError
from offbeat.core.limits import parse_json
from offbeat.core.registry import Reads
from offbeat.runtime.distributed.variables import STOP_AFTER_S
from offbeat.runtime.emulation.fleets import needs_emulation, parse_fleet
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.launch.copies.mirror import FILES
from offbeat.runtime.launch.fleet.folder import FINISHED
from offbeat.runtime.launch.project_view import ProjectView
from offbeat.runtime.launch.script_log import LOG_VARIABLE, LogEntry, ScriptFailed, read_script_log
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.studies.cell import CellJob
from offbeat.runtime.studies.lines import DROPPED, Line, encode_line, start_line
from offbeat.runtime.studies.loop_line import describe_loop_run, drop_repeated_steps, read_rows
from offbeat.runtime.studies.race import TimeToBeat
from offbeat.runtime.studies.script_checks import IS_MISTAKE
from offbeat.runtime.studies.script_command import (
    OWN_FOLDER,
    SCRIPT,
    STOP,
    find_script_kind,
    list_launch_options,
    replace_script_paths,
)
from offbeat.runtime.studies.script_inputs import (
    DATA_SUFFIXES,
    KEEP_APART,
    describe_files,
    describe_weights,
    find_continued_checkpoint,
    find_shared_checkpoint,
    list_loaded_checkpoints,
)
from offbeat.workers.fleet.fleet import BEFORE_OPTION, outside
from offbeat.workers.fleet.rates import Rates

OUTPUT = "output.log"  # in a cell's run folder
SCRIPT_LOG = "script-log.jsonl"  # likewise
FIRST_START = ".first-start"  # beside the run folders; it has the time at which the first began
# "python -m offbeat", which does not outlive a killed study or Ray task.
RUN_OFFBEAT = (
    "import runpy; from offbeat.core import system; system.exit_with_parent({pid}); "
    "runpy.run_module('offbeat', run_name='__main__')"
)
KERNEL_CACHE = "TORCHINDUCTOR_CACHE_DIR"  # which all runs share, although it is temporary
POLL_S = 0.1
STOP_S = 30.0  # for a launch to end its workers, before it is killed
MIN_SAVED_S = 10.0  # a run that cannot win is dropped only if that saves so much real time
MEMORY_MARGIN = 1.25
ERROR_LINE = re.compile(r"(?:^|: )((?:[\w.]+(?:Error|Exception)|\S+: error): .*)")
OWN_LINE = re.compile(r"(?:\[\w+\] )?offbeat: (.*)")  # from the driver, or from a machine
MAX_ERROR_LENGTH = 500
MAX_NAMED = 3  # files in one message
# These errors of a script do not depend on its run's settings.
COMMON_MISTAKE = re.compile(r"without offbeat\.DistributedOptimizer|which all runs would share")


def write_fleet_text(job: CellJob) -> str:
    """Return the cell's fleet, with the rates that the study's stored runs were charged."""
    text: str = job.table["fleet"]
    rates = parse_fleet(text).rates
    if not job.earlier_rates or rates is None:
        return text
    defaults = vars(Rates())
    charged = (
        f"{name}={job.earlier_rates.get(name, rate) if rate == defaults[name] else rate!r}"
        for name, rate in vars(rates).items()
    )
    others = (part for part in outside(BEFORE_OPTION, text) if not part.startswith("rates="))
    return f"{' '.join(others)} rates={{{', '.join(charged)}}}"


class Launch:
    """The command of one cell, which starts at once. It replaces an unfinished earlier attempt."""

    def __init__(self, job: CellJob) -> None:
        assert job.folder is not None
        self.job, self.folder = job, Path(job.folder)
        self.started_s = time.monotonic()
        self.is_late = False
        self._dropped_s: float | None = None
        self._stepping_since_s: float | None = None
        self._metrics_bytes = 0
        clear_run_folder(self.folder)
        self._log = self.folder.resolve() / SCRIPT_LOG
        self._log.touch()
        self._began_ns = self._log.stat().st_mtime_ns  # on the file system's clock
        if not (self.folder.parent / FIRST_START).exists():
            (self.folder.parent / FIRST_START).touch()
        self.workers = parse_fleet(job.table["fleet"]).workers
        self._view: ProjectView | None = None
        with ExitStack() as resources:
            self.process = self._start(resources)
            self._resources = resources.pop_all()

    def _start(self, resources: ExitStack) -> subprocess.Popen[bytes]:
        table, folder, directory = dict(self.job.table), self._log.parent, Path.cwd()
        (folder / FILES).mkdir()
        variables = {LOG_VARIABLE: str(self._log)}
        if STOP in table:
            variables[STOP_AFTER_S] = str(table[STOP]["seconds"])
        if self.job.is_private:
            script, beside = Path(table[SCRIPT]).expanduser(), []
            if script.is_file():  # and not a module
                beside = [script.parent.resolve(), script.resolve().parent]
                table[SCRIPT] = os.path.relpath(beside[0] / script.name)
            self._view = view = ProjectView(folder, [directory, *beside])
            resources.callback(view.close, self._began_ns, folder / FILES)
            view.build()
            table["arguments"] = list(map(view.redirect, table["arguments"]))
            directory = view.locate(directory)
            variables["PWD"] = str(directory)
            if "PYTHONPATH" in os.environ:
                variables["PYTHONPATH"] = view.redirect(os.environ["PYTHONPATH"])
        if self.job.is_private:  # its guard lets it change any file in its temporary folder
            variables["TMPDIR"] = system.make_socket_folder()
            resources.callback(shutil.rmtree, variables["TMPDIR"], ignore_errors=True)
            kernels = Path(tempfile.gettempdir(), f"torchinductor_{getpass.getuser()}")
            variables[KERNEL_CACHE] = os.environ.get(KERNEL_CACHE, str(kernels))
        command = [sys.executable, "-P", "-c", RUN_OFFBEAT.format(pid=os.getpid())]
        command += ["launch", "--fleet", write_fleet_text(self.job), *list_launch_options(table)]
        if needs_emulation(parse_fleet(table["fleet"])):
            command += ["--seed", str(table["seed"])]
        command += ["--out", str(folder)]
        command += ["--save-every-s", "0"] if find_script_kind(table).keeps_state else []
        arguments = [word.replace(OWN_FOLDER, str(folder / FILES)) for word in table["arguments"]]
        with (folder / OUTPUT).open("wb") as output:
            return subprocess.Popen(
                [*command, "--", *arguments],
                cwd=directory,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

    def close(self) -> None:
        """End the command, keep the files that it has written in its view, and remove the rest."""
        self.stop()
        self._resources.close()

    @property
    def has_stepped(self) -> bool:
        """Whether all its workers have started, and so have most of their memory."""
        return (self.folder / "metrics.jsonl").exists()

    def drop_if_beaten(self, limit: TimeToBeat) -> None:
        """End the command if its emulated time is beyond the ``limit``, and much is left."""
        path, now_s = self.folder / "metrics.jsonl", time.monotonic()
        if not self.has_stepped or (size := path.stat().st_size) == self._metrics_bytes:
            return
        self._metrics_bytes, self._stepping_since_s = size, self._stepping_since_s or now_s
        if limit.steps and (rows := read_rows(path)) and rows[-1]["time_s"] > limit.time_s:
            left_s = (now_s - self._stepping_since_s) * (limit.steps / max(rows[-1]["step"], 1) - 1)
            if left_s > MIN_SAVED_S:
                self._dropped_s = rows[-1]["time_s"]
                self.stop()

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
        line |= describe_files(entries, script, Path.cwd(), self._began_ns, self._view)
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
            elif self._dropped_s is not None:
                line["error"] = f"dropped after {self._dropped_s:,.4g} s, when it could not win"
                line["recorded"] = read_toml(self.folder / "experiment.toml")
                line[DROPPED] = self._dropped_s
            elif self.process.returncode:
                line |= self._describe_failure(entries)
            if "error" not in line:
                line |= _read_results(self.folder)
        except OffbeatError as error:
            line["error"] = f"{type(error).__name__}: {error}"
        return line | self._check_start(line, entries)

    def _check_start(self, line: Line, entries: Sequence[LogEntry]) -> Line:
        """Return an ``error`` if the run has resumed a checkpoint, or else what it has loaded."""
        view, loaded = self._view, list_loaded_checkpoints(entries)
        since_ns = None  # a run that begins at step 0 may well read data that another has cached
        if line.get("first_step") or not self.has_stepped:
            since_ns = (self.folder.parent / FIRST_START).stat().st_mtime_ns
        shared = [read for read in loaded if view is None or not view.contains(read.path)]
        if (path := find_shared_checkpoint(shared, since_ns)) is not None:
            cause = f"has resumed from {path}, which a run of this study has written. {KEEP_APART}"
            error = f"{line['error']}. It {cause}" if "error" in line else f"the run {cause}"
            return {"error": error}
        if view is None:
            return {}
        loaded = [read for read in loaded if read.modified_ns < self._began_ns]
        written = view.list_written(self._began_ns)
        path = find_continued_checkpoint(loaded, written, self.job.table["arguments"])
        weights = [read.path for read in loaded if not read.path.endswith(DATA_SUFFIXES)]
        names = list(dict.fromkeys(os.path.relpath(view.find_original(one)) for one in weights))
        if path is not None:
            error = (
                f"the script resumes from {os.path.relpath(view.find_original(path))}, which an "
                "earlier run has left in the project. Move that run's checkpoints away, or give "
                "the script an empty folder for them, as in --save-dir {out}."
            )
            return {"error": error, IS_MISTAKE: True}
        if names and "error" in line and not self.has_stepped:
            hint = (
                f"The script has taken no step after loading {', '.join(names[-MAX_NAMED:])}. If "
                "an earlier run has left a checkpoint in the project, move it away."
            )
            is_result = line["error"].startswith("--metric")  # of the lack of steps
            return {"error": hint if is_result else f"{line['error']}\n{hint}"}
        return {"loaded": names} if names else {}

    def _describe_failure(self, entries: Sequence[LogEntry]) -> Line:
        path = self.folder / OUTPUT
        if raised := [entry for entry in entries if isinstance(entry, ScriptFailed)]:
            first = min(raised, key=lambda entry: entry.is_consequence)
            # A run that the study has cut short may only have ended before it printed the metric.
            is_unmatched = first.error.startswith("--metric") and STOP not in self.job.table
            if is_unmatched or COMMON_MISTAKE.search(first.error):
                return {"error": first.error, IS_MISTAKE: True}
            why = first.error
        else:  # the script's parser, a signal or the driver has ended it
            lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
            errors = [found[1] for line in lines if (found := ERROR_LINE.search(line))]
            ours = [found[1] for line in lines if (found := OWN_LINE.match(line))]
            why = (errors or ours or [f"exit code {self.process.returncode}"])[-1]
        return {"error": f"{why[:MAX_ERROR_LENGTH]} (see {path})"}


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
    final = parse_json((folder / "summary.json").read_bytes(), folder)
    if final["reason"] != FINISHED:
        why = f"the run is {final['reason']} at step {final['step']:,}, and not finished"
        return {"error": f"{why} (see {folder / OUTPUT})"}
    rows = drop_repeated_steps(read_rows(folder / "metrics.jsonl"))
    common: dict[str, Any] = {
        "reason": final["reason"],
        "histogram": [1],
        "topology": None,
        "splits": {},
    }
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
    work: Sequence[CellJob],
    jobs: int,
    limit_s: float,
    find_time_to_beat: Callable[[], TimeToBeat] = TimeToBeat,
) -> Generator[bytes]:
    """Yield each cell's encoded line. At most ``jobs`` run at a time, and fewer if memory is short.

    Fleets whose batches take their real time run one after the other, since they are timed.
    ``find_time_to_beat`` is asked again after each line.
    """
    fleets = {job.cell: parse_fleet(job.table["fleet"]) for job in work}
    if any(fleet.law().measured for fleet in fleets.values()):
        jobs = 1
    todo, budget, time_to_beat = deque(work), MemoryBudget(), find_time_to_beat()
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
                if launch.process.poll() is None:
                    launch.drop_if_beaten(time_to_beat)
                if launch.process.poll() is not None:
                    running.remove(launch)
                    with closing(launch):
                        line = launch.read_line(limit_s)
                    yield encode_line(line)
                    time_to_beat = find_time_to_beat()
    finally:
        for launch in running:
            launch.process.terminate()
        for launch in running:
            launch.close()
