"""A process that imports slow libraries once, and forks programs for this user's other processes.

    python -m offbeat.runtime.forking.server FOLDER LISTENING_SOCKET MODULES [PADDING]

A client connects to a Unix socket in the private FOLDER, and sends a ``Program`` with its files. It
receives the program's pid, and later its exit code. The server ends when its standard input is
closed, and the programs that still run are then killed.
"""

import json
import os
import shutil
import socket
import struct
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from offbeat.core import system
from offbeat.runtime.forking.preloading import get_preloaded, preload_modules
from offbeat.runtime.forking.programs import (
    ForkedChild,
    ForkedProcess,
    Process,
    Program,
    fork_program,
    spawn_program,
)

MODULE = "offbeat.runtime.forking.server"
SOCKET_NAME = "socket"
POLL_S = 0.02  # between two checks for programs that have ended
IDLE_POLL_S = 60.0
REQUEST_TIMEOUT_S = 30.0  # for a client that has connected to send its request
MAX_DESCRIPTORS = 16  # of one program
TITLE_BYTES = 1024  # of padding in the server's command line, which each fork overwrites by its own
REPLY = struct.Struct("=cq")  # STARTED and the pid, or EXITED and the exit code
STARTED, EXITED = b"s", b"e"


class ForkServer:
    """Starts a server that preloads ``modules`` in an ``environment``, without waiting for it.

    A process that has preloaded modules itself forks the server, so it must not have a thread yet.

    Attributes:
        address: What ``request_fork`` connects to.
    """

    def __init__(self, modules: Sequence[str], environment: Mapping[str, str]) -> None:
        self._folder = system.make_socket_folder()
        self.address = str(Path(self._folder, SOCKET_NAME))
        stdin, self._lifeline = os.pipe()
        with system.make_unix_socket() as listener, open(os.devnull, "wb") as null:
            listener.bind(self.address)
            listener.listen(socket.SOMAXCONN)
            number = listener.fileno()
            arguments = [self._folder, str(number), ",".join(modules), " " * TITLE_BYTES]
            # In a session of its own, it outlasts a Ctrl-C that the programs are to handle.
            program = Program(MODULE, arguments, dict(environment), has_own_session=True)
            descriptors = {0: stdin, 1: null.fileno(), 2: 2, number: number}
            start = spawn_program if get_preloaded() is None else fork_program
            self._process: Process = start(program, descriptors)
        os.close(stdin)

    def close(self) -> None:
        """Kill the server, and with it the programs that still run."""
        self._process.kill()
        self._process.wait()
        os.close(self._lifeline)
        shutil.rmtree(self._folder, ignore_errors=True)


class ServedProcess(ForkedProcess):
    """A program that a server has forked. The server sends its exit code on the ``connection``."""

    def __init__(self, pid: int, connection: socket.socket) -> None:
        super().__init__(pid)
        self._connection = connection

    def _read_exit_code(self) -> int | None:
        if not system.wait_until_readable([self._connection.fileno()], 0):
            return None
        with self._connection:
            code = _receive_reply(self._connection, EXITED)
        return system.KILLED_CODE if code is None else code  # it has died with its server

    def send_signal(self, number: int) -> None:
        self.poll()  # the server reaps it at once, and its pid may then be reused
        super().send_signal(number)


def request_fork(address: str, program: Program, descriptors: Mapping[int, int]) -> ServedProcess:
    """Start a program as ``fork_program`` does, but in a server. This waits for its imports.

    Raises:
        OSError: The server has ended.
    """
    program = program._replace(directory=os.path.abspath(program.directory))
    connection = system.make_unix_socket()
    try:
        connection.connect(address)
        socket.send_fds(connection, [b"\n"], list(descriptors.values()))
        connection.sendall(json.dumps([program, list(descriptors)]).encode() + b"\n")
        if (pid := _receive_reply(connection, STARTED)) is None:
            raise ConnectionError("the fork server or its fork has ended")
    except BaseException:
        connection.close()
        raise
    return ServedProcess(pid, connection)


def _receive_reply(connection: socket.socket, kind: bytes) -> int | None:
    """Return the number in a server's next reply, or None if no reply of this kind comes."""
    with suppress(ConnectionError):
        if (data := connection.recv(REPLY.size)).startswith(kind):
            return int(REPLY.unpack(data)[1])
    return None


def _serve_request(connection: socket.socket) -> ForkedChild:
    """Fork the program that a client sends. Raises OSError or ValueError if that has ended."""
    server = os.getpid()

    def report_start() -> None:
        system.exit_with_parent(server)
        connection.sendall(REPLY.pack(STARTED, os.getpid()))

    connection.settimeout(REQUEST_TIMEOUT_S)
    _, received, _, _ = socket.recv_fds(connection, 1, MAX_DESCRIPTORS)
    try:
        with connection.makefile("rb") as file:
            fields, numbers = json.loads(file.readline())
        descriptors = dict(zip(numbers, received, strict=True))
        return fork_program(Program(*fields), descriptors, report_start)
    finally:
        for descriptor in received:
            os.close(descriptor)


def _serve(listener: socket.socket) -> None:
    """Serve requests and report exits, until the standard input is closed."""
    running: dict[ForkedChild, socket.socket] = {}
    while True:
        timeout_s = POLL_S if running else IDLE_POLL_S
        ready = system.wait_until_readable([0, listener.fileno()], timeout_s)
        if 0 in ready:
            return
        if ready:
            connection, _ = listener.accept()
            try:
                running[_serve_request(connection)] = connection
            except (OSError, ValueError) as error:
                print(f"offbeat: the fork server cannot start a program: {error}", file=sys.stderr)
                connection.close()
        for child in list(running):
            if (code := child.poll()) is not None:
                with running.pop(child) as connection, suppress(OSError):  # the client has ended
                    connection.sendall(REPLY.pack(EXITED, code))


def main() -> None:
    """Preload the modules in ``sys.argv``, and serve."""
    folder, listener, modules = sys.argv[1:4]
    try:
        preload_modules(filter(None, modules.split(",")))
        _serve(socket.socket(fileno=int(listener)))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    os._exit(0)  # torch takes a second to unload


if __name__ == "__main__":
    main()
