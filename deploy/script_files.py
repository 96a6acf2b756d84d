"""Finds the files that a training script needs on another machine, without running it."""

import ast
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.fleet.shipping import CACHE, CONFIG_SUFFIXES, MARKERS, SECRET, is_secret

__all__: list[str] = []

CODE_SUFFIXES = {".py", ".so"}
CONFIG_FOLDERS = ("conf", "config", "configs", "cfg")
MAX_CONFIG_BYTES = 10**6  # a larger file is data
MAX_DATA_BYTES = 10**8  # of one file or folder that the script names
MAX_DATA_FILES = 2000
# A TOML file with such a line is for offbeat or pip, and not for the script.
TOOL_SETTINGS = re.compile(rb"^(\[\[hosts\]\]|\[build-system\]|\[tool\.|(work|script) = )", re.M)


class ScriptFiles:
    """The code and the configuration that a script uses below the folder ``root``.

    That is its modules and packages, the configuration files beside it, and whatever these or its
    ``arguments`` name. Named data count only ``with_data``.

    Attributes:
        paths: The files, and the folders that have to exist.
        guessed: The files among those that only lie where configuration usually is.

    Raises:
        ConfigError: A file cannot be read, or the script is not valid Python.
    """

    def __init__(self, script: Path, root: Path, arguments: Sequence[str], with_data: bool) -> None:
        self.paths: set[Path] = set()
        self.guessed: set[Path] = set()
        self._left_out: dict[Path, str] = {}  # with the reason
        self._script = script
        self._root = root
        self._with_data = with_data
        self._folders = {root, script.parent} if script.is_relative_to(root) else {root}
        self._unread: list[Path] = []
        self._named: set[Path] = set()
        self._packages: set[Path] = set()
        try:
            self._collect_files(arguments)
        except OSError as error:
            raise ConfigError(
                f"{error.filename} would be copied with the script, but cannot be read "
                f"({error.strerror}). Make it readable, or move it."
            ) from None

    def _collect_files(self, arguments: Sequence[str]) -> None:
        if self._script.is_relative_to(self._root):
            self._add_file(self._script)
        elif self._with_data:
            self._unread.append(self._script)
        for argument in arguments:
            for word in {argument, argument.rpartition("=")[2], *_split_words(argument)}:
                self._follow_word(word, self._root)
        self._read_files()
        named = set(self.paths)
        for folder in self._folders:
            for path in filter(_is_configuration, folder.iterdir()):
                self._add_file(path)
            for name in CONFIG_FOLDERS:
                self._add_package(folder / name)
        self.guessed = self.paths - named
        self._read_files()

    def _read_files(self) -> None:
        while self._unread:
            path = self._unread.pop()
            if path.suffix == ".py":
                self._read_code(path)
            elif _is_configuration(path):
                for word in _split_words(path.read_text("utf-8", "replace")):
                    self._follow_word(word, path.parent)

    def _add_file(self, path: Path) -> None:
        if is_secret(path):
            self._left_out[path] = "its name suggests credentials"
        elif path not in self.paths:
            self.paths.add(path)
            self._unread.append(path)

    def _read_code(self, path: Path) -> None:
        try:
            tree = ast.parse(path.read_bytes(), path)
        except (SyntaxError, ValueError) as error:
            if path == self._script:
                raise ConfigError(f"{path} is not valid Python: {error}") from None
            return  # a package may hold a broken file that nothing imports
        for node in ast.walk(tree):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    self._add_module(alias.name)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                self._add_module(node.module)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                self._follow_word(node.value, path.parent)

    def _add_module(self, dotted_name: str) -> None:
        name = dotted_name.partition(".")[0]
        for folder in self._folders:
            for path in [folder / f"{name}.py", *folder.glob(f"{name}.*so")]:
                if os.path.isfile(path):
                    self._add_file(path)
            self._add_package(folder / name)

    def _add_package(self, folder: Path) -> None:
        """Add all code and configuration in a package, since it may import its parts by name."""
        if folder in self._packages or not os.path.isdir(folder):
            return
        self._packages.add(folder)
        if folder.name in CONFIG_FOLDERS or any(folder.glob("*.py")) or any(folder.glob("*/*.py")):
            for path in _walk_files(folder):
                if path.suffix in CODE_SUFFIXES or _is_configuration(path):
                    self._add_file(path)

    def _follow_word(self, word: str, own_folder: Path) -> None:
        """Add the path or the module that a string names, such as Hydra's ``_target_``."""
        if not word.strip("./") or os.path.isabs(word):
            return
        if re.fullmatch(r"[A-Za-z_]\w*\.[\w.]*", word):
            self._add_module(word)
        for folder in {own_folder, *self._folders}:
            path = Path(os.path.normpath(folder / word))
            if word.isidentifier() and os.path.isfile(f"{path}.py"):
                self._add_file(Path(f"{path}.py"))
            if os.path.exists(path):
                self._add_named_path(path)
            elif self._root in path.parent.parents and os.path.isdir(path.parent):
                if re.search(r"[*?{%]|[_-]$", path.name):  # a pattern, or the start of an f-string
                    self._add_named_path(path.parent)
                else:  # perhaps an output
                    self.paths.add(path.parent)
            elif self._with_data and re.search(r"[*?]", word):  # as in corpus/*/*.txt
                named = next(above for above in path.parents if not re.search(r"[*?]", str(above)))
                if self._root in named.parents and os.path.isdir(named):
                    self._add_named_path(named)

    def _add_named_path(self, path: Path) -> None:
        if path in self._named or self._root.is_relative_to(path):
            return
        self._named.add(path)
        if not path.is_relative_to(self._root):
            self._left_out[path] = f"it is outside {self._root}"
            return
        if any(part.startswith(".") for part in path.relative_to(self._root).parts):
            self._left_out[path] = "it is hidden"
            return
        files = list(islice(_walk_files(path), MAX_DATA_FILES + 1))
        size = sum(file.stat().st_size for file in files)
        if len(files) > MAX_DATA_FILES or size > MAX_DATA_BYTES:
            if self._with_data:
                limits = f"{MAX_DATA_BYTES // 10**6} MB or {MAX_DATA_FILES:,} files"
                self._left_out[path] = f"it has more than {limits}"
        elif self._with_data or all(
            file.suffix in (".py", ".md") or _is_configuration(file) for file in files
        ):
            for file in files:
                self._add_file(file)
            if path.is_dir():
                self.paths.add(path)

    def list_outside_paths(self) -> list[Path]:
        """Return the named paths that exist, and are not below the root."""
        return sorted(path for path in self._left_out if not path.is_relative_to(self._root))

    def list_notes(self, besides: Sequence[Path] = ()) -> list[str]:
        """Return a sentence for each path that is left out, ``besides`` those shipped otherwise."""
        return [
            f"{os.path.relpath(path, self._root)} is not copied, because {why}. If the script "
            "reads it, use an absolute path that every machine has."
            for path, why in sorted(self._left_out.items())
            if not any(file.is_relative_to(path) for file in besides)
        ]


def list_relative_paths(script: Path, arguments: Sequence[str]) -> list[str]:
    """Return the strings of a script and of its ``arguments`` that could be relative paths."""
    words = {word for argument in arguments for word in (argument, argument.rpartition("=")[2])}
    with suppress(SyntaxError, ValueError):  # ``ScriptFiles`` reports that
        nodes = ast.walk(ast.parse(script.read_bytes()))
        constants = [node.value for node in nodes if isinstance(node, ast.Constant)]
        words.update(value for value in constants if isinstance(value, str))
    patterns = {re.split(r"/[^/]*[*?{]", word)[0] for word in words}  # the folder of a pattern
    return sorted(word for word in patterns if word.strip("./") and not os.path.isabs(word))


def name_entries(paths: Iterable[Path], root: Path) -> str:
    """Return the names of the files and folders in ``root`` that hold these paths."""
    return ", ".join(sorted({path.relative_to(root).parts[0] for path in paths}))


def _split_words(text: str) -> set[str]:
    return set(re.findall(r"[\w./+*-]+", text))


def _is_private(path: Path) -> bool:
    return path.name.startswith(".") or path.suffix == SECRET


def _is_configuration(path: Path) -> bool:
    if path.suffix not in CONFIG_SUFFIXES or _is_private(path) or not path.is_file():
        return False
    if path.stat().st_size > MAX_CONFIG_BYTES:
        return False
    return path.suffix != ".toml" or not TOOL_SETTINGS.search(path.read_bytes())


def _walk_files(path: Path) -> Iterator[Path]:
    """Yield the files at or below ``path``, without environments, run folders and secrets."""
    if _is_private(path) or path.name == CACHE:
        return
    if path.is_file():
        yield path
    elif path.is_dir() and not any((path / marker).exists() for marker in MARKERS):
        if path.is_symlink() and any(path.samefile(parent) for parent in path.parents):
            return
        for child in sorted(path.iterdir()):
            yield from _walk_files(child)
