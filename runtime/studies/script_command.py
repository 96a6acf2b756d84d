"""The experiment of a study that runs a training script: its command line and its fleet.

An axis of such a study is a placeholder such as ``{lr}`` in either of them, a key of the fleet, or
one of ``METHOD_OPTIONS``, which become options of ``offbeat launch``.
The command is split into words before any value is inserted, so a value stays one argument.

With ``ddp`` in place of ``script``, the script is unchanged. Its cells then also have ``metric``.
"""

import json
import math
import os
import re
import shlex
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import Any

from offbeat.algorithms.base import is_torch_ddp
from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import Reads, Spec
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.experiment import files
from offbeat.runtime.launch.method_options import METHOD_OPTIONS, check_method_options
from offbeat.runtime.launch.modules import find_ddp_script
from offbeat.runtime.run.printed_metrics import check_metrics
from offbeat.runtime.studies.lines import Table
from offbeat.topologies.saved import SAVED
from offbeat.workers.fleet.fleet import INLINE_EXAMPLES, TRACE_PREFIX, Fleet
from offbeat.workers.fleet.fleet_file import FILE_KEY

SCRIPT, FLEET, SEED = "script", "fleet", "seed"
DDP, METRIC = "ddp", "metric"
LAUNCH, STOP, OUT = "launch", "stop", "out"
OWN_FOLDER = "<the run's folder>"  # the value of {out} until the run starts, so that keys lack it
PLACEHOLDER = re.compile(r"\{\{|\}\}|\{([A-Za-z_][\w.-]*)\}")
FLEET_KEYS = (*(field.name for field in fields(Fleet) if field.init), "machines")
SETTINGS_FILES = (".py", ".toml", ".yaml", ".yml")  # an argument with such a file is an input
STORED_GRAPH = re.compile(rf"{SAVED}\(path=.*?([0-9a-f]+)\.json['\"]\)")

Digester = Callable[[str, Reads], str]  # returns the digest of the file at a path


def is_script_table(table: object) -> bool:
    """Return whether a study's experiment, or one of its cells, runs a script."""
    return isinstance(table, Mapping) and (SCRIPT in table or DDP in table)


def find_script_kind(table: Table) -> ScriptKind:
    """Return how a cell's script was written."""
    return ScriptKind.UNCHANGED if METRIC in table else ScriptKind.PORTED


def _is_module(table: Table) -> bool:
    """Return whether a cell's script is a module's name, without looking at the disk."""
    text: str = table[SCRIPT]
    is_name = all(map(str.isidentifier, text.split("."))) and not text.endswith(".py")
    return find_script_kind(table) is ScriptKind.UNCHANGED and is_name


def find_script_file(table: Table) -> Path:
    """Return the absolute path of a cell's script, also if that is a module."""
    path = find_ddp_script(table[SCRIPT])[0] if _is_module(table) else table[SCRIPT]
    return Path(os.path.abspath(os.path.expanduser(path)))


def list_launch_options(table: Table) -> list[str]:
    """Return the options of ``offbeat launch`` for a cell's script, method and metrics."""
    kind = find_script_kind(table)
    words = [kind.option, table[SCRIPT]]
    for key, text in table.get(LAUNCH, {}).items():
        if kind.wraps_optimizer or text not in ("", "none"):  # the script may have its own
            words += [f"--{key.replace('_', '-')}", text]
    return words + [word for text in table.get(METRIC, ()) for word in ("--metric", text)]


class ScriptCommand:
    """The section ``[experiment]`` of such a study.

    Attributes:
        kind: How the script was written.
        placeholders: The names that the command and the fleet have in braces.
        stop_s: The seconds after which each run is stopped, if there are any.

    Raises:
        ConfigError: The section is invalid.
    """

    def __init__(self, experiment: Mapping[str, Any]) -> None:
        self.kind = ScriptKind.UNCHANGED if DDP in experiment else ScriptKind.PORTED
        if DDP in experiment and SCRIPT in experiment:
            raise ConfigError(
                "experiment: ddp is for an unchanged script, and script for a ported one. Keep one."
            )
        if METRIC in experiment and self.kind.wraps_optimizer:
            raise ConfigError(
                "experiment: metric is for ddp. A ported script records its own, so remove it."
            )
        own_keys = (SCRIPT,) if self.kind.wraps_optimizer else (DDP, METRIC)
        known = (*own_keys, FLEET, STOP, *METHOD_OPTIONS)
        if unknown := [key for key in experiment if key not in known]:
            raise ConfigError(
                f"experiment: a study of a script has only {', '.join(known)}, not {unknown[0]}. "
                f"Make that an argument of the script, and vary it in [grid] as {{{unknown[0]}}}."
            )
        self._words = split_command(experiment[own_keys[0]])
        self._metrics = _read_metrics(experiment.get(METRIC, []))
        self._fleet = experiment.get(FLEET)
        self._method = {key: experiment[key] for key in METHOD_OPTIONS if key in experiment}
        self.stop_s = _read_stop_s(experiment[STOP]) if STOP in experiment else None
        texts = [*self._words, self._fleet if isinstance(self._fleet, str) else ""]
        found = (match[1] for text in texts for match in PLACEHOLDER.finditer(text))
        self.placeholders = list(dict.fromkeys(filter(None, found)))

    def check_axes(self, keys: Collection[str]) -> None:
        """Raise ConfigError unless each placeholder has an axis, and each axis has a use."""
        for name in self.placeholders:
            if name not in (SEED, OUT) and name not in keys:
                raise ConfigError(
                    f"script: no axis gives {{{name}}} its values. Add {name} = [...] to [grid], "
                    f"or write {{{{{name}}}}} for the braces themselves."
                )
        for key in keys:
            usable = [*self.placeholders, FLEET, *METHOD_OPTIONS]
            if key not in usable and self._find_fleet_key(key) is None:
                hint = suggest_name(key, [*usable, *FLEET_KEYS])
                raise ConfigError(
                    f"grid: nothing uses {key}, so its runs would be equal. Put {{{key}}} into the "
                    f"script's arguments, or vary a placeholder or a key of the fleet{hint}"
                )
        if overruled := self._method.keys() & set(self.placeholders):
            key = min(overruled)
            raise ConfigError(f"experiment: {key} would overrule {{{key}}}. Remove one of them.")
        if self._fleet is None and FLEET not in keys:
            raise ConfigError('experiment: the script needs its workers. Add fleet = "4 100ms".')

    def _find_fleet_key(self, key: str) -> str | None:
        """Return the option of the fleet that an axis sets, as "bandwidth" or "fleet.bandwidth"."""
        option = key.removeprefix(f"{FLEET}.")
        is_placeholder = key == option and key in self.placeholders  # such as a loader's workers
        return option if option in FLEET_KEYS and not is_placeholder else None

    def format_command(self, values: Mapping[str, Any]) -> str:
        """Return the command line with these values, and with its other placeholders unfilled."""
        unfilled = {name: f"{{{name}}}" for name in self.placeholders}
        words = [_fill(word, unfilled | dict(values)) for word in self._words]
        return " ".join(word if word in unfilled.values() else shlex.quote(word) for word in words)

    def make_table(self, axes: Mapping[str, Any], seed: int) -> Table:
        """Return the cell with these values: its script, arguments, fleet and seed."""
        values = {OUT: OWN_FOLDER, **axes, SEED: seed}
        filled = [(word, _fill(word, values)) for word in self._words]
        # TOML has no null. So an empty value leaves out the argument that it would fill alone.
        script, *arguments = (text for word, text in filled if text or not word)
        options = {
            option: value for key, value in axes.items() if (option := self._find_fleet_key(key))
        }
        fleet = self._fleet if FLEET in self.placeholders else axes.get(FLEET, self._fleet)
        fleet = _fill(fleet, values) if isinstance(fleet, str) else fleet
        table: Table = {
            SCRIPT: script,
            "arguments": arguments,
            FLEET: _format_fleet(fleet, options),
            SEED: seed,
        }
        varied = {key: one for key, one in axes.items() if key not in self.placeholders}
        given = self._method | varied
        if given.get("local_steps") == "":  # the script's own
            del given["local_steps"]
        if method := {key: given[key] for key in METHOD_OPTIONS if key in given}:
            table[LAUNCH] = {key: self._format_option(key, method) for key in method}
        if not self.kind.wraps_optimizer:
            table[METRIC] = self._metrics
        if self.stop_s is not None:
            table[STOP] = {"seconds": self.stop_s}
        return table

    def _format_option(self, key: str, method: Mapping[str, Any]) -> str:
        value = method[key]
        is_torchs = not self.kind.wraps_optimizer and is_torch_ddp(method.get("algorithm"))
        if key == "balance" and is_torchs:
            return "none"  # so that it can be the baseline of methods that all balance
        if key == "balance" and (value == "" or isinstance(value, bool)):
            return self.kind.balance if value else "none"  # a table calls "" no balance
        return _format_value(key, value)


def _read_metrics(given: object) -> list[str]:
    texts = [given] if isinstance(given, str) else given
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        raise ConfigError(
            f'metric must be a text such as "val loss", or a list of them, not {given!r}.'
        )
    check_metrics(texts)
    return texts


def _read_stop_s(stop: object) -> float:
    seconds = stop.get("seconds") if isinstance(stop, Mapping) and len(stop) == 1 else None
    if (
        isinstance(seconds, bool)
        or not isinstance(seconds, int | float)
        or not 0 < seconds < math.inf
    ):
        raise ConfigError(
            f"stop: a study can only limit a script's time, as in stop = {{ seconds = 600 }}, but "
            f"this is {stop!r}. For a number of steps, use an argument of the script."
        )
    return float(seconds)


def split_command(text: object) -> list[str]:
    """Return the script's path and its arguments, as a POSIX shell would split them."""
    if not isinstance(text, str) or not text.strip():
        raise ConfigError(
            f'script must be a command line such as "train.py --lr {{lr}}", not {text!r}.'
        )
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(f"script: the command line cannot be split ({error}).") from None
    if Path(words[0]).name.startswith(("python", "torchrun")) and not words[0].endswith(".py"):
        raise ConfigError(
            f'script: begin with the file, as "train.py ...", and leave out {words[0]}.'
        )
    return words


def locate_script(command: object, folder: Path) -> object:
    """Return a command whose script, and files of settings, may lie beside a study's file."""

    def locate(word: str) -> str:
        beside = folder.resolve() / word
        is_input = word.endswith(SETTINGS_FILES) and beside.is_file()
        return str(beside) if is_input and not Path(word).exists() else word

    return shlex.join(map(locate, split_command(command)))


def _fill(text: str, values: Mapping[str, Any]) -> str:
    def replace(match: re.Match[str]) -> str:
        return match[0][0] if match[1] is None else _format_value(match[1], values[match[1]])

    return PLACEHOLDER.sub(replace, text)


def _format_value(key: str, value: object) -> str:
    if isinstance(value, Mapping) and isinstance(value.get("name"), str):
        return str(
            Spec(value["name"], {name: one for name, one in value.items() if name != "name"})
        )
    if not isinstance(value, str | int | float):
        raise ConfigError(
            f"grid: {value!r} cannot be an argument for {{{key}}}. Use a text or a number."
        )
    return str(value)


def _format_fleet(given: object, changes: Mapping[str, Any]) -> str:
    """Return the text for ``offbeat launch --fleet``, in which ``changes`` replace options."""
    given = str(given) if type(given) is int else given
    if isinstance(given, str) and not changes:
        return given
    if isinstance(given, str) and not given.startswith(TRACE_PREFIX):
        given = Fleet.parse_options(given)
    if not isinstance(given, Mapping) or not {FILE_KEY, "workers"} & {*given, *changes}:
        raise ConfigError(
            f'fleet: {given!r} has no options that a grid could change. Write it as "8 100ms", or '
            "name a fleet file."
        )
    options = {key: value for key, value in {**given, **changes}.items() if value != ""}
    first = options.pop(FILE_KEY if FILE_KEY in options else "workers")
    for key in INLINE_EXAMPLES.keys() & options.keys():
        if isinstance(options[key], Mapping | list):
            options[key] = _format_inline(options[key])
    if nested := [key for key, one in options.items() if not isinstance(one, str | int | float)]:
        raise ConfigError(
            f"fleet: {nested[0]} is a list or a table. Put the fleet into a file, and write "
            'fleet = "fleet.toml".'
        )
    return " ".join([str(first), *(f"{key}={value}" for key, value in options.items())])


def _format_inline(value: object) -> str:
    """Return a value as TOML on one line.

    >>> _format_inline([{"worker": 1, "to_s": math.inf}, {"name": "direct"}])
    '[{"worker"=1, "to_s"=inf}, {"name"="direct"}]'
    """
    if isinstance(value, Mapping):
        pairs = (f"{json.dumps(key)}={_format_inline(one)}" for key, one in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_inline, value))}]"
    return repr(value) if isinstance(value, float) else json.dumps(value)


def replace_script_paths(table: Table, digest: Digester, known: Collection[str] | None) -> Table:
    """Return a cell with digests in place of its files, so that only their contents matter.

    Args:
        table: The cell.
        digest: Returns the digest of a file.
        known: The arguments that name files of settings; None to look for them on the disk.
    """

    def replace_argument(word: str) -> str:
        option, equals, path = word.rpartition("=") if word.startswith("-") else ("", "", word)
        is_input = False
        if path.endswith(SETTINGS_FILES):
            with suppress(OSError):  # such as a text that is too long for a path
                is_input = Path(path).is_file() if known is None else path in known
        if is_input:
            return option + equals + digest(path, files.CODE if path.endswith(".py") else Reads())
        return STORED_GRAPH.sub(r"\1", word)  # the name of that file is its digest

    def replace_option(key: str, text: str) -> str:
        if not text or STORED_GRAPH.search(text):
            return STORED_GRAPH.sub(r"\1", text)
        return str(files.rewrite_paths({key: text}, digest)[key])

    further = {STOP: table[STOP]} if STOP in table else {}
    if METRIC in table:
        further[METRIC] = table[METRIC]
    if LAUNCH in table:
        further[LAUNCH] = {key: replace_option(key, text) for key, text in table[LAUNCH].items()}
    return further | {
        # A module's files are among the inputs that its runs log.
        SCRIPT: table[SCRIPT] if _is_module(table) else digest(table[SCRIPT], files.CODE),
        "arguments": list(map(replace_argument, table["arguments"])),
        FLEET: files.rewrite_paths({FLEET: table[FLEET]}, digest)[FLEET],
        SEED: table[SEED],
    }


def check_cell(table: Table) -> None:
    """Raise ConfigError if ``offbeat launch`` would refuse a cell's script, fleet or method."""
    from offbeat.runtime.emulation.fleets import parse_fleet

    kind = find_script_kind(table)
    if not find_script_file(table).is_file():
        raise ConfigError(f"{kind}: there is no file {table[SCRIPT]}")
    parse_fleet(table[FLEET])
    check_method_options({**table.get(LAUNCH, {}), "kind": kind})
