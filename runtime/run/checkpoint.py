"""Checkpoint files: safetensors, with the state tree as JSON in the header.

Writing is atomic: a temporary file is synced and renamed, and then the folder is synced. The two
newest are kept. Loading takes the newest whose digest matches, and reports those it skipped.
"""

import json
import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from logging import ERROR
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from offbeat.core import system
from offbeat.core.atomic_files import PARTIAL
from offbeat.core.errors import StorageError, is_transient
from offbeat.core.logs import log, log_event
from offbeat.core.state import insert_arrays
from offbeat.runtime.formats.corrections import LAST_UNRECORDED_REVISION, REVISION
from offbeat.runtime.formats.versions import CHECKPOINT_FORMAT, check_not_newer
from offbeat.runtime.run.checkpoint_file import CheckpointFile, label_array, start_digest

FORMAT_NAME = "offbeat checkpoint "
FORMAT = f"{FORMAT_NAME}{CHECKPOINT_FORMAT}"
READ_ERRORS = ValueError, KeyError, TypeError, OSError, SafetensorError, RecursionError
MAX_CHECKPOINTS = 2
FIRST_INTERVAL_DIVISOR = 30  # the first interval between saves is the final one divided by this,
MAX_SAVING_SHARE = 0.01  # unless saving would then take more than this share of the time
PARAMETERS_PER_S = 2.5e8  # the speed of saving that is assumed until it has been measured
MAX_STALL_SHARE = 0.025  # of the time, beyond which a large state is saved less often than asked


def write(folder: Path, number: int, state: dict[str, Any]) -> None:
    """Write ``state`` as checkpoint ``number``. After an OSError the old ones are intact."""
    commit(capture(folder, number, state))


def capture(
    folder: Path, number: int, state: dict[str, Any], constants: Iterable[NDArray] = ()
) -> CheckpointFile:
    """Do the part of ``write`` during which ``state`` must not change; ``commit`` does the rest."""
    file = CheckpointFile(folder / f"{number:012d}.safetensors", FORMAT, state)
    folder.mkdir(parents=True, exist_ok=True)
    for torn in folder.glob(f"*{PARTIAL}"):  # left by a process that was killed
        torn.unlink()
    file.capture(constants)
    return file


def commit(file: CheckpointFile) -> None:
    """Complete a captured checkpoint, and remove the old ones."""
    file.commit()
    for old in _newest_first(file.path.parent)[MAX_CHECKPOINTS:]:
        system.remove_file(old)


class SaveSchedule:
    """Decides when the next checkpoint is due, and tolerates a limited number of failed saves.

    The interval starts short and doubles up to ``every_s``. It grows faster if saving is slow.
    It exceeds ``every_s`` only where a large state would otherwise hold up training too much.

    Args:
        most: How many saves in a row may fail before the run ends.
        every_s: The final interval between saves.
        parameters: The size of the model.

    Attributes:
        pending: The save that is being completed in the background, if any.
    """

    def __init__(self, most: int, every_s: float, parameters: int = 0) -> None:
        self.most = most
        self.failed = 0
        self.every_s = every_s
        affordable_s = parameters / PARAMETERS_PER_S / MAX_SAVING_SHARE
        self.wait_s = min(every_s, max(every_s / FIRST_INTERVAL_DIVISOR, affordable_s))
        self.pending: Future[None] | None = None
        self._min_wait_s = 0.0
        self._has_warned = False

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Wrap one save. Its StorageError is logged, and raised only if too many came in a row."""
        start_s = time.monotonic()
        try:
            yield
        except StorageError as error:
            self._count_failure(error)
        else:
            if self.pending is None:
                self.failed = 0
        finally:
            took_s = time.monotonic() - start_s
            self.wait_s = min(self.every_s, max(2 * self.wait_s, took_s / MAX_SAVING_SHARE))
            self.wait_s = max(self.wait_s, self._min_wait_s)

    def expect_duration(self, seconds: float) -> None:
        """Postpone the next save, by at most ``every_s``, because it will take ``seconds``."""
        self.wait_s = max(self.wait_s, min(self.every_s, seconds / MAX_SAVING_SHARE))

    def finish_pending(self) -> None:
        """Wait for the background save, if any, and treat its failure as ``attempt`` does."""
        if self.pending is None:
            return
        error = self.pending.exception()
        self.pending = None
        if error is None:
            self.failed = 0
        elif isinstance(error, StorageError):
            self._count_failure(error)
        else:
            raise error

    def limit_stalls(self, stall_s: float) -> None:
        """Space out the saves of a large state, each of which holds up training for ``stall_s``."""
        self._min_wait_s = stall_s / MAX_STALL_SHARE
        if self._min_wait_s > 2 * max(self.every_s, 1.0) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "a checkpoint held up training for %.1f s, so the next comes in %.0f s and not in "
                "record.save_every_s = %g. Put the run folder on a faster disk to save more often.",
                stall_s,
                self._min_wait_s,
                self.every_s,
            )

    def _count_failure(self, error: StorageError) -> None:
        self.failed += not is_transient(error)
        if self.failed >= self.most:
            raise error
        text = f"failed save {self.failed} of {self.most} in a row, the run continues: {error}"
        log_event("save_failed", text, ERROR, failed=self.failed, most=self.most, why=str(error))


def has_checkpoint(folder: Path) -> bool:
    """Return whether ``folder`` has a checkpoint, readable or not."""
    return bool(_newest_first(folder))


def read(folder: Path) -> tuple[dict[str, Any], list[str]]:
    """Return the newest good state, and a note for each newer checkpoint that was skipped.

    The state is as it was stored, with its ``format`` and ``revision``. Resuming from it needs
    ``formats.checkpoints.upgrade_checkpoint``.

    Raises:
        StorageError: There is none, or a later release wrote it.
    """
    skipped: list[str] = []
    for path in _newest_first(folder):
        try:
            return _read_one(path), skipped
        except READ_ERRORS as error:
            skipped.append(f"skipped {path}: {error}")
    reasons = "; ".join(skipped) or "there is none"
    raise StorageError(f"{folder}: no readable checkpoint ({reasons})")


def read_file(path: Path) -> dict[str, Any]:
    """Return the state in one checkpoint, as ``read`` does; raise StorageError if it is damaged."""
    try:
        return _read_one(path)
    except READ_ERRORS as error:
        raise StorageError(f"{path}: cannot be read ({error})") from None


def _read_one(path: Path) -> dict[str, Any]:
    with safe_open(path, framework="numpy") as file:
        header = file.metadata() or {}
        version = _parse_format(header)
        check_not_newer(path, "checkpoint", version, CHECKPOINT_FORMAT)
        arrays = {key: file.get_tensor(key) for key in file.keys()}  # noqa: SIM118
    if header["digest"] != _digest(header["state"], arrays):
        raise ValueError("its digest is wrong")
    state = insert_arrays(json.loads(header["state"]), arrays)
    if not isinstance(state, dict):
        raise ValueError("it holds no state")
    state["format"] = version
    state.setdefault("revision", version if version <= LAST_UNRECORDED_REVISION else REVISION)
    return state


def _parse_format(header: Mapping[str, str]) -> int:
    text = header.get("format", "")
    number = text.removeprefix(FORMAT_NAME)
    if number == text or not number.isdecimal() or int(number) < 1:
        raise ValueError(f"its format is {header.get('format')!r}, not {FORMAT!r}")
    return int(number)


def list_outdated(folder: Path) -> list[Path]:
    """Return the checkpoints in ``folder`` that have an earlier format."""
    outdated = []
    for path in _newest_first(folder):
        # A damaged file is reported when it is read, and is not worth keeping.
        with suppress(ValueError, OSError, SafetensorError), safe_open(path, "numpy") as file:
            if _parse_format(file.metadata() or {}) < CHECKPOINT_FORMAT:
                outdated.append(path)
    return outdated


def _newest_first(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.safetensors"), reverse=True)


def _digest(tree: str, arrays: dict[str, NDArray]) -> str:
    digest = start_digest(tree)
    for key in sorted(arrays):
        digest.update(label_array(key, arrays[key].dtype, arrays[key].shape))
        digest.update(np.asarray(arrays[key], order="C").data)
    return digest.hexdigest()
