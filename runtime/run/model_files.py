"""The files of a run folder that turn a checkpoint's flat vector into a complete model.

``shapes.json`` lists the names and shapes of the pieces of the vector. A checkpoint's optional
``buffers`` entry holds the buffers that change in training. ``constants.safetensors`` holds every
other ``state_dict`` entry, such as frozen parameters; see ``core/model_state.py``.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError, safe_open

from offbeat.core import shapes
from offbeat.core.atomic_files import write_atomically
from offbeat.core.errors import BadHeader, StorageError
from offbeat.core.model_state import Digests, encode_constants
from offbeat.core.shapes import Shapes
from offbeat.runtime.run import checkpoint
from offbeat.runtime.run.data_check import write_data_record
from offbeat.workers.tasks import Task, TorchTask
from offbeat.workers.tasks.isolation import guarded

if TYPE_CHECKING:
    from torch import nn

CONSTANTS = "constants.safetensors"
TASK_SUMMARY = "task.json"  # facts about the model and the data, for reports


def write_task_files(folder: Path, task: Task) -> None:
    """Write the summary of a task, and the model and data records of a ``TorchTask``.

    Raises:
        StorageError: A file cannot be written.
    """
    if isinstance(task, TorchTask):
        changing = task.buffer_layout.names if task.buffer_layout else []
        write_model_files(folder, task.module, task.shapes, changing)
    _write_task_summary(folder, task)
    write_data_record(folder, task)


def _write_task_summary(folder: Path, task: Task) -> None:
    """Write what a report needs to know of a task with a data set, since it builds no task."""
    gradients_per_epoch = guarded(task).gradients_per_epoch
    if gradients_per_epoch is None:
        return
    summary = task.summarize() if isinstance(task, TorchTask) else {}
    text = json.dumps({**summary, "gradients_per_epoch": float(gradients_per_epoch)})
    try:
        write_atomically(folder / TASK_SUMMARY, text.encode())
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None


def write_model_files(
    folder: Path, module: nn.Module, layout: Shapes, changing_buffers: Collection[str]
) -> None:
    """Write ``shapes.json`` and ``constants.safetensors``.

    Args:
        folder: The run folder, which must exist.
        module: The model that the run trains.
        layout: Names and shapes of the pieces of the flat vector, in order.
        changing_buffers: Names of the buffers that checkpoints store.

    Raises:
        StorageError: A file cannot be written.
    """
    stored_elsewhere = [*(name for name, _ in layout), *changing_buffers]
    write_encoded(folder, layout, encode_constants(module, stored_elsewhere))


def write_encoded(folder: Path, layout: Shapes, constants: bytes | None) -> None:
    """Write ``shapes.json``, and ``constants.safetensors`` if its content is given.

    Raises:
        StorageError: A file cannot be written.
    """
    try:
        write_atomically(folder / shapes.FILE, shapes.encode_shapes(layout).encode())
        if constants is not None:
            write_atomically(folder / CONSTANTS, constants)
    except OSError as error:
        raise StorageError(f"{folder}: cannot be written ({error.strerror})") from None


def can_resume(folder: Path) -> bool:
    """Return whether the folder has a checkpoint and the model files that go with it."""
    return (folder / shapes.FILE).exists() and checkpoint.has_checkpoint(folder / "checkpoint")


def lacks_layout(folder: Path) -> bool:
    """Return whether the folder has a checkpoint, but not the names of its parameters."""
    return checkpoint.has_checkpoint(folder / "checkpoint") and not (folder / shapes.FILE).exists()


def read_layout(folder: Path) -> Shapes:
    """Return the names and shapes of the pieces of the flat vector.

    Raises:
        StorageError: The file is missing or damaged.
    """
    if lacks_layout(folder):
        raise StorageError(
            f"{folder / shapes.FILE}: cannot be read (no such file), so the run's parameters have "
            "no names. For an older run of a TorchTask, pass its model: "
            "offbeat.weights(folder, model)."
        )
    with _reading(folder / shapes.FILE) as path:
        return shapes.decode_shapes(path.read_text(encoding="utf-8"))


def read_constants(folder: Path) -> bytes | None:
    """Return the content of ``constants.safetensors``, or None if there is no such file.

    Raises:
        StorageError: The file is damaged.
    """
    if _read_digests(folder) is None:  # which also validates the file's header and length
        return None
    with _reading(folder / CONSTANTS) as path:
        return path.read_bytes()


def read_frozen(folder: Path) -> tuple[Digests | None, set[str]]:
    """Return what loops that resume a run are compared with.

    Returns:
        The checksums of the frozen parameters, or None if the run has not started or has none on
        record; and the names of those that the loops update themselves.

    Raises:
        StorageError: A file is damaged.
    """
    digests = _read_digests(folder) if can_resume(folder) else None
    if not digests:
        return digests, set()
    state = checkpoint.read(folder / "checkpoint")[0]
    return digests, digests.keys() & (state.get("buffers") or {})


def _read_digests(folder: Path) -> Digests | None:
    if not (folder / CONSTANTS).exists():
        return None
    with _reading(folder / CONSTANTS) as path, safe_open(path, framework="numpy") as file:
        digests: Digests = json.loads((file.metadata() or {}).get("digests", "{}"))
    return digests


@contextmanager
def _reading(path: Path) -> Iterator[Path]:
    try:
        yield path
    except OSError as error:
        raise StorageError(f"{path}: cannot be read ({error.strerror or error})") from None
    except (SafetensorError, BadHeader, json.JSONDecodeError) as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None
