"""A torch task that a Python file of the user's makes."""

import inspect
import runpy
from contextlib import suppress
from importlib.machinery import PathFinder
from modulefinder import ModuleFinder
from pathlib import Path
from typing import Annotated, Any, Literal

from offbeat.core.errors import ConfigError, check_code, nearest
from offbeat.core.registry import Count, Fraction, Reads, Seed
from offbeat.core.user_code import get_folder
from offbeat.workers.tasks.contract import TASKS
from offbeat.workers.tasks.shards import BatchSize, Mean, Sampling
from offbeat.workers.tasks.torch import device as devices
from offbeat.workers.tasks.torch.samples import generators
from offbeat.workers.tasks.torch.task import TorchTask

__all__ = ["imported", "torch_file"]

OWN_FILE = "torch"  # the task that runs a file of the user's
# Arguments of TorchTask that the file's function may return in a dict.
MADE = {
    "test",
    "metrics",
    "augment",
    "labels",
    "accuracy",
    "target",
    "collate",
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


def imported(path: Path) -> list[Path]:
    """A Python file, and what it imports from beside it; what they open besides is not known."""
    finder = _ImportScanner([str(path.parent)])
    with suppress(SyntaxError):  # told when it is run
        finder.run_script(str(path))
    places = (getattr(part, "__file__", None) for part in finder.modules.values())
    folders = {Path(place) for place in places if place is not None}
    return [path, *sorted(folders - {path})]


@TASKS.register(OWN_FILE)
def torch_file(
    file: Annotated[str, Reads(files=imported)],
    *,
    make: str = "make",
    workers: Count = 10,
    partition: str = "iid",
    mean: Mean = "workers",
    batch: BatchSize = 32,
    accumulate: Count | None = None,
    sampling: Sampling = "replacement",
    holdout: Fraction = 0.0,
    autocast: Literal["bfloat16"] | None = None,
    recompute_buffers: bool | None = None,
    seed: Seed = 0,
    device: str = "cpu",
) -> TorchTask:
    """Any torch module on any dataset, made by a Python file of yours; see ``TorchTask``.

    Args:
        file: of Python, which is run; its imports are looked for beside it, too. They are part of
            what a run is known by, and deployed with it; data that it opens by itself is not.
        make: a function there, called without arguments when torch, numpy and Python's random
            are seeded with ``seed``; it returns (module, loss, dataset), optionally followed by a
            dict with any of test, metrics, augment, labels, accuracy, target, collate, buffers,
            stateful_buffers and compile.
        workers, partition, mean, batch, accumulate, sampling, holdout, autocast,
            recompute_buffers, seed, device: see ``TorchTask``.
    """
    path = Path(file).expanduser()
    check_code(path)
    folder = get_folder(path.resolve().parent)
    with folder.running(), generators(devices.found("cpu")) as seeding:
        seeding(seed)
        names = runpy.run_path(str(path), {"__builtins__": folder.builtins})
    if not callable(names.get(make)):
        known = [name for name, value in names.items() if callable(value) and name[0] != "_"]
        raise ConfigError(
            f'task "{OWN_FILE}": {path} has no function "{make}"{nearest(make, known)}'
        )
    with folder.running(), generators(devices.found("cpu")) as seeding:
        seeding(seed)
        parts = names[make]()
    options = parts[3] if isinstance(parts, tuple) and len(parts) == 4 else {}
    if not isinstance(parts, tuple) or len(parts) not in (3, 4) or not isinstance(options, dict):
        raise ConfigError(
            f'task "{OWN_FILE}": {make}() in {path} answered {type(parts).__name__}, not '
            "(module, loss, dataset)"
        )
    if misplaced := (options.keys() - MADE) & inspect.signature(torch_file).parameters.keys():
        name = min(misplaced)
        raise ConfigError(
            f'task "{OWN_FILE}": {make}() in {path} returned "{name}", which is an option of the '
            f'task. Set it there instead: {OWN_FILE}("{file}", {name}={options[name]!r}).'
        )
    if unknown := options.keys() - MADE:
        raise ConfigError(
            f'task "{OWN_FILE}": {make}() in {path} answered the unknown "{min(unknown)}"'
            f"{nearest(min(unknown), MADE)}; known: {', '.join(sorted(MADE))}"
        )
    return TorchTask(
        *parts[:3],
        **options,
        workers=workers,
        partition=partition,
        mean=mean,
        batch=batch,
        accumulate=accumulate,
        sampling=sampling,
        holdout=holdout,
        autocast=autocast,
        recompute_buffers=recompute_buffers,
        seed=seed,
        device=device,
    )
