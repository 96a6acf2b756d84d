"""The training script that the nodes of a run of users' own loops start."""

import os
import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Reads
from offbeat.deploy.shipping import Shipment
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.join.placement import ADDRESS
from offbeat.workers.work.contract import OwnLoop

ARGUMENT = re.compile(r"([A-Za-z0-9_./~+=:,@-]|\{address\})+")  # needs no quoting in any recipe


@dataclass(frozen=True)
class Script:
    """A training script that calls ``offbeat.join``.

    Args:
        path: The Python file.
        arguments: Its arguments, in which {address} stands for the address to join.
        processes: Processes per worker or peer. Several are started by torchrun.

    Raises:
        ConfigError: An argument would need quoting, or there is no process.
    """

    path: str
    arguments: tuple[str, ...] = (ADDRESS,)
    processes: int = 1

    def __post_init__(self) -> None:
        if self.processes < 1:
            raise ConfigError(f"--nproc-per-node must be at least 1, not {self.processes}")
        for argument in self.arguments:
            if not ARGUMENT.fullmatch(argument):
                raise ConfigError(
                    f'--script-args: "{argument}" has characters that scripts would have to quote; '
                    "use letters, digits and _ . / ~ + - = : , @ or put the value in a file"
                )


def parse_script(path: Path | None, arguments: str, processes: int) -> Script | None:
    """Return the script that the command line describes, if there is one."""
    if path is None:
        if arguments != ADDRESS or processes != 1:
            raise ConfigError(
                "--script-args and --nproc-per-node apply to a training script; add --script FILE. "
                "A task file uses one device per worker."
            )
        return None
    try:
        words = shlex.split(arguments)
    except ValueError as error:
        raise ConfigError(f"--script-args: {error}") from None
    return Script(str(path), tuple(words), processes)


def check_script(file: Path, experiment: Experiment, script: Script | None, on_ray: bool) -> None:
    """Raise ConfigError unless the run has a script exactly if its nodes need one."""
    work = experiment.work
    if not isinstance(work, OwnLoop):
        if script is not None:
            raise ConfigError(
                f'{file}: --script needs work = "own-loop(steps=50)", but the work is '
                f'"{work.spec}". Change it, or leave --script out.'
            )
    elif on_ray:
        if not work.loop or script is not None:
            raise ConfigError(
                f"{file}: Ray starts a function, not a script. Name it in the experiment, as "
                "work = \"own-loop(loop='train:main')\", and leave --script out."
            )
    elif script is None:
        raise ConfigError(
            f"{file}: the nodes of this run are your own training loops. Name the script that "
            "calls offbeat.join: --script train.py"
        )


def ship_script(script: Script, shipment: Shipment) -> Script:
    """Add a script and the files among its arguments, and return it as the machines start it."""
    if not Path(script.path).expanduser().is_file():
        raise ConfigError(f"--script: there is no file {script.path}")
    shipment.find_configuration(Path(script.path).expanduser().absolute(), script.arguments)
    path = shipment.add(script.path, files.CODE)
    arguments = []
    for argument in script.arguments:
        flag, equals, value = argument.rpartition("=")
        if not value.startswith(("/", "~")) and os.path.isfile(value):
            value = shipment.add(value, Reads())
        arguments.append(f"{flag}{equals}{value}")
    return Script(path, tuple(arguments), script.processes)


def ship_loop_module(file: Path, loop: str, shipment: Shipment) -> str:
    """Add the module of a loop "module:function", and return its folder on the machines.

    Raises:
        ConfigError: It is not a file in the working directory or beside the experiment ``file``.
    """
    name = f"{loop.partition(':')[0]}.py"
    for folder in (Path.cwd(), file.parent):
        if (folder / name).is_file():
            return str(Path(shipment.add(str(folder / name), files.CODE)).parent)
    raise ConfigError(
        f'{file}: the loop "{loop}" cannot be shipped, because there is no {name} here or beside '
        "the experiment. Create one that defines or imports the function, and name that."
    )
