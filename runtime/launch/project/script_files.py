"""Finds the files that a training script needs on another machine, without running it."""

import ast
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.runtime.launch.project.config_values import list_values
from offbeat.runtime.launch.project.ignore_rules import IgnoreRules
from offbeat.runtime.launch.project.names import (
    CACHE,
    CONFIG_SUFFIXES,
    is_cycle,
    is_environment_or_run,
    is_secret,
)

CONFIG_FOLDERS = ("conf", "config", "configs", "cfg")
MAX_CONFIG_BYTES = 10**6  # a larger file is data
MAX_DATA_BYTES = 10**8  # of one file or folder that the script names
MAX_DATA_FILES = 2000
HIDDEN = "they are hidden, and git does not track them"
# A TOML file with such a line is for offbeat or pip, and not for the script.
TOOL_SETTINGS = re.compile(rb"^(\[\[hosts\]\]|\[build-system\]|\[tool\.|(work|script) = )", re.M)


class ScriptFiles:
    """The code and the configuration that a script uses below the folder ``root``.

    That is its modules and packages, also in ``import_folders``, the configuration files beside
    it, and whatever these or its ``arguments`` name. Named data count only ``with_data``. A file
    that the ``rules`` ignore counts only if it is imported, or named by code, by an argument or by
    a value of a configuration file that is itself named. Others may be a linter's.

    Attributes:
        paths: The files, and the folders that have to exist. Some may be secrets.
        left_out: The named paths that are hidden or too large, with that reason.
        outside: The named paths that exist, and are not below the root.

    Raises:
        ConfigError: The script is not valid Python.
    """

    def __init__(
        self,
        script: Path,
        root: Path,
        arguments: Sequence[str],
        with_data: bool,
        import_folders: Sequence[Path],
        rules: IgnoreRules,
    ) -> None:
        self.paths: set[Path] = set()
        self.left_out: dict[Path, str] = {}
        self.outside: set[Path] = set()
        self._script = script
        self._root = root
        self._with_data = with_data
        self._rules = rules
        self._folders = {root, script.parent} if script.is_relative_to(root) else {root}
        self._import_folders = {*self._folders, *import_folders}
        self._unread: list[Path] = []
        self._used: set[Path] = set()
        self._unused_configurations: list[Path] = []  # of imported packages
        self._is_reading_used = True  # and not files that merely lie beside those
        self._named: set[Path] = set()
        self._modules: set[Path] = set()
        self._collect_files(arguments)

    def _collect_files(self, arguments: Sequence[str]) -> None:
        if self._script.is_relative_to(self._root):
            self._add_file(self._script)
        elif self._with_data:
            self._unread.append(self._script)
        for argument in arguments:
            for word in {argument, argument.rpartition("=")[2], *_split_words(argument)}:
                self._follow_word(word, self._root)
        self._read_files()
        self._is_reading_used = False
        for folder in self._folders:
            usual = [path for name in CONFIG_FOLDERS for path in _walk_files(folder / name)]
            code = [path for path in usual if path.suffix == ".py"]
            for path in *code, *filter(_is_configuration, [*folder.iterdir(), *usual]):
                self._add_file(path)
        self._unread += self._unused_configurations
        self._read_files()

    def _read_files(self) -> None:
        while self._unread:
            path = self._unread.pop()
            if path.suffix == ".py":
                self._read_code(path)
            elif _is_configuration(path):
                for value in list_values(path):
                    for word in {value, *_split_words(value)}:
                        self._follow_word(word, path.parent)

    def _add_file(self, path: Path, is_named: bool = True) -> None:
        if path in self._used or self._is_withheld(path):
            return
        self.paths.add(path)
        if is_secret(path):
            return
        if is_named or path.suffix == ".py":
            self._used.add(path)
            self._unread.append(path)
        else:
            self._unused_configurations.append(path)

    def _is_withheld(self, path: Path) -> bool:
        return not self._is_reading_used and self._rules.is_ignored(path)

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
                    self._add_module(alias.name, self._import_folders)
            elif isinstance(node, ast.ImportFrom):
                folders = path.parents[node.level - 1 : node.level] or self._import_folders
                for alias in node.names:
                    self._add_module(f"{node.module or ''}.{alias.name}".lstrip("."), folders)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                self._follow_word(node.value, path.parent)

    def _add_module(self, dotted_name: str, folders: Iterable[Path]) -> None:
        """Add a module with the packages above it. A name such as "models." means all below."""
        for folder in folders:
            for name in dotted_name.split("."):
                if not name:
                    self._add_package(folder, is_whole=True)
                elif folder / name not in self._modules:
                    self._modules.add(folder / name)
                    for path in filter(os.path.isfile, _list_module_files(folder, name)):
                        self._add_file(path)
                    self._add_package(folder / name, is_whole=False)
                if not os.path.isdir(folder := folder / name):
                    break

    def _add_package(self, folder: Path, is_whole: bool) -> None:
        """Add all code and configuration in a package, since it may import its parts by name."""
        if os.path.isdir(folder) and (any(folder.glob("*.py")) or any(folder.glob("*/*.py"))):
            is_whole = is_whole or self._rules.is_ignored(folder)
            for path in _walk_files(folder):
                is_text = path.suffix == ".py" or _is_configuration(path)
                is_library = path.suffix == ".so"  # an extension may link to it
                if is_library or (is_text and (is_whole or not self._rules.is_ignored(path))):
                    self._add_file(path, is_named=not self._is_reading_used)

    def _follow_word(self, word: str, own_folder: Path) -> None:
        """Add the path or the module that a string names, such as Hydra's ``_target_``."""
        if not word.strip("./") or os.path.isabs(word):
            return
        if re.fullmatch(r"[A-Za-z_]\w*\.[\w.]*", word):
            self._add_module(word, self._import_folders)
        elif re.fullmatch(r"\.[A-Za-z_][\w.]*", word):  # for import_module
            self._add_module(word[1:], [own_folder])
        for folder in {own_folder, *self._folders}:
            path = Path(os.path.normpath(folder / word))
            if word.isidentifier() and os.path.isfile(f"{path}.py"):
                self._add_file(Path(f"{path}.py"))
            if word.isidentifier():  # as Hydra's config_name
                for named in filter(os.path.isfile, (Path(f"{path}.yaml"), Path(f"{path}.yml"))):
                    self._add_file(named)
            if os.path.exists(path):
                self._add_named_path(path)
            elif self._root in path.parent.parents and os.path.isdir(path.parent):
                if re.search(r"[*?{%]|[_-]$", path.name):  # a pattern, or the start of an f-string
                    self._add_named_path(path.parent)
                elif not self._is_withheld(path.parent):  # perhaps an output
                    self.paths.add(path.parent)
            elif self._with_data and re.search(r"[*?]", word):  # as in corpus/*/*.txt
                named = next(above for above in path.parents if not re.search(r"[*?]", str(above)))
                if self._root in named.parents and os.path.isdir(named):
                    self._add_named_path(named)

    def _add_named_path(self, path: Path) -> None:
        if path in self._named or self._root.is_relative_to(path) or self._is_withheld(path):
            return
        self._named.add(path)
        if not path.is_relative_to(self._root):
            self.outside.add(path)
            return
        if any(part.startswith(".") for part in path.relative_to(self._root).parts):
            self.left_out[path] = HIDDEN
            return
        files = list(islice(_walk_files(path, with_hidden=self._with_data), MAX_DATA_FILES + 1))
        size = sum(file.stat().st_size for file in files)
        if len(files) > MAX_DATA_FILES or size > MAX_DATA_BYTES:
            if self._with_data:
                limits = f"{MAX_DATA_BYTES // 10**6} MB or {MAX_DATA_FILES:,} files"
                self.left_out[path] = f"each has more than {limits}"
        elif self._with_data or all(
            file.suffix in (".py", ".md") or _is_configuration(file) or is_secret(file)
            for file in files
        ):
            for file in files:
                self._add_file(file)
            if path.is_dir():
                self.paths.add(path)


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


def _list_module_files(folder: Path, name: str) -> list[Path]:
    return [folder / f"{name}.py", folder / name / "__init__.py", *folder.glob(f"{name}.*so")]


def _is_configuration(path: Path) -> bool:
    if path.suffix not in CONFIG_SUFFIXES or path.name.startswith(".") or not path.is_file():
        return False
    if path.stat().st_size > MAX_CONFIG_BYTES:
        return False
    return path.suffix != ".toml" or not TOOL_SETTINGS.search(path.read_bytes())


def _walk_files(path: Path, with_hidden: bool = False) -> Iterator[Path]:
    """Yield the files at or below ``path``, without hidden folders, environments and runs."""
    is_hidden = path.name.startswith(".")
    if path.is_file():
        if with_hidden or not is_hidden:  # such as the .metadata of a checkpoint
            yield path
    elif path.is_dir() and not (is_hidden or is_environment_or_run(path) or is_cycle(path)):
        for child in sorted(path.iterdir()):
            if child.name != CACHE:
                yield from _walk_files(child, with_hidden)
