"""The search for the tuned values of one setting of a study.

It has no state of its own. It is repeated from the start whenever more runs have finished, so it
makes the same choices after an interruption.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import product
from statistics import fmean
from typing import Any, Literal

from offbeat.core.errors import ConfigError, Diverged
from offbeat.core.registry import AtLeastOne, Seed, settings
from offbeat.runtime.experiment.divergence import describe_divergence
from offbeat.runtime.studies.judge import Judge, Score
from offbeat.runtime.studies.lines import Line
from offbeat.runtime.studies.study_table import Grid

Setting = dict[str, Any]  # one value for each varied key
Point = tuple[int, ...]  # the index of each tuned key's value
# Returns the lines of each candidate on these seeds, at a share of the full length.
ReadLines = Callable[[Sequence[Setting], Sequence[int], float], list[list[Line]]]

MAX_WIDENING = 4  # values that are added beyond each end of a rate's candidates
MIN_PROGRESS = 0.5  # a seed whose loss falls by less than this share of the trials' has diverged
FAILED: Score = math.inf, math.inf


@settings
class Tune:
    """The section ``[tune]``, which chooses values for each setting of a study.

    Args:
        grid: Dotted keys and their candidates. Several keys are combined.
        by: The column to optimise. By default it is the steps to the target, and then the mean
            of the target's metric, or of the loss, over the last fifth of the run.
        seeds: The seeds whose mean decides. By default it is the study's first.
        halving: A factor for successive halving: all candidates run briefly, the best 1/halving of
            them run halving times as long, and so on. By default all run in full.
        methods: For a method's name, further keys, or other candidates than those of ``grid``.
        search: "grid" tries every combination. "local" starts in the middle of each list, and
            changes one key at a time until no neighbouring value is better.
        widen: Whether a learning rate that is best at the edge of its candidates gets more.
        stable: Whether values that diverge on one of the study's seeds give way to the next best.
    """

    grid: Grid
    by: str | None = None
    seeds: list[Seed] | None = None
    halving: AtLeastOne | None = None
    methods: dict[str, Grid] | None = None
    search: Literal["grid", "local"] = "grid"
    widen: bool = False
    stable: bool = False

    def select_grid(self, method: str) -> Grid:
        """Return the candidates for the method of that name."""
        return self.grid | (self.methods or {}).get(method, {})

    def list_grids(self) -> list[Grid]:
        """Return every grid that some method may have."""
        return [self.grid, *map(self.select_grid, self.methods or ())]

    def list_keys(self) -> list[str]:
        """Return the keys that are tuned for some method."""
        return list(dict.fromkeys(key for grid in self.list_grids() for key in grid))

    def list_values(self, key: str, candidates: list[Any]) -> list[Any]:
        """Return all values that the search may give to ``key``, with neighbours side by side."""
        if not _are_numbers(candidates):
            return candidates
        values = sorted(set(candidates))
        for _ in range(MAX_WIDENING if self.widen and can_widen(key, candidates) else 0):
            values = [_extrapolate(values[1], values[0]), *values, _extrapolate(*values[-2:])]
        return values

    def find_edges(self, method: str, chosen: Mapping[str, Any]) -> dict[str, str]:
        """Return the numeric keys whose value is the "smallest" or the "largest" possible."""
        edges = {}
        for key, candidates in self.select_grid(method).items():
            values = self.list_values(key, candidates)
            if _are_numbers(values) and len(values) > 1 and chosen[key] in (values[0], values[-1]):
                edges[key] = "smallest" if chosen[key] == values[0] else "largest"
        return edges

    def check(self) -> None:
        """Raise ConfigError if the options do not fit together."""
        if not self.list_keys():
            raise ConfigError('tune: name a key and its candidates, as grid."algorithm.lr" = [...]')
        if self.search == "local" and self.halving not in (None, 1):
            raise ConfigError('tune: search = "local" compares whole runs. Remove it, or halving.')
        items = [item for grid in self.list_grids() for item in grid.items()]
        if self.widen and not any(can_widen(*item) for item in items):
            raise ConfigError(
                'tune.widen: no learning rate is tuned. Give a key that ends in "lr" or "scale" at '
                "least two positive candidates, or remove widen."
            )


def is_rate(key: str) -> bool:
    """Return whether a dotted key names a learning rate."""
    return key.endswith(("lr", ".scale"))


def can_widen(key: str, candidates: list[Any]) -> bool:
    """Return whether these are learning rates, which continue as a geometric series."""
    return is_rate(key) and _are_numbers(candidates) and 0 < min(candidates) < max(candidates)


def _are_numbers(values: list[Any]) -> bool:
    return all(type(value) in (int, float) for value in values)


def _extrapolate(inner: float, outer: float) -> float:
    return float(f"{outer * outer / inner:.6g}")


def list_stage_lengths(candidates: int, halving: float | None) -> list[float]:
    """Return the length of the runs at each stage of halving, as a share of the full length."""
    if halving is None or halving == 1:
        return [1.0]
    last_stage = int(math.log(candidates) / math.log(halving) + 1e-9)
    return [halving ** (stage - last_stage) for stage in range(last_stage + 1)]


def has_diverged(line: Line, trials: Sequence[Line]) -> bool:
    """Return whether a run has diverged, or has learnt far less than its tuning ``trials``."""
    if "error" in line:
        return str(line["error"]).startswith(Diverged.__name__)
    if describe_divergence(line["curve"].get("loss", ())):
        return True
    expected = fmean(map(_measure_progress, trials))
    return expected > 0 and _measure_progress(line) < MIN_PROGRESS * expected


def _measure_progress(line: Line) -> float:
    """Return the share by which the loss fell; 0 if it was not recorded."""
    losses = [loss for loss in line["curve"].get("loss", ()) if loss is not None]
    return float((losses[0] - losses[-1]) / (abs(losses[0]) or 1.0)) if losses else 0.0


class Search:
    """Chooses among the candidates of one setting.

    Args:
        tune: The study's section.
        method: The name of the setting's method.
        judge: Scores the runs.
        seeds: The study's seeds.
        read_lines: Returns finished runs. It ends the search by raising if some are missing.
    """

    def __init__(
        self, tune: Tune, method: str, judge: Judge, seeds: list[int], read_lines: ReadLines
    ) -> None:
        self._tune = tune
        self._grid = tune.select_grid(method)
        self._values = {key: tune.list_values(key, given) for key, given in self._grid.items()}
        self._judge = judge
        self._seeds = seeds
        self._tuning_seeds = tune.seeds or seeds[:1]
        self._read_lines = read_lines
        self.is_arbitrary = False  # whether ``find_best`` has found no candidate with a score

    def find_best(self) -> Setting:
        """Return the best values. If all fail, the study's cells report why."""
        if not self._grid:
            return {}
        scores = self._run_first_trials()
        while True:  # each pass tries or rejects one of finitely many points
            best = min(scores, key=scores.__getitem__)
            has_failed = scores[best] == FAILED
            if has_failed and (self._tune.widen or self._tune.stable):
                best = min(scores)
            if untried := self._list_untried_neighbours(best, scores, has_failed):
                scores |= self._score(untried)
            elif self._tune.stable and not has_failed and self._is_unstable(best):
                scores[best] = FAILED
            else:
                self.is_arbitrary = scores[best] == (math.inf, 0.0)
                return self._describe(best)

    def _run_first_trials(self) -> dict[Point, Score]:
        indices = [list(map(self._values[key].index, given)) for key, given in self._grid.items()]
        if self._tune.search == "local":
            return self._score([tuple(sorted(one)[len(one) // 2] for one in indices)])
        points: list[Point] = list(product(*indices))
        for share in list_stage_lengths(len(points), self._tune.halving)[:-1]:
            scores = self._score(points, share)
            ranking = sorted(range(len(points)), key=[scores[one] for one in points].__getitem__)
            survivors = math.ceil(len(points) / (self._tune.halving or 1))
            points = [points[index] for index in sorted(ranking[:survivors])]
        return self._score(points)

    def _list_untried_neighbours(
        self, point: Point, scores: Mapping[Point, Score], has_failed: bool
    ) -> list[Point]:
        """Return the neighbours to try next, along the first key that has any."""
        tries_all = self._tune.search == "local" or (has_failed and self._tune.stable)
        for axis, (key, values) in enumerate(self._values.items()):
            indices = [i for i in (point[axis] - 1, point[axis] + 1) if 0 <= i < len(values)]
            indices = [i for i in indices if tries_all or values[i] not in self._grid[key]]
            neighbours = [(*point[:axis], index, *point[axis + 1 :]) for index in indices]
            if untried := [one for one in neighbours if one not in scores]:
                return untried
        return []

    def _is_unstable(self, point: Point) -> bool:
        (trials,) = self._read_lines([self._describe(point)], self._tuning_seeds, 1.0)
        (runs,) = self._read_lines([self._describe(point)], self._seeds, 1.0)
        return any(has_diverged(line, trials) for line in runs)

    def _score(self, points: Sequence[Point], share: float = 1.0) -> dict[Point, Score]:
        lines = self._read_lines(list(map(self._describe, points)), self._tuning_seeds, share)
        return dict(zip(points, map(self._judge.score, lines), strict=True))

    def _describe(self, point: Point) -> Setting:
        return {key: self._values[key][index] for key, index in zip(self._grid, point, strict=True)}
