"""All that differs between the launchers. Nothing above these interfaces asks which one it has.

``torchrun/`` implements them with gloo and the store of ``torch.distributed``, and ``peers/`` with
ZeroMQ between machines that come and go. ``rounds/`` has the interfaces of the exchange.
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
Shares = Generator[list[int], None, None]


class StepRequest(NamedTuple):
    """What a script asks for in a step of the run.

    Attributes:
        loader: Its batches.
        size: Those that it accumulates for one step of the optimiser.
        is_divided: Whether ``balance`` may give it more or fewer.
        is_equal: Whether every rank must get one share, so that it may make collective calls.
    """

    loader: Iterable[Any]
    size: int
    is_divided: bool
    is_equal: bool


class Deal(NamedTuple):
    """A rank's part in a step of the run.

    Attributes:
        feed: That of the loader.
        shares: Yields the feed's slots for each step of the optimiser. At its end it has set
            ``should_stop`` if this was the last step.
        is_lock_step: Whether the step is complete also if the script leaves its loop.
    """

    feed: Feed
    shares: Shares
    is_lock_step: bool


class StepDealer(Protocol):
    """Decides which rank takes which batches."""

    def deal_step(self, request: StepRequest) -> Deal:
        """Begin the next step of the run. Every rank must call it."""

    def move_feed(self, loader: Iterable[Any], samples: int, keeps_saved: bool) -> None:
        """Continue a ``SharedBatchSampler`` after that many ``samples``, as a trainer counts them.

        If it ``keeps_saved``, the exact position of a checkpoint comes first.
        """

    def check_step(self, warns: bool) -> None:
        """Raise ConfigError if the optimiser must not step here. It ``warns`` of a slow loop."""

    def restore(self) -> None:
        """Continue from a position that has just been loaded, after a meeting."""


class Team(Protocol):
    """All that a script or a trainer asks of the other replicas, apart from their updates.

    Attributes:
        names: Those under which the run's records list their statuses.
        default_log: Whether the launcher has asked for records, whatever the script does.
        on_leave: Functions to call if this replica leaves without ``close``, with whether the run
            has ended.
    """

    names: list[str]
    default_log: bool
    on_leave: list[Callable[[bool], None]]

    def get_place(self) -> tuple[int, int]:
        """Return this process's rank among those of all machines, and their number."""

    def join(self, may_jump: bool) -> bool:
        """Join the others unless it has, and return whether that has changed anything.

        If it ``may_jump``, the script continues at the step that they have reached.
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
        """Whether the script passes through steps that the others have already taken."""

    def publish(self, may_wait: bool) -> None:
        """Show the others this rank's status. Routine news ``may_wait`` for a slow store."""

    def read_statuses(self) -> list[RankStatus]:
        """Return the latest status for each of the ``names``."""

    def read_progress(self) -> Progress:
        """Return what the run's records get. Any thread may call it."""

    def place_log(self, folder: Path | None, metrics: str) -> tuple[Path | None, str]:
        """Return the records' folder and address, given those that the script has named."""

    def vote(self, requests: Set[str]) -> list[set[str]]:
        """Return the requests of each live rank at this place of the script. All must call it.

        Only a rank with a request waits for the others. One without gets an empty list.
        """

    def average_buffers(self, buffers: Sequence[Tensor]) -> None:
        """After a meeting, replace them by their means over replicas beyond the process group."""

    def claim_write(
        self, folder: Path, show_mean: Scope = nullcontext
    ) -> AbstractContextManager[bool]:
        """Return a block that says whether this machine writes what all would put into ``folder``.

        All must enter it. A machine that writes for others does so within ``show_mean``, and has
        finished after the block.
        """

    def describe_path(self, setup: Setup) -> tuple[str, int]:
        """Return for the log what carries the updates, and between how many ranks."""

    def needs_shared_steps(self, owner: str, is_unequal: bool, lock_step: bool) -> bool:
        """Return whether the dealer must drive the loop of the trainer that is called ``owner``."""

    def select_copied(self, objects: dict[str, object]) -> dict[str, object]:
        """Return those of a trainer's ``objects`` that another replica may have to copy."""

    def count_shares_per_step(self, shares: float, steps: int) -> float:
        """Return the shares in a step, if the ranks have reported so many in so many ``steps``."""


class Backend(Protocol):
    """One replica's back end. The static methods are for the time before there is a replica."""

    @staticmethod
    def adapt_setup(setup: Setup, optimizer: Optimizer | None, processes: int) -> Setup:
        """Return the setup as it runs a replica of so many ``processes``, or raise ConfigError."""

    @staticmethod
    def count_replicas(in_group: int) -> int:
        """Return those of the whole run, given those that the process group has."""

    @staticmethod
    def count_replica_processes() -> int:
        """Return the fewest processes that hold one model together, as by DDP."""

    @staticmethod
    def prepare_trainer(confine_to_machine: Callable[[], None]) -> None:
        """Call the function if a trainer must not take its process group for the whole run."""

    @staticmethod
    def check_lock_step(owner: str, reason: str) -> None:
        """Raise ConfigError if a trainer cannot fall back to its own loop, for that ``reason``."""

    def make_stepper(self, optimizer: Optimizer | None) -> Stepper:
        """Return the stepper of the method, on the user's optimiser. Every rank must call it."""

    def open_dealer(
        self, stepper: Stepper, meetings: Meetings, monitor: ScriptMonitor
    ) -> StepDealer:
        """Return the dealer of the loop. Every rank must call it."""

    def open_team(self, meetings: Meetings, monitor: ScriptMonitor) -> Team:
        """Return this replica's view of the others. Every rank must call it."""
