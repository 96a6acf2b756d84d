"""DiLoCo's round without a server and without I/O.

    | local steps | send | local steps, while the transfer runs | apply | local steps | ...

The simulator, a live node and a training loop feed it their steps, ask it what to do next, and
give it a ``Transfer`` that computes the mean.
"""

import logging
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.contract import Compressor
from offbeat.algorithms.compression.halves import round_to_bfloat16
from offbeat.core.array_types import Array
from offbeat.core.errors import ConfigError, make_divergence_error
from offbeat.core.tensors import get_device, is_finite, to_numpy
from offbeat.runtime.allreduce.pacing import REPORT_FIELDS, RoundPacer, count_reported_steps
from offbeat.runtime.messaging.items import compress_message, load_vector
from offbeat.runtime.messaging.vectors import stack_vectors
from offbeat.topologies import Topology

if TYPE_CHECKING:
    from offbeat.algorithms.gossip.async_diloco import OuterRounds

log = logging.getLogger("offbeat")


class Action(Enum):
    """What a node does next."""

    STEP = auto()
    SEND = auto()
    WAIT = auto()
    APPLY = auto()


class Update(NamedTuple):
    """What the nodes of one process contribute to a round."""

    round: int
    values: Array  # [d], or [nodes, d]; already rounded, unless the transfer adds by parts
    frames: list[bytes]  # of each node, if the compressed values cannot be summed on their way
    is_bfloat16: bool
    buffers: Sequence[Array]
    reports: NDArray  # [n, fields], with zeros for the nodes of other processes

    def list_extras(self, dtype: np.dtype) -> list[Array]:
        """Return the small vectors that are averaged along with the values."""
        return [*self.buffers, self.reports.astype(dtype).ravel()]


class Result(NamedTuple):
    """The means of all nodes' values and buffers, and the reports of all."""

    mean: Array
    buffers: Sequence[Array]
    reports: NDArray

    @classmethod
    def from_means(cls, means: Sequence[Array], report_fields: int) -> "Result":
        """Build a result from the means of the values and of ``Update.list_extras``."""
        mean, *buffers, table = means
        shares = to_numpy(table).reshape(-1, report_fields)
        return cls(mean, buffers, len(shares) * shares)  # a saved result may be of other nodes


class Transfer(Protocol):
    """Averages the updates of all nodes, one round at a time."""

    def start(self, update: Update) -> None:
        """Send an update, without waiting."""

    def is_done(self, node: int) -> bool:
        """Return whether the result has reached ``node``, without waiting."""

    def take_result(self) -> Result:
        """Return the result, which has arrived."""


class RoundNetwork(Protocol):
    """The part of a run's ``Network`` that a round needs."""

    topology: Topology
    seed: int

    @property
    def dtype(self) -> np.dtype:
        """The type of the model's entries."""


def warn_of_large_frames(
    compressor: Compressor, n: int, frame_bytes: int, whole_bytes: int
) -> None:
    """Warn if gathering the compressed updates of ``n`` nodes saves no traffic."""
    if n * frame_bytes > 2 * whole_bytes:
        log.warning(
            "compressor: every node receives all %d updates of %s, which is more traffic than an "
            'uncompressed all-reduce. Compress more, or use "int8".',
            n,
            compressor,
        )


class OuterRound:
    """Decides when to step, send and apply, for one node or all nodes of the simulator.

    Args:
        method: The update rule and its options.
        network: The run's size, seed and dtype.
        local_steps: The steps of the fastest node in a round.
        nodes: The indices of the nodes that this object handles.
        transfer: Averages their updates with those of all other nodes.

    Attributes:
        vectors: The model ``x`` and the method's buffers, each ``[d]`` or ``[nodes, d]``. The round
            replaces them and never modifies them, so a shallow copy is a snapshot.
        pacers: The step counts and the deadline of each node.
    """

    vectors: Any

    def __init__(
        self,
        method: "OuterRounds",
        network: RoundNetwork,
        local_steps: int,
        nodes: Sequence[int],
        transfer: Transfer,
    ) -> None:
        self.method = method
        self.pacers = {i: RoundPacer(method, local_steps, i) for i in nodes}
        self._network = network
        self._local_steps = local_steps
        self._nodes = list(nodes)
        self._transfer = transfer

    @property
    def number(self) -> int:
        """The number of the current round."""
        return self.pacers[self._nodes[0]].rounds

    def choose_action(self, node: int, has_result: bool | None = None) -> Action:
        """Return what ``node`` does next. Pass ``has_result`` if several processes must agree."""
        pacer = self.pacers[node]
        if not pacer.is_sending:
            return Action.SEND if pacer.should_send else Action.STEP
        if pacer.may_apply and (self._transfer.is_done(node) if has_result is None else has_result):
            return Action.APPLY
        return Action.WAIT if pacer.must_wait else Action.STEP

    def send(self, buffers: Sequence[Array] = (), weight: Any = 1.0) -> None:
        """Start the transfer of the steps in ``x``, with one ``weight`` or one for each node.

        Raises:
            Diverged: An update cannot be compressed, because it is not finite.
        """
        x = self.vectors.x
        frames: list[bytes] = []

        def compress(values: Array) -> Array:
            if not self.method.gathers_updates:
                return round_to_bfloat16(values)
            rows = zip(self._nodes, values.reshape(-1, x.shape[-1]), strict=True)
            decoded = [self._encode_update(node, row, frames) for node, row in rows]
            return decoded[0] if x.ndim == 1 else stack_vectors(decoded)

        weights = np.array(self._list_weights()) * weight
        factor: Any = weights.item(0)
        if x.ndim > 1:
            factor = load_vector(weights.astype(self._network.dtype)[:, None], get_device(x))
        values = self._make_update(factor, compress)
        is_bfloat16 = not (self.method.exact or self.method.adds_by_parts or frames)
        self._start_transfer(values, frames, is_bfloat16, buffers)

    def apply(self) -> Sequence[Array]:
        """Take the outer step, which ends the round, and return the mean buffers."""
        result = self._take_result()
        self._apply_mean(result.mean, self._normalize_weights(result))
        self._finish(result.reports)
        return result.buffers

    def send_gradient(self, gradient: Array, buffers: Sequence[Array] = ()) -> None:
        """Start the transfer of a step of the warm-up."""
        self._start_transfer(gradient, [], False, buffers)

    def apply_gradient(self, step: Callable[[Array], Array]) -> Sequence[Array]:
        """Like ``apply``, in the warm-up. ``step`` returns the model, given the mean gradient."""
        mean, buffers, reports = self._take_result()
        self.vectors.x = self.vectors.anchor = step(mean)
        self._finish(reports)
        return buffers

    # A training loop overrides the next five, to work in place and on fragments of the model.

    def _list_weights(self) -> list[float]:
        return [pacer.weight for pacer in self.pacers.values()]

    def _normalize_weights(self, result: Result) -> float:
        steps = count_reported_steps(result.reports)
        return self.method.normalize_weights(steps, self._local_steps)

    def _choose_compressor(self) -> Compressor:
        return self.method.compressor

    def _make_update(self, weight: Any, compress: Callable[[Array], Array]) -> Array:
        return self.method.make_update(self.vectors, weight, compress)

    def _apply_mean(self, mean: Any, factor: float) -> None:
        self.method.apply_global_mean(self.vectors, mean if factor == 1 else factor * mean)

    def _encode_update(self, node: int, update: Array, frames: list[bytes]) -> Array:
        """Append an update's frame to ``frames``, and return the update as it is decoded."""
        compressor, k = self._choose_compressor(), self.number
        try:
            message = compress_message(compressor, update, self._network.seed, "update", node, k)
        except ConfigError:
            if is_finite(update):
                raise
            raise make_divergence_error(f"the model of node {node}", f"in round {k}") from None
        if (node, k) == (0, self.method.warmup_steps):
            n = self._network.topology.n
            warn_of_large_frames(compressor, n, message.nbytes, update.nbytes)
        frames.append(message.encode()[0])
        return message.dense(get_device(update))

    def _start_transfer(
        self, values: Array, frames: list[bytes], is_bfloat16: bool, buffers: Sequence[Array]
    ) -> None:
        reports = np.zeros((self._network.topology.n, REPORT_FIELDS))
        reports[self._nodes] = [pacer.start_sending() for pacer in self.pacers.values()]
        self._transfer.start(Update(self.number, values, frames, is_bfloat16, buffers, reports))

    def _take_result(self) -> Result:
        mean, buffers, reports = self._transfer.take_result()
        return Result(load_vector(mean, get_device(self.vectors.x)), buffers, reports)

    def _finish(self, reports: NDArray) -> None:
        for pacer in self.pacers.values():
            pacer.finish_round(reports)
