"""The options of ``offbeat advise`` that shape a race, and the placeholders of its script."""

import math
import re
import shlex
from collections.abc import Collection, Sequence
from contextlib import suppress

from offbeat.core.errors import ConfigError
from offbeat.core.logs import log
from offbeat.runtime.launch.method_options import METHOD_OPTIONS
from offbeat.runtime.studies.race import LENGTH, PROGRESS_FACTOR
from offbeat.runtime.studies.script_command import FLEET, OUT, SEED
from offbeat.runtime.studies.study_table import LABEL, Grid

NAME = r"[A-Za-z_][\w.-]*"
MAX_WITHIN = 1 / PROGRESS_FACTOR  # from there, a method that learns nothing would pass
RESERVED = (SEED, OUT, LENGTH, FLEET, *METHOD_OPTIONS, LABEL.removesuffix("."))


def parse_length(text: str) -> float:
    """Return the value of ``--length``. It is an integer unless it has a decimal point.

    >>> parse_length("4"), parse_length("1e3"), parse_length("4.0"), parse_length("5e-1")
    (4, 1000, 4.0, 0.5)
    """
    with suppress(ValueError):
        if 0 < (length := float(text)) < math.inf:
            return int(length) if length.is_integer() and "." not in text else length
    raise ConfigError(
        f'--length must be a positive number, such as the epochs of your DDP run, not "{text}".'
    )


def parse_within(text: str) -> float:
    """Return the share of ``--within``.

    >>> parse_within("0.5%"), parse_within("0.02")
    (0.005, 0.02)
    """
    with suppress(ValueError):
        share = float(text[:-1]) / 100 if text.endswith("%") else float(text)
        if 0 <= share < MAX_WITHIN:
            return share
    raise ConfigError(
        f'--within must be a share below {MAX_WITHIN:.0%}, such as 0.5% or 0.005, not "{text}".'
    )


def parse_candidates(texts: Sequence[str]) -> Grid:
    """Return the candidates of each ``--tune NAME=A,B``.

    >>> parse_candidates(["lr=1e-3, 0.004", "schedule=cosine,linear", "warmup=0,100"])
    {'lr': [0.001, 0.004], 'schedule': ['cosine', 'linear'], 'warmup': [0, 100]}
    """
    grid: Grid = {}
    for text in texts:
        name, _, listed = (part.strip() for part in text.partition("="))
        values = [value.strip() for value in listed.split(",")]
        if not re.fullmatch(NAME, name) or not all(values):
            raise ConfigError(
                f'--tune must be a name and its candidates, as lr=0.001,0.004, not "{text}".'
            )
        if name.partition(".")[0] in RESERVED:
            raise ConfigError(
                f'--tune: advise sets "{name}" itself. Give the placeholder another name.'
            )
        if name in grid:
            raise ConfigError(f"--tune: {name} is given twice. List all its candidates at once.")
        grid[name] = list(dict.fromkeys(map(_parse_candidate, values)))
    return grid


def _parse_candidate(text: str) -> object:
    if re.fullmatch(r"-?\d+", text):
        return int(text) if str(int(text)) == text else text  # "007" is a name
    with suppress(ValueError):
        if math.isfinite(float(text)):
            return float(text)
    return text


def write_command(words: Sequence[str], names: Collection[str]) -> str:
    """Return a study's command, whose only placeholders are ``names``, {seed} and {out}.

    Raises:
        ConfigError: One of the ``names`` is not used, or {length} has no value.
    """
    command = shlex.join(words)
    for name in names:
        if f"{{{name}}}" not in command:
            option, example = ("--length", "epochs") if name == LENGTH else ("--tune", name)
            raise ConfigError(
                f"{option}: the script's arguments have no {{{name}}}, so all its values would "
                f"give the same run. Add it, as in: -- --{example} {{{name}}}"
            )
    if LENGTH not in names and f"{{{LENGTH}}}" in command:
        raise ConfigError(
            "the script's arguments have {length}, which has no value. Pass that of your DDP run "
            "before --, as in --length 4."
        )
    known = (SEED, OUT, *names)
    for word in words:
        found = re.fullmatch(rf"(?:[^=]+=)?\{{({NAME})\}}", word)
        if found and found[1] not in known:
            log.warning(
                "The script gets {%s} as it is. To give it values, pass --tune %s=A,B.",
                *[found[1]] * 2,
            )
    placeholders = "|".join(re.escape(f"{{{name}}}") for name in known)
    return re.sub(f"({placeholders})|[{{}}]", lambda found: found[1] or 2 * found[0], command)
