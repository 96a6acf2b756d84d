"""The script's side of the rounds: what a stepper asks of a back end, and the other way round."""

# ruff: noqa: B027 (most methods need only some of the hooks)

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import numpy as np
from torch import Tensor

from offbeat.core.array_types import Array
from offbeat.runtime.distributed.rounds.mailbox import EarlyUpdate, Handover, RoundMailbox
from offbeat.runtime.distributed.rounds.updates import Updates


class UpdateSource(NamedTuple):
    """Where an update comes from, for a back end that rejects those of faulty replicas.

    Attributes:
        values: Those of a gradient as ``collect`` has returned them, or this process's part of a
            DiLoCo's update; None if it has none.
        model: This process's part of the tensors that should be equal on all replicas.
        local_steps: Those that a DiLoCo's update has.
        weight: The factor of their sum in it.
        is_partial: Whether other fragments still have some of those steps.
        replacement: The payload to hand over if the values of a gradient are not finite.
    """

    values: Array | None
    model: Sequence[Tensor]
    local_steps: int = 0
    weight: float = 1.0
    is_partial: bool = False
    replacement: Any = None


class RoundMethod(ABC):
    """A stepper whose exchanges are rounds of the thread.

    The members from ``can_be_copied`` on serve a back end whose machines come and go.
    """

    @abstractmethod
    def apply_mean(self, mean: Tensor | None, detail: Any) -> None:
        """Apply a ``Step`` of its ``Updates``. All replicas get the same ones in the same order."""

    def finish_means(self) -> None:
        """Bring the parameters up to date, after one or more calls of ``apply_mean``."""

    @property
    def can_be_copied(self) -> bool:
        """Whether the model and the optimisers have all of the last mean."""
        return True

    @property
    def can_admit_peer(self) -> bool:
        """Whether a replica that copies them now could take part from there."""
        return True

    @property
    def applies_means_later(self) -> bool:
        """Whether a replica can also apply the means of rounds in which it has had no batch."""
        return True

    def restore_model(self) -> bool:
        """Undo what a batch has done to the weights, and return whether they are the model's.

        They are not if the script has swapped in others, as for an evaluation.
        """
        return True

    @property
    def state_keys(self) -> set[str]:
        """Those of the optimisers' groups that their steps change."""
        return set()

    def read_shared(self) -> dict[str, Any]:
        """Return what a peer needs beside the model and the optimisers' states."""
        return {}

    def load_shared(self, state: dict[str, Any] | None) -> None:
        """Continue from a peer's, after the model was loaded. With None, begin from the own one."""

    def flush(self) -> None:
        """Hand over the steps that no handover has yet."""

    def estimate_pace(self) -> tuple[int, float | None]:
        """Return its steps per round, and the run's batches during one step, if it knows those."""
        return 1, None


class ReplicaProcesses(Protocol):
    """The processes that hold one model together. All must make each call.

    Attributes:
        rank: 0 in a process whose own thread takes part in the rounds.
        weight: That of the replica's batches among those of the others.
        shapes: Those of the tensors in what ``collect`` returns for the whole model.
        dtype: The type of such a vector.
    """

    rank: int
    weight: int
    shapes: list[tuple[int, ...]]
    dtype: np.dtype

    def find_maxima(self, *values: float) -> list[float]:
        """Return the largest of each value among this replica's processes."""

    def collect(self, vector: Array) -> Array:
        """Return what this process's thread sends, given the process's part of a vector."""

    def scatter_vector(self, whole: Array | None, size: int, to_device: bool = False) -> Tensor:
        """Invert ``collect``. A process without a thread passes None."""


class RoundMeetings(Protocol):
    """Brings the replicas to the same round, after the process group has met."""

    def reach_common_round(self) -> None:
        """Apply the rounds that have all updates from before the meeting."""

    def wait_for_end(self) -> None:
        """Take part without updates until all replicas have ended their loops."""


class Rounds(Protocol):
    """One replica's rounds. All its processes must make each call.

    Attributes:
        replicas: Their number.
        index: This one's.
        mailbox: What the script shares with the thread.
        free_s: When the script last stopped waiting for the rounds.
    """

    replicas: int
    index: int
    mailbox: RoundMailbox
    free_s: float

    @property
    def processes(self) -> ReplicaProcesses:
        """Those of this replica."""

    @property
    def meetings(self) -> RoundMeetings:
        """Its meetings with the others."""

    def use_updates(self, updates: Updates) -> None:
        """Take the method's part on the thread, before any other call."""

    @property
    def version(self) -> int:
        """The steps that the script has applied."""

    @property
    def next_round(self) -> int:
        """The number of the round that the next handover can be part of."""

    def count_samples(self, own: int) -> int:
        """Return the replica's samples in a batch, given this process's; 0 if they do not count."""

    def expect_batch(self, has_batch: bool) -> None:
        """Note whether the script begins a batch now."""

    def send_early(self, early: EarlyUpdate | None) -> None:
        """Offer the thread the buckets that are ready, or withdraw the offer. Any thread may."""

    def hand_over(self, handover: Handover, source: UpdateSource | None = None) -> int:
        """Give the thread an update, and return the rounds that the next batch has to wait for."""

    def catch_up(self) -> None:
        """Apply the means that have arrived, unless dealing the batches does that."""

    def wait_for_rounds(self, rounds: int) -> None:
        """Apply the means until that many rounds have ended."""

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Apply the means that have arrived, and further ones until ``is_done`` returns True."""

    def close(self) -> None:
        """End the thread."""


# Returns the rounds whose means a method applies. Every rank must call it.
RoundsOpener = Callable[[RoundMethod], Rounds]
