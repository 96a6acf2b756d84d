"""The interfaces between a stepper and the back end that carries its rounds.

A stepper implements ``RoundMethod``. A back end implements ``Rounds``, ``RoundMeetings`` and
``ReplicaProcesses``. All of them are used by the script's thread.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.runtime.distributed.rounds.mailbox import EarlyUpdate, Handover, RoundMailbox
from offbeat.runtime.distributed.rounds.updates import Updates


class UpdateSource(NamedTuple):
    """Describes an update, for a back end that rejects the updates of faulty replicas.

    Attributes:
        values: A gradient as ``ReplicaProcesses.collect`` has returned it, or this process's part
            of a DiLoCo update. None if there are no values.
        model: This process's part of the tensors that should be equal on all replicas.
        local_steps: The number of local steps in a DiLoCo update.
        weight: The factor by which the sum of these steps is multiplied in the update.
        is_partial: Whether other fragments of the model have yet to send some of these steps.
        replacement: The payload to hand over instead, if a gradient is not finite.
    """

    values: Array | None
    model: Sequence[Tensor]
    local_steps: int = 0
    weight: float = 1.0
    is_partial: bool = False
    replacement: object = None


class RoundMethod[DetailT](ABC):
    """What a back end calls on a stepper that communicates through the round thread.

    The type argument is the ``detail`` of the steps that the method's ``Updates`` make, as in
    ``RoundMethod[GradientDetail]``. The members from ``can_be_copied`` on are used only under
    ``offbeat launch``, where a machine that joins copies the state of a peer.
    """

    @abstractmethod
    def apply_mean(self, mean: Tensor | None, detail: DetailT) -> None:
        """Apply the result of a round. All replicas get the same results in the same order.

        Args:
            mean: This process's part of the round's values, or None if the round has no values.
            detail: What else the method needs for the step, such as the learning rate.
        """

    def finish_means(self) -> None:  # noqa: B027
        """Bring the parameters up to date, after one or more calls of ``apply_mean``."""

    @property
    def can_be_copied(self) -> bool:
        """Whether the last mean is fully applied to the model and the optimisers."""
        return True

    @property
    def can_admit_peer(self) -> bool:
        """Whether a replica that copies the state now could take part from that point."""
        return True

    @property
    def applies_means_later(self) -> bool:
        """Whether a replica can also apply the means of rounds in which it had no batch."""
        return True

    def restore_model(self) -> bool:
        """Undo any temporary change of the weights that was made for the current batch.

        Returns:
            Whether the parameters now hold the trained model. They do not if the script has swapped
                in other weights, as for an evaluation.
        """
        return True

    @property
    def state_keys(self) -> set[str]:
        """The keys of ``param_groups`` under which the optimisers keep state, as Prodigy does."""
        return set()

    def read_shared(self) -> dict[str, Any]:
        """Return the state that a peer needs in addition to the model and the optimisers."""
        return {}

    def load_shared(self, state: dict[str, Any] | None) -> None:  # noqa: B027
        """Continue from what a peer's ``read_shared`` returned, after the model was loaded.

        If ``state`` is None, start from this replica's own model.
        """

    def read_own(self) -> dict[str, Any]:
        """Return the state that describes this replica's data. It is saved, but never copied."""
        return {}

    def load_own(self, state: dict[str, Any]) -> None:  # noqa: B027
        """Load what ``read_own`` returned, after the shared state of the same save."""

    def flush(self) -> None:  # noqa: B027
        """Hand over the local steps that are not part of any update yet."""

    def estimate_pace(self) -> tuple[int, float | None]:
        """Estimate how fast this replica uses batches.

        Returns:
            The replica's steps per round, and the number of batches that the whole run takes during
                one of these steps. The latter is None if it is unknown.
        """
        return 1, None


class ReplicaProcesses(Protocol):
    """The processes that hold one model together. All of them must make each call.

    Attributes:
        rank: 0 in a process whose own thread takes part in the rounds.
        weight: The weight of this replica's batch, relative to the other replicas' batches.
        shapes: The shapes of the tensors in the vector that ``collect`` returns for the model.
        dtype: The type of that vector's entries.
    """

    rank: int
    weight: int
    shapes: list[tuple[int, ...]]
    dtype: np.dtype

    def find_maxima(self, *values: float) -> list[float]:
        """Return the maximum of each value over this replica's processes."""

    def collect(self, vector: Array) -> Array:
        """Return the vector that this process's thread sends, given the process's own part."""

    def join_vector(self, vector: Array) -> Array:
        """Like ``collect``, for the caller's own use, so it does not wait for the device."""

    def scatter_vector(
        self, whole: Array | None, size: int, to_device: bool = False, is_from_thread: bool = True
    ) -> Tensor:
        """Return this process's part of ``whole``, a vector like those from ``collect``.

        A process without a round thread passes None. A vector that the caller has computed itself,
        and that is not from the thread's stream, needs neither a copy nor a wait.
        """


class RoundMeetings(Protocol):
    """Brings the replicas to the same round, after the process group has met."""

    def reach_common_round(self) -> None:
        """Apply the rounds that have all updates from before the meeting."""

    def wait_for_end(self) -> None:
        """Take part without updates until all replicas have ended their loops."""


class Rounds(Protocol):
    """A replica's access to the rounds. All its processes must make each call.

    Attributes:
        replicas: The number of replicas.
        index: This replica's index.
        mailbox: The state that the script shares with the round thread.
        free_s: The time at which the script last stopped waiting for the rounds.
    """

    replicas: int
    index: int
    mailbox: RoundMailbox
    free_s: float

    @property
    def processes(self) -> ReplicaProcesses:
        """The processes of this replica."""

    @property
    def meetings(self) -> RoundMeetings:
        """Brings this replica to the same round as the other replicas at a meeting."""

    def use_updates(self, updates: Updates) -> None:
        """Set the method's part on the round thread. This must precede all other calls."""

    @property
    def version(self) -> int:
        """The number of steps that the script has applied."""

    @property
    def next_round(self) -> int:
        """The number of the round that the next handover can be part of."""

    def count_samples(self, own: int) -> int:
        """Return the replica's samples in a batch, given this process's ``own`` samples.

        The result is 0 if gradients are not weighted by samples.
        """

    def expect_batch(self, has_batch: bool) -> None:
        """Record whether the script begins a batch now."""

    def send_early(self, early: EarlyUpdate | None) -> None:
        """Offer the round thread the buckets that are ready, or withdraw the offer with None.

        Any thread may call this.
        """

    def queue_check(self, model: Sequence[Tensor], values: Array) -> None:
        """Let a GPU begin the check of the next ``UpdateSource``, so that one wait covers it."""

    def has_finite_values(self, values: Array) -> bool:
        """Return whether the ``values`` are finite. They are those of ``queue_check``, if any."""

    def hand_over(self, handover: Handover, source: UpdateSource | None = None) -> int:
        """Give the round thread an update.

        Returns:
            The number of rounds that must have ended before the script's next batch.
        """

    def catch_up(self) -> None:
        """Apply the means that have arrived, unless the back end does so when it deals batches."""

    def wait_for_rounds(self, rounds: int) -> None:
        """Apply means until the total number of ended rounds has reached ``rounds``."""

    def is_absent(self, replica: int) -> bool:
        """Return whether a replica has gone, also if no round has shown that yet."""

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Apply the means that have arrived, and wait for more until ``is_done()`` is True."""

    def close(self) -> None:
        """End the round thread."""


# Returns the rounds whose means a method applies. Every rank must call it.
RoundsOpener = Callable[[RoundMethod], Rounds]
