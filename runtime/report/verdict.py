"""Says which setting reaches the target first, by how much, and how surely.

The terminal and the report both show this text. A failed run counts as one that never arrives.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

import numpy as np

from offbeat.runtime.experiment import metrics
from offbeat.runtime.report.collection import RunCollection
from offbeat.runtime.report.race_verdict import describe_own_models, format_time, join_names
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.report.speedups import has_same_fleet, is_ddp
from offbeat.runtime.report.targets import round_up
from offbeat.runtime.studies.layout import Layout
from offbeat.runtime.studies.lines import Line, get_curve
from offbeat.runtime.studies.table import label_setting

TIE = 1.05  # times within this factor are a tie
STRICTER_LEVELS = 8  # that are tried between the target and the best value of any setting
MAX_NAMED = 3  # settings in one sentence


@dataclass(eq=False)
class Contender:
    """One setting with its seeds. Its values are multiplied by ``sign``, so lower is better."""

    name: str
    runs: list[RecordedRun]
    metric: str
    sign: int

    def list_times_s(self, level: float) -> list[float]:
        """Return when each run reaches a level; infinity if it does not."""
        direction = metrics.LOWER if self.sign > 0 else metrics.HIGHER
        times_s = []
        for run in self.runs:
            costs = {}
            if not _has_failed(run):
                curve = get_curve(run.line, self.metric)
                costs = metrics.find_cost_to_level(curve, self.metric, self.sign * level, direction)
            times_s.append(costs.get("time_s", math.inf))
        return times_s

    def find_time_s(self, level: float) -> float:
        """Return the median time to a level."""
        return median(self.list_times_s(level))

    def list_values(self) -> list[list[float]]:
        """Return each run's curve and last value, with infinity for what is not finite."""
        curves = []
        for run in self.runs:
            values = [None]
            if not _has_failed(run):
                values = [*get_curve(run.line, self.metric)[self.metric]]
                values.append(run.line["final"].get(self.metric))
            signed = self.sign * np.array(values, float)
            curves.append(np.where(np.isfinite(signed), signed, math.inf).tolist())
        return curves

    def find_last_value(self) -> float:
        """Return the median of the runs' last values."""
        return median(values[-1] for values in self.list_values())

    def describe_end(self) -> str:
        """Return its last value and when it had that, as "at 0.2 after 30 s"."""
        if (value := self.find_last_value()) == math.inf:
            return "without a finite value"
        end_s = median(run.row["time_s"] for run in self.runs if not _has_failed(run))
        return f"at {self.sign * value:.3g} after {format_time(end_s)}"


def _has_failed(run: RecordedRun) -> bool:
    return bool(run.row["error"]) or run.row["reason"] == "failed"


def _list_names(contenders: Sequence[Contender]) -> str:
    names = [one.name for one in contenders[:MAX_NAMED]]
    if len(contenders) > MAX_NAMED:
        names.append(f"{len(contenders) - MAX_NAMED} more")
    return join_names(names)


def _rank_at(contenders: Sequence[Contender], level: float) -> list[Contender]:
    """Return those that reach a level in most of their runs, the fastest first."""
    times_s = {one: one.find_time_s(level) for one in contenders}
    return sorted((one for one in contenders if times_s[one] < math.inf), key=times_s.__getitem__)


class Verdict:
    """The comparison of a collection's settings at its target, which it must have.

    Attributes:
        ranking: The settings that reach the target, the fastest first.
    """

    def __init__(self, collection: RunCollection) -> None:
        target = collection.judge.target
        assert target is not None
        is_lower = metrics.get_direction(target.metric, collection.directions) == metrics.LOWER
        self._sign = 1 if is_lower else -1
        self._level = self._sign * target.level
        self._label = metrics.describe(target.metric, collection.splits).label
        self._is_default = collection.has_default_target
        runs = collection.runs + collection.failed
        layout = Layout([run.axes for run in runs])
        self._contenders = [
            Contender(setting["short"], [runs[at] for at in members], target.metric, self._sign)
            for setting, members in zip(layout.settings, layout.members, strict=True)
        ]
        self.ranking = _rank_at(self._contenders, self._level)

    def describe(self) -> str:
        """Return the verdict, with one line for each subject."""
        goal = f"{self._label} {self._sign * self._level:g}"
        if not self.ranking:
            lines = [f"No setting reaches {goal} in more than half of its runs."]
            return "\n".join(filter(None, [*lines, self._describe_failures()]))
        leader = self.ranking[0]
        ddp = self._find_ddp(leader)
        lines = [
            self._describe_race(leader, goal),
            self._describe_gain(leader, ddp),
            self._describe_seeds(leader),
            self._describe_stricter_targets(leader, ddp),
            self._describe_failures(),
        ]
        if median(values[0] for values in leader.list_values()) <= self._level:
            lines.append(
                "The leader's first evaluation already meets the target, so its time is only an "
                "upper bound. Evaluate more often, or choose a stricter target."
            )
        if self._is_default:
            lines.append(
                "The target is the best value that all runs which learn have reached. For another, "
                f"pass --target {leader.metric}=VALUE to offbeat report."
            )
        return "\n".join(filter(None, lines))

    def _find_ddp(self, leader: Contender) -> Contender | None:
        """Return the fastest setting of ``ddp`` on the leader's fleet."""
        for one in self.ranking + self._contenders:
            if is_ddp(one.runs[0]) and has_same_fleet(one.runs[0], leader.runs[0]):
                return one
        return None

    def _describe_race(self, leader: Contender, goal: str) -> str:
        count, best_s = len(self._contenders), leader.find_time_s(self._level)
        tied = [one for one in self.ranking if one.find_time_s(self._level) <= TIE * best_s]
        if len(tied) > 1:
            text = (
                f"It is a tie: {leader.name} reaches {goal} after {format_time(best_s)}, and "
                f"{_list_names(tied[1:])} within {TIE - 1:.0%} of that."
            )
        else:
            first = " first," if count > 1 else ""
            text = f"{leader.name} reaches {goal}{first} after {format_time(best_s)}."
        for one in self.ranking[len(tied) :][:1]:
            text += f" Next is {one.name}, after {format_time(one.find_time_s(self._level))}."
        if missed := count - len(self.ranking):
            text += (
                f" Of {count} settings, {missed} {'does' if missed == 1 else 'do'} not reach it."
            )
        return text

    def _describe_gain(self, leader: Contender, ddp: Contender | None) -> str:
        if ddp is None or ddp is leader:
            return ""
        ddp_s, own_s = ddp.find_time_s(self._level), leader.find_time_s(self._level)
        name = "ddp" if ddp.name.lower() == "ddp" else f"ddp ({ddp.name})"
        ends = f"The leader ends {leader.describe_end()}, and ddp {ddp.describe_end()}."
        if ddp_s == math.inf:
            return f"{name} does not reach the target, so the gain over it is unknown. {ends}"
        if not own_s:
            return ends
        gain = f"{ddp_s / own_s:.2f} times as fast as {name}, which takes {format_time(ddp_s)}"
        return f"The leader is {gain}. {ends.replace('The leader', 'It')}"

    def _describe_seeds(self, leader: Contender) -> str:
        rivals = [one for one in self._contenders if one is not leader]
        if not rivals:
            return ""
        if len(leader.runs) == 1:
            return "This rests on one seed, and another may change the order."
        times_s = [
            dict(zip((run.seed for run in one.runs), one.list_times_s(self._level), strict=True))
            for one in rivals
        ]
        wins = sum(  # a rival that lacks the seed competes with its median
            all(own_s < theirs.get(run.seed, median(theirs.values())) for theirs in times_s)
            for run, own_s in zip(leader.runs, leader.list_times_s(self._level), strict=True)
        )
        return f"These are medians. {leader.name} is ahead in {wins} of {len(leader.runs)} seeds."

    def _describe_stricter_targets(self, leader: Contender, ddp: Contender | None) -> str:
        """Name the first level at which another leads, and the first to reach DDP's last value."""
        sentences = []
        best = min(median(map(min, one.list_values())) for one in self._contenders)
        for exact in np.linspace(self._level, best, STRICTER_LEVELS + 1)[1:]:
            level = round_up(float(exact))
            ranking = _rank_at(self._contenders, level) if level < self._level else []
            own_s = leader.find_time_s(level)
            if ranking and own_s > TIE * (first_s := ranking[0].find_time_s(level)):
                own = "never gets there" if own_s == math.inf else f"takes {format_time(own_s)}"
                sentences.append(
                    f"At the stricter target {self._sign * level:g}, {ranking[0].name} leads, "
                    f"after {format_time(first_s)}, and {leader.name} {own}."
                )
                break
        if ddp is not None and (level := ddp.find_last_value()) < self._level:
            peers = [one for one in self._contenders if has_same_fleet(one.runs[0], ddp.runs[0])]
            ranking = _rank_at(peers, level)
            if ranking and ranking[0] is not ddp:
                after = format_time(ranking[0].find_time_s(level))
                sentences.append(f"First to ddp's last value is {ranking[0].name}, after {after}.")
            elif len(peers) > 1:
                sentences.append("No other setting gets to ddp's last value sooner than ddp.")
        return " ".join(sentences)

    def _describe_failures(self) -> str:
        failing = [one for one in self._contenders if any(map(_has_failed, one.runs))]
        if not failing:
            return ""
        return f"Runs of {_list_names(failing)} have failed, and count as the worst result."


def describe_verdict(collection: RunCollection) -> str:
    """Return the verdict. Without a target, it only names the results that are of one rank."""
    if collection.race is not None:
        return collection.race.describe()
    has_verdict = collection.judge.target is not None and collection.runs
    lines: dict[str, list[Line]] = {}
    for run in collection.runs:
        lines.setdefault(label_setting(run.axes) or "this run", []).append(run.line)
    texts = [Verdict(collection).describe() if has_verdict else "", describe_own_models(lines)]
    return "\n".join(filter(None, texts))
