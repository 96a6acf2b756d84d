"""The environment variables of the workers of ``offbeat launch --hosts``."""

import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence

from offbeat.core.errors import ConfigError
from offbeat.deploy.logins import Login
from offbeat.runtime.launch.project.files import Listing
from offbeat.runtime.launch.project.names import CONFIG_SUFFIXES
from offbeat.runtime.launch.project.script_files import MAX_CONFIG_BYTES

WRAPPER = "environment.sh"  # beside a node's keys, since the values may be secrets too
NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
# In Python's os.environ and os.getenv, and in the configuration files of Hydra and others.
MENTION = re.compile(
    rb"""(?:environ|getenv)[\w.]*[\[(]\s*["'](\w+)|\$\{?(?:(?:oc\.)?env:)?(\w+)"""
    rb"""|["']([A-Z][A-Z0-9_]+)["']"""
)
# These describe a login or a machine, or offbeat sets them.
EXPECTED = re.compile(
    r"(SSH|LC|XDG|CONDA|OFFBEAT|PYTEST)_.*|PYTHON.*|.*_NUM_THREADS|.*_SOCKET_IFNAME|TERM.*|LANG"
    r"|DISPLAY|COLUMNS|VIRTUAL_ENV|CUDA_VISIBLE_DEVICES|TMPDIR|HOME|USER|LOGNAME|SHELL|PATH|_"
)


def parse_variables(words: Sequence[str]) -> dict[str, str]:
    """Return the values of ``--env``, or raise a ConfigError that shows none of them."""
    variables = {}
    for number, word in enumerate(words, 1):
        name, has_value, value = word.partition("=")
        if not NAME.fullmatch(name):
            raise ConfigError(
                f"--env: its value number {number} does not begin with the name of a variable. "
                "Write --env NAME, or --env NAME=VALUE."
            )
        if not has_value and name not in os.environ:
            raise ConfigError(
                f"--env: the variable of its value number {number} is not set here. Export it, or "
                "write --env NAME=VALUE."
            )
        variables[name] = value if has_value else os.environ[name]
    return variables


def write_exports(variables: Mapping[str, str]) -> str:
    """Return shell lines that set the variables. A builtin shows them in no command line."""
    return "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())


def write_wrapper(variables: Mapping[str, str], import_folders: Sequence[str]) -> str:
    """Return the script that runs a node's command in the run's folder, with its environment."""
    umask = os.umask(0o077)
    os.umask(umask)
    lines = ['cd "${0%/keys/*}" || exit\n', f"umask {umask:03o}\n", write_exports(variables)]
    for folder in reversed(import_folders):
        entry = f'"$PWD"/{shlex.quote(folder)}'
        lines.append(f'export PYTHONPATH={entry}"${{PYTHONPATH:+:$PYTHONPATH}}"\n')
    return "".join([*lines, 'exec "$@"\n'])


def write_wrapper_call(node: str, login: Login) -> str:
    """Return the shell words that run the next ones by a node's wrapper, in the run's folder."""
    return f'bash {"-l " if login.needs_login_shell else ""}"$PWD/keys/{node}/{WRAPPER}"'


def describe_uneven_variables(
    listing: Listing, names_by_host: Mapping[str, Collection[str]]
) -> list[str]:
    """Return a warning for each variable that the project mentions, and that some hosts lack."""
    everywhere = set.intersection(*map(set, names_by_host.values()))
    somewhere = set(os.environ).union(*names_by_host.values())
    uneven = {name for name in somewhere - everywhere if not EXPECTED.fullmatch(name)}
    mentioned: set[str] = set()
    for path, status in listing.items():
        is_text = path.suffix in CONFIG_SUFFIXES or path.suffix == ".py"
        if uneven and is_text and status is not None and status.st_size <= MAX_CONFIG_BYTES:
            matches = MENTION.findall(path.read_bytes())
            mentioned.update(b"".join(groups).decode() for groups in matches)
    notes = []
    for name in sorted(uneven & mentioned):
        lacking = ", ".join(host for host, names in names_by_host.items() if name not in names)
        value = "" if name in os.environ else "=VALUE"
        notes.append(
            f"the project mentions the variable {name}, which the workers on {lacking} will lack. "
            f"To give it to all, pass --env {name}{value}."
        )
    return notes
