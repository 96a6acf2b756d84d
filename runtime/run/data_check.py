"""Checks that a resumed ``TorchTask`` has the data that its run started with.

The run folder's ``data.json`` has the settings that select each job's samples, and fingerprints of
the data sets, the partition and the frozen parameters. Folders of earlier releases lack it, and are
not checked.
"""

import json
from pathlib import Path
from typing import Any

from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.limits import parse_json
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.contract import TEST, TRAIN, VALIDATION
from offbeat.workers.tasks.locking import synchronized
from offbeat.workers.tasks.torch.fingerprint import (
    fingerprint_samples,
    fingerprint_values,
    fingerprints_agree,
)

DATA_RECORD = "data.json"
SET_NAMES = {TRAIN: "training", VALIDATION: "validation", TEST: "test"}

Record = dict[str, dict[str, Any]]


def _find_torch_task(task: Task) -> TorchTask | None:
    inner = vars(task)["task"] if getattr(type(task), "uses_inner_task_data", False) else task
    return inner if isinstance(inner, TorchTask) else None


@synchronized
def _describe_data(task: TorchTask) -> Record:
    """Return the "settings" by name, and the "fingerprints" by their subject and then their way."""
    data = task.task_data
    division = task.data_division
    options = division.options
    settings = {
        "batch": task.batch,
        "accumulate": data.accumulate,
        "sampling": options.sampling,
        "mean": options.mean,
        "holdout": options.holdout,
        "the task's seed": task.seed,
    }
    fingerprints: Record = {}
    for split, name in SET_NAMES.items():
        samples = data.train if split == TRAIN else data.evaluated.get(split)
        settings[f"the number of {name} samples"] = 0 if samples is None else len(samples)
        if samples is not None:
            for part, ways in fingerprint_samples(samples).items():
                fingerprints[f"the {name} {part}"] = ways
    shards = fingerprint_values([division.order, task.sizes])
    fingerprints["the workers' shares of the partition"] = {"rows": shards}
    frozen = [p for p in task.torch_model.named_parameters().values() if not p.requires_grad]
    fingerprints["the frozen parameters"] = {"values": fingerprint_values(frozen)}
    return {"settings": settings, "fingerprints": fingerprints}


def write_data_record(folder: Path, task: Task) -> None:
    """Record the data of a torch task in a run folder.

    Raises:
        StorageError: The file cannot be written.
    """
    if (torch_task := _find_torch_task(task)) is None:
        return
    text = json.dumps(_describe_data(torch_task), indent=1)
    try:
        write_atomically(folder / DATA_RECORD, text.encode())
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None


def check_same_data(folder: Path, task: Task) -> None:
    """Compare the data of a torch task with the record in a run folder.

    Raises:
        ConfigError: They differ.
        StorageError: The record is damaged.
    """
    path = folder / DATA_RECORD
    torch_task = _find_torch_task(task)
    if torch_task is None or not path.exists():
        return
    now = _describe_data(torch_task)
    try:
        differences = _list_differences(parse_json(path.read_bytes(), path), now)
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise StorageError(
            f"{path}: cannot be read ({type(error).__name__}: {error}). Restore it, or remove it "
            "to resume without a check of the data."
        ) from None
    if differences:
        raise ConfigError(
            f"{folder}: the task differs from that of the run: {'; '.join(differences)}. Build it "
            "as before; random_split needs a seeded generator to give the same split again. To "
            "continue anyway, use offbeat.resume(..., changed=True) or offbeat resume --changed."
        )


def _list_differences(was: Record, now: Record) -> list[str]:
    differences = [
        f"{name} is {value}, and was {was['settings'][name]}"
        for name, value in now["settings"].items()
        if value != was["settings"][name]
    ]
    for subject, ways in now["fingerprints"].items():
        earlier = was["fingerprints"].get(subject, {})
        if not all(fingerprints_agree(earlier[way], ways[way]) for way in ways.keys() & earlier):
            differences.append(f"{subject} have changed")
    return differences
