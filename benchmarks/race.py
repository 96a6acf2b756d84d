"""Race DistributedDataParallel (DDP) and its remedies against offbeat, to one test accuracy.

Two real processes with one core each train a CNN on Fashion-MNIST, with SGD, momentum and batches
of 128. All contenders use one training loop, and with one seed the same initial model and batches.
There are two cases:

    slow link   the kernel limits their link to 100 Mbit/s in each direction
    straggler   on loopback, one process computes every forward and backward pass four times

The time is that of the first model, of one every 16 steps, whose mean over the processes reaches
the target on the test set. Models are tested after the run, so testing takes none of the time.

Each contender's learning rate is tuned alike, with a seed of its own: it is doubled or halved while
that lowers the number of steps. No other setting is tuned. Finally ``offbeat.calibrate`` measures
each case, and the simulator predicts the times of plain all-reduce and of offbeat's contenders.

It needs Linux with `unshare`, `ip` and `tc`.
"""

import json
import math
import os
import statistics
import sys
from pathlib import Path
from typing import Any

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}

import torch
from common import arguments, finish, where
from matplotlib.figure import Figure
from race_prediction import predict_times
from race_training import MOMENTUM, Contender, Point, Run, train_and_test
from shaped_links import run_in_namespace, shape_switch

TARGET = 0.85
QUICK_TARGET = 0.7
SLOW_RATE = 1e8  # bits per second
SEEDS = (1, 2, 3)
TUNING_SEED = 0
FIRST_LR = 0.05
FIRST_STEPS = 320  # of a tuning run
MAX_STEPS = 3200
QUICK_STEPS = 64
SPARE_STEPS = 1.25  # times those of the tuning run; a run that needs more is repeated, longer
LOCAL_STEPS = 16

DDP = Contender("DDP", hook="allreduce")
BASELINES = [
    DDP,
    Contender("DDP, fp16 hook", hook="fp16"),
    Contender("DDP, PowerSGD hook", hook="powersgd"),
    Contender("DDP, post-local SGD", hook="post-local", local_steps=LOCAL_STEPS),
]
OVERLAPPED = "dsgd(order='combine-then-adapt')"
CASES = {
    "slow link": [
        *BASELINES,
        Contender("motef, top 1%", method="motef(lr={lr}, compressor='topk(0.01)')"),
        Contender("choco, top 1%", method="choco(compressor='topk(0.01)', order='overlapped')"),
        Contender("overlapped dsgd, local steps", method=OVERLAPPED, local_steps=LOCAL_STEPS),
    ],
    "straggler": [
        *BASELINES,
        Contender("allreduce, balanced", method="allreduce", is_balanced=True),
    ],
}
TITLES = {"slow link": "A link of 100 Mbit/s", "straggler": "One process four times slower"}

Tuned = dict[str, tuple[float, int]]  # by contender: the learning rate, and the steps that it took


def tune_rate(contender: Contender, target: float) -> tuple[float, int]:
    """Return the learning rate that reaches the target in the fewest steps, and those steps.

    The link does not change the steps, so this runs on plain loopback.
    """

    def count_steps(lr: float, limit: int) -> float:
        run = Run(contender, lr, TUNING_SEED, limit, has_straggler=contender.is_balanced)
        last = train_and_test(run, target)[-1]
        return last.step if last.accuracy >= target else math.inf

    # A method's own step averages its momentum, where SGD sums it.
    first = best = FIRST_LR / (1 - MOMENTUM) / 2 if contender.has_own_step else FIRST_LR
    limit = FIRST_STEPS
    while math.isinf(steps := count_steps(first, limit)):
        limit *= 2
        if limit > MAX_STEPS:
            raise SystemExit(f"{contender.name} does not reach {target:.0%} with lr={first}")
    for factor in (2, 0.5):
        while (fewer := count_steps(best * factor, int(steps))) < steps:
            best, steps = best * factor, fewer
        if best != first:
            break
    print(f"tuned {contender.name}: lr={best:g}, {steps} steps", file=sys.stderr)
    return best, int(steps)


def race_contender(run: Run, target: float) -> list[Point]:
    """Return the curve of a run that is long enough to reach the target."""
    while (curve := train_and_test(run, target))[-1].accuracy < target:
        if run.steps >= MAX_STEPS:
            raise SystemExit(f"{run} does not reach {target:.0%}")
        run = run._replace(steps=2 * run.steps)
    print(f"{run.contender.name}, seed {run.seed}: {curve[-1].seconds:.1f} s", file=sys.stderr)
    return curve


def race_case(case: str, tuned: Tuned, seeds: list[int], target: float) -> dict[str, Any]:
    """Return the real curves and predicted times of a case's contenders, on this process's link."""
    has_straggler = case == "straggler"
    contenders = [contender for contender in CASES[case] if contender.name in tuned]
    results: dict[str, Any] = {one.name: {"curves": [], "predicted_s": []} for one in contenders}
    for seed in seeds:  # in turn, so that all meet the same drift of the machine's speed
        for contender in contenders:
            lr, steps = tuned[contender.name]
            run = Run(contender, lr, seed, round(SPARE_STEPS * steps), has_straggler)
            results[contender.name]["curves"].append(race_contender(run, target))
    for contender in contenders:
        if contender is DDP or contender.method is not None:
            lr = tuned[contender.name][0]
            runs = [Run(contender, lr, seed, MAX_STEPS, has_straggler) for seed in seeds]
            results[contender.name]["predicted_s"] = predict_times(runs, target)
    return results


def compute_mean_s(result: dict[str, Any]) -> float:
    """Return a contender's mean time to the target."""
    return statistics.mean(Point(*curve[-1]).seconds for curve in result["curves"])


def print_table(case: str, results: dict[str, Any], tuned: Tuned) -> None:
    ddp_s = compute_mean_s(results[DDP.name])
    print(
        f"\n| {case.capitalize()} | Learning rate | Steps | Seconds | Range | vs. DDP | Predicted |"
    )
    print("|---" * 7 + "|")
    for name, result in results.items():
        ends = [Point(*curve[-1]) for curve in result["curves"]]
        times_s = [end.seconds for end in ends]
        mean_s = statistics.mean(times_s)
        cells = [name, f"{tuned[name][0]:g}", f"{statistics.mean(end.step for end in ends):.0f}"]
        cells += [f"{mean_s:.1f}", f"{min(times_s):.1f} to {max(times_s):.1f}"]
        cells += [f"{ddp_s / mean_s:.1f}"]
        cells += [f"{statistics.mean(result['predicted_s']):.1f}" if result["predicted_s"] else ""]
        print(f"| {' | '.join(cells)} |")


def draw_race(cases: dict[str, Any], target: float, path: Path) -> None:
    """Draw a bar for each contender's mean time, with its seeds and its prediction."""
    figure = Figure(figsize=(10.5, 3.7), layout="constrained")
    baselines = {contender.name for contender in BASELINES}
    for axes, (case, results) in zip(figure.subplots(1, len(cases)), cases.items(), strict=True):
        for row, (name, result) in enumerate(results.items()):
            mean_s = compute_mean_s(result)
            times_s = [Point(*curve[-1]).seconds for curve in result["curves"]]
            axes.barh(row, mean_s, 0.7, color="#c4c4c4" if name in baselines else "#7ab8eb")
            axes.plot(times_s, [row] * len(times_s), "k.", markersize=4, label="one seed")
            if result["predicted_s"]:
                predicted_s = statistics.mean(result["predicted_s"])
                style: dict[str, Any] = {"color": "#d95f02", "markersize": 15, "markeredgewidth": 2}
                axes.plot(predicted_s, row, "|", label="predicted", **style)
            place: dict[str, Any] = {"xytext": (3, 0), "textcoords": "offset points"}
            axes.annotate(f"{mean_s:.1f}", (0, row), va="center", **place)
        labels = [name if name in baselines else f"offbeat: {name}" for name in results]
        axes.set_yticks(range(len(results)), labels)
        axes.set(title=TITLES[case], xlabel=f"seconds to {target:.0%} test accuracy")
        axes.invert_yaxis()
        axes.spines[["top", "right"]].set_visible(False)
    handles, names = figure.axes[0].get_legend_handles_labels()
    figure.legend(handles[:2], names[:2], loc="outside lower center", ncols=2, frameon=False)
    figure.savefig(path, dpi=110)


def main() -> None:
    args = arguments(
        __doc__,
        picture={"type": Path, "default": Path("race.png")},
        case={"help": "the arguments of one case as JSON, to run on this process's link"},
    )
    if args.case:
        print(json.dumps(race_case(*json.loads(args.case))))
        return
    print(f"{where()}, torch {torch.__version__}")
    target, seeds = (QUICK_TARGET, SEEDS[:1]) if args.quick else (TARGET, SEEDS)
    contenders = dict.fromkeys(contender for case in CASES.values() for contender in case)
    if args.quick:
        last = [DDP, *(case[-1] for case in CASES.values())]
        tuned = {contender.name: (FIRST_LR, QUICK_STEPS) for contender in last}
    else:
        tuned = {contender.name: tune_rate(contender, target) for contender in contenders}

    cases = {}
    figures = {}
    targets = {}
    for case in CASES:
        command = [sys.executable, __file__, "--case", json.dumps([case, tuned, seeds, target])]
        shaping = shape_switch(SLOW_RATE) if case == "slow link" else ""
        cases[case] = results = run_in_namespace(command, shaping)
        print_table(case, results, tuned)
        times_s = {name: compute_mean_s(result) for name, result in results.items()}
        figures[case] = {name: round(seconds, 2) for name, seconds in times_s.items()}
        ours_s = min(times_s.get(one.name, math.inf) for one in CASES[case] if one.method)
        targets[f"{case}: sooner than DDP"] = ours_s < times_s[DDP.name]
    draw_race(cases, target, args.picture)
    finish(figures, targets)


if __name__ == "__main__":
    main()
