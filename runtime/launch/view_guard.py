"""The ``WriteGuard`` of a script that works in a ``ProjectView``.

Before Python, ``torch.save`` or safetensors change a file in the view, it becomes the run's own.
"""

import os
import sys
import tempfile
import threading
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.project_view import ProjectView
from offbeat.runtime.launch.write_guard import WriteGuard, make_absolute


class SharedWriteError(ConfigError, PermissionError):
    """The script tries to write where all runs would. It may go on as on a read-only disk."""


def _refuse_write(path: Path) -> None:
    raise SharedWriteError(
        f"the script writes to {path}, which all runs would share. Give it a relative path, or "
        "{out} as an argument. If it only reads that file, open it read-only. To add files to a "
        "cache, name its folder in a variable with CACHE in its name, as in DATA_CACHE=/data."
    )


class ViewGuard(WriteGuard):
    """Makes a view's files private on demand. Unless it ``is_strict``, new ones may be anywhere."""

    def __init__(self, view: ProjectView, own_folders: list[str], is_strict: bool) -> None:
        own = [Path(tempfile.gettempdir()), *map(Path, filter(None, own_folders))]
        super().__init__(own, view.root.parent, _refuse_write)
        self.makes_folders = self.adds_files = not is_strict
        self._view = view
        self._copying: set[int] = set()  # threads

    @property
    def is_copying(self) -> bool:
        """Whether this thread's file operations are the guard's, and not the script's."""
        return threading.get_ident() in self._copying

    def install(self) -> None:
        super().install()
        if find_spec("safetensors") is not None:
            _audit_loading(import_module("safetensors.torch"))

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("sqlite3.connect", "os.utime") and (path := make_absolute(arguments[0])):
            self._make_private(path, keeps_contents=True)  # elsewhere it may well change nothing
        super().on_event(event, arguments)

    def check_checkpoint(self, path: Path) -> None:
        self._make_private(path, keeps_contents=False)
        super().check_checkpoint(path)

    def _check_file(self, path: Path | None, keeps_contents: bool) -> None:
        if path is not None:
            self._make_private(path, keeps_contents)
        super()._check_file(path, keeps_contents)

    def _check_entry(self, path: Path, is_new_folder: bool) -> None:
        self._make_private(path.parent, keeps_contents=True)
        super()._check_entry(path, is_new_folder)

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
