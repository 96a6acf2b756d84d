"""Run folders: whether a run can go on from what is in one; nothing that was recorded is lost."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.tables import read_text
from offbeat.core.toml_files import load_toml
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.experiment import Experiment, Record
from offbeat.runtime.formats.identity import upgrade_identity
from offbeat.runtime.formats.originals import keep_originals
from offbeat.runtime.formats.settings import upgrade_settings
from offbeat.runtime.formats.versions import RUN_FORMAT, read_format
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.records import checked

LAST = [*vars(Record())][-1]  # key of an experiment.toml: with its line's end, all is there


def check_whole(path: Path) -> None:
    """Raise ConfigError where a run folder's experiment.toml is not all that was written."""
    try:
        text = read_text(path)
        table = load_toml(path)
        read_format(path, table, "run folder", RUN_FORMAT)  # a later release may end it otherwise
        ends = table["record"].keys() | {text[-1:]}
    except (OSError, ValueError, KeyError, AttributeError):
        ends = set()
    if not {"\n", LAST} <= ends:
        raise ConfigError(
            f"{path}: was cut, or written by hand: it does not end as that of a run does; put it "
            "back, or begin a run with it"
        )


def read_input_rules(folder: Path) -> dict[str, int]:
    """Return the setting with which a peer that restarts in ``folder`` keeps its numbering."""
    path = folder / "experiment.toml"
    if not path.is_file() or not checkpoint.exist(folder / "checkpoint"):
        return {}
    table = upgrade_settings(path, load_toml(path))
    return {input_rules.KEY: table[input_rules.KEY]} if input_rules.KEY in table else {}


def check_same(
    folder: Path,
    state: Mapping[str, Any],
    experiment: Experiment,
    *,
    changed: bool = False,
    apart: str | tuple[str, ...] = "stop.",
) -> None:
    """Raise ConfigError where ``experiment`` is not what a checkpoint's ``state`` is of.

    Args:
        folder: of the run.
        state: of its checkpoint.
        experiment: that is to go on.
        changed: whether it may be another, with a model as large.
        apart: what the keys begin with that may differ anyway.
    """
    other = ""
    if "experiment" in state and not changed:  # format 1 has none
        was = upgrade_identity(state["experiment"], state["format"], experiment)
        other = files.differences(_without(was, apart), _without(experiment.identity(), apart))
    if other:
        raise ConfigError(
            f"{folder}: the experiment is not that of the run: {other}; put it back, take another "
            "folder, or say that it may differ: offbeat resume --changed"
        )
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


def check_given(folder: Path, there: Experiment, given: Experiment) -> None:
    """Raise ConfigError where a file has ``given`` other settings than the run in ``folder``."""
    was, now = (
        _without(one.identity(), "evaluate.") | dict(files.flat(one.table()["stop"], "stop"))
        for one in (there, given)
    )
    if other := files.differences(was, now):
        raise ConfigError(
            f"{folder}: the run there is not what the file says: {other}; give another --out, or "
            f"the run another end: offbeat resume {folder} --set stop.KEY=VALUE"
        )


def _without(identity: Mapping[str, Any], apart: str | tuple[str, ...]) -> dict[str, Any]:
    return {key: value for key, value in identity.items() if not key.startswith(apart)}


def check_trace(folder: Path, state: dict[str, Any]) -> None:
    """Raise StorageError where a run folder's trace is not that of its checkpoint ``state``."""
    name = "trace.jsonl"
    its = state["records"]
    checked(folder / name, its["lengths"][name], its.get("digests", {}).get(name))


def begun(folder: Path) -> list[Path]:
    """The files in which a run folder has results, or measurements after the first."""
    folders = []
    for name in ("metrics.jsonl", "trace.jsonl"):
        if (path := folder / name).exists():
            with path.open("rb") as file:
                folders += [path] * bool(file.readline() and file.readline())
    return folders


def set_aside(folder: Path) -> None:
    """Give what a former run left in ``folder`` other names: this one begins anew."""
    for path in begun(folder):
        number = len(list(folder.glob(f"{path.stem}-*{path.suffix}"))) + 1
        path.rename(path.with_stem(f"{path.stem}-{number}"))
