"""The methods that ``advise`` compares, and what the clock alone says about them."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from offbeat.core.errors import ConfigError
from offbeat.runtime.advice.cluster import has_unequal_workers
from offbeat.runtime.advice.timing import time_batch
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import DIVIDED, REFERENCE, Setting
from offbeat.runtime.studies.lines import Line
from offbeat.runtime.studies.race import MIN_GAIN
from offbeat.workers.fleet.fleet import Fleet

BALANCED = "balanced allreduce"
MIN_LOCAL_STEPS = 4
MAX_LOCAL_STEPS = 128
MIN_ROUNDS = 12  # of local steps in the user's run
QUANTISERS = "int8", "int4"


def _vary(name: str, *algorithms: str, local_steps: int = 1) -> list[Setting]:
    return [Setting(name, one, local_steps) for one in algorithms or [name]]


# These learn about as much from a sample as DDP, at its rate. An earlier one wins a tie.
SAFE = [
    Setting(f"{method}{options}{ending}", f"{method}{options}", balance=balance)
    for options in ("", *(f"(compressor={one})" for one in QUANTISERS))
    for method in ("allreduce", "async-allreduce")
    for ending, balance in (("", None), (f" with {DIVIDED}", DIVIDED))
]
# These are only listed, since one chooses them for their fault tolerance.
LAUNCHED = [
    Setting(f"{one} under launch", one, is_launched=True)
    for one in ("async-allreduce", "async-allreduce(compressor=int4)")
]
MOST_COMPRESSED = Setting("allreduce(compressor=int4)", "allreduce(compressor=int4)")
# The variants of those that may need more samples, the most promising first. The clock chooses
# the compressor in place of {}, and the local steps of those that take several.
RIVALS = [
    _vary("async-allreduce with overlap", "async-allreduce(compressor={}, overlap=true)"),
    _vary(
        "async-diloco",
        "async-diloco(compressor={})",
        "async-diloco(compressor={}, lr=1, momentum=0)",
        "async-diloco(compressor={}, weights=equal)",
        local_steps=MIN_LOCAL_STEPS,
    ),
    [Setting(BALANCED, "allreduce", balance=one) for one in ("batch(weights=samples)", "batch")],
    _vary("pure"),
    _vary("motef", "motef-pairs", "motef-auto", "motef-auto(compressor=rotated1)"),
    _vary(
        "diloco",
        "diloco(compressor={}, momentum=0.6, allreduce=ring)",
        "diloco(compressor={}, momentum=0.9, allreduce=ring)",
        local_steps=MIN_LOCAL_STEPS,
    ),
    _vary("dsgd", "dsgd(order='combine-then-adapt')", "dsgd"),
    _vary("choco", "choco(gamma=0.5, order='overlapped')", "choco(gamma=0.2, order='overlapped')"),
    [Setting("shuffled", "asgrad", balance=one) for one in (DIVIDED, None)],
    _vary(
        "delayed-nesterov",
        "delayed-nesterov-auto",
        "delayed-nesterov(lr=1, momentum=0.3, grace_s=0, dylu=true)",
        local_steps=MIN_LOCAL_STEPS,
    ),
]
# If the workers have different data, delayed Nesterov tries these first.
DRIFT_CORRECTED = [
    Setting(
        "delayed-nesterov",
        "delayed-nesterov-auto(compressor={}, correct_drift=true)",
        MIN_LOCAL_STEPS,
        balance,
    )
    for balance in (DIVIDED, None)
]


@dataclass
class Candidate:
    """What is known of one method.

    Args:
        settings: Its variants that are still in the race, the best first.
        batch_s: The seconds in which the workers process one batch each, on average.
        steps: The mean steps per worker that it needs for the user's job; 0 if that is unknown.
        is_confirmed: Whether that rests on trials that reached DDP's loss on fresh seeds.
        uncertainty: The relative uncertainty of confirmed steps, from the seeds.
        reason: Why it was not confirmed.
        lines: The records of its best trials.
        replicas: If not 0, the number of machines or sites, each of which is one replica.
    """

    settings: list[Setting]
    batch_s: float = math.inf
    steps: int = 0
    is_confirmed: bool = False
    uncertainty: float = 0.0
    reason: str = ""
    lines: list[Line] = field(default_factory=list, repr=False)
    replicas: int = 0

    @property
    def name(self) -> str:
        """The candidate's name."""
        return self.settings[0].name + (f" in {self.replicas} replicas" if self.replicas else "")

    @property
    def seconds(self) -> float:
        """Its simulated time for the user's job; infinity if that is unknown."""
        return self.steps * self.batch_s if self.steps else math.inf


def time_safe_methods(
    trials: Trials, merged: Fleet | None = None, settings: Sequence[Setting] = SAFE
) -> list[Candidate]:
    """Return the candidates of ``settings``, on the workload's fleet or its ``merged`` regions.

    Raises:
        ConfigError: All-reduce cannot run on the fleet.
    """
    workload = trials.workload
    candidates = []
    is_uneven = has_unequal_workers(merged or workload.fleet)
    for setting in settings:
        if setting.balance and not (is_uneven and workload.count_micro_batches(setting) > 1):
            continue
        candidate = Candidate([setting], replicas=merged.workers if merged else 0)
        try:
            candidate.batch_s = time_batch(trials, setting, merged)
            candidate.steps = workload.steps
            candidate.reason = "DDP" if candidate.name == REFERENCE.name else "learns like DDP"
        except ConfigError as error:
            if setting == REFERENCE:
                raise ConfigError(f"advise cannot simulate DDP on this fleet: {error}") from None
            candidate.reason = f"cannot run: {error}"
        candidates.append(candidate)
    return candidates


def choose_candidate(candidates: Sequence[Candidate], spread: float = 0.0) -> Candidate:
    """Return the first candidate that ties with the fastest, if timings vary by ``spread``."""
    best = min(candidates, key=lambda one: one.seconds)
    margin = max(MIN_GAIN, 1 + spread, 1 + best.uncertainty)
    return next(one for one in candidates if one.seconds <= margin * best.seconds)


def time_rival(trials: Trials, variants: Sequence[Setting]) -> Candidate:
    """Return a candidate of ``RIVALS``, with a ``reason`` if it cannot run."""
    workload = trials.workload
    if workload.has_shuffled_data:
        variants = [one for one in variants if "weights=equal" not in one.algorithm]
    elif variants[0].name == DRIFT_CORRECTED[0].name:
        variants = [*DRIFT_CORRECTED, *variants]
    if not (has_unequal_workers(workload.fleet) and workload.count_micro_batches(variants[0]) > 1):
        variants = [one for one in variants if one.balance != DIVIDED]
    try:
        variants = [one for one in variants if workload.allows_graph(one)]
        settings = _fit_to_links(trials, variants)
        return Candidate(settings, time_batch(trials, settings[0]))
    except ConfigError as error:
        return Candidate([set_compressor(variants[0], None)], reason=f"cannot run: {error}")


def set_compressor(setting: Setting, compressor: str | None) -> Setting:
    """Return a variant of ``RIVALS`` with that compressor, if it leaves one open."""
    text = setting.algorithm
    if compressor is None:
        text = text.replace("(compressor={})", "").replace("compressor={}, ", "")
    return setting._replace(algorithm=text.format(compressor))


def _fit_to_links(trials: Trials, variants: Sequence[Setting]) -> list[Setting]:
    """Give the variants the fewest local steps that hide the waiting, and then the most bits."""
    first = variants[0]

    def time_variant(steps: int, compressor: str | None = QUANTISERS[-1]) -> float:
        return time_batch(trials, set_compressor(first, compressor)._replace(local_steps=steps))

    steps = first.local_steps
    most = min(MAX_LOCAL_STEPS, trials.workload.steps // MIN_ROUNDS)
    while 1 < steps <= most / 2 and time_variant(steps) > MIN_GAIN * time_variant(2 * steps):
        steps *= 2
    compressors: list[str | None] = [None, *QUANTISERS]
    if steps > 1:  # a round goes on while its mean is late, so the clock would hide a slow transfer
        compressors = [QUANTISERS[-1] if _has_slow_links(trials) else None]
    limit_s = MIN_GAIN * time_variant(steps, compressors[-1])
    compressor = next(one for one in compressors if time_variant(steps, one) <= limit_s)
    settings = [set_compressor(one, compressor)._replace(local_steps=steps) for one in variants]
    if 1 < steps <= most / 2:
        settings.append(settings[0]._replace(local_steps=2 * steps))
    return settings


def _has_slow_links(trials: Trials) -> bool:
    return time_batch(trials, REFERENCE) > MIN_GAIN * time_batch(trials, MOST_COMPRESSED)
