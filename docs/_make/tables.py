"""Reference tables that are generated from the code."""

import ast
import inspect
from collections import Counter
from collections.abc import Iterable
from enum import IntEnum
from importlib import import_module
from itertools import pairwise
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

import msgspec
import numpy as np
import typer

from offbeat.core.errors import OffbeatError
from offbeat.runtime.cli import demo, demo_script, new
from offbeat.runtime.cli.commands import LISTS, app
from offbeat.runtime.network.protocol import messages, wire
from offbeat.workers.tasks import quadratic
from offbeat.workers.work import Gradient


def escape(text: str) -> str:
    """Return text that is safe in a cell of a Markdown table."""
    return " ".join(text.split()).replace("|", "\\|").replace("``", "`")


def named() -> str:
    """Return a table for each family of built-in parts: name, options and description."""
    lines = []
    for family, registry in LISTS.items():
        if family == "algorithms":
            continue
        lines += [f"## {family.capitalize()}", ""]
        lines += ["| Name | Options | Description |", "|---|---|---|"]
        for name, options, summary in registry.describe():
            shown = f"`{escape(options)}`" if options else ""
            lines.append(f"| `{name}` | {shown} | {escape(summary)} |")
        lines.append("")
    return "\n".join(lines)


def read_field_docstrings(struct: type) -> dict[str, str]:
    """Return the docstring under each field of a class."""
    (node,) = ast.parse(inspect.getsource(struct)).body
    body = node.body
    return {
        field.target.id: " ".join(text.value.value.split())
        for field, text in pairwise(body)
        if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr)
    }


def describe_type(hint: Any) -> str:
    """Return the msgpack type of a field's annotation."""
    if get_origin(hint) is Annotated:
        return describe_type(get_args(hint)[0])
    if get_origin(hint) in (tuple, list):
        return f"array of {describe_type(get_args(hint)[0])}"
    if get_origin(hint) is Literal:
        return " or ".join(f"`{value}`" for value in get_args(hint))
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return "int"
    if inner := get_args(hint):
        return " or ".join(map(describe_type, inner))
    known = {int: "int", str: "str", float: "float", bool: "bool", bytes: "bin", bytearray: "bin"}
    return known.get(hint, "nil" if hint is type(None) else hint.__name__)


def fields(struct: type[msgspec.Struct]) -> list[str]:
    """Return one table row per field of a struct, in wire order."""
    hints, descriptions = get_type_hints(struct, include_extras=True), read_field_docstrings(struct)
    rows = []
    for index, name in enumerate(struct.__struct_fields__):
        kind = escape(describe_type(hints[name]))
        rows.append(f"| {index} | `{name}` | {kind} | {escape(descriptions.get(name, ''))} |")
    return rows


def header() -> str:
    """Return the tables of the message header and of an array descriptor."""
    head = ["| Index | Field | msgpack type | Meaning |", "|---|---|---|---|"]
    return "\n".join([*head, *fields(wire.Header), "", "An array:", "", *head, *fields(wire.Array)])


def tabulate_kinds(kinds: Iterable[tuple[str, wire.Kind]]) -> str:
    """Return a table of message kinds, with their fields and arrays."""
    rows = ["| Kind | Body | Arrays | Meaning |", "|---|---|---|---|"]
    for name, kind in kinds:
        hints = get_type_hints(kind.body, include_extras=True)
        body = ", ".join(
            f"`{key}` {describe_type(hints[key])}" for key in kind.body.__struct_fields__
        )
        arrays = ", ".join(f"`{one}`" for one in kind.arrays if not one.isdecimal() or one == "0")
        about = " ".join((kind.body.__doc__ or "").split())
        more = "".join(
            f" `{key}`: {text}" for key, text in read_field_docstrings(kind.body).items()
        )
        rows.append(f"| `{name}` | {body} | {arrays} | {escape(about + more)} |")
    return "\n".join(rows)


def server_kinds() -> str:
    """Return the table of messages between a server and its workers."""
    kinds = messages.make_work_kinds(quadratic(8), np.zeros(8, np.float32), Gradient())
    return tabulate_kinds((kinds | messages.make_loop_kinds(np.zeros(8, np.float32))).items())


def peer_kinds() -> str:
    """Return the table of messages between gossip peers."""
    return tabulate_kinds(messages.make_peer_kinds(np.zeros(8, np.float32)).items())


def limits() -> str:
    """Return the table of the wire format's numeric constants."""
    constants = {name: value for name, value in vars(wire).items() if name.isupper()}
    rows = [f"| `{name}` | {value:,} |" for name, value in constants.items() if type(value) is int]
    return "\n".join(["| Limit | Value |", "|---|---|", *rows])


def exits() -> str:
    """Return the table of errors and their exit codes."""

    def below(error: type) -> Iterable[type]:
        for one in error.__subclasses__():
            yield one
            yield from below(one)

    kinds = [one for one in below(OffbeatError) if one.__module__ == "offbeat"]
    rows = [
        f"| {one.exit_code} | `offbeat.{one.__name__}` | {escape(one.__doc__.splitlines()[0])} |"
        for one in sorted(kinds, key=lambda one: one.exit_code)
    ]
    return "\n".join(["| Exit code | Error | Meaning |", "|---|---|---|", *rows])


def find_commands(command: Any, name: str) -> dict[str, Any]:
    """Return the commands below a group by their full names, such as "offbeat keys new"."""
    if not hasattr(command, "commands"):
        return {name: command}
    found = {}
    for key, one in command.commands.items():
        found |= find_commands(one, f"{name} {key}")
    return found


def list_arguments(command: Any) -> list[tuple[str, str]]:
    """Return the name and the help text of each argument and option of a command."""
    arguments = []
    for one in command.params:
        if one.name != "help" and not one.hidden:
            name = ", ".join(one.opts) if one.param_type_name == "option" else one.name
            arguments.append((name, " ".join((one.help or "").split())))
    return arguments


def commands() -> str:
    """Return a section for every command, and one for the options that several of them share."""
    found = find_commands(typer.main.get_command(app), "offbeat")
    counts = Counter(argument for one in found.values() for argument in list_arguments(one))
    shared: dict[str, str] = {}  # an option with several meanings is shared in its most common one
    for (name, text), count in counts.most_common():
        if count > 1 and name.startswith("--"):
            shared.setdefault(name, text)
    lines = []
    for title, command in found.items():
        lines += [f"## {title}", "", command.help or "", ""]
        names = []
        for name, text in list_arguments(command):
            if shared.get(name) == text:
                names.append(f"`{name}`")
            else:
                lines.append(f"- `{name}`: {text}")
        if names:
            lines.append(f"- [Shared](#shared-options): {', '.join(names)}")
        lines.append("")
    lines += ["## Shared options", ""]
    lines += [f"- `{name}`: {text}" for name, text in sorted(shared.items())]
    return "\n".join(lines)


def exports(module_name: str) -> str:
    """Return the names that a module exports, each with the first line of its docstring."""
    module = import_module(module_name)
    rows = []
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.isclass(value) or inspect.isfunction(value):
            summary = (inspect.getdoc(value) or "").partition("\n")[0]
            rows.append(f"| `{name}` | {escape(summary)} |")
    return "\n".join(["| Name | Summary |", "|---|---|", *rows])


def quote_starter_script() -> str:
    """Return the script that ``offbeat new script`` writes, as a code block."""
    return f"<!-- not run: offbeat new script has written it -->\n```python\n{new.SCRIPT}```"


def list_demo_parts() -> str:
    """Return the headings that ``offbeat demo`` prints."""
    titles = [demo_script.TITLE, *(part.title for part in (*demo.PARTS, demo.ON_RAY))]
    return "\n".join(f"{number}. {title}" for number, title in enumerate(titles, start=1))
