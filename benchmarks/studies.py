"""Run the bundled studies, and check which published claims they confirm.

    python benchmarks/studies.py --out runs/studies [--w7a w7a.svm.bz2] [--only straggler]

Each study in examples/studies is run or resumed, its figures are drawn, and its results are
compared with the theory and the papers.
"""

import math
import shutil
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from claims import Claim, Rows, goodput, middle, restarts, shaped_links, values
from common import arguments, finish, where
from scipy.stats import hypergeom

from offbeat.runtime.report import report
from offbeat.runtime.studies import fits, lines, table
from offbeat.runtime.studies.runner import run_study
from offbeat.runtime.studies.study import Study, build_rows

FILES = Path(__file__).parents[1] / "examples" / "studies"
PICTURES = {
    "step_size": ["floor-1"],
    "asgrad": ["progress", "staleness"],
    "topology": ["gap"],
    "time_varying": ["targets"],
    "local_sgd": ["progress"],
    "straggler": ["targets"],
    "how_seldom": ["bytes-1"],
    "error_feedback": ["floor-1"],
    "noise_laws": ["floor-1"],
    "total_cost": ["bytes-2"],
    "private": ["progress"],
    "private_clip": [],
    "conditioned_graphs": ["bytes-1"],
    "escape": ["gap"],
    "attackers": ["floor-1"],
    "regions": ["targets"],
    "goodput": ["progress"],
    "shaped_links": [],
    "restarts": [],
    "one_basin": ["targets"],
    "certified": ["targets"],
}


def step_size(rows: Rows) -> list[Claim]:
    expected = {
        "pure": 0, "random": 1, "sgd": 1, "shuffled": 2, "random-reshuffling": 2,
        "shuffle-once-sgd": 2, "minibatch": 2,
    }  # fmt: skip
    made = []
    for method, power in expected.items():
        rates = values(rows, "algorithm.lr")
        floors = [middle(rows, "floor", algorithm=method, algorithm__lr=lr) for lr in rates]
        fit = fits.fit_slope(rates, floors)
        assert fit is not None
        close = abs(fit["slope"] - power) < 0.15
        made.append(Claim("step_size", f"{method}: error ~ lr^{power}", told(fit), close))
    return made


def asgrad(rows: Rows) -> list[Claim]:
    made = []
    places = [key for key in ("task.data", "fleet.speeds") if key in rows[0]]
    cells = list(dict.fromkeys(tuple(row[key] for key in places) for row in rows))
    for data in dict.fromkeys(cell[0] if len(places) > 1 else "w7a" for cell in cells):
        mine = [c for c in cells if len(places) == 1 or c[0] == data]
        floors = {
            method: np.array([
                middle([r for r in rows if tuple(r[k] for k in places) == c], "floor",
                       algorithm=method)
                for c in mine
            ])
            for method in values(rows, "algorithm")
        }  # fmt: skip
        pure, random, shuffled = (floors[m] for m in ("pure", "random", "shuffled"))
        ordered = bool(((shuffled < random) & (random < pure)).all())
        said = f"{data}: shuffled < random < pure in all {len(mine)} laws"
        ends = [f"{a.min():.2g} to {a.max():.2g}" for a in (shuffled, random, pure)]
        made.append(Claim("asgrad", said, "; ".join(ends), ordered))
        for name, ratio, low, high in (
            ("pure / shuffled", pure / shuffled, 3.1, 6.4),
            ("random / shuffled", random / shuffled, 1.7, 2.1),
        ):
            found = f"{ratio.min():.2f} to {ratio.max():.2f}"
            inside = bool((ratio >= low).all() and (ratio <= high).all())
            made.append(Claim("asgrad", f"{data}: {name} is {low} to {high} (w7a)", found, inside))
        if "minibatch" in floors:
            ratio = shuffled / floors["minibatch"]
            found = f"{ratio.min():.2f} to {ratio.max():.2f}"
            said = f"{data}: shuffled ends above mini-batch, within a factor 2"
            made.append(Claim("asgrad", said, found, bool(((ratio >= 1) & (ratio <= 2)).all())))
    return made


def topology(rows: Rows) -> list[Claim]:
    said = {
        "dsgd": ("rounds ~ gap^-1 (its bias is lr/gap)", -1.0),
        "dsgt": ("rounds ~ gap^-1 at most", -1.0),
        "choco": ("rounds grow faster than gap^-1 (gamma is fixed)", None),
        "beer": ("rounds ~ gap^-1 at most", -1.0),
        "motef": ("insensitive to the graph: slope above -0.25", -0.25),
    }
    made = []
    for method in values(rows, "algorithm"):
        mine = [r for r in rows if r["algorithm"] == method]
        lost = [r["gap"] for r in mine if not r["steps_to_target"]]
        long = [r for r in mine if r["topology"] in ("ring", "path")]
        fit = gap_law([r for r in mine if r["gap"] < 0.1])
        name = method.split("(")[0]
        claim, power = said[name]
        found = f"all {told(gap_law(mine))}, below gap 0.1 {told(fit)}, "
        found += f"rings and paths {told(gap_law(long))}; {len(lost)} of {len(mine)} not reached, "
        found += f"the largest gap of them {max(lost, default=0.0):.2g}"
        slope = math.nan if fit is None or fit["error"] > 0.25 else fit["slope"]
        if name == "dsgd":
            holds = abs(slope + 1) < 0.25
        elif power is None:
            holds = slope < -1
        else:
            holds = slope >= power - 0.1
        made.append(Claim("topology", f"{name}: {claim}", found, holds))
    return made


def gap_law(rows: Rows) -> dict[str, Any] | None:
    """Fit rounds against the spectral gap, over the gaps at which every graph reaches the target.

    Including the other gaps would keep only the fast runs and flatten the line.
    """
    least = max((r["gap"] for r in rows if not r["steps_to_target"]), default=0.0)
    marks = [r for r in rows if r["gap"] > least]
    return fits.fit_slope([r["gap"] for r in marks], [r["steps_to_target"] for r in marks])


def told(fit: dict[str, Any] | None) -> str:
    return "no fit" if fit is None else f"{fit['slope']:.2f} ± {fit['error']:.2f}"


def time_varying(rows: Rows) -> list[Claim]:
    made = []
    static = ("ring", "torus(5, 5)", "undirected-exponential", "exponential", "complete")
    for method in values(rows, "algorithm"):
        cost = {
            graph: middle(rows, "bytes_to_target", algorithm=method, topology=graph) / 1e6
            for graph in values(rows, "topology")
        }
        least = min(cost[g] for g in static if g in cost)
        for graph in ("one-peer-exponential", "base(peers=1)"):
            found = f"{cost[graph]:.1f} MB, against {least:.1f} on the best static graph"
            made.append(
                Claim("time_varying", f"{method}, {graph}: fewer bytes than any static graph",
                      found, cost[graph] < least)
            )  # fmt: skip
        rival = cost["one-peer-exponential"]
        found = f"{cost['base(peers=1)']:.1f} against {rival:.1f} MB"
        made.append(
            Claim("time_varying", f"{method}: base (exact) beats one-peer exponential at n = 25",
                  found, cost["base(peers=1)"] < rival)
        )  # fmt: skip
    return made


def local_sgd(rows: Rows) -> list[Claim]:
    made = []
    sync, vanilla, delayed, dylu = values(rows, "algorithm")
    profiles = values(rows, "fleet.speeds")
    floors = {
        m: np.array([middle(rows, "floor", algorithm=m, fleet__speeds=p) for p in profiles])
        for m in (sync, vanilla, delayed, dylu)
    }
    spans = {
        m: np.array([middle(rows, "time_s", algorithm=m, fleet__speeds=p) for p in profiles])
        for m in (sync, dylu)
    }
    for name, method, low, high in (
        ("outer Nesterov at each arrival is worse than sync, by 4 to 7%", vanilla, 1.03, 1.08),
        ("Delayed Nesterov is within 5% of sync", delayed, 0.0, 1.05),
        ("with DyLU it is within 1% of sync", dylu, 0.0, 1.01),
    ):
        ratio = floors[method] / floors[sync]
        found = "floor / sync: " + ", ".join(f"{r:.3f}" for r in ratio)
        holds = bool(((ratio > low) & (ratio <= high)).all())
        made.append(Claim("local_sgd", name, found, holds))
    speed = spans[sync] / spans[dylu]
    found = "sync / DyLU seconds: " + ", ".join(f"{r:.2f}" for r in speed)
    said = "after the same local steps, 3.3 times sooner on the slowest profile (arithmetic)"
    made.append(Claim("local_sgd", said, found, bool(3.0 < speed[-1] < 3.5)))
    return made


def straggler(rows: Rows) -> list[Claim]:
    made = []
    for method in values(rows, "algorithm"):
        name = method.split("(")[0]
        ratios = {}
        for graph in values(rows, "topology"):
            times = [
                middle(rows, "seconds_to_target", algorithm=method, topology=graph, mode=mode)
                for mode in ("synchronous", "asynchronous")
            ]
            ratios[graph] = times[0] / times[1] if min(times) < math.inf else math.nan
        words = {math.inf: "only asynchronous", 0.0: "only synchronous"}
        said = ", ".join(
            f"{graph} {'neither' if math.isnan(r) else words.get(r, f'{r:.1f}')}"
            for graph, r in ratios.items()
        )
        claim = f"{name}: asynchronous is sooner at the target on every graph (a straggler of 10)"
        holds = all(r > 1 for r in ratios.values())
        made.append(Claim("straggler", claim, f"sync / async seconds: {said}", holds))
    return made


def how_seldom(rows: Rows) -> list[Claim]:
    best, inside = {}, True
    for row in sorted(rows, key=lambda row: row["gap"]):
        graph, chances = row["topology"], values(rows, "algorithm.p")
        cost = {p: middle(rows, "bytes_to_target", topology=graph, algorithm__p=p) for p in chances}
        best[graph] = min(cost, key=lambda p: cost[p])
        inside &= min(chances) < best[graph] < max(chances)
    found = ", ".join(f"{graph} {p}" for graph, p in best.items())
    chosen = [*best.values()]
    falls = all(one > other for one, other in pairwise(chosen))
    return [
        Claim("how_seldom", "bytes to the target are U-shaped in p: least at", found, inside),
        Claim("how_seldom", "the larger the gap, the more seldom nodes need to talk", found, falls),
    ]


def error_feedback(rows: Rows) -> list[Claim]:
    made = []
    noises, spreads = values(rows, "task.noise"), values(rows, "task.spread")
    left = {
        name: np.array([
            [middle(rows, "floor", work__feedback=name, task__noise=noise, task__spread=spread)
             for noise in noises]
            for spread in spreads
        ])
        for name in values(rows, "work.feedback")
    }  # fmt: skip
    for name, floors in left.items():
        found = [fits.fit_slope(noises, line) for line in floors]
        exact = name not in ("none", "ef14")
        power = 2 if exact else 0
        close = all(fit is not None and abs(fit["slope"] - power) < 0.2 for fit in found)
        said = f"{name}: error ~ noise^{power}"
        made.append(Claim("error_feedback", said, "; ".join(map(told, found)), close))
    for name, floors in left.items():
        grown = floors[-1, 0] / floors[0, 0]
        worse = name in ("none", "ef14")
        said = f"{name}: the floor {'grows' if worse else 'does not grow'} as optima are 5x apart"
        made.append(Claim("error_feedback", said, f"{grown:.2f} times", bool((grown > 2) == worse)))
    ratio = left["ef21"][0, 0] / left["ef21-sgdm(eta=0.1)"][0, 0]
    said = "without momentum EF21's floor is (.0604 / .0221)^2 = 7.5 times as high"
    made.append(Claim("error_feedback", said, f"{ratio:.2f} times", bool(5 < ratio < 11)))
    return made


def noise_laws(rows: Rows) -> list[Claim]:
    made = []
    noises = values(rows, "task.noise")
    for name, power in zip(values(rows, "work.compressor"), (2, 2, 1), strict=True):
        floors = [middle(rows, "floor", work__compressor=name, task__noise=s) for s in noises]
        fit = fits.fit_slope(noises, floors)
        assert fit is not None
        close = abs(fit["slope"] - power) < 0.15
        made.append(Claim("noise_laws", f"{name}: loss ~ noise^{power}", told(fit), close))
    return made


def total_cost(rows: Rows) -> list[Claim]:
    made = []
    workers = values(rows, "fleet.workers")
    ways = {(row["algorithm.compressor"], row["algorithm.shared"]): None for row in rows}
    whole, independent, alike = (
        np.array([
            middle(rows, "bytes_to_target", algorithm__compressor=compressor,
                   algorithm__shared=shared, fleet__workers=n)
            for n in workers
        ])
        for compressor, shared in ways
    )  # fmt: skip
    for said, cost, holds in (
        ("drawn by each, a tenth saves in total, and more with more workers", independent,
         lambda saved: saved[0] > 1 and (np.diff(saved) > 0).all()),
        ("as much as sqrt(n), within a factor 2", independent,
         lambda saved: (abs(np.log2(saved / np.sqrt(workers))) <= 1).all()),
        ("drawn alike for all, no more than by one worker", alike,
         lambda saved: (saved[1:] <= 1.25 * saved[0]).all()),
    ):  # fmt: skip
        saved = whole / cost
        found = ", ".join(f"n = {n}: {s:.2f}" for n, s in zip(workers, saved, strict=True))
        made.append(Claim("total_cost", said, found, bool(holds(saved))))
    return made


def private(rows: Rows) -> list[Claim]:
    made = []
    names = values(rows, "work.feedback")
    left = np.array([middle(rows, "floor", work__feedback=name) for name in names]).reshape(3, 3)
    spent = np.array([middle(rows, "epsilon", work__feedback=name) for name in names[:3]])
    for said, mine, other in (
        ("differences (beta = 1) end nearer than clipped gradients", left[1], left[0]),
        ("of momenta (Clip21-SGD2M) nearer still", left[2], left[1]),
    ):
        found = ", ".join(
            f"epsilon {e:.3g}: {a:.2g} against {b:.2g}"
            for e, a, b in zip(spent, mine, other, strict=True)
        )
        made.append(Claim("private", said, found, bool((mine < other).all())))
    return made


def private_clip(rows: Rows) -> list[Claim]:
    names = values(rows, "work.feedback")
    left = np.array([middle(rows, "floor", work__feedback=name) for name in names]).reshape(-1, 3)
    clipped, feedback = left[:, 0], left[:, 1:].min(axis=1)  # for each clip, at the better b
    found = ", ".join(f"{a:.2g} against {b:.2g}" for a, b in zip(feedback, clipped, strict=True))
    # The first two clips are shorter than the outliers' gradients.
    holds = bool((feedback[:2] < clipped[:2]).all())
    return [Claim("private_clip", "Clip21-SGD2M suffers less from a short clip", found, holds)]


def conditioned_graphs(rows: Rows) -> list[Claim]:
    made, conditions = [], values(rows, "task.condition")
    methods = values(rows, "algorithm")
    needed = {
        (task, method): np.array([
            middle(rows, "steps_to_target", task__name=task, algorithm=method, task__condition=k)
            for k in conditions
        ])
        for task in values(rows, "task.name") for method in methods
    }  # fmt: skip
    for method in methods:
        power = 1.0 if method.startswith("dsgt") else 0.5
        fit = fits.fit_slope(conditions, needed["quadratic", method].tolist())
        close = fit is not None and abs(fit["slope"] - power) < 0.15
        said = f"{method}: rounds ~ condition^{power:g}, where the mean is as badly conditioned"
        made.append(Claim("conditioned_graphs", said, told(fit), close))
    bold, tracking = methods[0], methods[-1]
    for task, said, wins in (
        ("quadratic", "there ADOM is faster at the largest only", True),
        ("least-squares", "where the mean is better conditioned it never is", False),
    ):
        ratio = needed[task, tracking] / needed[task, bold]
        found = ", ".join(f"{k:g}: {r:.2f}" for k, r in zip(conditions, ratio, strict=True))
        holds = ratio[0] < 1 and (ratio[-1] > 1) == wins
        made.append(Claim("conditioned_graphs", said, f"DSGT's rounds over ADOM's: {found}", holds))
    return made


def escape(rows: Rows) -> list[Claim]:
    made = []
    for noise in values(rows, "task.noise"):
        graphs = {row["topology"]: row["gap"] for row in rows}
        rounds = {g: middle(rows, "steps_to_target", topology=g, task__noise=noise) for g in graphs}
        found = ", ".join(f"{graph} {rounds[graph]:.0f}" for graph in graphs)
        slow, *others = sorted(graphs, key=lambda graph: graphs[graph])
        holds = rounds[slow] > 3 * max(rounds[g] for g in others) and (
            rounds[others[-1]] <= min(rounds.values())
        )
        said = f"noise {noise:g}: the larger the gap, the sooner; on the smallest by far the last"
        made.append(Claim("escape", said, found, holds))
    return made


def attackers(rows: Rows) -> list[Claim]:
    cohorts = values(rows, "algorithm.cohort")
    bare, clipped = (
        np.array([middle(rows, "floor", algorithm=name, algorithm__cohort=c) for c in cohorts])
        for name in values(rows, "algorithm")
    )
    # The chance that 5 attackers among 20 are the majority of a cohort.
    most = np.array([hypergeom.sf(c // 2, 20, 5, c) for c in cohorts])
    often = most > 0.01
    left = ", ".join(f"{m:.1%}: {loss:.2g}" for m, loss in zip(most, bare, strict=True))
    spread = clipped.max() / clipped.min()
    return [
        Claim("attackers", "without a clip, a hundredth of bad majorities is enough to be lost",
              left, bool((bare[often] > 30 * clipped[often]).all())),
        Claim("attackers", "with a clip it does not matter how many there are",
              f"largest over smallest {spread:.2f}", bool(spread < 2)),
    ]  # fmt: skip


def regions(rows: Rows) -> list[Claim]:
    ways = {(row["algorithm.regions"], row["work.steps"]): None for row in rows}
    several, *one = (
        middle(rows, "seconds_to_target", algorithm__regions=regions, work__steps=steps)
        for regions, steps in ways
    )
    found = f"{several:.0f} s against {' and '.join(f'{seconds:.0f}' for seconds in one)}"
    said = "a server in each region is sooner than one for all"
    return [Claim("regions", said, found, several < min(one))]


def one_basin(rows: Rows) -> list[Claim]:
    made = []
    for method in values(rows, "algorithm"):
        common, independent = (
            middle(rows, "barrier", algorithm=method, between__seed=seed)
            for seed in values(rows, "between.seed")
        )
        found = f"the loss rises by {common:.2g} from a common start, by {independent:.2g} from two"
        said = f"{method}: in one basin with minibatch where both begin alike, and else not"
        made.append(Claim("one_basin", said, found, 10 * common < independent))
    return made


def certified(rows: Rows) -> list[Claim]:
    graphs, speeds = values(rows, "topology"), values(rows, "fleet.speeds")
    alone, half, common, own = (
        np.array([
            [middle(rows, "certified", topology=g, fleet__speeds=s, evaluate__probe=probe)
             for g in graphs]
            for s in speeds
        ])
        for probe in values(rows, "evaluate.probe")
    )  # fmt: skip
    made = []
    for said, more, less in (
        ("nodes that talk find models that can be certified for more", alone[:, 0], alone[:, -1]),
        ("the more of the common model, the more", common, half),
        ("and half of it is better than none", half, alone),
        ("of a node's own digits, who hardly talks has the most", own[:, -1], own[:, 0]),
    ):
        pairs = zip(np.ravel(more), np.ravel(less), strict=True)
        found = ", ".join(f"{a:.2f} against {b:.2f}" for a, b in pairs)
        made.append(Claim("certified", said, found, bool((more > less).all())))
    return made


CLAIMS = {
    "step_size": step_size, "asgrad": asgrad, "topology": topology,
    "time_varying": time_varying, "local_sgd": local_sgd, "straggler": straggler,
    "how_seldom": how_seldom,
    "error_feedback": error_feedback, "noise_laws": noise_laws, "total_cost": total_cost,
    "private": private, "private_clip": private_clip,
    "conditioned_graphs": conditioned_graphs, "escape": escape,
    "attackers": attackers, "regions": regions,
    "goodput": goodput, "shaped_links": shaped_links, "restarts": restarts,
    "one_basin": one_basin, "certified": certified,
}  # fmt: skip


def main() -> None:
    options = arguments(
        str(__doc__),
        out={"default": "runs/studies"},
        only={"default": ",".join(CLAIMS), "help": "some of them, with commas between"},
        w7a={"default": None, "help": "AsGrad's data as LibSVM: run that study on it as well"},
        jobs={"type": int, "default": 2},
        pictures={"default": None, "help": "a folder for the small pictures of the page"},
        set={"action": "append", "default": [], "help": "KEY=VALUE, as of offbeat study"},
    )
    print(f"# {where()}")
    claims: list[Claim] = []
    figures: dict[str, Any] = {}
    names = options.only.split(",")
    runs = [(name, name, []) for name in names]
    if options.w7a and "asgrad" in names:
        data = ["zip=[]", f"experiment.task.data={options.w7a}"]
        data += ['grid.algorithm=["pure", "random", "shuffled", "minibatch"]']
        runs.append(("asgrad", "asgrad_w7a", data))
    if options.set:
        print(f"# with {', '.join(options.set)}")
    for name, place, overrides in runs:
        made = Study.read(FILES / f"{name}.toml", [*overrides, *options.set], options.quick)
        folder = Path(options.out) / place
        began_s = time.perf_counter()
        cells = run_study(made, folder, jobs=options.jobs)
        rows = build_rows(made, cells)
        table.write(rows, folder / "results.csv")
        wall_s = time.perf_counter() - began_s
        failed = sum(row["error"] is not None for row in rows)
        edge = sum(bool(row.get("tuned_at_edge")) for row in rows)
        done = lines.read_cells(folder).values()
        spent_s = sum(line.get("wall_s") or 0.0 for line in done)
        print(
            f"{place}: {len(done)} runs, {len(rows)} rows, {failed} failed, {edge} with the best "
            f"step at an edge of its candidates; {wall_s:.0f} s now, {spent_s:.0f} s in runs"
        )
        figures[place] = {"runs": len(done), "failed": failed, "at_edge": edge}
        report.write([folder], folder / "report.html", figures=True)
        if options.pictures:
            Path(options.pictures).mkdir(parents=True, exist_ok=True)
            for picture in PICTURES[name]:
                source = folder / "report-figures" / f"{picture}.png"
                shutil.copy(source, Path(options.pictures) / f"{place}-{picture}.png")
        if not options.quick:
            claims += CLAIMS[name](rows)
    for claim in claims:
        print(f"{claim.study:<15}{'yes' if claim.holds else 'NO ':<5}{claim.said}\n"
              f"{'':<20}{claim.found}")  # fmt: skip
    figures["hold"] = sum(claim.holds for claim in claims)
    figures["claims"] = len(claims)
    finish(figures, {"every run succeeded": all(
        one["failed"] == 0 for one in figures.values() if isinstance(one, dict)
    )})  # fmt: skip


if __name__ == "__main__":
    main()
