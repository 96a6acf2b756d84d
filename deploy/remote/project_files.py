"""Lists the files of a project that ``offbeat launch --hosts`` copies, and says which it leaves."""

import os
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from pathspec import GitIgnoreSpec

from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.fleet.shipping import CACHE, MARKERS, SECRET, is_secret

__all__: list[str] = []

MAX_FILE_BYTES = 10**8
MAX_FOLDER_BYTES = 5 * 10**8
MAX_FOLDER_FILES = 50_000
MAX_NAMED = 8  # paths in one note
# Nobody expects these on a host, so no note names them.
TOOL_FILES = re.compile(r"\.(git.*|.*_cache|idea|vscode|DS_Store|venv)|.*\.(egg-info|pyc)")

# Why a path stays here.
IGNORED = ".gitignore excludes them"
HIDDEN = "they are hidden"
PRIVATE = "their names suggest secrets"
LARGE_FILE = f"each has more than {MAX_FILE_BYTES // 10**6} MB"
LARGE_FOLDER = (
    f"a folder may hold at most {MAX_FOLDER_BYTES // 10**6} MB and {MAX_FOLDER_FILES:,} files"
)
BROKEN = "they cannot be read"

Listing = dict[Path, os.stat_result | None]  # None is a folder, which has to exist
Rules = Sequence[tuple[Path, GitIgnoreSpec]]  # of the .gitignore files, the outermost first


def find_project_root(folder: Path) -> Path:
    """Return the root of the git repository around ``folder``, or else that folder."""
    for parent in folder, *folder.parents:
        if is_home(parent):  # a repository of a user's settings is no project
            break
        if (parent / ".git").exists():
            return parent
    return folder


def is_home(folder: Path) -> bool:
    """Return whether ``folder`` is the user's home folder, or holds it."""
    return Path.home().resolve().is_relative_to(folder)


def _read_rules(path: Path, folder: Path) -> Rules:
    if not path.is_file():
        return []
    lines = path.read_text("utf-8-sig", "replace").splitlines()
    return [(folder, GitIgnoreSpec.from_lines(filter(_is_valid_pattern, lines)))]


def _is_valid_pattern(line: str) -> bool:
    """Git skips a line that is no pattern, where pathspec would raise."""
    return line.strip() != "!" and not re.search(r"(?<!\\)\\$", line.rstrip())


def _is_ignored(entry: os.DirEntry[str], rules: Rules) -> bool:
    for folder, patterns in reversed(rules):
        name = entry.path[len(str(folder)) :].lstrip("/") + ("/" if entry.is_dir() else "")
        if (is_listed := patterns.check_file(name).include) is not None:
            return is_listed
    return False


def _list_tracked(root: Path) -> set[str]:
    """Return the files that git tracks, with their folders. No .gitignore applies to these."""
    if not ((root / ".git").exists() and shutil.which("git")):
        return set()
    command = ["git", "ls-files", "-z", "--cached", "--ignored", "--exclude-standard"]
    done = subprocess.run(command, cwd=root, stdin=subprocess.DEVNULL, capture_output=True)
    files = [root / os.fsdecode(name) for name in done.stdout.split(b"\0") if name]
    return {str(path) for file in files for path in (file, *file.parents)}


def count_bytes(listing: Listing) -> int:
    """Return the size of a listing's files."""
    return sum(status.st_size for status in listing.values() if status is not None)


class ProjectFiles:
    """The files to copy. Add the project's folder first, and then the further paths.

    Args:
        here: The folder to which the paths in patterns and notes are relative.
        exclude: The patterns of ``--exclude``, as in a .gitignore.
        out: The run folder, which is never copied.

    Attributes:
        listing: Each file with its status, and each folder, by absolute path.
    """

    def __init__(self, here: Path, exclude: Sequence[str], out: Path) -> None:
        self.listing: Listing = {}
        self._here = here
        self._out = str(out)
        patterns = [re.sub(r"^\./", "/", pattern) for pattern in exclude]
        self._excluded = GitIgnoreSpec.from_lines(filter(_is_valid_pattern, patterns))
        self._left_out: dict[Path, str] = {}  # with the reason
        self._tracked: set[str] = set()

    def add_project(self, root: Path) -> None:
        """Add all below ``root`` that is neither ignored, private nor too large."""
        if root in self.listing:
            return
        self._tracked |= _list_tracked(root)
        rules = _read_rules(root / ".git" / "info" / "exclude", root)
        parts = dict(self._list_entries(root, rules, is_limited=True))
        size, count = sum(map(count_bytes, parts.values())), sum(map(len, parts.values()))
        # The root itself cannot stay here, so its largest parts do.
        for path in sorted(parts, key=lambda path: -_measure_share(parts[path])):
            if size > MAX_FOLDER_BYTES or count > MAX_FOLDER_FILES:
                size, count = size - count_bytes(parts[path]), count - len(parts[path])
                self._left_out[path] = LARGE_FOLDER
            else:
                self.listing |= parts[path]
        self.listing[root] = None
        self._left_out.pop(root, None)

    def add_needed(self, paths: Iterable[Path]) -> None:
        """Add the files and folders that a script names, also if they are ignored."""
        for path in paths:
            if path not in self.listing and not self._is_excluded(path):
                self.listing[path] = path.stat() if path.is_file() else None

    def include(self, pattern: str) -> None:
        """Add what a value of ``--include`` names, or raise ConfigError if that is nothing."""
        given = Path(os.path.normpath(self._here / os.path.expanduser(pattern)))
        paths = [given] if given.exists() else Path("/").glob(str(given).lstrip("/"))
        if not (paths := sorted(paths)):
            raise ConfigError(f"--include: no file or folder matches {pattern}. Correct the path.")
        for path in paths:
            if path.suffix == SECRET:
                raise ConfigError(f"--include: {path} is a secret key. Include only the data.")
            self._left_out.pop(path, None)
            if path.is_dir():
                self.listing |= self._list_folder(path, rules=None, is_limited=False)
            else:
                self.add_needed([path])

    def _is_excluded(self, path: Path) -> bool:
        if not self._excluded.patterns:
            return False
        name = os.path.relpath(path, self._here) + ("/" if path.is_dir() else "")
        return self._excluded.match_file(name)

    def _list_folder(self, folder: Path, rules: Rules | None, is_limited: bool) -> Listing:
        """Return all below ``folder``; nothing if that is too much. Without rules, none apply."""
        listing: Listing = {folder: None}
        size = 0
        for _, part in self._list_entries(folder, rules, is_limited):
            listing |= part
            size += count_bytes(part)
            if is_limited and (size > MAX_FOLDER_BYTES or len(listing) > MAX_FOLDER_FILES):
                self._left_out[folder] = LARGE_FOLDER
                return {}
        return listing

    def _list_entries(
        self, folder: Path, rules: Rules | None, is_limited: bool
    ) -> Iterable[tuple[Path, Listing]]:
        """Yield each entry of a folder with what is copied of it."""
        if rules is not None:
            rules = [*rules, *_read_rules(folder / ".gitignore", folder)]
        with os.scandir(folder) as scanned:
            entries = sorted(scanned, key=lambda entry: entry.name)
        for entry in entries:
            path = folder / entry.name
            try:
                if self._is_never_copied(entry, path):
                    continue
                if reason := self._find_reason_to_stay(entry, rules, is_limited):
                    self._left_out[path] = reason
                elif entry.is_dir():
                    yield path, self._list_folder(path, rules, is_limited)
                elif entry.is_file():
                    yield path, {path: entry.stat()}
            except OSError:  # a note names it
                self._left_out[path] = BROKEN

    def _is_never_copied(self, entry: os.DirEntry[str], path: Path) -> bool:
        if entry.name == CACHE or entry.path == self._out or entry.name.endswith(SECRET):
            return True
        if self._is_excluded(path):
            return True
        if not entry.is_dir():
            return False
        is_cycle = entry.is_symlink() and any(path.samefile(parent) for parent in path.parents)
        return is_cycle or any(os.path.exists(f"{entry.path}/{marker}") for marker in MARKERS)

    def _find_reason_to_stay(
        self, entry: os.DirEntry[str], rules: Rules | None, is_limited: bool
    ) -> str:
        if entry.name.startswith("."):
            return HIDDEN
        if is_secret(Path(entry)):
            return PRIVATE
        if rules and entry.path not in self._tracked and _is_ignored(entry, rules):
            return IGNORED
        if not os.access(entry, os.R_OK):
            return BROKEN
        is_large = is_limited and entry.is_file() and entry.stat().st_size > MAX_FILE_BYTES
        return LARGE_FILE if is_large else ""

    def list_notes(self) -> list[str]:
        """Return a sentence for each reason for which paths stay here, and each partial folder."""
        copied: dict[Path, int] = defaultdict(int)
        folders = {path for path in self._left_out if path in self.listing or path.is_dir()}
        parents: dict[Path, int] = defaultdict(int)
        for path, status in self.listing.items():
            parents[path.parent] += status is not None
        for parent, count in parents.items():
            for folder in folders.intersection([parent, *parent.parents]):
                copied[folder] += count
        names, notes = defaultdict(list), []
        for path, reason in sorted(self._left_out.items()):
            name = os.path.relpath(path, self._here)
            if copied[path] and _has_further_files(path, self.listing):
                notes.append(
                    f"{name} is not copied whole: of its files, only the {copied[path]:,} that the "
                    f"script imports or names are. The others stay here, because {reason}. To copy "
                    f"all, pass --include {name}."
                )
            elif not (copied[path] or self.listing.get(path) or TOOL_FILES.fullmatch(path.name)):
                names[reason].append(name)
        for reason, paths in names.items():
            # The largest matter most, and a long list would hide them.
            shown = paths if reason in (LARGE_FILE, LARGE_FOLDER) else _shorten(paths)
            notes.append(
                f"these are not copied, because {reason}: {', '.join(shown)}. If the script reads "
                "one, pass --include PATH, or use an absolute path that every machine has."
            )
        return notes


def _measure_share(listing: Listing) -> float:
    return max(count_bytes(listing) / MAX_FOLDER_BYTES, len(listing) / MAX_FOLDER_FILES)


def _has_further_files(folder: Path, listing: Listing) -> bool:
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if name != CACHE]
        if any(Path(parent, name) not in listing for name in names):
            return True
    return False


def _shorten(paths: list[str]) -> list[str]:
    """Return the paths, with the many of one folder as that folder and their count."""
    by_folder = defaultdict(list)
    for path in paths:
        by_folder[os.path.dirname(path)].append(path)
    shown = []
    for folder, own in by_folder.items():
        shown += own if len(own) <= MAX_NAMED or not folder else [f"{len(own):,} in {folder}"]
    rest = len(shown) - 2 * MAX_NAMED
    return shown if rest <= 0 else [*shown[: 2 * MAX_NAMED], f"and {rest:,} more"]
