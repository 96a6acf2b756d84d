"""The interfaces that hide whether a script runs under torchrun or under ``offbeat launch``.

``torchrun/`` implements them with gloo and the store of ``torch.distributed``. ``peers/``
implements them with ZeroMQ, between machines that may join and leave. The interfaces for exchanging
updates are in ``rounds/``.
"""

from collections.abc import Callable, Generator, Iterable, Sequence, Set
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from torch import Tensor
from torch.optim import Optimizer

from offbeat.runtime.distributed.checks.monitor import ScriptMonitor
from offbeat.runtime.distributed.comm.status import RankStatus
from offbeat.runtime.distributed.data.feeds import Feed
from offbeat.runtime.distributed.loop.meetings import Meetings
from offbeat.runtime.distributed.reporting.progress import Progress
from offbeat.runtime.distributed.settings import Setup
from offbeat.runtime.distributed.steppers.base import Stepper

Scope = Callable[[], AbstractContextManager[None]]
Shares = Generator[list[int]]


class StepRequest(NamedTuple):
    """What a script asks for in a step of the run.

    Attributes:
        loader: The source of the batches.
        size: The number of batches that the script accumulates for one optimiser step.
        is_divided: Whether ``balance`` may give this rank more or fewer batches than ``size``.
        is_equal: Whether every rank must get exactly one share, so that the script may make
            collective calls.
    """

    loader: Iterable[Any]
    size: int
    is_divided: bool
    is_equal: bool


class Deal(NamedTuple):
    """The batches that one rank gets in a step of the run.

    Attributes:
        feed: Fetches the loader's batch for a *slot*, which is a batch's number.
        shares: Yields the slots for each optimiser step. If this is the run's last step, it sets
            ``should_stop`` before it ends.
        is_lock_step: Whether the step counts as complete even if the script breaks out of it.
    """

    feed: Feed
    shares: Shares
    is_lock_step: bool


class StepDealer(Protocol):
    """Decides which rank takes which batches."""

    def deal_step(self, request: StepRequest) -> Deal:
        """Begin the next step of the run. Every rank must call it."""

    def move_feed(self, loader: Iterable[Any], samples: int, keeps_saved: bool) -> None:
        """Continue a ``SharedBatchSampler`` after the number of ``samples`` that a trainer counted.

        With ``keeps_saved``, the exact position from a checkpoint takes precedence.
        """

    def note_early_batch(self, feed: Feed, batch: object) -> None:
        """See one of the first two batches that this rank has fetched."""

    def check_step(self, warns: bool) -> None:
        """Raise ConfigError if the optimiser must not step here.

        With ``warns``, also log a warning if the loop is written in a way that makes it slow.
        """

    def restore(self) -> None:
        """Continue from a position that has just been loaded, after a meeting."""


class Team(Protocol):
    """A script's or trainer's access to the other replicas, for everything except updates.

    Attributes:
        names: The names under which the run's records list the replicas' statuses.
        default_log: Whether the launcher has asked for records, even if the script does not.
        on_leave: Functions to call if this replica leaves without ``close``. Their argument is
            whether the run has ended.
    """

    names: list[str]
    default_log: bool
    on_leave: list[Callable[[bool], None]]

    def get_place(self) -> tuple[int, int]:
        """Return this process's rank among the processes of all machines, and their number."""

    @property
    def is_main(self) -> bool:
        """Whether this is the one live process that saves and logs."""

    def join(self, may_jump: bool) -> bool:
        """Join the other replicas if not done yet, and return whether that changed anything.

        With ``may_jump``, the script continues at the step that the other replicas have reached.
        """

    def check_present(self) -> None:
        """Raise SystemExit if this replica has left the run."""

    def explain_final_stop(self) -> None:
        """Log what a plain ``request_stop()`` means for a later launch, if it means anything."""

    @property
    def has_joined(self) -> bool:
        """Whether it is too late to load a state or to register an object."""

    @property
    def is_behind(self) -> bool:
        """Whether the script is passing through steps that other replicas have already taken."""

    def publish(self, may_wait: bool) -> None:
        """Send this rank's status to the other ranks.

        With ``may_wait``, the status is routine, and may be postponed if the store is slow.
        """

    def read_statuses(self) -> list[RankStatus]:
        """Return the latest status for each of the ``names``."""

    def read_progress(self) -> Progress:
        """Return the run's progress for its records. Any thread may call this."""

    def place_log(self, folder: Path | None, metrics: str) -> tuple[Path | None, str]:
        """Return the log folder and the metrics address to use, given the script's choices."""

    def vote(self, requests: Set[str]) -> list[set[str]]:
        """Return each live rank's requests at this place of the script. All ranks must call this.

        Only a rank with a request waits for the other ranks. A rank without one gets an empty list.
        """

    def gather_bytes(self, data: bytes) -> list[bytes]:
        """Return each live rank's ``data``, in the order of the ranks. All ranks must call this."""

    def average_buffers(self, buffers: Sequence[Tensor], mean_step: float = 0.0) -> None:
        """After a meeting, average ``buffers`` in place with replicas outside the process group.

        Their weights follow from each replica's ``BufferAge.mean_step``.
        """

    def claim_write(
        self, folder: Path, show_mean: Scope = nullcontext
    ) -> AbstractContextManager[bool]:
        """Return a context that yields whether this machine writes to ``folder``.

        It is for files that all machines would write alike, and all ranks must enter it. A machine
        that writes for other machines does so within ``show_mean``, and has finished after the
        block.
        """

    def describe_path(self, setup: Setup) -> tuple[str, int]:
        """Return the transport's name for the log, and the number of ranks that it connects."""

    def needs_shared_steps(self, owner: str, is_unequal: bool, lock_step: bool) -> bool:
        """Return whether the dealer must drive the loop of the trainer that is called ``owner``."""

    def select_copied(self, objects: dict[str, object]) -> dict[str, object]:
        """Return those of a trainer's ``objects`` that another replica may have to copy."""

    def count_shares_per_step(self, shares: float, steps: int) -> float:
        """Return the shares per step of the run, if the ranks report ``shares`` in ``steps``."""


class Backend(Protocol):
    """Creates one replica's stepper, dealer and team for a launcher.

    The static methods are called before a replica exists.
    """

    @staticmethod
    def adapt_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> Setup:
        """Adapt ``setup`` to a replica with this many ``processes``, or raise ConfigError."""

    @staticmethod
    def count_replicas(in_group: int) -> int:
        """Return the number of replicas in the run, if the process group has ``in_group``."""

    @staticmethod
    def count_replica_processes() -> int:
        """Return the fewest processes that hold one model together, as by DDP."""

    @staticmethod
    def prepare_trainer(confine_to_machine: Callable[[], None]) -> None:
        """Call ``confine_to_machine`` if a trainer's process group is not the whole run."""

    @staticmethod
    def check_lock_step(owner: str, reason: str) -> None:
        """Raise ConfigError if the trainer ``owner`` cannot fall back to its own loop.

        ``reason`` explains why it would have to.
        """

    def make_stepper(self, optimizer: Optimizer | None) -> Stepper:
        """Return the method's stepper for the user's optimiser. Every rank must call this."""

    def open_dealer(
        self, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> StepDealer:
        """Return the dealer of the loop. Every rank must call it."""

    def open_team(self, meetings: Meetings, monitor: ScriptMonitor) -> Team:
        """Return this replica's view of the others. Every rank must call it."""
