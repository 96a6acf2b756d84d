"""Logs a script's files, its weights and the error that ends it, if a study has started it.

It sees what Python opens, which includes imports and ``torch.load``. It misses the files of
subprocesses and of libraries in other languages, such as the one that ``torch.save`` writes.
The checksums of the weights show a shared checkpoint however it was loaded.
"""

import hashlib
import importlib.util
import json
import os
import sys
import sysconfig
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG
from typing import Any

import msgspec

import offbeat
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.runtime.distributed.peers.launch_settings import read_launch_settings
from offbeat.runtime.distributed.reporting.journal import journal
from offbeat.runtime.launch.project_view import VIEW, ProjectView

LOG_VARIABLE = "OFFBEAT_SCRIPT_LOG"  # the log's path
MAX_HASHED_BYTES = 2**22  # of each file, from its beginning
MAX_FILES = 1000  # with one suffix; more are a data set
SYSTEM_FOLDERS = ("/proc", "/sys", "/dev", "/etc", "/usr/lib", "/usr/share", "~/.cache")
PACKAGE_FOLDERS = ("site-packages", "dist-packages", "__pycache__")
MISSING = "missing"


class FileRead(msgspec.Struct, tag=True):
    """The script has opened a file for reading, or has tried to."""

    path: str
    digest: str
    modified_ns: int
    is_before_training: bool
    is_writable: bool = False  # as with "r+"; it is an output only if it changes


class FileWritten(msgspec.Struct, tag=True):
    """The script has opened a file for writing, or has moved one there."""

    path: str


class ScriptFailed(msgspec.Struct, tag=True):
    """The script has raised an exception, which may only follow from another machine's."""

    error: str
    is_consequence: bool


class WeightsSeen(msgspec.Struct, tag=True):
    """The model had these weights at the script's first batch, or else in an evaluation or last."""

    size: int
    checksum: int
    is_first: bool


LogEntry = FileRead | FileWritten | ScriptFailed | WeightsSeen


def read_version(path: str | Path) -> tuple[str, int]:
    """Return a digest of a file's size and first bytes, and the time of its last change."""
    with suppress(OSError):  # then the script cannot read it either
        status = os.stat(path)
        if S_ISREG(status.st_mode):
            with open(path, "rb") as file:
                digest = hashlib.blake2b(file.read(MAX_HASHED_BYTES), digest_size=8)
            return f"{digest.hexdigest()}-{status.st_size}", status.st_mtime_ns
    return MISSING, 0


def read_script_log(path: Path) -> list[LogEntry]:
    """Return the entries of all processes, in the order in which they were written."""
    lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
    return [msgspec.convert(json.loads(line), LogEntry) for line in lines]


def _write_entry(log_path: str, entry: LogEntry) -> None:
    line = json.dumps(msgspec.to_builtins(entry))  # unlike msgspec, it takes any file's name
    with open(log_path, "ab", buffering=0) as file:
        file.write(f"{line}\n".encode())


class FileWatcher:
    """An audit hook that logs each of the user's files once."""

    def __init__(self, log_path: str, own_folders: list[str]) -> None:
        self._log_path = log_path
        package = Path(offbeat.__path__[0])
        folders = [*SYSTEM_FOLDERS, *own_folders, sysconfig.get_path("stdlib"), str(package)]
        folders += [str(part.resolve()) for part in package.iterdir()]  # links, if it is editable
        self._ignored = (
            *(os.path.join(os.path.expanduser(one), "") for one in folders if one),
            os.path.join(tempfile.gettempdir(), "torchinductor_"),
        )
        self._view = os.path.join(os.path.dirname(log_path), VIEW, "")
        self._is_restart = os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"
        self._seen = {(log_path, True, False)}
        self._missing: set[str] = set()
        self._counts: Counter[str] = Counter()

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Log the file of an audit event, if it has one."""
        if event == "open" and not isinstance(arguments[0], int):
            flags = arguments[2]
            is_written = bool(flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL))
            self._note_file(arguments[0], is_written, is_writable=bool(flags & os.O_RDWR))
        elif event == "sqlite3.connect" and os.path.isfile(arguments[0]):
            self._note_file(arguments[0], is_written=False, is_writable=True)
        elif event == "os.rename":
            self._note_file(arguments[1], is_written=True)

    def on_weights(self, size: int, checksum: int, is_first: bool) -> None:
        """Log the checksum of a model with ``size`` weights."""
        _write_entry(self._log_path, WeightsSeen(size, checksum, is_first and not self._is_restart))

    def _note_file(
        self, given: str | bytes | Path, is_written: bool, is_writable: bool = False
    ) -> None:
        path = os.path.abspath(os.fsdecode(given))
        if path.endswith(".pyc") and not is_written:
            with suppress(ValueError):  # it is not the cache of a source file
                path = importlib.util.source_from_cache(path)
        access = path, is_written, is_writable
        if access in self._seen:
            return
        if path.startswith(self._ignored) and not path.startswith(self._view):
            return
        if path in self._missing and not (is_written or os.path.isfile(path)):
            return
        suffix = os.path.splitext(path)[1]
        is_installed = any(part in PACKAGE_FOLDERS for part in path.split(os.sep))
        if is_installed or (self._counts[suffix] >= MAX_FILES and suffix != ".py"):
            return
        # Both now, since the digest opens the file for reading too.
        self._seen |= {access, (path, is_written, False)}
        self._counts[suffix] += 1
        if is_written:
            _write_entry(self._log_path, FileWritten(path))
        else:
            is_early = not (journal.has_trained or self._is_restart)
            read = FileRead(path, *read_version(path), is_early, is_writable)
            if read.digest == MISSING:  # a subprocess may make it before the next attempt
                self._seen -= {access, (path, False, False)}
                self._missing.add(path)
            _write_entry(self._log_path, read)


def watch_files(own_folders: list[str]) -> None:
    """Log the files that this process and its forks open, except in offbeat's ``own_folders``.

    If the study has made a view of the project for this run, keep their writes within it.
    """
    if not (log_path := os.environ.get(LOG_VARIABLE)):
        return
    view = ProjectView(Path(log_path).parent)
    launch = read_launch_settings()
    is_strict = launch is not None and not launch.kind.wraps_optimizer
    if is_strict:  # it has a temporary folder of its own
        own_folders = [*own_folders, tempfile.gettempdir()]
    watcher = FileWatcher(log_path, [*own_folders, os.path.dirname(log_path)])
    journal.on_weights = watcher.on_weights
    if not view.root.exists():
        sys.addaudithook(watcher.on_event)
        return
    from offbeat.runtime.launch.view_guard import ViewGuard

    guard = ViewGuard(view, own_folders, is_strict=is_strict)
    guard.install()

    def guard_and_log(event: str, arguments: tuple[Any, ...]) -> None:
        if not guard.is_copying:
            guard.on_event(event, arguments)
            watcher.on_event(event, arguments)

    sys.addaudithook(guard_and_log)


def log_failure(error: BaseException) -> None:
    """Log the exception that ends the script, also if it was turned into ``sys.exit(1)``."""
    if not (log_path := os.environ.get(LOG_VARIABLE)):
        return
    if isinstance(error, SystemExit) and not isinstance(error.code, str):
        if not error.code or not isinstance(error.__context__, Exception):
            return
        error = error.__context__
    if isinstance(error, ConfigError):  # its lines are written for the user
        _write_entry(log_path, ScriptFailed(str(error), is_consequence=False))
        return
    text = f"{type(error).__name__}: {error}".removesuffix(": ")
    _write_entry(log_path, ScriptFailed(" ".join(text.split()), isinstance(error, ComputeError)))
