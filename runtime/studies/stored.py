"""A study's folder, whichever release wrote it: its study.toml and its finished cells."""

from pathlib import Path

import tomli_w

from offbeat.core.atomic_files import write_atomically
from offbeat.runtime.experiment.loading import read_toml
from offbeat.runtime.formats.corrections import LAST_UNRECORDED_REVISION, list_corrections
from offbeat.runtime.formats.originals import keep_originals
from offbeat.runtime.formats.settings import migrate_study
from offbeat.runtime.formats.versions import FORMAT_KEY, STUDY_FORMAT, read_format
from offbeat.runtime.studies.lines import Done, Table

FILE = "study.toml"
FOLDERS = "runs"  # the subfolder with a run folder per cell, if they are kept
REVISION_KEY = "revision"
TUNED_METRIC_KEY = "tuned_metric"


def read_study_table(folder: Path) -> Table:
    """Return the folder's study.toml, with the revision that the study started with.

    Raises:
        StorageError: A later release wrote it.
    """
    table = read_toml(folder / FILE)
    if read_format(folder / FILE, table, "study", STUDY_FORMAT) == 1:
        table[REVISION_KEY] = LAST_UNRECORDED_REVISION
    migrate_study(table)
    return table


def write_study_table(folder: Path, table: Table) -> None:
    """Write study.toml in the current format, and keep one that an earlier release wrote."""
    path = folder / FILE
    if path.exists() and read_toml(path).get(FORMAT_KEY, 1) != STUDY_FORMAT:
        keep_originals(folder, [path])
    write_atomically(path, tomli_w.dumps({**table, FORMAT_KEY: STUDY_FORMAT}).encode())


def describe_corrected_cells(done: Done) -> list[str]:
    """Return a note for each correction that some of the finished cells predate."""
    counts: dict[str, int] = {}
    for line in done.values():
        for correction in list_corrections(line["settings"], line["revision"]):
            counts[correction.summary] = counts.get(correction.summary, 0) + 1
    return [
        f"{count:,} stored runs predate a correction: {summary}. They are kept as they are, and "
        "new runs follow the corrected rule. Use a new folder to run them all again."
        for summary, count in counts.items()
    ]
