"""The files that a machine on another host needs: the script's folder, and its keys."""

import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.core.temp_folders import open_temp_folder
from offbeat.runtime.launch.project import files as project
from offbeat.runtime.launch.project.names import CACHE, KEY_SUFFIX
from offbeat.runtime.network.transport import keys

MAX_SHIPPED_BYTES = project.MAX_FOLDER_BYTES


class PackedFile(NamedTuple):
    """A file's contents, which are None for a folder, with its mode and its time."""

    data: bytes | None
    mode: int
    modified_ns: int | None = None


Files = Mapping[str, PackedFile]  # by relative path


def pack_script_folder(
    script: Path,
    folder: Path,
    arguments: Sequence[str] = (),
    methods: Sequence[Path] = (),
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
) -> Files:
    """Return the files in and below ``folder`` that Ray's nodes get, and log which they do not.

    Raises:
        ConfigError: They are too large, or cannot be read.
    """
    if script.is_relative_to(folder):  # a module may be installed
        script = folder.resolve() / script.relative_to(folder)
    folder = folder.resolve()
    found = project.list_project_files(
        script,
        arguments,
        workdirs=[folder],
        folders=[folder],
        methods=[path for path in map(Path.resolve, methods) if path.is_relative_to(folder)],
        include=include,
        exclude=exclude,
        is_for_ray=True,
    )
    if outside := [path for path in map(Path, include) if not _is_within(path, folder)]:
        raise ConfigError(
            f"--include: {outside[0]} is outside {folder}, which is all that Ray's nodes get. Move "
            "it there, or use an absolute path that every node has."
        )
    listing = {path: status for path, status in found.listing.items() if folder in path.parents}
    if script.is_relative_to(folder):
        listing[script] = script.stat()
    too_large = project.LARGE_FILE, project.LARGE_FOLDER
    large = [path for path, reason in found.left_out.items() if reason in too_large]
    if large or project.count_bytes(listing) > MAX_SHIPPED_BYTES:
        largest = max(large or listing, key=lambda path: path.stat().st_size)
        raise ConfigError(
            f"--script: its folder {folder} is copied to each machine, but has more than "
            f"{MAX_SHIPPED_BYTES / 1e6:g} MB or {project.MAX_FOLDER_FILES:,} files, such as "
            f"{largest}. List such files in {project.RAY_IGNORE_FILE} or give the code a folder "
            "of its own, and read the data from a path that every node has."
        )
    for note in found.list_notes(f"add the line !{{}} to {project.RAY_IGNORE_FILE}"):
        log.warning("For Ray's nodes, %s", note)
    return read_files(folder, listing)


def _is_within(path: Path, folder: Path) -> bool:
    return Path(os.path.abspath(path.expanduser())).is_relative_to(folder)


def make_keys(names: Sequence[str]) -> list[Files]:
    """Return a folder of new keys for each machine, with its own secret and all public keys."""
    with open_temp_folder() as folder:
        public = []
        for name in names:
            keys.new(folder, name)
            public.append(keys.authorize(folder, name, keys.show(folder, name)))
        return [read_files(folder, [folder / f"{name}{KEY_SUFFIX}", *public]) for name in names]


def read_files(folder: Path, paths: Iterable[Path]) -> Files:
    """Return these files and folders, which are below ``folder``."""
    return {str(path.relative_to(folder)): pack_file(path) for path in paths}


def pack_file(path: Path) -> PackedFile:
    """Return a file or a folder."""
    status = path.stat()
    data = None if path.is_dir() else path.read_bytes()
    return PackedFile(data, status.st_mode, status.st_mtime_ns)


def unpack_files(files: Files, folder: Path) -> None:
    """Write files into a folder, with their modes and times."""
    for name in sorted(files, reverse=True):  # a folder gets its time after its contents
        path, (data, mode, modified_ns) = folder / name, files[name]
        path.parent.mkdir(parents=True, exist_ok=True)
        if data is None:
            path.mkdir(exist_ok=True)
        else:
            path.write_bytes(data)
        path.chmod(mode | stat.S_IRWXU if data is None else mode)
        if modified_ns is not None:
            os.utime(path, ns=(modified_ns, modified_ns))


def read_dates(folder: Path) -> dict[str, int]:
    """Return when each file below a folder was last written, by relative path."""
    paths = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    files = (path for path in paths if path.parent.name != CACHE and path.is_file())
    return {str(path.relative_to(folder)): path.stat().st_mtime_ns for path in files}
