"""Checks that a run folder can be resumed, and keeps earlier records from being overwritten."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.text_files import read_text
from offbeat.core.toml_files import load_toml
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.loading import TRAINING_LOOP
from offbeat.runtime.experiment.settings import Record
from offbeat.runtime.formats import defaults
from offbeat.runtime.formats.corrections import LAST_UNRECORDED_REVISION, REVISION
from offbeat.runtime.formats.identity import drop_derived_total, upgrade_identity
from offbeat.runtime.formats.originals import keep_originals
from offbeat.runtime.formats.settings import upgrade_settings
from offbeat.runtime.formats.versions import RUN_FORMAT, read_format
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.data_check import check_same_data
from offbeat.runtime.run.loop_folder import refuse_loop_folder
from offbeat.runtime.run.records import verify_prefix

LAST_KEY = [*vars(Record())][-1]  # the last key of a stored experiment.toml, which shows truncation


def check_complete(path: Path) -> None:
    """Raise ConfigError if a run folder's experiment.toml is truncated or was written by hand."""
    table = {}
    try:
        text = read_text(path)
        table = load_toml(path)
        read_format(path, table, "run folder", RUN_FORMAT)  # a later release may end it otherwise
        ends = table["record"].keys() | {text[-1:]}
    except OSError, ValueError, KeyError, AttributeError:
        ends = set()
    if not {"\n", LAST_KEY} <= ends:
        if TRAINING_LOOP in table:
            refuse_loop_folder(path.parent)
        raise ConfigError(
            f"{path}: is truncated, or was written by hand: it does not end as a run's file does; "
            "restore it, or start a new run with it"
        )


def read_original_rules(folder: Path) -> dict[str, Any]:
    """Return the settings with which a file is read as it was when its run in ``folder`` started.

    They are the defaults and the input rules of that release; none for a folder without a run.
    """
    path = folder / "experiment.toml"
    if not path.is_file():
        return {}
    stored = load_toml(path)
    if "record" not in stored:  # the user's own file, which no run has written
        return {}
    table = upgrade_settings(path, stored)
    rules = table.get(input_rules.KEY)
    original: dict[str, Any] = {} if rules is None else {input_rules.KEY: rules}
    if not table["record"].get("moments", True):  # the default from 0.2 to 0.10
        original["record.moments"] = False
    if rules != input_rules.LEGACY:  # no other default has changed since 0.2
        return original
    if checkpoint.has_checkpoint(folder / "checkpoint"):
        revision = checkpoint.read(folder / "checkpoint")[0]["revision"]
    elif read_format(path, stored, "run folder", RUN_FORMAT) == 1:
        revision = LAST_UNRECORDED_REVISION
    else:
        revision = REVISION
    return original | ({defaults.KEY: "0.1"} if revision <= LAST_UNRECORDED_REVISION else {})


def check_matches_checkpoint(
    folder: Path,
    state: Mapping[str, Any],
    experiment: Experiment,
    *,
    changed: bool = False,
    ignored: str | tuple[str, ...] = "stop.",
) -> None:
    """Raise ConfigError if ``experiment`` differs from the one that wrote a checkpoint.

    Args:
        folder: The run folder, for the message.
        state: The checkpoint's state.
        experiment: The experiment that is to resume.
        changed: Accept any difference except in the size of the model.
        ignored: Prefixes of the keys that may always differ.
    """
    differences = ""
    if "experiment" in state and not changed:  # format 1 has none
        was = upgrade_identity(state["experiment"], state["format"], experiment)
        differences = files.describe_differences(
            _without(was, ignored), _without(experiment.identity(), ignored)
        )
    if differences:
        raise ConfigError(
            f"{folder}: the experiment differs from that of the run: {differences}; restore it, "
            "use another folder, or accept the change: offbeat resume --changed"
        )
    if not changed and not "task.".startswith(ignored):
        check_same_data(folder, experiment.task)
    if "x" in state and len(state["x"]) != experiment.task.dim:
        raise ConfigError(
            f"{folder}: the run has a model of {len(state['x']):,} numbers, and the task one of "
            f"{experiment.task.dim:,}"
        )


def keep_old_files(folder: Path) -> None:
    """Keep the files of an earlier release in a run folder, before any of them is replaced."""
    if outdated := checkpoint.list_outdated(folder / "checkpoint"):
        replaced = [folder / name for name in ("experiment.toml", "summary.json")]
        keep_originals(folder, outdated + [path for path in replaced if path.exists()])


def check_matches_file(folder: Path, stored: Experiment, given: Experiment) -> None:
    """Raise ConfigError if an experiment file differs from the ``stored`` run in ``folder``."""
    was, now = (
        _without(one.identity(), "evaluate.") | dict(files.flatten(one.table()["stop"], "stop"))
        for one in (stored, given)
    )
    if differences := files.describe_differences(drop_derived_total(was, given), now):
        raise ConfigError(
            f"{folder}: the run in this folder differs from the file: {differences}; use another "
            f"--out, or change when it stops: offbeat resume {folder} --set stop.KEY=VALUE"
        )


def _without(identity: Mapping[str, Any], ignored: str | tuple[str, ...]) -> dict[str, Any]:
    return {key: value for key, value in identity.items() if not key.startswith(ignored)}


def check_trace(folder: Path, state: dict[str, Any]) -> None:
    """Raise StorageError if a run folder's trace does not match its checkpoint ``state``."""
    name = "trace.jsonl"
    records = state["records"]
    verify_prefix(folder / name, records["lengths"][name], records.get("digests", {}).get(name))


def list_started_records(folder: Path) -> list[Path]:
    """Return the folder's metrics and trace files that have more than their first line."""
    paths = []
    for name in ("metrics.jsonl", "trace.jsonl"):
        path = folder / name
        if path.exists():
            with path.open("rb") as file:
                if file.readline() and file.readline():
                    paths.append(path)
    return paths


def rename_old_records(folder: Path) -> None:
    """Rename the records that an earlier run left in ``folder``, so that a new one keeps them."""
    for path in list_started_records(folder):
        number = len(list(folder.glob(f"{path.stem}-*{path.suffix}"))) + 1
        path.rename(path.with_stem(f"{path.stem}-{number}"))
