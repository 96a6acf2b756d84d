"""Named, validated factories: how ``"lognormal(1.0)"`` or a TOML table becomes an object.

Every method, task, speed law and partition is a plain function with typed keyword
arguments.  Registering it under a name gives it a text form, a table form, one-sentence
errors, and a stamp (``spec``) from which a run folder can build it again.
"""

import ast
import functools
import inspect
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from glob import glob, has_magic
from importlib.metadata import EntryPoint, entry_points
from itertools import chain, repeat
from pathlib import Path
from typing import Annotated, Any, TypeVar, dataclass_transform, get_args

import numpy as np
import pydantic
import pydantic.dataclasses
from pydantic import ConfigDict, Field, ValidationError

from offbeat.core.errors import ConfigError, defined, explain, nearest
from offbeat.core.limits import check_nesting

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
AtLeastOne = Annotated[float, Field(ge=1, allow_inf_nan=False)]
Finite = Annotated[float, Field(allow_inf_nan=False)]
Count = Annotated[int, Field(ge=1)]
Natural = Annotated[int, Field(ge=0)]
MOST_SEEDS = 2**32
Seed = Annotated[int, Field(ge=0, lt=MOST_SEEDS)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(gt=0, le=1)]

MADE_BY_HAND = "python:"  # how a file names what it cannot hold
FILE = r"(?:[^()'\"=,:]|\([^()'\"=,:]*\))+\.py"  # in a text; what it opens in brackets, it closes
OWN = re.compile(rf"({FILE}):([A-Za-z_]\w*)")  # mine.py:Name, a part of one's own,
OWN_ALONE = re.compile(r"([^:]+\.py):([A-Za-z_]\w*)")  # and where there is nothing else


@dataclass(frozen=True)
class Reads:
    """Says of an option, in its annotation, that its text names files: a path, or a glob.

    Args:
        bundled: texts that name none.
        prefix: that may stand before the path.
        place: the path that a text stands for.
        files: what is read where a path is named.
    """

    bundled: Collection[str] = ("",)
    prefix: str = ""
    place: Callable[[str], str] = str
    files: Callable[[Path], Iterable[Path]] = lambda path: (path,)

    def parts(self, text: str) -> tuple[str, str]:
        """The prefix, where ``text`` has it, and the path."""
        prefix = self.prefix if text.startswith(self.prefix) else ""
        return prefix, self.place(text.removeprefix(prefix))

    def found(self, text: str) -> list[Path]:
        """The files that ``text`` names, in the order of their names."""
        path = Path(self.parts(text)[1]).expanduser().absolute()
        there = [path] if path.exists() else map(Path, sorted(glob(str(path), recursive=True)))
        named = dict.fromkeys(file for one in there for file in self.files(one))
        return [file for file in named if file.is_file()]

    def root(self, text: str) -> Path:
        """The folder below which all of them are."""
        path = Path(self.parts(text)[1]).expanduser().absolute()
        if path.is_dir():
            return path
        folder = path.parent
        while not path.exists() and has_magic(str(folder)):
            folder = folder.parent
        return folder


Change = Callable[[str, Reads], str]  # (text that names files, how it does) -> another
File = Annotated[str, Reads()]


@dataclass(frozen=True)
class Holds:
    """Says of an option, in its annotation, that it is a part of that registry, or several."""

    registry: "Registry"


_STRICT = ConfigDict(strict=True, extra="forbid", arbitrary_types_allowed=True, defer_build=True)


@dataclass(frozen=True)
class Spec:
    """The name and arguments an object was built from."""

    name: str
    options: Mapping[str, Any]

    def portable(self) -> bool:
        """Whether a file can hold it: only numbers, text, flags, and lists or tables of these."""
        return all(_plain(value) for value in self.options.values())

    def table(self) -> dict[str, Any]:
        """The TOML table; absent values (None) are left out."""
        given = {key: value for key, value in self.options.items() if value is not None}
        return {"name": self.name, **given}

    @property
    def called(self) -> str:
        """Its name, without the file that it is in."""
        return self.name.rpartition(":")[2]

    def __str__(self) -> str:
        inner = ", ".join(f"{k}={v!r}" for k, v in self.options.items() if v is not None)
        return f"{self.name}({inner})" if inner else self.name


def told_apart(specs: Sequence[Spec]) -> list[str]:
    """The names in ``specs``, with the options that tell apart those of one name.

    >>> told_apart([Spec("ring", {"n": 4}), Spec("ring", {"n": 8}), Spec("star", {"n": 8})])
    ['ring n=4', 'ring n=8', 'star']
    """
    return [
        " ".join(
            [spec.called]
            + [
                f"{key}={value}"
                for key, value in spec.options.items()
                if any(o.name == spec.name and o.options.get(key) != value for o in specs)
            ]
        )
        for spec in specs
    ]


def _plain(value: Any) -> bool:
    if isinstance(value, list | tuple | Mapping):
        return all(map(_plain, value.values() if isinstance(value, Mapping) else value))
    return value is None or isinstance(value, bool | int | float | str)


def plain(value: Any) -> Any:
    """``value`` with numbers, lists and text, as files have them, for what Python has besides.

    >>> from pathlib import Path
    >>> plain({"lr": np.float64(0.5), "speeds": np.arange(3), "path": Path("a/b")})
    {'lr': 0.5, 'speeds': [0, 1, 2], 'path': 'a/b'}
    """
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return {key: plain(one) for key, one in value.items()}
    if type(value) in (list, tuple, range):
        return [plain(one) for one in value]
    return value.tolist() if hasattr(value, "tolist") else value  # numpy's, torch's, pandas'


def _open(annotation: Any) -> bool:
    """Whether an option may be an array or any object, which is its factory's to understand."""
    return annotation in (Any, np.ndarray) or any(map(_open, get_args(annotation)))


class _Plain:
    """Arguments as options are written in files, by their annotations."""

    def __init__(self, annotations: Mapping[str, Any]) -> None:
        self._names = list(annotations)
        self._open = {key for key, annotation in annotations.items() if _open(annotation)}

    def __call__(
        self, args: Iterable[Any], kwargs: Mapping[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]]:
        names = chain(self._names, repeat(""))
        first = tuple(self._one(key, value) for key, value in zip(names, args, strict=False))
        return first, {key: self._one(key, value) for key, value in kwargs.items()}

    def _one(self, key: str, value: Any) -> Any:
        return value if key in self._open and not isinstance(value, np.generic) else plain(value)


def _explained(call: F, where: str, known: Mapping[str, Any], annotations: Mapping[str, Any]) -> F:
    """``call``, given plain values; mistakes are one ConfigError that begins with ``where``."""
    settle = _Plain(annotations)

    @functools.wraps(call)
    def explained(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = settle(args, kwargs)
        try:
            return call(*args, **kwargs)
        except ValidationError as error:
            raise ConfigError(explain(error, where, known)) from None

    return explained  # type: ignore[return-value]


def validated(where: str) -> Callable[[F], F]:
    """Decorator: wrong arguments are one ConfigError that begins with ``where``."""
    check = pydantic.validate_call(config=_STRICT)

    def decorate(call: F) -> F:
        known = inspect.signature(call).parameters
        return _explained(check(call), where, known, {k: p.annotation for k, p in known.items()})

    return decorate


def _maker(kind: type) -> Callable[..., Any]:
    """A function that makes objects of a class, with the class's signature and docstring."""
    signature = inspect.signature(kind)

    def make(*args: Any, **kwargs: Any) -> Any:
        return kind(*args, **kwargs)

    make.__name__, make.__qualname__ = kind.__name__, kind.__qualname__
    make.__module__, make.__doc__ = kind.__module__, kind.__doc__
    make.__annotations__ = {key: p.annotation for key, p in signature.parameters.items()}
    make.__signature__ = signature  # type: ignore[attr-defined]
    return make


class Registry:
    """A family of named factories, for example all speed laws.

    Args:
        kind: what they make.
        elsewhere: name in the literature -> name here, to be proposed.
        group: of entry points, under which other packages have parts of this kind.
        aliases: other name -> registered name with the same meaning. An object built from an
            alias carries the registered name. A registry with aliases also accepts the
            capitals and underscores that papers use.
    """

    def __init__(
        self,
        kind: str,
        elsewhere: Mapping[str, str] | None = None,
        group: str = "",
        aliases: Mapping[str, str] | None = None,
    ) -> None:
        self.aliases = dict(aliases or {})
        self.kind, self._elsewhere, self._group = kind, dict(elsewhere or {}), group
        # Each is given a factory's name and the factory, and returns what is registered instead.
        self.decorators: list[Callable[[str, Callable[..., Any]], Callable[..., Any]]] = []
        self._factories: dict[str, Callable[..., Any]] = {}
        self._marks: dict[str, dict[str, Reads | Holds]] = {}  # options that name files, or parts

    def register(self, name: str) -> Callable[[F], F]:
        """Publish a factory, or a class, under ``name``; calls to it are validated and stamped."""

        def decorate(factory: F) -> F:
            self._factories[name] = self._checked(name, factory)
            return self._factories[name]  # type: ignore[return-value]

        return decorate

    def is_factory(self, function: object) -> bool:
        """Return whether ``function`` is a registered factory, as opposed to its result."""
        return any(function is factory for factory in self._factories.values())

    def _checked(self, name: str, factory: Callable[..., Any]) -> Callable[..., Any]:
        """``factory``, whose calls are validated and stamped."""
        for decorate in self.decorators:
            factory = decorate(name, factory)
        factory = _maker(factory) if isinstance(factory, type) else factory
        signature = inspect.signature(factory)
        checked = validated(f'{self.kind} "{name}"')(factory)
        settle = _Plain({key: p.annotation for key, p in signature.parameters.items()})

        @functools.wraps(factory)
        def build(*args: Any, **kwargs: Any) -> Any:
            args, kwargs = settle(args, kwargs)
            part = checked(*args, **kwargs)
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            part.spec = Spec(name, dict(bound.arguments))
            return part

        marks = {k: _mark(p.annotation) for k, p in signature.parameters.items()}
        self._marks[name] = {key: mark for key, mark in marks.items() if mark is not None}
        return build

    @functools.cached_property
    def _installed(self) -> dict[str, EntryPoint]:
        """Parts in other packages."""
        found = entry_points(group=self._group) if self._group else ()
        return {point.name: point for point in found if point.name not in self._factories}

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._factories.keys() | self._installed.keys()))

    def __getitem__(self, name: str) -> Callable[..., Any]:
        name = self._find_registered_name(name)
        if name not in self._factories and (own := OWN_ALONE.fullmatch(name)):
            return self._checked(name, defined(Path(own[1]).expanduser(), own[2]))
        if name not in self._factories and (point := self._installed.get(name)):
            try:
                made = point.load()
            except Exception as error:  # of code that is not ours
                why = f"{type(error).__name__}: {error}"
                raise ConfigError(f'{self.kind} "{name}" ({point.value}) fails: {why}') from error
            self._factories.setdefault(name, self._checked(name, made))  # it may have registered
        if name not in self._factories:
            here = self._elsewhere.get(name.lower().replace("_", "-"))
            meant = f'; did you mean "{here}"?' if here else nearest(name, self)
            raise ConfigError(f'no {self.kind} is called "{name}"{meant}')
        return self._factories[name]

    def _find_registered_name(self, name: str) -> str:
        """Return the name that ``name`` is an alias or another spelling of, or else ``name``."""
        if not self.aliases or name in self._factories or name in self._installed:
            return name
        usual = name.lower().replace("_", "-")  # papers write FedAvg and D-PSGD
        registered = self.aliases.get(usual, usual)
        return registered if registered in self._factories else name

    def parse(self, text: str, **extra: Any) -> Any:
        """Build from the text form, ``name``, ``name(arguments)`` or ``name:argument``.

        ``extra`` fills arguments that the factory has and the text leaves out.
        """
        name, args, kwargs = parse_call(text, self.kind)
        return self._build(name, args, kwargs, extra)

    def table(self, table: Mapping[str, Any], **extra: Any) -> Any:
        """Build from the table form: ``name`` and the arguments as keys."""
        options = dict(table)
        if not isinstance(name := options.pop("name", None), str):
            raise ConfigError(f'the {self.kind} table needs name = "..."; known: {", ".join(self)}')
        if name.startswith(MADE_BY_HAND):
            raise ConfigError(
                f'the {self.kind} "{name}" was made in Python and no file can hold it; give it '
                f"there, as in offbeat.resume(folder, {self.kind}=...)"
            )
        return self._build(name, [], options, extra)

    def _build(
        self, name: str, args: list[Any], kwargs: dict[str, Any], extra: dict[str, Any]
    ) -> Any:
        factory = self[name]
        parameters = list(inspect.signature(factory).parameters)
        taken = set(parameters[: len(args)]) | kwargs.keys()
        fill = {k: v for k, v in extra.items() if k in parameters and k not in taken}
        return factory(*args, **kwargs, **fill)

    def rewritten(self, given: Any, change: Change) -> Any:
        """A part's text or table, in which what names files is as ``change`` has it.

        What cannot be read, or is neither, stays: who builds it says what is wrong.
        """
        args: Sequence[Any] = ()
        if isinstance(given, str):
            try:
                name, args, options = parse_call(given, self.kind)
            except ConfigError:
                return given
        elif isinstance(given, Mapping):
            name, options = str(given.get("name")), dict(given)
        else:
            return given
        if not (marks := self._marks.get(self._find_registered_name(name), {})):
            return given
        options = dict(zip(inspect.signature(self[name]).parameters, args, strict=False)) | options
        named = {key: options[key] for key in marks if key in options}
        changed = {key: _changed(value, marks[key], change) for key, value in named.items()}
        if changed == named:
            return given
        result = options | changed
        return str(Spec(name, result)) if isinstance(given, str) else result

    def describe(self) -> list[tuple[str, str, str]]:
        """``(name, arguments, first line of the docstring)`` of every factory."""
        rows = []
        for name in self:
            try:
                factory = self[name]
            except ConfigError as error:  # of a package that is broken; the others are told
                rows.append((name, "", str(error)))
                continue
            shown = [
                key if p.default is p.empty else f"{key}={p.default!r}"
                for key, p in inspect.signature(factory).parameters.items()
            ]
            first = (factory.__doc__ or "").strip().split("\n")[0]
            rows.append((name, ", ".join(shown), first))
        return rows


def _mark(annotation: Any) -> Reads | Holds | None:
    """What an annotation says, however deep, of files."""
    inner = [*getattr(annotation, "__metadata__", ()), *map(_mark, get_args(annotation))]
    return next((one for one in inner if isinstance(one, Reads | Holds)), None)


def _changed(value: Any, mark: Reads | Holds, change: Change) -> Any:
    if isinstance(value, list):
        return [_changed(one, mark, change) for one in value]
    if isinstance(mark, Holds):
        return mark.registry.rewritten(value, change)
    return change(value, mark) if isinstance(value, str) and value not in mark.bundled else value


_CALL = re.compile(rf"\s*((?:{FILE}:)?\d?[A-Za-z_][\w-]*)\s*(?:\((.*)\)|:(.+))?\s*", re.DOTALL)
_RANGE = re.compile(r"(?<![\"'\w.])(\d+(?:\.\d+)?\.\.\d+(?:\.\d+)?)(?![\"'\w])")


def parse_call(text: str, kind: str) -> tuple[str, list[Any], dict[str, Any]]:
    """Split ``name(1, key=x)`` or ``name:x`` into a name and plain arguments.

    Bare words are text, ``1..10`` is a range and stays text, nested calls stay text.

    >>> parse_call("classes(2)", "partition")
    ('classes', [2], {})
    >>> parse_call("logistic:digits", "task"), parse_call("ring:16", "topology")
    (('logistic', ['digits'], {}), ('ring', [16], {}))
    >>> parse_call("5gcs(workers=8)", "algorithm")
    ('5gcs', [], {'workers': 8})
    >>> parse_call("classes(2", "partition")
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: cannot read the partition "classes(2"; write name, \
name(arguments) or name:argument
    """
    check_nesting(kind, text)
    match = _CALL.fullmatch(text)
    unreadable = ConfigError(
        f'cannot read the {kind} "{text}"; write name, name(arguments) or name:argument'
        + (", with quotes around a path in brackets" if "/" in text else "")
    )
    if match is None:
        raise unreadable
    name, inner, single = match.groups()
    if single is not None:
        word = single.strip()
        return name, [int(word) if word.isdecimal() else word], {}
    quoted = _RANGE.sub(r'"\1"', inner or "")
    source = f"f({quoted})"
    try:
        call = ast.parse(source, mode="eval").body
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        raise unreadable from None
    if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
        raise unreadable
    keys = [keyword.arg for keyword in call.keywords]
    if None in keys or len(set(keys)) < len(keys):
        raise unreadable
    args = [_value(node, source) for node in call.args]
    return name, args, {str(k.arg): _value(k.value, source) for k in call.keywords}


def _value(node: ast.expr, source: str) -> Any:
    if isinstance(node, ast.List | ast.Tuple):
        return [_value(item, source) for item in node.elts]
    try:
        return ast.literal_eval(node)
    except (ValueError, TypeError, RecursionError):
        written = ast.get_source_segment(source, node)
        return {"true": True, "false": False}.get(str(written), written)


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(Field,))
def settings(cls: type[T]) -> type[T]:
    """Class decorator: a frozen, keyword-only record whose mistakes are ``ConfigError``."""
    # Built now: a class that is built later has its own __init__ again.
    now = ConfigDict(**_STRICT | {"defer_build": False})
    record = pydantic.dataclasses.dataclass(frozen=True, kw_only=True, config=now)(cls)
    name, fields = record.__name__.lower(), record.__dataclass_fields__
    types = {"self": Any} | {key: field.type for key, field in fields.items()}
    record.__init__ = _explained(record.__init__, name, fields, types)  # type: ignore[method-assign]
    return record  # type: ignore[return-value]
