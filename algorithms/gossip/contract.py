"""The interface between a gossip method and the runtime.

    point = method.ask(node)          mix with the neighbours; return where to compute a gradient
    method.tell(node, gradient)       use the gradient; publish what the neighbours need next

One round of node i, where h are the public copies, C is the compressor and "x" is a channel:

    node i                                  message            neighbour j

    ask    x <- x + mix("x")
                  = sum_j w_ij (h_j - h_i)
           return the point x
                  |
           the runtime computes the gradient at x
                  |
    tell   x <- x - lr gradient
           publish("x", x)
                  q = C(x - h_i) ----------- q --------------> h_i <- h_i + q
                  h_i <- h_i + q
    ask    again, once every neighbour's q has arrived

Messages travel once per round, between ``tell`` and the next ``ask``; with ``overlap``, until the
next ``tell``. Synchronous methods have two more ways to communicate:

    node.all_reduce(value)            in ``tell``; the round ends with ``apply_global_mean``
    method.compose_message(...)       a separate message for each neighbour, on a NeighbourChannel

A custom method is written for one node: each node has its own instance and vectors ``[d]``.
A method that works on the last dimension, as the built-in ones do, is faster in synchronous
simulations, because it is given all nodes at once as ``[n, d]``. See ``Capabilities``.
Custom methods get NumPy arrays. Built-in ones get tensors if the task computes on a device.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, ClassVar, Literal, Protocol

import numpy as np
from numpy.typing import NDArray
from scipy import sparse

from offbeat.algorithms.base import OptimizerUse, completed
from offbeat.algorithms.compression.contract import Compressor, error_of, is_identity, made
from offbeat.core.array_types import Array
from offbeat.core.capabilities import Capabilities, get_declared
from offbeat.core.errors import ConfigError
from offbeat.core.registry import Spec
from offbeat.topologies import Topology
from offbeat.topologies.all_reduce import Scheme

Points = NDArray | tuple[NDArray, ...]
"""The point or points at which to compute gradients. Several points share one minibatch."""


ELEMENTWISE = Capabilities(batch_invariant=True, elementwise=True, mutates_inputs=False)
"""Declared by a built-in method whose ``ask`` and ``tell`` may run on slices of the model."""


@dataclass(frozen=True)
class Channel:
    """A named vector that a node publishes to its neighbours in every round.

    Each node has a public copy h_i of the vector, which all of its neighbours also hold.

    Args:
        gain: The factor with which the method adds ``mix`` to the published vector.
        memory: If True, a message is the compressed difference to the public copy. If False, it
            is the compressed vector itself, which replaces the public copy.
        damping: How far the public copy moves towards the published vector, in (0, 1].
        shared: Whether all nodes' compressors use the same random numbers, for example to select
            the same coordinates.
        conserved: Whether the sum over the surviving nodes must equal their own contributions.
            When a node fails, what its neighbours mixed in from it is then taken out again.
    """

    gain: float = 1.0
    memory: bool = True
    damping: float = 1.0
    shared: bool = False
    conserved: bool = False


class NeighbourChannel(Channel):
    """A channel on which each neighbour gets its own message, instead of a published vector.

    The runtime calls the method's ``compose_message`` for each link of a round, and the receiver
    reads the messages with ``node.get_messages``. They are not compressed. The method is always
    called one node at a time.
    """


class PairChannel(Channel):
    """A channel on a sequence of matchings, on which two partners share one reference r.

    Both send q = C(value - r), and add the mean of their two messages to r. ``mix`` returns
    w (q_other - q_own). Without ``memory`` there is no reference, and q = C(value).
    """


class Node(Protocol):
    """A gossip method's view of one node. The method stores its state as attributes of it.

    Assign new arrays to attributes instead of modifying them in place. If all nodes start from
    the same model, what ``init`` publishes reaches the neighbours without a message.
    """

    x: NDArray
    """The model, ``[d]`` or ``[n, d]``."""
    is_asynchronous: bool
    """Whether the run is in asynchronous mode; read-only."""

    def __getattr__(self, field: str) -> Any: ...

    def __setattr__(self, field: str, value: Any) -> None: ...

    def publish(self, channel: str, value: NDArray) -> NDArray:
        """Compress ``value`` and send it to the neighbours on ``channel``.

        Returns:
            On a channel without memory, the value as the neighbours will decode it.
        """
        ...

    def mix(self, channel: str) -> NDArray:
        """Return sum_j w_ij (h_j - h_i) over the public copies, as of the latest messages."""
        ...

    def average(self, channel: str) -> NDArray:
        """Return sum_j w_ij h_j, which equals ``mix`` plus this node's own public copy."""
        ...

    def push(self, channel: str, value: NDArray) -> object:
        """Split ``value`` for push-sum: send a share a_ji to each out-neighbour j and keep a_ii."""
        ...

    def pushed(self, channel: str) -> NDArray:
        """Return sum_j a_ij value_j: the share that this node kept plus the shares it received."""
        ...

    def all_reduce(self, value: NDArray) -> None:
        """Contribute ``value``, of the model's shape, to a mean over all nodes.

        Call it from ``tell``, at most once, and in the same rounds at every node. The method needs
        an ``allreduce_scheme``. The round ends when ``apply_global_mean`` has received the mean.
        """
        ...

    def get_messages(self, channel: str) -> Mapping[int, NDArray]:
        """Return the last exchange's messages on a ``NeighbourChannel``, by sender.

        A message that was lost, or that its sender left out, is missing.
        """
        ...


class TaskView(Protocol):
    """What every task offers to ``Gossip.setup``, which receives the run's ``Task`` itself."""

    workers: int
    dim: int

    def initial(self, seed: int) -> NDArray:
        """Return the initial model ``[d]``."""


class MeanStepper(Protocol):
    """A run's optimiser, as a method that steps on the nodes' mean gradient uses it."""

    def init_state(self, x: Array) -> dict[str, Any]:
        """Return the state of a new optimiser."""

    def step_in_place[ArrayT: Array](
        self,
        x: ArrayT,
        gradient: ArrayT,
        state: dict[str, Any],
        index: int | None = None,
        *,
        momentum: ArrayT | None = None,
    ) -> ArrayT:
        """Return the model after step ``index``, by default this round's, and update ``state``.

        "motef-auto" passes its ``momentum``, from which the length of its steps is measured.
        """


class Gossip(ABC):
    """Base class of gossip methods. Subclasses implement ``init``, ``ask`` and ``tell``.

    Args:
        channels: The vectors that a node publishes, by name.
        compressor: The compressor for all messages, or its spec string.
    """

    spec: Spec | None = None
    capabilities: ClassVar[Capabilities | None] = None
    """Which fast paths are safe for a custom class; a subclass does not inherit it."""
    varying = True
    """Whether the method stays correct when the mixing weights change between rounds.

    They change with time-varying graphs, lost messages and unavailable nodes. If False, the
    weights must also be symmetric.
    """
    asynchronous = True
    """Whether it supports asynchronous mode, where nodes complete different numbers of rounds."""
    synchronous = True
    """Whether it supports synchronous mode, where all nodes advance round by round."""
    pushes = False
    """Whether it uses ``push`` with column-stochastic weights instead of mixing."""
    overlap = False
    """Whether a round's gradient can be computed while that round's messages are in flight."""
    _KEYS = MappingProxyType({"compatible_work": "needs"})  # in checkpoints
    compatible_work: Sequence[str] = ()
    """Spec strings of the local update rules it requires, such as "dual()"; empty allows any."""
    optimizer_use: OptimizerUse = None
    """Whether and how it uses a run's ``optimizer``; see ``OptimizerUse``."""
    schedulable = True
    """Whether a run's ``scheduler`` may set its attribute ``lr`` in each round."""
    points = 1
    """Number of points at which it requests gradients per round, all on the same minibatch."""
    partners = "all"
    """Whether an asynchronous node exchanges with "all" neighbours after a gradient, or "one"."""
    allreduce_scheme: Scheme | None = None
    """How ``node.all_reduce`` communicates: "ring", "tree" or "halving"; None if it is not used."""
    mean_optimizer: MeanStepper | None = None
    """The run's ``optimizer``, if ``optimizer_use`` is "mean" or "tracked"."""
    needs_work_lr = False
    """Whether the runtime must keep ``work_lr`` up to date."""
    work_lr = 1.0
    """The learning rate of this round's local steps or optimiser; 1 for other work."""
    # Built-in methods name the channels whose messages can leave sooner or arrive later than usual.
    _published_in_ask: Sequence[str] = ()  # and nowhere else after the start, and read in ``ask``
    _read_in_tell: Sequence[str] = ()  # and not in ``ask``
    _may_sum_copies = False  # whether only a conserved channel's mix is added up over the rounds
    # The runtime has loops of its own for these, which ``runtime.experiment.training`` tells apart.
    _carried_fields: Sequence[str] = ()  # that ``begin`` finds if it starts again on a new graph
    _family: Literal["all-reduce", "outer rounds", "gradient rounds"] | None = None
    _default_topology: str | None = None  # the name of its graph if the user gives none

    def __init__(
        self, channels: Mapping[str, Channel], compressor: str | Compressor = "identity"
    ) -> None:
        self.channels = dict(channels)
        self.compressor = made(compressor)

    @property
    def exact(self) -> bool:
        """Whether messages are sent uncompressed."""
        return is_identity(self.compressor)

    def check(self, n: int) -> None:  # noqa: B027 - optional hook
        """Raise ConfigError if the method cannot run on ``n`` nodes."""

    def list_mode_warnings(self, asynchronous: bool) -> list[str]:
        """Return a warning for each of its options that trains poorly in the run's mode."""
        return []

    @property
    def has_neighbour_channels(self) -> bool:
        """Whether it sends different messages to different neighbours."""
        return any(isinstance(channel, NeighbourChannel) for channel in self.channels.values())

    @property
    def _exchanges_in_pairs(self) -> bool:
        """Whether it has a ``PairChannel``, so that each round's graph must be a matching."""
        return any(isinstance(channel, PairChannel) for channel in self.channels.values())

    @property
    def needs_rounds(self) -> bool:
        """Whether it communicates in a way that only synchronous mode offers."""
        return self.allreduce_scheme is not None or self.has_neighbour_channels

    def select_topology(self, topology: Topology) -> Topology:
        """Return the part of the run's graph that the method uses; ``setup`` receives it.

        By default that is all of it, and no edge for a method without channels.

        Raises:
            ConfigError: The method cannot run on this graph.
        """
        if self.channels:
            return topology
        return Topology(topology.n, lambda k: sparse.eye_array(topology.n, format="csr"))

    def _fit_to_model(self, topology: Topology, d: int) -> "Gossip":
        """Return the method with the settings that it derives for ``d`` parameters on a graph."""
        return self

    def setup(self, topology: Topology, task: TaskView) -> None:  # noqa: B027 - optional hook
        """Called before a run starts, to compute constants that depend on the graph or the task."""

    def validate_compressor(self, d: int) -> None:
        """Check that the public copies can track a model of ``d`` parameters.

        The compression error of one message is part of the next, so it must be smaller than the
        input. That holds if alpha is known or omega < 1. Otherwise the error is measured.

        Raises:
            ConfigError: The method would diverge with this compressor.
        """
        compressor = self.compressor
        omega = compressor.omega(d)
        if compressor.alpha(d) is not None or (omega is not None and omega < 1):
            return
        error = error_of(compressor, d)
        if error > 1:
            name = self.spec.name if self.spec else type(self).__name__
            if omega is None:
                reason = "its error does not shrink with its input. Use scaled-sign or topk."
            else:
                reason = f"its error is {error:.3g} times its input. Use contractive({compressor})."
            raise ConfigError(f"{name} would diverge with {compressor} at d = {d:,}: {reason}")

    @abstractmethod
    def init(self, node: Node) -> Points | None:
        """Initialise the node's state, starting from the model ``node.x``.

        Returns:
            The point at which to compute an initial gradient for ``begin``, or None to skip that.
        """

    def begin(self, node: Node, gradient: Any) -> None:  # noqa: B027 - optional hook
        """Receive the gradient at the point that ``init`` returned."""

    @abstractmethod
    def ask(self, node: Node) -> Points:
        """Mix with the neighbours, and return the point or points at which to compute gradients."""

    @abstractmethod
    def tell(self, node: Node, gradient: Any) -> None:
        """Apply the gradient and publish. ``gradient`` is a tuple if ``ask`` returned a tuple."""

    def apply_global_mean(self, node: Node, mean: NDArray) -> None:
        """Receive the mean of what all nodes passed to ``node.all_reduce`` in this round."""
        raise ConfigError(
            f"{type(self).__name__} calls node.all_reduce, but has no "
            "apply_global_mean(node, mean) to receive the result. Define it."
        )

    def compose_message(
        self, node: Node, channel: str, sender: int, receiver: int
    ) -> NDArray | None:
        """Return the message from ``node``, whose index is ``sender``, to the node ``receiver``.

        It is called before each round, for each ``NeighbourChannel`` and each neighbour of that
        round. ``node.get_messages`` still returns the previous round's messages.

        Returns:
            A vector of at most the model's size, or None to send nothing.
        """
        raise ConfigError(
            f'{type(self).__name__} has the NeighbourChannel "{channel}", but no '
            "compose_message(node, channel, sender, receiver). Define it."
        )

    def should_communicate(self, k: int, rng: np.random.Generator) -> bool:
        """Return whether messages are exchanged before round ``k``.

        In a round without messages no node waits, and ``mix`` returns 0.

        Args:
            k: The round's index.
            rng: A generator that yields the same numbers at every node.
        """
        return True

    @property
    def pauses(self) -> bool:
        """Whether some rounds may have no communication."""
        return type(self).should_communicate is not Gossip.should_communicate

    def models(self, node: Node) -> NDArray:
        """Return the current model estimate to evaluate, with the shape of ``node.x``."""
        return node.x


class Tracking(Gossip):
    """A method whose nodes step on ``node.v``, their estimate of the mean gradient."""

    optimizer_use: OptimizerUse = "tracked"
    has_own_momentum = False
    """Whether it tracks a moving average of weight ``lam``, in place of an optimiser's momentum."""
    _keeps_step_length = False  # whether it corrects the rate of an optimiser such as Adam for that
    lr: float
    lam: float

    def _init_optimizer(self, node: Node) -> None:
        if self.mean_optimizer is not None:
            node.optimizer_state = self.mean_optimizer.init_state(node.x)

    def _descend(self, node: Node, x: NDArray) -> NDArray:
        """Return x - lr V, or ``x`` after the step of the run's optimiser on V."""
        if self.mean_optimizer is None:
            return x - self.lr * node.v
        return self.mean_optimizer.step_in_place(x, node.v, node.optimizer_state)


def own_gossip(given: object) -> Gossip:
    """Adapt a user's object to ``Gossip``, adding the defaults that it lacks.

    Args:
        given: An object with ``channels``, ``init``, ``ask`` and ``tell``.

    Returns:
        ``given`` itself if it derives from ``Gossip``, or else an adapted copy.

    Raises:
        ConfigError: One of the four members is missing.
    """
    method: Gossip = completed(given, Gossip)  # type: ignore[type-abstract]
    if method is not given:
        channels = getattr(given, "channels", None)
        if not isinstance(channels, Mapping) or not all(
            isinstance(channel, Channel) for channel in channels.values()
        ):
            raise ConfigError(
                f"{type(given).__name__} has no channels. Declare what it publishes, for example "
                'channels = {"x": Channel()}.'
            )
        Gossip.__init__(method, channels, getattr(given, "compressor", "identity"))
        declared = get_declared(given)
        if declared is not None:
            type(method).capabilities = declared
    return method
