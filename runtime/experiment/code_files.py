"""Lets separately started processes agree on a user's Python files, without sending any code.

A worker never runs a file because its server names it. Its operator names the worker's own copy,
and the server sends only digests. The copies may differ in their paths and line endings.

A worker compares the following with its server, or in gossip with its neighbours:

* The file, and the modules that it imports from its folder.
* The names and shapes of the trainable parameters; in gossip also their initial values.
* The frozen parameters, by a million of their values, up to rounding errors.
* With a server only: the number of training samples, and up to a million values from 128 of them,
  or from all of a ``TensorDataset``, up to rounding errors. A gossip worker that loads other data
  trains on its part of that.
"""

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import Any

from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.registry import Reads
from offbeat.runtime.experiment import files
from offbeat.workers.tasks import OWN_FILE, Task, TorchTask
from offbeat.workers.tasks.torch.summary import INITIAL_MODEL, summarize_task
from offbeat.workers.tasks.torch.task_file import imported

WORKER_PARTS = ("task", "work", "optimizer", "scheduler")  # the settings that a worker builds
MAIN = ""  # stands for the named file among its modules, since a copy may have another name
UTF8_MARK = b"\xef\xbb\xbf"


def list_code_files(table: Mapping[str, Any]) -> list[str]:
    """Return the paths of the Python files that an experiment's settings name."""
    named = files.find_file_options(table)
    return [path for path, reads in named.items() if reads.files is imported]


def list_worker_code(table: Mapping[str, Any]) -> list[str]:
    """Return the paths of the Python files that a worker of this experiment has to run."""
    return list_code_files({key: table[key] for key in WORKER_PARTS if key in table})


def hash_code(path: Path) -> dict[str, str]:
    """Return the digests of a Python file and of the modules that it imports from its folder."""
    path = path.expanduser().absolute()
    return {
        MAIN if module == path else module.relative_to(path.parent).as_posix(): _hash_source(module)
        for module in imported(path)
    }


def _hash_source(path: Path) -> str:
    try:
        source = path.read_bytes()
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None
    source = source.removeprefix(UTF8_MARK).replace(b"\r\n", b"\n")  # Python ignores both
    return hashlib.blake2b(source, digest_size=files.DIGEST_BYTES).hexdigest()


def hash_shared_option(text: str, reads: Reads) -> str:
    """Like ``files.hash_option``, but equal for all copies of a Python file that run alike."""
    if reads.files is not imported or not Path(text).expanduser().is_file():
        return files.hash_option(text, reads)
    listing = repr(sorted(hash_code(Path(text)).items()))
    return hashlib.blake2b(listing.encode(), digest_size=files.DIGEST_BYTES).hexdigest()


def summarize_file_task(task: Task) -> dict[str, str]:
    """Return a summary of the model and the data that a task file built; empty for other tasks."""
    if isinstance(task, TorchTask) and task.spec is not None and task.spec.name == OWN_FILE:
        return summarize_task(task)
    return {}


def describe_worker_code(table: Mapping[str, Any], task: Task) -> dict[str, Any]:
    """Return the tables that a server adds to its settings, for workers to check their files."""
    code = {path: hash_code(Path(path)) for path in list_worker_code(table)}
    return {"code": code, "built": summarize_file_task(task)} if code else {}


def adopt_local_code(table: Mapping[str, Any], local: Sequence[Path]) -> dict[str, Any]:
    """Return a server's settings with each of its Python files replaced by the copy in ``local``.

    Raises:
        ConfigError: A file has no copy, a copy differs, or the settings do not use it.
    """
    named = list_worker_code(table)
    if not named and not local:
        return dict(table)
    copies = _match_files(named, local, "the server's experiment")
    if missing := [Path(path).name for path in named if path not in copies]:
        flags = " ".join(f"--task {quote(Path(path).name)}" for path in named)
        raise ConfigError(
            f"{missing[0]} is a Python file, and settings from another machine may not run code "
            f"here. Copy it to this machine and name it: offbeat join ADDRESS {flags}"
        )
    for path, copy in copies.items():
        _check_copy(copy, path, table.get("code", {}).get(path, {}))
    parts = {key: table[key] for key in WORKER_PARTS if key in table}
    digests = {path: one for path, one in table.get("files", {}).items() if path not in copies}
    return {**table, **_replace_files(parts, copies), "files": digests}


def replace_code(table: Mapping[str, Any], local: Sequence[Path]) -> dict[str, Any]:
    """Return the table of an experiment file with ``local`` in place of the files that it names.

    Raises:
        ConfigError: The experiment has no use for one of ``local``.
    """
    options = files.find_file_options(table)
    named = [path for path, reads in options.items() if reads.files is imported]
    return _replace_files(table, _match_files(named, local, "the experiment"))


def _replace_files(table: Mapping[str, Any], copies: Mapping[str, Path]) -> dict[str, Any]:
    return files.rewrite_paths(table, lambda text, reads: str(copies.get(text, text)))


def _match_files(named: Sequence[str], local: Sequence[Path], owner: str) -> dict[str, Path]:
    """Pair the ``named`` paths with ``local`` files: by name, or else as the only ones left."""
    unused = [*dict.fromkeys(path.expanduser().resolve() for path in local)]
    copies = {}
    for path in named:
        if namesakes := [copy for copy in unused if copy.name == Path(path).name]:
            copies[path] = namesakes[0]
            unused.remove(namesakes[0])
    unmatched = [path for path in named if path not in copies]
    if len(unmatched) == len(unused) == 1:
        copies[unmatched[0]] = unused.pop()
    if unused:
        used = ", ".join(Path(path).name for path in named) or "no Python file"
        raise ConfigError(f"--task {unused[0]} is not used: {owner} names {used}. Remove the flag.")
    return copies


def _check_copy(copy: Path, original: str, expected: Mapping[str, str]) -> None:
    """Raise ConfigError unless ``copy`` and its modules have the ``expected`` digests."""
    found = hash_code(copy)
    for module in sorted({*found, *expected}):  # the file itself comes first
        if found.get(module) == expected.get(module):
            continue
        here = copy if module == MAIN else copy.parent / module
        there = original if module == MAIN else Path(original).parent / module
        if module not in found:
            problem = f"{here} is missing, and the server has {there}. Copy it here."
        elif module not in expected:
            problem = f"{here} is imported, but the server has no {there}. Remove it or copy it."
        else:
            problem = (
                f"{here} (digest {found[module][:8]}) differs from the server's {there} (digest "
                f"{expected[module][:8]}). Use the same version on both machines."
            )
        raise ConfigError(f"--task {copy.name}: {problem}")


def check_built_task(task: Task, expected: Mapping[str, str]) -> None:
    """Raise ConfigError unless a worker's ``task`` has the summary of the server's."""
    for part, found in summarize_file_task(task).items():
        if part != INITIAL_MODEL and found != expected.get(part):  # the server sends its model
            raise ConfigError(
                f"the task file builds other {part} here ({found}) than on the server "
                f"({expected.get(part)}). Copy the files that it reads, and seed any random "
                "generator that it creates."
            )
