"""The criteria of a study: its target, and the column that tuning optimises."""

import math
from collections.abc import Mapping, Sequence

from offbeat.core.errors import ConfigError, OffbeatError, suggest_name
from offbeat.runtime.experiment import metrics
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.studies import cell
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.table import TO_TARGET, Row, Target, build_row

Score = tuple[float, float]  # lower is better; the second value breaks ties


def parse_target(table: object) -> Target:
    """Return the target of a section such as ``{"accuracy": 0.9}``."""
    if not isinstance(table, Mapping) or len(table) != 1:
        raise ConfigError(
            "target must have one metric and its level, as [target] accuracy = 0.9. The direction "
            'of a script\'s metric belongs at the top, as better = { reward = "higher" }.'
        )
    ((metric, level),) = table.items()
    return Target(metric=metric, level=level)


class Judge:
    """Ranks runs.

    Args:
        target: The study's target, if it has one.
        by: The column of the table to optimise. By default it is the steps to the target, with
            ties broken by ``floor``: the mean of the target's metric, or of the loss, over the last
            fifth of the evaluations.
        metric: The metric that takes the place of the loss if there is no target.
    """

    def __init__(self, target: Target | None, by: str | None = None, metric: str = "loss") -> None:
        self.target = target
        self.by = by
        self.metric = metric if target is None else target.metric

    @property
    def columns(self) -> list[str]:
        """The columns that decide, in order of precedence."""
        if self.by is not None:
            return [self.by]
        return ["floor"] if self.target is None else ["steps_to_target", "floor"]

    def better(self, column: str, directions: Mapping[str, str]) -> str:
        """Return "lower" or "higher" for a column; ``directions`` are of a task's own metrics."""
        if column.endswith("_to_target") or column in (*metrics.COSTS, "wall_s"):
            return metrics.LOWER
        metric = self.metric if column == "floor" else column
        return metrics.get_direction(metric, directions, ("floor", "wall_s", *TO_TARGET))

    def _list_needed(self, experiment: Experiment) -> list[tuple[str, str]]:
        """Return each column that the study needs from a run, with the setting that names it."""
        needed = [(f"stop.{metric}", metric) for metric in experiment.stop.targets]
        if self.target is not None:
            needed.append(("target", self.metric))
        if self.by and self.by != "floor":
            needed.append(("tune.by", self.by))
        return needed

    def check(self, experiment: Experiment) -> None:
        """Raise ConfigError if a needed metric has no declared direction."""
        for key, column in self._list_needed(experiment):
            try:
                self.better(column, metrics.get_custom_directions(experiment.task))
            except ConfigError as error:
                raise ConfigError(f"{key}: {error}") from None

    def check_recorded(self, tables: Sequence[Table]) -> None:
        """Raise ConfigError if these experiments will not record a needed metric.

        One experiment of each kind of task is evaluated at its initial model.
        """
        checked = set()
        for table in tables:
            task = table["task"]
            kind = (task.get("name"), task.get("file"), "topology" in table)
            if kind in checked:
                continue
            try:
                experiment = cell.build_experiment(table)
                known = {*cell.list_metrics(experiment), *metrics.COSTS, "wall_s"}
            except OffbeatError:
                continue  # the cell will report this error when it runs
            checked.add(kind)
            if self.target is not None:
                known.update(TO_TARGET)
            for key, column in self._list_needed(experiment):
                if column not in known:
                    hint = suggest_name(
                        column,
                        metrics.filter_targets(
                            known, metrics.get_custom_directions(experiment.task)
                        ),
                    )
                    raise ConfigError(f'{key}: runs have no metric "{column}"{hint}')

    def score(self, lines: Sequence[Line]) -> Score:
        """Return the score of a candidate from the lines of its seeds."""
        rows = [build_row(line, self.target, self.metric) for line in lines]
        if self.by is not None and all("evaluations" in line for line in lines):
            rows = [{self.by: None} | row for row in rows]  # a script may stop before it evaluates
        return self.score_rows(rows, lines[0].get("better", {}))

    def score_rows(self, rows: Sequence[Row], directions: Mapping[str, str]) -> Score:
        """Return the mean over the rows, which is infinite if a run failed or lacks the value."""
        if any(row["error"] for row in rows):
            return math.inf, math.inf
        by = self.by or "floor"
        if by not in rows[0]:
            raise ConfigError(f'tune.by: the table has no column "{by}"{suggest_name(by, rows[0])}')
        is_only_column = self.by is not None or self.target is None
        if is_only_column and any(row.get(by) is None for row in rows):
            return math.inf, 0.0
        sign = -1 if self.better(by, directions) == metrics.HIGHER else 1
        value = _mean([None if row[by] is None else sign * row[by] for row in rows])
        if is_only_column:
            return value, 0.0
        return _mean([row.get("steps_to_target") for row in rows]), value


def _mean(values: Sequence[float | None]) -> float:
    return sum(math.inf if value is None else value for value in values) / len(values)
