"""Event logging for networked runs, as text or, with ``--log json``, one JSON object per line.

An object has the time (UTC), level and event, the run, node and incarnation of the process, the
text as "message", and the event's own fields. Records that are not events, such as a library's
warning, have the event "log".
"""

import json
import logging
import os
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, NamedTuple

from offbeat.core.errors import ConfigError, OffbeatError, suggest_name

FORMAT_VARIABLE = (
    "OFFBEAT_LOG"  # environment variable that passes the log format on to child processes
)
LOG_FORMATS = ("text", "json")
EVENTS = {  # name -> "meaning; fields"
    "listens": "a server or peer accepts connections; endpoint",
    "metrics": "the metrics endpoint is open; endpoint",
    "waiting": "the run waits for more workers or neighbours; here: those present",
    "joined": "a worker joined; member, worker, where; in the worker's log: server, worker",
    "left": "a worker left cleanly; member, worker, jobs, why",
    "gone": "a worker stopped responding, or was removed; member, worker, jobs, why",
    "refused": "a request to join was rejected; member, why",
    "rejected": "an invalid message was discarded; member, reason (the counter's label), why",
    "cut": "a connection was closed; address, why",
    "key_refused": "a client had no key, or an unauthorised one; count; at a peer: neighbour",
    "key_revoked": "a member's key is no longer authorised; member",
    "raised": "a worker's task raised an exception; member, job, why",
    "stalled": "a job takes far longer than usual, or a process is silent; seconds",
    "replaced": "a process is replaced, because its job hangs or fails, or it is silent; why",
    "left_out": "a node's update is not finite, or its model has diverged; why",
    "rolled_back": "all nodes continue from a checkpoint, because one has failed; step",
    "same_batches": "two training loops sent identical updates; member, worker, other",
    "moments_lost": "a worker's optimiser state was lost and is reset; worker, job",
    "begins": "a peer's node starts; how (start, restore, join), neighbours",
    "up": "a neighbour became reachable; neighbour",
    "down": "a neighbour became unreachable; neighbour",
    "differs": "a neighbour runs another experiment, or a worker lacks the script's state; why",
    "saved": "a checkpoint was written; step, stall_s (for which training waited)",
    "save_failed": "a checkpoint could not be written; failed, most (allowed in a row), why",
    "resumed": "the run resumed; step, skipped (damaged checkpoints), lost (results)",
    "upgraded": "an earlier release's files were backed up before being replaced; folder",
    "ended": "the process finished; reason",
    "failed": "the process exits with an error; exit_code",
}
FIRST_REMINDER_S = 1.0  # a wait is first logged after this long,
REMINDER_INTERVAL_S = 30.0  # and then at this interval
# Events that other processes can trigger at any rate, and the least time between two of a kind.
RATE_LIMITED_EVENTS = {"refused", "rejected", "cut", "key_refused", "raised"}
RATE_LIMIT_S = 1.0
MAX_FAULT_NOTES = 20  # in a run's result
log = logging.getLogger("offbeat.net")
_identity: dict[str, str | int | None] = {"run": None, "node": None, "incarnation": None}


def is_terminal() -> bool:
    """Return whether standard output is a terminal. A daemon may have none at all."""
    return sys.stdout is not None and sys.stdout.isatty()


class LogEvent(NamedTuple):
    """An event to be logged, as returned by protocol code that does no I/O itself."""

    event: str
    text: str
    fields: Mapping[str, object] = {}
    level: int = logging.INFO


def log_event(event: str, text: str, level: int = logging.INFO, **fields: Any) -> None:
    """Log ``event``, one of ``EVENTS``, with the message ``text`` and its JSON ``fields``."""
    assert event in EVENTS, event
    log.log(level, "%s", text, extra={"event": event, "fields": fields})


def add_fault_note(notes: list[str], text: str) -> None:
    """Add a fault to a run's notes, which list only the first few."""
    if len(notes) < MAX_FAULT_NOTES:
        notes.append(text)
    elif len(notes) == MAX_FAULT_NOTES:
        notes.append("There were more faults. The log and the trace have all of them.")


def report_fault(notes: list[str], event: str, text: str, **fields: Any) -> None:
    """Log a fault that the run survives as a warning, and add it to the run's notes."""
    log_event(event, text, logging.WARNING, **fields)
    add_fault_note(notes, text)


class RateLimitedLogger:
    """Logs the events of ``OFTEN`` at most once per second for each event and reason.

    The first is logged at once, and the next message says how many were suppressed. Other events
    are
    not limited.
    """

    def __init__(self) -> None:
        # (event, reason) -> when it may be logged again, how many were suppressed, the latest.
        self._suppressed: dict[tuple[str, object], tuple[float, int, LogEvent]] = {}

    def tell(self, event: str, text: str, level: int = logging.INFO, **fields: Any) -> None:
        """Log an event now, or count it if one of its kind was logged within the last second."""
        if event not in RATE_LIMITED_EVENTS:
            log_event(event, text, level, **fields)
            return
        kind = (event, fields.get("reason"))
        now_s = time.monotonic()
        next_s, missed, _ = self._suppressed.get(kind, (now_s, 0, None))
        note = LogEvent(event, text, fields, level)
        if now_s < next_s:
            self._suppressed[kind] = next_s, missed + 1, note
            return
        self._suppressed[kind] = now_s + RATE_LIMIT_S, 0, note
        if missed:
            text = f"{text} (and {missed} more like it)"
            fields = {**fields, "more": missed}
        log_event(event, text, level, **fields)

    def remind(self) -> None:
        """Log the suppressed events whose interval has passed. Call this regularly."""
        now_s = time.monotonic()
        for kind, (next_s, missed, note) in list(self._suppressed.items()):
            if now_s < next_s:
                continue
            del self._suppressed[kind]
            if missed:
                self._suppressed[kind] = now_s, missed - 1, note
                self.tell(note.event, note.text, note.level, **note.fields)


class Reminder:
    """A timer for repeating a "still waiting" message.

    Args:
        first_s: Seconds until the first message.
        every_s: Seconds between later ones.
        now_s: The current time, if ``due`` gets those of another clock than the monotonic one.
    """

    def __init__(
        self,
        first_s: float = FIRST_REMINDER_S,
        every_s: float = REMINDER_INTERVAL_S,
        now_s: float | None = None,
    ) -> None:
        self._next_s = (time.monotonic() if now_s is None else now_s) + first_s
        self._every_s = every_s

    def due(self, now_s: float) -> bool:
        """Return whether a message is due at the monotonic time ``now_s``, and if so restart."""
        if now_s < self._next_s:
            return False
        self._next_s = now_s + self._every_s
        return True


def set_log_identity(**who: str | int | None) -> None:
    """Set the ``run``, ``node`` or ``incarnation`` that this process's JSON records carry."""
    assert who.keys() <= _identity.keys()
    _identity.update(who)


class JsonFormatter(logging.Formatter):
    """Formats each log record as one line of JSON."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as a JSON object."""
        row: dict[str, object] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname.lower(),
            "event": getattr(record, "event", "log"),
            **_identity,
            **getattr(record, "fields", {}),
            "message": record.getMessage(),
        }
        if record.exc_info:
            row["traceback"] = self.formatException(record.exc_info)
        return json.dumps(row)


def enable_json_logs() -> None:
    """Log as JSON on standard error from now on."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter())
    logging.basicConfig(level="WARNING", handlers=[handler], force=True)


def wants_json_logs() -> bool:
    """Return whether the parent process asked for JSON logs through the environment."""
    return os.environ.get(FORMAT_VARIABLE) == "json"


@contextmanager
def log_events(log_format: str) -> Iterator[None]:
    """Within the block, log events as "text" or "json".

    Raises:
        ConfigError: The format is unknown.
        SystemExit: With JSON, in place of an ``OffbeatError``, which is logged as the event
            "failed".
    """
    if log_format not in LOG_FORMATS:
        raise ConfigError(
            f'--log: unknown format "{log_format}"{suggest_name(log_format, LOG_FORMATS)}'
        )
    package = logging.getLogger("offbeat")
    root = logging.getLogger()
    level = package.level
    handlers = root.handlers[:]
    inherited = os.environ.get(FORMAT_VARIABLE)
    package.setLevel("INFO")
    try:
        if log_format == "json":
            root.handlers.clear()  # else they would be closed
            enable_json_logs()
            os.environ[FORMAT_VARIABLE] = log_format
        yield
    except OffbeatError as error:
        if log_format == "text":
            raise
        log_event("failed", str(error), logging.ERROR, exit_code=error.exit_code)
        raise SystemExit(error.exit_code) from None
    finally:
        package.setLevel(level)
        root.handlers[:] = handlers
        os.environ.pop(FORMAT_VARIABLE, None)
        if inherited is not None:
            os.environ[FORMAT_VARIABLE] = inherited
