"""Where a run's jobs are computed: in this process, on Ray actors, or by machines over ZeroMQ."""

from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any, Literal

from offbeat.core.errors import ConfigError
from offbeat.core.registry import Count, Natural, NonNegative, Positive, Registry, Spec

ENGINES = Registry("engine")


class Liveness:
    """Every time of a run on a network, from one.

    Args:
        suspect_after_s: silence after which a node is suspected: it gets no new work.
    """

    suspect_after_s = 1.0

    def __init__(self, suspect_after_s: float = suspect_after_s) -> None:
        if not 0.05 <= suspect_after_s <= 3600:  # no network could meet that
            raise ConfigError(f"suspect_after_s must be from 0.05 to 3600, not {suspect_after_s}")
        self.suspect_after_s = suspect_after_s
        self.heartbeat_s = suspect_after_s / 4  # how often a node says that it is alive
        # Silence after which a node is dead, and its jobs are someone else's.
        self.down_after_s = 1.5 * suspect_after_s
        self.resend_s = suspect_after_s / 2  # until what was not acknowledged is sent again
        self.tick_s = suspect_after_s / 10  # how often whoever runs this looks at the clock


class Engine:
    """Where a run's jobs are computed; ``spec`` is how a file names it.

    What this package's own begin is known to ``runtime.api.launch``; another says it here.
    """

    spec: Spec | None = None
    clocks: tuple[str, ...] = ("virtual",)
    """The clocks it can keep; the first is the one it keeps where nothing is said."""

    def backend(self, experiment: Any, folder: Path | None = None) -> Any:
        """The compute backend of a run; None: this process computes.

        Args:
            experiment: whose jobs.
            folder: of the run, if it has one.
        """
        return None

    def gossip(self, experiment: Any, records: Any, **around: Any) -> Any:
        """The loop of a gossip run; None: this process, whose gradients ``backend`` computes.

        For processes of another kind it is a ``GossipDriver`` with a ``Carrier`` of theirs.

        Args:
            experiment: what to run.
            records: where everything is written.
            around: see ``Loop``.
        """
        return None


class Virtual(Engine):
    """Everything in this process, under the virtual clock."""


@dataclass
class Ray(Engine):
    """Ray actors, on this machine or a cluster, under a real clock or the virtual one.

    Args:
        workers_per_actor: how many workers share one process.
        address: "local" begins a Ray of this run's own; "auto" or "host:port" joins a cluster.
        num_cpus, num_gpus, resources: what Ray sets aside for each actor; with 0 CPUs as many
            actors as memory holds fit on a machine.
        placement: over all machines, or on as few as possible.
        restarts: how often each actor is replaced when its process dies.
        device: where a torch task computes, "cpu" or "cuda"; with ``num_gpus=1`` each actor has a
            GPU of its own.
    """

    clocks = "real", "virtual"

    workers_per_actor: Count = 1
    _: KW_ONLY
    address: str = "local"
    num_cpus: NonNegative = 0.0
    num_gpus: NonNegative = 0.0
    resources: dict[str, Positive] | None = None
    placement: Literal["spread", "pack"] = "spread"
    restarts: Natural = 10
    device: str = "cpu"


@dataclass
class Zmq(Engine):
    """Processes that share nothing but a network, on this machine and others.

    Args:
        bind: where the server listens; another address than this machine's own needs keys.  Or a
            folder that all can write to, "/shared/run" or "s3://bucket/run"; or "relay://host:5556".
        keys: a folder of keys; see ``offbeat keys``.
        processes: workers begun on this machine; None: as many as the fleet has.
        suspect_after_s: silence after which a worker gets no new jobs; all other times follow.
        most_idle_s: without any worker for so long, the run ends; None: it waits.
        metrics: deprecated; use the ``--metrics`` flag. Where Prometheus reads the run's metrics.
    """

    clocks = "real", "virtual"

    bind: str = "tcp://127.0.0.1:*"
    _: KW_ONLY
    keys: str = ""
    processes: Natural | None = None
    suspect_after_s: Positive = 1.0
    most_idle_s: Positive | None = None
    metrics: str | None = None

    def __post_init__(self) -> None:
        """A time that no network could meet is refused."""
        Liveness(self.suspect_after_s)


virtual = ENGINES.register("virtual")(Virtual)
ray = ENGINES.register("ray")(Ray)
zmq = ENGINES.register("zmq")(Zmq)
