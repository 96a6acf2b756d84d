"""Migrations of a run folder's experiment.toml, and of a study's study.toml.

A migration states explicitly what an earlier release implied, so that the experiment is built as
it was then, and stays so when the file is written again in the current format.
"""

from copy import deepcopy
from pathlib import Path
from typing import Any

from offbeat.core import input_rules
from offbeat.runtime.formats.versions import FORMAT_KEY, RUN_FORMAT, read_format

Table = dict[str, Any]


def upgrade_settings(path: Path, stored: Table) -> Table:
    """Return the table of the experiment.toml at ``path`` in the current format.

    Raises:
        StorageError: A later release wrote it.
    """
    found = read_format(path, stored, "run folder", RUN_FORMAT)
    table = deepcopy(stored)
    table.pop(FORMAT_KEY, None)
    migrate_settings(table, found)
    if isinstance(engine := table.get("engine"), dict) and engine.get("name") == "zmq":
        engine.pop("metrics", None)  # an address, which is now given by --metrics
    return table


def _keep_drift_uncorrected(table: Table) -> None:
    """Up to release 0.10 that was the default, which a run keeps if it can have no correction."""
    method, work, optimizer = (table.get(key) for key in ("algorithm", "work", "optimizer"))
    if isinstance(method, dict) and method.get("name") == "delayed-nesterov-auto":
        is_plain = not isinstance(work, dict) or (
            work.get("name") in ("local-steps", "python:LocalSteps") and "epochs" not in work
        )
        name = str(optimizer.get("name")) if isinstance(optimizer, dict) else ""
        if not is_plain or name.lower().endswith(("lbfgs", "sparseadam")):
            method.setdefault("correct_drift", False)


def migrate_study(table: Table) -> None:
    """Convert a study.toml's target, in place, if it has its metric and level under two keys."""
    target = table.get("target")
    if isinstance(target, dict) and "level" in target:
        table["target"] = {target.get("metric", "loss"): target["level"]}


def migrate_settings(table: Table, found: int) -> None:
    """Convert a table of format ``found`` to the current format, in place."""
    for version in range(found, RUN_FORMAT):
        MIGRATIONS[version](table)


def stamp_settings(text: str) -> str:
    """Return an experiment's TOML text as a run folder stores it, with the format version."""
    return f"{FORMAT_KEY} = {RUN_FORMAT}\n{text}"


def _upgrade_1_to_2(table: Table) -> None:
    """Format 1 is that of both 0.1 releases."""
    # A torch task computed on one thread and evaluated on all its data.
    table.setdefault("execution", {"path": "legacy"})
    # Nodes were numbered in insertion order, and sites were paired by position.
    table.setdefault(input_rules.KEY, input_rules.LEGACY)
    # Optimiser moments always travelled with each result.
    table["record"].setdefault("moments", True)
    # ``stop.loss`` was the level of whichever metric ``stop.metric`` named.
    stop = table.get("stop", {})
    metric = stop.pop("metric", "loss")
    if "loss" in stop:
        stop[metric] = stop.pop("loss")


def _upgrade_2_to_3(table: Table) -> None:
    """Format 2 is that of 0.2 to 0.10, which read some tables that are now refused."""
    if table.get("files"):
        table.setdefault(input_rules.KEY, input_rules.GUESSING)
    _keep_drift_uncorrected(table)


def _upgrade_3_to_4(table: Table) -> None:
    """Format 3 is that of 0.11, which misread some tables."""
    if table.get("files"):
        table.setdefault(input_rules.KEY, input_rules.LENIENT)


MIGRATIONS = {1: _upgrade_1_to_2, 2: _upgrade_2_to_3, 3: _upgrade_3_to_4}
