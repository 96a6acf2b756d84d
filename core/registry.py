"""Registries of named factories: how ``"lognormal(1.0)"`` or a TOML table becomes an object.

Every method, task, compute-time model and partition is built by a function with typed arguments.
Registering it gives it a spec string, a table form and validation of its options. Each object
gets a ``spec`` attribute, from which a run folder can build it again.
"""

import ast
import functools
import inspect
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from glob import glob, has_magic
from importlib.metadata import EntryPoint, entry_points
from itertools import chain, repeat
from pathlib import Path
from typing import Annotated, Any, TypeVar, dataclass_transform, get_args

import numpy as np
import pydantic
import pydantic.dataclasses
from pydantic import ConfigDict, Field, ValidationError

from offbeat.core.catalog import find_modules, import_part
from offbeat.core.errors import ConfigError, format_validation_error, suggest_name
from offbeat.core.imports import load_from_file
from offbeat.core.limits import check_nesting
from offbeat.core.names import shorten_labels
from offbeat.core.shared_options import set_signature

F = TypeVar("F", bound=Callable[..., Any])

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
NonNegative = Annotated[float, Field(ge=0, allow_inf_nan=False)]
AtLeastOne = Annotated[float, Field(ge=1, allow_inf_nan=False)]
Finite = Annotated[float, Field(allow_inf_nan=False)]
PositiveInt = Annotated[int, Field(ge=1)]
NonNegativeInt = Annotated[int, Field(ge=0)]
SEED_LIMIT = 2**32
Seed = Annotated[int, Field(ge=0, lt=SEED_LIMIT)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Share = Annotated[float, Field(gt=0, le=1)]

PYTHON_OBJECT_PREFIX = "python:"  # in a stored experiment, marks an object that was built in Python
DRIVE = r"(?<![\w-])[A-Za-z]:(?=[\\/])"  # starts an absolute path on Windows
# A path in a spec string. Its brackets must balance.
FILE = rf"(?:{DRIVE})?(?:[^()'\"=,:]|\([^()'\"=,:]*\))+\.py"
FILE_REFERENCE = re.compile(rf"({FILE}):([A-Za-z_]\w*)")  # "mine.py:Name" inside a spec string
# The same as a whole name, with any path.
WHOLE_FILE_REFERENCE = re.compile(rf"((?:{DRIVE})?[^:]+\.py):([A-Za-z_]\w*)")


@dataclass(frozen=True)
class Reads:
    """Marks an option as a path or glob pattern, as in ``Annotated[str, Reads()]``.

    The runtime then resolves the path, records the files' digests and ships them in deployments.

    Args:
        bundled: Values that are not paths, such as the names of built-in data sets.
        prefix: Text that may precede the path, such as "trace:".
        place: Maps a value, without the prefix, to the path that it stands for.
        files: Maps a matched path, such as a folder, to the files that are read.
    """

    bundled: Collection[str] = ("",)
    prefix: str = ""
    place: Callable[[str], str] = str
    files: Callable[[Path], Iterable[Path]] = lambda path: (path,)

    def parts(self, text: str) -> tuple[str, str]:
        """Split the option's value into its prefix (possibly empty) and its path."""
        prefix = self.prefix if text.startswith(self.prefix) else ""
        return prefix, self.place(text.removeprefix(prefix))

    def found(self, text: str) -> list[Path]:
        """Return the existing files that the option's value refers to, sorted by name."""
        path = Path(self.parts(text)[1]).expanduser().absolute()
        matches = [path] if path.exists() else map(Path, sorted(glob(str(path), recursive=True)))
        candidates = dict.fromkeys(file for match in matches for file in self.files(match))
        return [file for file in candidates if file.is_file()]

    def root(self, text: str) -> Path:
        """Return the innermost folder that contains all files that the option's value refers to."""
        path = Path(self.parts(text)[1]).expanduser().absolute()
        if path.is_dir():
            return path
        folder = path.parent
        while not path.exists() and has_magic(str(folder)):
            folder = folder.parent
        return folder


PathRewriter = Callable[[str, Reads], str]  # rewrites the value of a file option
File = Annotated[str, Reads()]


@dataclass(frozen=True)
class Holds:
    """Marks an option as the spec of a component of ``registry``, or a list of such specs."""

    registry: "Registry"


_STRICT = ConfigDict(strict=True, extra="forbid", arbitrary_types_allowed=True, defer_build=True)


class Unset(str):
    """A default that tells a part that its option was not given. It is left out of files."""


@dataclass(frozen=True)
class Spec:
    """The registered name and the options that an object was built from, and those ``given``."""

    name: str
    options: Mapping[str, Any]
    given: frozenset[str] = field(default=frozenset(), compare=False, repr=False)

    def portable(self) -> bool:
        """Return whether TOML can store it: numbers, strings, booleans, and lists or tables."""
        return all(_is_plain(value) for value in self.options.values())

    def table(self) -> dict[str, Any]:
        """Return the spec as a TOML table, without the options that are None or ``Unset``."""
        return {"name": self.name, **self._list_set_options()}

    def _list_set_options(self) -> dict[str, Any]:
        return {
            key: value
            for key, value in self.options.items()
            if value is not None and not isinstance(value, Unset)
        }

    @property
    def called(self) -> str:
        """The name without a leading file: "Mine" for "mine.py:Mine"."""
        return re.sub(r".*:(?=[A-Za-z_<])", "", self.name)

    def __str__(self) -> str:
        inner = ", ".join(f"{k}={v!r}" for k, v in self._list_set_options().items())
        return f"{self.name}({inner})" if inner else self.name


def label_specs(specs: Sequence[Spec]) -> list[str]:
    """Return a label for each spec: its name, and the options that differ under that name.

    >>> label_specs([Spec("ring", {"n": 4}), Spec("ring", {"n": 8}), Spec("star", {"n": 8})])
    ['ring n=4', 'ring n=8', 'star']
    """
    labels = []
    for spec in specs:
        namesakes = [other for other in specs if other.name == spec.name]
        words = [spec.called]
        for key, value in spec.options.items():
            if any(other.options.get(key) != value for other in namesakes):
                values = [str(other.options.get(key)) for other in namesakes]
                words.append(f"{key}={shorten_labels(values)[values.index(str(value))]}")
        labels.append(" ".join(words))
    return labels


def _is_plain(value: object) -> bool:
    if isinstance(value, list | tuple | Mapping):
        return all(map(_is_plain, value.values() if isinstance(value, Mapping) else value))
    return value is None or isinstance(value, bool | int | float | str)


def to_plain(value: Any) -> Any:
    """Convert paths, ranges, arrays and NumPy scalars in ``value`` to strings, lists and numbers.

    >>> from pathlib import Path
    >>> to_plain({"lr": np.float64(0.5), "speeds": np.arange(3), "path": Path("a/b")})
    {'lr': 0.5, 'speeds': [0, 1, 2], 'path': 'a/b'}
    """
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        return {key: to_plain(one) for key, one in value.items()}
    if type(value) in (list, tuple, range):
        return [to_plain(one) for one in value]
    return value.tolist() if hasattr(value, "tolist") else value  # NumPy, torch, pandas


def _accepts_objects(annotation: object) -> bool:
    """Return whether an option accepts arrays or arbitrary objects, which must not be converted."""
    return annotation in (Any, np.ndarray) or any(map(_accepts_objects, get_args(annotation)))


class _ArgumentConverter:
    """Converts a factory's arguments to plain values, except where the annotation allows arrays."""

    def __init__(self, annotations: Mapping[str, object]) -> None:
        self._names = list(annotations)
        self._unconverted = {
            key for key, annotation in annotations.items() if _accepts_objects(annotation)
        }

    def __call__(
        self, args: Iterable[object], kwargs: Mapping[str, object]
    ) -> tuple[tuple[object, ...], dict[str, object]]:
        names = chain(self._names, repeat(""))
        first = tuple(self._convert(key, value) for key, value in zip(names, args, strict=False))
        return first, {key: self._convert(key, value) for key, value in kwargs.items()}

    def _convert(self, key: str, value: object) -> object:
        return (
            value
            if key in self._unconverted and not isinstance(value, np.generic)
            else to_plain(value)
        )


def _wrap_validation_errors[F: Callable[..., Any]](
    call: F, where: str, known: Mapping[str, object], annotations: Mapping[str, object]
) -> F:
    """Wrap ``call`` to convert its arguments, and to raise ConfigError where pydantic fails."""
    convert = _ArgumentConverter(annotations)

    @functools.wraps(call)
    def explained(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = convert(args, kwargs)
        try:
            return call(*args, **kwargs)
        except ValidationError as error:
            raise ConfigError(format_validation_error(error, where, known)) from None

    return explained  # type: ignore[return-value]


# Within a function, pydantic would keep its frame, and with it the locals of all its callers.
_check_call = pydantic.validate_call(config=_STRICT)


def validated(where: str) -> Callable[[F], F]:
    """Return a decorator that checks a function's arguments against its annotations.

    Invalid arguments raise one ConfigError whose message starts with ``where``.
    """

    def decorate(call: F) -> F:
        known = inspect.signature(call).parameters
        return _wrap_validation_errors(
            _check_call(call), where, known, {k: p.annotation for k, p in known.items()}
        )

    return decorate


def _make_factory(kind: type) -> Callable[..., Any]:
    """Return a function that instantiates ``kind`` and has its signature and docstring."""
    signature = inspect.signature(kind)

    def make(*args: Any, **kwargs: Any) -> Any:
        return kind(*args, **kwargs)

    make.__name__ = kind.__name__
    make.__qualname__ = kind.__qualname__
    make.__module__ = kind.__module__
    make.__doc__ = kind.__doc__
    set_signature(make, signature.replace(return_annotation=signature.empty))
    return make


class Registry:
    """The named factories of one kind of component, such as all topologies.

    ``registry[name]`` returns a factory, and iterating yields the names. A name of the form
    "file.py:Name" loads a factory from that file. A built-in part is imported when it is first
    asked for.

    Args:
        kind: What the factories build. Programs may look a registry up by it, so it never changes.
        elsewhere: Names from the literature, mapped to the name that errors should suggest.
        group: The entry-point group in which other packages register components of this kind.
        aliases: Other names, mapped to the registered name with the same meaning. An object built
            from an alias carries the registered name. A registry with aliases also accepts the
            capitals and underscores that papers use.
        label: The name for ``kind`` in error messages, if it differs.
        presets: Further names, mapped to a registered one with other defaults. An object built
            from a preset carries the registered name and all its options.
        has_catalog: Whether offbeat's catalog lists parts of this registry, which load on demand.
    """

    def __init__(
        self,
        kind: str,
        elsewhere: Mapping[str, str] | None = None,
        group: str = "",
        aliases: Mapping[str, str] | None = None,
        label: str = "",
        presets: Mapping[str, Spec] | None = None,
        has_catalog: bool = False,
    ) -> None:
        self.presets = dict(presets or {})
        self.aliases = dict(aliases or {})
        self.kind = kind
        self.label = label or kind
        self._suggestions = dict(elsewhere or {})
        self._group = group
        self._builtin: Collection[str] = find_modules(kind).keys() if has_catalog else ()
        # Each is given a factory's name and the factory, and returns what is registered instead.
        self.decorators: list[Callable[[str, Callable[..., Any]], Callable[..., Any]]] = []
        self._factories: dict[str, Callable[..., Any]] = {}
        # Name -> its options that refer to files or to other components.
        self._markers: dict[str, dict[str, Reads | Holds]] = {}

    def register(self, name: str) -> Callable[[F], F]:
        """Return a decorator that registers a factory function or a class under ``name``.

        Calls are then checked against the annotations, and their result gets a ``spec``.
        """

        def decorate(factory: F) -> F:
            self._import_builtin(name)  # or importing it later would undo a user's replacement
            self._factories[name] = self._wrap_factory(name, factory)
            return self._factories[name]  # type: ignore[return-value]

        return decorate

    def _import_builtin(self, name: str) -> None:
        if name in self._builtin and name not in self._factories:
            import_part(self.kind, name)

    def _is_registered(self, name: str) -> bool:
        return name in self._factories or name in self._builtin

    def is_factory(self, function: object) -> bool:
        """Return whether ``function`` is a registered factory, as opposed to its result."""
        return any(function is factory for factory in self._factories.values())

    def _wrap_factory(self, name: str, factory: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap ``factory`` to validate its arguments and to set ``spec`` on its result."""
        for decorate in self.decorators:
            factory = decorate(name, factory)
        factory = _make_factory(factory) if isinstance(factory, type) else factory
        signature = inspect.signature(factory)
        checked = validated(f'{self.label} "{name}"')(factory)
        convert = _ArgumentConverter({key: p.annotation for key, p in signature.parameters.items()})
        # A field with a default_factory has this placeholder, and each object makes its own value.
        fresh = {key for key, p in signature.parameters.items() if repr(p.default) == "<factory>"}

        @functools.wraps(factory)
        def build(*args: Any, **kwargs: Any) -> Any:
            args, kwargs = convert(args, kwargs)
            part = checked(*args, **kwargs)
            bound = signature.bind(*args, **kwargs)
            given = frozenset(bound.arguments)
            bound.apply_defaults()
            options = {k: v for k, v in bound.arguments.items() if k in given or k not in fresh}
            part.spec = Spec(name, options, given)
            return part

        marks = {k: _find_marker(p.annotation) for k, p in signature.parameters.items()}
        self._markers[name] = {key: mark for key, mark in marks.items() if mark is not None}
        return build

    @functools.cached_property
    def _installed(self) -> dict[str, EntryPoint]:
        """The entry points of other packages, by name."""
        found = entry_points(group=self._group) if self._group else ()
        return {point.name: point for point in found if not self._is_registered(point.name)}

    def __iter__(self) -> Iterator[str]:
        return iter(sorted({*self._builtin, *self._factories, *self._installed}))

    def __getitem__(self, name: str) -> Callable[..., Any]:
        name = self._find_registered_name(name)
        self._import_builtin(name)
        if name not in self._factories and (in_file := WHOLE_FILE_REFERENCE.fullmatch(name)):
            return self._wrap_factory(
                name, load_from_file(Path(in_file[1]).expanduser(), in_file[2])
            )
        if name not in self._factories and (point := self._installed.get(name)):
            try:
                factory = point.load()
            except Exception as error:  # another package's code may raise anything
                reason = f"{type(error).__name__}: {error}"
                raise ConfigError(
                    f'{self.label} "{name}" ({point.value}) fails: {reason}'
                ) from error
            # Importing the package may have registered the name already.
            self._factories.setdefault(name, self._wrap_factory(name, factory))
        if name not in self._factories:
            spelling = name.lower().replace("_", "-")
            if preset := self.presets.get(spelling):
                return functools.partial(self[preset.name], **preset.options)
            usual = self._suggestions.get(spelling)
            hint = (
                f'; did you mean "{usual}"?'
                if usual
                else suggest_name(name, [*self, *self.presets])
            )
            raise ConfigError(f'unknown {self.label} "{name}"{hint}')
        return self._factories[name]

    def parse_table(self, text: str) -> dict[str, Any]:
        """Return a spec string as a table of its name and the options that it sets."""
        name, args, options = parse_call(text, self.kind)
        parameters = list(inspect.signature(self[name]).parameters)
        if len(args) > len(parameters):
            raise ConfigError(f'too many arguments in "{text}"; it takes {", ".join(parameters)}')
        return {"name": name, **dict(zip(parameters, args, strict=False)), **options}

    def _find_registered_name(self, name: str) -> str:
        """Return the name that ``name`` is an alias or another spelling of, or else ``name``."""
        if not self.aliases or self._is_registered(name) or name in self._installed:
            return name
        usual = name.lower().replace("_", "-")  # papers write FedAvg and D-PSGD
        registered = self.aliases.get(usual, usual)
        return registered if self._is_registered(registered) else name

    def parse(self, text: str, **extra: Any) -> Any:
        """Build a component from a spec string.

        Args:
            text: ``name``, ``name(arguments)`` or ``name:argument``.
            **extra: Values for options that the factory has and ``text`` omits.

        Returns:
            The component, with its ``spec`` set.

        Raises:
            ConfigError: The text is malformed, the name is unknown or an option is invalid.
        """
        name, args, kwargs = parse_call(text, self.label)
        return self._build(name, args, kwargs, extra)

    def table(self, table: Mapping[str, Any], **extra: Any) -> Any:
        """Build a component from a mapping of "name" and its options; otherwise like ``parse``."""
        options = dict(table)
        if not isinstance(name := options.pop("name", None), str):
            raise ConfigError(
                f'the {self.label} table needs name = "..."; known: {", ".join(self)}'
            )
        if name.startswith(PYTHON_OBJECT_PREFIX):
            raise ConfigError(
                f'the {self.label} "{name}" was built in Python and could not be stored in a '
                f"file; pass it again, as in offbeat.resume(folder, {self.label}=...)"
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

    def rewritten(self, given: Any, change: PathRewriter) -> Any:
        """Return a spec string or table with ``change`` applied to each of its file options.

        Anything else, and a malformed spec, is returned unchanged; building it reports the error.
        """
        args: Sequence[Any] = ()
        if isinstance(given, str):
            try:
                name, args, options = parse_call(given, self.label)
            except ConfigError:
                return given
        elif isinstance(given, Mapping):
            name = str(given.get("name"))
            options = dict(given)
        else:
            return given
        registered = self._find_registered_name(name)
        self._import_builtin(registered)
        if not (marks := self._markers.get(registered, {})):
            return given
        options = dict(zip(inspect.signature(self[name]).parameters, args, strict=False)) | options
        named = {key: options[key] for key in marks if key in options}
        changed = {key: _change_paths(value, marks[key], change) for key, value in named.items()}
        if changed == named:
            return given
        result = options | changed
        return str(Spec(name, result)) if isinstance(given, str) else result

    def describe(self) -> list[tuple[str, str, str]]:
        """Return ``(name, arguments, first line of the docstring)`` for every factory."""
        rows = []
        for name in self:
            try:
                factory = self[name]
            except ConfigError as error:  # a broken plugin must not hide the other entries
                rows.append((name, "", str(error)))
                continue
            shown = [
                key if p.default is p.empty else f"{key}={p.default!r}"
                for key, p in inspect.signature(factory).parameters.items()
            ]
            first = (factory.__doc__ or "").strip().split("\n")[0]
            rows.append((name, ", ".join(shown), first))
        return rows


def _find_marker(annotation: object) -> Reads | Holds | None:
    """Return the ``Reads`` or ``Holds`` marker in an annotation, at any depth."""
    inner = [*getattr(annotation, "__metadata__", ()), *map(_find_marker, get_args(annotation))]
    return next((one for one in inner if isinstance(one, Reads | Holds)), None)


def _change_paths(value: object, mark: Reads | Holds, change: PathRewriter) -> object:
    if isinstance(value, list):
        return [_change_paths(one, mark, change) for one in value]
    if isinstance(mark, Holds):
        return mark.registry.rewritten(value, change)
    return change(value, mark) if isinstance(value, str) and value not in mark.bundled else value


_CALL = re.compile(rf"\s*((?:{FILE}:)?\d?[A-Za-z_][\w-]*)\s*(?:\((.*)\)|:(.+))?\s*", re.DOTALL)
# In 'C:\new\table.csv' the backslashes are not escapes, unless they are doubled as repr does.
_WINDOWS_PATH = re.compile(r"""(?<![\w\\])(['"])[A-Za-z]:\\(?!\\)[^'"]*\1""")
_RANGE = re.compile(r"(?<![\"'\w.])(\d+(?:\.\d+)?\.\.\d+(?:\.\d+)?)(?![\"'\w])")


def parse_call(text: str, kind: str) -> tuple[str, list[Any], dict[str, Any]]:
    """Split ``name(1, key=x)`` or ``name:x`` into a name and plain arguments.

    Bare words, ranges such as ``1..10`` and nested calls become strings.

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
    quoted = _WINDOWS_PATH.sub(lambda path: path[0].replace("\\", "\\\\"), quoted)
    source = f"f({quoted})"
    try:
        call = ast.parse(source, mode="eval").body
    except SyntaxError, ValueError, RecursionError, MemoryError:
        raise unreadable from None
    if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name):
        raise unreadable
    keys = [keyword.arg for keyword in call.keywords]
    if None in keys or len(set(keys)) < len(keys):
        raise unreadable
    args = [_evaluate_argument(node, source) for node in call.args]
    return name, args, {str(k.arg): _evaluate_argument(k.value, source) for k in call.keywords}


def _evaluate_argument(node: ast.expr, source: str) -> Any:
    if isinstance(node, ast.List | ast.Tuple):
        return [_evaluate_argument(item, source) for item in node.elts]
    try:
        return ast.literal_eval(node)
    except ValueError, TypeError, RecursionError:
        written = ast.get_source_segment(source, node)
        return {"true": True, "false": False}.get(str(written), written)


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(Field,))
def settings[T](cls: type[T]) -> type[T]:
    """Make a class a frozen, keyword-only dataclass whose invalid fields raise ``ConfigError``."""
    # A deferred build would later replace the __init__ that is wrapped below.
    config = ConfigDict(**_STRICT | {"defer_build": False})
    record = pydantic.dataclasses.dataclass(frozen=True, kw_only=True, config=config)(cls)
    name = record.__name__.lower()
    fields = record.__dataclass_fields__
    types = {"self": Any} | {key: field.type for key, field in fields.items()}
    record.__init__ = _wrap_validation_errors(record.__init__, name, fields, types)  # type: ignore[method-assign]
    return record  # type: ignore[return-value]
