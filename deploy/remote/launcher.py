"""Calls the ssh recipe's launch.sh, and reads its replies.

A reply about a node begins with the line "offbeat-state STATE OFFSET COUNT", which COUNT bytes of
the node's log follow. STATE is the node's exit code if it has one, and otherwise a ``NodeStatus``.
"""

import io
import os
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, Literal, NamedTuple, cast

from offbeat.core import system
from offbeat.core.errors import OffbeatError, StorageError
from offbeat.deploy.logins import MAX_LOGINS, is_dropped, iterate_tries
from offbeat.deploy.remote.connections import SharedConnections
from offbeat.deploy.remote.working_copy import HostListing, parse_listing

NodeStatus = Literal["running", "closed", "dead", "missing", "unreachable"]
RUNNING: Final = "running"
CLOSED: Final = "closed"  # its script still runs, but has finished its training or its timing
DEAD: Final = "dead"  # it has ended without an exit code, as after a power cut
MISSING: Final = "missing"  # its host has lost the run's folder
UNREACHABLE: Final = "unreachable"  # ssh has failed, so the node may be in any state
ALIVE: Final[tuple[NodeStatus, ...]] = (RUNNING, CLOSED)

ExitCode = int
SUCCEEDED: Final = 0

NodeState = NodeStatus | ExitCode
"""The exit code of a node that has ended with one, and otherwise its status."""

CHUNK_BYTES = 2**20


class HostError(OffbeatError):
    """A command of launch.sh has failed on a host."""


class DroppedLogin(HostError):
    """A host has closed the connection before a command could run."""


class LogPart(NamedTuple):
    """A node's state, and the bytes of its log from ``offset`` on."""

    state: NodeState
    offset: int = 0
    data: bytes = b""


def map_nodes[T](function: Callable[[str], T], nodes: Iterable[str]) -> dict[str, T]:
    """Call a function for several nodes at a time, and return its results by node."""
    nodes = list(nodes)
    with ThreadPoolExecutor(MAX_LOGINS) as pool:
        return dict(zip(nodes, pool.map(function, nodes), strict=True))


class Launcher:
    """The launch.sh in a ``folder``. Several threads may use it at once.

    Attributes:
        connections: The ssh connections that its commands share.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "launch.sh"
        self.connections = SharedConnections()
        self._calls: set[subprocess.Popen[bytes]] = set()

    @contextmanager
    def _open(
        self, command: str, node: str, offset: int = 0, data: IO[bytes] | None = None
    ) -> Iterator[IO[bytes]]:
        """Yield the output of a command, and then raise HostError if it has failed."""
        variables = {"LOG_OFFSET": str(offset), "SSH_OPTIONS": str(self.connections.folder or "")}
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(
                ["bash", self.path.absolute(), command, node],
                stdin=data or subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=os.environ | variables,
                start_new_session=True,  # the terminal's signals must not reach a local node
            ) as process,
        ):
            assert process.stdout is not None
            if command != "start":  # whose process group a local node joins
                self._calls.add(process)
            try:
                yield process.stdout
                process.communicate()
            finally:
                self._calls.discard(process)
            if process.returncode:
                errors.seek(0)
                text = errors.read().decode(errors="replace").strip()
                why = text.rpartition("\n")[2] or "connection lost"
                kind = DroppedLogin if is_dropped(process.returncode, text) else HostError
                raise kind(f"{command} has failed on {node} ({why})")

    def call(self, command: str, node: str, data: IO[bytes] | None = None) -> bytes:
        """Return the output of a command that reads the file ``data``, or raise HostError."""
        for is_last in iterate_tries():
            if data is not None:
                data.seek(0)
            try:
                with self._open(command, node, data=data) as output:
                    reply = output.read()
                break
            except DroppedLogin:
                if is_last:
                    raise
        return reply

    def read_listing(self, node: str) -> HostListing:
        """Return the files of a node's copy, or raise HostError."""
        _, marker, data = self.call("listing", node).partition(b"offbeat-listing\n")
        if not marker:
            raise HostError(f"{node} has lost the run's folder")
        return parse_listing(data)

    def read_state(self, node: str) -> NodeState:
        """Return the state of a node."""
        try:
            output = io.BytesIO(self.call("state", node))
            return next(_read_log_parts(output), LogPart(UNREACHABLE)).state
        except HostError:
            return UNREACHABLE

    def follow(self, node: str, offset: int) -> Iterator[LogPart]:
        """Yield a node's log from ``offset`` on until the node ends, or raise HostError."""
        with self._open("follow", node, offset) as output:
            yield from _read_log_parts(output)

    def fetch(
        self,
        what: str,
        node: str,
        folder: Path,
        rename: Callable[[Path], Path] = Path,
        data: IO[bytes] | None = None,
    ) -> None:
        """Copy the archive of a command that reads ``data`` into ``folder``, under new names.

        Raises:
            HostError: They have not arrived completely.
            StorageError: They cannot be written.
        """
        try:
            with self._open(what, node, data=data) as output:
                if b"offbeat-archive\n" in output:
                    _unpack_archive(output, folder, rename)
        except tarfile.TarError as error:
            raise HostError(f"the {what} of {node} have not arrived ({error})") from None
        except OSError as error:
            raise StorageError(f"--out: {folder} cannot be written ({error.strerror})") from None

    def cancel_calls(self) -> None:
        """End the calls that are under way. The nodes go on."""
        for process in list(self._calls):
            system.kill_process_group(process.pid)

    def close(self) -> None:
        """End the calls and the connections."""
        self.cancel_calls()
        self.connections.close()


def _read_log_parts(output: IO[bytes]) -> Iterator[LogPart]:
    for line in output:
        if not (line.startswith(b"offbeat-state ") and line.endswith(b"\n")):
            continue
        _, state, start, count = line.decode().split()
        offset, end = int(start), int(start) + int(count)
        while end - offset > CHUNK_BYTES and (data := output.read(CHUNK_BYTES)):
            yield LogPart(RUNNING, offset, data)
            offset += len(data)
        data = output.read(min(end - offset, CHUNK_BYTES))
        yield LogPart(_parse_state(state), offset, data)


def _parse_state(word: str) -> NodeState:
    return ExitCode(word) if word.isdecimal() else cast(NodeStatus, word)


def _unpack_archive(stream: IO[bytes], folder: Path, rename: Callable[[Path], Path]) -> None:
    """Write an archive's files with their times and modes, and none that is incomplete."""
    with tarfile.open(fileobj=stream, mode="r|", encoding="utf-8") as archive:
        for member in archive:
            name = Path(member.name)
            if not member.isfile() or name.is_absolute() or ".." in name.parts:
                raise tarfile.TarError(f"{name} is not a file within the folder")
            source, target = archive.extractfile(member), folder / rename(name)
            assert source is not None
            target.parent.mkdir(parents=True, exist_ok=True)
            partial = target.with_name(".offbeat-partial")
            try:
                with partial.open("wb") as file:
                    shutil.copyfileobj(source, file)
                partial.chmod(member.mode & 0o777 | 0o400)
                os.utime(partial, (member.mtime, member.mtime))
                system.replace_file(partial, target)
            finally:
                partial.unlink(missing_ok=True)
