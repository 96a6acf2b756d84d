"""Reference tables that are generated from the code."""

import ast
import inspect
from collections.abc import Iterable
from importlib import import_module
from itertools import pairwise
from typing import Annotated, Any, get_args, get_origin, get_type_hints

import msgspec
import numpy as np
import typer

from offbeat.runtime.base.errors import OffbeatError
from offbeat.runtime.commands.cli import LISTS, app
from offbeat.runtime.protocol import messages, wire
from offbeat.workers.tasks import quadratic
from offbeat.workers.work import Gradient


def cell(text: str) -> str:
    """Text that can stand in a table."""
    return text.replace("|", "\\|")


def named() -> str:
    """Each family of parts: name, options and defaults, what it is."""
    parts = []
    for family, registry in LISTS.items():
        if family != "algorithms":
            rows = [
                f"| `{name}` | {f'`{cell(given)}`' if given else ''} | {cell(about)} |"
                for name, given, about in registry.describe()
            ]
            parts += [
                f"## {family.capitalize()}",
                "",
                "| Name | Options | Description |",
                "|---|---|---|",
                *rows,
                "",
            ]
    return "\n".join(parts)


def said_of_fields(struct: type) -> dict[str, str]:
    """The text under each field of a class."""
    (node,) = ast.parse(inspect.getsource(struct)).body
    body = node.body
    return {
        field.target.id: " ".join(text.value.value.split())
        for field, text in pairwise(body)
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr)
    }


def kind_of(hint: Any) -> str:
    """What a field is in msgpack."""
    if get_origin(hint) is Annotated:
        return kind_of(get_args(hint)[0])
    if get_origin(hint) is tuple:
        return f"array of {kind_of(get_args(hint)[0])}"
    if inner := get_args(hint):
        kinds = [kind_of(one) for one in inner] if not isinstance(inner[0], str) else inner
        return " or ".join(f"`{one}`" if isinstance(inner[0], str) else one for one in kinds)
    known = {int: "int", str: "str", float: "float", bool: "bool", bytes: "bin", bytearray: "bin"}
    return known.get(hint, "nil" if hint is type(None) else hint.__name__)


def fields(struct: type[msgspec.Struct]) -> list[str]:
    """A row a field, in their order on the wire."""
    hints, said = get_type_hints(struct, include_extras=True), said_of_fields(struct)
    return [
        f"| {at} | `{name}` | {cell(kind_of(hints[name]))} | {cell(said.get(name, ''))} |"
        for at, name in enumerate(struct.__struct_fields__)
    ]


def header() -> str:
    """The header, and what it says of an array."""
    head = ["| Index | Field | msgpack type | Meaning |", "|---|---|---|---|"]
    return "\n".join([*head, *fields(wire.Header), "", "An array:", "", *head, *fields(wire.Array)])


def spoken(kinds: Iterable[tuple[str, wire.Kind]]) -> str:
    """Each kind of message: the fields of its body, its arrays."""
    rows = ["| Kind | Body | Arrays | Meaning |", "|---|---|---|---|"]
    for name, kind in kinds:
        hints = get_type_hints(kind.body, include_extras=True)
        body = ", ".join(f"`{key}` {kind_of(hints[key])}" for key in kind.body.__struct_fields__)
        arrays = ", ".join(f"`{one}`" for one in kind.arrays if not one.isdecimal() or one == "0")
        about = " ".join((kind.body.__doc__ or "").split())
        more = "".join(f" `{key}`: {text}" for key, text in said_of_fields(kind.body).items())
        rows.append(f"| `{name}` | {body} | {arrays} | {cell(about + more)} |")
    return "\n".join(rows)


def server_kinds() -> str:
    """What a server and its workers say."""
    kinds = messages.of_work(quadratic(8), np.zeros(8, np.float32), Gradient())
    return spoken((kinds | messages.LOOP_KINDS).items())


def peer_kinds() -> str:
    """What peers say."""
    return spoken(messages.spoken(np.zeros(8, np.float32)).items())


def limits() -> str:
    """The limits of the wire, by their names."""
    names = ("VERSION", "MOST_HEADER", "MOST_ARRAYS", "MOST_NAME", "MOST_RANK")
    rows = [
        f"| `{name}` | {getattr(wire, name):,} |"
        for name in (*names, "INLINE_BYTES", "PIECE_BYTES")
    ]
    return "\n".join(["| Limit | Value |", "|---|---|", *rows])


def exits() -> str:
    """What the command line returns for each error."""

    def below(error: type) -> Iterable[type]:
        for one in error.__subclasses__():
            yield one
            yield from below(one)

    kinds = [one for one in below(OffbeatError) if one.__module__ == "offbeat"]
    rows = [
        f"| {one.exit_code} | `offbeat.{one.__name__}` | {one.__doc__.splitlines()[0]} |"
        for one in sorted(kinds, key=lambda one: one.exit_code)
    ]
    return "\n".join(["| Exit code | Error | Meaning |", "|---|---|---|", *rows])


def commands() -> str:
    """Every command, its arguments and options."""
    parts = []

    def add(command: Any, name: str) -> None:
        if hasattr(command, "commands"):
            for key, one in command.commands.items():
                add(one, f"{name} {key}")
            return
        given = [one for one in command.params if one.name != "help" and not one.hidden]
        rows = [
            f"| `{', '.join(one.opts) if one.param_type_name == 'option' else one.name}` "
            f"| {cell(one.help or '')} |"
            for one in given
        ]
        parts.extend(
            [
                f"## {name}",
                "",
                command.help or "",
                "",
                "| Argument | Meaning |",
                "|---|---|",
                *rows,
                "",
            ]
        )

    add(typer.main.get_command(app), "offbeat")
    return "\n".join(parts)


def exports(module_name: str) -> str:
    """Return the names that a module exports, each with the first line of its docstring."""
    module = import_module(module_name)
    rows = []
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.isclass(value) or inspect.isfunction(value):
            summary = (inspect.getdoc(value) or "").partition("\n")[0]
            rows.append(f"| `{name}` | {cell(summary.replace('``', '`'))} |")
    return "\n".join(["| Name | Summary |", "|---|---|", *rows])
