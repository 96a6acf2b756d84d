"""Progress bars and tables for terminals and notebooks."""

import sys
import time
from base64 import b64encode
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from html import escape
from importlib import import_module
from io import BytesIO
from types import TracebackType
from typing import Any

from rich.console import Console, JustifyMethod
from rich.progress import BarColumn, TextColumn, TimeRemainingColumn
from rich.progress import Progress as RichProgress
from rich.table import Table
from rich.text import Text

from offbeat.core.errors import ConfigError
from offbeat.core.names import replace_unprintable
from offbeat.runtime.api.figure_style import keep_text_literal
from offbeat.runtime.api.launch import Progress
from offbeat.runtime.api.plots import PlottedRun, draw_overview
from offbeat.runtime.experiment.metrics import format_value, list_columns
from offbeat.runtime.experiment.splits import get_splits

BAR_DELAY_S = 1.0  # a shorter run shows no progress bar
COLUMN_GAP = 2  # characters between the columns of a table
NOTEBOOK_REFRESH_S = 0.2  # between two updates of the bar in a notebook


def in_notebook() -> bool:
    """Return whether this process is a notebook kernel."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return hasattr(shell, "kernel")


class ProgressBar:
    """A progress bar for a terminal or a notebook. As a context manager, it disappears on exit.

    Args:
        label: The text before the bar.
        console: Where to draw it. The default is standard error, which keeps the output clean.
    """

    def __init__(self, label: str, console: Console | None = None) -> None:
        self._label = label
        self._next_s = time.monotonic() + BAR_DELAY_S
        self._display: Any = None  # IPython's handle of the output in a notebook
        self._console = console or Console(stderr=True)
        self._bar = RichProgress(
            TextColumn("{task.description:<18}", markup=False),
            BarColumn(),
            TextColumn("{task.percentage:>3.0f}%"),
            TimeRemainingColumn(),
            TextColumn("{task.fields[note]}", markup=False),
            console=self._console,
            transient=True,
            disable=not self._console.is_terminal,
        )

    def __enter__(self) -> "ProgressBar":
        return self

    def __call__(self, fraction: float, note: str = "") -> None:
        """Show that ``fraction`` of the work is done, with ``note`` after the bar."""
        if time.monotonic() < self._next_s:
            return
        if in_notebook():
            self._next_s = time.monotonic() + NOTEBOOK_REFRESH_S
            html = f"<progress value={fraction}></progress> {fraction:.0%} {escape(note)}"
            self._draw(f"{escape(self._label)} {html}")
            return
        if not self._bar.tasks:
            self._bar.add_task(replace_unprintable(self._label), total=1.0, note="")
            self._bar.start()
        self._bar.update(self._bar.task_ids[0], completed=fraction, note=note)

    def _draw(self, text: str) -> None:
        shell = import_module("IPython.display")
        if self._display is None:
            self._display = shell.display(shell.HTML(text), display_id=True)
        else:
            self._display.update(shell.HTML(text))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._bar.stop()
        if self._display is not None:
            self._draw("")


@contextmanager
def open_progress(progress: Progress | bool, label: str) -> Iterator[Progress | None]:
    """Yield the function that receives the fraction done: a bar if ``progress`` is True."""
    if progress is True:
        with ProgressBar(label) as bar:
            yield bar
    else:
        yield progress or None


def build_table(
    heads: Sequence[str],
    rows: Iterable[Sequence[str]],
    text_columns: int = 1,
    title: str | None = None,
) -> Table:
    """Return a terminal table with ``text_columns`` columns of text, and then numbers."""
    table = Table(box=None, header_style="bold", pad_edge=False)
    if title is not None:
        table.title = Text(replace_unprintable(title), style="table.title", justify="left")
    for index, heading in enumerate(heads):
        justify: JustifyMethod = "left" if index < text_columns else "right"
        is_number = index >= text_columns
        table.add_column(_as_text(heading), justify=justify, no_wrap=is_number, overflow="fold")
    for row in rows:
        table.add_row(*map(_as_text, row))
    return table


def _as_text(cell: str) -> Text:
    """Return a cell in which rich reads no markup or emoji, and the terminal no commands."""
    return Text("\n".join(map(replace_unprintable, cell.split("\n"))))


def split_table_to_width(
    heads: Sequence[str], rows: Sequence[Sequence[str]], width: int, text_columns: int = 1
) -> list[Table]:
    """Lay out a table so that nothing is cut off in a terminal of ``width`` characters.

    If it is too wide, its headings take two lines. If it still is, it continues in further tables,
    each of which repeats the first ``text_columns`` columns. If there are several of those and they
    take over half the width, they are shown once, and the tables repeat a row number instead.
    """
    available = width + COLUMN_GAP  # the last column has no gap after it
    if sum(_measure_columns(heads, rows)) > available:
        heads = [*heads[:text_columns], *map(_break_heading, heads[text_columns:])]
    widths = _measure_columns(heads, rows)
    repeated = text_columns
    if text_columns > 1 and sum(widths) > available and sum(widths[:text_columns]) > width // 2:
        heads = ["#", *heads]
        rows = [[str(number), *row] for number, row in enumerate(rows, start=1)]
        widths = _measure_columns(heads, rows)
        text_columns += 1
        repeated = 1
    available -= min(sum(widths[:repeated]), width // 2)  # text columns can wrap
    groups: list[list[int]] = [[]]
    for at in range(repeated, len(heads)):
        is_full = sum(widths[column] for column in (*groups[-1], at)) > available
        if groups[-1] and (is_full or at == text_columns):
            groups.append([])
        groups[-1].append(at)
    tables = []
    for group in groups:
        chosen = [*range(repeated), *group]
        cells = [[row[at] for at in chosen] for row in rows]
        texts = sum(at < text_columns for at in chosen)
        tables.append(build_table([heads[at] for at in chosen], cells, texts))
    return tables


def _measure_columns(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the width of each column, with the gap after it."""
    texts = [[*head.split("\n"), *(row[at] for row in rows)] for at, head in enumerate(heads)]
    return [max(map(len, column)) + COLUMN_GAP for column in texts]


def _break_heading(heading: str) -> str:
    """Break a heading at the space that makes it narrowest."""
    spaces = [at for at, character in enumerate(heading) if character == " "]
    if not spaces:
        return heading
    at = min(spaces, key=lambda at: max(at, len(heading) - at - 1))
    return f"{heading[:at]}\n{heading[at + 1 :]}"


def render_html_table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table as HTML, with its text escaped."""

    def render_row(tag: str, cells: Sequence[str]) -> str:
        return "<tr>" + "".join(f"<{tag}>{escape(cell)}</{tag}>" for cell in cells) + "</tr>"

    body = "".join(render_row("td", row) for row in rows)
    return f"<table>{render_row('th', heads)}{body}</table>"


def render_result(result: PlottedRun, name: str, status: str) -> str:
    """Return a run as HTML: its name and status, its final metrics, and its overview picture."""
    titles = list_columns(result.final, splits=get_splits(result.experiment))
    table = render_html_table(
        [*titles.values()], [[format_value(key, result.final[key]) for key in titles]]
    )
    text = f"<b>{escape(name)}</b> ({escape(status)}){table}"
    try:
        figure = draw_overview([result])
    except ConfigError:  # matplotlib is not installed
        return text
    keep_text_literal(figure)
    data = BytesIO()
    figure.savefig(data, format="png", dpi=72)
    return f'{text}<img src="data:image/png;base64,{b64encode(data.getvalue()).decode()}">'
