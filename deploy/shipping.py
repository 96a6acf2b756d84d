"""Collects the files that a deployment copies to its machines, and checks that they suffice."""

import ast
import hashlib
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import chdir
from functools import partial
from importlib.metadata import distribution, packages_distributions
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Reads
from offbeat.runtime.experiment import code_files, files
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.launch.project.files import list_project_files
from offbeat.runtime.launch.project.script_files import name_entries
from offbeat.topologies.saved import PICKLE_SUFFIX, SAVED
from offbeat.workers.data import datasets, hub, plays
from offbeat.workers.tasks import TASKS
from offbeat.workers.tasks.torch.summary import INITIAL_MODEL
from offbeat.workers.tasks.torch.task_file import imported

SHIPPED = "files"  # the folder for the files that the experiment reads
DIGEST_LENGTH = 12  # characters in the name of a folder
PROVIDED = {"offbeat", "torch", "ray"}  # packages that the Dockerfile installs by itself


class Shipment:
    """The files of a deployment.

    Each file option gets a folder named by its digest, so that files left from an earlier
    deployment are never mistaken for it.

    Args:
        place: The folder of the shipped files on the machines.
        include: Further files and folders, which go beside the Python files that read them.

    Attributes:
        sources: Each path in the recipe's folder, and the local file to copy there.
        code: The local Python files that were added, without the modules that they import.

    Raises:
        ConfigError: One of ``include`` is missing, or is a secret key.
    """

    def __init__(self, place: str, include: Sequence[Path] = ()) -> None:
        self._place = place
        paths = (path.expanduser() for path in include)
        self._include = [str(path.parent.resolve() / path.name) for path in paths]
        found = list_project_files(include=self._include)
        self.included = sorted(filter(found.listing.get, found.listing))
        self.sources: dict[str, Path] = {}
        self.code: list[Path] = []
        self._configuration: list[Path] = []
        self._notes = found.list_notes()

    def find_configuration(self, script: Path, arguments: Sequence[str]) -> None:
        """Have ``add`` ship a script's configuration files, and the modules that they name."""
        script = script.parent.resolve() / script.name
        found = list_project_files(
            script, arguments, workdirs=[script.parent], include=self._include, with_data=False
        )
        paths = found.listing.keys() - {*imported(script), *self.included}
        self._configuration = sorted(filter(Path.is_file, paths))
        self._notes = found.list_notes() + [
            f"{os.path.relpath(path, script.parent)} is not copied, because it is outside "
            f"{script.parent}. If the script reads it, use an absolute path that every machine has."
            for path in found.outside[script.parent]
        ]
        if self._configuration:
            names = name_entries(self._configuration, script.parent)
            self._notes.append(f"shipped beside the script: {names}")
        for path in _list_relative_reads(script, self._configuration):
            self._notes.append(_describe_relative_read(script, path))

    def add(self, given: str, reads: Reads) -> str:
        """Add the files of an option's value, and return that value for the machines."""
        if not (paths := reads.found(given)):
            return given  # its reader reports the missing file
        prefix, path = reads.parts(given)
        root = reads.root(given)
        digest = files.hash_option(given, reads)
        if reads.files is imported:
            self.code.append(paths[0])
            if beside := self._find_beside(root):
                listing = [digest, *((name, files.hash_file(root / name)) for name in beside)]
                digest = hashlib.blake2b(repr(listing).encode()).hexdigest()
                paths += [root / name for name in beside]
        folder = digest[:DIGEST_LENGTH]
        if plays.holds_plays(root):  # the name says that the files hold windows of a text
            folder += f"/{plays.NAME}{datasets.COPY_SUFFIX}"
        elif reads is datasets.FILES and given in hub.KNOWN:  # the name implies the label column
            folder += f"/{given}{datasets.COPY_SUFFIX}"
        self.sources |= {f"{SHIPPED}/{folder}/{one.relative_to(root)}": one for one in paths}
        relative = Path(path).expanduser().absolute().relative_to(root)
        return f"{prefix}{Path(self._place, folder, relative)}"

    def _find_beside(self, root: Path) -> list[str]:
        """Return the included and configuration files that lie below ``root``, relative to it."""
        roots = root, root.resolve()
        further = *self.included, *self._configuration
        pairs = ((file, one) for file in further for one in roots if file.is_relative_to(one))
        return sorted({file.relative_to(one).as_posix() for file, one in pairs})

    def add_experiment(self, table: Mapping[str, Any]) -> dict[str, Any]:
        """Add the files that an experiment's table names, and return it with their new paths."""
        moved = files.rewrite_paths(table, self.add)
        graph = moved.get("topology")
        if isinstance(graph, dict) and graph.get("name") == SAVED:  # stored beside a run's settings
            moved["topology"] = graph | {"path": self.add(graph["path"], Reads())}
            if (function := Path(graph["path"]).with_suffix(PICKLE_SUFFIX)).is_file():
                self.sources[str(Path([*self.sources][-1]).with_suffix(PICKLE_SUFFIX))] = function
        moved.pop("files", None)  # its digests are listed under local paths
        return moved

    def check_included(self) -> None:
        """Raise ConfigError if an included file lies beside none of the Python files."""
        placed = {file.resolve() for file in self.sources.values()}
        for file in self.included:
            if file.resolve() not in placed:
                raise ConfigError(
                    f"--include: {file} is not in the folder of a task file or script. Move it "
                    "there, or copy it to the same path on every machine yourself."
                )

    def check_task(self, experiment: Experiment) -> None:
        """Build a user's task from its shipped files alone, and compare it with the original.

        Raises:
            ConfigError: It would fail on the machines, or differ between them.
        """
        table = {"task": experiment.table()["task"]}
        if not (named := code_files.list_worker_code(table)):
            return
        advice = (
            "Ship the data beside it with --include PATH, and open them relative to the file, as "
            'in Path(__file__).parent / "data.csv". Or use an absolute path that every machine has.'
        )
        with TemporaryDirectory(prefix="offbeat-") as folder, chdir(folder):
            staged = files.rewrite_paths(table, partial(self._stage, folder=Path(folder)))
            options = {"workers": experiment.fleet.workers, "seed": experiment.seed}
            try:
                task = make_part(TASKS, staged["task"], **options)
                found = code_files.summarize_file_task(task)
            except Exception as error:  # a user's code may raise anything
                raise ConfigError(
                    f"{named[0]} fails with only the files that would be shipped "
                    f"({type(error).__name__}: {error}). {advice}"
                ) from error
        for part, expected in code_files.summarize_file_task(experiment.task).items():
            is_compared = part != INITIAL_MODEL or experiment.topology is not None
            if is_compared and found[part] != expected:
                raise ConfigError(
                    f"{named[0]} builds other {part} from the files that would be shipped "
                    f"({found[part]}) than here ({expected}). Seed any random generator that it "
                    f"creates. {advice}"
                )

    def _stage(self, given: str, reads: Reads, folder: Path) -> str:
        """Lay out a Python file in ``folder`` as on the machines, and return its path there."""
        if reads.files is not imported:
            return given
        root = reads.root(given)
        copy = folder / SHIPPED / files.hash_option(given, reads)
        code = [file.relative_to(root).as_posix() for file in reads.found(given)]
        for name in {*code, *self._find_beside(root)}:
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            if name.endswith(".py"):  # through a link, it would find the original's folder
                shutil.copyfile(root / name, copy / name)
            elif not (copy / name).exists():
                (copy / name).symlink_to(root / name)
        return str(copy / code[0])

    def list_unshipped_names(self, script: Path) -> list[str]:
        """Return the files and folders beside ``script`` that its code names but that stay here."""
        shipped = {path for file in self.sources.values() for path in (file, *file.parents)}
        return [path.name for path in _list_named_neighbours(script) if path not in shipped]

    def check_script_paths(self, script: Path) -> None:
        """Raise ConfigError if ``script`` would look for included data in the working directory."""
        if paths := _list_relative_reads(script, self.included):
            raise ConfigError(_describe_relative_read(script, paths[0]))

    def describe_needs(self, is_script: bool) -> tuple[list[str], list[str]]:
        """Return the packages for an image, and notes on what the machines may still lack."""
        requirements, private = self.list_requirements()
        notes = [
            f"{package} was not installed from a package index. Install it on the machines; for an "
            "image, put its wheel into wheels/."
            for package in private
        ]
        if is_script and (left := ", ".join(self.list_unshipped_names(self.code[-1]))):
            notes.append(f"the script names {left}; to ship what it reads, use --include")
        return requirements, [*notes, *self._notes]

    def list_requirements(self) -> tuple[list[str], list[str]]:
        """Return the installed packages that the shipped code imports.

        Returns:
            Those that came from a package index, as "name==version", and the names of the others.
        """
        modules = set()
        for node in _walk_modules(file for path in self.code for file in imported(path)):
            if isinstance(node, ast.Import):
                modules |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                modules.add(node.module.partition(".")[0])
        modules -= sys.stdlib_module_names | PROVIDED
        providers = packages_distributions() if modules else {}
        pinned, private = [], []
        for name in sorted({name for module in modules for name in providers.get(module, ())}):
            installed = distribution(name)
            if installed.read_text("direct_url.json"):  # an index may have a stranger's namesake
                private.append(name)
            else:
                pinned.append(f"{name}=={installed.version.partition('+')[0]}")
        return pinned, private


def list_tracker_requirements(trackers: Iterable[str]) -> list[str]:
    """Return what offbeat's extras of these names install."""
    markers = {f"extra == {quote}{name}{quote}" for name in trackers for quote in "'\""}
    parts = (line.partition(";") for line in distribution("offbeat").requires or ())
    return [package.strip() for package, _, marker in parts if marker.strip() in markers]


def _list_relative_reads(script: Path, shipped: Iterable[Path]) -> list[Path]:
    """Return the ``shipped`` paths that ``script`` seems to look for in the working directory."""
    nodes = list(_walk_modules(imported(script)))
    if any(isinstance(node, ast.Name) and node.id == "__file__" for node in nodes):
        return []
    found_by_hydra = {  # which searches beside the script
        str(node.value.value).removeprefix("./").partition("/")[0]
        for node in nodes
        if isinstance(node, ast.keyword)
        and node.arg in ("config_path", "config_name")
        and isinstance(node.value, ast.Constant)
    }
    places = {path for file in shipped for path in (file, *file.parents)}
    return [
        path
        for path in _list_named_neighbours(script)
        if path.parent.resolve() / path.name in places and path.name not in found_by_hydra
    ]


def _describe_relative_read(script: Path, path: Path) -> str:
    return (
        f"{script.name} names {path.name} relative to the working directory, which is another on "
        f'the machines. Open Path(__file__).parent / "{path.name}" instead.'
    )


def _list_named_neighbours(script: Path) -> list[Path]:
    """Return the files and folders beside ``script`` that a string in its code starts with."""
    names = {
        node.value.removeprefix("./").partition("/")[0]
        for node in _walk_modules(imported(script))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    return sorted(path for path in script.parent.iterdir() if path.name in names)


def _walk_modules(paths: Iterable[Path]) -> Iterator[ast.AST]:
    """Yield the syntax nodes of Python files, or raise ConfigError for one that is not valid."""
    for path in paths:
        if path.suffix == ".py":  # not a compiled extension
            try:
                yield from ast.walk(ast.parse(path.read_bytes(), path))
            except (SyntaxError, ValueError) as error:
                raise ConfigError(f"{path} is not valid Python: {error}") from None
