"""What a script tells the driver of ``offbeat launch --fleet``, by a file on its own machine.

Each entry is written at once, so that it outlasts a kill. The driver imports this without torch.
"""

import json
import logging
import math
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from offbeat.core import clock
from offbeat.runtime.distributed.variables import STOP_AFTER_S

if TYPE_CHECKING:
    from offbeat.runtime.distributed.comm.status import RankStatus

log = logging.getLogger("offbeat")

JOURNAL = "journal.jsonl"
START = "start"  # the file exists once all machines are ready
DEADLINE = "deadline"  # a file, so that a restarted script keeps it
START_POLL_S = 0.02
COUNTERS = ("steps", "batches", "updates", "staleness")  # fields of both a status and the records


class JournalEntry(msgspec.Struct, tag=True, array_like=True):
    """Something that has happened at ``time_s`` on the machine's clock."""

    time_s: float


class Opened(JournalEntry):
    """The script has created a ``DistributedOptimizer``, whose counters begin at 0."""

    settings: str  # as in experiment.toml
    host_bytes: int  # a lower bound of the host memory that training its model takes


class Ready(JournalEntry):
    """It waits for the start."""


class Joined(JournalEntry):
    """It has the run's model."""


class Began(JournalEntry):
    """It fetches its first batch, for this step of the run."""

    step: int = 0
    has_own_data: bool = False  # without a SharedBatchSampler


class FirstStep(JournalEntry):
    """Its optimiser is about to take its first step."""

    settings: dict[str, Any]  # further entries of experiment.toml


class Blocked(JournalEntry):
    """It has been waiting for the rounds."""

    since_s: float


class Evaluated(JournalEntry):
    """The script has left ``averaged()``, which it had called at ``since_s``."""

    since_s: float


class RoundEntered(JournalEntry):
    """The machine no longer holds up the round with this key."""

    key: str


class MeanArrived(JournalEntry):
    """The round with this key has brought it values."""

    key: str


class GraphBegan(JournalEntry):
    """Gossip goes on along these edges."""

    edges: str


class Counted(JournalEntry):
    """The status of one of the machine's processes."""

    rank: int
    step: int
    counters: Mapping[str, int]
    recent: Mapping[str, tuple[float, int]]  # the sum and the count of each recorded name
    waited_for: Mapping[str, float] = {}  # with gossip, the seconds for each neighbour
    evaluations: list[tuple[int, str, float, int]] = []  # as in ``RankStatus``


class Summarized(JournalEntry):
    """An unchanged script has ended."""

    details: dict[str, Any]  # further keys of summary.json


class Dropped(JournalEntry):
    """It no longer waits for another ``machine`` of an unchanged script."""

    machine: int
    why: str


class Died(JournalEntry):
    """The script has ended before its run. The driver sets the time."""

    why: str
    is_error: bool = False


AnyEntry = (
    Opened
    | Ready
    | Joined
    | Began
    | FirstStep
    | Blocked
    | Evaluated
    | RoundEntered
    | MeanArrived
    | GraphBegan
    | Counted
    | Summarized
    | Dropped
    | Died
)


def decode_entry(line: bytes) -> AnyEntry:
    """Return the entry in a line, or raise ValueError. Unlike msgspec, ``json`` keeps a NaN."""
    entry: AnyEntry = msgspec.convert(json.loads(line), AnyEntry)
    return entry


class Journal:
    """Does nothing until it is opened. Any thread may call it.

    Attributes:
        has_trained: Whether this process has fetched a batch.
        deadline_s: When the time ends that a study has given the run.
        on_weights: In a study, it receives the model's size, a checksum of its weights, and
            whether training begins with these.
        on_status: In a race on hosts, it receives each status of this process.
        read_weights: Returns that size and that checksum, in the run's first process.
    """

    def __init__(self) -> None:
        self._folder: Path | None = None
        self._rank = 0
        self._has_begun = self._has_warned = False
        self.has_trained = False
        self.deadline_s = math.inf
        self.on_weights: Callable[[int, int, bool], None] | None = None
        self.on_status: Callable[[RankStatus], None] | None = None
        self.read_weights: Callable[[], tuple[int, int]] | None = None

    def open(self, folder: Path, rank: int = 0) -> None:
        """Write to ``folder`` from now on, as the process with this ``rank`` in its machine."""
        self._folder, self._rank, self._has_begun = folder, rank, False

    def note(self, kind: type[JournalEntry], *fields: object) -> None:
        """Add an entry with the current time. The first process speaks for its machine."""
        if self._folder is None or (self._rank and kind is not Counted):
            return
        line = json.dumps(msgspec.to_builtins(kind(clock.read_s(), *fields)))
        try:
            with (self._folder / JOURNAL).open("ab", buffering=0) as file:
                file.write(f"\n{line}\n".encode())  # a kill may have cut the line before it
        except OSError as error:
            if not self._has_warned:
                text = "%s: cannot be written (%s). Training continues, but its records have gaps."
                log.warning(text, self._folder / JOURNAL, error.strerror)
            self._has_warned = True

    def note_batch(self, step: int, has_own_data: bool) -> None:
        """Note that the script is about to fetch a batch."""
        if not self._has_begun:
            self.note_weights(is_first=not self.has_trained)
            self._has_begun = self.has_trained = True
            self.note(Began, step, has_own_data)
            if self._folder is not None and not self._rank and STOP_AFTER_S in os.environ:
                path = self._folder / DEADLINE
                if not path.exists():
                    deadline_s = clock.read_s() + float(os.environ[STOP_AFTER_S])
                    path.write_text(str(deadline_s), encoding="utf-8")
                self.deadline_s = float(path.read_bytes())

    def note_weights(self, is_first: bool = False) -> None:
        """Tell a study which weights the script starts from, or might now save."""
        if self.on_weights is not None and self.read_weights is not None:
            self.on_weights(*self.read_weights(), is_first)

    def note_status(self, status: "RankStatus") -> None:
        """Note how far this process is."""
        if self.on_status is not None:
            self.on_status(status)
        if self._folder is not None:
            counters = {name: getattr(status, name) for name in COUNTERS}
            counters["bytes"] = status.bytes_sent
            recent = {name: row[:2] for name, row in status.records.items()}
            details = recent, status.waited_for, status.evaluations
            self.note(Counted, self._rank, status.run_step, counters, *details)

    def wait_for_start(self) -> None:
        """Wait until the scripts of all machines have come here. The driver says who is missing."""
        self.note(Ready)
        while self._folder is not None and not (self._folder / START).exists():
            time.sleep(START_POLL_S)


journal = Journal()
