"""The methods that ``advise`` tries, and what the clock alone says about them."""

import math
from dataclasses import dataclass, field

from offbeat.core.errors import ConfigError
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import REFERENCE, Setting
from offbeat.runtime.api import api
from offbeat.runtime.experiment.loading import from_table
from offbeat.runtime.studies.lines import Line
from offbeat.runtime.studies.stand_in import build_stand_in

BALANCED = "balanced allreduce"
LOCAL_STEPS = 4, 8, 16, 32, 64, 128
MIN_ROUNDS = 12  # of local steps in a trial of full length
TIMED_ROUNDS = 40
MIN_GAIN = 1.1  # in speed, below which a change is not worth its loss in quality


def _vary(name: str, *algorithms: str, local_steps: int = 1, rate: float = 1.0) -> list[Setting]:
    return [Setting(name, one, local_steps, rate=rate) for one in algorithms or [name]]


# The variants of each candidate. Rates are relative to that of tuned all-reduce.
CANDIDATES = [
    [REFERENCE],
    [Setting(BALANCED, "allreduce", balance=one) for one in ("batch(weights=samples)", "batch")],
    _vary(
        "diloco",
        "diloco(momentum=0.6, allreduce='ring')",
        "diloco(momentum=0.9, allreduce='ring')",
        local_steps=LOCAL_STEPS[0],
    ),
    _vary(
        "async-diloco", "async-diloco", "async-diloco(weights='equal')", local_steps=LOCAL_STEPS[0]
    ),
    _vary("dsgd", "dsgd(order='combine-then-adapt')", "dsgd"),
    _vary("choco", "choco(gamma=0.5, order='overlapped')", "choco(gamma=0.2, order='overlapped')"),
    _vary("motef", "motef(gamma=0.5)", "motef(gamma=0.7, lam=0.2)", rate=0.5),
    _vary("pure"),
    _vary("shuffled"),
    _vary(
        "delayed-nesterov",
        "delayed-nesterov(lr=1, momentum=0.3, grace_s=0, dylu=true)",
        "delayed-nesterov(momentum=0.6, grace_s=0, dylu=true)",
        local_steps=LOCAL_STEPS[0],
    ),
]


@dataclass
class Candidate:
    """What is known of one method.

    Args:
        settings: Its variants that are still in the race, the best first.
        batch_s: The seconds in which the workers process one batch each, on average.
        steps: The mean steps per worker of its best runs.
        seconds: Its simulated time to the target; infinity if that is unknown.
        is_confirmed: Whether it reached the target in that time on fresh seeds.
        uncertainty: The relative uncertainty of a confirmed time, from the seeds.
        reason: Why it left the race.
        lines: The records of its best runs.
    """

    settings: list[Setting]
    batch_s: float = math.inf
    steps: int = 0
    seconds: float = math.inf
    is_confirmed: bool = False
    uncertainty: float = 0.0
    reason: str = ""
    lines: list[Line] = field(default_factory=list, repr=False)

    @property
    def name(self) -> str:
        """The candidate's name."""
        return self.settings[0].name


def screen_candidates(trials: Trials, steps: int) -> list[Candidate]:
    """Time all candidates for a run of ``steps``, and give a reason to those that cannot win.

    Returns:
        The candidates, with all-reduce first.

    Raises:
        ConfigError: All-reduce cannot run on the fleet.
    """
    workload = trials.workload
    try:
        reference = Candidate([REFERENCE], time_batch(trials, REFERENCE))
    except ConfigError as error:
        raise ConfigError(f"advise cannot simulate its reference on this fleet: {error}") from None
    others = [Candidate(list(settings)) for settings in CANDIDATES[1:]]
    for candidate in others:
        try:
            first = candidate.settings[0]
            workload.build_experiment(workload.describe_run(first, steps, workload.seed))
            if first.local_steps > 1:
                candidate.settings = _choose_local_steps(trials, candidate.settings, steps)
            candidate.batch_s = time_batch(trials, candidate.settings[0])
        except ConfigError as error:
            candidate.reason = f"cannot run: {error}"
            continue
        if MIN_GAIN * candidate.batch_s > reference.batch_s:
            share = candidate.batch_s / reference.batch_s
            candidate.reason = f"ruled out by the clock: {share:.0%} of allreduce's time per sample"
    return [reference, *others]


def _choose_local_steps(trials: Trials, settings: list[Setting], steps: int) -> list[Setting]:
    """Give the variants the fewest local steps that hide the waiting, and add another count."""
    first = settings[0]
    counts = [count for count in LOCAL_STEPS if count <= max(LOCAL_STEPS[0], steps / MIN_ROUNDS)]
    times_s = {count: time_batch(trials, first._replace(local_steps=count)) for count in counts}
    chosen = next(one for one in counts if times_s[one] <= MIN_GAIN * min(times_s.values()))
    other = chosen // 2 if chosen > counts[0] else 2 * chosen
    variants = [setting._replace(local_steps=chosen) for setting in settings]
    return [*variants, first._replace(local_steps=other)]


def time_batch(trials: Trials, setting: Setting) -> float:
    """Return the simulated seconds per batch and worker, without computing the model."""
    workload = trials.workload
    fleet = workload.fleet
    method = workload.describe_method(setting)
    table = build_stand_in(method, fleet, workload.reference.task.dim, setting.local_steps).table
    gradients = TIMED_ROUNDS * setting.local_steps * fleet.workers
    table |= {"stop": {"gradients": gradients}, "evaluate": {}, "record": {"trace": False}}

    def simulate() -> Line:
        (experiment,) = from_table(table)
        experiment.notes.clear()
        result = api.execute(experiment)
        if result.reason == "interrupted":
            raise KeyboardInterrupt
        return {"batch_s": result.final["time_s"] * fleet.workers / result.final["gradients"]}

    return float(trials.measure(f"timing {setting.name}", table, simulate)["batch_s"])
