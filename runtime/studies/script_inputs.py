"""Decides from the files that a script's run has read whether its result can be trusted.

A line's ``inputs`` has a digest for each of them. Their paths are relative to the script's folder
or to the current one if possible, so that a project can be moved with its results.
"""

import zipfile
from collections.abc import Collection, Sequence
from pathlib import Path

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
MAX_CHECKSUMS = 1000  # of one run's weights
KEEP_APART = (
    "Keep each run's checkpoints in its own folder, by an argument such as --save-dir {out}."
)


def describe_files(entries: Sequence[LogEntry], script: Path, folder: Path, began_ns: int) -> Line:
    """Return the ``inputs`` and ``outputs`` of a run that began at that time in that ``folder``."""

    def name_file(text: str) -> str:
        for base, prefix in ((script.parent, BESIDE_SCRIPT), (folder, "")):
            for spelling in (base, base.resolve()):
                if Path(text).is_relative_to(spelling):
                    return prefix + str(Path(text).relative_to(spelling))
        return text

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


def find_shared_checkpoint(entries: Sequence[LogEntry], since_ns: int | None) -> str | None:
    """Return a checkpoint that a run has started from, although the study's runs write it.

    That is the case if it has changed after it was loaded, or after the time ``since_ns``.
    """
    for entry in entries:
        if isinstance(entry, FileRead) and entry.is_before_training and entry.digest != MISSING:
            modified_ns = read_version(entry.path)[1]
            is_rewritten = modified_ns not in (0, entry.modified_ns)
            is_new = since_ns is not None and entry.modified_ns >= since_ns
            if (is_rewritten or is_new) and _is_checkpoint(entry.path):
                return entry.path
    return None


def _is_checkpoint(path: str) -> bool:
    return path.endswith(CHECKPOINT_SUFFIXES) or zipfile.is_zipfile(path)  # as torch.save writes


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
