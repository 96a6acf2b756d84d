"""Keeps the writes of a script within its ``ProjectView``.

Before Python, ``torch.save`` or safetensors change a file in the view, it becomes the run's own. An
unchanged script may write nowhere else, except in its run folder, its temporary folder and caches.
On Linux, Landlock enforces that for subprocesses and compiled libraries too.
"""

import os
import sys
import tempfile
import threading
from collections.abc import Iterator
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from offbeat.core.errors import ConfigError
from offbeat.core.system import find_descriptor_path, restrict_writes
from offbeat.runtime.launch.project_view import ProjectView
from offbeat.runtime.launch.timing_guards import CACHE_VARIABLES, CHANGED_PATHS, WriteGuard

# These audit events change the file in their first argument, and follow links to it.
FILE_EVENTS = ("os.truncate", "os.chmod", "os.chown", "os.utime", "os.link", "shutil.rmtree")


class SharedWriteError(ConfigError, PermissionError):
    """The script tries to write where all runs would. It may go on as on a read-only disk."""


def _refuse_write(path: Path) -> None:
    raise SharedWriteError(
        f"the script writes to {path}, which all runs would share. Give it a relative path, or "
        "{out} as an argument. If it only reads that file, open it read-only. If that is a cache, "
        "name its folder in a variable with CACHE in its name, as in DATA_CACHE=/data."
    )


def _make_absolute(given: object, folder: int | None = None) -> Path | None:
    if not isinstance(given, str | bytes | os.PathLike):  # it is open already
        return None
    base = os.getcwd() if folder in (None, -1) else find_descriptor_path(folder or 0)
    return Path(base, os.fsdecode(given))


class ViewGuard(WriteGuard):
    """Makes a view's files private on demand. If it ``is_strict``, it refuses writes elsewhere."""

    def __init__(self, view: ProjectView, own_folders: list[str], is_strict: bool) -> None:
        super().__init__(view.root.parent, Path(tempfile.gettempdir()), _refuse_write)
        self._own += [Path(folder).resolve() for folder in own_folders if folder]
        self._view, self._is_strict = view, is_strict
        self._copying: set[int] = set()  # threads

    @property
    def is_copying(self) -> bool:
        """Whether this thread's file operations are the guard's, and not the script's."""
        return threading.get_ident() in self._copying

    def install(self) -> None:
        """Wrap the compiled functions that raise no audit event for their files."""
        self.guard_saving(torch, "save", "f")
        self.guard_saving(torch.serialization, "save", "f")
        if find_spec("safetensors") is not None:
            import safetensors

            self.guard_saving(safetensors, "serialize_file", "filename")
            _audit_loading(import_module("safetensors.torch"))
        if self._is_strict:
            restrict_writes([*self._own, *self._caches, *_make_cache_folders()])

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Prepare or refuse the change that an audit event announces."""
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            self._prepare(_make_absolute(arguments[0]), not arguments[2] & os.O_TRUNC)
        elif event in FILE_EVENTS:
            self._prepare(_make_absolute(arguments[0]))
        elif event == "sqlite3.connect" and (path := _make_absolute(arguments[0])):
            self._make_private(path, keeps_contents=True)  # elsewhere it may well only read
        for name, folder in [(0, 2)] if event == "os.mkdir" else CHANGED_PATHS.get(event, ()):
            path = _make_absolute(arguments[name], arguments[folder])
            if path is not None and not (event == "os.mkdir" and os.path.lexists(path)):
                self._make_private(path.parent, keeps_contents=True)
                if self._is_strict and self._find_foreign_path(path.parent):
                    self._check_file(path)

    def check_checkpoint(self, given: object) -> None:
        """Prepare or refuse the file that compiled code is about to write."""
        if (path := _make_absolute(given)) is not None:
            self._make_private(path, keeps_contents=False)
            if self._is_strict:
                super().check_checkpoint(path)

    def _prepare(self, path: Path | None, keeps_contents: bool = True) -> None:
        if path is not None:
            self._make_private(path, keeps_contents)
            if self._is_strict:
                self._check_file(path)

    def _make_private(self, path: Path, keeps_contents: bool) -> None:
        if "__pycache__" in path.parts:  # not worth the mirror of a large folder
            return
        self._copying.add(threading.get_ident())
        try:
            self._view.make_private(path, keeps_contents)
        finally:
            self._copying.remove(threading.get_ident())


def _audit_loading(module: Any) -> None:
    """Let the script's log see the checkpoints that ``module.load_file`` reads."""
    load_file = module.load_file

    @wraps(load_file)
    def audit_and_load(filename: str | Path, *arguments: Any, **named: Any) -> Any:
        sys.audit("open", filename, "rb", os.O_RDONLY)
        return load_file(filename, *arguments, **named)

    module.load_file = audit_and_load


def _make_cache_folders() -> Iterator[Path]:
    """Yield the caches that a library may have yet to create, which Landlock would forbid."""
    folders = [Path.home() / ".cache", *([Path.home() / ".triton"] if find_spec("triton") else [])]
    for name, value in os.environ.items():
        if ("CACHE" in name or name in CACHE_VARIABLES) and os.path.isabs(value):
            folders.append(Path(value))
    for folder in folders:
        nearest = next(filter(os.path.exists, (folder, *folder.parents)))
        if nearest != folder and not folder.suffix and os.access(nearest, os.W_OK):
            folder.mkdir(parents=True, exist_ok=True)
        yield folder
