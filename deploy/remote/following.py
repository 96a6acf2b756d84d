"""Follows the nodes of a run to its end, stops them on Ctrl-C, and fetches their files."""

import codecs
import queue
import shlex
import shutil
import signal
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from offbeat.core.errors import OffbeatError, StorageError
from offbeat.core.logs import log
from offbeat.deploy.remote.last_weights import WEIGHTS, fetch_weights
from offbeat.deploy.remote.launcher import (
    ALIVE,
    CLOSED,
    DEAD,
    MISSING,
    RUNNING,
    SUCCEEDED,
    UNREACHABLE,
    ExitCode,
    HostError,
    Launcher,
    LogPart,
    NodeState,
    map_nodes,
)
from offbeat.deploy.remote.script_files import name_file
from offbeat.runtime.launch.copies.mirror import FILES
from offbeat.runtime.launch.endings import STOPPED
from offbeat.runtime.launch.fleet.folder import LOGS, SUMMARY
from offbeat.runtime.launch.fleet.records import METRICS
from offbeat.runtime.launch.supervisor import INTERRUPTED, MAX_RESTARTS
from offbeat.runtime.run.loop_evaluations import EVALUATIONS
from offbeat.runtime.run.loop_folder import read_machines
from offbeat.runtime.run.records import read_lines

RECIPE = "ssh"  # in the run folder: launch.sh, and each node's records
RECONNECT_S = 3.0
RECORDS_S, MAX_RECORDS_S = 2.0, 60.0  # between two copies; longer if a copy takes long
TICK_S = 0.2
MAX_QUEUED_PARTS = 64
ERROR_BYTES = 4000  # of a failed node's last output
KILLED = 137  # the exit code of a node that has outlasted its grace time


def show_line(text: str) -> None:
    """Print a message of the command itself."""
    sys.stderr.write(f"offbeat: {text}\n")
    sys.stderr.flush()


class Coverage(NamedTuple):
    """How much of a run a node's records show. A greater one is better."""

    has_succeeded: bool
    has_evaluations: bool  # only rank 0 reads an unchanged script's metrics
    step: int
    rows: int


def measure_coverage(records: Path, has_succeeded: bool) -> Coverage:
    """Return the coverage of the folder with a node's ``records``."""
    rows, evaluations = (
        read_lines(records / name) if (records / name).exists() else []
        for name in (METRICS, EVALUATIONS)
    )
    return Coverage(has_succeeded, bool(evaluations), rows[-1]["step"] if rows else 0, len(rows))


class RunFollower:
    """Shows the output of one node, and keeps that of all in the run folder ``out``.

    One thread for each node reads its log. Only the main thread changes the ``states``.
    ``workdir`` is the script's working directory in a node's copy; "" in a run of release 0.9.

    Attributes:
        has_fetched_all: Whether every node has ended, and its files have arrived.
    """

    _max_restarts = MAX_RESTARTS  # of a node whose host has rebooted
    _stop_note = "; each saves its state first"

    def __init__(
        self,
        launcher: Launcher,
        out: Path,
        states: Mapping[str, NodeState],
        min_replicas: int,
        workdir: str = "",
    ) -> None:
        self._workdir = workdir
        self.has_fetched_all = False
        self._launcher = launcher
        self._out = out
        self._min_replicas = min_replicas
        self._states: dict[str, NodeState] = dict.fromkeys(states, RUNNING)  # until a node reports
        self._is_training_over = SUCCEEDED in states.values() or CLOSED in states.values()
        self._shown = next((node for node in states if states[node] in (*ALIVE, SUCCEEDED)), "")
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._parts: queue.Queue[tuple[str, LogPart]] = queue.Queue(MAX_QUEUED_PARTS)
        self._restarts = dict.fromkeys(states, 0)
        self._absent: set[str] = set()  # from the run when it ended
        self._stopping: set[str] = set()
        self._is_interrupted = False
        self._ended = threading.Event()

    def run(self, to_start: Sequence[str]) -> int:
        """Start these nodes, and return the command's exit code once the run has ended."""
        (self._out / LOGS).mkdir(exist_ok=True)
        copiers = self._list_copiers()
        handler = signal.signal(signal.SIGINT, self._interrupt)
        try:
            map_nodes(partial(self._call, "start"), to_start)
            show_line(
                f"the output of {self._shown} follows, and {self._out / LOGS} has that of all. "
                "Ctrl-C stops the run. If this command ends in another way, the run goes on; "
                f"repeat it with --out {shlex.quote(str(self._out))} to attach."
            )
            for node in self._states:
                self._start_reader(node)
            for copier in copiers:
                copier.start()
            while not self._should_stop():
                self._read_next_part()
            self._stop_nodes()
        except KeyboardInterrupt:
            command = f"{shlex.quote(str(self._launcher.path))} stop"
            show_line(f"machines may still be running or saving. To wait for them, run: {command}")
            return INTERRUPTED
        finally:
            signal.signal(signal.SIGINT, handler)
            self._ended.set()
            self._launcher.cancel_calls()
        for copier in copiers:
            copier.join()
        return self._conclude()

    def _list_copiers(self) -> list[threading.Thread]:
        """Return the threads that keep the run folder up to date."""
        return [threading.Thread(target=self._copy_records, daemon=True)] if self._workdir else []

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        self._is_interrupted = True
        signal.signal(signal.SIGINT, signal.default_int_handler)

    def _call(self, command: str, node: str) -> None:
        try:
            self._launcher.call(command, node)
        except HostError as error:  # the node's state then shows what has become of it
            show_line(f"{error}.")

    def _list_nodes(self, *states: NodeState) -> list[str]:
        return [node for node, state in self._states.items() if state in states]

    # -- Logs and states ---------------------------------------------------------------------------

    def _get_log(self, node: str) -> Path:
        return self._out / LOGS / f"{node}.log"

    def _start_reader(self, node: str) -> None:
        self._get_log(node).touch()
        offset = self._get_log(node).stat().st_size
        threading.Thread(target=self._read_log, args=(node, offset), daemon=True).start()

    def _read_log(self, node: str, offset: int) -> None:
        """Queue the parts of a node's log until the node ends, and reconnect as often as needed."""
        while not self._ended.is_set():
            state: NodeState = RUNNING
            with suppress(HostError):  # reported as UNREACHABLE
                for part in self._launcher.follow(node, offset):
                    state, offset = part.state, part.offset + len(part.data)
                    self._parts.put((node, part))
            if state not in ALIVE:
                return
            self._parts.put((node, LogPart(UNREACHABLE)))
            self._ended.wait(RECONNECT_S)

    def _copy_records(self) -> None:
        """Keep the records in the run folder up to date, for offbeat watch and offbeat report."""

        def rename(name: Path) -> Path:  # a summary would say that the run has ended
            return Path(RECIPE, SUMMARY) if name.name == SUMMARY else name

        (self._out / SUMMARY).unlink(missing_ok=True)
        pause_s = RECORDS_S
        while not self._ended.wait(pause_s):
            if self._states.get(node := self._shown) not in ALIVE:
                continue
            began_s = time.monotonic()
            try:
                self._launcher.fetch("records", node, self._out, rename)
            except (HostError, StorageError) as error:  # the last fetch reports a lasting problem
                log.debug("the records were not copied: %s", error)
            pause_s = min(max(RECORDS_S, 20 * (time.monotonic() - began_s)), MAX_RECORDS_S)

    def _read_next_part(self) -> None:
        try:
            node, part = self._parts.get(timeout=TICK_S)
        except queue.Empty:
            return
        if part.data:
            with self._get_log(node).open("ab") as file:
                file.truncate(part.offset)
                file.write(part.data)
            if node == self._shown:
                print(self._decoder.decode(part.data), end="", flush=True)
        before, self._states[node] = self._states[node], part.state
        if part.state != before and not self._stopping:
            self._note_change(node, before, part.state)

    def _note_change(self, node: str, before: NodeState, state: NodeState) -> None:
        has_run_to_join = not (self._is_training_over or before == CLOSED)
        if before == UNREACHABLE:
            show_line(f"{node} can be reached again.")
        if state == UNREACHABLE:
            show_line(f"{node} cannot be reached by ssh. It may still be training; trying again.")
        elif state == MISSING:
            show_line(f"{node} has lost the run's folder. It rejoins after Ctrl-C and a new start.")
        elif state == SUCCEEDED:
            self._is_training_over = True
            self._note_absent_nodes(node)
        elif state == DEAD and has_run_to_join and self._restarts[node] < self._max_restarts:
            show_line(f"{node} is not running, and is started again.")
            self._restarts[node] += 1
            self._call("start", node)
            self._states[node] = RUNNING
            self._start_reader(node)
        elif state in STOPPED:
            show_line(f"{node} was stopped on its host.")
        elif state not in ALIVE:
            self._show_failure(node)
        self._choose_shown_node()

    def _choose_shown_node(self) -> None:
        running = self._list_nodes(*ALIVE)
        if running and self._shown not in (*running, *self._list_nodes(SUCCEEDED)):
            self._shown = running[0]
            show_line(f"the output of {self._shown} follows.")

    def _show_failure(self, node: str) -> None:
        path, state = self._get_log(node), self._states[node]
        if node != self._shown:
            with path.open("rb") as file:
                file.seek(max(path.stat().st_size - ERROR_BYTES, 0))
                for line in file.read().decode(errors="replace").splitlines():
                    print(f"[{node}] {line}", file=sys.stderr)
        how = "was killed" if state == DEAD else f"has ended with exit code {state}"
        show_line(f"{node} {how}. Its output is in {path}.")
        if state == StorageError.exit_code:  # a full disk keeps the reason out of that log
            show_line(f"{node} cannot write its files. If its disk is full, free some space there.")

    def _note_absent_nodes(self, finished: str) -> None:
        """Find the nodes that were on their way back, and now have nobody to join."""
        if self._fetch("records", finished):
            machines = read_machines(self._get_records(finished))
            self._absent = {
                node
                for node in self._states
                if node in machines and machines[node].state in ("left", "not started")
            }

    # -- The end -----------------------------------------------------------------------------------

    def _should_stop(self) -> bool:
        if self._is_interrupted:
            return True
        if self._list_nodes(CLOSED):
            return False
        if self._is_training_over:
            return self._absent.issuperset(self._list_nodes(RUNNING))
        return len(self._list_nodes(RUNNING, UNREACHABLE)) < self._min_replicas

    def _stop_nodes(self) -> None:
        """Stop all nodes at once, and follow them while they save."""
        self._stopping = set(self._list_nodes(*ALIVE))
        if self._stopping:
            show_line(f"stopping {', '.join(sorted(self._stopping))}{self._stop_note}.")
        calls: dict[str, threading.Thread] = {}
        while running := self._list_nodes(*ALIVE):
            for node in running:  # again, if a login has failed
                if node not in calls or not calls[node].is_alive():
                    calls[node] = threading.Thread(target=self._stop_node, args=[node], daemon=True)
                    calls[node].start()
            self._read_next_part()

    def _choose_stop_command(self, node: str) -> str:
        return "stop"

    def _stop_node(self, node: str) -> None:
        try:
            self._launcher.call(self._choose_stop_command(node), node)
        except HostError as error:
            if not self._ended.is_set():
                show_line(f"{error}.")
        self._ended.wait(RECONNECT_S)

    def _get_records(self, node: str) -> Path:
        return self._out / RECIPE / "records" / node

    def _fetch(self, what: str, node: str) -> bool:
        folder = self._get_records(node) if what == "records" else self._out / FILES / node
        if what == "records" and folder.exists():
            shutil.rmtree(folder)
        rename = Path if what == "records" else partial(name_file, self._workdir)
        try:
            self._launcher.fetch(what, node, folder, rename)
        except HostError as error:
            show_line(f"{error}.")
            return False
        return True

    def _fetch_outputs(self, node: str) -> bool:
        return self._fetch("outputs", node)

    def _fetch_node(self, node: str) -> bool:
        is_reachable = self._states[node] != UNREACHABLE
        return is_reachable and self._fetch("records", node) and self._fetch_outputs(node)

    def _publish_records(self, nodes: list[str]) -> None:
        """Make the records of the node that has seen most those of the run."""
        coverage = {
            node: measure_coverage(self._get_records(node), self._states[node] == SUCCEEDED)
            for node in nodes
        }
        best = max(nodes, key=coverage.__getitem__, default="")
        if not best or not (step := coverage[best].step):
            return
        (self._out / SUMMARY).unlink(missing_ok=True)
        shutil.copytree(self._get_records(best), self._out, dirs_exist_ok=True)
        command = f"offbeat report {shlex.quote(str(self._out))}"
        show_line(f"the records end at step {step:,}. To see the run, use: {command}")

    def _secure_model(self) -> bool:
        """Fetch the weights if the run has ended without rank 0. Return False if that fails."""
        first, finished = next(iter(self._states)), self._list_nodes(SUCCEEDED)
        if not finished or first in finished:
            return True
        show_line(
            f"{first} has rank 0 but has not finished, so what the script saves only on rank 0 is "
            "missing or old. To save on a live rank, test optimizer.is_main."
        )
        for node in finished:
            try:
                step = fetch_weights(self._launcher, node, self._out)
            except (HostError, StorageError) as error:
                show_line(f"{error}.")
            else:
                show_line(
                    f"the weights of step {step:,} are in {self._out / WEIGHTS}. Load them with "
                    "model.load_state_dict(safetensors.torch.load_file(PATH))."
                )
                return True
        show_line("the weights could not be fetched. That needs --save-every-s above 0.")
        return False

    def _conclude(self) -> int:
        has_arrived = map_nodes(self._fetch_node, self._states)
        self.has_fetched_all = all(has_arrived.values())
        self._publish_records([node for node in has_arrived if has_arrived[node]])
        if (self._out / FILES).exists():
            show_line(f"the files that the scripts have written are in {self._out / FILES}.")
        if lacking := [node for node in has_arrived if not has_arrived[node]]:
            show_line(
                f"the files of {', '.join(lacking)} were not fetched, and the script may still be "
                "running there. Run the command again once ssh works."
            )
        return self._judge_end(has_arrived)

    def _judge_end(self, has_arrived: Mapping[str, bool]) -> int:
        """Explain how the run has ended, and return the command's exit code."""
        has_model = self._secure_model()
        members = [node for node in self._states if node not in self._absent]
        if absent := sorted(self._absent.difference(self._list_nodes(SUCCEEDED))):
            show_line(f"the run has ended without {', '.join(absent)}.")
        for node in sorted(self._stopping.intersection(members)):
            if self._states[node] == KILLED:
                show_line(f"{node} was killed before it had saved and ended. Raise --grace-s.")
                self._states[node] = StorageError.exit_code
            elif self._states[node] not in (SUCCEEDED, *STOPPED, UNREACHABLE):
                self._show_failure(node)
        first = next(iter(self._states))  # it has rank 0
        has_exited = isinstance(self._states[first], ExitCode)
        was_stopped = self._states[first] in STOPPED or first in self._stopping
        if has_exited and not was_stopped and not (self._out / FILES).exists():
            members.append(first)  # even if it was absent, since nobody has saved in its place
        states = [self._states[node] for node in members]
        exit_codes = [state for state in states if isinstance(state, ExitCode)]
        if failures := [code for code in exit_codes if code not in (SUCCEEDED, *STOPPED)]:
            return failures[0]
        if any(state in STOPPED for state in states):
            show_line("the run is stopped. The same command continues it.")
            return INTERRUPTED
        is_complete = all(self._states[node] == SUCCEEDED and has_arrived[node] for node in members)
        return 0 if is_complete and has_model else OffbeatError.exit_code
