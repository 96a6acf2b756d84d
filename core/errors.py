"""The exception classes, their exit codes, and helpers that word error messages."""

import difflib
import errno
import re
import sys
import traceback
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pydantic import ValidationError

MAX_LINE_LENGTH = 2000  # characters of a message; the names of all methods fit
MAX_VALUE_LENGTH = 200
MAX_PROBLEMS = 8  # in one message; each entry of a long list may have one


def shorten_text(text: str, length: int) -> str:
    """Return at most ``length`` characters of a text, without its middle.

    >>> shorten_text("abcdefghijklmnop", 11)
    'abc ... nop'
    """
    half = (length - 5) // 2
    return text if len(text) <= length else f"{text[:half]} ... {text[-half:]}"


def is_raised_by_script(error: BaseException) -> bool:
    """Return whether other code than offbeat's or torch's has raised an error in a collective.

    A signal handler can do so in the middle of any call, as that for a DataLoader's workers does.
    """
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    modules = [frame.f_globals.get("__name__", "") for frame in frames]
    libraries = {"offbeat", "torch", *sys.stdlib_module_names}
    has_handler = any(name.startswith("torch.utils.data.") for name in modules)
    return has_handler or not all(name.partition(".")[0] in libraries for name in modules)


class OffbeatError(Exception):
    """Base class of offbeat's errors. The command line exits with ``exit_code``."""

    exit_code = 1


class ConfigError(OffbeatError, ValueError):
    """A setting, file or model is invalid. Raised before the run starts wherever possible."""

    exit_code = 2

    def __str__(self) -> str:
        """Return the message. It may quote a value of any size, so long lines are shortened."""
        lines = super().__str__().split("\n")
        return "\n".join(shorten_text(line, MAX_LINE_LENGTH) for line in lines)


class CodeForbidden(ConfigError):
    """Settings name a Python file where no code may run: in a report, or on a remote worker."""


class StorageError(OffbeatError):
    """A file could not be written or read back. The last good checkpoint is intact."""

    exit_code = 6


class Diverged(OffbeatError):
    """A loss, gradient or model became infinite or NaN."""

    exit_code = 7


class Fenced(OffbeatError):
    """Another process has taken over this one's role, so its results are no longer accepted."""

    exit_code = 3


class Refused(OffbeatError):
    """A server or peer rejected this process's request to join."""

    exit_code = 4


class PeerError(OffbeatError, ValueError):
    """A message from another process is invalid, and was discarded.

    Each kind of invalid message has a subclass, whose ``name`` labels it in counters and logs.

    >>> BadHeader.name
    'bad_header'
    """

    exit_code = 5
    name = "peer_error"

    def __init_subclass__(cls) -> None:
        cls.name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", cls.__name__).lower()


class BadHeader(PeerError):
    """The message header cannot be decoded, or has an invalid value."""


class TooLarge(PeerError):
    """The message has more frames or bytes than any valid message of this run."""


class WrongVersion(PeerError):
    """The sender uses another version of the protocol."""


class WrongRun(PeerError):
    """The message belongs to another run."""


class WrongNode(PeerError):
    """The message claims to be from another node than its sender, or names another node's job."""


class UnknownKind(PeerError):
    """The receiver does not handle this kind of message."""


class BadArray(PeerError):
    """An array has an unexpected name, dtype, shape or size."""


class NotFinite(PeerError):
    """An array contains infinity or NaN."""


class OldIncarnation(PeerError):
    """The sender or the addressee is a process that was declared dead."""


class UnknownJob(PeerError):
    """A result arrived for a job that was never assigned."""


class StaleJob(PeerError):
    """A result arrived for a job that is finished, cancelled or reassigned."""


class ComputeError(OffbeatError):
    """The worker processes died, or their code raised an exception."""

    exit_code = 5


# The exit codes of errors that a new process would repeat.
FINAL_CODES = {error.exit_code for error in (ConfigError, Fenced, Refused, Diverged)}


# Tracebacks show these as offbeat.ConfigError and so on, the names that users import.
for public in (
    OffbeatError,
    ConfigError,
    StorageError,
    Diverged,
    Fenced,
    Refused,
    PeerError,
    ComputeError,
):
    public.__module__ = "offbeat"


def make_divergence_error(what: str, when: str) -> Diverged:
    """Return the error for a quantity that is not finite; ``when`` is such as "at step 5"."""
    return Diverged(f"{what} is not finite {when}; use a smaller learning rate")


def is_transient(error: BaseException | None) -> bool:
    """Return whether ``error`` was caused by too many open files, so that a retry may succeed.

    >>> is_transient(OSError(24, "Too many open files"))
    True
    >>> is_transient(OSError(28, "No space left on device"))
    False
    """
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            return True
        error = error.__cause__ or error.__context__
    return False


def suggest_name(name: str, known: Iterable[str]) -> str:
    """Return the end of an error message: the closest known name, or else all known names.

    >>> suggest_name("shufled", ["pure", "shuffled"])
    '; did you mean "shuffled"?'
    >>> suggest_name("zzz", ["pure", "shuffled"])
    '; known: pure, shuffled'
    """
    names = sorted(known)
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
    return f'; did you mean "{close[0]}"?' if close else f"; known: {', '.join(names)}"


def format_validation_error(
    error: "ValidationError", where: str, known: Mapping[str, object]
) -> str:
    """Turn a pydantic error into one message that names each invalid option and its problem.

    Args:
        error: The validation error.
        where: What was being built; the message starts with this.
        known: The valid options, in positional order.
    """
    problems: dict[str, list[str]] = {}  # option -> its problems
    for item in error.errors():
        if len(problems) == MAX_PROBLEMS:
            break
        first, *rest = item["loc"] or ("",)
        if isinstance(first, int) and first < len(known):  # a positional argument
            first = list(known)[first]
        # A union gives one error per alternative. Leave out pydantic's labels for those.
        option = ".".join(map(str, (first, *(part for part in rest if isinstance(part, int)))))
        kind = item["type"]
        given = shorten_text(repr(item["input"]), MAX_VALUE_LENGTH)
        reason = item.get("ctx", {}).get("error")
        if kind in ("unexpected_keyword_argument", "extra_forbidden"):
            text = f'unknown key "{option}"{suggest_name(option, known)}'
        elif kind in ("missing_argument", "missing", "missing_keyword_only_argument"):
            text = f'"{option}" is missing'
        elif kind in ("unexpected_positional_argument", "multiple_argument_values"):
            text = f"too many arguments; it takes {', '.join(known) or 'none'}"
        elif isinstance(reason, ValueError):
            text = str(reason)
        else:
            text = f'"{option}" {item["msg"].removeprefix("Input ")}, not {given}'
            if option in problems:  # another alternative of the same union
                text = text.removeprefix(f'"{option}" ')
                last = problems[option].pop().removesuffix(f", not {given}")
                text = f"{last}, or {text}"
        problems.setdefault(option, []).append(text)
    sentences = [text for option in problems.values() for text in option]
    return f"{where}: {'; '.join(dict.fromkeys(sentences))}"
