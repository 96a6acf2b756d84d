"""The driver's hand on one machine. It lives in the driver's process, or in a Ray actor."""

import logging
import os
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

import psutil

from offbeat.core import system
from offbeat.core.atomic_files import write_atomically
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

MAX_JOURNAL_BYTES = 2**24  # after which the script begins a new file
MAX_OUTPUT_BYTES = 2**20  # in one read, which is all that a pipe can hold


class Site(NamedTuple):
    """Where a machine will listen, and what its host has."""

    address: str
    port: int
    cores: int
    free_bytes: int


class Assignment(NamedTuple):
    """What a machine runs. ``FleetPlan`` describes the options."""

    name: str
    sites: Mapping[str, Site]  # of all machines, by name
    command: Sequence[str]  # the script and its arguments
    directory: str
    folder: str  # in which it keeps its state
    processes: int
    max_restarts: int | None
    options: Mapping[str, Any]
    variables: Mapping[str, str]
    has_lost_model: bool  # whether it replaces a machine that had trained
    start_method: StartMethod
    fork_server: str  # the address of the server that forks the supervisor; "" if there is none


class News(NamedTuple):
    """What a machine has written since the last news."""

    stdout: bytes
    stderr: bytes
    journal: list[bytes]
    exit_code: int | None  # of its supervisor
    clock_s: float  # the host's monotonic clock
    offset_s: float = 0.0  # from that clock to the driver's
    is_paused: bool = False  # whether its script has ended after a stop that leaves the run open
    saved: SavePoint | None = None  # on another host, that of the state on its disk
    is_drained: bool = False  # whether it leaves, because Ray is about to remove its node


class JournalReader:
    """Follows the journal at ``path``, and keeps it from filling the disk."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files = [self._open_file()]  # a write may still reach the one before the newest
        self._rest = b""

    def _open_file(self) -> IO[bytes]:
        self._path.touch()
        return self._path.open("rb", buffering=0)

    def read_lines(self) -> list[bytes]:
        """Return the new complete lines."""
        data = b"".join(file.read() for file in self._files)
        *lines, self._rest = (self._rest + data).split(b"\n")
        if self._files[-1].tell() > MAX_JOURNAL_BYTES:
            if len(self._files) > 1:
                self._files.pop(0).close()
            self._path.unlink()
            self._files.append(self._open_file())
        return [line for line in lines if line]

    def close(self) -> None:
        """Close the files."""
        for file in self._files:
            file.close()


class MachineAgent:
    """Starts and watches a machine that listens at ``address``. No method waits for its script."""

    def __init__(self, address: str) -> None:
        self._resources = ExitStack()
        scratch = tempfile.TemporaryDirectory(prefix="offbeat-", ignore_cleanup_errors=True)
        self._scratch = Path(self._resources.enter_context(scratch))
        self._address = address
        self._port = self._resources.enter_context(system.reserve_port(address))
        self._journal = JournalReader(self._scratch / JOURNAL)
        self._resources.callback(self._journal.close)
        self._supervisor: Process | None = None
        self._outputs: list[int] = []  # the pipes of its standard output and error

    def describe_site(self) -> Site:
        """Return where the machine is."""
        cores, free_bytes = system.count_usable_cores(), system.find_free_memory()
        return Site(self._address, self._port, cores, free_bytes)

    def start(self, assignment: Assignment, shares_input: bool = False) -> None:
        """Start the script, which waits for ``allow_start`` before it joins the others.

        If it ``shares_input``, a debugger in it reads the standard input of this process.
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
        if assignment.has_lost_model:  # its initial weights must not pass for the run's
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
        (stdin, lifeline), (output, stdout), (errors, stderr) = os.pipe(), os.pipe(), os.pipe()
        self._outputs = [output, errors]
        for descriptor in (lifeline, output, errors):
            self._resources.callback(os.close, descriptor)
        try:
            descriptors = {0: stdin, 1: stdout, 2: stderr, script_input: script_input}
            self._supervisor = _start_supervisor(program, descriptors, assignment.fork_server)
        finally:
            for descriptor in (stdin, stdout, stderr, script_input):
                os.close(descriptor)

    def set_sites(self, sites: Mapping[str, Site]) -> None:
        """Tell the script where the machines are now."""
        endpoints = [node.endpoint for node in _list_hosts(sites).nodes()]
        write_atomically(self._scratch / ENDPOINTS, "\n".join(endpoints).encode())

    def allow_start(self) -> None:
        """Let the script join the others."""
        (self._scratch / START).touch()

    def read_news(self) -> News:
        """Return what has happened since the last call."""
        supervisor, clock_s = self._supervisor, time.monotonic()
        assert supervisor is not None
        code = supervisor.poll()  # first, so that the news with a code is complete
        stdout, stderr = map(_read_pipe, self._outputs)
        is_paused = code == 0 and self._read_attempt().is_paused
        return News(stdout, stderr, self._journal.read_lines(), code, clock_s, is_paused=is_paused)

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

    def terminate(self) -> None:
        """Send the script SIGTERM, and do not restart it."""
        if self._supervisor is not None:
            self._supervisor.terminate()

    def kill(self) -> None:
        """Kill all processes of the machine. Its files stay."""
        if self._supervisor is not None:
            self._kill_descendants()  # some may have left the group
            system.kill_process_group(self._supervisor.pid)
            self._supervisor.wait()
            self._supervisor = None

    def close(self) -> None:
        """Kill them, and remove the machine's temporary files. It may be called again."""
        with self._resources:
            self.kill()


def _start_supervisor(program: Program, descriptors: Mapping[int, int], server: str) -> Process:
    if server:
        try:
            return request_fork(server, program, descriptors)
        except OSError as error:
            log.warning("a machine cannot be forked (%s), so it imports torch itself", error)
    return spawn_program(program, descriptors)


def _list_hosts(sites: Mapping[str, Site]) -> Hosts:
    hosts = (Host(name=name, address=one.address, port=one.port) for name, one in sites.items())
    return Hosts(tuple(hosts))


def _read_pipe(pipe: int) -> bytes:
    return os.read(pipe, MAX_OUTPUT_BYTES) if system.wait_until_readable([pipe], 0) else b""
