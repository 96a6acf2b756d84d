"""Arrange runs for display: which keys vary, which runs share a setting, and how each is drawn.

An *axis* is a varied key, such as the method. A *setting* is one value of every axis. The runs of
a setting differ only in their seed.
"""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from offbeat.runtime.api.figure_style import COLOURS, LineStyle, choose_line_styles
from offbeat.runtime.studies.study_table import LABEL
from offbeat.runtime.studies.table import label_axis_values, label_setting

MAX_LINES = 12  # settings that a report shows when it opens


class Axis(TypedDict):
    """A varied key and its values."""

    key: str
    label: str
    values: list[str]
    short: list[str]  # the values as a legend shows them
    first: int | None  # the only value that is shown at first, or None for all


class Setting(TypedDict):
    """A combination of values."""

    at: list[int]  # the index of its value on each axis
    name: str
    runs: int
    first: bool  # whether it is shown at first
    short: NotRequired[str]  # its label in a legend
    colour: NotRequired[int]
    dash: NotRequired[int]
    line: NotRequired[LineStyle]


class Layout:
    """The axes and settings of some runs.

    Args:
        runs: The values of each run's varied keys.

    Attributes:
        members: The indices of each setting's runs.
        colour_axis: The axis that colours stand for: the method, or else the first that varies.
    """

    def __init__(self, runs: Sequence[Mapping[str, object]]) -> None:
        self.axes: list[Axis] = []
        for key in dict.fromkeys(key for run in runs for key in run):
            values = list(dict.fromkeys(str(run.get(key, "")) for run in runs))
            label = "method" if key.removeprefix(LABEL) == "algorithm" else key
            label = label.removeprefix("fleet.").removeprefix(LABEL)
            short = label_axis_values(key, values)
            self.axes.append(Axis(key=key, label=label, values=values, short=short, first=None))
        members: dict[tuple[int, ...], list[int]] = {}
        for index, run in enumerate(runs):
            at = tuple(axis["values"].index(str(run.get(axis["key"], ""))) for axis in self.axes)
            members.setdefault(at, []).append(index)
        self.members = list(members.values())
        self.settings = [
            Setting(at=list(at), name=label_setting(runs[found[0]]), runs=len(found), first=True)
            for at, found in members.items()
        ]
        self._varied = [index for index, axis in enumerate(self.axes) if len(axis["values"]) > 1]
        methods = [index for index in self._varied if self.axes[index]["label"] == "method"]
        small = [index for index in self._varied if len(self.axes[index]["values"]) <= len(COLOURS)]
        self.colour_axis = (methods or small or self._varied or [0])[0]
        self._style_settings()

    def focus_on(self, best: Setting) -> None:
        """Fix the last axes at the values of ``best``, until at most ``MAX_LINES`` are shown."""
        for index in reversed(self._varied):
            if sum(setting["first"] for setting in self.settings) <= MAX_LINES:
                break
            if index != self.colour_axis:
                self.axes[index]["first"] = best["at"][index]
                for setting in self.settings:
                    setting["first"] &= setting["at"][index] == best["at"][index]
        self._style_settings()

    def label(self, position: Mapping[int, int]) -> str:
        """Return the legend label of some axes' values, given as axis index -> value index."""
        words = [self.axes[axis]["short"][position[axis]] for axis in self._list_varied(position)]
        return " · ".join(filter(None, words))

    def choose_colours_and_dashes(
        self, positions: Sequence[Mapping[int, int]]
    ) -> list[tuple[int, int]]:
        """Return a colour index from the colour axis, and a dash index from all other axes."""
        dashes: dict[tuple[int, ...], int] = {}
        pairs = []
        for position in positions:
            others = [axis for axis in self._list_varied(position) if axis != self.colour_axis]
            dash = dashes.setdefault(tuple(position[axis] for axis in others), len(dashes))
            pairs.append((position.get(self.colour_axis, 0), dash))
        return pairs

    def _list_varied(self, position: Mapping[int, int]) -> list[int]:
        return [axis for axis in self._varied if axis in position]

    def _style_settings(self) -> None:
        """Set each setting's label and line. Those shown at first get the most distinct dashes."""
        ordered = sorted(self.settings, key=lambda setting: not setting["first"])
        positions = [dict(enumerate(setting["at"])) for setting in ordered]
        pairs = self.choose_colours_and_dashes(positions)
        styles = choose_line_styles(pairs)
        for setting, position, pair, style in zip(ordered, positions, pairs, styles, strict=True):
            setting["short"] = self.label(position) or setting["name"]
            setting["colour"], setting["dash"] = pair
            setting["line"] = style
