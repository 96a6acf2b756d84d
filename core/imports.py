"""Imports optional dependencies, and runs users' Python files where that is allowed."""

import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from typing import Any

from offbeat.core.errors import CodeForbidden, ConfigError, suggest_name
from offbeat.core.install import describe_install_command
from offbeat.core.user_code import get_folder


def import_optional(module: str, name: str, purpose: str) -> Any:
    """Import a module of an optional dependency.

    Args:
        module: The module's import name.
        name: The extra of offbeat that installs it.
        purpose: What needs it; the error message starts with this.

    Raises:
        ConfigError: It is not installed. The message has the command that installs it.

    >>> import_optional("no_such.thing", "ray", "the engine ray")  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ...
    offbeat.ConfigError: the engine ray needs no_such, which is not installed: pip install ...
    """
    try:
        return import_module(module)
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"{purpose} needs {(error.name or module).partition('.')[0]}, which is not installed: "
            f"{describe_install_command(name)}"
        ) from None


USER_MODULE_PREFIX = "own_"  # prefix of the module name under which a user's file is run
CODE_FORBIDDEN = ContextVar(
    "code_forbidden", default=False
)  # set while untrusted settings are built
# The resolved paths of the files that may run even then, because this machine's user named them.
ALLOWED_CODE: ContextVar[frozenset[Path]] = ContextVar("allowed_code", default=frozenset())


@contextmanager
def forbid_code() -> Iterator[None]:
    """Within the block, building a part that names a Python file raises CodeForbidden."""
    token = CODE_FORBIDDEN.set(True)
    try:
        yield
    finally:
        CODE_FORBIDDEN.reset(token)


def check_code(path: Path) -> None:
    """Raise ConfigError if the Python file ``path`` is missing, or running code is forbidden."""
    if CODE_FORBIDDEN.get() and path.resolve() not in ALLOWED_CODE.get():
        raise CodeForbidden(
            f"{path} is a Python file, and settings from another machine or a stored run may "
            "not run code here"
        )
    if not path.is_file():
        raise ConfigError(f"there is no file {path}")


def load_from_file(path: Path, name: str) -> Any:
    """Run the Python file ``path`` and return its function or class ``name``.

    Raises:
        ConfigError: The file is missing, raises an exception or does not define ``name``.
        CodeForbidden: The call is inside ``forbid_code``.
    """
    check_code(path)
    folder = get_folder(path.resolve().parent)
    module_name = f"{USER_MODULE_PREFIX}{path.stem}_{zlib.crc32(bytes(path.resolve())):x}"
    spec = spec_from_file_location(module_name, path)
    assert spec is not None
    sys.modules[module_name] = module = module_from_spec(spec)
    try:
        folder.run_file(Path(spec.origin or path), module)
    except Exception as error:  # user code may raise anything
        raise ConfigError(f"{path} fails: {type(error).__name__}: {error}") from error
    if not callable(definition := getattr(module, name, None)):
        callables = [key for key, value in vars(module).items() if callable(value)]
        raise ConfigError(f"{path} has no {name}{suggest_name(name, callables)}")
    # Untrusted settings choose the name and the arguments, so they must not reach a library.
    origin = getattr(definition, "__module__", None)
    if CODE_FORBIDDEN.get() and origin != module_name and origin not in folder.modules:
        raise CodeForbidden(
            f"{path} only imports {name}, and settings from another machine may call only what "
            "your own files define. Wrap it in a function there."
        )
    return definition
