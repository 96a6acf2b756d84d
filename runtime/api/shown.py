"""What is shown where somebody looks: how far a run is, and results in a notebook."""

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
from offbeat.runtime.api.launch import Progress
from offbeat.runtime.api.plots import draw_overview, keep_text_literal
from offbeat.runtime.experiment.divergence import DIVERGING
from offbeat.runtime.experiment.metrics import columns, said
from offbeat.runtime.experiment.splits import get_splits

BAR_DELAY_S = 1.0  # what is over sooner needs none
COLUMN_GAP = 2  # characters between the columns of a sheet
NOTEBOOK_REFRESH_S = 0.2  # between two pictures of it in a notebook


def in_notebook() -> bool:
    """Whether a notebook's cell shows what this process displays."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return hasattr(shell, "kernel")


class ProgressBar:
    """Call it with the fraction done; as a context it is gone at the end.

    Args:
        label: what stands before it.
        console: where it is drawn; None: on standard error, so that output stays as it is.
    """

    def __init__(self, label: str, console: Console | None = None) -> None:
        self._label, self._next_s = label, time.monotonic() + BAR_DELAY_S
        self._cell: Any = None  # of a notebook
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
        """So much is done; ``note`` says more of it."""
        if time.monotonic() < self._next_s:
            return
        if in_notebook():
            self._next_s = time.monotonic() + NOTEBOOK_REFRESH_S
            words = f"<progress value={fraction}></progress> {fraction:.0%} {escape(note)}"
            self._draw(f"{escape(self._label)} {words}")
            return
        if not self._bar.tasks:
            self._bar.add_task(replace_unprintable(self._label), total=1.0, note="")
            self._bar.start()
        self._bar.update(self._bar.task_ids[0], completed=fraction, note=note)

    def _draw(self, text: str) -> None:
        shell = import_module("IPython.display")
        if self._cell is None:
            self._cell = shell.display(shell.HTML(text), display_id=True)
        else:
            self._cell.update(shell.HTML(text))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._bar.stop()
        if self._cell is not None:
            self._draw("")


@contextmanager
def open_progress(progress: Progress | bool, label: str) -> Iterator[Progress | None]:
    """What to call with the fraction done: a ``ProgressBar`` where ``progress`` is True."""
    if progress is True:
        with ProgressBar(label) as bar:
            yield bar
    else:
        yield progress or None


def build_table(
    heads: Sequence[str], rows: Iterable[Sequence[str]], words: int = 1, title: str | None = None
) -> Table:
    """A table for a terminal; its first ``words`` columns are text, the others numbers."""
    table = Table(box=None, header_style="bold", pad_edge=False)
    if title is not None:
        table.title = Text(replace_unprintable(title), style="table.title", justify="left")
    for at, head in enumerate(heads):
        justify: JustifyMethod = "left" if at < words else "right"
        table.add_column(_as_text(head), justify=justify, no_wrap=at >= words)
    for row in rows:
        table.add_row(*map(_as_text, row))
    return table


def _as_text(cell: str) -> Text:
    """Return a cell in which rich reads no markup or emoji, and the terminal no commands."""
    return Text("\n".join(map(replace_unprintable, cell.split("\n"))))


def split_table_to_width(
    heads: Sequence[str], rows: Sequence[Sequence[str]], width: int, words: int = 1
) -> list[Table]:
    """Lay out a ``sheet`` so that no number is cut off in a terminal of ``width`` characters.

    If it is too wide, its headings take two lines. If it still is, it continues in further tables,
    each of which repeats the first ``words`` columns.
    """

    def measure(titles: Sequence[str]) -> list[int]:
        texts = [
            [*title.split("\n"), *(row[at] for row in rows)] for at, title in enumerate(titles)
        ]
        return [max(map(len, column)) + COLUMN_GAP for column in texts]

    room = width + COLUMN_GAP  # the last column has no gap after it
    if sum(measure(heads)) > room:
        heads = [*heads[:words], *map(_break_heading, heads[words:])]
    widths = measure(heads)
    room -= min(sum(widths[:words]), width // 2)  # text columns can wrap
    groups: list[list[int]] = [[]]
    for at in range(words, len(heads)):
        if groups[-1] and sum(widths[column] for column in (*groups[-1], at)) > room:
            groups.append([])
        groups[-1].append(at)
    selections = [[*range(words), *group] for group in groups]
    return [
        build_table(
            [heads[at] for at in chosen], [[row[at] for at in chosen] for row in rows], words
        )
        for chosen in selections
    ]


def _break_heading(heading: str) -> str:
    """Break a heading at the space that makes it narrowest."""
    spaces = [at for at, character in enumerate(heading) if character == " "]
    if not spaces:
        return heading
    at = min(spaces, key=lambda at: max(at, len(heading) - at - 1))
    return f"{heading[:at]}\n{heading[at + 1 :]}"


def render_html_table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table in HTML."""
    lines = [("th", heads), *(("td", row) for row in rows)]
    cells = ("".join(f"<{kind}>{escape(one)}</{kind}>" for one in line) for kind, line in lines)
    return f"<table>{''.join(f'<tr>{line}</tr>' for line in cells)}</table>"


def render_result(result: Any) -> str:
    """A result in HTML: its final metrics as a table, and its curves."""
    titles = columns(result.final, splits=get_splits(result.experiment))
    table = render_html_table(
        [*titles.values()], [[said(key, result.final[key]) for key in titles]]
    )
    status = f"{result.reason}, {DIVERGING}" if result.diverging else result.reason
    text = f"<b>{escape(result.name)}</b> ({escape(status)}){table}"
    try:
        figure = draw_overview([result])
    except ConfigError:  # without matplotlib there is the table
        return text
    keep_text_literal(figure)
    data = BytesIO()
    figure.savefig(data, format="png", dpi=72)
    return f'{text}<img src="data:image/png;base64,{b64encode(data.getvalue()).decode()}">'
