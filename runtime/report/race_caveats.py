"""What the reader of a race to DDP's result should know besides its verdict."""

import math
import re
from collections.abc import Sequence
from statistics import fmean

from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.report.race_verdict import (
    RaceVerdict,
    end_sentence,
    get_first_line,
    get_recorded,
    join_names,
    name_entrant,
)
from offbeat.runtime.studies.lines import get_curve
from offbeat.runtime.studies.race import LENGTH, LENGTH_FACTORS, Entrant, Race

MIN_EVALUATED_SHARE = 0.98  # of a run's steps, up to its last evaluation
NOTABLE_SHARE = 0.1  # of a run's time, in the script's own collectives
NEAR_ZERO = 0.01  # of the distance from DDP's first evaluation to its result


def list_race_caveats(verdict: RaceVerdict) -> list[str]:
    """Return what might change the answer, which methods have failed, and what is assumed."""
    race = verdict.race
    if not verdict.is_decided:
        return _describe_failures(race)
    return [
        *_suggest_options(race, is_tuned=verdict.study.tune is not None),
        *_describe_length_limits(race),
        *_describe_failures(race),
        *([] if verdict.kind.wraps_optimizer else _describe_port_gains(race)),
        *_question_metric(race),
        *_describe_seeds(race),
        *_describe_costs(race, verdict.kind),
    ]


def _name_all(entrants: Sequence[Entrant]) -> str:
    return join_names([name_entrant(entrant) for entrant in entrants])


def _list_sooner(race: Race, factor: float = 1.0) -> list[Entrant]:
    """Return the methods that would be first if runs ``factor`` times as long ended well."""
    return [one for one in race.rivals if race.find_gain(one) / factor > race.gain_to_beat]


def _list_worse(race: Race, factor: float = 1.0) -> list[Entrant]:
    """Return those of them that have not diverged."""
    return [one for one in _list_sooner(race, factor) if math.isfinite(one.average(race.metric))]


def _suggest_options(race: Race, is_tuned: bool) -> list[str]:
    hints = []
    if race.length is None and (worse := _list_worse(race, LENGTH_FACTORS[0])):
        hints.append(
            f"With longer runs, {_name_all(worse)} might end as well and still be first. To try "
            "that, pass the script's length as in: --length 4 -- --epochs {length}"
        )
    if not is_tuned and (sooner := _list_sooner(race)):
        hints.append(
            f"At another learning rate, {_name_all(sooner)} might end as well and be first. To "
            "tune all methods, pass candidates as in: --tune lr=0.001,0.004 -- --lr {lr}"
        )
    return hints


def _describe_length_limits(race: Race) -> list[str]:
    caveats = []
    if ignoring := [one for one in race.rivals if one.ignores_length]:
        caveats.append(
            f"A greater length gave {_name_all(ignoring)} no more steps. Check that {{length}} "
            "sets the script's epochs or steps, and that nothing else ends it."
        )
    worse = [] if race.length is None else _list_worse(race)
    if longest := [one for one in worse if not (one.ignores_length or race.find_next_length(one))]:
        caveats.append(
            f"The runs of {_name_all(longest)} end worse even at {LENGTH_FACTORS[-1]} times the "
            "length, and longer ones are not tried."
        )
    return caveats


def _describe_failures(race: Race) -> list[str]:
    caveats = []
    for entrant in (one for one in race.rivals if one.dropped_s is None):
        length = f" with {LENGTH}={entrant.axes[LENGTH]}" if LENGTH in entrant.axes else ""
        for seed, error in list(entrant.errors.items())[:1]:
            caveats.append(f"{name_entrant(entrant)} has failed on seed {seed}{length}: {error}")
    return caveats


def _describe_port_gains(race: Race) -> list[str]:
    """Return what the race of an unchanged script leaves out, and what slows its methods."""
    ddp = get_first_line(race.ddp)
    caveats = []
    if reason := ddp.get("resize_obstacle"):
        caveats.append(
            f"--balance batch-size is left out, so all methods wait for any straggler. "
            f"{end_sentence(reason)} After a port, fast workers can take more batches."
        )
    line = get_first_line(advised := race.winner or race.ddp)
    calls = line.get("collectives", [])
    share = sum(call["seconds"] for call in calls) / (line["final"]["time_s"] or math.inf)
    if share > NOTABLE_SHARE:
        caveats.append(
            f"With {name_entrant(advised)}, rank 0 spends {share:.0%} of the time in the script's "
            f"own collectives, most of it in {calls[0]['call']} at {calls[0]['line']}. All ranks "
            "wait for each other there, so call it less often."
        )
    return caveats


def _question_metric(race: Race) -> list[str]:
    """Return the reasons for which the last evaluation may be a poor measure of a model."""
    caveats = []
    curves, result = race.list_ddp_curves(), race.find_result(race.ddp)
    first = race.sign * fmean(curve[0] for curve in curves)
    if min(map(len, curves)) > 1 and race.sign * first <= race.sign * race.limit:
        caveats.append(
            f"The first {race.metric} of ddp, {first:.4g}, is already as good as its result, so a "
            "method that learns little would pass too. Train for longer, or compare another "
            "evaluation with --set advice.metric=NAME."
        )
    elif not race.has_range and abs(result) < NEAR_ZERO * abs(first - result):
        caveats.append(
            f"The {race.metric} of ddp ends so near 0 that a share of it is a very narrow "
            "margin. The range of several seeds would be a better one."
        )
    for entrant in filter(None, [race.ddp, race.winner]):
        line = get_first_line(entrant)
        evaluated, steps = get_curve(line, race.metric)["step"][-1], line["final"]["step"]
        if evaluated < MIN_EVALUATED_SHARE * steps:
            caveats.append(
                f"The last evaluation of {name_entrant(entrant)} is at step {evaluated:,} of "
                f"{steps:,}. To compare the final models, evaluate after the last step too."
            )
            break
    return caveats


def _describe_seeds(race: Race) -> list[str]:
    if all(entrant.seeds == race.seeds for entrant in race.rivals):
        return []
    return [
        "A method that cannot be first runs on one seed, and is compared with ddp on that seed."
    ]


def _describe_costs(race: Race, kind: ScriptKind) -> list[str]:
    caveats = []
    fleet = get_recorded(race.ddp).get("fleet", {})
    text = str(fleet.get("spec", ""))
    if found := re.search(r"\bdevice=(\w+)", text):
        rates = "the default rates" if "rates={}" in text else "the fleet's rates"
        caveat = f"Copies, compression and encryption are charged {rates} for {found[1]}."
        if found[1] != "cpu":
            caveat += " The default rates of a GPU are assumed, and not measured."
        if "rates={}" in text:
            caveat += f" offbeat calibrate {kind.option} measures your cluster."
        caveats.append(caveat)
    timing = (
        "ddp and its hooks are timed as under torchrun, and the others as under offbeat launch."
    )
    if "evaluations=free" in text:
        timing += " The transfers of evaluations take no time."
    caveats.append(timing)
    hooks = [get_recorded(entrant).get("algorithm", {}).get("hook") for entrant in race.rivals]
    if "powersgd" in hooks and fleet.get("parameters"):
        caveats.append(
            "PowerSGD compresses by the ratio of the script's own model. With wider layers it "
            "would send less."
        )
    return caveats
