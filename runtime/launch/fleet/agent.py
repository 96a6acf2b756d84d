"""Starts, watches and kills one machine's script, on behalf of a fleet's driver.

A ``MachineAgent`` lives in the driver's process, or in a Ray actor on the machine's host. It starts
a supervisor (``supervised.py``), which starts the script and restarts it after a failure. The
driver makes these calls, none of which waits for the script:

1. ``describe_site`` returns the address and port at which the machine will listen.
2. ``start`` launches the script, once the sites of all machines are known.
3. ``allow_start`` lets the script join the other machines.
4. ``read_update`` returns the script's new output and records, until it has an exit code.
5. ``close`` kills what is left, and removes the temporary files.

The agent and the script communicate through files in a temporary folder:

    ENDPOINTS   to the script: the addresses of all machines, which change if one is replaced
    START       to the script: exists once it may join the others
    KILLED      to the supervisor: the driver has killed the script, which is not to blame
    JOURNAL     from the script: its steps, metrics and events, one on each line
    ATTEMPT     from the script: how far its current process has come
"""

import logging
import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import psutil

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
from offbeat.core.temp_folders import open_temp_folder
from offbeat.runtime.distributed.peers.disk.attempts import ATTEMPT, Attempt, read_line, write_line
from offbeat.runtime.distributed.peers.disk.state_files import SavePoint
from offbeat.runtime.distributed.peers.launch_settings import ENDPOINTS
from offbeat.runtime.distributed.reporting.journal import JOURNAL, START
from offbeat.runtime.forking.programs import Process, Program, spawn_program
from offbeat.runtime.forking.server import request_fork
from offbeat.runtime.launch.fleet import supervised
from offbeat.runtime.launch.machine_settings import make_launch_settings
from offbeat.runtime.launch.start_method import StartMethod
from offbeat.runtime.network.hosts import Host, Hosts

log = logging.getLogger("offbeat")

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
MAX_JOURNAL_BYTES = 2**24  # after this size, the script begins a new journal file
MAX_OUTPUT_BYTES = 2**20  # in one read, which is all that a pipe can hold


class Site(NamedTuple):
    """Where a machine will listen, and the cores and free memory of its host."""

    address: str
    port: int
    cores: int
    free_bytes: int
    gpus: str = ""  # its CUDA_VISIBLE_DEVICES, which Ray sets


class Assignment(NamedTuple):
    """The script that a machine runs, and its settings. ``FleetPlan`` describes the options."""

    name: str
    sites: Mapping[str, Site]  # of all machines, by name
    command: Sequence[str]  # the script and its arguments
    directory: str  # the script's working directory
    folder: str  # where the machine saves its state
    processes: int  # on this machine
    max_restarts: int | None
    options: Mapping[str, Any]
    variables: Mapping[str, str]  # added to the script's environment
    has_lost_model: bool  # whether it replaces a machine that had trained
    start_method: StartMethod
    fork_server: str  # the address of the server that forks the supervisor; "" if there is none


class MachineUpdate(NamedTuple):
    """What a machine has written since it was last polled, and its present state."""

    stdout: bytes
    stderr: bytes
    journal: list[bytes]  # complete lines
    exit_code: int | None  # of its supervisor; None while that runs
    clock_s: float  # the host's monotonic clock
    offset_s: float = 0.0  # added to that clock, it gives the driver's
    is_paused: bool = False  # whether its script has ended after a stop that leaves the run open
    saved: SavePoint | None = None  # of the state on its disk, if it is on another host
    is_drained: bool = False  # whether it leaves, because Ray is about to remove its node


class JournalReader:
    """Reads the lines that a script appends to the journal at ``path``.

    A journal that has grown too large is replaced by an empty file, so that it cannot fill the
    disk. The previous file stays open, because a write that has started may still go there.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files = [self._open_file()]  # the previous file, if any, and the current one
        self._partial_line = b""

    def _open_file(self) -> IO[bytes]:
        self._path.touch()
        return self._path.open("rb", buffering=0)

    def read_lines(self) -> list[bytes]:
        """Return the new complete lines."""
        data = b"".join(file.read() for file in self._files)
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if self._files[-1].tell() > MAX_JOURNAL_BYTES:
            self._begin_new_file()
        return [line for line in lines if line]

    def _begin_new_file(self) -> None:
        if len(self._files) > 1:
            self._files.pop(0).close()
        self._path.unlink()
        self._files.append(self._open_file())

    def close(self) -> None:
        """Close the files."""
        for file in self._files:
            file.close()


class MachineAgent:
    """Controls the processes of one machine, which will listen at ``address``."""

    def __init__(self, address: str) -> None:
        self._resources = ExitStack()
        self._scratch = self._resources.enter_context(open_temp_folder())
        self._address = address
        self._port = self._resources.enter_context(system.reserve_port(address))
        self._journal = JournalReader(self._scratch / JOURNAL)
        self._resources.callback(self._journal.close)
        self._supervisor: Process | None = None
        self._output_pipes: list[int] = []  # the supervisor's standard output and error

    def describe_site(self) -> Site:
        """Return where the machine will listen, and what its host offers."""
        cores, gpus = system.count_usable_cores(), os.environ.get(VISIBLE_GPUS, "")
        return Site(self._address, self._port, cores, system.find_free_memory(), gpus)

    def start(self, assignment: Assignment, shares_input: bool = False) -> None:
        """Start the script, which waits for ``allow_start`` before it joins the others.

        Args:
            assignment: What to run.
            shares_input: Give the script the standard input of this process, for a debugger.
        """
        launch = make_launch_settings(
            _list_hosts(assignment.sites),
            assignment.name,
            assignment.processes,
            scratch=str(self._scratch),
            folder=assignment.folder,
            has_driver=True,
            **assignment.options,
        )
        self.set_sites(assignment.sites)
        if assignment.has_lost_model:
            # Pretend that it has trained before, or its initial weights would pass for the run's.
            write_line(self._scratch / ATTEMPT, Attempt(batches=1))
        restarts = "" if assignment.max_restarts is None else str(assignment.max_restarts)
        script_input = os.dup(0) if shares_input else os.open(os.devnull, os.O_RDONLY)
        variables = {**assignment.variables, supervised.INPUT_VARIABLE: str(script_input)}
        program = Program(
            module=supervised.__name__,
            arguments=[assignment.start_method, restarts, *assignment.command],
            environment={**os.environ, **variables, **launch.to_environment()},
            directory=assignment.directory,
            has_own_session=True,
        )
        descriptors = {**self._open_pipes(), script_input: script_input}
        try:
            self._supervisor = _start_supervisor(program, descriptors, assignment.fork_server)
        finally:
            for descriptor in descriptors.values():
                os.close(descriptor)

    def _open_pipes(self) -> dict[int, int]:
        """Return the supervisor's ends of new pipes, by the standard stream that each becomes."""
        # Nothing is written to its input. If this process dies, the pipe closes, and the
        # supervisor's guard then kills all processes of the machine.
        stdin_reader, stdin_writer = os.pipe()
        stdout_reader, stdout_writer = os.pipe()
        stderr_reader, stderr_writer = os.pipe()
        self._output_pipes = [stdout_reader, stderr_reader]
        for descriptor in (stdin_writer, stdout_reader, stderr_reader):
            self._resources.callback(os.close, descriptor)
        return {0: stdin_reader, 1: stdout_writer, 2: stderr_writer}

    def set_sites(self, sites: Mapping[str, Site]) -> None:
        """Write the present addresses of all machines, for the script."""
        endpoints = [node.endpoint for node in _list_hosts(sites).nodes()]
        write_atomically(self._scratch / ENDPOINTS, "\n".join(endpoints).encode())

    def allow_start(self) -> None:
        """Let the script join the others."""
        (self._scratch / START).touch()

    def read_update(self) -> MachineUpdate:
        """Return what has happened since the last call."""
        assert self._supervisor is not None
        clock_s = time.monotonic()
        # Before the output, so that an update with an exit code has all that was written.
        exit_code = self._supervisor.poll()
        stdout, stderr = map(_read_pipe, self._output_pipes)
        is_paused = exit_code == 0 and self._read_attempt().is_paused
        journal = self._journal.read_lines()
        return MachineUpdate(stdout, stderr, journal, exit_code, clock_s, is_paused=is_paused)

    def _read_attempt(self) -> Attempt:
        return read_line(self._scratch / ATTEMPT, Attempt)

    def kill_script(self) -> None:
        """Kill the script, unless it has finished training. Its supervisor restarts it at once."""
        if not self._read_attempt().has_ended:
            self._kill_descendants()

    def _kill_descendants(self) -> None:
        if self._supervisor is None or self._supervisor.poll() is not None:
            return
        try:
            processes = psutil.Process(self._supervisor.pid).children(recursive=True)
        except psutil.NoSuchProcess:  # it has just ended, and a fork server has reaped it
            return
        if processes:
            (self._scratch / supervised.KILLED).touch()
        for process in processes:
            with suppress(psutil.NoSuchProcess):  # it has ended with its parent
                process.kill()

    def terminate(self, number: int = signal.SIGTERM) -> None:
        """Have the supervisor stop the script as after this signal, and not restart it."""
        if self._supervisor is not None:
            self._supervisor.send_signal(number)

    def kill(self) -> None:
        """Kill all processes of the machine. Its files stay."""
        if self._supervisor is not None:
            self._kill_descendants()  # some may have left the group
            system.kill_process_group(self._supervisor.pid)
            self._supervisor.wait()
            self._supervisor = None

    def close(self) -> None:
        """Kill all processes, and remove the temporary files. It may be called again."""
        with self._resources:
            self.kill()


def _start_supervisor(
    program: Program, descriptors: Mapping[int, int], fork_server: str
) -> Process:
    """Fork the supervisor from a server that has imported torch, or else start an interpreter."""
    if fork_server:
        try:
            return request_fork(fork_server, program, descriptors)
        except OSError as error:
            log.warning("a machine cannot be forked (%s), so it imports torch itself", error)
    return spawn_program(program, descriptors)


def _list_hosts(sites: Mapping[str, Site]) -> Hosts:
    hosts = (Host(name=name, address=site.address, port=site.port) for name, site in sites.items())
    return Hosts(tuple(hosts))


def _read_pipe(pipe: int) -> bytes:
    """Return what is in a pipe now, without waiting for more."""
    return os.read(pipe, MAX_OUTPUT_BYTES) if system.wait_until_readable([pipe], 0) else b""
