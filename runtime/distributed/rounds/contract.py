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


class Rounds(Protocol):
    """One replica's rounds. All its processes must make each call.

    Attributes:
        replicas: Their number.
        index: This one's.
        weight: That of its batches among those of the other replicas.
        shapes: Those of the tensors in what ``collect`` returns for the whole model.
        dtype: The type of such a vector.
        carries_edits: Whether replaced weights reach the others. Otherwise they count as a fault.
        mailbox: What the script shares with the thread.
        free_s: When the script last stopped waiting for the rounds.
    """

    replicas: int
    index: int
    weight: int
    shapes: list[tuple[int, ...]]
    dtype: np.dtype
    carries_edits: bool
    mailbox: RoundMailbox
    free_s: float

    def use_updates(self, updates: Updates) -> None:
        """Take the method's part on the thread, before any other call."""

    @property
    def version(self) -> int:
        """The steps that the script has applied."""

    @property
    def next_round(self) -> int:
        """The number of the round that the next handover can be part of."""

    def follow_clock(self, follows: bool) -> None:
        """Specify whether rounds have deadlines. Otherwise they wait for every replica."""

    def find_maxima(self, *values: float) -> list[float]:
        """Return the largest of each value among this replica's processes."""

    def count_samples(self, own: int) -> int:
        """Return the replica's samples in a batch, given this process's; 0 if they do not count."""

    def expect_batch(self, has_batch: bool) -> None:
        """Note whether the script begins a batch now."""

    def collect(self, vector: Array) -> Array:
        """Return what this process's thread sends, given the process's part of a vector."""

    def distribute(self, whole: Array | None) -> Tensor:
        """Invert ``collect``."""

    def send_early(self, early: EarlyUpdate | None) -> None:
        """Offer the thread the buckets that are ready, or withdraw the offer. Any thread may."""

    def hand_over(self, handover: Handover, source: UpdateSource | None = None) -> int:
        """Give the thread an update, and return the rounds that the next batch has to wait for."""

    def report_edit(self) -> None:
        """Note in place of an update that weights were replaced, if it does not carry edits."""

    def hurry(self) -> None:
        """Ask late replicas to join the rounds that this one has entered, or has an update for."""

    def catch_up(self) -> None:
        """Apply the means that have arrived, unless dealing the batches does that."""

    def wait_for_rounds(self, rounds: int) -> None:
        """Apply the means until that many rounds have ended."""

    def wait_until(self, is_done: Callable[[], bool]) -> None:
        """Apply the means that have arrived, and further ones until ``is_done`` returns True."""

    def apply_alone(self, is_done: Callable[[], bool]) -> None:
        """Apply means until ``is_done`` returns True, without the replica's other processes."""

    def begin_meeting(self) -> None:
        """Note that the script waits for the other replicas."""

    def poll_meeting(self) -> None:
        """Use the time of that wait."""

    def finish_meeting(self) -> None:
        """Apply the rounds that have all updates from before the meeting."""

    def check_model(self, is_comparable: bool) -> None:
        """After a meeting, raise ConfigError if the models differ and cannot be repaired."""

    def copy_errors(self) -> list[Any] | None:
        """Return the rounding errors of the all-reduce for each layout, if they can be saved."""

    def restore_errors(self, errors: Sequence[Any] | None) -> None:
        """Load what ``copy_errors`` returned, after a meeting."""

    def finish(self) -> None:
        """Take part without updates until all replicas have ended their loops."""

    def close(self) -> None:
        """End the thread."""


class RoundsBackend(Protocol):
    """What a stepper needs of its back end.

    Attributes:
        replica_names: How the log calls each replica.
        index: This one's.
        spans_replicas: Whether the process group reaches them all. Otherwise only rounds do.
    """

    replica_names: list[str]
    index: int
    spans_replicas: bool

    def open_rounds(self, method: RoundMethod) -> Rounds:
        """Return the rounds whose means ``method`` applies. Every rank must call it."""
