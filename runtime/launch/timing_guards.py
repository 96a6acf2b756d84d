"""Ends a script that is being timed before it changes the user's files.

The script works in a copy of its files, but an absolute path may lead to a real run's checkpoints.
The guard sees Python's file operations, ``torch.save`` and safetensors. It cannot see the writes of
subprocesses, or of other compiled libraries.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch

from offbeat.core.system import find_descriptor_path
from offbeat.runtime.distributed.peers.fleet.timed import end_early
from offbeat.runtime.distributed.peers.launch_settings import LaunchSettings

MADE_FOLDERS = "made-folders"  # in the scratch folder
DEVICE_FOLDERS = ("/dev", "/proc", "/sys")
# Libraries keep downloads, compiled kernels and their settings there.
HOME_CACHES = (".cache", ".config", ".local", ".triton", ".nv", ".keras")
CACHE_VARIABLES = ("HF_HOME", "TORCH_HOME", "MPLCONFIGDIR")  # and all with CACHE in their name
# For each audit event, the indices of each changed path and of the folder that it is relative to.
CHANGED_PATHS = {
    "os.remove": [(0, 1)],
    "os.rmdir": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.link": [(1, 3)],
    "os.symlink": [(1, 2)],
}


class WriteGuard:
    """Calls ``refuse`` with any file that the script is about to change outside two folders.

    It may make folders anywhere, since many scripts do so long before they save. They are listed
    for ``remove_made_folders``.
    """

    def __init__(self, run_folder: Path, scratch: Path, refuse: Callable[[Path], None]) -> None:
        self._refuse = refuse
        self._scratch = scratch
        self._own = [run_folder.resolve(), scratch.resolve(), Path(os.devnull)]
        self._caches = [(Path.home() / name).resolve() for name in HOME_CACHES]
        self._caches += map(Path, DEVICE_FOLDERS)

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check the paths of an audit event."""
        is_written = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if is_written or event in ("os.truncate", "shutil.rmtree"):
            self._check_file(arguments[0])
        elif event == "os.mkdir":
            self._note_folder(arguments[0])
        for path_index, folder_index in CHANGED_PATHS.get(event, ()):
            path, folder = arguments[path_index], arguments[folder_index]
            if folder not in (None, -1):
                path = Path(find_descriptor_path(folder), os.fsdecode(path))
            self._check_file(path)

    def check_checkpoint(self, given: object) -> None:
        """Check the path of a checkpoint, which is not allowed in a cache either."""
        if (path := self._find_foreign_path(given)) is not None:
            self._refuse(path)

    def _check_file(self, given: object) -> None:
        if (path := self._find_foreign_path(given)) is not None and not self._is_cached(path):
            self._refuse(path)

    def _note_folder(self, given: object) -> None:
        if (path := self._find_foreign_path(given)) is not None and not os.path.lexists(path):
            with (self._scratch / MADE_FOLDERS).open("ab", buffering=0) as file:
                file.write(os.fsencode(path) + b"\0")

    def _find_foreign_path(self, given: object) -> Path | None:
        if not isinstance(given, str | bytes | os.PathLike):  # it is open already
            return None
        path = Path(os.path.realpath(os.fsdecode(given)))
        return None if any(map(path.is_relative_to, self._own)) else path

    def _is_cached(self, path: Path) -> bool:
        if "__pycache__" in path.parts or path.suffix == ".lock":
            return True
        named = [
            Path(value).resolve()
            for name, value in os.environ.items()
            if ("CACHE" in name or name in CACHE_VARIABLES) and os.path.isabs(value)
        ]
        return any(map(path.is_relative_to, [*self._caches, *named]))

    def guard_saving(self, module: Any, function: str, path_name: str) -> None:
        """Check the second argument of a function whose compiled code writes a checkpoint."""
        save = getattr(module, function)

        @wraps(save)
        def check_and_save(*arguments: Any, **named: Any) -> Any:
            target = arguments[1] if len(arguments) > 1 else named.get(path_name)
            self.check_checkpoint(target)
            return save(*arguments, **named)

        setattr(module, function, check_and_save)


def remove_made_folders(scratch: Path) -> None:
    """Remove the folders that a guarded script has made outside its own, if they are empty."""
    path = scratch / MADE_FOLDERS
    folders = path.read_bytes().split(b"\0")[:-1] if path.exists() else []
    for folder in sorted(folders, reverse=True):
        with suppress(OSError):  # it is a cache with files, or another machine has removed it
            os.rmdir(folder)


def guard_timed_script(launch: LaunchSettings) -> None:
    """Install the guard in a process that is about to run the script."""
    script_pid = os.getpid()

    def refuse_write(path: Path) -> None:
        reason = (
            f"it was about to change {path}, and a timed run leaves the hosts' files alone. "
            "Give the script a relative path for its outputs, or one with {out}."
        )
        end_early(launch, reason, script_pid)

    guard = WriteGuard(Path(launch.folder).parent, Path(launch.scratch), refuse_write)
    guard.guard_saving(torch, "save", "f")
    guard.guard_saving(torch.serialization, "save", "f")
    if find_spec("safetensors") is not None:
        import safetensors

        guard.guard_saving(safetensors, "serialize_file", "filename")
    sys.addaudithook(guard.on_event)
