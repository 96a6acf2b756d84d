"""Lists the files of a project that are copied to other machines, and says which stay here."""

import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.project.ignore_rules import (
    IgnoreRules,
    PatternFiles,
    find_project_root,
    is_home,
    parse_patterns,
)
from offbeat.runtime.launch.project.names import (
    CACHE,
    KEY_SUFFIX,
    is_cycle,
    is_environment_or_run,
    is_secret,
)
from offbeat.runtime.launch.project.script_files import HIDDEN, ScriptFiles

RAY_IGNORE_FILE = ".rayignore"
MAX_FILE_BYTES = 10**8
MAX_FOLDER_BYTES = 5 * 10**8
MAX_FOLDER_FILES = 50_000
MAX_NAMED = 8  # paths in one note
# Nobody expects these on a host, so no note names them.
TOOL_FILES = re.compile(r"\.(git.*|.*_cache|idea|vscode|DS_Store|venv)|.*\.(egg-info|pyc)")

# Why a path stays here.
IGNORED = ".gitignore excludes them"
PRIVATE = "their names suggest secrets"
LARGE_FILE = f"each has more than {MAX_FILE_BYTES // 10**6} MB"
LARGE_FOLDER = (
    f"a folder may hold at most {MAX_FOLDER_BYTES // 10**6} MB and {MAX_FOLDER_FILES:,} files"
)
BROKEN = "they cannot be read"
CYCLE = "they are links to folders that hold them"
FOREIGN = "they are virtual environments or run folders"

Listing = dict[Path, os.stat_result | None]  # None is a folder, which has to exist


def list_project_files(
    script: Path | None = None,
    arguments: Sequence[str] = (),
    *,
    workdirs: Sequence[Path] = (),
    folders: Sequence[Path] = (),
    methods: Sequence[Path] = (),
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
    out: Path | None = None,
    with_data: bool = True,
    is_for_ray: bool = False,
) -> "ProjectFiles":
    """Return the files that other machines get. Every way of copying a project calls this.

    Args:
        script: What it imports or names is copied even if git ignores that.
        arguments: The script's arguments, which may name further files.
        workdirs: The folders at which the script's relative paths may start.
        folders: Those that are copied with all that is neither ignored, hidden nor too large.
        methods: Further Python files, which are treated like the script.
        include: The values of ``--include``. A secret is copied only if one is its own path.
        exclude: The values of ``--exclude``, which are patterns as in a .gitignore.
        out: The run folder, which is never copied.
        with_data: Whether the script gets more than its code and its configuration.
        is_for_ray: Whether .rayignore applies, and a file may be as large as a folder.

    Raises:
        ConfigError: A file cannot be read, or one of ``include`` is missing.
    """
    files = ProjectFiles(exclude, out, folders[0] if is_for_ray else None)
    uses = [(script, folder, arguments) for folder in dict.fromkeys(workdirs) if script]
    uses += [(path, path.parent, ()) for path in methods]
    try:
        for folder in dict.fromkeys(folders):
            files.add_project(folder)
        for path, folder, words in uses:
            files.add_script(path, folder, words, with_data)
        for pattern in include:
            files.include(pattern)
    except OSError as error:
        raise ConfigError(
            f"{error.filename} would be copied with the script, but cannot be read "
            f"({error.strerror}). Make it readable, or move it."
        ) from None
    return files


def count_bytes(listing: Listing) -> int:
    """Return the size of a listing's files."""
    return sum(status.st_size for status in listing.values() if status is not None)


class ProjectFiles:
    """The result of ``list_project_files``. Paths in patterns and notes are relative.

    Attributes:
        listing: Each file with its status, and each folder, by absolute path.
        left_out: The paths that stay here wholly or in part, with the reason.
        outside: For each folder of a script, the paths outside it that the script names.
    """

    def __init__(self, exclude: Sequence[str], out: Path | None, ray_root: Path | None) -> None:
        self.listing: Listing = {}
        self.left_out: dict[Path, str] = {}
        self.outside: dict[Path, list[Path]] = {}
        self._here = Path.cwd()
        self._out = out and out.resolve()
        self._excluded = parse_patterns(re.sub(r"^\./", "/", pattern) for pattern in exclude)
        self._ray_patterns = ray_root and PatternFiles(ray_root, RAY_IGNORE_FILE)
        self._max_file_bytes = MAX_FOLDER_BYTES if ray_root else MAX_FILE_BYTES
        self._rules: dict[Path, IgnoreRules] = {}

    def _get_rules(self, folder: Path) -> IgnoreRules:
        root = next(filter(folder.is_relative_to, self._rules), find_project_root(folder))
        return self._rules.setdefault(root, IgnoreRules(root))

    def add_project(self, root: Path) -> None:
        """Add all below ``root`` that is neither ignored, private nor too large."""
        if root in self.listing:
            return
        parts = dict(self._list_entries(root, self._get_rules(root), is_hidden=False))
        size, count = sum(map(count_bytes, parts.values())), sum(map(len, parts.values()))
        # The root itself cannot stay here, so its largest parts do.
        for path in sorted(parts, key=lambda path: -_measure_share(parts[path])):
            if size > MAX_FOLDER_BYTES or count > MAX_FOLDER_FILES:
                size, count = size - count_bytes(parts[path]), count - len(parts[path])
                self.left_out[path] = LARGE_FOLDER
            else:
                self.listing |= parts[path]
        self.listing[root] = None
        self.left_out.pop(root, None)

    def add_script(
        self, script: Path, root: Path, arguments: Sequence[str], with_data: bool
    ) -> None:
        """Add what a script imports or names below ``root``, also if that is ignored."""
        rules, top = self._get_rules(root), find_project_root(root)
        own = _list_import_folders(root, top, rules) if with_data else []
        found = ScriptFiles(script, root, arguments, with_data, own, rules)
        self.outside.setdefault(root, []).extend(sorted(found.outside))
        for path in found.left_out.keys() - self.listing.keys():
            self.left_out.setdefault(path, found.left_out[path])
        for path in sorted(found.paths - self.listing.keys()):
            folders = [folder for folder in path.parents if top in folder.parents]
            below = [one for one in (path, *folders) if not root.is_relative_to(one)]
            if path != script and (secrets := list(filter(is_secret, below))):
                self.left_out[secrets[-1]] = PRIVATE
            elif not self._is_excluded(path):
                self.listing |= dict.fromkeys(folders)
                self.listing[path] = path.stat() if path.is_file() else None

    def include(self, pattern: str) -> None:
        """Add what a value of ``--include`` names, or raise ConfigError if that is nothing."""
        given = Path(os.path.normpath(self._here / os.path.expanduser(pattern)))
        paths = [given] if given.exists() else Path("/").glob(str(given).lstrip("/"))
        if not (paths := sorted(paths)):
            name = given.relative_to(self._here) if given.is_relative_to(self._here) else pattern
            raise ConfigError(f"--include: there is no file or folder {name}. Correct the path.")
        if given.suffix == KEY_SUFFIX:
            raise ConfigError(f"--include: {given} is a secret key. Include only the data.")
        for path in paths:
            # Neither a pattern nor a secret folder that it matches is a secret's own path.
            matched = [one for one in (path, *path.parents) if not given.is_relative_to(one)]
            if secrets := list(filter(is_secret, matched)):
                self.left_out[secrets[-1]] = PRIVATE
            elif not self._is_excluded(path):
                self.left_out.pop(path, None)
                is_file = not path.is_dir()
                self.listing |= {path: path.stat()} if is_file else self._list_folder(path, None)

    def _is_excluded(self, path: Path) -> bool:
        if self._ray_patterns and self._ray_patterns.match(path):
            return True
        if not self._excluded.patterns:
            return False
        name = os.path.relpath(path, self._here) + ("/" if path.is_dir() else "")
        return self._excluded.match_file(name)

    def _list_folder(
        self, folder: Path, rules: IgnoreRules | None, is_hidden: bool = False
    ) -> Listing:
        """Return all below ``folder``; nothing if that is too much. Without rules, it is whole."""
        listing: Listing = {folder: None}
        size = 0
        for _, part in self._list_entries(folder, rules, is_hidden):
            listing |= part
            size += count_bytes(part)
            if rules and (size > MAX_FOLDER_BYTES or len(listing) > MAX_FOLDER_FILES):
                self.left_out[folder] = LARGE_FOLDER
                return {}
        return listing

    def _list_entries(
        self, folder: Path, rules: IgnoreRules | None, is_hidden: bool
    ) -> Iterable[tuple[Path, Listing]]:
        """Yield each entry of a folder, which may be in a hidden one, with what is copied of it."""
        for path in sorted(folder.iterdir()):
            if path.name in (CACHE, ".git") or path == self._out or path.suffix == KEY_SUFFIX:
                continue
            hides = is_hidden or path.name.startswith(".")
            try:
                if self._is_excluded(path):
                    continue
                if path.is_dir() and is_environment_or_run(path):
                    if rules is None:  # the folder was to be whole
                        self.left_out[path] = FOREIGN
                elif reason := self._find_reason_to_stay(path, rules, hides):
                    self.left_out[path] = reason
                elif path.is_dir():
                    yield path, self._list_folder(path, rules, hides)
                elif path.is_file():
                    yield path, {path: path.stat()}
            except OSError:  # a note names it
                self.left_out[path] = BROKEN

    def _find_reason_to_stay(self, path: Path, rules: IgnoreRules | None, is_hidden: bool) -> str:
        if is_secret(path):
            return PRIVATE
        if rules and not (self._ray_patterns and self._ray_patterns.match(path) is False):
            if is_hidden and not rules.is_tracked(path):
                return HIDDEN
            if rules.is_ignored(path):
                return IGNORED
        if not os.access(path, os.R_OK):
            return BROKEN
        if path.is_dir():
            return CYCLE if is_cycle(path) else ""
        return LARGE_FILE if rules and path.stat().st_size > self._max_file_bytes else ""

    def list_notes(self, fix: str = "pass --include {}") -> list[str]:
        """Return a sentence for each reason for which paths stay here, and each partial folder.

        ``fix`` says how to copy the path in its braces.
        """
        copied: dict[Path, int] = defaultdict(int)
        folders = {path for path in self.left_out if path in self.listing or path.is_dir()}
        parents: dict[Path, int] = defaultdict(int)
        for path, status in self.listing.items():
            parents[path.parent] += status is not None
        for parent, count in parents.items():
            for folder in folders.intersection([parent, *parent.parents]):
                copied[folder] += count
        names, notes = defaultdict(list), []
        for path, reason in sorted(self.left_out.items()):
            name = os.path.relpath(path, self._here)
            if copied[path] and _has_further_files(path, self.listing):
                notes.append(
                    f"{name} is not copied whole: of its files, only the {copied[path]:,} that the "
                    f"script imports or names are. The others stay here, because {reason}. To copy "
                    f"all, {fix.format(name)}."
                )
            elif not (copied[path] or self.listing.get(path) or TOOL_FILES.fullmatch(path.name)):
                names[reason].append(name)
        for reason, paths in names.items():
            # The largest matter most, and a long list would hide them.
            shown = paths if reason in (LARGE_FILE, LARGE_FOLDER) else _shorten(paths)
            notes.append(
                f"these are not copied, because {reason}: {', '.join(shown)}. If the script reads "
                f"one, {fix.format('PATH')}, or use an absolute path that every machine has."
            )
        return notes


def _list_import_folders(workdir: Path, root: Path, rules: IgnoreRules) -> list[Path]:
    """Return the folders of a project that hold its own packages, as after ``pip install -e``."""
    folders = [workdir / "src", root / "src", *(Path(entry).resolve() for entry in sys.path)]
    return [
        folder
        for folder in folders
        if folder.is_relative_to(root) and folder.is_dir() and not is_home(root)
        if not (rules.is_ignored(folder) or any(map(is_environment_or_run, folder.parents)))
    ]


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
