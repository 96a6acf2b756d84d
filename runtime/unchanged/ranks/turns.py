"""Keeps ranks together that take the same batches, but not at the same time.

A rank waits only if it leads by too much, if it may have left out a step that others have taken,
or to find out whether all ranks have come to the same decision.
"""

from collections.abc import Callable

from offbeat.core.errors import ComputeError
from offbeat.runtime.distributed.comm.ranks import Ranks
from offbeat.runtime.unchanged.ranks.progress import END, MAX_LEAD, Place, ProgressBoard, Stage

LEAD_SHARE = 1 / 4  # of the steps so far, which a model that is saved early may lack on a rank
END_SHARE = 1 / 2  # of an epoch's remaining steps, so that it does not end on one rank's data
REPORTS_PER_LEAD = 4


class Turns:
    """One replica's place among the others. All its processes must make each call.

    Args:
        board: The replicas' progress. In a machine's further processes it has no other replica.
        ranks: Shares the first process's decisions with those.
        max_lead: The steps by which this replica may lead; 0 if the method keeps it in step.
        take_missed_step: Takes a step without a gradient.

    Attributes:
        decisions: How often the processes have shared a decision.
        on_pass: Is called when this process has come to a decision or a collective call.
    """

    def __init__(
        self,
        board: ProgressBoard,
        ranks: Ranks,
        max_lead: int,
        take_missed_step: Callable[[], None],
    ) -> None:
        self._board = board
        self._ranks = ranks
        self._max_lead = min(max_lead, MAX_LEAD)
        self._take_missed_step = take_missed_step
        self._lead = 1
        self._step_batches = 1  # of the last step
        self._unstepped = 0  # the batches since then
        self._may_be_behind = self._is_in_batch = False
        self._has_gap = False  # a step of several batches, in which others may have taken more
        self.decisions = 0
        self.on_pass: Callable[[], None] = lambda: None

    @property
    def place(self) -> Place:
        """Where the script is."""
        return self._board.own.place

    @property
    def has_open_step(self) -> bool:
        """Whether other replicas may have stepped on a batch on which this one has not."""
        return self._unstepped > 0

    @property
    def may_miss_steps(self) -> bool:
        """Whether this replica may have to take a step that only others have taken."""
        return self._may_be_behind or self._has_gap

    def decide(self, *values: float) -> list[float]:
        """Return the largest of each value among this replica's processes."""
        self.decisions += 1
        self.on_pass()
        return self._ranks.find_island_maxima(*values)

    def _move_to(self, place: Place, to_all: bool = False) -> None:
        with self._board.changed:
            self._board.own.place = max(place, self.place)
            self._board.publish(to_all)

    # -- Batches and steps -------------------------------------------------------------------------

    def wait_for_turn(self, steps_left: float) -> None:
        """Before a step, wait while this replica is too far ahead. The epoch has ``steps_left``."""
        if not self._max_lead:
            return
        board = self._board
        limits = self._max_lead, 2 + LEAD_SHARE * board.own.steps, 1 + END_SHARE * steps_left
        self._lead = int(min(limits))
        needed = Place(self.place.batches - self._lead * self._step_batches)
        with board.changed:
            if not board.have_reached(needed):
                board.watch(Place(self.place.batches))
                board.wait(lambda: board.have_reached(needed))

    def begin_batch(self) -> None:
        """Note that the script can take no further step on its earlier batches."""
        self._is_in_batch = True

    def end_batch(self) -> None:
        """Note a backward pass that DDP would have averaged."""
        self._unstepped += 1
        self._may_be_behind, self._is_in_batch = True, False
        batches, calls, _ = self.place
        interval = max(self._lead // REPORTS_PER_LEAD, 1) * self._step_batches
        self._move_to(Place(batches + 1, calls), self._max_lead > 0 and batches % interval == 0)

    def begin_step(self, is_missed: bool) -> None:
        """Note that the first optimiser steps."""
        if is_missed:
            self._unstepped = max(self._unstepped - self._step_batches, 0)
        else:
            self._has_gap |= self._may_be_behind and self._unstepped > 1
            self._may_be_behind = False
            self._step_batches, self._unstepped = max(self._unstepped, 1), 0
        with self._board.changed:
            self._board.begin_step()

    def end_step(self) -> None:
        """Note that the last optimiser has stepped."""
        with self._board.changed:
            self._board.own.is_stepping = False
            self._board.publish()

    def wait_for_step(self, patience_s: float) -> None:
        """Wait until the others have ended this replica's last step. One process may do so."""
        board, own = self._board, self._board.own
        with board.changed:
            board.watch(self.place._replace(stage=self.place.stage + 1))
            board.wait(
                lambda: all(
                    other.steps - other.is_stepping >= own.steps or other.place > own.place
                    for other in board.others.values()
                ),
                patience_s,
            )

    # -- Steps that the others have taken ----------------------------------------------------------

    def _catch_up(self, is_one_enough: bool = False) -> None:
        """Wait for the others to reach this place, and match the steps that they take before it.

        With ``is_one_enough``, the wait also ends once another replica has shown such a step.
        """
        board, place = self._board, self.place

        def is_behind() -> bool:
            taken = (other.count_steps_before(place) for other in board.others.values())
            return max(taken, default=0) > board.own.steps

        def is_done() -> bool:
            self._check_not_awaited()
            return is_behind() or board.have_reached(place)

        while True:
            with board.changed:
                board.watch(place)
                board.wait(is_done)
                has_missed = is_behind()
            if not self.decide(has_missed)[0]:
                return
            self._take_missed_step()
            if is_one_enough:
                return

    def _check_not_awaited(self) -> None:
        """Raise ComputeError if another replica makes a call after this one has ended."""
        if self.place.batches == END:
            for peer, other in self._board.others.items():
                if other.place.calls > self.place.calls:
                    raise ComputeError(
                        f"this rank has ended its training, while worker {peer} makes a further "
                        "collective call. Give all ranks the same batches and the same calls."
                    )

    def settle_dropped_gradient(self) -> None:
        """After this replica has dropped its gradient, take a step if another has taken one."""
        if self._unstepped:
            self._move_to(self.place._replace(stage=Stage.DROPPED_GRADIENT))
            self._catch_up(is_one_enough=True)
            self._may_be_behind, self._unstepped = self._unstepped > 0, 0

    def count_call(self) -> None:
        """Show the others a collective call of all ranks, so that none waits for a decision."""
        batches, calls, _ = self.place
        self._move_to(Place(batches, calls + 1))
        self.on_pass()

    def enter_call(self) -> None:
        """Before a collective call of all ranks, take the steps in which others may be waiting."""
        self.count_call()
        if self.may_miss_steps:
            self._catch_up()
            self._has_gap = False
            self._may_be_behind = not self._is_in_batch and self._unstepped > 0

    def enter_partial_call(self, cannot_step: bool) -> None:
        """Before a call of some ranks, take the others' step if this one's gradient is unusable."""
        stage = Stage.PARTIAL_CALL_IN_BATCH if self._is_in_batch else Stage.PARTIAL_CALL
        self._move_to(self.place._replace(stage=stage))
        if cannot_step and self._unstepped:
            self._catch_up(is_one_enough=True)

    # -- Decisions of all replicas -----------------------------------------------------------------

    def agree(self, stage: Stage, is_needed: bool = True) -> bool:
        """Return whether all replicas call this here, and one of them ``is_needed``.

        If so, they have taken the same steps, and the caller must make a collective call.
        """
        board, place = self._board, self.place._replace(stage=stage)
        if self.place >= place:
            return False
        with board.changed:
            board.own.needs_restart = is_needed
            self._move_to(place)
        self._catch_up()
        with board.changed:
            everyone = board.own, *board.others.values()
            is_elsewhere = any(one.place != place for one in everyone)
            is_needed = any(one.needs_restart for one in everyone)
        is_elsewhere, is_needed = map(bool, self.decide(is_elsewhere, is_needed))
        return is_needed and not is_elsewhere

    def pass_meeting(self) -> None:
        """Count the collective calls that have followed ``agree``."""
        self._may_be_behind, self._has_gap, self._unstepped = False, False, 0
        self.enter_call()

    def end(self) -> None:
        """Wait until all scripts have ended their training, and take the steps that they take."""
        self._move_to(Place(END, self.place.calls), to_all=True)
        self._catch_up()
