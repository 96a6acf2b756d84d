"""The settings that ``offbeat launch`` passes to a script, in an environment variable."""

import os
from pathlib import Path

import msgspec

from offbeat.algorithms.base import is_torch_ddp
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.distributed.variables import FIRST_RANK, RUN_NAME, RUN_SIZE

VARIABLE = "OFFBEAT_LAUNCH"
ENDPOINTS = "endpoints.txt"  # in the scratch folder, where a driver keeps them up to date
TIMEOUT_S = 10.0
HANG_TIMEOUT_S = 300.0
SAVE_EVERY_S = 300.0
GRACE_S = 90.0
NO_BALANCE = "none"
DEFAULT_METHOD = "allreduce"  # of an unchanged script


class TimingSettings(msgspec.Struct, frozen=True):
    """Has a machine time its script, for ``offbeat calibrate --hosts`` and ``advise --hosts``.

    Attributes:
        seconds: How long the batches are timed, after a warm-up of at least as many.
        first_rank: What ``offbeat.get_rank`` would return in the real run.
        world_size: The same for ``offbeat.get_world_size``. Batch sizes may depend on it.
        neighbours: The other machines on this host, which compete for its cores.
        race_steps: If not 0, the machines train together with their method, and time at least so
            many whole steps. Otherwise each times its own batches, without any transfer.
        is_ported: Whether a script that starts as under torchrun has a ``DistributedOptimizer``.
    """

    seconds: float
    first_rank: int
    world_size: int
    neighbours: list[str]
    race_steps: int = 0
    is_ported: bool = False


class LaunchSettings(msgspec.Struct, frozen=True):
    """The host file and the options of the command. The lists have an entry for each machine."""

    names: list[str]
    endpoints: list[str]
    processes: list[int]
    index: int  # of this machine
    bind: str
    min_replicas: int
    run: str = ""
    keys: str = ""
    folder: str = ""
    metrics: str = ""
    timeout_s: float = TIMEOUT_S
    hang_timeout_s: float = HANG_TIMEOUT_S
    save_every_s: float = SAVE_EVERY_S
    continues: bool = False  # --continue: train on a run that request_stop() has finished
    scratch: str = ""  # a folder that lasts as long as the supervisor
    has_driver: bool = False  # under --fleet
    emulation: str = ""  # the folder of its clock, if that fleet is emulated
    timing: TimingSettings | None = None
    # Each of these replaces an argument of DistributedOptimizer, unless it is empty.
    algorithm: str = ""
    topology: str = ""
    balance: str = ""
    local_steps: int = 0
    kind: ScriptKind = ScriptKind.PORTED
    # The rest is for --ddp.
    metric: list[str] = []  # the texts after which its first rank prints an evaluation
    computers: list[str] = []  # the address of each machine's host
    max_batch: int = 0  # the largest batch of each of this machine's ranks, if it is not 0
    maps_devices: bool = False  # whether CUDA stands for the devices that this computer has
    grace_s: float = GRACE_S  # for which the ranks may save after a failure
    may_resume: bool = True  # False if no earlier attempt can have left a checkpoint
    is_continued: bool = False  # whether the driver has records of an earlier attempt
    copy: str = ""  # its host's own copy of the project, if it has one
    copy_lists: str = ""  # how the paths of that copy's lists begin, if this machine keeps them

    @property
    def name(self) -> str:
        """This machine's name."""
        return self.names[self.index]

    @property
    def world_size(self) -> int:
        """The number of processes on all listed machines."""
        return sum(self.processes)

    @property
    def first_rank(self) -> int:
        """The rank of this machine's first process in the whole run."""
        return sum(self.processes[: self.index])

    @property
    def needs_all_machines(self) -> bool:
        """Whether the loss of any machine ends or pauses the run."""
        return self.min_replicas >= len(self.names)

    @property
    def uses_own_backend(self) -> bool:
        """Whether an unchanged script's own back end connects the machines, such as NCCL."""
        return is_torch_ddp(self.algorithm) and not self.emulation

    @property
    def is_calibrated(self) -> bool:
        """Whether the machine takes only local steps, to time its batches."""
        return self.timing is not None and not self.timing.race_steps

    @property
    def is_ported_ddp(self) -> bool:
        """Whether a ported script runs with "ddp" on its own back end, as under torchrun."""
        return self.timing is not None and self.timing.is_ported

    @property
    def script_place(self) -> tuple[int, int]:
        """The first rank and the world size that the script sees, also if it is timed alone."""
        run = self.timing or self
        return run.first_rank, run.world_size

    @property
    def process_index(self) -> int:
        """The calling process's place among those of its machine."""
        if self.kind.has_global_ranks:  # LOCAL_RANK then counts all machines on the computer
            return int(os.environ["RANK"]) - self.first_rank
        return int(os.environ["LOCAL_RANK"])

    def describe_process(self, index: int) -> dict[str, str]:
        """Return torchrun's variables for this machine's process with that ``index``."""
        rank, size = index, self.processes[self.index]
        place = {"LOCAL_RANK": rank, "LOCAL_WORLD_SIZE": size, "GROUP_RANK": 0}
        if self.kind.has_global_ranks:
            rank, size, own = self.first_rank + index, self.world_size, self.computers[self.index]
            pairs = zip(self.computers, self.processes, strict=True)
            counts = [count * (computer == own) for computer, count in pairs]
            nodes = list(dict.fromkeys(self.computers))
            place = {
                "LOCAL_RANK": sum(counts[: self.index]) + index,
                "LOCAL_WORLD_SIZE": sum(counts),
                "GROUP_RANK": nodes.index(own),
                "GROUP_WORLD_SIZE": len(nodes),
                "ROLE_RANK": rank,
                "ROLE_WORLD_SIZE": size,
            }
        return {
            key: str(value) for key, value in (place | {"RANK": rank, "WORLD_SIZE": size}).items()
        }

    def read_endpoints(self) -> list[str]:
        """Return the machines' addresses. A driver may have moved one to another host."""
        if not self.has_driver:
            return self.endpoints
        return Path(self.scratch, ENDPOINTS).read_text(encoding="utf-8").splitlines()

    def to_environment(self) -> dict[str, str]:
        """Return the variables that ``read_launch_settings`` and ``find_place`` read."""
        first_rank, world_size = self.script_place
        place = {
            FIRST_RANK: str(0 if self.kind.has_global_ranks else first_rank),
            RUN_SIZE: str(world_size),
        }
        return place | {RUN_NAME: self.run, VARIABLE: msgspec.json.encode(self).decode()}


def read_launch_settings() -> LaunchSettings | None:
    """Return the settings; None unless this process is a machine of ``offbeat launch``."""
    text = os.environ.get(VARIABLE)
    return msgspec.json.decode(text, type=LaunchSettings) if text else None
