"""A private view of the user's files, in which one run of a study works.

The view is a folder that stands for "/", so /home/me/project is VIEW/home/me/project. Relative
paths and those from ``__file__`` therefore lead to the usual contents, also through "..". The
project's code and small files are copies, unless they look like secrets. Everything else is a
symbolic link, which ``make_private`` replaces before the script writes through it.
"""

import logging
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from offbeat.core import system
from offbeat.runtime.launch.project.names import is_secret

log = logging.getLogger("offbeat")

VIEW = "view"  # in a run's folder, while it runs
MARKERS = ("pyvenv.cfg", "conda-meta", "cells.jsonl")  # of virtual environments and studies
MAX_COPIED_FILE_BYTES = 2**18
MAX_COPIED_BYTES = 20 * 2**20
MAX_MIRRORED_ENTRIES = 10_000  # once they are spent, a further folder is one link
NOTABLE_COPY_BYTES = 100 * 10**6


def _is_foreign_folder(folder: Path) -> bool:
    """Return whether a folder is a mount, a virtual environment, or that of a study."""
    return os.path.ismount(folder) or any(os.path.lexists(folder / name) for name in MARKERS)


def _walk_entries(folder: Path) -> Iterator[Path]:
    """Yield what is below a folder, without entering links or foreign folders."""
    for parent, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if not _is_foreign_folder(Path(parent, name))]
        yield from (Path(parent, name) for name in (*folders, *files))


class ProjectView:
    """The view in a ``run_folder``. It leaves out the folders of the study's other runs.

    Args:
        run_folder: The folder of the run.
        projects: The real paths of the working directory and of the script's folder.
    """

    def __init__(self, run_folder: Path, projects: Sequence[Path] = ()) -> None:
        self.root = run_folder.resolve() / VIEW
        self._projects = projects
        self._runs = self.root.parent.parent
        ends = [*projects, *([self._runs] if self._is_in_project(self._runs) else [])]
        self._trunk = {folder for end in ends for folder in (end, *end.parents)}
        self._bytes_left, self._entries_left = MAX_COPIED_BYTES, MAX_MIRRORED_ENTRIES

    def locate(self, original: Path) -> Path:
        """Return the place in the view of an absolute path."""
        return self.root / original.relative_to("/")

    def find_original(self, path: str | Path) -> Path:
        """Return the path for which one in the view stands. Any other is returned as it is."""
        return "/" / Path(path).relative_to(self.root) if self.contains(path) else Path(path)

    def contains(self, path: str | Path) -> bool:
        """Return whether an absolute path is in the view, without following links."""
        return Path(path).is_relative_to(self.root)

    def redirect(self, text: str) -> str:
        """Return an argument or a variable whose absolute paths into the project use the view."""

        def replace(found: re.Match[str]) -> str:
            path = Path(os.path.expanduser(found[0]))
            for folder in (*reversed(path.parents), path):
                if self._is_in_project(real := Path(os.path.realpath(folder))):
                    end = "/" if found[0].endswith("/") else ""
                    return f"{self.locate(real / path.relative_to(folder))}{end}"
            return found[0]

        return re.sub(r"(?:^|(?<=[=:,]))~?/(?!/)[^:,]*", replace, text)

    def _is_in_project(self, path: Path) -> bool:
        return any(map(path.is_relative_to, self._projects))

    def build(self) -> None:
        """Create the view."""
        self._mirror(Path("/"), self.root, is_whole=False)
        self.root.chmod(0o700)  # the copied folders do not keep their modes

    def _mirror(self, source: Path, target: Path, is_whole: bool) -> None:
        """Create a folder with the entries of ``source``. If ``is_whole``, also recursively."""
        target.mkdir()
        paths = {folder for folder in self._trunk if folder.parent == source != folder}
        with suppress(PermissionError):  # then the script cannot list it either
            paths.update(source.iterdir())
        for path in sorted(paths - {self._runs}):
            if path in self._trunk:
                self._mirror(path, target / path.name, is_whole=False)
            elif is_whole or self._is_in_project(path):
                self._add_entry(path, target / path.name, is_whole)
            else:
                (target / path.name).symlink_to(path)

    def _add_entry(self, source: Path, target: Path, is_whole: bool) -> None:
        real = Path(os.path.realpath(source))
        if real != source and self._is_in_project(real):
            target.symlink_to(self.locate(real))
        elif not os.access(real, os.R_OK) or is_secret(source):
            target.symlink_to(real)
        elif real.is_file() and self._reserve_copy(real):
            shutil.copy2(real, target)
        elif (
            real.is_dir()
            and not _is_foreign_folder(real)
            and (real == source if is_whole else self._reserve_entries(real))
        ):
            self._mirror(real, target, is_whole=True)
        else:
            target.symlink_to(real)

    def _reserve_copy(self, path: Path) -> bool:
        if path.suffix == ".py":  # Path(__file__).resolve() must stay in the view
            return True
        size = path.stat().st_size
        fits = size <= min(MAX_COPIED_FILE_BYTES, self._bytes_left)
        self._bytes_left -= size if fits else 0
        return fits

    def _reserve_entries(self, folder: Path) -> bool:
        """A folder is mirrored whole or not at all, since ``os.walk`` skips links within it."""
        count = sum(1 for _ in islice(_walk_entries(folder), self._entries_left + 1))
        fits = count <= self._entries_left
        self._entries_left -= count if fits else 0
        return fits

    def make_private(self, path: Path, keeps_contents: bool = True) -> None:
        """Replace each link by which an absolute path leaves the view. Ranks take turns."""
        # The parent is missing for a moment while another rank replaces its link.
        if self.contains(os.path.realpath(path)) and path.parent.exists():
            return
        lock = os.open(self.root, os.O_RDONLY)
        try:
            system.lock_descriptor(lock, wait=True)
            for part in (*reversed(path.parents), path):
                link = Path(os.path.realpath(part.parent), part.name)
                if self.contains(link) and link.is_symlink():
                    self._replace_link(link, keeps_contents)
        finally:
            os.close(lock)

    def _replace_link(self, link: Path, keeps_contents: bool) -> None:
        real = Path(os.path.realpath(link))
        if self.contains(real):
            return
        copy = link.with_name(".offbeat-copy")
        if real.is_dir():
            self._mirror(real, copy, is_whole=True)
            link.unlink()
        elif not real.exists():
            link.unlink()
            return
        elif not real.is_file():  # such as /dev/null
            return
        elif keeps_contents:
            if (size := real.stat().st_size) > NOTABLE_COPY_BYTES:
                text = "Each run copies %s (%.0f MB), since the script opens it for writing."
                log.warning(text, real, size / 1e6)
            shutil.copy2(real, copy)
        else:
            copy.touch()
        copy.replace(link)

    def list_written(self, since_ns: int) -> list[Path]:
        """Return the files that have been written in the view since a time."""
        paths = (Path(parent, name) for parent, _, names in os.walk(self.root) for name in names)
        files = (path for path in paths if not path.is_symlink() and path.is_file())
        return [
            path
            for path in files
            if path.stat().st_mtime_ns >= since_ns and path.parent.name != "__pycache__"
        ]

    def close(self, since_ns: int, folder: Path) -> None:
        """Move the written files into ``folder``, under their paths in the project, and end."""
        for path in self.list_written(since_ns):
            original = self.find_original(path)
            base = next(filter(original.is_relative_to, self._projects), Path("/"))
            (folder / original.relative_to(base)).parent.mkdir(parents=True, exist_ok=True)
            path.replace(folder / original.relative_to(base))
        shutil.rmtree(self.root)
