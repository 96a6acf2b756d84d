"""Reference tables that are generated from the code."""

import inspect
import textwrap
from collections.abc import Iterable
from importlib import import_module
from typing import Any

import typer

from offbeat.algorithms.base import ALGORITHMS
from offbeat.algorithms.gossip import Gossip
from offbeat.core.errors import OffbeatError
from offbeat.runtime.cli import demo, demo_script, new
from offbeat.runtime.cli.commands import LISTS, app
from offbeat.runtime.experiment.memory import estimate_memory
from offbeat.runtime.experiment.script_methods import find_script_obstacle
from offbeat.runtime.experiment.training import find_optimizer_use, has_local_jobs_in_script


def escape(text: str) -> str:
    """Return text that is safe in a cell of a Markdown table."""
    return " ".join(text.split()).replace("|", "\\|").replace("``", "`")


def named() -> str:
    """Return a list for each family of built-in parts: its spec string and its description."""
    lines = []
    for family, registry in LISTS.items():
        if family == "algorithms":
            continue
        lines += [f"## {family.capitalize()}", ""]
        set_by_methods = []
        for name, options, summary in registry.describe():
            if "worker side" in summary:
                set_by_methods.append(f"`{name}`")
                continue
            spec = f"{name}({options})" if options else name
            lines.append(f"- `{spec}`: {' '.join(summary.split()).replace('``', '`')}")
        if set_by_methods:
            names = ", ".join(set_by_methods)
            lines += ["", f"These are the worker sides of methods, which select them: {names}."]
        lines.append("")
    return "\n".join(lines)


def script_servers() -> str:
    """Return which built-in server methods a script can run, as its own check decides."""
    groups: dict[str, list[str]] = {}
    for name in ALGORITHMS:
        if isinstance(method := ALGORITHMS.parse(name), Gossip) or find_script_obstacle(method, 8):
            continue
        if has_local_jobs_in_script(method):
            kind = "local steps of the script's optimiser"
        elif find_optimizer_use(method) == "server":
            kind = "one gradient"
        else:
            kind = "one gradient, with `optimizer=None`"
        groups.setdefault(kind, []).append(f"`{name}`")
    rows = [f"| {kind} | {', '.join(names)} |" for kind, names in groups.items()]
    return "\n".join(["| A job is | Server methods that a script runs |", "|---|---|", *rows])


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


def list_arguments(command: Any) -> list[str]:
    """Return a command's arguments in capitals, and all names of its options."""
    names = []
    for one in command.params:
        if one.param_type_name == "argument":
            names.append(one.name.upper())
        elif one.name != "help" and not one.hidden:
            names += [*one.opts, *one.secondary_opts]
    return names


def commands() -> str:
    """Return a table of all commands, with their purpose and the names of their options."""
    lines = ["| Command | Purpose | Arguments and options |", "|---|---|---|"]
    for title, command in find_commands(typer.main.get_command(app), "offbeat").items():
        names = " ".join(f"`{name}`" for name in list_arguments(command))
        lines.append(f"| `{title}` | {escape(command.help)} | {names} |")
    return "\n".join(lines)


def exports(module_name: str, *main_names: str) -> str:
    """Return a module's classes and functions, each with the first line of its docstring.

    With ``main_names``, only those are described, and the others are named below the table.
    """
    module = import_module(module_name)
    lines = ["| Name | Summary |", "|---|---|"]
    others = []
    for name in module.__all__:
        value = getattr(module, name)
        if not (inspect.isclass(value) or inspect.isfunction(value)):
            continue
        if main_names and name not in main_names:
            others.append(f"`{name}`")
        else:
            summary = (inspect.getdoc(value) or "").partition("\n")[0]
            lines.append(f"| `{name}` | {escape(summary)} |")
    if others:
        lines += ["", f"It also exports {', '.join(others)}."]
    return "\n".join(lines)


def quote_starter_loop() -> str:
    """Return the training loop of the script that ``offbeat new ddp`` writes, as a block."""
    script = new.DDP_SCRIPT
    code = textwrap.dedent(script[script.index("    evaluate(0)") : script.rindex("    if rank")])
    return f"<!-- not run: offbeat new ddp has written it -->\n```python\n{code}```"


def list_demo_parts() -> str:
    """Return the headings that ``offbeat demo`` prints."""
    titles = [demo_script.TITLE, *(part.title for part in (*demo.PARTS, demo.ON_RAY))]
    return "\n".join(f"{number}. {title}" for number, title in enumerate(titles, start=1))


def estimate_large_models() -> str:
    """Return a table of the memory that each kind of process needs for 1B and 7B parameters."""
    processes = [
        (f"`{method}` server, {workers} workers", "server", method, workers)
        for method in ("diloco", "async-local-sgd")
        for workers in (8, 64)
    ]
    processes.append(("server's worker, with any number of others", "worker", "diloco", 1))
    processes += [
        (f"`{one}` worker on a ring of any size", "peer", one, 1) for one in ("dsgd", "motef")
    ]
    lines = ["| Process | 1B parameters | 7B parameters |", "|---|---|---|"]
    for title, role, method, workers in processes:
        algorithm = ALGORITHMS.parse(method)
        sizes = [estimate_memory(role, algorithm, n * 10**9, workers=workers) for n in (1, 7)]
        lines.append(f"| {title} | {' | '.join(f'{size / 1e9:,.0f} GB' for size in sizes)} |")
    return "\n".join(lines)
