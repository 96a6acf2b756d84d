"""Finds the files that an experiment reads, resolves their paths and hashes their contents.

An option that refers to files is marked with ``Reads`` in its annotation; there is no other list
of such options. Runs, studies, peers, the doctor and deployments all use this module.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from offbeat.core.errors import CodeForbidden, ConfigError, StorageError
from offbeat.core.logs import log
from offbeat.core.registry import (
    FILE_REFERENCE,
    WHOLE_FILE_REFERENCE,
    PathRewriter,
    Reads,
    Registry,
)
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import TRACE_PREFIX, Fleet, expand_file_spec
from offbeat.workers.fleet.fleet_file import FILE_KEY
from offbeat.workers.fleet.links import LINKS
from offbeat.workers.fleet.speeds import SPEEDS, TRACE_FILES
from offbeat.workers.tasks import TASKS
from offbeat.workers.tasks.torch.task_file import imported

CODE = Reads(files=imported)
PARTS = {"task": TASKS, "topology": TOPOLOGIES}  # the fleet may refer to files too
DIGEST_BYTES = 16


def rewrite_paths(table: Mapping[str, Any], change: PathRewriter) -> dict[str, Any]:
    """Return an experiment's table with ``change`` applied to every path in it."""
    result = {key: _rewrite_code(value, change) for key, value in table.items() if key != "files"}
    result |= {"files": table["files"]} if "files" in table else {}
    for key, registry in PARTS.items():
        if (given := result.get(key)) is None:
            continue
        if isinstance(given, list):
            result[key] = [_rewrite_part(registry, one, change) for one in given]
        else:
            result[key] = _rewrite_part(registry, given, change)
    if "fleet" in result:
        result["fleet"] = _rewrite_fleet(result["fleet"], change)
    return result


def _rewrite_part(registry: Registry, given: object, change: PathRewriter) -> object:
    try:
        return registry.rewritten(given, change)
    except CodeForbidden:  # only a user's file could say which of its options name files
        return given


def _rewrite_code(value: object, change: PathRewriter) -> object:
    """Apply ``change`` to the Python files in references such as ``mine.py:Name(lr=0.1)``."""
    if isinstance(value, Mapping):
        return {key: _rewrite_code(one, change) for key, one in value.items()}
    if isinstance(value, list):
        return [_rewrite_code(one, change) for one in value]
    if not isinstance(value, str) or ".py:" not in value:
        return value
    pattern = WHOLE_FILE_REFERENCE if WHOLE_FILE_REFERENCE.fullmatch(value) else FILE_REFERENCE

    def changed(found: re.Match[str]) -> str:
        name = f"{change(found[1].strip(), CODE)}:{found[2]}"
        if "/" in name and not pattern.fullmatch(name):
            raise ConfigError(
                f'"{name}" cannot be written in a spec string; move the file to a folder '
                "whose name has no quotes, commas, colons or equals signs"
            )
        return name

    return pattern.sub(changed, value)


def _rewrite_fleet(given: object, change: PathRewriter) -> object:
    """Apply ``change`` to the files that a fleet's spec string or table names."""
    table = given = expand_file_spec(given)
    # Building a fleet is slow, so do it only if it may refer to files.
    if isinstance(given, str) and re.search(r"trace|links=graph", given):
        try:
            table = {key: value for key, value in vars(Fleet.parse(given)).items() if value}
        except ConfigError:  # reported when the experiment is built
            return given
        if "links" in table:
            table["links"] = table["links"].spec.table()
    if not isinstance(table, Mapping):
        return given
    parts = {"speeds": SPEEDS, "links": LINKS}
    named = {k: registry.rewritten(table[k], change) for k, registry in parts.items() if k in table}
    if isinstance(table.get(FILE_KEY), str | Path):
        named[FILE_KEY] = change(str(table[FILE_KEY]), Reads())
    return given if all(table[k] == part for k, part in named.items()) else {**table, **named}


def make_absolute(text: str, reads: Reads) -> str:
    """Make the path in ``text`` absolute. One that starts with ~ stays, as homes differ by host."""
    prefix, path = reads.parts(text)
    return text if path.startswith("~") else f"{prefix}{Path(path).resolve()}"


def resolve_relative_paths(table: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the table of a file in ``folder``, with paths relative to that folder made absolute.

    A path that exists in the working directory still means that file.
    """

    def change(text: str, reads: Reads) -> str:
        prefix, path = reads.parts(text)
        if path.startswith(("/", "~")) or folder.resolve() == Path.cwd():
            return text
        beside = f"{prefix}{folder.resolve() / path}"
        if not reads.found(beside):
            return text
        if not reads.found(text):
            return beside
        if hash_option(text, reads) != hash_option(beside, reads):
            log.warning(
                '"%s" is read from the working directory, but %s has a different one. Write the '
                "full path to use that.",
                path,
                folder,
            )
        return text

    table = dict(table)
    if isinstance(fleet := table.get("fleet"), str):  # building it would read its files
        if fleet.startswith(TRACE_PREFIX):
            path = change(fleet.removeprefix(TRACE_PREFIX).strip(), TRACE_FILES)
            table["fleet"] = f"{TRACE_PREFIX}{path}"
        elif (found := _rewrite_fleet(options := Fleet.parse_options(fleet), change)) != options:
            table["fleet"] = found
    return rewrite_paths(table, change)


def hash_option(text: str, reads: Reads) -> str:
    """Return a digest of the files that an option's value refers to.

    It covers their bytes and their relative names; for a single file only the suffix, which
    determines
    how it is read.

    Raises:
        StorageError: A file cannot be read.
    """
    paths = reads.found(text)
    root = reads.root(text)
    several = len(paths) > 1
    names = [path.relative_to(root) if several else path.suffix for path in paths]
    digests = [f"{name} {hash_file(path)}" for name, path in zip(names, paths, strict=False)]
    return hashlib.blake2b("\n".join(digests).encode(), digest_size=DIGEST_BYTES).hexdigest()


def hash_file(path: Path) -> str:
    """Return a digest of a file's bytes. It is cached until the file changes."""
    try:
        state = path.stat()
        return _hash_file(path.absolute(), state.st_ino, state.st_size, state.st_mtime_ns)
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None


@lru_cache(maxsize=4096)
def _hash_file(path: Path, inode: int, size: int, mtime_ns: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(
            file, lambda: hashlib.blake2b(digest_size=DIGEST_BYTES)
        ).hexdigest()


def find_file_options(table: Mapping[str, Any]) -> dict[str, Reads]:
    """Return the values in an experiment's table that refer to files, each with its marker."""
    marks: dict[str, Reads] = {}

    def note(text: str, reads: Reads) -> str:
        marks[text] = reads
        return text

    rewrite_paths(table, note)
    return marks


def hash_file_options(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the digest of each file option: the [files] table of a run's experiment.toml."""
    return {text: hash_option(text, reads) for text, reads in find_file_options(table).items()}


def check_digests(table: Mapping[str, Any]) -> None:
    """Raise ConfigError if a file differs from its digest in the table's [files]."""
    recorded = table.get("files", {})
    if not isinstance(recorded, Mapping):
        raise ConfigError(f"files must be a table of paths and digests, not {recorded!r}")
    for text, reads in find_file_options(table).items() if recorded else ():
        exists = text in recorded and reads.found(text)  # its reader reports a missing file
        if exists and hash_option(text, reads) != recorded[text]:
            raise ConfigError(
                f'"{text}" has other contents than when [files] was written; restore them, or '
                "accept the change: offbeat resume --changed, or remove that line from [files]"
            )


def flatten(value: object, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of each leaf of nested tables.

    >>> dict(flatten({"a": {"b": 1}, "c": [2]}))
    {'a.b': 1, 'c': [2]}
    """
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from flatten(inner, f"{path}.{key}" if path else key)
    else:
        yield path, value


def describe_differences(was: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Describe how two flattened tables differ; "" if they do not.

    >>> describe_differences({"seed": 1, "algorithm.lr": 0.1}, {"seed": 2, "algorithm.lr": 0.1})
    'seed is 2, and was 1'
    """
    keys = [key for key in {**was, **now} if was.get(key) != now.get(key)]
    return "; ".join(f"{key} is {now.get(key)}, and was {was.get(key)}" for key in keys)
