"""Options that several functions share, declared once with their types, defaults and descriptions.

A function takes them as ``**options: Unpack[SomeOptions]``, which type checkers and editors
understand. ``expand_options`` lists them in its signature and docstring, where ``help``, the
registries, the command line and the reference pages look.

>>> from typing import Annotated, TypedDict, Unpack
>>> class Retries(TypedDict, total=False):
...     attempts: Annotated[int, Default(3, "How often to try.")]
>>> @expand_options
... def fetch(name: str, **options: Unpack[Retries]) -> str:
...     return f"{name}, {options['attempts']} times"
>>> print(inspect.signature(fetch))
(name: str, *, attempts: int = 3) -> str
>>> fetch("data")
'data, 3 times'
"""

import functools
import inspect
import re
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, cast, get_args, get_type_hints

ARGS_SECTION = re.compile(r"^Args:(\n    .*)+", re.MULTILINE)
DOCSTRING_WIDTH = 96


@dataclass(frozen=True, eq=False)  # typing caches equal annotations, and 0 == False
class Default:
    """The last annotation of a shared option: its default value, and its entry under ``Args:``."""

    value: Any
    description: str = ""


def set_signature(function: Any, signature: inspect.Signature) -> None:
    """Give a function, and all that will wrap it, a signature and its annotations."""
    annotations = {key: p.annotation for key, p in signature.parameters.items()}
    if signature.return_annotation is not signature.empty:
        annotations["return"] = signature.return_annotation
    function.__signature__ = signature
    function.__annotate__ = lambda format: dict(annotations)  # functools.wraps copies only this


def expand_options[F: Callable[..., Any]](function: F, positional: bool = False) -> F:
    """Replace ``**options`` in a function's signature by the keys of their ``TypedDict``.

    The function receives all of them, with the defaults filled in.

    Args:
        function: Its last parameter is ``**options: Unpack[...]``.
        positional: Whether the options may also be passed by position.
    """
    signature = inspect.signature(function)
    *parameters, options = signature.parameters.values()
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD if positional else inspect.Parameter.KEYWORD_ONLY
    (declared,) = get_args(options.annotation)
    descriptions = {}
    for name, hint in get_type_hints(declared, include_extras=True).items():
        *parts, default = get_args(hint)
        annotation = Annotated[tuple(parts)] if len(parts) > 1 else parts[0]
        parameters.append(
            inspect.Parameter(name, kind, default=default.value, annotation=annotation)
        )
        if default.description:
            descriptions[name] = default.description
    expanded = signature.replace(parameters=parameters)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = expanded.bind(*args, **kwargs)
        bound.apply_defaults()
        return function(**bound.arguments)

    set_signature(call, expanded)
    if descriptions and function.__doc__:
        call.__doc__ = _describe_arguments(inspect.cleandoc(function.__doc__), descriptions)
    return cast(F, call)


def _describe_arguments(docstring: str, descriptions: dict[str, str]) -> str:
    """Return ``docstring`` with more entries under ``Args:``, unless it has its own for them."""
    section = ARGS_SECTION.search(docstring)
    if section is None:
        docstring += "\n\nArgs:"
    end = len(docstring) if section is None else section.end()
    entries = [
        textwrap.fill(
            f"{name}: {text}", DOCSTRING_WIDTH, initial_indent=" " * 4, subsequent_indent=" " * 8
        )
        for name, text in descriptions.items()
        if f"\n    {name}: " not in docstring
    ]
    return "\n".join([docstring[:end], *entries]) + docstring[end:]
