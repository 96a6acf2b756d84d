"""Runs the cells of a script's study, each as one ``offbeat launch --fleet``."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import closing
from pathlib import Path

from offbeat.core import system
from offbeat.core.errors import FINAL_CODES, Diverged, OffbeatError
from offbeat.core.registry import Reads
from offbeat.runtime.emulation.fleets import needs_emulation, parse_fleet
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.run.lock import RunLock
from offbeat.runtime.studies.cell import CellJob
from offbeat.runtime.studies.lines import Line, encode_line, start_line
from offbeat.runtime.studies.loop_line import describe_loop_run, drop_repeated_steps, read_rows
from offbeat.runtime.studies.script_command import replace_script_paths

OUTPUT = "output.log"  # in a cell's run folder
POLL_S = 0.1
STOP_S = 30.0  # for a launch to end its workers, before it is killed
MEMORY_MARGIN = 1.25
ERROR_LINE = re.compile(r"(?:^|: )((?:[\w.]+(?:Error|Exception)|\S+: error): .*)")
OWN_LINE = re.compile(r"(?:\[\w+\] )?offbeat: (.*)")  # from the driver, or from a machine
MAX_ERROR_LENGTH = 500


class Launch:
    """The command of one cell, which starts at once. It replaces an unfinished earlier attempt."""

    def __init__(self, job: CellJob) -> None:
        assert job.folder is not None
        self.job, self.folder = job, Path(job.folder)
        self.started_s = time.monotonic()
        self.is_late = False
        if self.folder.exists():
            with closing(RunLock(self.folder, "driver")):  # that attempt may still be running
                pass
            shutil.rmtree(self.folder)
        self.folder.mkdir(parents=True)
        table, fleet = job.table, parse_fleet(job.table["fleet"])
        self.workers = fleet.workers
        command = [sys.executable, "-P", "-m", "offbeat", "launch", "--fleet", table["fleet"]]
        command += ["--seed", str(table["seed"])] if needs_emulation(fleet) else []
        command += ["--out", job.folder, "--save-every-s", "0", "--script", table["script"]]
        with (self.folder / OUTPUT).open("wb") as output:
            self.process = subprocess.Popen(
                [*command, "--", *table["arguments"]],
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
                line["error"] = self._describe_failure()
            return line if "error" in line else line | _read_results(self.folder)
        except OffbeatError as error:
            return line | {"error": f"{type(error).__name__}: {error}"}

    def _describe_failure(self) -> str:
        path, code = self.folder / OUTPUT, self.process.returncode
        lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
        errors = [found[1] for line in lines if (found := ERROR_LINE.search(line))]
        ours = [found[1] for line in lines if (found := OWN_LINE.match(line))]
        if code in FINAL_CODES and len(ours) > 1 and " has ended with " in ours[-1]:
            ours.pop()  # the machine has said why
        why = (errors or ours or [f"exit code {code}"])[-1][:MAX_ERROR_LENGTH]
        kind = f"{Diverged.__name__}: " if code == Diverged.exit_code else ""
        return f"{kind}{why} (see {path})"


def _read_results(folder: Path) -> Line:
    if not (folder / "summary.json").exists():
        return {"error": f"the script has ended without a step (see {folder / OUTPUT})"}
    settings = read_toml(folder / "experiment.toml")
    final = json.loads((folder / "summary.json").read_text(encoding="utf-8"))
    rows = drop_repeated_steps(read_rows(folder / "metrics.jsonl"))
    common = {"reason": final["reason"], "histogram": [1], "topology": None, "splits": {}}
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
