"""The files that a machine on another host needs: the script's folder, and its keys."""

import os
import re
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.runtime.network.transport import keys

MAX_SHIPPED_BYTES = 500 * 10**6
SECRET = ".key_secret"
IGNORE_FILE = ".rayignore"
CACHE = "__pycache__"
# A folder with one of these is a virtual environment or the folder of a run or a study.
MARKERS = ("pyvenv.cfg", "conda-meta", "driver.lock", "script.lock", "server.lock", "cells.jsonl")
SECRET_SUFFIXES = {".env", ".key", ".p12", ".pem", ".pfx", ".ppk"}
SSH_KEY = re.compile(r"id_(rsa|dsa|ecdsa|ed25519)")
CONFIG_SUFFIXES = {".yaml", ".yml", ".json", ".jsonnet", ".toml", ".ini", ".cfg", ".conf", ".gin"}
CREDENTIALS = re.compile(r"secret|credential|password|service.?account|(\b|_)(token|keys?)$", re.I)

# The contents and the mode, by relative path. An empty folder has None for its contents.
Files = Mapping[str, tuple[bytes | None, int]]
IsIgnored = Callable[[Path], bool]


def is_secret(path: Path) -> bool:
    """Return whether the name of a file or a folder suggests keys or credentials."""
    if path.is_dir():  # a package of that name is code
        return path.stem in ("secrets", "credentials") and not any(path.glob("*.py"))
    if path.suffix in SECRET_SUFFIXES or SSH_KEY.match(path.stem):
        return True
    return path.suffix in {*CONFIG_SUFFIXES, "", ".txt"} and bool(CREDENTIALS.search(path.stem))


def pack_script_folder(script: Path, folder: Path | None = None) -> Files:
    """Return the files in and below ``folder``, which by default is that of the script.

    Raises:
        ConfigError: They are too large, or cannot be read.
    """
    folder = folder or script.parent
    sizes = {script: 0} if script.is_relative_to(folder) else {}  # a module may be installed
    total = 0
    try:
        for path in _walk_folder(folder, ()):
            sizes[path] = path.stat().st_size if path.is_file() else 0
            if (total := total + sizes[path]) > MAX_SHIPPED_BYTES:
                raise ConfigError(
                    f"--script: its folder {folder} is copied to each machine, but has more than "
                    f"{MAX_SHIPPED_BYTES / 1e6:g} MB, such as {max(sizes, key=sizes.__getitem__)}. "
                    f"List such files in {IGNORE_FILE} or give the code a folder of its own, and "
                    "read the data from a path that every node has."
                )
        return _read_files(folder, list(sizes))
    except OSError as error:
        raise ConfigError(
            f"--script: its folder is copied to each machine, but {error.filename} cannot be read "
            f"({error.strerror}). Give the code a folder of its own."
        ) from None


def _read_ignore_file(folder: Path) -> IsIgnored:
    """Return the test of a folder's .rayignore, whose patterns are those of .gitignore."""
    from ray._private.thirdparty.pathspec import PathSpec

    lines = (folder / IGNORE_FILE).read_text("utf-8-sig", "replace").splitlines()
    patterns = PathSpec.from_lines("gitwildmatch", lines)
    return lambda path: patterns.match_file(str(path.relative_to(folder)) + "/" * path.is_dir())


def _walk_folder(folder: Path, tests: Sequence[IsIgnored]) -> Iterator[Path]:
    """Yield the files to ship, and the folders in which there is none."""
    if (folder / IGNORE_FILE).is_file():
        tests = [*tests, _read_ignore_file(folder)]
    for path in sorted(folder.iterdir()):
        if path.name.startswith(".") or path.name == CACHE or path.suffix == SECRET:
            continue
        if any(is_ignored(path) for is_ignored in tests):
            continue
        if is_secret(path):
            log.warning("%s is not copied to Ray's nodes, since its name suggests a secret.", path)
        elif path.is_file():
            yield path
        elif path.is_dir() and not any((path / name).exists() for name in MARKERS):
            if any(path.samefile(parent) for parent in path.parents):  # a link makes a cycle
                continue
            inner = _walk_folder(path, tests)
            yield next(inner, path)
            yield from inner


def make_keys(names: Sequence[str]) -> list[Files]:
    """Return a folder of new keys for each machine, with its own secret and all public keys."""
    with tempfile.TemporaryDirectory(prefix="offbeat-") as temporary:
        folder, public = Path(temporary), []
        for name in names:
            keys.new(folder, name)
            public.append(keys.authorize(folder, name, keys.show(folder, name)))
        return [_read_files(folder, [folder / f"{name}{SECRET}", *public]) for name in names]


def _read_files(folder: Path, paths: Sequence[Path]) -> Files:
    return {
        str(one.relative_to(folder)): (
            None if one.is_dir() else one.read_bytes(),
            one.stat().st_mode,
        )
        for one in paths
    }


def unpack_files(files: Files, folder: Path) -> None:
    """Write files into a folder."""
    for name, (data, mode) in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if data is None:
            path.mkdir()
        else:
            path.write_bytes(data)
            path.chmod(mode)


def read_dates(folder: Path) -> dict[str, int]:
    """Return when each file below a folder was last written, by relative path."""
    paths = (Path(parent, name) for parent, _, names in os.walk(folder) for name in names)
    files = (path for path in paths if path.parent.name != CACHE and path.is_file())
    return {str(path.relative_to(folder)): path.stat().st_mtime_ns for path in files}
