"""The part of the storm in which work stalls and schedulers stop the run: ``storm.py --engine``.

A server, a gossip ring and an all-reduce of three nodes each run at once, from the command line.
On ZeroMQ each also runs as separate commands, which are restarted as in a recipe. Jobs take 0.3 s
and no CPU time. One fault follows another, with a seeded pause of five seconds on average:

    kill, kill two    SIGKILL for one or two processes that compute
    kill command      SIGKILL for the driver, the server or the first peer
    stop              SIGSTOP for up to ten seconds
    freeze            SIGSTOP until the process is replaced; separate ones are continued after 35 s
    hang, break       a job never returns, or every job of one process raises
    slow job, step    a job, or a step of the method, takes 12 s, which outlasts every heartbeat
    term, term in job SIGTERM for every process but Ray's own; also while jobs take ten minutes

After each, every worker must finish further jobs. A failure must be in the log, a slow job or step
must cost no link and no process, and after SIGTERM all must have exited within 25 s. In the end no
job counts twice, an all-reduce has the simulator's model, and the others replay bitwise.
"""

import json
import random
import re
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import psutil

sys.path.insert(0, str(Path(__file__).parent.parent / "tests" / "support"))
from stalling import LIMIT_S, WORKERS, StallingRun

import offbeat
from offbeat.runtime.api import api
from offbeat.runtime.run.records import TRACE_COLUMNS

FAULTS = (
    *("kill", "kill two", "kill command", "stop", "freeze", "hang", "break"),
    *("slow job", "slow step", "term", "term in job"),
)
KINDS = {"server": "SlowServer", "gossip": "SlowGossip", "all-reduce": "SlowAllReduce"}
MEAN_PAUSE_S = 5.0
JOB_TIMEOUT_S = 20
FREEZE_S = 35.0
EXIT_S = 25.0
LAST_STEPS = 20  # that nodes make together after the last fault
REPORTED = re.compile("is replaced|disconnected|continue from|must restart|is down|resumes from")
DISTURBED = re.compile("is replaced|disconnected|continue from|closed its link|is down")
JUDGING = threading.Lock()  # the runs' task files have the same module name


class StormedRun(StallingRun):
    """One run, the faults that it has suffered, and what went wrong."""

    def __init__(self, folder: Path, kind: str, engine: str, seed: int) -> None:
        folder.mkdir(parents=True)
        limit = f"job_timeout_s={JOB_TIMEOUT_S}"
        specs = {
            "zmq": f"zmq(suspect_after_s=3, {limit})",
            "ray": f"ray(restarts=999, {limit})",
        }
        flags = () if engine in specs else ("--job-timeout-s", str(JOB_TIMEOUT_S))
        super().__init__(
            *(folder, kind, specs.get(engine, engine), *flags),
            algorithm=f"{folder / 'stalling_task.py'}:{KINDS[kind]}",
            stop={"steps": 10**8},
            record={"save_every_s": 5.0},
        )
        self.random = random.Random(f"{seed} {kind} {engine}")
        self.faults: Counter[str] = Counter()
        self.recoveries_s: list[float] = []
        self.exits_s: list[float] = []
        self.wrong: list[str] = []

    def suffer(self, seconds: float) -> None:
        """Start the run, inject faults for ``seconds``, end it and check it."""
        with self:
            self.start()
            self._await_progress()
            end_s = time.monotonic() + seconds
            coming: list[str] = []
            while time.monotonic() < end_s:
                time.sleep(self.random.expovariate(1 / MEAN_PAUSE_S))
                coming = coming or self.random.sample(FAULTS, len(FAULTS))
                self._inject(coming.pop())
            self._terminate()
            self.release()
            if self.kind != "server":
                self._finish()
        with JUDGING:
            self.wrong += self._judge()

    def _inject(self, fault: str) -> None:
        self.faults[fault] += 1
        pids = self._await_progress()
        self.list_processes()
        victim, other = (psutil.Process(pid) for pid in self.random.sample(pids, 2))
        with (self.folder / "log").open("a") as log:
            print(f"STORM: {fault} {victim.pid}", file=log)
        logged = len(self.log)
        if fault.startswith("kill"):
            chosen = {"kill two": [victim, other], "kill command": self.processes[:1]}
            for process in chosen.get(fault, [victim]):
                process.kill()
        elif fault in ("stop", "freeze"):
            self._suspend(victim, self.random.uniform(0.5, 10.0) if fault == "stop" else FREEZE_S)
        elif fault in ("hang", "break"):
            (self.folder / f"{'hung' if fault == 'hang' else 'broken'}-{victim.pid}").touch()
        elif fault.startswith("slow"):
            pid = self.processes[0].pid if (fault, self.kind) == ("slow step", "server") else None
            marker = self.folder / f"{fault.replace(' ', '-')}-{pid or victim.pid}"
            marker.touch()
            self.wait_for(lambda: not marker.exists())
        else:
            if fault == "term in job":
                (self.folder / "long").touch()
                time.sleep(2.0)
            self._terminate()
            self.start()
        began_s = time.monotonic()
        time.sleep(0.5)
        self._await_progress()
        self.recoveries_s.append(time.monotonic() - began_s)
        news = self.log[logged:]
        if fault.startswith("slow") and (found := DISTURBED.search(news)):
            self.wrong.append(f"after a {fault}: {news[found.start() - 30 : found.end() + 60]}")
        # A gossip peer that is back before its neighbours miss it says that it has joined.
        is_reported = REPORTED.search(news) or "begins (join)" in news
        if fault in ("kill", "kill two", "hang", "break") and not is_reported:
            self.wrong.append(f"{fault} of {victim.pid} is not in the log")

    def _suspend(self, victim: psutil.Process, seconds: float) -> None:
        victim.suspend()
        time.sleep(seconds)
        with suppress(psutil.NoSuchProcess):
            victim.resume()

    def _await_progress(self) -> list[int]:
        """Wait until every worker has started three more jobs, and return the processes' pids."""
        seen: list[set[tuple[int, int]]] = [set() for _ in range(WORKERS)]
        since_ns = time.time_ns()
        pids = [0] * WORKERS

        def has_progressed() -> bool:
            self._restart_commands()
            for path in self.folder.glob("at-*"):
                worker, pid = map(int, path.name.split("-")[1:])
                if (changed_ns := path.stat().st_mtime_ns) > since_ns:
                    seen[worker].add((pid, changed_ns // 10**8))
            for worker, jobs in enumerate(seen):
                pids[worker] = max(jobs, key=lambda job: job[1], default=(0, 0))[0]
            counts = (sum(pid == pids[at] for pid, _ in jobs) for at, jobs in enumerate(seen))
            return min(counts) >= 3

        self.wait_for(has_progressed)
        return pids

    def _restart_commands(self) -> None:
        for at, process in enumerate(self.processes):
            if (code := process.poll()) is None:
                continue
            if code not in (-signal.SIGKILL, 128 + signal.SIGKILL):
                self.wrong.append(f"command {at} ended with {code}: {self.log[-300:]}")
            if self.engine != "separate":
                self.__exit__()
            self.processes[at] = self.start_command(self.list_commands()[at])

    def _terminate(self) -> None:
        """Send SIGTERM as a scheduler does, and wait for all commands."""
        began_s = time.monotonic()
        for process in self.processes if self.engine.startswith("ray") else self.list_processes():
            with suppress(psutil.NoSuchProcess):
                process.terminate()
        codes = self.join()
        self.exits_s.append(time.monotonic() - began_s)
        (self.folder / "long").unlink(missing_ok=True)
        if self.exits_s[-1] > EXIT_S or codes[0] != 130 or not set(codes) <= {0, 130}:
            self.wrong.append(f"{self.exits_s[-1]:.0f} s after SIGTERM, the exit codes: {codes}")

    def _finish(self) -> None:
        steps = LAST_STEPS + max(api.read_checkpoint(folder)["step"] for folder in self.folders)
        self.table["stop"] = {"steps": steps}
        self.flags = *self.flags, "--set", f"stop.steps={steps}"
        if set(codes := self.start().join()) != {0}:
            self.wrong.append(f"the last steps ended with {codes}")

    def _judge(self) -> Iterator[str]:
        if self.kind == "all-reduce":
            try:
                self.check_equals_simulation()
            except AssertionError as error:
                yield f"its model is not the simulator's: {error}"
        if not self.has_peers:
            run = self.folders[0]
            if not np.array_equal(offbeat.replay(run).x, api.read_checkpoint(run)["x"]):
                yield "its replay ends with another model"
        for folder in self.folders:
            yield from find_repeated_jobs(folder / "trace.jsonl")


def find_repeated_jobs(trace: Path) -> Iterator[str]:
    """Describe each job that one process of a node, or any of a worker, has applied twice."""
    worker, job = TRACE_COLUMNS.index("worker"), TRACE_COLUMNS.index("job")
    seen: set[tuple[int, int]] = set()
    for row in map(json.loads, trace.read_text().splitlines()[1:]):
        if isinstance(row, list):
            if (row[worker], row[job]) in seen:
                yield f"job {row[job]} of {row[worker]} counts twice in {trace}"
            seen.add((row[worker], row[job]))
            continue
        for node, inputs in row.get("inputs", {}).items():
            if any(entry[0] == "start" and entry[2] for entry in inputs):  # it has rejoined
                seen = {pair for pair in seen if pair[0] != int(node)}


def run_storm(
    engine: str, minutes: float, seed: int, out: Path, check_server: Callable[[Path], list[str]]
) -> tuple[dict[str, object], dict[str, bool]]:
    """Run all kinds on an engine at once, print a line for each, and return figures and targets."""
    runs = {
        f"{kind} on {way}": StormedRun(out / f"{kind}-{way}", kind, way, seed)
        for way in ([engine, "separate"] if engine == "zmq" else [engine])
        for kind in KINDS
    }

    def suffer(run: StormedRun) -> None:
        try:
            run.suffer(60 * minutes)
            run.wrong += check_server(run.folders[0]) if run.kind == "server" else []
        except AssertionError:
            run.wrong.append(f"no progress for {LIMIT_S:.0f} s; see {run.folder / 'log'}")
        except Exception as error:  # the other runs are still worth their results
            run.wrong.append(repr(error))

    threads = [threading.Thread(target=suffer, args=(run,)) for run in runs.values()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    figures: dict[str, object] = {}
    for name, run in runs.items():
        recovery_s, exit_s = (max(times, default=0.0) for times in (run.recoveries_s, run.exits_s))
        figures[name] = [dict(run.faults), recovery_s, exit_s]
        line = f"{name:24s} {run.faults.total():3d} faults  recovery at worst {recovery_s:4.1f} s"
        print(f"{line}  exit after SIGTERM at worst {exit_s:4.1f} s", *run.wrong, sep="\n    ")
    return figures, {f"{name}: no hang, twice or lost": not run.wrong for name, run in runs.items()}
