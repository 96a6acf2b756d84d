"""The page of ``advise``: the verdict, one chart, how to run the winner, and the ranking."""

import base64
import io
from html import escape
from statistics import fmean
from typing import TYPE_CHECKING

import numpy as np

from offbeat.runtime.advice.result import Advice, format_number
from offbeat.runtime.advice.trials import find_metric, get_loss
from offbeat.runtime.api.figure_style import COLOURS, new_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes

MAX_CURVES = 5  # besides DDP's
STYLE = """
body { font: 16px/1.5 system-ui, sans-serif; max-width: 58rem; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.5rem }
img { max-width: 100% }
pre { background: #f3f4f6; padding: .7rem; overflow-x: auto; font-size: .8rem }
table { border-collapse: collapse; font-size: .85rem; display: block; overflow-x: auto }
th, td { padding: .2rem .6rem; text-align: right; border-bottom: 1px solid #ddd }
:is(th, td):nth-child(-n+2) { text-align: left }
"""


def render_page(advice: Advice) -> str:
    """Return a page that needs no other file."""
    headline, _, details = advice.verdict.partition(". ")
    parts = [
        '<!doctype html><html lang="en"><meta charset="utf-8"><title>Advice</title>',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f'<meta name="description" content="{escape(advice.verdict)}"><style>{STYLE}</style>',
        f"<h1>{escape(headline)}</h1><p>{escape(details)}</p>",
        _render_chart(advice),
    ]
    for title, text in (("Run it", advice.command), ("Or in your own script", advice.code)):
        if text:
            parts.append(f"<h2>{title}</h2><pre>{escape(text)}</pre>")
    parts.append("<h2>All methods</h2><table>")
    for index, row in enumerate(advice.tabulate()):
        tag = "td" if index else "th"
        parts.append("<tr>" + "".join(f"<{tag}>{escape(text)}</{tag}>" for text in row) + "</tr>")
    notes = "".join(f"<li>{escape(note)}</li>" for note in advice.notes)
    return "\n".join([*parts, f"</table><ul>{notes}</ul></html>"])


def _render_chart(advice: Advice) -> str:
    figure = new_figure((8, 3.6))
    axes = figure.subplots()
    draw = _draw_losses if advice.reference.lines else _draw_times
    draw(axes, advice)
    axes.spines[["top", "right"]].set_visible(False)
    file = io.BytesIO()
    figure.savefig(file, format="png", dpi=130)
    data = base64.b64encode(file.getvalue()).decode()
    return f'<img alt="{escape(axes.get_title())}" src="data:image/png;base64,{data}">'


def _draw_losses(axes: "Axes", advice: Advice) -> None:
    """Draw the runs on fresh seeds. An untrained winner gets DDP's curve at its own speed."""
    reference = advice.reference
    metric = find_metric(reference.lines[0])
    others = [one for one in advice.ranking if one is not reference]
    shown = [one for one in others if len(one.lines) > 1 or one is advice.winner][:MAX_CURVES]
    for one, colour in zip([reference, *shown], ["black", *COLOURS], strict=False):
        curves = [line["curve"] for line in one.lines or reference.lines]
        gradients = np.array(curves[0]["gradients"])
        losses = [np.interp(gradients, curve["gradients"], curve[metric]) for curve in curves]
        label = "DDP" if one is reference else one.name + ("" if one.lines else ", assumed")
        seconds = gradients / advice.fleet.workers * one.batch_s
        style = ".-" if one.lines else ".--"
        axes.plot(seconds, np.mean(losses, axis=0), style, color=colour, label=label)
    target = fmean(map(get_loss, reference.lines))
    axes.axhline(target, color="grey", linestyle=":", label=f"target: {target:.4g}")
    name = metric.replace("_", " ")
    axes.set(title=f"The {name} in the longest trials", xlabel="simulated seconds", ylabel=name)
    axes.legend(frameon=False)


def _draw_times(axes: "Axes", advice: Advice) -> None:
    timed = [one for one in reversed(advice.ranking) if one.steps]
    names = ["DDP" if one is advice.reference else one.name for one in timed]
    colours = [COLOURS[0] if one is advice.winner else "silver" for one in timed]
    bars = axes.barh(names, [one.seconds for one in timed], color=colours)
    axes.bar_label(bars, [format_number(one.seconds) for one in timed], padding=3)
    axes.set(title="Time for DDP's samples; no losses were compared", xlabel="simulated seconds")
