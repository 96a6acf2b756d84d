"""The task ``torch``: a ``TorchTask`` built by a function in a user's Python file."""

import inspect
import logging
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from modulefinder import ModuleFinder
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, TypedDict, Unpack

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.imports import check_code
from offbeat.core.registry import NonNegativeInt, Reads
from offbeat.core.shared_options import Default, expand_options
from offbeat.core.user_code import CodeFolder, get_folder
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch import validation
from offbeat.workers.tasks.torch.clients import holds_clients
from offbeat.workers.tasks.torch.options import ComputeOptions, DataOptions
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task import TorchTask

log = logging.getLogger("offbeat")
OWN_FILE = "torch"  # the task that runs a file of the user's
SCRIPT_MODULE = "<run_path>"  # its ``__name__``
# Arguments of TorchTask that the file's function may return in a dict.
RETURNED_OPTIONS = {
    "test",
    "validation",
    "metrics",
    "better",
    "augment",
    "labels",
    "accuracy",
    "target",
    "collate",
    "eval_collate",
    "buffers",
    "stateful_buffers",
    "compile",
}


class _ImportScanner(ModuleFinder):
    """A ``ModuleFinder`` that also follows packages without ``__init__.py``; the base crashes."""

    def import_module(self, partname: str, fqname: str, parent: Any) -> Any:
        search = self.path if parent is None else parent.__path__
        spec = PathFinder.find_spec(partname, search) if search else None
        if spec is None or spec.origin is not None:
            return super().import_module(partname, fqname, parent)
        package: Any = self.add_module(fqname)
        package.__path__ = [str(Path(folder, partname)) for folder in search]
        if parent is not None:
            setattr(parent, partname, package)
        return package


def _run_script(folder: CodeFolder, path: Path) -> dict[str, Any]:
    """Run a task file and return its globals. It leaves no module behind, like ``runpy``."""
    module = ModuleType(SCRIPT_MODULE)
    module.__file__ = str(path)
    outer = sys.modules.get(SCRIPT_MODULE)  # of a task file that loads this one
    program = sys.argv[0]
    sys.modules[SCRIPT_MODULE] = module
    sys.argv[0] = str(path)
    try:
        folder.run_file(path, module)
    finally:
        sys.argv[0] = program
        sys.modules.pop(SCRIPT_MODULE, None)
        if outer is not None:
            sys.modules[SCRIPT_MODULE] = outer
    return vars(module)


def imported(path: Path) -> list[Path]:
    """Return a Python file and the modules that it imports from its own directory."""
    finder = _ImportScanner([str(path.parent)])
    with suppress(SyntaxError):  # reported when the file is run
        finder.run_script(str(path))
    places = (getattr(part, "__file__", None) for part in finder.modules.values())
    folders = {Path(place) for place in places if place is not None}
    return [path, *sorted(folders - {path})]


class LoaderOptions(TypedDict, total=False):
    """How batches are loaded."""

    num_workers: Annotated[
        NonNegativeInt | None,
        Default(
            None,
            "Number of processes that load batches in the background, for each process of the "
            "run. It does not change the results, and may differ when a run is resumed.",
        ),
    ]


class FileOptions(DataOptions, LoaderOptions, ComputeOptions):
    """The arguments of ``TorchTask`` that are set in the task's spec, and not in the file."""


@TASKS.register(OWN_FILE)
@expand_options
def torch_file(
    file: Annotated[str, Reads(files=imported)],
    *,
    make: str = "make",
    **options: Unpack[FileOptions],
) -> TorchTask:
    """Any torch module on any data set, built by a function in your Python file.

    Args:
        file: The Python file to run. It may import modules beside it. Those files are part of
            the run's identity and are deployed with it. Data that they open are deployed with
            ``--include``.
        make: The name of a function in the file. It is called without arguments, with torch,
            NumPy and Python's random seeded by ``seed``. It returns (module, loss, dataset),
            optionally followed by a dict with any of the ``TorchTask`` arguments test,
            validation, metrics, better, augment, labels, accuracy, target, collate, eval_collate,
            buffers, stateful_buffers and compile.
        workers: Number of workers. If ``make`` returns one data set per client, their number.
        seed: Seeds ``make``, the partition, the batches and the model's random draws.

    Raises:
        ConfigError: The function is missing, or returns something else.
    """
    path = Path(file).expanduser()
    check_code(path)
    folder = get_folder(path.resolve().parent)
    with generators(devices.found("cpu")) as seeding:
        seeding(options["seed"])
        names = _run_script(folder, path)
    if not callable(names.get(make)):
        known = [name for name, value in names.items() if callable(value) and name[0] != "_"]
        raise ConfigError(
            f'task "{OWN_FILE}": {path} has no function "{make}"{suggest_name(make, known)}'
        )
    with folder.running(), generators(devices.found("cpu")) as seeding:
        seeding(options["seed"])
        parts = names[make]()
    returned = parts[3] if isinstance(parts, tuple) and len(parts) == 4 else {}
    if not isinstance(parts, tuple) or len(parts) not in (3, 4) or not isinstance(returned, dict):
        raise ConfigError(
            f'task "{OWN_FILE}": {make}() in {path} returned {type(parts).__name__}, not '
            "(module, loss, dataset)"
        )
    unknown = returned.keys() - RETURNED_OPTIONS
    misplaced = unknown & inspect.signature(torch_file).parameters.keys()
    if misplaced:
        name = min(misplaced)
        raise ConfigError(
            f'task "{OWN_FILE}": {make}() in {path} returned "{name}", which is an option of the '
            f'task. Set it there instead: {OWN_FILE}("{file}", {name}={returned[name]!r}).'
        )
    if unknown:
        raise ConfigError(
            f'task "{OWN_FILE}": {make}() in {path} returned the unknown "{min(unknown)}"'
            f"{suggest_name(min(unknown), RETURNED_OPTIONS)}; "
            f"known: {', '.join(sorted(RETURNED_OPTIONS))}"
        )
    validation.check_module(parts[0])
    made_on = devices.list_module_devices(parts[0])
    if options["device"] == "cpu" and (others := [name for name in made_on if name != "cpu"]):
        log.warning(
            f'task "{OWN_FILE}": {make}() in {path} put the model on {others[0]}, but the task\'s '
            f'device is "cpu", so it is moved to the CPU. To compute on {others[0]}, use '
            f'{OWN_FILE}("{file}", device="{others[0]}").'
        )
    arguments = {**returned, **options}
    if holds_clients(parts[2], returned.get("target"), returned.get("collate")):
        arguments["workers"] = None
    return TorchTask(*parts[:3], **arguments)
