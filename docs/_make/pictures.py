"""The pictures of the concept pages, drawn from real runs."""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
import results
from drawing import COLOURS, GROUND, INK, SOFT, Panels, panel

import offbeat
from offbeat.algorithms.compression import COMPRESSORS
from offbeat.runtime.api.graph_plots import draw_class_counts
from offbeat.runtime.api.plots import draw_timeline
from offbeat.runtime.report.script_timeline import summarize_script_timeline
from offbeat.runtime.run.records import get_column
from offbeat.workers.tasks import logistic

WIDE = 7.2  # inches
ARROW = {"arrowstyle": "-|>", "shrinkA": 0, "shrinkB": 0, "lw": 1}


def run_three_workers(
    method: str, seconds: float, speeds: str = "[1.0, 1.6, 2.7]", **more: Any
) -> Any:
    """Return a run of three workers that is short enough to draw every job."""
    task = "least-squares(workers=3, noise=0.1)"
    fleet = {"workers": 3, "speeds": speeds}
    return offbeat.run(task, method, fleet, stop={"seconds": seconds}, **more)


def draw_jobs(axes: plt.Axes, trace: np.ndarray, label: Callable[[np.void], str]) -> None:
    """Draw jobs as bars, with one lane per worker."""
    read = ("worker", "start_s", "end_s")
    for row, worker, start, end in zip(
        trace, *(get_column(trace, key) for key in read), strict=True
    ):
        colour = COLOURS[int(worker)]
        axes.barh(worker, end - start, 0.62, start, color=colour, alpha=0.85, edgecolor=GROUND)
        axes.text((start + end) / 2, worker, label(row), ha="center", va="center", color=GROUND)


def label_lanes(axes: plt.Axes, names: list[str], seconds: float) -> None:
    """Label the lanes and the time axis."""
    axes.set(xlim=(0, seconds), ylim=(len(names) - 0.5, -0.6), xlabel="virtual seconds")
    axes.set_yticks(range(len(names)), names)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)


def virtual_time(panels: Panels) -> None:
    """Each arrival is an event; the clock jumps from one to the next."""
    trace = run_three_workers("pure", 7).trace
    with panel(panels, WIDE, 2.4) as axes:
        draw_jobs(axes, trace, lambda row: "")
        for time, worker, step in zip(
            *(get_column(trace, key) for key in ("time_s", "worker", "step")), strict=True
        ):
            axes.plot([time, time], [worker, 3], color=COLOURS[int(worker)], lw=0.8)
            axes.text(time, 3.12, f"{step + 1:.0f}", ha="center", va="top")
        label_lanes(axes, ["worker 0", "worker 1", "worker 2", "step"], 7.3)


def staleness(panels: Panels) -> None:
    """One job's staleness, and the histogram of a run's."""
    trace = run_three_workers("pure", 9.5).trace
    slow = trace[get_column(trace, "worker") == 2][1]
    read, step = (int(get_column(slow[None], key)[0]) for key in ("read_step", "step"))
    with panel(panels) as axes:
        times = np.r_[0.0, get_column(trace, "time_s")]
        axes.step(times, np.arange(len(times)), where="post", color=SOFT)
        start, end = get_column(slow[None], "start_s")[0], get_column(slow[None], "end_s")[0]
        axes.plot([start, end], [read, read], color=COLOURS[2], lw=5, solid_capstyle="butt")
        axes.annotate("", (end, step), (end, read), arrowprops=ARROW | {"color": COLOURS[1]})
        axes.text(end + 0.15, (read + step) / 2, f"tau = {step - read}", color=COLOURS[1])
        axes.text(start + 0.2, read - 1.4, f"a job with model {read}", color=COLOURS[2], va="top")
        axes.set(xlabel="virtual seconds", title="server steps", xlim=(0, 9.6))
    run = offbeat.run("quadratic", "pure", "10 lognormal(0.5)", stop={"steps": 5000})
    with panel(panels) as axes:
        axes.bar(np.arange(len(run.histogram)), run.histogram, color=COLOURS[1])
        axes.axvline(mean := run.final["staleness_mean"], color=INK, lw=1, ls=":")
        axes.text(mean + 0.4, run.histogram.max(), f"mean {mean:.2f}", va="top")
        axes.set(xlabel="staleness tau", title="arrivals; ten jobs in flight", xlim=(-0.6, 30))


def versions(panels: Panels) -> None:
    """A job carries the model of its assignment, however long it waits in its worker's queue."""
    trace = run_three_workers("random", 16, seed=1).trace
    times = np.r_[0.0, get_column(trace, "time_s")]
    with panel(panels, WIDE, 2.2) as axes:
        draw_jobs(axes, trace, lambda row: f"{get_column(row[None], 'read_step')[0]:.0f}")
        for row in trace:
            worker, read, start = (
                get_column(row[None], key)[0] for key in ("worker", "read_step", "start_s")
            )
            given, above = (
                times[int(read)],
                worker - 0.39 - 0.08 * (get_column(row[None], "job")[0] % 3),
            )
            axes.plot([given, start], [above] * 2, color=COLOURS[int(worker)], lw=1.2)
            axes.plot(given, above, ".", color=COLOURS[int(worker)])
        label_lanes(axes, ["worker 0", "worker 1", "worker 2"], 16)


def gossip_round(panels: Panels) -> None:
    """Draw the waiting in synchronous gossip beside asynchronous gossip."""
    for mode in ("synchronous", "asynchronous"):
        trace = run_three_workers("dsgd", 9.5, topology="path", mode=mode).trace
        with panel(panels, 3.7, 2.1) as axes:
            draw_jobs(axes, trace[get_column(trace, "end_s") <= 9.5], lambda row: "")
            if mode == "synchronous":
                for time, node in zip(
                    get_column(trace, "end_s"), get_column(trace, "worker"), strict=True
                ):
                    for other in {node - 1, node + 1} & {0, 1, 2}:
                        towards = np.sign(other - node)
                        ends = (time, other - 0.34 * towards), (time, node + 0.34 * towards)
                        axes.annotate("", *ends, arrowprops=ARROW | {"color": SOFT, "lw": 0.7})
            label_lanes(axes, ["node 0", "node 1", "node 2"], 9.6)
            axes.set_title(mode)


def neighbours(panels: Panels) -> None:
    """Draw the three ways in which nodes store their neighbours' state."""
    ways = {
        "one shared copy": ("h_j", "h_i", "sum of w h"),
        "one copy per link": ("h_ij", "h_ij", "both ends keep both"),
        "running totals": ("total sent", "total received", "directed"),
    }
    for at, (title, (left, right, below)) in enumerate(ways.items()):
        with panel(panels, 2.35, 1.7) as axes:
            both = at < 2
            arrow = ARROW | {"arrowstyle": "<|-|>" if both else "-|>", "color": SOFT}
            axes.annotate("", (0.78, 0.6), (0.22, 0.6), arrowprops=arrow)
            for x, node, keeps in ((0.1, "i", left), (0.9, "j", right)):
                axes.plot(x, 0.6, "o", ms=24, color=COLOURS[at])
                axes.text(x, 0.6, node, ha="center", va="center", color=GROUND, size=11)
                axes.text(x, 0.28, keeps, ha="center", va="center")
            axes.text(0.5, 0.05, below, ha="center", color=SOFT)
            axes.set(xlim=(-0.1, 1.1), ylim=(0, 1), title=title)
            axes.axis("off")


def bytes_sent(panels: Panels) -> None:
    """Draw the message sizes of compressors, and the loss against traffic."""
    x = np.random.default_rng(0).standard_normal(1_000_000).astype(np.float32)
    texts = ("identity", "bf16", "natural", "qsgd(16)", "quantile(2)", "scaled-sign", "topk(0.01)")
    sizes = [
        COMPRESSORS.parse(text).compress(x, np.random.default_rng(0)).nbytes / 1e6 for text in texts
    ]
    with panel(panels) as axes:
        axes.barh(texts, sizes, color=COLOURS[0])
        for at, size in enumerate(sizes):
            axes.text(size + 0.05, at, f"{size:.2f}", va="center")
        axes.set(
            xlim=(0, 4.7), ylim=(len(texts) - 0.4, -0.6), title="MB per million float32 values"
        )
    with panel(panels) as axes:
        for at, method in enumerate(("dsgt(lr=0.1)", "beer(lr=0.05, gamma=0.2)")):
            stop = {"steps": 1500}
            result = offbeat.run("least-squares(100, rows=150)", method, 8, "ring", stop=stop)
            sent = result.column("bytes") / 1e6
            axes.plot(sent, result.column("loss"), color=COLOURS[at], label=result.name)
        axes.set(yscale="log", xlabel="MB sent by all nodes", title="f(x) - f*, ring of 8")
        axes.set(xlim=(0, 8), ylim=(1e-9, 30))
        axes.legend()


def replay(panels: Panels) -> None:
    """Draw a trace, and the identical losses of its run and its replay."""
    with tempfile.TemporaryDirectory() as place:
        options = {"stop": {"steps": 400}, "folder": Path(place) / "run", "seed": 1}
        first = offbeat.run("logistic:digits", "pure(lr=0.5)", "6 lognormal(1.0)", **options)
        again = offbeat.replay(first.folder)
        trace = first.trace
    if not np.array_equal(first.x, again.x):
        raise AssertionError("a replay differs from its run")
    with panel(panels) as axes:
        draw_jobs(axes, trace[get_column(trace, "end_s") < 12], lambda row: "")
        label_lanes(axes, [f"worker {worker}" for worker in range(6)], 12)
        axes.set_title("trace.jsonl: start and end of each job")
    with panel(panels) as axes:
        axes.plot(first.column("time_s"), first.column("loss"), color=COLOURS[4], lw=5, label="run")
        axes.plot(again.column("time_s"), again.column("loss"), color=INK, lw=1, label="replay")
        axes.set(xlabel="virtual seconds", title="loss: bitwise identical", yscale="log")
        axes.legend()


def partitions(panels: Panels) -> None:
    """Draw the samples per class and worker under four partitions."""
    for at, text in enumerate(("iid", "classes(2)", "dirichlet(0.3)", "quantity(0.5)")):
        with panel(panels) as axes:
            draw_class_counts(axes, logistic("digits", partition=text).held(), color=COLOURS[at])
            axes.set(title=text)


def draw_script_timelines(runs: Path) -> Panels:
    """Draw the same second of four runs of the tutorial on stragglers."""
    titles = {
        "ddp": "ddp",
        "asgrad": "asgrad --balance",
        "delayed-nesterov-auto": "delayed-nesterov-auto --balance",
        "motef-auto": "motef-auto --balance",
    }
    panels: Panels = []
    for name, title in titles.items():
        timeline = summarize_script_timeline(runs / name / "timeline.jsonl", 4)
        with panel(panels, 4.4, 1.6) as axes:
            draw_timeline(axes, timeline, timeline["until_s"])
            axes.set(xlim=(2, 3), xticks=[2, 2.5, 3], yticks=range(4))
            axes.set_xlabel("emulated seconds (blue: computing)")
            axes.set_title(f"{title}: busy {timeline['shares']['compute']:.0%}")
    return panels


def draw_gains(panels: Panels) -> None:
    """Draw the gains of the hooks and the all-reduces, on each cluster of ``time_to_loss.py``."""
    for cluster, title in results.CLUSTERS.items():
        times = results.TimesToLoss(cluster)
        rows = times.select_rows(results.BASELINE, "allreduce")
        steps = times.rows[results.BASELINE]["steps"]
        longest = max(float(row["gain"]) for row in rows.values())
        with panel(panels, 4.4, 2.2) as axes:
            labels = []
            for position, (method, row) in enumerate(rows.items()):
                gain, is_winner = float(row["gain"]), row is times.find_soonest(rows)
                is_ddp = row["algorithm"].startswith(results.BASELINE)
                hook = "" if method == results.BASELINE else f", {method}"
                labels.append(f"DDP{hook}" if is_ddp else f"offbeat, {method.split()[0]}")
                colour = SOFT if is_ddp else COLOURS[0]
                style = {"color": colour, "alpha": 1 if is_winner else 0.45}
                text = f"{gain:.1f}x"
                if row["ends_well"] == "no":
                    style = {"fill": False, "edgecolor": colour}
                    text += f", loss {results.format_excess_loss(row)}"
                elif row["steps"] != steps:
                    text += f", {int(row['steps']) / int(steps) - 1:+.0%} samples"
                axes.barh(position, gain, 0.7, **style)
                weight = "bold" if is_winner else "normal"
                axes.text(gain + longest / 40, position, text, va="center", weight=weight)
            axes.set(xlim=(0, 1.6 * longest), xticks=[], xlabel="times sooner at DDP's loss")
            axes.set_yticks(range(len(labels)), labels)
            axes.invert_yaxis()
            axes.tick_params(axis="y", length=0)
            axes.spines["bottom"].set_visible(False)
            axes.figure.suptitle(title, fontsize=9, weight="bold")


PICTURES = {
    "gains": draw_gains,
    "virtual-time": virtual_time,
    "staleness": staleness,
    "job-queues": versions,
    "gossip-round": gossip_round,
    "neighbour-state": neighbours,
    "compression": bytes_sent,
    "replay": replay,
    "partitions": partitions,
}
