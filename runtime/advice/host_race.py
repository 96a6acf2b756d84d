"""The race of ``offbeat advise --hosts``, which times methods on the real machines.

A few dozen steps show a method's speed, but not its loss. So only methods that take DDP's own steps
are advised. The likeliest of them run first, in case the time runs out.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from time import monotonic

from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.errors import ComputeError, ConfigError
from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.advice.choices import DDP, FINE_COMPRESSORS, HOOKS, Choice
from offbeat.runtime.advice.script_study import MIN_LOCAL_STEPS, list_methods
from offbeat.runtime.calibration.step_times import StepTime, summarize_steps
from offbeat.runtime.distributed.peers.fleet.timed import TimingEntry
from offbeat.runtime.distributed.peers.launch_settings import NO_BALANCE
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.training import is_all_reduce_sgd
from offbeat.runtime.studies.race import MIN_GAIN

MINUTES = 5.0
TIMED_SHARE = 1 / 50  # of the minutes, for each method; as much again is its warm-up
MIN_STEPS = 4  # that are timed; twice as many if the machines are not in lock step
MIN_BATCHES = 1.5  # in a ported script's step, below which balance has nothing to divide
OUT_OF_TIME = "the time was over. Raise --minutes."

REFERENCE = DDP["ddp"]
PLAIN = Choice("allreduce")
INT4 = Choice("allreduce", "int4")
TWO_BITS = Choice("allreduce", "rotated2")

TimeRun = Callable[[Mapping[str, object], float], Mapping[str, Sequence[TimingEntry]]]


@dataclass
class HostRace:
    """Times DDP and then the candidates.

    Attributes:
        kind: How the script was written.
        minutes: How long the race may take.
        further: The spec strings of the user's own entrants.
        times: The results so far.
        problems: Why each other candidate has no result.
    """

    kind: ScriptKind
    minutes: float = MINUTES
    further: Sequence[str] = ()
    times: dict[Choice, StepTime] = field(default_factory=dict)
    problems: dict[Choice, str] = field(default_factory=dict)

    def run(self, time_run: TimeRun, show: Callable[[str], None]) -> None:
        """Race with a function that takes the options of ``offbeat launch`` and a deadline.

        Raises:
            ComputeError: The script has failed with DDP.
            ConfigError: It could not be timed with DDP.
        """
        start_s = monotonic()
        deadline_s = start_s + 60 * self.minutes
        show("timing ddp, on the script's own back end.")
        try:
            self._time(REFERENCE, time_run, deadline_s, is_required=True)
        except ComputeError as error:
            raise ComputeError(f"with ddp, {error}") from None
        shortest_s = monotonic() - start_s  # of a run, with its start
        needed_s = shortest_s * self._count_candidates()
        left_s = max(deadline_s - monotonic(), 0.0)
        limit = f", and --minutes leaves {left_s:,.0f} s" if left_s < needed_s else ""
        show(
            f"ddp takes {self._get_step_s(REFERENCE):.3g} s per step. The other methods need about "
            f"{needed_s:,.0f} s{limit}. Ctrl-C gives the advice so far."
        )
        for choice in self._iterate_candidates():
            if choice in self.times or choice in self.problems:
                continue
            began_s = monotonic()
            if deadline_s - began_s < shortest_s / 2:
                self.problems[choice] = OUT_OF_TIME
                continue
            number = len(self.times) + len(self.problems)
            show(f"timing {self.name(choice)} ({number} of about {self._count_candidates()}).")
            self._time(choice, time_run, deadline_s)
            if choice in self.times:
                shortest_s = min(shortest_s, monotonic() - began_s)
                show(f"it has {self.find_gain(choice):.2f} times DDP's speed.")
            else:
                show(f"no result: {self.problems[choice]}")

    def _time(
        self, choice: Choice, time_run: TimeRun, deadline_s: float, is_required: bool = False
    ) -> None:
        is_lock_step = is_all_reduce_sgd(make_part(ALGORITHMS, choice.algorithm))
        steps = MIN_STEPS if is_lock_step else 2 * max(MIN_STEPS, choice.local_steps)
        options = self.list_options(choice)
        options |= {"time_batches": 60 * self.minutes * TIMED_SHARE, "race_steps": steps}
        try:
            self.times[choice] = summarize_steps(time_run(options, deadline_s), steps, is_lock_step)
        except (ComputeError, ConfigError) as error:
            if is_required:
                raise
            is_late = isinstance(error, ConfigError) and monotonic() > deadline_s
            self.problems[choice] = OUT_OF_TIME if is_late else _find_last_error(str(error))

    def _iterate_candidates(self) -> Iterator[Choice]:
        """Yield the candidates, whose settings follow from the times of the earlier ones."""
        yield INT4
        if self._can_balance:
            yield (INT4 if self.choose() == INT4 else PLAIN)._replace(is_balanced=True)
        yield from (TWO_BITS, PLAIN)
        yield from self._list_others()

    @property
    def _can_balance(self) -> bool:
        return self.kind.draws_own_batches or self.times[REFERENCE].batches >= MIN_BATCHES

    def _count_candidates(self) -> int:
        return len({INT4, TWO_BITS, PLAIN, *self._list_others()}) + self._can_balance

    def _list_others(self) -> list[Choice]:
        """Return the rest of the adviser's list, and first the user's own entrants."""
        best = self.choose()
        methods = list_methods(
            kind=self.kind,
            is_quantised=best.compressor == INT4.compressor,
            is_uneven=best.is_balanced,
            balances=best.is_balanced,
            has_own_data=False,  # which changes a method's loss, but hardly its speed
            local_steps=MIN_LOCAL_STEPS,
            further=self.further,
        )
        hooks = {} if self.kind.wraps_optimizer else HOOKS  # a ported script only emulates them
        others = [one for one in (methods | hooks).values() if one != REFERENCE]
        return sorted(others, key=lambda one: one.algorithm not in self.further)

    def _get_step_s(self, choice: Choice) -> float:
        return self.times[choice].step_s

    def find_gain(self, choice: Choice) -> float:
        """Return a timed method's speed, as a multiple of DDP's."""
        return self._get_step_s(REFERENCE) / self._get_step_s(choice)

    def choose(self) -> Choice:
        """Return the simplest of the fastest methods that keep DDP's loss, or DDP itself."""
        safe = [one for one in self.times if one.keeps_loss]
        safe.sort(key=lambda one: (one.is_balanced, FINE_COMPRESSORS.index(one.compressor)))
        limit_s = MIN_GAIN * min(map(self._get_step_s, safe))
        return next(one for one in safe if self._get_step_s(one) <= limit_s)

    @property
    def is_decided(self) -> bool:
        """Whether the likeliest methods that keep DDP's loss have had their turn."""
        tried = [*self.times, *(one for one, why in self.problems.items() if why != OUT_OF_TIME)]
        return INT4 in tried and (not self._can_balance or any(one.is_balanced for one in tried))

    def list_options(self, choice: Choice) -> dict[str, object]:
        """Return the options of ``offbeat launch`` that select a method."""
        options: dict[str, object] = {"algorithm": choice.algorithm}
        if choice.is_balanced:
            options["balance"] = self.kind.balance
        elif self.kind.wraps_optimizer:  # the script may have its own
            options["balance"] = NO_BALANCE
        if choice.local_steps:
            options["local_steps"] = choice.local_steps
        return options

    @staticmethod
    def name(choice: Choice) -> str:
        """Return a method with its settings, as a table shows it."""
        words = [choice.algorithm]
        if choice.is_balanced:
            words.append("balanced")
        if choice.local_steps:
            words.append(f"{choice.local_steps} local steps")
        return ", ".join(words)


def _find_last_error(output: str) -> str:
    """Return the line of a script's output that best says why it has failed."""
    lines = output.strip().splitlines()
    return next((line for line in reversed(lines) if "Error: " in line), lines[-1]).strip()
