"""Reads an optimiser or scheduler given as a spec string, a mapping, a class or a function."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.imports import load_from_file
from offbeat.core.registry import (
    PYTHON_OBJECT_PREFIX,
    WHOLE_FILE_REFERENCE,
    Spec,
    parse_call,
    to_plain,
)


class Given(NamedTuple):
    """A factory as a name with options, which can be stored in a file, as a callable, or both."""

    spec: Spec | None
    function: Callable[..., Any] | None


def read_factory(given: Any, setting: str, torch_package: str) -> Given:
    """Return what the value of ``setting`` names.

    A class of ``torch_package``, alone or in a ``partial`` with plain keyword arguments, becomes
    a name with options, so that a run folder can hold it.

    Raises:
        ConfigError: It cannot be read.
    """
    if isinstance(given, str):
        name, args, options = parse_call(given, setting)
        if args:
            raise ConfigError(
                f'{setting} = "{given}": pass the options by name, as in "SGD(lr=0.1)" or '
                '"cosine(total=1000)".'
            )
        given = {"name": name, **options}
    if isinstance(given, Mapping):
        return _read_table(given, setting)
    if not callable(given):
        raise ConfigError(
            f"{setting} must be a class or a factory, not a {type(given).__name__} object: each "
            f"worker needs its own. Pass functools.partial({type(given).__name__}, ...), a "
            "function, or text."
        )
    kind = given
    options = {}
    if isinstance(given, partial) and not given.args:
        kind = given.func
        options = given.keywords
    in_torch = isinstance(kind, type) and kind.__module__.startswith(torch_package)
    spec = Spec(getattr(kind, "__name__", ""), to_plain(options))
    return Given(spec, None) if in_torch and spec.portable() else Given(None, given)


def _read_table(table: Mapping[str, Any], setting: str) -> Given:
    options = to_plain(table)
    name = options.pop("name", None)
    if not isinstance(name, str):
        raise ConfigError(f'the {setting} table needs name = "...".')
    if name.startswith(PYTHON_OBJECT_PREFIX):
        raise ConfigError(
            f"the run's {setting} was a Python function, which its folder cannot hold. Pass it "
            f"again, as in offbeat.resume(folder, {setting}=...)."
        )
    in_file = WHOLE_FILE_REFERENCE.fullmatch(name)  # "path/to/file.py:name"
    if in_file:
        path = Path(in_file[1]).expanduser().absolute()
        return Given(Spec(f"{path}:{in_file[2]}", options), load_from_file(path, in_file[2]))
    return Given(Spec(name, options), None)


def find_class(
    module: ModuleType, base: type, name: str, setting: str, others: Iterable[str] = ()
) -> type:
    """Return the subclass of ``base`` that ``module`` has under ``name``, in any case.

    Raises:
        ConfigError: There is none; the message suggests the classes and ``others``.
    """
    classes = {
        key: value
        for key, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, base) and value is not base
        if not key.startswith("_")
    }
    for key, value in classes.items():
        if key.lower() == name.lower():
            return value
    raise ConfigError(f'{setting}: there is no "{name}"{suggest_name(name, [*others, *classes])}')


def describe_factory(given: Given) -> dict[str, Any]:
    """Return the table that stands for it in an experiment file."""
    if given.spec is not None:
        return given.spec.table()
    function = getattr(given.function, "func", given.function)
    return {"name": PYTHON_OBJECT_PREFIX + getattr(function, "__name__", type(function).__name__)}
