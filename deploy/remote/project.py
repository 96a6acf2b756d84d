"""The user's project as the hosts get it: its files, its working directory and its import paths."""

import filecmp
import os
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.core.toml_files import load_toml
from offbeat.deploy.remote.request import HostsRequest
from offbeat.runtime.launch.method_options import list_method_files
from offbeat.runtime.launch.project.files import count_bytes, list_project_files
from offbeat.runtime.launch.project.ignore_rules import find_project_root, is_home
from offbeat.runtime.launch.project.script_files import list_relative_paths, name_entries

PACKAGING_FILES = ("pyproject.toml", "setup.py", "setup.cfg")


class Project:
    """What a ``request`` copies. An earlier start may have worked in the script's folder.

    Attributes:
        workdir: The folder whose copy is the script's working directory.
        root: That of the git repository around it, or else ``workdir``.
        listing: The files with their status, and the folders, by absolute path.
        notes: What the user should know about the copy.

    Raises:
        ConfigError: A relative path could mean two files, or a file cannot be read.
    """

    def __init__(self, request: HostsRequest, was_beside_script: bool = False) -> None:
        self._request = request
        self.script = script = request.script.resolve()
        self.notes: list[str] = []
        self.workdir = self._choose_workdir(was_beside_script)
        self.root = find_project_root(self.workdir)
        folders = [self.root, self.workdir]
        if not request.module:  # which may be installed
            folders += [find_project_root(script.parent), script.parent]
        methods = list(map(Path.resolve, list_method_files(request.forwarded)))
        files = list_project_files(
            script,
            [*request.arguments, f"{request.module}.__main__"],
            workdirs=[request.root, self.workdir],
            folders=[folder for folder in folders if not is_home(folder)],
            methods=methods,
            include=request.include,
            exclude=request.exclude,
            out=request.out,
        )
        self.listing = files.listing
        self.listing.setdefault(self.workdir, None)
        for path in methods if request.module else [script, *methods]:
            if path not in self.listing:
                kind = "script" if path == script else "method"
                raise ConfigError(
                    f"--exclude: it leaves out the {kind} {path}. Use another pattern."
                )
        if is_home(self.workdir):
            self.notes.append(
                f"{self.workdir} is not a project, so only the files that the script names are "
                "copied from it. To copy a whole project, run the command in its folder."
            )
        self.notes += [
            *files.list_notes(),
            *self._describe_outside_paths(files.outside[self.workdir]),
        ]

    def _choose_workdir(self, was_beside_script: bool) -> Path:
        """Return the working directory, or as in 0.9 the script's, if its files are only there."""
        here, beside = Path.cwd(), self._request.root
        if beside == here:
            return here
        only_here, only_beside = [], []
        for name in list_relative_paths(self.script, self._request.arguments):
            own, other = here / name, beside / name
            is_argument = any(name in word for word in self._request.arguments)
            if os.path.exists(own) and os.path.exists(other):
                if _differ(own, other) and (is_argument or not _uses_own_folder(self.script)):
                    raise ConfigError(
                        f"--hosts: {name} could mean {own} or {other}, since the script is outside "
                        "the working directory. Run the command in a folder above both, and name "
                        "the file from there."
                    )
            elif os.path.exists(own):
                only_here.append(name)
            elif os.path.exists(other) and (is_argument or not _uses_own_folder(self.script)):
                only_beside.append(name)
        if only_here and only_beside:
            raise ConfigError(
                f"--hosts: {only_here[0]} is in the working directory, but {only_beside[0]} is "
                f"only in {beside}. Run the command in a folder above both, and name them from "
                "there."
            )
        if only_here or not (only_beside or was_beside_script):
            return here
        if only_beside:
            self.notes.append(f"the script works in {beside}, because {only_beside[0]} is there.")
        return beside

    def _describe_outside_paths(self, named: list[Path]) -> Iterator[str]:
        inner = self.root, self.script.parent
        for path in named:
            if path not in self.listing and not any(map(path.is_relative_to, inner)):
                name = os.path.relpath(path)
                yield (
                    f"{name} is not copied, because it is outside {self.root}. If the script reads "
                    f"it, pass --include {name}, or use an absolute path that every machine has."
                )
        package = self._request.module.partition(".")[0]
        if package and self.script not in self.listing:
            yield f"{package} is not in {self.root}, so each host runs its own installation of it."

    def describe_copy(self) -> str:
        """Return a sentence on how much is copied."""
        files = [path for path, status in self.listing.items() if status is not None]
        own = [path for path in files if path.is_relative_to(self.root)]
        unit = "file" if len(files) == 1 else "files"
        size = f"{len(files):,} {unit}, {count_bytes(self.listing) / 1e6:,.1f} MB"
        return f"copying {name_entries(own, self.root) or 'nothing'} from {self.root} ({size})."

    def list_import_folders(self) -> list[Path]:
        """Return the folders that go in front of the hosts' PYTHONPATH.

        They are those of the project from which Python imports here, as after ``pip install -e``,
        and the place of its own packages if it declares any.
        """
        own_path = sys.path if sys.flags.safe_path else sys.path[1:]  # the first is offbeat's own
        folders = [Path(entry).resolve() for entry in own_path]
        for root in dict.fromkeys([self.root, self.workdir, self.script.parent]):
            folders += [folder for folder in (root / "src", root) if self._has_own_packages(folder)]
        has_files = {path.parent for path in self.listing}
        return [folder for folder in dict.fromkeys(folders) if folder in has_files]

    def _has_own_packages(self, folder: Path) -> bool:
        if folder not in self.listing or (folder / "__init__.py").exists():
            return False
        names = [path.parent.name for path in folder.glob("*/__init__.py")]
        places = [_find_package_folder(name) for name in names if name.isidentifier()]
        if folder in places:
            return True
        if folder.name != "src":
            return _read_project_name(folder) in names
        is_declared = any((folder.parent / name).exists() for name in PACKAGING_FILES)
        return is_declared and folder != self.script.parent


def _find_package_folder(name: str) -> Path | None:
    """Return the folder from which this process would import a package, without importing it."""
    try:
        spec = find_spec(name)
    except ValueError:  # a module that has been loaded without a spec
        return None
    return Path(spec.origin).resolve().parent.parent if spec and spec.origin else None


def _read_project_name(folder: Path) -> str:
    try:
        table = load_toml(folder / "pyproject.toml")
    except ConfigError:  # then nothing declares a package
        return ""
    return str(table.get("project", {}).get("name", "")).lower().replace("-", "_")


def _uses_own_folder(script: Path) -> bool:
    """Return whether a script may look for files beside itself, as Hydra does."""
    text = script.read_bytes()
    return b"__file__" in text or b"config_path" in text


def _differ(first: Path, second: Path) -> bool:
    if first.is_file() and second.is_file():
        return not filecmp.cmp(first, second, shallow=False)
    return not os.path.samefile(first, second)
