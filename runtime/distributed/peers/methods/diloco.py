"""The stepper of "async-diloco" under ``offbeat launch``, whose state a peer can copy."""

import math
from statistics import median
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.runtime.allreduce.outer_round import Update
from offbeat.runtime.distributed.peers.script.rounds import PeerRounds
from offbeat.runtime.distributed.rounds.contract import RoundsOpener
from offbeat.runtime.distributed.rounds.gradient_updates import GradientDetail
from offbeat.runtime.distributed.rounds.outer_updates import OuterDetail
from offbeat.runtime.distributed.state.context import ReplicaContext
from offbeat.runtime.distributed.steppers.anchors import Anchors
from offbeat.runtime.distributed.steppers.async_diloco import AsyncDiLoCoStepper
from offbeat.runtime.distributed.steppers.base import Closure
from offbeat.runtime.distributed.steppers.outer import FIELDS
from offbeat.runtime.distributed.steppers.round_averager import RoundAverager

SHARED_VECTORS = "anchor", "u"


class PeerDiLoCoStepper(AsyncDiLoCoStepper):
    """Takes the steps of "async-diloco" under ``offbeat launch``.

    Its rounds carry no edits, so weights that the script has replaced count as a fault.
    """

    rounds: PeerRounds

    def __init__(
        self, context: ReplicaContext, open_rounds: RoundsOpener, remote: RoundAverager | None
    ) -> None:
        super().__init__(context, open_rounds, remote)
        self._remote = remote
        self._follows_clock = True  # launch has no loop with fixed step counts

    def expect_step(self, has_batch: bool) -> None:
        (self._remote or self.rounds).expect_batch(has_batch)

    def step(self, wrapper: Optimizer, number: int, closure: Closure | None) -> Any:
        optimizers = self._optimizers
        if optimizers.frozen & optimizers.with_gradient:
            raise ConfigError(
                "model: under offbeat launch, async-diloco cannot freeze a parameter that it has "
                "trained, which the outer momentum would still move. Create a new "
                'DistributedOptimizer after freezing, or use "async-allreduce".'
            )
        return super().step(wrapper, number, closure)

    def _reset_changed(self) -> None:
        """Leave the anchors as they are, since ``_hand_over`` reports an edit."""

    def _hand_over(self, update: Update, index: int, steps: int, weight: float) -> None:
        replaced = self.anchors.detector.take_replaced() - self._optimizers.find_foreign()
        if self._processes.find_maxima(bool(replaced))[0]:
            self.rounds.report_edit()
        else:
            super()._hand_over(update, index, steps, weight)

    def apply_mean(self, mean: Tensor | None, detail: OuterDetail | GradientDetail) -> None:
        """Take an outer step, or during the warm-up make the mean the gradient."""
        if isinstance(detail, OuterDetail):
            super().apply_mean(mean, detail)
        else:
            assert self._remote is not None
            self._remote.apply_mean(mean, detail)

    def flush(self) -> None:
        while self._list_unsent() and not self._is_replaced:
            self.rounds.wait_until(lambda: not self.pacer.is_sending)
            if self.pacer.is_sending:  # this replica has left
                return
            if unsent := self._list_unsent():
                self._send(unsent)

    @property
    def can_be_copied(self) -> bool:
        return self._remote is None or self._remote.can_be_copied

    @property
    def applies_means_later(self) -> bool:
        return not self.pacer.is_warming_up

    def read_shared(self) -> dict[str, Any]:
        """Return the rounds so far, and each fragment's anchor and outer momentum."""
        vectors = [
            {name: self._processes.collect(vector) for name, vector in shared.items()}
            for shared in self._list_shared()
        ]
        return {"rounds": self.pacer.rounds, "fragments": vectors}

    def _list_shared(self) -> list[dict[str, Any]]:
        return [
            {name: vector for name in SHARED_VECTORS if (vector := getattr(own, name)) is not None}
            for own in (fragment.vectors for fragment in self._fragments)
        ]

    def load_shared(self, state: dict[str, Any] | None) -> None:
        """Begin from the anchors of a peer or a checkpoint, or else from the parameters."""
        rounds_done, shared = 0, []
        if state is not None:
            rounds_done = state["rounds"]
            shared = [
                {
                    name: self.rounds.processes.distribute(whole).numpy()
                    for name, whole in own.items()
                }
                for own in state["fragments"]
            ]
        elif self._is_restored:
            rounds_done, shared = self.pacer.rounds, self._list_shared()
        self._parameters.reshard()
        self.start()
        self._has_started, self.pacer.rounds = True, rounds_done
        if shared and not self.pacer.is_warming_up:  # in the warm-up, the parameters are the model
            for fragment, vectors in zip(self._fragments, shared, strict=True):
                vars(fragment.vectors).update(vectors, x=vectors["anchor"])
                fragment.write_parameters()
            self.anchors = Anchors(self._parameters, FIELDS, None)
        if state is None:  # the thread has not started yet
            self._updates.errors = [None] * len(self._fragments)
            self._updates.warmup_left = max(self._updates.warmup_left - rounds_done, 0)
        if self._remote is not None:
            self._remote.load_shared(state)

    @property
    def round_share(self) -> float:
        return self.pacer.steps / max(self.estimate_pace()[0], 1) or 1.0

    def estimate_pace(self) -> tuple[int, float | None]:
        pacer, round_steps = self.pacer, self._setup.round_steps
        step_s = median(pacer.durations_s or [pacer.fastest_step_s])
        share = min(pacer.fastest_step_s / step_s, 1.0) if pacer.fastest_step_s else 1.0
        steps = max(math.ceil(share * round_steps), pacer.steps, pacer.sent_steps or 0)
        if not (self._speeds and pacer.durations_s):
            return steps, self._processes.weight * self.rounds.replicas
        return steps, self._processes.weight + step_s * sum(self._speeds.values())
