"""The error of the simulator's predicted times, after `offbeat.calibrate`, against real processes.

Each row calibrates on other settings than it predicts, simulates, and then runs on ZeroMQ. Two
workers compute a torch MLP with batches of 128. Eight workers sleep 0.2 s per gradient in place of
a GPU. A straggler waits so that its gradients take three times as long. The slow links are switches
that the kernel shapes in a network namespace, of which the prediction knows only the nominal rate.

    predicted                       calibrated on
    2 workers, slow links           2 workers, loopback
    2 workers, loopback             2 workers, 1 Gbit/s; only the link is measured on loopback
    8 workers, all links            4 workers, loopback

All five methods run in 8 of the 24 combinations of link, model, workers and straggler, chosen so
that every pair of values of any two of these occurs. It needs Linux with `unshare`, `ip` and `tc`,
and a quiet machine. Sleeping workers still share its cores for their methods' own steps.
"""

import json
import os
import statistics
import sys
import time
from collections import defaultdict
from itertools import combinations, product
from pathlib import Path
from typing import Any, NamedTuple

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}

import numpy as np
import torch
from common import arguments, finish, where
from shaped_links import SERVER_PORT, connect_peers_by_tcp, run_in_namespace, shape_switch
from torch import nn
from torch.utils.data import TensorDataset

import offbeat
from offbeat.runtime.api.figure_style import COLOURS, MARKS, new_figure, save_figure
from offbeat.runtime.calibration.calibrate import run_calibration
from offbeat.runtime.calibration.experiments import build_experiments
from offbeat.runtime.run.records import get_column

LINKS = {"loopback": None, "1 Gbit/s": 1e9, "100 Mbit/s": 1e8}  # bits per second
WIDTHS = {"0.27M": 256, "1.1M": 1024}  # of the first hidden layer, by the number of parameters
LOCAL_STEPS = 3
METHODS: dict[str, dict[str, str]] = {
    "allreduce": {"algorithm": "allreduce(lr=0.001)"},
    "dsgd": {"algorithm": "dsgd(lr=0.001)", "topology": "ring"},
    "motef": {"algorithm": "motef(lr=0.001, compressor='topk(0.01)')", "topology": "ring"},
    "shuffled": {"algorithm": "shuffled(lr=0.001)"},
    "delayed-nesterov": {
        "algorithm": "delayed-nesterov",
        "work": f"local-steps(sgd(lr=0.001), steps={LOCAL_STEPS})",
    },
}
ENGINE = f"zmq(bind='tcp://127.0.0.1:{SERVER_PORT}')"
BATCH = 128
SLEEP_S = 0.2
SLOWDOWN = 3
TIMED_S = 2.5  # of each calibration, and by the prediction of each real run
PASSES = 2
WARM_UP_JOBS = 3  # per worker
SERVER_WARM_UP_JOBS = 8  # its workers start together, and drift apart
MIN_JOBS = 6
MAX_JOBS = 150
MEDIAN_AIM = 0.10
WORST_AIM = 0.25
TIE = 1.1  # two methods whose real times are within this ratio may be predicted in either order

Row = dict[str, Any]


class Setting(NamedTuple):
    """Where the methods are compared."""

    link: str
    model: str
    workers: int
    straggler: bool


class Source(NamedTuple):
    """Where they are calibrated."""

    link: str
    model: str
    workers: int


def list_settings(quick: bool) -> list[Setting]:
    if quick:
        return [Setting("1 Gbit/s", "1.1M", 2, False), Setting("100 Mbit/s", "1.1M", 2, True)]
    return [
        Setting("loopback", "1.1M", 2, True),
        Setting("loopback", "0.27M", 8, True),
        Setting("loopback", "1.1M", 8, False),
        Setting("1 Gbit/s", "0.27M", 2, False),
        Setting("1 Gbit/s", "1.1M", 8, True),
        Setting("100 Mbit/s", "0.27M", 2, True),
        Setting("100 Mbit/s", "1.1M", 2, False),
        Setting("100 Mbit/s", "0.27M", 8, False),
    ]


def find_source(setting: Setting) -> Source:
    if setting.workers > 2:
        return Source("loopback", setting.model, setting.workers // 2)
    return Source("1 Gbit/s" if setting.link == "loopback" else "loopback", setting.model, 2)


def locate_fleet(folder: Path, source: Source) -> Path:
    link = source.link.split()[0]
    return folder / f"fleet-{link}-{source.model}-{source.workers}.toml"


# -- The model -----------------------------------------------------------------------------------


class Network(nn.Module):
    """An MLP that in training first waits as many seconds as the last input column says."""

    def __init__(self, width: int) -> None:
        super().__init__()
        hidden = [nn.Linear(784, width), nn.ReLU(), nn.Linear(width, 256), nn.ReLU()]
        self.layers = nn.Sequential(*hidden, nn.Linear(256, 10))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.training and (seconds := float(inputs[0, -1])):
            time.sleep(seconds)
        return self.layers(inputs[:, :-1])


def make_task(model: str, waits_s: list[float], batch: int) -> offbeat.TorchTask:
    torch.manual_seed(0)
    shards = []
    for wait_s in waits_s:
        inputs = torch.randn(batch, 785)
        inputs[:, -1] = wait_s
        shards.append(TensorDataset(inputs, torch.randint(10, (batch,))))
    return offbeat.TorchTask(Network(WIDTHS[model]), nn.CrossEntropyLoss(), shards, batch=batch)


def make_real_task(model: str, workers: int, straggler_s: float = 0.0) -> offbeat.TorchTask:
    waits_s = [SLEEP_S if workers > 2 else 0.0] * workers
    waits_s[-1] += straggler_s
    return make_task(model, waits_s, 1 if workers > 2 else BATCH)


# -- Inside a namespace --------------------------------------------------------------------------


def calibrate(source: Source, folder: Path) -> None:
    task = make_real_task(source.model, source.workers)
    runs = []
    for settings in METHODS.values():
        runs += build_experiments({"task": task, **settings}, ENGINE, source.workers)[0]
    passes = 1 if source.workers > 2 else PASSES  # the speed of sleeping workers does not drift
    out = locate_fleet(folder, source)
    run_calibration(runs, [], TIMED_S, out, overwrite=True, progress=False, passes=passes)
    print(f"calibrated: {', '.join(map(str, source))} workers", file=sys.stderr)


def describe_fleet(setting: Setting, folder: Path) -> dict[str, Any]:
    source = find_source(setting)
    fleet: dict[str, Any] = {"file": str(locate_fleet(folder, source))}
    fleet["workers"] = setting.workers
    if setting.straggler:
        fleet["stragglers"] = f"1x{SLOWDOWN}"
    if rate := LINKS[setting.link]:
        fleet["bandwidth"] = rate / 8
    elif source.link != setting.link:
        loopback = locate_fleet(folder, source._replace(link=setting.link))
        fleet["links"] = offbeat.Fleet.parse(str(loopback)).links
    return fleet


def time_run(task: Any, method: str, fleet: Any, jobs: int, engine: str = "virtual") -> float:
    """Return the seconds in which each worker does one job on average, after the warm-up."""
    settings: dict[str, Any] = METHODS[method]
    workers = fleet["workers"]
    steps = LOCAL_STEPS if "work" in settings else 1
    has_server = method in ("shuffled", "delayed-nesterov")
    warm_up = SERVER_WARM_UP_JOBS if has_server else WARM_UP_JOBS
    count = warm_up + jobs
    stop = {"gradients": count * workers * steps} if has_server else {"steps": count}
    options: dict[str, Any] = {"engine": engine, "evaluate": {}, "progress": False}
    result = offbeat.run(task, fleet=fleet, stop=stop, **options, **settings)
    times_s = get_column(result.trace, "time_s")
    if has_server:
        marks_s = np.sort(times_s)[workers - 1 :: workers]
    else:  # a round ends with its last node; the others may be several rounds ahead
        owners = get_column(result.trace, "worker")
        marks_s = np.max([np.sort(times_s[owners == i])[:count] for i in range(workers)], axis=0)
    marks_s = marks_s[warm_up - 1 : count]
    return float(marks_s[-1] - marks_s[0]) / (len(marks_s) - 1)


def measure_row(setting: Setting, method: str, folder: Path) -> Row:
    fleet = describe_fleet(setting, folder)
    simulated = make_task(setting.model, [0.0] * setting.workers, 1)  # its time does not count
    jobs = round(TIMED_S / time_run(simulated, method, fleet, MIN_JOBS))
    jobs = min(max(jobs, MIN_JOBS), MAX_JOBS)
    predicted_s = time_run(simulated, method, fleet, jobs)

    calibrated: Any = offbeat.Fleet.parse(fleet["file"])
    mean_s = calibrated.law().spec.options["mean"][-1]
    mean_s *= calibrated.costs.for_method(method).compute_factor
    straggler_s = (SLOWDOWN - 1) * mean_s if setting.straggler else 0.0
    task = make_real_task(setting.model, setting.workers, straggler_s)
    real_s = time_run(task, method, {"workers": setting.workers, "speeds": "real"}, jobs, ENGINE)
    times = {"predicted_ms": 1000 * predicted_s, "real_ms": 1000 * real_s}
    return setting._asdict() | {"method": method, **times, "error": predicted_s / real_s - 1}


def measure_rows(settings: list[Setting], folder: Path) -> None:
    path = folder / "rows.json"
    rows = json.loads(path.read_text())
    for setting, method in product(settings, METHODS):
        rows.append(measure_row(setting, method, folder))
        path.write_text(json.dumps(rows, indent=1))
        print(format_row(rows[-1]), file=sys.stderr)


# -- The table and the picture -------------------------------------------------------------------


def format_row(row: Row) -> str:
    cells = [row["link"], row["model"], row["workers"], "yes" if row["straggler"] else "no"]
    cells += [f"`{row['method']}`", f"{row['predicted_ms']:.1f}", f"{row['real_ms']:.1f}"]
    return f"| {' | '.join(map(str, cells))} | {row['error']:+.0%} |"


def count_ordered_pairs(rows: list[Row]) -> tuple[int, int]:
    """Return how many pairs of methods are predicted in their real order, and how many differ."""
    groups = defaultdict(list)
    for row in rows:
        steps = LOCAL_STEPS if "work" in METHODS[row["method"]] else 1
        times = row["real_ms"] / steps, row["predicted_ms"] / steps  # per gradient
        groups[tuple(row[key] for key in Setting._fields)].append(times)
    pairs = [pair for group in groups.values() for pair in combinations(sorted(group), 2)]
    distinct = [(fast, slow) for fast, slow in pairs if slow[0] > TIE * fast[0]]
    return sum(fast[1] < slow[1] for fast, slow in distinct), len(distinct)


def draw(rows: list[Row], path: Path) -> Path:
    figure = new_figure((6.4, 5.2))
    axes = figure.subplots()
    times_ms = [row[key] for row in rows for key in ("real_ms", "predicted_ms")]
    ends = np.array([min(times_ms) / 1.5, max(times_ms) * 1.5])
    band = ends * (1 - WORST_AIM), ends * (1 + WORST_AIM)
    axes.fill_between(ends, *band, color="0.9", label=f"within {WORST_AIM:.0%}")
    axes.plot(ends, ends, color="0.5", linewidth=0.8)
    for index, method in enumerate(METHODS):
        own = [row for row in rows if row["method"] == method]
        points = [[row[key] for row in own] for key in ("real_ms", "predicted_ms")]
        style = {"color": COLOURS[index], "marker": MARKS[index], "fillstyle": "none"}
        axes.plot(*points, linestyle="none", label=method, **style)
    axes.set(xscale="log", yscale="log", xlim=ends, ylim=ends)
    axes.set(xlabel="real milliseconds per job and worker", ylabel="predicted milliseconds")
    axes.legend(frameon=False)
    return save_figure(figure, path)


def run_part(part: str, link: str, folder: Path, quick: bool) -> None:
    """Do this link's calibrations or rows in a process that has its own network."""
    command = [sys.executable, __file__, "--part", part, link, "--out", str(folder)]
    rate = LINKS[link]
    run_in_namespace([*command, *["--quick"] * quick], shape_switch(rate) if rate else "")


def main() -> None:
    args = arguments(
        __doc__,
        out={"type": Path, "default": Path("runs/prediction"), "help": "for rows, fleets, picture"},
        part={"nargs": 2, "metavar": ("PART", "LINK"), "help": "used inside a namespace"},
    )
    settings = list_settings(args.quick)
    sources = list(dict.fromkeys(map(find_source, settings)))
    if args.part:
        part, link = args.part
        connect_peers_by_tcp()
        if part == "rows":
            measure_rows([one for one in settings if one.link == link], args.out)
        for source in sources if part == "calibrate" else ():
            if source.link == link:
                calibrate(source, args.out)
        print("null")
        return
    print(f"{where()}, torch {torch.__version__}", flush=True)
    args.out.mkdir(parents=True, exist_ok=True)
    (args.out / "rows.json").write_text("[]")
    for part, places in (("calibrate", sources), ("rows", settings)):
        for link in dict.fromkeys(place.link for place in places):
            run_part(part, link, args.out, args.quick)
    report(args.out)


def report(folder: Path) -> None:
    rows = json.loads((folder / "rows.json").read_text())
    print("\n| Link | Parameters | Workers | Straggler | Method | Predicted ms | Real ms | Error |")
    print("|---|---|---|---|---|--:|--:|--:|", *map(format_row, rows), sep="\n")
    print(f"\npicture: {draw(rows, folder / 'prediction.png')}")
    errors = [abs(row["error"]) for row in rows]
    median, worst = statistics.median(errors), max(errors)
    right, pairs = count_ordered_pairs(rows)
    figures = {"rows": len(rows), "median error": round(median, 3), "worst error": round(worst, 3)}
    figures |= {"pairs": pairs, "pairs in order": right}
    targets = {"median": median <= MEDIAN_AIM, "worst": worst <= WORST_AIM, "order": right == pairs}
    finish(figures, targets)


if __name__ == "__main__":
    main()
