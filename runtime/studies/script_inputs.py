"""Decides from the files that a script's run has read whether its result can be trusted.

A line's ``inputs`` has a digest for each of them. Their paths are relative to the script's folder
or to the current one if possible, so that a project can be moved with its results.
"""

import re
import zipfile
from collections.abc import Collection, Sequence
from pathlib import Path

from offbeat.runtime.launch.project_view import ProjectView
from offbeat.runtime.launch.script_log import (
    MISSING,
    FileRead,
    FileWritten,
    LogEntry,
    WeightsSeen,
    read_version,
)
from offbeat.runtime.studies.lines import Line

BESIDE_SCRIPT = "{script}/"
SETTINGS_SUFFIXES = (".py", ".toml", ".yaml", ".yml", ".json", ".ini", ".cfg", ".gin", ".env")
CHECKPOINT_SUFFIXES = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp")
DUMP_SUFFIXES = (".pkl", ".pickle", ".npy")  # data, unless a run goes on to write them
DATA_SUFFIXES = (*DUMP_SUFFIXES, ".npz", ".zip")
MAX_CHECKSUMS = 1000  # of one run's weights
KEEP_APART = (
    "Keep each run's checkpoints in its own folder, by an argument such as --save-dir {out}."
)


def describe_files(
    entries: Sequence[LogEntry],
    script: Path,
    folder: Path,
    began_ns: int,
    view: ProjectView | None = None,
) -> Line:
    """Return the ``inputs`` and ``outputs`` of a run that began at that time in that ``folder``.

    What it has written in its ``view`` is no output, since no other run sees it.
    """

    def name_file(text: str) -> str:
        path = Path(text) if view is None else view.find_original(text)
        for base, prefix in ((script.parent, BESIDE_SCRIPT), (folder, "")):
            for spelling in (base, base.resolve()):
                if path.is_relative_to(spelling):
                    return prefix + str(path.relative_to(spelling))
        return str(path)

    outputs = {entry.path for entry in entries if isinstance(entry, FileWritten)}
    reads = [entry for entry in reversed(entries) if isinstance(entry, FileRead)]
    first_reads = {read.path: read for read in reads}
    first_reads |= {read.path: read for read in reads if read.digest != MISSING}
    for read in reads:
        if read.is_writable and read_version(read.path) != (read.digest, read.modified_ns):
            outputs.add(read.path)
    inputs = {}
    for path, read in sorted(first_reads.items()):
        digest, modified_ns = read_version(path)
        is_removed = digest == MISSING != read.digest
        if is_removed or (modified_ns >= began_ns and _is_binary(path)):  # nobody edits those
            outputs.add(path)
        elif path not in outputs and path.isprintable():
            inputs[name_file(path)] = read.digest
            if view is not None and view.contains(path) and modified_ns >= began_ns:
                # A subprocess has made it. Another run is due if the project's own file changes.
                inputs[name_file(path)] = read_version(view.find_original(path))[0]
    outputs = {path for path in outputs if view is None or not view.contains(path)}
    kept = sorted(path for path in outputs if path.isprintable() and Path(path).exists())
    return {"inputs": inputs, "outputs": list(map(name_file, kept))}


def locate_file(name: str, script: str) -> Path:
    """Return the path of an input or an output of a run of ``script``."""
    if name.startswith(BESIDE_SCRIPT):
        return Path(script).expanduser().parent / name.removeprefix(BESIDE_SCRIPT)
    return Path(name)


def describe_weights(entries: Sequence[LogEntry], seed: int) -> Line:
    """Return a run's ``weights``: their number, and checksums of the first and of later ones."""
    seen = [entry for entry in entries if isinstance(entry, WeightsSeen)]
    first = next((entry for entry in seen if entry.is_first), None)
    if first is None:
        return {}
    later = dict.fromkeys(entry.checksum for entry in seen if entry.checksum != first.checksum)
    trained = list(later)[-MAX_CHECKSUMS:]
    weights = {"size": first.size, "seed": seed, "first": first.checksum, "trained": trained}
    return {"weights": weights}


def _is_binary(path: str) -> bool:
    with open(path, "rb") as file:
        return b"\0" in file.read(1024)


def list_loaded_checkpoints(entries: Sequence[LogEntry]) -> list[FileRead]:
    """Return the files that a run has read before it trained, and that may be checkpoints."""
    reads = (entry for entry in entries if isinstance(entry, FileRead))
    early = (read for read in reads if read.is_before_training and read.digest != MISSING)
    return [read for read in early if _is_checkpoint(read.path)]


def _is_checkpoint(path: str) -> bool:
    has_suffix = path.endswith(CHECKPOINT_SUFFIXES + DUMP_SUFFIXES)
    return has_suffix or zipfile.is_zipfile(path)  # as torch.save writes


def find_shared_checkpoint(loaded: Sequence[FileRead], since_ns: int | None) -> str | None:
    """Return a checkpoint that a run has started from, although the study's runs write it.

    That is the case if it has changed after it was loaded, or after the time ``since_ns``.
    """
    for read in loaded:
        is_rewritten = read_version(read.path)[1] not in (0, read.modified_ns)
        is_new = since_ns is not None and read.modified_ns >= since_ns
        if (is_rewritten or is_new) and not read.path.endswith(DUMP_SUFFIXES):
            return read.path
    return None


def find_continued_checkpoint(
    loaded: Sequence[FileRead], written: Sequence[Path], arguments: Sequence[str]
) -> str | None:
    """Return a checkpoint that a run has loaded and then continued, as epoch-3.pt by epoch-4.pt.

    Pretrained weights and data are not written again. A run may also continue a checkpoint that
    its ``arguments`` name, unless it overwrites that.
    """
    series = {re.sub(r"\d+", "0", str(path)) for path in written}
    for read in loaded:
        path = Path(read.path)
        names = [name for name in (path.name, path.parent.name) if re.search(r"\d", name)]
        is_named = any(word.rstrip("/").endswith(tuple(names)) for word in arguments)
        if path in written or (re.sub(r"\d+", "0", read.path) in series and not is_named):
            return read.path
    return None


class InputChecker:
    """Compares lines with the files as they are now, except with the ``outputs`` of any run."""

    def __init__(self, outputs: Collection[str]) -> None:
        self._outputs = outputs
        self._digests: dict[Path, str] = {}

    def list_changed(self, line: Line, script: str) -> list[str]:
        """Return the files that have changed since a run of ``script`` has read them."""
        changed = []
        for name, digest in line.get("inputs", {}).items():
            path = locate_file(name, script)
            if path not in self._digests:
                self._digests[path] = read_version(path)[0]
            if name not in self._outputs and self._digests[path] != digest:
                changed.append(str(path))
        return changed
