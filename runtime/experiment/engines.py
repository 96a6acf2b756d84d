"""The settings of engines, which compute a run's jobs: this process, Ray, ZeroMQ or torchrun."""

import os
import sys
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Literal, TypedDict

from offbeat.core.errors import ConfigError
from offbeat.core.registry import (
    NonNegative,
    NonNegativeInt,
    Positive,
    PositiveInt,
    Registry,
    Spec,
    Unset,
)

ENGINES = Registry("engine")


class Liveness:
    """The timeouts of a networked run, all derived from one setting.

    Args:
        suspect_after_s: Silence after which a node is suspected and gets no new work.

    Attributes:
        heartbeat_s: Time between a node's heartbeats.
        down_after_s: Silence after which a node counts as failed and loses its jobs.
        resend_s: Time after which an unacknowledged message is retransmitted.
        stall_s: Time after which a link that carries heartbeats but no data is down, in addition
            to the time that the data should take.
        tick_s: Time between checks of these timeouts.
    """

    suspect_after_s = 1.0

    def __init__(self, suspect_after_s: float = suspect_after_s) -> None:
        if not 0.05 <= suspect_after_s <= 3600:
            raise ConfigError(f"suspect_after_s must be from 0.05 to 3600, not {suspect_after_s}")
        self.suspect_after_s = suspect_after_s
        self.heartbeat_s = suspect_after_s / 4
        self.down_after_s = 1.5 * suspect_after_s
        self.resend_s = suspect_after_s / 2
        self.stall_s = max(self.down_after_s, 5.0)  # TCP needs seconds to repeat a lost segment
        self.tick_s = suspect_after_s / 10


class LoopHooks(TypedDict, total=False):
    """The keyword arguments that a training loop takes from its caller. Pass them on unchanged.

    Attributes:
        save: Writes a checkpoint of the given state; None if the run has no folder.
        progress: Called regularly with the fraction of the run that is done.
    """

    save: Callable[[dict[str, Any]], None] | None
    progress: Callable[[float], None] | None


class EngineSettings:
    """What an experiment knows of its engine. ``runtime.engines.contract`` starts engines.

    Attributes:
        spec: The engine's name and options, if it was built from a spec string.
        clocks: The clocks that it supports, "virtual" or "real". The first is the default.
    """

    spec: Spec | None = None
    clocks: tuple[str, ...] = ("virtual",)


class BuiltinEngine(EngineSettings):
    """The options of a built-in engine."""


class Virtual(BuiltinEngine):
    """Everything in this process, under the virtual clock."""


@dataclass
class Ray(BuiltinEngine):
    """Ray actors, on this machine or a cluster, under the real or the virtual clock.

    Args:
        workers_per_actor: How many workers share one process.
        address: "local" starts a private Ray instance; "auto" or "host:port" joins a cluster.
        num_cpus: CPUs that Ray reserves for each actor. With 0, only memory limits their number.
        num_gpus: GPUs that Ray reserves for each actor, such as 1 or 0.25. A torch task computes
            on its actor's GPU.
        resources: Custom resources that Ray reserves for each actor.
        placement: "spread" uses all machines, "pack" as few as possible.
        restarts: How many times each actor is replaced after its process dies.
        device: Where a torch task computes, such as "cuda" or "mps". If it is not given, the
            task computes on the reserved GPU, or else where it is. "cuda" without ``num_gpus``
            divides the cluster's GPUs among the actors.
        transport: "torch" sends the messages of a synchronous gossip or all-reduce method with
            torch.distributed instead of through Ray: by NCCL if each actor has its own GPU, else by
            gloo. Nothing is emulated, and after a failure all actors return to a checkpoint.
        job_timeout_s: Replace a process whose job, or whose step of a gossip method, takes longer
            than this. None only reports jobs that take far longer than usual. A run that survives
            lost nodes then waits ten times the longest job, and at least 300 s.
    """

    clocks = "real", "virtual"

    workers_per_actor: PositiveInt = 1
    _: KW_ONLY
    address: str = "local"
    num_cpus: NonNegative = 0.0
    num_gpus: NonNegative = 0.0
    resources: dict[str, Positive] | None = None
    placement: Literal["spread", "pack"] = "spread"
    restarts: NonNegativeInt = 10
    device: str = Unset("cpu")
    transport: Literal["torch"] | None = None
    job_timeout_s: Positive | None = None


@dataclass
class Zmq(BuiltinEngine):
    """Processes that share only a network, on this machine and others, connected by ZeroMQ.

    Args:
        bind: Where the server listens. Any address but loopback requires keys. It may also be a
            shared folder, such as "/shared/run" or "s3://bucket/run", or "relay://host:5556".
        keys: A folder of keys; see ``offbeat keys``.
        processes: How many workers to start on this machine; None starts the whole fleet.
        suspect_after_s: Silence after which a worker gets no new jobs. All other timeouts derive
            from it.
        most_idle_s: The run ends after this long without any worker; None waits forever.
        device: Where a torch task computes in the processes that the run starts; by default where
            the task is. "cuda" gives process i the GPU i modulo the number of visible GPUs.
        server_device: Where a server evaluates a torch task; by default where the task is.
        job_timeout_s: Replace a process whose job, or whose step of a gossip method, takes longer
            than this. None only reports jobs that take far longer than usual. A run that survives
            lost nodes then waits ten times the longest job, and at least 300 s.
    """

    clocks = "real", "virtual"

    bind: str = "tcp://127.0.0.1:*"
    _: KW_ONLY
    keys: str = ""
    processes: NonNegativeInt | None = None
    suspect_after_s: Positive = 1.0
    most_idle_s: Positive | None = None
    device: str | None = None
    server_device: str | None = None
    job_timeout_s: Positive | None = None

    def __post_init__(self) -> None:
        Liveness(self.suspect_after_s)  # validates the range

    def starts_all(self, workers: int) -> bool:
        """Return whether the run itself starts a process for each of ``workers`` workers."""
        return self.processes is None or self.processes >= workers


@dataclass(kw_only=True)
class Torch(BuiltinEngine):
    """The ranks that torchrun has started, one gossip or all-reduce node each, on NCCL or gloo.

    Args:
        device: Where a torch task computes; by default on the kind of device where it is. "cuda"
            gives each rank the GPU of its LOCAL_RANK.
    """

    clocks = ("real",)

    device: str | None = None

    def count_ranks(self) -> int | None:
        """Return the number of ranks in this process's job; None if it was started alone."""
        dist = sys.modules.get("torch.distributed")
        if dist is not None and dist.is_available() and dist.is_initialized():
            return int(dist.get_world_size())
        size = os.environ.get("WORLD_SIZE", "")
        return int(size) if size.isdecimal() else None


def uses_process_group(engine: object) -> bool:
    """Return whether the nodes of ``engine`` communicate with torch.distributed."""
    return isinstance(engine, Torch) or (isinstance(engine, Ray) and engine.transport == "torch")


virtual = ENGINES.register("virtual")(Virtual)
ray = ENGINES.register("ray")(Ray)
zmq = ENGINES.register("zmq")(Zmq)
torch = ENGINES.register("torch")(Torch)
