"""The files that an experiment reads: which they are, and what is in them.

An option that names files says so in its annotation (``registry.Reads``), and nowhere else is a
list of such options.  Runs, studies, peers, the doctor and deployments ask here.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from offbeat.core.errors import CodeForbidden, ConfigError, StorageError
from offbeat.core.logs import log
from offbeat.core.registry import OWN, OWN_ALONE, Change, Reads, Registry
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import TRACED, Fleet
from offbeat.workers.fleet.links import LINKS
from offbeat.workers.fleet.speeds import SPEEDS, TRACE_FILES
from offbeat.workers.tasks import TASKS
from offbeat.workers.tasks.torch.task_file import imported

CODE = Reads(files=imported)
PARTS = {"task": TASKS, "topology": TOPOLOGIES}  # beside the fleet's speeds
DIGEST_BYTES = 16


def rewritten(table: Mapping[str, Any], change: Change) -> dict[str, Any]:
    """An experiment's table, in which what names files is as ``change`` has it."""
    result = {key: _code(value, change) for key, value in table.items() if key != "files"}
    result |= {"files": table["files"]} if "files" in table else {}
    for key, registry in PARTS.items():
        if (given := result.get(key)) is None:
            continue
        several = isinstance(given, list)
        tables = [_rewrite_part(registry, one, change) for one in (given if several else [given])]
        result[key] = tables if several else tables[0]
    if "fleet" in result:
        result["fleet"] = _fleet(result["fleet"], change)
    return result


def _rewrite_part(registry: Registry, given: Any, change: Change) -> Any:
    try:
        return registry.rewritten(given, change)
    except CodeForbidden:  # only a user's file could say which of its options name files
        return given


def _code(value: Any, change: Change) -> Any:
    """``value``, in which files of parts of one's own, as ``mine.py:Name(lr=0.1)``, are changed."""
    if isinstance(value, Mapping):
        return {key: _code(one, change) for key, one in value.items()}
    if isinstance(value, list):
        return [_code(one, change) for one in value]
    if not isinstance(value, str) or ".py:" not in value:
        return value
    own = OWN_ALONE if OWN_ALONE.fullmatch(value) else OWN

    def changed(found: re.Match[str]) -> str:
        name = f"{change(found[1].strip(), CODE)}:{found[2]}"
        if "/" in name and not own.fullmatch(name):
            raise ConfigError(f'no text can name "{name}", for what is in its folder\'s name')
        return name

    return own.sub(changed, value)


def _fleet(given: Any, change: Change) -> Any:
    table = given
    if isinstance(given, str) and re.search(r"trace|links=graph", given):  # others take long
        try:
            table = {key: value for key, value in vars(Fleet.parse(given)).items() if value}
        except ConfigError:  # who builds it says why
            return given
        if "links" in table:
            table["links"] = table["links"].spec.table()
    if not isinstance(table, Mapping):
        return given
    parts = {"speeds": SPEEDS, "links": LINKS}
    named = {k: registry.rewritten(table[k], change) for k, registry in parts.items() if k in table}
    return given if all(table[k] == part for k, part in named.items()) else {**table, **named}


def absolute(text: str, reads: Reads) -> str:
    """``text`` with the whole path; one from a home folder stays, for there are several homes."""
    prefix, path = reads.parts(text)
    return text if path.startswith("~") else f"{prefix}{Path(path).resolve()}"


def locate(table: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the table of a file in ``folder``, with the paths that are relative to it made whole.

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
        if content(text, reads) != content(beside, reads):
            log.warning(
                '"%s" is read from the working directory, but %s has a different one. Write the '
                "whole path to use that.",
                path,
                folder,
            )
        return text

    table = dict(table)
    if isinstance(fleet := table.get("fleet"), str):  # building it would read its files
        if fleet.startswith(TRACED):
            path = change(fleet.removeprefix(TRACED).strip(), TRACE_FILES)
            table["fleet"] = f"{TRACED}{path}"
        elif (found := _fleet(options := Fleet.parse_options(fleet), change)) != options:
            table["fleet"] = found
    return rewritten(table, change)


def content(text: str, reads: Reads) -> str:
    """A digest of the files that ``text`` names: of their bytes, and of several the names there.

    Of one it is the ending, which says how it is read.

    Raises:
        StorageError: one of them cannot be read.
    """
    paths = reads.found(text)
    root = reads.root(text)
    several = len(paths) > 1
    names = [path.relative_to(root) if several else path.suffix for path in paths]
    digests = [f"{name} {digest(path)}" for name, path in zip(names, paths, strict=False)]
    return hashlib.blake2b("\n".join(digests).encode(), digest_size=DIGEST_BYTES).hexdigest()


def digest(path: Path) -> str:
    """Of a file's bytes, which are read again only where the file has changed."""
    try:
        state = path.stat()
        return _digest(path.absolute(), state.st_ino, state.st_size, state.st_mtime_ns)
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror})") from None


@lru_cache(maxsize=4096)
def _digest(path: Path, inode: int, size: int, mtime_ns: int) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(
            file, lambda: hashlib.blake2b(digest_size=DIGEST_BYTES)
        ).hexdigest()


def named(table: Mapping[str, Any]) -> dict[str, Reads]:
    """The texts in an experiment's table that name files."""
    marks: dict[str, Reads] = {}

    def note(text: str, reads: Reads) -> str:
        marks[text] = reads
        return text

    rewritten(table, note)
    return marks


def contents(table: Mapping[str, Any]) -> dict[str, str]:
    """What is in the files of an experiment's table: [files] of a run's experiment.toml."""
    return {text: content(text, reads) for text, reads in named(table).items()}


def check(table: Mapping[str, Any]) -> None:
    """Raise ConfigError where files hold something else than [files] of the table says."""
    recorded = table.get("files", {})
    if not isinstance(recorded, Mapping):
        raise ConfigError(f"files must be a table of paths and digests, not {recorded!r}")
    for text, reads in named(table).items() if recorded else ():
        there = text in recorded and reads.found(text)  # who reads it says that it is not
        if there and content(text, reads) != recorded[text]:
            raise ConfigError(
                f'"{text}" has other contents than when [files] was written; put them back, or '
                "say that they may differ: offbeat resume --changed, or a file without that line"
            )


def flat(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Dotted keys of nested tables, and what is no table.

    >>> dict(flat({"a": {"b": 1}, "c": [2]}))
    {'a.b': 1, 'c': [2]}
    """
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from flat(inner, f"{path}.{key}" if path else key)
    else:
        yield path, value


def differences(was: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """How two flat tables differ, in words; "" where they do not.

    >>> differences({"seed": 1, "algorithm.lr": 0.1}, {"seed": 2, "algorithm.lr": 0.1})
    'seed is 2, and was 1'
    """
    keys = [key for key in {**was, **now} if was.get(key) != now.get(key)]
    return "; ".join(f"{key} is {now.get(key)}, and was {was.get(key)}" for key in keys)
