"""Keeps a script that ``advise`` or ``calibrate`` runs from changing any file that it has found.

It may write in its own folders. In a cache it may add files, and change only what it has added or
what a library manages, since a variable such as HF_HOME may name a folder with checkpoints too.

An audit hook sees Python's file operations, and ``torch.save`` and safetensors are wrapped. On
Linux, Landlock confines subprocesses, and also compiled libraries if no new folder is allowed.
"""

import os
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

from offbeat.core import system

MADE = "made-paths"  # in the scratch folder: what the script has created outside its own folders
DEVICE_FOLDERS = tuple(Path(os.sep, name) for name in ("dev", "proc", "sys"))
# Libraries keep downloads, compiled kernels and their settings there.
HOME_CACHES = (".cache", ".config", ".local", ".triton", ".nv", ".keras")
CACHE_VARIABLES = ("HF_HOME", "TORCH_HOME", "MPLCONFIGDIR")  # and all with CACHE in their name
KERNEL_VARIABLES = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "CUDA_CACHE_PATH")
KERNELS = "offbeat-kernels"  # the script gets this subfolder of those
# Within a cache, these belong to a library, which can make them again.
MANAGED = re.compile(
    r"(models|datasets|spaces)--.+|(transformers|datasets|evaluate)_modules|xet|\.locks|matplotlib"
    rf"|torch_extensions|\.triton|\.nv|{KERNELS}|.+\.incomplete"
)
MANAGED_DEPTH, MAX_SEARCHED = 3, 10_000  # in which a subprocess's managed folders are looked for
OS_STARTERS = "system", "posix_spawn", "posix_spawnp"
# For each audit event, the indices of each changed path and of the folder that it is relative to.
CHANGED_PATHS = {
    "os.remove": [(0, 1)],
    "os.rmdir": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.link": [(1, 3)],
    "os.symlink": [(1, 2)],
}
# These audit events change the file in their first argument, and follow links to it.
FILE_EVENTS = ("os.truncate", "os.chmod", "os.chown", "os.link", "shutil.rmtree")


def make_absolute(given: object, folder: int | None = None) -> Path | None:
    """Return the path of an audit event without following links; None for an open file."""
    if not isinstance(given, str | bytes | os.PathLike):
        return None
    base = os.getcwd() if folder in (None, -1) else system.find_descriptor_path(folder or 0)
    return Path(base, os.fsdecode(given))


def _list_named_caches() -> list[Path]:
    return [
        Path(value).resolve()
        for name, value in os.environ.items()
        if ("CACHE" in name or name in CACHE_VARIABLES) and os.path.isabs(value)
    ]


def _read_made(scratch: Path) -> list[Path]:
    path = scratch / MADE
    entries = path.read_bytes().split(b"\0")[:-1] if path.exists() else []
    return [Path(os.fsdecode(entry)) for entry in entries]


def remove_made_folders(scratch: Path) -> None:
    """Remove the folders that a guarded script has made outside its own, if they are empty."""
    for folder in sorted(_read_made(scratch), reverse=True):
        with suppress(OSError):  # it is a file, a cache with files, or has been removed
            folder.rmdir()


class WriteGuard:
    """Calls ``refuse`` with any path that the script is about to change, but must not.

    Args:
        own: The folders in which it may do anything.
        scratch: One of those, which all processes of the run on this host share.
        refuse: It raises an error, or ends the script.

    Attributes:
        makes_folders: Whether it may make folders anywhere, as scripts do long before they save.
        adds_files: Whether it may add files anywhere.
    """

    makes_folders, adds_files = True, False

    def __init__(self, own: Sequence[Path], scratch: Path, refuse: Callable[[Path], None]) -> None:
        self._refuse = refuse
        self._scratch = scratch
        self._own = [*(folder.resolve() for folder in (*own, scratch)), *DEVICE_FOLDERS]
        self._home_caches = [(Path.home() / name).resolve() for name in HOME_CACHES]
        self._made: set[Path] = set()

    def install(self) -> None:
        """Guard all that raises no audit event. The caller adds ``on_event`` as an audit hook."""
        import torch

        for name in KERNEL_VARIABLES:
            if os.path.isabs(folder := os.environ.get(name, "")) and Path(folder).name != KERNELS:
                os.environ[name] = os.path.join(folder, KERNELS)
        self._guard_saving(torch, "save", "f")
        self._guard_saving(torch.serialization, "save", "f")
        if find_spec("safetensors") is not None:
            self._guard_saving(import_module("safetensors"), "serialize_file", "filename")
        caches = self._make_caches()
        if not self.makes_folders:  # else it may also name a further cache while it runs
            system.restrict_writes([*self._own, *caches])
        if system.can_restrict_writes():
            starters = [
                (subprocess, "_fork_exec"),
                (import_module("_posixsubprocess"), "fork_exec"),
            ]
            for module, name in *starters, *((os, name) for name in OS_STARTERS):
                self._confine_children(module, name)

    # -- The rules ---------------------------------------------------------------------------------

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Check the paths of an audit event."""
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            self._check_opened(make_absolute(arguments[0]), not arguments[2] & os.O_TRUNC)
        elif event in FILE_EVENTS:
            self._check_file(make_absolute(arguments[0]), keeps_contents=True)
        for name, folder in [(0, 2)] if event == "os.mkdir" else CHANGED_PATHS.get(event, ()):
            path = make_absolute(arguments[name], arguments[folder])
            if path is not None and not (event == "os.mkdir" and os.path.lexists(path)):
                self._check_entry(path, is_new_folder=event == "os.mkdir")

    def check_checkpoint(self, path: Path) -> None:
        """Check the file of a checkpoint, which is not allowed in a cache either."""
        real = Path(os.path.realpath(path))
        if self.adds_files:
            self._check(real)
        elif not self._is_own(real):
            self._refuse(real)

    def _check_opened(self, path: Path | None, keeps_contents: bool) -> None:
        # The module tempfile announces its folder. A file with a name has an event of its own.
        if path is not None and (self._is_own(path) or not path.is_dir()):
            self._check_file(path, keeps_contents)

    def _check_file(self, path: Path | None, keeps_contents: bool) -> None:
        """Check a change of the file to which a path leads."""
        if path is not None:
            self._check(Path(os.path.realpath(path)))

    def _check_entry(self, path: Path, is_new_folder: bool) -> None:
        """Check that a name is added to a folder or removed from it."""
        self._check(Path(os.path.realpath(path.parent), path.name), is_new_folder)

    def _is_own(self, path: Path) -> bool:
        return any(map(path.is_relative_to, self._own))

    def _check(self, path: Path, is_new_folder: bool = False) -> None:
        if self._is_own(path) or "__pycache__" in path.parts or path.suffix == ".lock":
            return
        caches = filter(path.is_relative_to, [*self._home_caches, *_list_named_caches()])
        parts = [part for cache in caches for part in path.relative_to(cache.parent).parts]
        exists = os.path.lexists(path)  # only once, since another rank may be creating it
        if any(map(MANAGED.fullmatch, parts)) or self._was_made(path, exists):
            return
        may_add = parts or self.adds_files or (is_new_folder and self.makes_folders)
        if exists or not may_add:
            self._refuse(path)
        with (self._scratch / MADE).open("ab", buffering=0) as file:
            file.write(os.fsencode(path) + b"\0")

    def _was_made(self, path: Path, exists: bool) -> bool:
        """A folder that was made outside the caches stays empty."""
        if exists and path not in self._made:
            self._made.update(_read_made(self._scratch))
        if path in self._made:
            return True
        caches = [*self._home_caches, *_list_named_caches()]
        may_fill = self.adds_files or any(map(path.is_relative_to, caches))
        return may_fill and not self._made.isdisjoint(path.parents)

    # -- What raises no audit event ----------------------------------------------------------------

    def _guard_saving(self, module: Any, function: str, path_name: str) -> None:
        """Check the second argument of a function whose compiled code writes a checkpoint."""
        save = getattr(module, function)

        @wraps(save)
        def check_and_save(*arguments: Any, **named: Any) -> Any:
            target = make_absolute(arguments[1] if len(arguments) > 1 else named.get(path_name))
            if target is not None:
                self.check_checkpoint(target)
            return save(*arguments, **named)

        setattr(module, function, check_and_save)

    def _make_caches(self) -> list[Path]:
        """Return the caches, and create those that a library may need, before that is forbidden."""
        folders = [Path.home() / ".cache", *_list_named_caches()]
        folders += [Path.home() / ".triton"] if find_spec("triton") else []
        for folder in folders:
            nearest = next(filter(os.path.exists, (folder, *folder.parents)))
            if nearest != folder and not folder.suffix and os.access(nearest, os.W_OK):
                folder.mkdir(parents=True, exist_ok=True)
        self._empty_caches = [one for one in folders if one.is_dir() and not any(one.iterdir())]
        return [*self._home_caches, *folders]

    def _iterate_managed(self) -> Iterator[Path]:
        folders = [*self._home_caches, *_list_named_caches()]
        for _ in range(MANAGED_DEPTH + 1):
            yield from (folder for folder in folders if MANAGED.fullmatch(folder.name))
            unmanaged = (folder for folder in folders if not MANAGED.fullmatch(folder.name))
            below = (path for folder in unmanaged for path in folder.glob("*/"))
            folders = [path for path in islice(below, MAX_SEARCHED) if not path.is_symlink()]

    def _confine_children(self, module: Any, function: str) -> None:
        """Start each subprocess from a new thread, whose narrower rights it inherits."""
        start = getattr(module, function)

        def start_confined(*arguments: Any, **named: Any) -> Any:
            caches = [*self._home_caches, *_list_named_caches()]
            made = [
                path
                for path in _read_made(self._scratch)
                if self.adds_files or any(map(path.is_relative_to, caches))
            ]
            folders = [*self._own, *self._empty_caches, *made, *self._iterate_managed()]
            system.restrict_writes(folders, self.makes_folders)
            return start(*arguments, **named)

        @wraps(start)
        def start_on_thread(*arguments: Any, **named: Any) -> Any:
            with ThreadPoolExecutor(1) as pool:
                return pool.submit(start_confined, *arguments, **named).result()

        setattr(module, function, start_on_thread)
