"""The steppers that use the round thread under torchrun, where all ranks stay for the whole run.

They request rounds through the store, use the wait of a meeting, and save their rounding errors.
"""

from copy import deepcopy

from offbeat.core.state import Tree, dump_state, load_state
from offbeat.runtime.distributed.comm.transfer import name_errors
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.state.state_dicts import AnchorState, Entry, convert_to_tensors
from offbeat.runtime.distributed.steppers.asgrad import AsGradStepper
from offbeat.runtime.distributed.steppers.async_all_reduce import AsyncAllReduceStepper
from offbeat.runtime.distributed.steppers.async_diloco import Access, AsyncDiLoCoStepper
from offbeat.runtime.distributed.steppers.delayed_nesterov import DelayedNesterovStepper
from offbeat.runtime.distributed.steppers.late_gradients import LateGradientStepper
from offbeat.runtime.distributed.torchrun.rounds import StoreRounds


class StoreLateGradientStepper(LateGradientStepper):
    """Adds torchrun's requests and meetings to a ``LateGradientStepper``. List it as first base."""

    rounds: StoreRounds

    def follow_clock(self, follows: bool) -> None:
        super().follow_clock(follows)
        self.rounds.follow_clock(follows)

    def hurry(self) -> None:
        self.rounds.hurry()

    def settle(self) -> None:
        super().settle()
        self.rounds.meetings.begin()

    def poll_meeting(self) -> None:
        self.rounds.meetings.poll()

    def check_model(self) -> None:
        """Leave out weights that are swapped in: each rank's moving average is its own."""
        self.rounds.meetings.check_model(self._setup.keeps_copies_equal and not self._is_edited())


class StoreGradientStepper(StoreLateGradientStepper, AsyncAllReduceStepper):
    """Takes the steps of "async-allreduce" under torchrun, and saves its rounding errors."""

    def state(self) -> Entry:
        errors = self.rounds.copy_errors()
        return {"errors": None if errors is None else errors[0]}

    def restore(self, state: Entry) -> None:
        self.rounds.restore_errors([state.get("errors")])
        super().restore(state)


class StoreAsGradStepper(StoreLateGradientStepper, AsGradStepper):
    """Takes the steps of AsGrad's methods under torchrun."""

    def wait_for_job(self, seconds: float) -> None:
        self.rounds.wait_briefly(seconds)
        self.rounds.catch_up()


class StoreNesterovStepper(DelayedNesterovStepper):
    """Takes the steps of delayed Nesterov under torchrun, and saves its rounding errors."""

    rounds: StoreRounds

    def follow_clock(self, follows: bool) -> None:
        super().follow_clock(follows)
        self.rounds.follow_clock(follows)

    def hurry(self) -> None:
        self.rounds.hurry()

    def settle(self) -> None:
        super().settle()
        self.rounds.meetings.begin()

    def poll_meeting(self) -> None:
        self.rounds.meetings.poll()

    def check_model(self) -> None:
        self.rounds.meetings.check_model(is_comparable=not self._is_swapped)

    def state(self) -> Entry:
        return super().state() | {"errors": self.rounds.copy_errors()}

    def restore(self, state: Entry) -> None:
        super().restore(state)
        self._updates.corrects_drift = self._drift is not None  # no round is under way
        self.rounds.restore_errors(None if self._has_dropped_controls else state.get("errors"))


class StoreDiLoCoStepper(AsyncDiLoCoStepper):
    """Takes the steps of "async-diloco" under torchrun. Replaced weights reach the other ranks."""

    rounds: StoreRounds

    def start(self) -> None:
        super().start()
        self._has_met = True  # whether the script has taken no step since all ranks met
        self._may_save = True  # whether it can also save without another meeting
        self._met_state: tuple[Tree, AnchorState] | None = None  # if the round has moved on since

    def follow_clock(self, follows: bool) -> None:
        self.rounds.follow_clock(follows)
        super().follow_clock(follows)

    def expect_step(self, has_batch: bool) -> None:
        """Let the round wait for an edit after a meeting, so that all ranks send it together."""
        self._may_save = False
        super().expect_step(has_batch)
        if has_batch and self._has_met:
            self._has_edit = self._processes.find_maxima(self.anchors.has_changed())[0] > 0
            self._set_deadline()

    def begin_step(self) -> None:
        super().begin_step()
        self._has_met, self._met_state = False, None
        if self._has_edit:
            self._has_edit = False
            with self._accessing(Access.NONE):  # so that an island's ranks reset the same anchors
                self.rounds.catch_up()
            self._reset_changed()
            edits, frozen = self.anchors.take_edits(self._fragments), sorted(self.anchors.frozen)
            self.rounds.hand_over(Handover(None, edits, frozen))
            self._set_deadline()
        elif self._parameters.device.type == "cpu" and not self._connection.ranks.is_in_island:
            self._reset_changed()  # a GPU is asked only once per round

    def hurry(self) -> None:
        if self._follows_clock:
            self.rounds.hurry()

    def make_room(self) -> None:
        if not self.rounds.mailbox.is_full:
            return
        if self._has_met and self._may_save and self._met_state is None:
            self._met_state = deepcopy(self._dump_tree()), self.anchors.state()
        with self._accessing(Access.NONE):
            self.rounds.apply_alone(lambda: not self.rounds.mailbox.is_full)

    def settle(self) -> None:
        super().settle()
        if self._follows_clock:
            self.rounds.meetings.begin()

    def poll_meeting(self) -> None:
        self.rounds.meetings.poll()

    def finish_meeting(self) -> None:
        super().finish_meeting()
        self._has_met = self._may_save = True
        self._met_state = None

    def close(self) -> None:
        self._met_state = None
        super().close()

    def _dump_tree(self) -> Tree:
        tree = super()._dump_tree()
        rounding = self.rounds.copy_errors()
        by_fragment = tree["fragments"] if "fragments" in tree else [tree["vectors"]]
        for index, vectors in enumerate(by_fragment):
            if rounding is not None:
                tree[name_errors(index)] = dump_state(rounding[index])
                vectors["error"] = dump_state(self._updates.errors[index])
        return tree

    def state(self) -> Entry:
        """Wait for its last update, since other ranks may have applied that."""
        if self._met_state is not None:
            tree, anchors = self._met_state
            return {"node": convert_to_tensors(tree), "anchors": anchors}
        with self._accessing(Access.NONE):
            self.rounds.apply_alone(lambda: not self.pacer.is_sending)
        return super().state()

    def _restore_round(self, state: Entry) -> Tree:
        tree = super()._restore_round(state)
        names = map(name_errors, range(len(self._fragments)))
        self.rounds.restore_errors([load_state(None, tree.get(name)) for name in names])
        return tree
