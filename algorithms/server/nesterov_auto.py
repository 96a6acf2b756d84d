"""Delayed Nesterov with DyLU, in settings that follow from the optimiser and the fleet.

The recursion is that of Liu et al., 2024 (arXiv:2401.09135). Their outer rate of 0.7 and momentum
of 0.9 lengthen the local steps sevenfold, which a rate that was tuned for DistributedDataParallel
does not bear. Here the outer rate is 1, and the momentum lengthens them by n^(1/6) for n workers,
or by n^(1/3) for SGD. These rules are ours, and were chosen on two small problems with n = 8.

If the workers have different data, their local steps drift apart. So unless the data are known to
be shared, the method adds the control variates of SCAFFOLD (Karimireddy et al., 2020,
arXiv:1910.06378) to the gradients, before the local optimiser sees them:

    a local step of worker i uses   g + c - c_i,   where c is the mean of all c_i
    after its job                   c_i <- (c_i + the job's mean g) / 2

That departs from SCAFFOLD in two ways. It derives c_i from the update, which holds only for plain
SGD. And it replaces c_i, where averaging reduces the noise of a short job's gradients.
With SGD the corrected method has no outer momentum, with which it trained worse.
"""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field, fields
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.server.contract import ALGORITHMS, Server, Update, of_local_steps
from offbeat.algorithms.server.local_sgd import Delayed, LocalUpdates, Windows
from offbeat.algorithms.server.method import Method, set_compressor
from offbeat.algorithms.server.outer import DelayedNesterov
from offbeat.core.registry import Positive

MAX_COUNTED_WORKERS = 64
CONTROL_BLEND = 0.5  # the weight of the latest job in a control variate
BALANCED_TOLERANCE = 2.0  # the ratio of step times that whole micro-batches may leave


class PatientLocalUpdates(LocalUpdates):
    """DyLU whose window lasts at least half a job, so that workers out of phase meet again."""

    def find_window_s(self, server: Server, first: bool) -> float:
        seconds = self._step_seconds().values()
        job_s, window_s = server.steps * min(seconds), super().find_window_s(server, first)
        # A worker that cannot keep pace would make every window last its whole length.
        return window_s if max(seconds) > job_s else max(window_s, job_s / 2)


class AutoDelayed(Delayed):
    """The method, whose momentum a run sets by ``fit_momentum``."""

    default_local_steps = 8  # of the fastest worker
    default_work = work_with_optimizer = f"local-steps(steps={default_local_steps})"
    control_blend = CONTROL_BLEND
    schedule: Windows

    def adopt_plan(self, paper: Any, options: Mapping[str, Any]) -> None:
        """Take the windows and the buffer of a ``paper``'s method, which got these ``options``."""
        plan: Windows = paper.schedule
        plan.local = (
            PatientLocalUpdates(options.get("seconds")) if options.get("dylu", True) else None
        )
        self.schedule, self.any_shard, self.rules[0] = plan, plan.any_shard, paper.rules[0]

    @property
    def follows_data(self) -> bool:
        """Whether it corrects the drift if the workers have their own data, and not otherwise."""
        is_decided = self.spec is not None and self.spec.options.get("correct_drift") is not None
        return not (is_decided or self.corrects_drift or self.any_shard)

    def add_correction(self) -> "CorrectedDelayed":
        """Return a new method with these settings and this spec, which corrects the drift."""
        plan = CorrectedWindows(
            **{one.name: vars(self.schedule)[one.name] for one in fields(Windows)}
        )
        plan.local = plan.local and TolerantLocalUpdates(plan.local.known)
        method = CorrectedDelayed.__new__(CorrectedDelayed)
        vars(method).update(deepcopy(vars(self)), schedule=plan)
        return method

    def find_corrected_momentum(self, is_sgd: bool) -> float:
        """Return the outer momentum once the drift is corrected, after ``fit_momentum``."""
        rule = self.rules[0]
        assert isinstance(rule, DelayedNesterov)
        return 0.0 if is_sgd else rule.beta

    def fit_momentum(self, workers: int, is_sgd: bool) -> float:
        """Set and return the outer momentum for so many ``workers`` and their local optimiser."""
        rule = self.rules[0]
        assert isinstance(rule, DelayedNesterov)
        gain = min(workers, MAX_COUNTED_WORKERS) ** (1 / 3 if is_sgd else 1 / 6)
        rule.beta = round(1 - 1 / gain, 2)
        return rule.beta


@dataclass
class TolerantLocalUpdates(PatientLocalUpdates):
    """DyLU in which workers within ``tolerance`` times the fastest step time take all steps."""

    tolerance: float = 1.0

    def _step_seconds(self) -> dict[int, float]:
        seconds = super()._step_seconds()
        limit_s = self.tolerance * min(seconds.values(), default=0.0)
        pace_s = max((step_s for step_s in seconds.values() if step_s <= limit_s), default=0.0)
        return {worker: max(step_s, pace_s) for worker, step_s in seconds.items()}


@dataclass
class CorrectedWindows(Windows):
    """Grace windows whose jobs get c - c_i. In a script, ``steppers/drift.py`` holds those."""

    controls: dict[int, NDArray] = field(default_factory=dict)  # c_i, of workers that have sent one
    absent: list[int] = field(default_factory=list)  # workers whose data c leaves out
    common: NDArray | None = None  # c; None if it is outdated
    job_common: dict[int, NDArray] = field(default_factory=dict)  # c at each job's start

    def add_gradient(self, worker: int, gradient: NDArray) -> None:
        """Update a worker's control variate, given the mean corrected ``gradient [d]`` of a job."""
        change = gradient - self.job_common.pop(worker, 0)  # which is the mean g - c_i
        self.controls[worker] = self.controls.get(worker, 0) + CONTROL_BLEND * change
        self.common = None

    def set_absent(self, worker: int, is_absent: bool) -> None:
        """Record that a worker has left or returned."""
        self.absent = [other for other in self.absent if other != worker] + [worker] * is_absent
        self.common = None

    def _compute_common(self, server: Server) -> NDArray:
        weights = np.ones(server.n) if server.shard_weights is None else server.shard_weights
        present = sorted(set(range(server.n)).difference(self.absent))
        common = np.zeros_like(server.x)
        for worker, share in zip(present, weights[present] / weights[present].sum(), strict=True):
            if worker in self.controls:
                common += float(share) * self.controls[worker]
        return common

    def _assign(self, server: Server, worker: int, since_s: float | None = None) -> None:
        if self.controls:
            if self.common is None:
                self.common = self._compute_common(server)
            self.job_common[worker] = self.common
            server.tell(worker, {"correction": self.common - self.controls.get(worker, 0)})
        super()._assign(server, worker, since_s)


class CorrectedDelayed(AutoDelayed):
    """The method with ``correct_drift``. A result has the update, and then a mean gradient."""

    corrects_drift = own_data = True
    schedule: CorrectedWindows

    def fit_momentum(self, workers: int, is_sgd: bool) -> float:
        return super().fit_momentum(1 if is_sgd else workers, is_sgd)  # one worker has none

    def fit_to_balance(self) -> None:
        """Leave DyLU only the differences in speed that dividing a step cannot remove."""
        if (local := self.schedule.local) is not None:
            self.schedule.local = TolerantLocalUpdates(local.known, tolerance=BALANCED_TOLERANCE)

    def arrive(self, server: Server, update: Update) -> None:
        delta, gradient = update.payload.reshape(2, -1)
        self.schedule.add_gradient(update.worker, gradient)
        self._step(server, update, delta, self.rules)
        self.schedule.arrived(server, update)

    def gone(self, server: Server, worker: int) -> None:
        self.schedule.set_absent(worker, True)

    def joined(self, server: Server, worker: int, lost: int) -> None:
        self.schedule.set_absent(worker, False)
        super().joined(server, worker, lost)


@ALGORITHMS.register("delayed-nesterov-auto")
def delayed_nesterov_auto(
    *, lr: Positive = 1.0, compressor: str | None = None, correct_drift: bool | None = None
) -> Method:
    """Delayed Nesterov with settings that follow from the optimiser and the fleet. Keep DDP's.

    By default the fastest worker takes 8 local steps, and slower ones take fewer.

    Args:
        lr: Outer learning rate.
        compressor: Compresses the updates with error feedback, as "int8" and "int4" do.
        correct_drift: Correct each local gradient for the difference between its worker's data and
            all data, which doubles the messages. By default it does so unless the data are known
            to be shared. With true, a script can also use ``balance="micro-batches"``.
    """
    rule = DelayedNesterov(0.0, None)
    if correct_drift:
        plan = CorrectedWindows(None, local=TolerantLocalUpdates())
        method: Method = CorrectedDelayed(plan, rule, lr)
    else:
        method = AutoDelayed(Windows(None, local=PatientLocalUpdates()), rule, lr)
    return of_local_steps(set_compressor(method, compressor))
