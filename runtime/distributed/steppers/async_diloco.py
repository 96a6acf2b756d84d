"""The script's side of "async-diloco", whose rounds end by the clock and wait for no script.

At the end of a step, the script applies the means that have arrived. If the round's time is up, it
also hands its update to the round thread. If the script is late, the thread joins the round without
an update. The script later *follows* that round: it takes the round's outer step, and keeps its own
local steps on top.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto

import numpy as np
import torch
from torch import Tensor

from offbeat.core import clock
from offbeat.core.state import Tree, load_state
from offbeat.runtime.allreduce.outer_round import Result, Update
from offbeat.runtime.allreduce.pacing import REPORT_FIELDS
from offbeat.runtime.distributed.model.fragments import InPlaceFragment
from offbeat.runtime.distributed.rounds.contract import RoundMethod, RoundsOpener, UpdateSource
from offbeat.runtime.distributed.rounds.mailbox import Handover
from offbeat.runtime.distributed.rounds.outer_updates import (
    FRAGMENT_STEPS,
    REPLICA_WEIGHT,
    OuterDetail,
    OuterPayload,
    OuterUpdates,
)
from offbeat.runtime.distributed.rounds.updates import HandedTransfer
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.state.state_dicts import Entry, convert_to_tensors
from offbeat.runtime.distributed.steppers.outer import OuterStepper
from offbeat.runtime.distributed.steppers.round_averager import RoundAverager
from offbeat.runtime.experiment.training import has_outer_rounds
from offbeat.runtime.gossip.node.network import Network

# After this share of the next round's local steps, a rank asks late ranks to join without updates.
REQUEST_SHARE = 0.25
GRACE_STEPS = 2  # a script may miss its deadline by this many steps of the fastest rank


class Access(Enum):
    """What the stepper may do with the model's parameters while it applies a mean."""

    READ = auto()  # read the local steps from them first, and write the new model afterwards
    WRITE = auto()  # only write afterwards, because another process of the replica could not read
    NONE = auto()  # nothing, because they may be in use or have other weights swapped in


class AsyncDiLoCoStepper(OuterStepper, RoundMethod[OuterDetail]):
    """Takes local steps for "async-diloco", while the round thread averages the updates.

    ``torchrun/steppers.py`` and ``peers/methods/diloco.py`` each complete it with a subclass.
    """

    def __init__(
        self,
        context: ReplicaContext,
        open_rounds: RoundsOpener,
        remote: RoundAverager | None = None,
    ) -> None:
        from offbeat.algorithms.gossip.async_diloco import OuterRounds

        setup = context.setup
        method = setup.method
        assert has_outer_rounds(method)
        self.rounds = rounds = open_rounds(self)
        self._processes = rounds.processes
        network = Network(setup.network_settings)
        network.release_start()
        exact = OuterRounds(
            method.outer,
            "identity",  # the round thread compresses
            warmup_steps=method.warmup_steps,
            max_delay=method.max_delay,
            carry=method.carry,
            weights=method.weights,
        )
        self._transfer = HandedTransfer()
        super().__init__(context, network, exact, self._transfer, remote)
        shapes = [fragment.list_shapes() for fragment in self._fragments]
        self._updates = OuterUpdates(
            method,
            setup.seed,
            rounds.index,
            shapes if len(shapes) > 1 else [self._processes.shapes],
            self._processes.dtype,
            None if remote is None else remote.connect(rounds, setup),
        )
        rounds.use_updates(self._updates)
        self._access = Access.READ
        self._is_in_step = False
        self._is_replaced = False  # whether the script has given up its local steps, before the end
        self._has_edit = False  # whether the next round has to wait for the script's new weights
        self._speeds: dict[int, float] = {}  # the batches per second of each other replica

    def start(self) -> None:
        super().start()
        self._unsent_fragments = set(range(len(self._fragments)))  # in this pass over the model
        self._has_checked_edits = False  # since the last step
        self._is_restored = False

    # -- Local steps -----------------------------------------------------------------------------

    def follow_clock(self, follows: bool) -> None:
        super().follow_clock(follows)
        self._set_deadline()

    @property
    def _fastest_step_s(self) -> float:
        """The step time of the fastest rank, or of this rank until the others' are known."""
        return self.pacer.fastest_step_s or min(self.pacer.durations_s, default=0.0)

    def _set_deadline(self) -> None:
        """Set the time until which the round thread waits for the script's next update."""
        step_s = self._fastest_step_s
        left_s = self.pacer.left_s
        if self.pacer.is_sending:  # the next update is due a whole round later
            left_s += self._setup.round_steps * step_s
        self._updates.due_s = math.inf if self._has_edit else clock.read_s() + max(left_s, 0.0)
        self._updates.grace_s = GRACE_STEPS * step_s

    def expect_step(self, has_batch: bool) -> None:
        self.rounds.expect_batch(has_batch)

    def begin_step(self) -> None:
        self._check_not_failed()
        self.adopt_initial_weights()
        self._check_edits()
        self._is_in_step = True

    def _check_edits(self) -> None:
        """Check once per step whether the script has changed the weights.

        A clamp after every step then still counts as a part of training.
        """
        if not self._has_checked_edits or self.anchors.detector.has_changed():
            self.anchors.detector.begin_step()
        self._has_checked_edits = True

    def end_step(self) -> None:
        seconds, is_held = self._processes.find_maxima(self._timer.end_step(), self._is_held)
        self._count_step(seconds)
        ends_round = not self._follows_clock and self._count_round_steps() == 0

        def may_continue() -> bool:
            needs_mean = ends_round or self.pacer.must_wait
            return not (self.pacer.is_sending and needs_mean)

        self._apply_means(may_continue, Access.WRITE if is_held else Access.READ)
        if self.pacer.is_sending:
            self._hurry_if_due()
        elif ends_round or self._is_time_up():
            self._send(self._unsent_fragments)
            self._hurry_if_due()
        self._set_deadline()
        self.anchors.detector.end_step()
        self._is_in_step = self._has_checked_edits = False

    def _is_time_up(self) -> bool:
        """Return whether the clock makes an update due in any process of this replica."""
        if not self._follows_clock:
            return False
        (should_send,) = self._processes.find_maxima(self.pacer.should_send)
        return bool(should_send)

    def _hurry_if_due(self) -> None:
        """Ask late ranks to join the round without an update, once it has waited long enough.

        With equal weights a round needs the slow ranks' steps, so it waits as long as it may.
        """
        patience = REQUEST_SHARE * self._setup.round_steps - GRACE_STEPS
        if self._method.weights == "steps" and self.pacer.steps >= patience:
            self.hurry()

    # -- Sending ---------------------------------------------------------------------------------

    @contextmanager
    def _lending_parameters(self) -> Iterator[None]:
        if not self._is_in_step:
            self._check_edits()
        with super()._lending_parameters():
            yield
        if not self._is_in_step:
            self.anchors.detector.end_step()

    def _choose_fragment(self, candidates: set[int]) -> int:
        """Return the index of the fragment whose turn comes first among the ``candidates``."""
        if (count := len(self._fragments)) == 1:
            return 0
        number = int(self._processes.find_maxima(self.rounds.next_round)[0])
        if not self._follows_clock:  # all ranks send in every round
            return number % count
        return min(candidates, key=lambda index: (index - number) % count)

    def _send(self, candidates: set[int]) -> None:
        """Hand over the update of one fragment among the ``candidates``."""
        index = self._choose_fragment(candidates)
        remaining = self._unsent_fragments - {index}
        self._unsent_fragments = remaining or set(range(len(self._fragments)))
        if not self._follows_clock:
            self._connection.exchanges.count_exchange()
        self.round.select(index)
        with self._lending_parameters():
            steps, weight = self.round.describe_update()
            self.round.send()
        self._hand_over(self._transfer.take_update(), index, steps, weight)

    def _hand_over(self, update: Update, index: int, steps: int, weight: float) -> None:
        report = [*update.reports[self._index].tolist(), steps, self._processes.weight]
        payload = OuterPayload(np.asarray(self._processes.collect(update.values)), report, index)
        edits, frozen = self.anchors.take_edits(self._fragments), sorted(self.anchors.frozen)
        anchors = [
            piece
            for fragment in self._fragments
            for piece in torch.from_numpy(fragment.vectors.anchor).split(self._list_sizes(fragment))
        ]
        source = UpdateSource(
            update.values,
            model=anchors,
            local_steps=steps,
            weight=weight,
            is_partial=bool(self._list_unsent()),
        )
        self.rounds.hand_over(Handover(payload, edits, frozen), source)

    def _list_sizes(self, fragment: InPlaceFragment) -> list[int]:
        if len(self._fragments) == 1:  # then empty shards have a piece too
            return self._parameters.sizes
        return [segment.size for segment in fragment.segments]

    def _list_unsent(self) -> set[int]:
        """Return the indices of the fragments whose latest local steps are in no update yet."""
        pairs = enumerate(self._fragments)
        return {index for index, fragment in pairs if fragment.steps + fragment.unread_steps}

    def _join_round(self) -> None:
        self._apply_means(lambda: not self.pacer.is_sending, self._access)
        self._send(self._unsent_fragments)
        self._apply_means(lambda: not self.pacer.is_sending, self._access)

    def _relay_round(self) -> None:
        self._connection.exchanges.count_exchange()
        self.rounds.hand_over(Handover())

    # -- Applying --------------------------------------------------------------------------------

    @contextmanager
    def _accessing(self, access: Access) -> Iterator[None]:
        before, self._access = self._access, access
        try:
            yield
        finally:
            self._access = before

    def _apply_means(self, is_done: Callable[[], bool], access: Access) -> None:
        with self._accessing(access):
            self.rounds.wait_until(is_done)
            self.finish_means()

    def apply_mean(self, mean: Tensor | None, detail: OuterDetail) -> None:
        """Adopt the edited weights that came with the round, and then take the outer step."""
        self._check_not_failed()
        if detail.edits:
            self._hold_parameters()
            self.anchors.adopt_edits(self._fragments, detail.edits)
        if mean is None:
            return
        empty = [0.0] * (REPLICA_WEIGHT + 1)
        table = np.array([report or empty for report in detail.reports.values()])
        steps = table[:, FRAGMENT_STEPS].mean(keepdims=True)
        result = Result(mean.numpy(), [steps], table[:, :REPORT_FIELDS])
        self.round.select(detail.fragment)
        self._apply_result(result, is_own=bool(detail.reports[self.rounds.index]))
        self.anchors.stop_frozen(self._fragments, detail.frozen)
        self._update_speeds(dict(zip(detail.reports, table.tolist(), strict=True)))
        if self._access is not Access.NONE:  # else the script is no nearer to its next update
            self._set_deadline()

    def _update_speeds(self, reports: dict[int, list[float]]) -> None:
        """Estimate the other replicas' speeds. A replica without a step time counts half."""
        speeds = {}
        for node, report in reports.items():
            if node == self.rounds.index:
                continue
            if step_s := report[1]:
                speeds[node] = report[REPLICA_WEIGHT] / step_s
            else:
                speeds[node] = self._speeds.get(node, 0.0) / 2
        self._speeds = speeds

    def _apply_result(self, result: Result, is_own: bool) -> None:
        """Take a round's outer step. ``is_own`` is whether the round had this rank's update."""
        self._transfer.result = result if is_own else None
        if is_own and self._access is Access.READ:
            with self._lending_parameters():
                self.round.apply()
            return
        self._hold_parameters()
        if is_own:
            with self.pacer.leaving_out(self._unread_steps):
                self.round.apply()
        else:
            self.round.follow(result)

    def finish_means(self) -> None:
        if self._is_held and self._access is not Access.NONE:
            with self._lending_parameters():
                pass  # leaving the block writes the round's model to the parameters

    # -- Meetings --------------------------------------------------------------------------------

    def accept_edits(self, is_replaced: bool) -> None:
        self._is_replaced = is_replaced
        if not is_replaced:
            self._check_edits()
            self.anchors.detector.end_step()

    def settle(self) -> None:
        has_changed, is_held = self._processes.find_maxima(
            self.anchors.detector.has_changed(), self._is_held
        )
        if has_changed:
            self._access = Access.NONE
        elif is_held:
            self._access = Access.WRITE
        else:
            self._access = Access.READ
        if not self._follows_clock:
            self._apply_means(lambda: not self.pacer.is_sending, self._access)

    def finish_meeting(self) -> None:
        if self._follows_clock:
            self.rounds.meetings.reach_common_round()
        else:
            self.rounds.catch_up()
        self.finish_means()
        self._access, self._has_edit = Access.READ, False

    def discard_messages(self) -> None:
        (has_changed,) = self._processes.find_maxima(self.anchors.detector.has_changed())
        with self._accessing(Access.NONE if has_changed else Access.READ):
            self.rounds.meetings.wait_for_end()

    def close(self) -> None:
        self.rounds.close()
        super().close()

    # -- States ----------------------------------------------------------------------------------

    def _dump_tree(self) -> Tree:
        """Return the state in ``DiLoCoStepper``'s format, so that either stepper can load it."""
        return self._dump_round() | {"means": None}

    def state(self) -> Entry:
        return {"node": convert_to_tensors(self._dump_tree()), "anchors": self.anchors.state()}

    def restore(self, state: Entry) -> None:
        tree = self._restore_round(state)
        self._is_restored = True
        self.anchors.flag_unequal()
        for index, fragment in enumerate(self._fragments):
            self._updates.errors[index], fragment.vectors.error = fragment.vectors.error, None
        if (means := load_state(None, tree["means"])) is not None:  # it was saved in mid-round
            with self._accessing(Access.NONE):
                self._apply_result(Result.from_means(means, REPORT_FIELDS), is_own=True)
