"""The interface between a server method and the runtime.

A method derives from ``Algorithm``. The runtime passes it each finished job as an ``Update``,
and the method reacts through ``Server``: it changes the model and assigns new jobs.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS as ALGORITHMS  # re-exported for the methods
from offbeat.algorithms.base import OptimizerUse
from offbeat.algorithms.server.forecast import Forecast
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Spec

if TYPE_CHECKING:
    from offbeat.algorithms.server.neurons import NeuronLayout


class Update(Protocol):
    """The result of one job."""

    worker: int
    """Index of the worker that ran the job."""
    number: int
    """How many jobs this worker had before this one."""
    steps: int
    """Number of local steps in the job; 1 for a single gradient."""
    shard: int
    """The data shard that the job used. It equals ``worker`` unless the method chose another."""
    step: int
    """The server step at which the job's model was taken. Staleness is ``server.step - step``."""
    x: NDArray
    """The model that the job started from, ``[d]``; read-only."""
    payload: NDArray
    """The job's output, usually ``[d]``: a gradient, or x minus the model after local steps."""
    loss: float | None
    """The loss on the job's minibatch, or None if the worker did not report one."""
    start_s: float
    """When the worker started the job, in seconds since the start of the run."""
    end_s: float
    """When the worker finished the job."""
    time_s: float
    """When the result reached the server."""


class Server(Protocol):
    """The state and operations that the runtime offers to a server method."""

    x: NDArray
    """The current model ``[d]``. Each step creates a new array, so old versions stay valid."""
    step: int
    """Number of server steps so far."""
    n: int
    """Number of workers, indexed from 0 to n - 1."""
    shards: int
    """Number of data shards. By default, worker i uses shard i."""
    steps: int
    """Default number of local steps per job."""

    @property
    def sizes(self) -> NDArray:
        """The number of samples in each shard, ``[shards]``."""
        ...

    @property
    def shard_weights(self) -> NDArray | None:
        """The factors ``[shards]`` that updates have with ``mean="samples"``; None if all are 1."""
        ...

    @property
    def tensors(self) -> list[slice]:
        """The slice of ``x`` for each parameter tensor; one slice if the task has no layout."""
        ...

    @property
    def embeddings(self) -> list[bool]:
        """For each of ``tensors``, whether it is an embedding table."""
        ...

    @property
    def neuron_layout(self) -> "NeuronLayout | None":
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
        """For each shard, the slices of ``x`` that it trains; all of ``x`` for most tasks."""
        ...

    @property
    def regions(self) -> Sequence[Sequence[int]]:
        """The workers in each region of the fleet's links; empty if there are no regions."""
        ...

    @property
    def outstanding(self) -> int:
        """Number of jobs that are assigned and have not yet returned."""
        ...

    def apply(self, delta: NDArray, lr_factor: float = 1.0) -> None:
        """Take one server step: x <- x - lr_factor delta.

        With ``optimizer_use = "server"``, a run's optimiser steps on ``delta`` instead, and its
        learning rate is multiplied by ``lr_factor``. Adam would undo a factor on ``delta``.
        """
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
        """Queue a job for a worker. By default, the job starts from the current model.

        Args:
            worker: Index of the worker that receives the job, from 0 to n - 1.
            like: Use the model and the step of this earlier update instead of the current ones.
            steps: Number of local steps. None uses the work's default.
            shard: The data shard to train on. None uses the worker's own.
            at: Start from this model ``[d]`` instead. Do not modify the array afterwards.
            since_s: Backdate the job's start to this time. This needs the virtual clock and a
                fleet without links.
            note: Extra inputs for the work, by name. The work declares their shapes in
                ``server_input_shapes``.
        """
        ...

    def tell(self, worker: int, note: Mapping[str, Any]) -> None:
        """Send extra inputs to the work of ``worker`` along with its next job.

        If that job is lost, the inputs go with the following one. A later value replaces an
        undelivered earlier value of the same name.
        """
        ...

    def replace(self, x: NDArray) -> None:
        """Take one server step by setting the model to ``x [d]``."""
        ...

    def loss(self, x: NDArray, shard: int) -> float:
        """Return the loss of the model ``x [d]`` on a shard, whose data the server must have."""
        ...

    def apply_attacks(self, got: dict[int, NDArray]) -> dict[int, NDArray]:
        """Return a round's updates, by worker, with the fleet's Byzantine attacks applied.

        Without attackers, the updates are returned unchanged.
        """
        ...

    def after(self, seconds: float, token: int = 0) -> None:
        """Call the method's ``timer`` with ``token`` after ``seconds``; never if that is inf."""
        ...

    def transfer_model(self, region: int, back: bool, token: int) -> bool:
        """Simulate sending a model between a regional server and the global one.

        Args:
            region: Index of the region.
            back: False sends from the region to the global server, and True sends the other way.
            token: Passed to the method's ``timer`` when the model arrives.

        Returns:
            True if a transfer started. False if the fleet has no links, in which case the model
            arrives immediately and ``timer`` is not called.
        """
        ...

    def cancel(self, worker: int) -> int:
        """Cancel all outstanding jobs of ``worker``, and return how many there were."""
        ...

    def rate(self, position: int) -> float:
        """Return the local learning rate after ``position`` steps; the peak rate during warm-up."""
        ...

    def speed(self, worker: int) -> float:
        """Return the worker's observed jobs per busy second, or 0 before its first result."""
        ...

    def rng(self, purpose: str, index: int = 0) -> np.random.Generator:
        """Return a generator that depends only on the run's seed, ``purpose`` and ``index``."""
        ...


class Algorithm(ABC):
    """Base class of server methods. Subclasses implement ``arrive``; other hooks are optional.

    Attributes are saved in checkpoints under their names. They may hold numbers, strings, arrays,
    lists and dictionaries of these, and objects whose attributes follow the same rule.
    """

    spec: Spec | None = None
    any_shard = False
    """Whether a job may use any shard. Only then may there be more shards than workers."""

    _KEYS = MappingProxyType({"compatible_work": "needs"})  # in checkpoints
    compatible_work: Sequence[str] = ()
    """The local update rules that it accepts, as names or spec strings; empty allows any.

    An example is "scaffnew(lr=0.1, p=0.1)". The first entry is used if the run names no work.
    """
    default_work: str | None = None
    """The work to use if the run names none, for a method that accepts any."""
    work_with_optimizer = "local-steps"
    """The default work of a run with an ``optimizer``, if ``optimizer_use`` is "outer"."""
    optimizer_use: OptimizerUse = None
    """How it uses a run's ``optimizer``. Methods that accept "local-steps" always can."""
    schedulable = True
    """Whether a run's ``scheduler`` may scale its steps."""
    regional = 0
    """Number of fleet regions that have their own server; 0 if all workers use one server."""
    own_data = False
    """Whether a job must stay with its worker, instead of being reassigned during an outage.

    Set it if workers keep state or if the method reassigns jobs itself.
    """

    def facts(self, server: Server) -> dict[str, float]:
        """Return extra metrics to record at each evaluation; none by default."""
        return {}

    def check(self, n: int) -> None:  # noqa: B027 - optional hook
        """Raise ConfigError if the method cannot run with ``n`` workers."""

    def start(self, server: Server) -> None:
        """Called when the run starts. By default, assigns one job to each worker."""
        for worker in range(server.n):
            server.assign(worker)

    @abstractmethod
    def arrive(self, server: Server, update: Update) -> None:
        """Called when a job's result arrives. Typically updates the model and assigns a new job."""

    def forecast_model(self, server: Server, worker: int) -> Forecast | None:
        """Return the model of the next job of ``worker``, as a function of its current update.

        A method that overlaps communication with computation overrides this, so that training
        loops need not wait for their uploads and downloads. It is called after every event while
        the worker has exactly one job, until it returns a forecast. It must not change any state.

        Returns:
            None while the next model still depends on the updates of other workers.
        """
        return None

    def timer(self, server: Server, token: int) -> None:  # noqa: B027 - optional hook
        """Called when a timer expires, with the ``token`` that was passed to ``server.after``."""

    def gone(self, server: Server, worker: int) -> None:  # noqa: B027 - optional hook
        """Called when a worker becomes unavailable, before ``lost`` is called for its jobs."""

    def lost(self, server: Server, worker: int) -> None:  # noqa: B027 - optional hook
        """Called once for each job of ``worker`` whose result will never arrive."""

    def joined(self, server: Server, worker: int, lost: int) -> None:
        """Called when a worker rejoins. By default, replaces each of its lost jobs.

        Args:
            server: The server of the run.
            worker: Index of the worker.
            lost: Number of jobs that it lost, possibly zero.
        """
        for _ in range(lost):
            server.assign(worker)


LOCAL = (
    "local-steps",
    "own-loop",
    "delta-steps",
    "fedprox",
    "fedbr",
    "entropy-sgd",
    "extragradient",
)
"""The update rules that take local steps, for use in ``Algorithm.compatible_work``."""


def find_smoothness(
    name: str, server: Server, given: float | None, mu: float, of_networks: float | None = None
) -> float:
    """Return the option ``smooth`` of the method ``name``, or else the task's own bound.

    Without either, it is 1, or ``of_networks`` if the model is a network of several layers. A
    network without that value gets 1, with a warning.

    Raises:
        ConfigError: The value is below the strong convexity ``mu``.
    """
    smooth = given or server.smoothness or (of_networks if server.is_network else 1.0)
    if smooth is None:
        smooth = 1.0
        logging.getLogger("offbeat").warning(
            f"{name} is for convex tasks of known curvature, and this model is a neural network. "
            f"It runs with smooth=1, and may diverge. Choose a method such as scaffold or fedavg, "
            f"or set a value, as in {name}(smooth=10)."
        )
    if mu > smooth:
        raise ConfigError(f"{name}: mu = {mu} must not exceed smooth = {smooth}.")
    return smooth


def of_local_steps[M: "Algorithm"](method: M) -> M:
    """Restrict ``method`` to update rules that take local steps, and return it."""
    method.compatible_work = LOCAL
    return method
