"""Progress files that a script writes for its supervisor and for its own restart."""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from offbeat.core.errors import StorageError

ATTEMPT = "attempt.json"
CURRENT_BATCH = "batch.json"
# The exit code of an error that a restart cannot fix, or INTERRUPTED after SIGTERM; else 0.
FINAL_CODE = "final-code.json"
INTERRUPTED = 130
# Only for an unchanged script:
STOP_SIGNAL = "stop-signal.json"  # the one with which the supervisor is stopping it; else 0
PEER_END = "peer-end.json"
STEP_MARK = "step"  # an empty file, whose time is that at which its last step began
# And in its machine's folder for a state:
LAST_STATE = "last_state.pt"
SAVED_STEPS = "saved-steps.txt"


class PeerEnd(msgspec.Struct):
    """That a machine ends because of another.

    Attributes:
        code: Its exit code; 0 as long as the run goes on.
        is_saving: Whether offbeat is saving the model, which no signal may cut short.
        is_dropped: Whether other machines may train on, so that the script must not save.
    """

    code: int = 0
    is_saving: bool = False
    is_dropped: bool = False


class Attempt(msgspec.Struct):
    """The progress of a machine's script, over all its restarts within one ``offbeat launch``.

    Attributes:
        stage: The stage of the last finished batch.
        step: The step of the run of that batch; -1 before the first.
        run: The identifier of the run.
        batches: The number of batches that the model had been trained on by then.
        has_ended: Whether the script has closed its optimiser, and has begun no further stage.
        own_batches: The number of batches that this machine has finished in this launch.
        save_failure: Why the run folder lacks the last state; "" if it does not.
        is_paused: Whether the script has ended after a stop that does not finish the run.
        restarts_as_main: Whether ``is_main`` is true before the restarted script has joined.
    """

    stage: int = 0
    step: int = -1
    run: str = ""
    batches: int = 0
    has_ended: bool = False
    own_batches: int = 0
    save_failure: str = ""
    is_paused: bool = False
    restarts_as_main: bool = False


def overwrite_file(path: Path, data: bytes | memoryview) -> None:
    """Overwrite the start of a small file in one system call, which a kill cannot interrupt."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
        try:
            os.write(descriptor, data)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None


def encode_line(value: object) -> bytes:
    """Return a value as a line for ``read_line``."""
    return msgspec.json.encode(value) + b"\n"


def write_line(path: Path, value: object) -> None:
    """Replace the first line of a small file."""
    overwrite_file(path, encode_line(value))


def read_line[T](path: Path, kind: type[T]) -> T:
    """Return what ``write_line`` has written, or an empty value if a power cut has lost it."""
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(path.read_bytes().partition(b"\n")[0], type=kind)
    return kind()
