"""Colours, line styles, legends and file output shared by all matplotlib figures."""

import textwrap
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypedDict

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, StorageError
from offbeat.core.names import replace_unprintable

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure, FigureBase

Dash = str | tuple[int, tuple[float, ...]]  # a matplotlib line style

# A palette that readers with any colour vision can distinguish (Okabe and Ito), and then a wine red
# and a violet, since advice compares up to ten methods.
COLOURS = (
    *("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#F0E442"),
    *("#882255", "#7B52CC"),
)
DASHES: tuple[Dash, ...] = (
    "-",
    (0, (4, 1.6)),
    (0, (1, 1.6)),
    (0, (6, 1.6, 1, 1.6)),
    (0, (9, 3)),
    (0, (2, 1, 2, 3)),
    (0, (4, 1.2, 1, 1.2, 1, 1.2)),
    (0, (7, 1.4, 3, 1.4)),
)
WIDTHS = (1.6, 3.0, 0.8)  # line widths, used once all dashes are taken
MARKS = "os^Dvx+*"
MAX_INSIDE_LEGEND = 4  # entries; a longer legend goes beside the figure
MAX_INSIDE_NAME = 45  # characters; a longer name is wider than a panel
# A log axis has evenly spaced ticks up to the first ratio of its ends, ticks at 1, 2 and 5 up to
# the second, and beyond that only at powers of ten.
EVEN_TICKS_RATIO = 6.0
POWERS_OF_TEN_RATIO = 40.0
LOG_AXIS_RATIO = 5.0  # an x axis is logarithmic if its values differ by more than this
TRUETYPE = 42  # matplotlib's default font type, Type 3, is rejected by many publishers


class LineStyle(TypedDict):
    """Keyword arguments of ``Axes.plot`` that distinguish one line from the others."""

    color: str
    linestyle: Dash
    linewidth: float


def new_figure(size: tuple[float, float]) -> "Figure":
    """Return a figure of ``size`` inches that is independent of pyplot's windows and backend."""
    from matplotlib.figure import Figure

    return Figure(figsize=size, layout="constrained")


def keep_text_literal(figure: "Figure") -> None:
    """Stop matplotlib from reading the titles, labels and legends of ``figure`` as TeX.

    Tick labels are made when it is drawn; pass names through ``escape_text`` for these.
    """
    from matplotlib.text import Text

    axis_list = [axis for axes in figure.axes for axis in (axes.xaxis, axes.yaxis)]
    ticks = [tick for axis in axis_list for tick in (*axis.majorTicks, *axis.minorTicks)]
    generated = {label for tick in ticks for label in (tick.label1, tick.label2)}
    generated |= {axis.offsetText for axis in axis_list}
    for text in set(figure.findobj(Text)) - generated:
        if not getattr(text, "is_escaped", False):  # a figure may be saved several times
            text.set(text=escape_text(text.get_text()), usetex=False, parse_math=True)
            vars(text)["is_escaped"] = True


def escape_text(text: str) -> str:
    """Return what matplotlib draws as ``text``; control characters would corrupt an SVG."""
    lines = (replace_unprintable(line) for line in text.split("\n"))
    return "\n".join(lines).replace("$", r"\$")


def wrap_label(text: str, width: int = MAX_INSIDE_NAME) -> str:
    """Break a label that is longer than ``width`` characters into lines."""
    return text if len(text) <= width else textwrap.fill(text, width)


def label_legend(name: str) -> str:
    """Return a label that a legend shows; it leaves out those that start with an underscore."""
    name = wrap_label(name)
    return f" {name}" if name.startswith("_") else name


def save_figure(figure: "Figure", path: Path, dpi: int = 130) -> Path:
    """Write a figure in the format of the path's suffix, and return the path.

    Raises:
        ConfigError: The suffix is not a format that matplotlib can write.
        StorageError: The file cannot be written.
    """
    import matplotlib

    if not path.suffix:  # matplotlib would write to another name
        raise ConfigError(f"{path}: the file name needs a suffix, such as .pdf, .svg or .png.")
    keep_text_literal(figure)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with matplotlib.rc_context({"pdf.fonttype": TRUETYPE, "ps.fonttype": TRUETYPE}):
            figure.savefig(path, dpi=dpi)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror})") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None
    return path


def add_legend(figure: "FigureBase", axes: "Axes") -> None:
    """Put a short legend inside ``axes``, and a long one beside ``figure``, which is widened."""
    handles, names = axes.get_legend_handles_labels()
    if len(names) <= MAX_INSIDE_LEGEND and all(len(name) <= MAX_INSIDE_NAME for name in names):
        axes.legend(frameon=False)
        return
    root = axes.get_figure(root=True)
    assert root is not None
    root.set_figwidth(
        root.get_figwidth() + 0.4 + 0.065 * min(max(map(len, names)), MAX_INSIDE_NAME)
    )
    figure.legend(handles, names, frameon=False, fontsize=8, loc="outside right upper")


def draw_curve(
    axes: "Axes",
    x: NDArray,
    y: NDArray,
    name: str,
    style: LineStyle,
    band: Sequence[NDArray] = (),
    opacity: float = 0.2,
    point_marker: str | None = "o",
) -> None:
    """Draw a named line, and shade the ``band`` between a lower and an upper curve, if given."""
    marker = point_marker if np.isfinite(y).sum() == 1 else None  # one point makes no line
    axes.plot(x, y, label=label_legend(name), marker=marker, **style)
    if band:
        axes.fill_between(x, band[0], band[1], color=style["color"], alpha=opacity, lw=0)


def use_log_scale(axes: "Axes", name: Literal["x", "y"]) -> None:
    """Make an axis logarithmic, with labels that do not overlap. Call it after plotting.

    Values that are not positive are left out, such as the evaluation at time 0.
    """
    from matplotlib import ticker

    if name == "x":
        axes.set_xscale("log", nonpositive="mask")
    else:
        axes.set_yscale("log")
    axis = axes.xaxis if name == "x" else axes.yaxis
    low, high = axes.get_xlim() if name == "x" else axes.get_ylim()
    axis.set_minor_formatter(ticker.NullFormatter())
    if high >= POWERS_OF_TEN_RATIO * low:
        return
    is_narrow = high < EVEN_TICKS_RATIO * low
    axis.set_major_locator(
        ticker.MaxNLocator(4) if is_narrow else ticker.LogLocator(subs=(1, 2, 5))
    )
    axis.set_major_formatter(ticker.StrMethodFormatter("{x:,g}"))


def choose_line_styles(lines: Sequence[tuple[int, int]]) -> list[LineStyle]:
    """Return a distinct style for each distinct pair of a colour index and a dash index.

    When the colours run out, further dashes and then further widths are used.

    >>> pairs = [(colour, dash) for colour in range(16) for dash in range(6)]
    >>> len({str(style) for style in choose_line_styles(pairs)})
    96
    """
    dash_count = max((dash for _, dash in lines), default=0) + 1
    styles = []
    for colour, dash in lines:
        palette_round, colour_index = divmod(colour, len(COLOURS))
        width_index, dash_index = divmod(dash + dash_count * palette_round, len(DASHES))
        style = LineStyle(
            color=COLOURS[colour_index],
            linestyle=DASHES[dash_index],
            linewidth=WIDTHS[width_index % len(WIDTHS)],
        )
        styles.append(style)
    return styles
