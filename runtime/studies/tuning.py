"""Messages that tell the reader of a study how it was tuned, and where its grid was too narrow."""

from collections.abc import Iterable, Mapping

from offbeat.runtime.experiment import metrics
from offbeat.runtime.studies.search import is_rate
from offbeat.runtime.studies.study import Study
from offbeat.runtime.studies.table import Row, label_derived_columns, label_setting

MAX_NAMED_SETTINGS = 4  # in one warning


def describe_tuning(
    study: Study, splits: Mapping[str, str], directions: Mapping[str, str]
) -> str | None:
    """Return what was tuned, by which metric and on which seeds; None if nothing was tuned.

    Args:
        study: The study.
        splits: The data that each metric is measured on.
        directions: The direction of the task's custom metrics.
    """
    if study.tune is None:
        return None
    labels = label_derived_columns(study.judge.metric, splits)
    criteria = []
    for column in study.judge.columns:
        label = labels.get(column) or f"final {metrics.describe(column, splits).column}"
        is_lower = study.judge.better(column, directions) == metrics.LOWER
        criteria.append(f'the {"lowest" if is_lower else "highest"} "{label}"')
    keys = ", ".join(study.tune.list_keys())
    text = f"Tuned {keys} for each setting by {', then '.join(criteria)}, "
    text += f"on {_name_seeds(study.tuning_seeds)}"
    if study.tune.halving not in (None, 1):
        text += f", with successive halving by {study.tune.halving:g}"
    if study.tune.search == "local":
        text += ", one key at a time"
    if study.tune.stable:
        text += ", without values that diverge on any seed"
    text += f". The results are from {_name_seeds(study.seeds)}"
    if set(study.tuning_seeds) & set(study.seeds):
        return text + "; set tune.seeds to other seeds for an unbiased estimate."
    return text + "."


def warn_of_edges(study: Study, rows: Iterable[Row]) -> list[str]:
    """Return a warning for each tuned key whose best value was its smallest or largest candidate.

    Each of ``rows`` has the varied and the tuned values of one cell.
    """
    varied = study.shown_keys
    names_by_edge: dict[tuple[str, str, float], dict[str, None]] = {}
    for row in rows:
        name = label_setting({key: row[key] for key in varied})
        for key, edge in study.find_edges(row).items():
            names_by_edge.setdefault((key, edge, row[key]), {})[name] = None
    grid, widen = "[tune]", "widen = true"
    if study.race_options is not None:  # advise --script writes such a study from its options
        grid, widen = "--tune, or to [tune] in a study file", "--set tune.widen=true"
    warnings = []
    for (key, edge, value), names in names_by_edge.items():
        listed = "; ".join(list(names)[:MAX_NAMED_SETTINGS])
        if len(names) > MAX_NAMED_SETTINGS:
            listed += f"; and {len(names) - MAX_NAMED_SETTINGS} more"
        where = f" for {listed}" if varied else ""
        direction = "smaller" if edge == "smallest" else "larger"
        may_widen = study.tune is not None and not study.tune.widen and is_rate(key)
        warnings.append(
            f"The best {key} is at the edge of the grid{where}: {value:g} is the {edge} "
            f"candidate. Add {direction} values to {grid}."
            + (f" With {widen}, the study does that itself." if may_widen else "")
        )
    return warnings


def _name_seeds(seeds: list[int]) -> str:
    if len(seeds) == 1:
        return f"seed {seeds[0]}"
    if len(seeds) > 3 and seeds == list(range(seeds[0], seeds[-1] + 1)):
        return f"seeds {seeds[0]} to {seeds[-1]}"
    return f"seeds {', '.join(map(str, seeds))}"
