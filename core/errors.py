"""Errors by whose fault it is, and the sentence that names the remedy."""

import difflib
import errno
import re
import sys
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import TYPE_CHECKING, Any

from offbeat.core.install import describe_install_command
from offbeat.core.user_code import get_folder

if TYPE_CHECKING:
    from pydantic import ValidationError


class OffbeatError(Exception):
    """Base of every error a user may meet; ``exit_code`` is what the command line returns."""

    exit_code = 1


class ConfigError(OffbeatError, ValueError):
    """The user asked for something that cannot be: said before the run starts."""

    exit_code = 2


class CodeForbidden(ConfigError):
    """Settings name a Python file where no code may run: in a report, or on a remote worker."""


class StorageError(OffbeatError):
    """A file could not be written or read back; the last good checkpoint is untouched."""

    exit_code = 6


class Diverged(OffbeatError):
    """A loss or gradient stopped being finite."""

    exit_code = 7


class Fenced(OffbeatError):
    """Another process has taken this one's place; what it does no longer counts."""

    exit_code = 3


class Refused(OffbeatError):
    """The other side does not let this process in."""

    exit_code = 4


class PeerError(OffbeatError, ValueError):
    """What came from a peer cannot be right; nothing of it was used.

    Each way of being wrong is a class of its own, whose ``name`` is what counters call it.

    >>> BadHeader.name
    'bad_header'
    """

    exit_code = 5
    name = "peer_error"

    def __init_subclass__(cls) -> None:
        cls.name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", cls.__name__).lower()


class BadHeader(PeerError):
    """It cannot be read, or says what no header may say."""


class TooLarge(PeerError):
    """More frames or bytes than anything in this run needs."""


class WrongVersion(PeerError):
    """Another version of the protocol."""


class WrongRun(PeerError):
    """A message of another run."""


class WrongNode(PeerError):
    """It names a node that its sender is not, or another node's job."""


class UnknownKind(PeerError):
    """A kind of message that is not spoken here."""


class BadArray(PeerError):
    """An array with a name, dtype, shape or size that is not the one expected here."""


class NotFinite(PeerError):
    """An array with an entry that is not a finite number."""


class OldIncarnation(PeerError):
    """From a process that was declared dead, or to one that is."""


class UnknownJob(PeerError):
    """The result of a job that was never handed out."""


class StaleJob(PeerError):
    """The result of a job that is done, cancelled or taken back."""


class ComputeError(OffbeatError):
    """The processes that compute are gone, or their code fails."""

    exit_code = 5


# What users may catch is called as they know it.
for public in (
    *(OffbeatError, ConfigError, StorageError, Diverged),
    *(Fenced, Refused, PeerError, ComputeError),
):
    public.__module__ = "offbeat"


def not_finite(what: str, when: str) -> Diverged:
    """The sentence for ``what`` of a node."""
    return Diverged(f"{what} is not finite {when}; take a smaller step size")


def passes(error: BaseException | None) -> bool:
    """Whether ``error`` comes of too many open files: nothing is lost, and it can be tried again.

    >>> passes(OSError(24, "Too many open files")), passes(OSError(28, "No space left on device"))
    (True, False)
    """
    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
            return True
        error = error.__cause__ or error.__context__
    return False


def extra(module: str, name: str, purpose: str) -> Any:
    """A module of a package that not every machine needs.

    Args:
        module: as it is imported.
        name: of the extra that has its package.
        purpose: what it is needed for, as an error begins.

    Raises:
        ConfigError: it is not installed.

    >>> extra("no_such.thing", "ray", "the engine ray")  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the engine ray needs no_such, which is not installed: \
pip install ...[ray]..."
    """
    try:
        return import_module(module)
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"{purpose} needs {(error.name or module).partition('.')[0]}, which is not installed: "
            f"{describe_install_command(name)}"
        ) from None


RUN = "own_"  # before the names of modules that are files of a user's own
FOREIGN = ContextVar("FOREIGN", default=False)  # whether what is built was written elsewhere


@contextmanager
def forbid_code() -> Iterator[None]:
    """Within the block, building a part that names a Python file raises CodeForbidden."""
    token = FOREIGN.set(True)
    try:
        yield
    finally:
        FOREIGN.reset(token)


def check_code(path: Path) -> None:
    """Raise ConfigError where there is no file to run, or somebody elsewhere names it."""
    if FOREIGN.get():
        raise CodeForbidden(f"{path} is a file to run, which nobody elsewhere may name")
    if not path.is_file():
        raise ConfigError(f"there is no file {path}")


def defined(path: Path, name: str) -> Any:
    """The function or class ``name`` of a Python file, which is run.

    Raises:
        ConfigError: there is no such file, it fails, or has no such name; see ``check_code``.
    """
    check_code(path)
    folder = get_folder(path.resolve().parent)
    called = f"{RUN}{path.stem}_{zlib.crc32(bytes(path.resolve())):x}"
    spec = spec_from_file_location(called, path)
    assert spec is not None
    assert spec.loader is not None
    sys.modules[called] = module = module_from_spec(spec)
    vars(module)["__builtins__"] = folder.builtins
    try:
        with folder.running():
            spec.loader.exec_module(module)
    except Exception as error:  # of code that is not ours
        raise ConfigError(f"{path} fails: {type(error).__name__}: {error}") from error
    if not callable(made := getattr(module, name, None)):
        here = [key for key, value in vars(module).items() if callable(value)]
        raise ConfigError(f"{path} has no {name}{nearest(name, here)}")
    return made


def nearest(name: str, known: Iterable[str]) -> str:
    """``'; did you mean "x"?'`` where a known name is close, else the list of known names.

    >>> nearest("shufled", ["pure", "shuffled"])
    '; did you mean "shuffled"?'
    >>> nearest("zzz", ["pure", "shuffled"])
    '; known: pure, shuffled'
    """
    names = sorted(known)
    close = difflib.get_close_matches(name, names, n=1, cutoff=0.6)
    return f'; did you mean "{close[0]}"?' if close else f"; known: {', '.join(names)}"


def explain(error: "ValidationError", where: str, known: Mapping[str, Any]) -> str:
    """All of a validation error's findings as one sentence that names place and remedy."""
    findings: dict[str, list[str]] = {}  # place -> what is wrong there
    for item in error.errors():
        first, *rest = item["loc"] or ("",)
        if isinstance(first, int) and first < len(known):  # a positional argument
            first = list(known)[first]
        # Of a type with alternatives each is told; the names pydantic gives them are left out.
        place = ".".join(map(str, (first, *(part for part in rest if isinstance(part, int)))))
        kind, given, reason = item["type"], item["input"], item.get("ctx", {}).get("error")
        if kind in ("unexpected_keyword_argument", "extra_forbidden"):
            text = f'unknown key "{place}"{nearest(place, known)}'
        elif kind in ("missing_argument", "missing", "missing_keyword_only_argument"):
            text = f'"{place}" is missing'
        elif kind in ("unexpected_positional_argument", "multiple_argument_values"):
            text = f"too many arguments; it takes {', '.join(known) or 'none'}"
        elif isinstance(reason, ValueError):
            text = str(reason)
        else:
            text = f'"{place}" {item["msg"].removeprefix("Input ")}, not {given!r}'
            if place in findings:  # another alternative
                text = text.removeprefix(f'"{place}" ')
                last = findings[place].pop().removesuffix(f", not {given!r}")
                text = f"{last}, or {text}"
        findings.setdefault(place, []).append(text)
    sentences = [text for place in findings.values() for text in place]
    return f"{where}: {'; '.join(dict.fromkeys(sentences))}"
