"""What a server method is told, and what it may do."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS as ALGORITHMS  # for the methods' files
from offbeat.algorithms.base import OptimizerUse
from offbeat.algorithms.server.neurons import NeuronLayout
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Spec

__all__ = ["Algorithm", "Server", "Update", "of_local_steps"]

M = TypeVar("M", bound="Algorithm")


class Update(Protocol):
    """The result of one job."""

    worker: int
    number: int
    """The worker's own count of its jobs, from 0."""
    steps: int
    """Local steps of the job; 1 where it was one gradient."""
    shard: int
    """Whose data it used; the worker's, where the method said nothing else."""
    step: int
    """The server step whose model the job was given."""
    x: NDArray
    """That model, ``[d]``; read-only."""
    payload: Any
    """What the work made of it, ``[d]``: a gradient, or x less the model after local steps."""
    loss: float | None
    """The loss on the job's sample; None where its worker did not say."""
    start_s: float
    """When its worker began it."""
    end_s: float
    """When its worker was done."""
    time_s: float
    """When it reached the server."""


class Server(Protocol):
    """All that a method can see and do."""

    x: NDArray
    """The model ``[d]``; replaced at every step: a version that anybody holds never changes."""
    step: int
    """Steps taken so far."""
    n: int
    """Number of workers; they are 0..n-1."""
    shards: int
    """Parts that the data is divided in, 0..shards-1; worker i's own is i."""
    steps: int
    """Local steps of a job where nothing else is said."""

    @property
    def sizes(self) -> NDArray:
        """``[shards]``: how much data each shard has."""
        ...

    @property
    def tensors(self) -> list[slice]:
        """Where each tensor of the model lies in ``x``; all of it, where the task does not say."""
        ...

    @property
    def embeddings(self) -> list[bool]:
        """For each of ``tensors``, whether it is an embedding table."""
        ...

    @property
    def neuron_layout(self) -> NeuronLayout | None:
        """The hidden layers that the work divides among workers; None if it divides none."""
        ...

    @property
    def is_network(self) -> bool:
        """Whether the model has several weight matrices."""
        ...

    @property
    def smoothness(self) -> float | None:
        """A bound L on the curvature of every f_i; None if the task knows none."""
        ...

    @property
    def paths(self) -> Sequence[Sequence[slice]]:
        """The modules in ``x`` that each shard is for; all of it, where the task does not say."""
        ...

    @property
    def regions(self) -> Sequence[Sequence[int]]:
        """The workers of each region that the fleet's links have; none, where it has none."""
        ...

    @property
    def outstanding(self) -> int:
        """Jobs handed out and not yet back."""
        ...

    def apply(self, delta: NDArray) -> None:
        """x <- x - delta; one step."""
        ...

    def assign(
        self,
        worker: int,
        like: Update | None = None,
        *,
        steps: int | None = None,
        shard: int | None = None,
        at: NDArray | None = None,
        since_s: float | None = None,
        note: Mapping[str, Any] | None = None,
    ) -> None:
        """Queue a job for ``worker``: the model of this moment, or the one ``like`` had.

        Args:
            worker: who.
            like: an update whose model and step it shall have.
            steps: local steps; the work's own number if absent.
            shard: whose data; the worker's own if absent.
            at: another model ``[d]`` to begin with; not to be changed afterwards.
            since_s: it counts as begun then, before now.  Only a virtual clock can do that, and no
                links of a fleet.
            note: name -> what the work hears with this job; see ``offbeat.workers.work.hears``.
        """
        ...

    def tell(self, worker: int, note: Mapping[str, Any]) -> None:
        """Have the work of ``worker`` hear it with the next job, whatever that will be.

        It is the worker's: if a job that carries it is lost, it goes with the one after; of two
        values under one name the later counts.
        """
        ...

    def replace(self, x: NDArray) -> None:
        """One step, to exactly ``x [d]``."""
        ...

    def loss(self, x: NDArray, shard: int) -> float:
        """f_i at ``x [d]``, i = ``shard``, for a server that has these data, too."""
        ...

    def answers(self, got: dict[int, NDArray]) -> dict[int, NDArray]:
        """A round's updates by worker, as the fleet's attackers have them; else as they are."""
        ...

    def after(self, seconds: float, token: int = 0) -> None:
        """Have ``timer`` called with ``token`` when so many seconds have passed (inf: never)."""
        ...

    def carry(self, region: int, back: bool, token: int) -> bool:
        """Send a model from the server of ``region`` to this one, or back: ``timer`` is called.

        False where the fleet says nothing of links, and the model is there at once.
        """
        ...

    def cancel(self, worker: int) -> int:
        """Drop every outstanding job of ``worker``; answers how many there were."""
        ...

    def rate(self, position: int) -> float:
        """The learning rate of ``local-steps`` after so many of them; in warm-up its peak."""
        ...

    def speed(self, worker: int) -> float:
        """Observed jobs per busy second of ``worker``; 0 before its first result."""
        ...

    def rng(self, purpose: str, index: int = 0) -> np.random.Generator:
        """The generator at address (run seed, purpose, index)."""
        ...


class Algorithm(ABC):
    """Base of server methods: two events to answer, and three more with a plain default.

    All state is in fields that can be written to a checkpoint: numbers, text, arrays, lists and
    dictionaries of these, and objects that are made of these.
    """

    spec: Spec | None = None
    any_shard = False
    """Whether its jobs can be on any shard; only then may there be more shards than workers."""

    needs: Sequence[str] = ()
    """The works that it accepts, by name or in full, as "scaffnew(lr=0.1, p=0.1)"; all if empty.
    The first is what workers do if the run names no work."""
    default_work: str | None = None
    """What workers do if the run names no work, for a method that accepts any."""
    work_with_optimizer = "local-steps"
    """The default work of a run with an ``optimizer``, if ``optimizer_use`` is "outer"."""
    optimizer_use: OptimizerUse = None
    """Whether and how it takes a run's ``optimizer``; one that needs "local-steps" does anyway."""
    schedulable = True
    """Whether a run's ``scheduler`` may scale its steps."""
    regional = 0
    """Regions of the fleet whose workers have a server of their own; 0: all have the one."""
    own_data = False
    """Whether a job is its worker's alone: for what that keeps, or as the method deals them out."""

    def facts(self, server: Server) -> dict[str, float]:
        """What a row of metrics says of it; nothing by default."""
        return {}

    def check(self, n: int) -> None:  # noqa: B027 - most have nothing to refuse
        """Raise ConfigError where the method cannot run on n workers."""

    def start(self, server: Server) -> None:
        """The run begins: hand out the first jobs."""
        for worker in range(server.n):
            server.assign(worker)

    @abstractmethod
    def arrive(self, server: Server, update: Update) -> None:
        """A result is in."""

    def timer(self, server: Server, token: int) -> None:  # noqa: B027 - nor to be told of
        """The time that ``server.after`` was given has passed; nothing by default."""

    def gone(self, server: Server, worker: int) -> None:  # noqa: B027 - most are told of jobs
        """``worker`` is away; what it had is ``lost`` next, nothing by default."""

    def lost(self, server: Server, worker: int) -> None:  # noqa: B027 - nor to mend
        """A job of ``worker`` is gone and will not come back; nothing by default."""

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """``worker`` is back; of its jobs ``lost`` (0 too) are lost: it gets as many by default."""
        for _ in range(lost):
            server.assign(worker)


LOCAL = (
    *("local-steps", "own-loop", "delta-steps", "fedprox", "fedbr", "entropy-sgd", "extragradient"),
)
"""Works that move a model by steps of their own, in ``Algorithm.needs``."""


def find_smoothness(
    name: str, server: Server, given: float | None, mu: float, of_networks: float | None = None
) -> float:
    """Return the option ``smooth`` of the method ``name``, or else the task's own bound.

    Without either, it is 1, or ``of_networks`` if the model is a network of several layers.

    Raises:
        ConfigError: There is no value for a network, or it is below the strong convexity ``mu``.
    """
    smooth = given or server.smoothness or (of_networks if server.is_network else 1.0)
    if smooth is None:
        raise ConfigError(
            f"{name} is for convex tasks of known curvature, and this model is a neural network. "
            f"Choose a method such as scaffold or fedavg, or insist with {name}(smooth=10)."
        )
    if mu > smooth:
        raise ConfigError(f"{name}: mu = {mu} is above smooth = {smooth}, which bounds it")
    return smooth


def of_local_steps(method: M) -> M:
    """``method``, which makes no sense with one gradient a job."""
    method.needs = LOCAL
    return method
