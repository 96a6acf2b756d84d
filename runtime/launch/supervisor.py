"""Starts the processes of one machine for ``offbeat launch``, and again if one of them fails.

They get the variables of torchrun, for a process group of this machine alone. That group unpickles
what it receives, so its store and its connections are on the loopback interface only. An unchanged
script gets the ranks of the whole run, and ``unchanged.py`` connects it with the other machines.
"""

import errno
import itertools
import logging
import os
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from types import FrameType

from msgspec.structs import replace

from offbeat.core import system
from offbeat.core.errors import FINAL_CODES, StorageError
from offbeat.core.interfaces import find_interface
from offbeat.core.temp_folders import open_temp_folder
from offbeat.runtime.distributed.peers.disk.attempts import (
    ATTEMPT,
    FINAL_CODE,
    Attempt,
    read_line,
    write_line,
)
from offbeat.runtime.distributed.peers.disk.attempts import INTERRUPTED as INTERRUPTED
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings
from offbeat.runtime.forking.preloading import preload_modules
from offbeat.runtime.forking.programs import (
    STANDARD_STREAMS,
    Process,
    Program,
    fork_program,
    spawn_program,
)
from offbeat.runtime.launch import early_variables
from offbeat.runtime.launch.copies.finished import watching_files
from offbeat.runtime.launch.rank_group import RankGroup
from offbeat.runtime.launch.run_folder import check_not_finished, claim_run_folder
from offbeat.runtime.launch.start_method import PRELOADED, StartMethod

log = logging.getLogger("offbeat")

RUNNER = "offbeat.runtime.launch.rank"
LOOPBACK = "127.0.0.1"
EXIT_FILE_VARIABLE = "KEEP_EXIT_FILE"  # the file from which --hosts learns how a node has ended
POLL_S = 0.05
PROBE_BYTES = 4096  # too many for a file system to keep in the inode
MAX_RESTARTS = 10  # in a row, without progress
PROGRESS_BATCHES = 5  # that a script must finish between two failures, and reach a later step


def describe_exit(code: int) -> str:
    """Return how a child process has ended, given its return code."""
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def choose_max_restarts(given: int | None, launch: LaunchSettings) -> int:
    """Return ``--max-restarts``. For an unchanged script it is 0 by default, as under torchrun."""
    if given is not None:
        return given
    return MAX_RESTARTS if launch.kind.keeps_state else 0


class Supervisor:
    """Runs the processes of a machine. Their script is the first of the ``arguments``."""

    def __init__(
        self,
        arguments: Sequence[str],
        launch: LaunchSettings,
        max_restarts: int,
        start_method: StartMethod = StartMethod.SPAWN,
    ) -> None:
        self._arguments = arguments
        self._launch = launch
        self._count = launch.processes[launch.index]
        self._max_restarts = max_restarts
        self._start_method = start_method
        self._children: list[Process] = []
        self._is_stopping = False
        self._ranks = None if launch.kind.keeps_state else RankGroup(launch.grace_s)
        self._exit_file = os.environ.pop(EXIT_FILE_VARIABLE, "")

    def run(self) -> int:
        """Return the exit code, once the script has finished, was stopped, or cannot succeed."""
        for number in signal.SIGTERM, signal.SIGINT:
            signal.signal(number, self._on_signal)
        if self._count > 1:
            os.environ.setdefault("OMP_NUM_THREADS", "1")  # as under torchrun
        if self._start_method is StartMethod.FORK:
            if not sys.flags.safe_path:  # under ``python -m offbeat``, it is the user's folder
                del sys.path[0]
            preload_modules(PRELOADED)
        code = self._run_in_scratch()
        if self._exit_file and code in (0, INTERRUPTED):  # keep.sh does too, unless it was killed
            write_line(Path(self._exit_file), code)
        return code

    def _run_in_scratch(self) -> int:
        if self._launch.scratch:
            return self._run_until_done(Path(self._launch.scratch))
        if self._launch.folder:
            self._launch = replace(self._launch, folder=str(claim_run_folder(self._launch)))
            if self._ranks is not None and self._launch.timing is None:
                check_not_finished(Path(self._launch.folder))
        with open_temp_folder() as scratch:
            self._launch = replace(self._launch, scratch=str(scratch))
            return self._run_until_done(scratch)

    def _run_until_done(self, scratch: Path) -> int:
        if self._ranks is not None:
            return self._run_like_torchrun(scratch, self._ranks)
        restarts = failures = batches = 0
        is_new_main = False
        furthest = 0, -1  # the stage and the step of a finished batch
        while True:
            code = self._run_once(restarts)
            attempt = read_line(scratch / ATTEMPT, Attempt)
            is_over = self._is_stopping or code in (0, INTERRUPTED, StorageError.exit_code)
            if attempt.save_failure and is_over:
                log.error("the run is not saved. %s", attempt.save_failure)
                return StorageError.exit_code
            if self._is_stopping:
                return INTERRUPTED
            code = self._correct_code(code)
            # A script that has taken over ``is_main`` gets one restart, to set itself up for that.
            is_new_main = attempt.restarts_as_main and not is_new_main
            if is_new_main and code not in (0, INTERRUPTED, *FINAL_CODES):
                restarts += 1
                continue
            if self._is_final(code):
                return code
            why = describe_exit(code)
            if code > 0 and (folder := self._find_full_folder()):
                text = "the script has ended with %s, and the disk of %s is full. Free some space."
                log.error(text, why, folder)
                return StorageError.exit_code
            if attempt.has_ended:
                text = "the script has ended with %s after its training, so it is not restarted"
                log.error(text, why)
                return max(code, 1)
            has_trained = attempt.own_batches - batches >= PROGRESS_BATCHES
            has_progress = has_trained and (attempt.stage, attempt.step) > furthest
            failures, batches = 1 if has_progress else failures + 1, attempt.own_batches
            furthest = max(furthest, (attempt.stage, attempt.step))
            if failures > self._max_restarts:
                log.error("the script has ended with %s, and --max-restarts is used up", why)
                return max(code, 1)
            log.warning("the script has ended with %s, and is started again", why)
            restarts += 1

    def _run_like_torchrun(self, scratch: Path, ranks: RankGroup) -> int:
        """Count every restart. A failure ends all machines, so they all restart equally often."""
        for restarts in itertools.count():
            (scratch / ATTEMPT).unlink(missing_ok=True)  # no model outlasts a restart
            with watching_files(self._launch, ranks) as files:
                code = self._run_once(restarts)
                files.is_disk_full = bool(code and self._find_full_folder())
            if self._is_stopping and not ranks.has_failed:
                return INTERRUPTED
            is_success, code = code == 0, self._correct_code(code)
            is_final = read_line(scratch / FINAL_CODE, int) in FINAL_CODES
            if is_success or is_final or ranks.is_interrupted:
                break
            if restarts == self._max_restarts or self._is_stopping:
                log.error("the script has ended with %s", describe_exit(code))
                return max(code, 1)
            log.warning("the script has ended with %s, and all ranks restart", describe_exit(code))
        return code

    def _find_full_folder(self) -> str:
        """Return a folder of the script whose disk has no room, so that a restart cannot help."""
        for folder in filter(None, [self._launch.folder, self._launch.scratch, os.curdir]):
            try:
                with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
                    file.write(bytes(PROBE_BYTES))
            except OSError as error:  # a script need not be able to write there at all
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    return os.path.abspath(folder)
        return ""

    def _correct_code(self, code: int) -> int:
        """Return the exit code that says how the script has really ended."""
        final = read_line(Path(self._launch.scratch, FINAL_CODE), int)
        if final != INTERRUPTED:
            return final or code
        if not code:
            log.warning("the script has ended after SIGTERM, so its run is not finished")
        return code or INTERRUPTED

    def _is_final(self, code: int) -> bool:
        return code in (0, INTERRUPTED, *FINAL_CODES)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        is_impatient = self._is_stopping and number == signal.SIGINT
        self._is_stopping = True
        if self._ranks is not None:
            self._ranks.stop(
                -system.KILLED_CODE if is_impatient else self._read_stop_request(number)
            )
            return
        for child in self._children:
            if is_impatient:
                child.kill()
            else:
                child.terminate()

    def _read_stop_request(self, number: int) -> int:
        """Return the signal that is meant. keep.sh can only pass on SIGTERM."""
        if self._exit_file:
            with suppress(OSError, KeyError):  # the signal has not come from launch.sh
                return signal.Signals[
                    Path(self._exit_file).with_suffix(".stop").read_text("utf-8").strip()
                ]
        return number

    def _run_once(self, restarts: int) -> int:
        """Run the script to its end. A start that only finds its early variables does not count."""
        while True:
            code = self._run_children(restarts)
            if not early_variables.take_restart_request(Path(self._launch.scratch)):
                return code

    def _run_children(self, restarts: int) -> int:
        self._children = []
        try:
            # The script can then overwrite it even if the disk fills up.
            write_line(Path(self._launch.scratch, FINAL_CODE), 0)
            if self._ranks is not None:
                self._ranks.prepare(Path(self._launch.scratch), self._children)
        except StorageError as error:
            log.error("%s. Free some space, or set TMPDIR to another disk.", error)
            return StorageError.exit_code
        try:
            self._start_children(restarts)
            if self._is_stopping:  # the signal came before they were there
                return INTERRUPTED
            if self._ranks is not None:
                return self._ranks.wait()
            while True:
                codes = [child.poll() for child in self._children]
                failed = [code for code in codes if code and code != INTERRUPTED]
                if failed or None not in codes:
                    final = [code for code in failed if code in FINAL_CODES]
                    return next(filter(None, [*final, *failed, *codes]), 0)
                time.sleep(POLL_S)
                system.wait_for_any_child()  # the supervisors of a large fleet share a few cores
        finally:
            for child in self._children:
                child.kill()
                child.wait()

    def _start_children(self, restarts: int) -> None:
        interface = find_interface(LOOPBACK)
        network = {"GLOO_SOCKET_IFNAME": interface, "NCCL_SOCKET_IFNAME": interface}
        if self._launch.kind.has_global_ranks:
            network = {} if self._launch.uses_own_backend else network
            network["TORCHELASTIC_RUN_ID"] = self._launch.run or "none"  # by which Lightning knows
            network["TORCHELASTIC_MAX_RESTARTS"] = str(self._max_restarts)
        with socket.create_server((LOOPBACK, 0)) as listener:
            variables = {
                **os.environ,
                **self._launch.to_environment(),
                **network,
                "MASTER_ADDR": LOOPBACK,
                "MASTER_PORT": str(listener.getsockname()[1]),
                "TORCHELASTIC_USE_AGENT_STORE": "True",  # so that the script opens no port
                "TORCHELASTIC_RESTART_COUNT": str(restarts),
            }
            start = fork_program if self._start_method is StartMethod.FORK else spawn_program
            store = listener.fileno()
            arguments = [str(os.getpid()), str(store), *self._arguments]
            for rank in range(self._count):
                own = variables | self._launch.describe_process(rank)
                own = early_variables.add_to_environment(own, Path(self._launch.scratch), rank)
                descriptors = STANDARD_STREAMS if rank else {**STANDARD_STREAMS, store: store}
                # A terminal's Ctrl-C must reach it only once, through the supervisor.
                is_apart = self._ranks is not None and not (
                    self._launch.has_driver or self._exit_file
                )
                program = Program(RUNNER, arguments, own, has_own_session=is_apart)
                self._children.append(start(program, descriptors))
