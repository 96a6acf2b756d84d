"""What tables and figures call the values that a study varies. No label has a path or a hash."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.core.names import number_repeats, shorten_labels
from offbeat.core.registry import parse_call
from offbeat.runtime.studies.graphs import GRAPHS
from offbeat.runtime.studies.study_table import LABEL, Grid, list_labels
from offbeat.runtime.studies.table import format_axis_value
from offbeat.topologies import saved


class Labels:
    """The labels of a study's values.

    Args:
        groups: The study's varied keys, in groups whose values are paired.
        folder: Its folder, which has the graphs that were made in Python.

    Attributes:
        graph_keys: The label keys that name the graph, and nothing else.
    """

    def __init__(self, groups: Sequence[Grid], folder: Path) -> None:
        self._labels = {
            key: _label_values(key, values, folder)
            for group in groups
            for key, values in group.items()
            if not key.startswith(LABEL)
        }
        self.graph_keys = [key for group in groups for key in _find_graph_labels(group)]

    def get(self, key: str, value: object) -> object:
        """Return the label of a value of ``key``. A number stays a number."""
        text = format_axis_value(key, value)
        return self._labels.get(key, {}).get(text, text) if isinstance(text, str) else text


def is_stored_graph(value: object) -> bool:
    """Return whether a value stands for a topology that was made in Python."""
    return isinstance(value, Mapping) and value.get("name") == saved.SAVED and "path" in value


def locate_graph(table: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Return the table of a stored graph with its path in ``folder``, which may have moved."""
    path = folder / GRAPHS / Path(table["path"]).name
    return {**table, "path": str(path)} if path.exists() else dict(table)


def name_stored_graph(table: Mapping[str, str]) -> str:
    """Return the title or a description of a stored graph."""
    try:
        return saved.name_topology(saved.saved(table["path"]))
    except ConfigError:  # the results can be shown without it
        return "graph"


def _label_values(key: str, values: Sequence[object], folder: Path) -> dict[str, str]:
    """Return the labels of one key's values, by their complete texts."""
    by_text = {text: one for one in values if isinstance(text := format_axis_value(key, one), str)}
    labels = shorten_labels(list(by_text))
    files = [_name_graph_file(text) if key == "topology" else None for text in by_text]
    for index, (value, file) in enumerate(zip(by_text.values(), files, strict=True)):
        if isinstance(value, Mapping) and is_stored_graph(value):
            labels[index] = name_stored_graph(locate_graph(value, folder))
        elif isinstance(value, Mapping) and "name" not in value:
            labels[index] = labels[index].removeprefix("(").removesuffix(")")
        elif file is not None and files.count(file) == 1:
            labels[index] = file
    return dict(zip(by_text, number_repeats(labels), strict=True))


def _name_graph_file(text: str) -> str | None:
    """Return "office" for "file('graphs/office.csv')", and None for a graph without a file."""
    if not text.startswith(("file(", "file:", "timed(", "timed:")):
        return None
    _, arguments, options = parse_call(text, "topology")
    path = arguments[0] if arguments else options.get("path", options.get("file"))
    return Path(path).stem if isinstance(path, str) else None


def _find_graph_labels(group: Grid) -> list[str]:
    """Return the label keys of a ``zip`` table whose values follow from its graphs."""
    columns = [values for key, values in group.items() if key.partition(".")[0] == "topology"]
    graphs = [str(options) for options in zip(*columns, strict=True)]
    return [
        key
        for key in list_labels(group)
        if graphs and len(set(zip(graphs, group[key], strict=True))) == len(set(graphs))
    ]
