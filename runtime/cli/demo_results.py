"""The table and the picture of one part of ``offbeat demo``: seconds, and where they go."""

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np

from offbeat.runtime.api import api
from offbeat.runtime.api.figure_style import COLOURS, new_figure, save_figure
from offbeat.runtime.api.plots import draw_timeline
from offbeat.runtime.api.shown import build_table
from offbeat.runtime.api.trace_summary import summarize_timeline
from offbeat.runtime.cli.runs import console, print_plain
from offbeat.runtime.experiment.settings import Evaluate, Stop

TIMED_ROUNDS = 200
ACTIVITIES = {"computing": COLOURS[0], "communicating": COLOURS[4], "idle": "silver"}


def divide_time(result: api.Result) -> list[float]:
    """Return the shares of the workers' time for each of ``ACTIVITIES``.

    Communicating is the time that the same run saves on links without delays. So a transfer that
    overlaps a computation does not count.
    """
    busy = result.final["busy"]
    fleet = result.experiment.fleet
    communicating = 0.0
    if fleet.bandwidth or fleet.latency_s:
        free_fleet = replace(fleet, bandwidth=None, latency_s=0.0)
        stop = Stop(steps=min(TIMED_ROUNDS, int(result.final["step"])))
        once = Evaluate(steps=stop.steps)
        free = api.execute(replace(result.experiment, fleet=free_fleet, stop=stop, evaluate=once))
        if free.reason == "interrupted":
            raise KeyboardInterrupt
        communicating = max(0.0, 1 - busy / free.final["busy"])
    return [busy, communicating, max(0.0, 1 - busy - communicating)]


def report_results(results: Mapping[str, api.Result], target: float, path: Path) -> None:
    """Print each run's seconds to the ``target`` loss, and draw the runs into ``path``."""
    shares = [divide_time(result) for result in results.values()]
    rows = []
    for (label, result), own in zip(results.items(), shares, strict=True):
        seconds = result.time_to("loss", target) or math.inf
        reached = f"{seconds:,.0f}" if math.isfinite(seconds) else "not reached"
        rows.append([label, reached, *(f"{share:.0%}" for share in own)])
    console.print(build_table(["method", f"seconds to\nloss {target:g}", *ACTIVITIES], rows))
    print_plain(f"picture: {_draw_results(results, shares, target, path)}")


def _draw_results(
    results: Mapping[str, api.Result], shares: list[list[float]], target: float, path: Path
) -> Path:
    figure = new_figure((11, 5.6))
    top, bottom = figure.subfigures(2, 1, squeeze=False, height_ratios=[3, 2])[:, 0]
    curves, bars = top.subplots(1, 2, width_ratios=[3, 2])
    for (label, result), colour in zip(results.items(), COLOURS, strict=False):
        curves.plot(result.column("time_s"), result.column("loss"), label=label, color=colour)
    curves.axhline(target, color="grey", linestyle=":", label="target")
    curves.set(xlabel="seconds", ylabel="loss")
    curves.legend(frameon=False)

    left = np.zeros(len(results))
    for (name, colour), widths in zip(ACTIVITIES.items(), 100 * np.array(shares).T, strict=True):
        bars.barh(list(results), widths, left=left, color=colour, label=name)
        left += widths
    bars.set(xlabel="% of the workers' time", xlim=(0, 100))
    bars.invert_yaxis()
    bars.legend(frameon=False, fontsize=8, ncols=3, loc="lower right", bbox_to_anchor=(1, 1))

    for index, (label, result) in enumerate(results.items(), start=1):
        run = result.experiment
        is_gossip = run.topology is not None
        timeline = summarize_timeline(result.read_trace_chunks, run.fleet.workers, is_gossip)
        assert timeline is not None
        axes = bottom.add_subplot(1, len(results), index)
        draw_timeline(axes, timeline, timeline["until_s"])
        axes.set_title(label, fontsize=9, loc="left")
        axes.set_xlabel("seconds (blue: computing)")
    return save_figure(figure, path)
