"""Decides which files are ignored. In a repository git does, and elsewhere its patterns do."""

import os
import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from pathspec import GitIgnoreSpec

Rule = tuple[Path, Any, bool]  # its folder, pathspec's pattern, and whether it is only for folders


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


def parse_patterns(lines: Iterable[str]) -> GitIgnoreSpec:
    """Parse lines of a .gitignore. Git skips one that is no pattern, where pathspec would raise."""
    return GitIgnoreSpec.from_lines(
        line for line in lines if line.strip() != "!" and not re.search(r"(?<!\\)\\$", line.strip())
    )


class PatternFiles:
    """The files with these ``names`` in and below ``root``, which are like .gitignore."""

    def __init__(self, root: Path, *names: str) -> None:
        self._root = root
        self._names = names
        self._read_folder = cache(self._list_rules)

    def match(self, path: Path) -> bool | None:
        """Return True if a path is ignored, False if "!" includes it, and None without a match."""
        if path == self._root or not path.is_relative_to(self._root):
            return None
        inherited, rules = self._read_folder(path.parent)
        for folder, pattern, is_for_folders in [] if inherited else reversed(rules):
            found = pattern.regex.search(path.relative_to(folder).as_posix())
            # Unlike git, pathspec also matches all that is below a matching folder.
            is_match = found and not found.groupdict().get("ps_d")
            if is_match and (path.is_dir() or not is_for_folders):
                return bool(pattern.include)
        return inherited

    def _list_rules(self, folder: Path) -> tuple[bool | None, list[Rule]]:
        rules = [] if folder == self._root else [*self._read_folder(folder.parent)[1]]
        for path in filter(os.path.isfile, (folder / name for name in self._names)):
            for line in path.read_text("utf-8-sig", "replace").splitlines():
                text, slashes = re.subn(r"/ *$", "", line)
                patterns = [one for one in parse_patterns([text]).patterns if one.regex]
                rules += [(folder, pattern, bool(slashes)) for pattern in patterns]
        return self.match(folder), rules


class Repository(NamedTuple):
    """The paths that git ignores, and those that it tracks together with their folders."""

    ignored: set[Path]
    tracked: set[Path]


def _ask_git(root: Path) -> Repository | None:
    """Return None if ``root`` is no repository, or if git is not installed."""
    # In a hook of another repository, variables such as GIT_DIR would lead to that one.
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("GIT_") or name.startswith("GIT_CONFIG")
    }
    variables |= {"GIT_CEILING_DIRECTORIES": str(root.parent), "GIT_OPTIONAL_LOCKS": "0"}

    def read_entries(*words: str) -> list[str]:
        output = subprocess.check_output(
            ["git", "-c", "core.fsmonitor=false", *words, "-z"],
            cwd=root,
            env=variables,
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        return os.fsdecode(output).split("\0")[:-1]

    def list_as_owner() -> tuple[list[str], list[str]]:
        options = "--ignored=matching", "-unormal", "--ignore-submodules=all", "--no-renames"
        entries = read_entries("status", "--porcelain", *options)
        return read_entries("ls-files"), [one[3:] for one in entries if one.startswith("!! ")]

    def list_as_guest() -> tuple[list[str], list[str]]:
        """Git refuses another user's repository, whose filters ``status`` would run."""
        command = "-c", f"safe.directory={root}", "ls-files"
        options = "--others", "--ignored", "--exclude-standard", "--directory"
        return read_entries(*command), read_entries(*command, *options)

    for list_names in list_as_owner, list_as_guest:
        with suppress(FileNotFoundError, subprocess.CalledProcessError):
            files, ignored = ({root / name for name in names} for names in list_names())
            break
    else:
        return None
    folders = {folder for one in {file.parent for file in files} for folder in (one, *one.parents)}
    return Repository(ignored, {*files, *folders})


class IgnoreRules:
    """What git ignores and tracks in the project of ``folder``, also in its submodules."""

    def __init__(self, folder: Path) -> None:
        self._patterns = PatternFiles(find_project_root(folder), ".git/info/exclude", ".gitignore")
        self._read_repository = cache(_ask_git)
        self._locate = cache(self._find_repository)

    def _find_repository(self, folder: Path) -> tuple[Path, Repository | None]:
        real = folder.resolve()
        root = find_project_root(real)
        return real, self._read_repository(root) if (root / ".git").exists() else None

    def is_ignored(self, path: Path) -> bool:
        """Return whether a path is ignored, or is in a folder that is."""
        folder, repository = self._locate(path.parent)
        if repository is None:
            return bool(self._patterns.match(path))
        if not repository.ignored.isdisjoint([folder / path.name, folder, *folder.parents]):
            return True
        # To git, a link is a file that "data/" does not match. A copy would have a folder there.
        return path.is_symlink() and path.is_dir() and bool(self._patterns.match(path))

    def is_tracked(self, path: Path) -> bool:
        """Return whether git tracks a file, or one in a folder."""
        folder, repository = self._locate(path.parent)
        return repository is not None and folder / path.name in repository.tracked
