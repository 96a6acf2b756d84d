"""Delayed Nesterov with DyLU, in settings that follow from the optimiser and the fleet.

The recursion is that of Liu et al., 2024 (arXiv:2401.09135). Their outer rate of 0.7 and momentum
of 0.9 lengthen the local steps sevenfold, which a rate that was tuned for DistributedDataParallel
does not bear. Here the outer rate is 1, and the momentum lengthens them by n^(1/6) for n workers,
or by n^(1/3) for SGD. These rules are ours, and were chosen on two small problems with n = 8.
"""

from offbeat.algorithms.server.contract import ALGORITHMS, Server, of_local_steps
from offbeat.algorithms.server.local_sgd import Delayed, LocalUpdates, Windows
from offbeat.algorithms.server.method import Method, set_compressor
from offbeat.algorithms.server.outer import DelayedNesterov
from offbeat.core.registry import Positive

__all__ = ["delayed_nesterov_auto"]

MAX_COUNTED_WORKERS = 64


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

    def fit_momentum(self, workers: int, is_sgd: bool) -> float:
        """Set and return the outer momentum for so many ``workers`` and their local optimiser."""
        rule = self.rules[0]
        assert isinstance(rule, DelayedNesterov)
        gain = min(workers, MAX_COUNTED_WORKERS) ** (1 / 3 if is_sgd else 1 / 6)
        rule.beta = round(1 - 1 / gain, 2)
        return rule.beta


@ALGORITHMS.register("delayed-nesterov-auto")
def delayed_nesterov_auto(*, lr: Positive = 1.0, compressor: str | None = None) -> Method:
    """Delayed Nesterov with settings that follow from the optimiser and the fleet. Keep DDP's.

    By default the fastest worker takes 8 local steps, and slower ones take fewer.

    Args:
        lr: Outer learning rate.
        compressor: Compresses the updates with error feedback, as "int8" and "int4" do.
    """
    method = AutoDelayed(Windows(None, local=PatientLocalUpdates()), DelayedNesterov(0.0, None), lr)
    return of_local_steps(set_compressor(method, compressor))
