"""Follows a run of ``offbeat launch --hosts --ddp``, whose machines start and end together."""

import json
import shutil
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from offbeat.core.errors import ComputeError, OffbeatError, StorageError
from offbeat.core.logs import log
from offbeat.deploy.remote.following import KILLED, RECIPE, RunFollower, show_line
from offbeat.deploy.remote.launcher import ALIVE, SUCCEEDED, UNREACHABLE, ExitCode, HostError
from offbeat.deploy.remote.script_files import ScriptFiles
from offbeat.runtime.distributed.peers.disk.attempts import LAST_STATE
from offbeat.runtime.launch.endings import STOPPED, RunEnd
from offbeat.runtime.launch.fleet.folder import SUMMARY
from offbeat.runtime.launch.last_states import is_own_copy, publish_last_state
from offbeat.runtime.launch.supervisor import INTERRUPTED

FILES_S, MAX_FILES_S = 3.0, 300.0  # between two fetches of a node's files
FILES_SHARE = 0.1  # of the time, for which those may use a host's link


class UnchangedFollower(RunFollower):
    """Restarts no node, fetches the script's checkpoints, and stops all once the run has failed."""

    _max_restarts = 0
    _stop_note = ""

    @cached_property
    def _end(self) -> RunEnd:
        return RunEnd(list(self._states), self._min_replicas)

    @cached_property
    def _files(self) -> ScriptFiles:
        return ScriptFiles(self._launcher, self._out, self._workdir)

    def _list_copiers(self) -> list[threading.Thread]:
        files = self._files
        own = (
            threading.Thread(target=self._copy_files, args=[files, node], daemon=True)
            for node in self._states
        )
        return [*super()._list_copiers(), *own]

    def _copy_files(self, files: ScriptFiles, node: str) -> None:
        pause_s, has_warned = FILES_S, False
        while not self._ended.wait(pause_s):
            began_s = time.monotonic()
            try:
                if self._states[node] in ALIVE:
                    files.fetch_finished(node)
            except HostError as error:  # a file may have changed meanwhile
                log.debug("the files were not copied: %s", error)
            except StorageError as error:
                if not has_warned:
                    show_line(f"{error}, so it lacks the newest files of {node}.")
                has_warned = True
            pause_s = min(max(FILES_S, (time.monotonic() - began_s) / FILES_SHARE), MAX_FILES_S)

    def _fetch_outputs(self, node: str) -> bool:
        try:
            self._files.fetch_all(node)
        except HostError as error:
            show_line(f"{error}.")
            return False
        return True

    def _note_ends(self) -> None:
        """A node without ssh may still train. If it does not, the others notice."""
        for node, state in self._states.items():
            was_asked = node in self._stopping and state in (*STOPPED, KILLED)
            if state not in (*ALIVE, UNREACHABLE) and not was_asked:
                self._end.codes[node] = state if isinstance(state, ExitCode) else None

    def _note_absent_nodes(self, finished: str) -> None:
        if self._min_replicas < len(self._states) and self._fetch("records", finished):
            with suppress(FileNotFoundError):  # the script has taken no step
                summary = json.loads((self._get_records(finished) / SUMMARY).read_bytes())
                self._absent = set(summary.get("lost_machines", ()))

    def _choose_shown_node(self) -> None:
        if self._min_replicas < len(self._states) and not self._end.has_failed:
            super()._choose_shown_node()

    def _show_failure(self, node: str) -> None:
        if self._states[node] != ComputeError.exit_code:  # else it probably follows from another
            super()._show_failure(node)

    def _should_stop(self) -> bool:
        self._note_ends()
        running = self._list_nodes(*ALIVE)
        if self._is_interrupted or (self._end.codes and self._absent.issuperset(running)):
            return True
        return self._end.should_stop()

    def _choose_stop_command(self, node: str) -> str:
        if node in self._absent:
            return "drop"
        return "stop" if self._is_interrupted else "terminate"

    def _fetch_last_state(self) -> bool:
        """Return whether any node has saved the model after a loss."""
        folder, paths = self._out / RECIPE / "states", list[Path]()
        for node, state in self._states.items():
            if state == UNREACHABLE or (self._list_nodes(SUCCEEDED) and state != SUCCEEDED):
                continue
            try:
                self._launcher.fetch("last_state", node, folder / node)
            except HostError as error:
                show_line(f"{error}.")
            paths += (folder / node).rglob(LAST_STATE)
            if paths and not is_own_copy(paths[0]):
                break
        if text := publish_last_state(paths, self._out):
            show_line(text)
            shutil.rmtree(folder)
        return bool(text)

    def _judge_end(self, has_arrived: Mapping[str, bool]) -> int:
        again = "The same command runs the script again."
        if self._is_interrupted:
            show_line(f"the run is stopped. {again}")
            return INTERRUPTED
        self._note_ends()
        self._end.codes |= {node: None for node in self._absent if node not in self._end.codes}
        if self._end.list_failed():
            self._end.codes |= dict.fromkeys(self._list_nodes(UNREACHABLE))
        if not self._end.has_failed:
            return self._judge_success(has_arrived)
        verdict = self._end.judge()
        state = self._states[verdict.machine]
        if state == ComputeError.exit_code or verdict.machine in self._stopping:
            super()._show_failure(verdict.machine)
        self._fetch_last_state()
        show_line(f"{verdict.text}. {again}")
        return verdict.code

    def _judge_success(self, has_arrived: Mapping[str, bool]) -> int:
        lost = self._end.list_failed()
        is_complete = all(has_arrived[node] for node in self._states if node not in lost)
        if lost:
            show_line(f"the run has ended without {', '.join(lost)}.")
        if next(iter(self._states)) in lost:
            show_line("rank 0 is lost, so what the script saves only there is missing or old.")
            is_complete &= self._fetch_last_state()
        return 0 if is_complete else OffbeatError.exit_code
