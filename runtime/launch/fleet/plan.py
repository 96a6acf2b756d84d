"""What ``offbeat launch --fleet`` was asked to run."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.limits import check_limit
from offbeat.core.registry import Unset
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.distributed.peers.launch_settings import HANG_TIMEOUT_S
from offbeat.runtime.emulation.fleets import check_can_finish, needs_emulation
from offbeat.runtime.experiment.engines import ENGINES, Ray
from offbeat.runtime.launch.machine_settings import check_machines
from offbeat.runtime.launch.modules import name_script
from offbeat.runtime.launch.start_method import StartMethod, choose_start_method
from offbeat.runtime.network.hosts import MAX_HOSTS
from offbeat.workers.fleet.fleet import Fleet

UNUSED_RAY_OPTIONS = {
    "workers_per_actor": "Each machine is one actor; --nproc-per-node gives it more processes.",
    "device": "The script chooses its device; reserve GPUs with num_gpus.",
    "transport": "The machines always communicate over ZeroMQ.",
    "job_timeout_s": "Use --hang-timeout-s.",
}


@dataclass
class FleetPlan:
    """The options of the command.

    Attributes:
        fleet: Its workers are the machines.
        fleet_text: That fleet as the user wrote it.
        engine: The options of Ray; None for plain processes.
        script: The training script.
        arguments: The script's arguments.
        out: The run folder.
        processes: The number of processes of each machine.
        max_restarts: None if an error of the script ends the run.
        options: Fields of every machine's ``LaunchSettings``.
        pace: The least real seconds per emulated second, if the user has set it.
        grace_s: From SIGTERM to SIGKILL, if the user has set it.
        given_start_method: How the scripts' processes start, if the user has set it.
        seed: Selects the fleet's random draws, if the user has set it.
        module: The script's name, if it runs as under ``python -m``.
        include: Further paths or patterns that the nodes of a Ray cluster get.
        exclude: Patterns of paths that they do not get.
    """

    fleet: Fleet
    fleet_text: str
    engine: Ray | None
    script: Path
    arguments: Sequence[str]
    out: Path
    processes: int = 1
    max_restarts: int | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    pace: float | None = None
    given_start_method: StartMethod | None = None
    seed: int | None = None
    grace_s: float | None = None
    module: str = ""
    include: Sequence[str] = ()
    exclude: Sequence[str] = ()

    def __post_init__(self) -> None:
        check_limit("--fleet", self.fleet.workers, MAX_HOSTS, "machines")
        check_machines(self.fleet.workers, self.options.get("min_replicas", 1), has_mailbox=False)
        majority = self.fleet.workers // 2 + 1
        # Without that option, an unchanged script ends with its first outage.
        least = self.options.get("min_replicas", majority if self.kind.keeps_state else 1)
        check_can_finish(self.fleet, least)
        if self.pace is not None and not 0 < self.pace < math.inf:
            raise ConfigError(f"--pace must be a positive number such as 4, not {self.pace:g}.")
        if self.pace is not None and not needs_emulation(self.fleet):
            raise ConfigError(
                f"--pace stretches emulated time, but --fleet {self.fleet_text} emulates nothing. "
                f'Leave it out, or give speeds, as in --fleet "{self.fleet.workers} 100ms".'
            )
        if self.seed is not None and not needs_emulation(self.fleet):
            raise ConfigError(
                f"--seed selects the random draws of a fleet, but --fleet {self.fleet_text} "
                "emulates nothing. If it is an argument of the script, put it after --."
            )
        self.names = [f"w{index}" for index in range(self.fleet.workers)]
        self.start_method = choose_start_method(self.given_start_method, self.is_local)

    @property
    def kind(self) -> ScriptKind:
        """How the script was written."""
        return ScriptKind(self.options.get("kind", ScriptKind.PORTED))

    @property
    def command(self) -> list[str]:
        """The script and its arguments, as ``python`` takes them."""
        return [*name_script(self.script, self.module), *self.arguments]

    @property
    def code_folder(self) -> Path:
        """The folder that is copied to machines on other hosts."""
        return Path.cwd() if self.module else self.script.resolve().parent

    @property
    def hang_timeout_s(self) -> float:
        """The seconds after which a script counts as hung."""
        return float(self.options.get("hang_timeout_s", HANG_TIMEOUT_S))

    @property
    def has_fork_server(self) -> bool:
        """Whether one process on the driver's host imports torch for all machines."""
        return self.is_local and self.start_method is StartMethod.FORK

    @property
    def is_local(self) -> bool:
        """Whether all machines are on the driver's host, and see its files."""
        return self.engine is None or self.engine.address == "local"


def parse_engine(text: str | None) -> Ray | None:
    """Return the options of ``--engine``, or raise ConfigError for one that would be ignored."""
    if text is None:
        return None
    engine = ENGINES.parse(text)
    if not isinstance(engine, Ray):
        raise ConfigError(
            f'--engine: "{text}" cannot start the machines of a script. Use ray, or leave --engine '
            "out for plain processes."
        )
    for key, advice in UNUSED_RAY_OPTIONS.items():
        value = getattr(engine, key)
        if not isinstance(value, Unset) if key == "device" else value != getattr(Ray, key):
            raise ConfigError(f"--engine: {key} does not apply to a script. {advice}")
    if engine.num_gpus > 1 and engine.num_gpus % 1:
        raise ConfigError(
            f"--engine: num_gpus={engine.num_gpus:g} must be a whole number, or less than 1."
        )
    return engine
