"""Measure how soon an unchanged DDP script has DDP's loss, on emulated clusters.

The script is ``examples/language_model_ddp.py``. Each group of methods has a race against DDP, as
in ``offbeat advise``, so the soonest of each gets three seeds, and longer runs if it needs them. An
interrupted benchmark continues when the command is repeated. The host need not be idle.
"""

import argparse
from pathlib import Path
from typing import Any

from common import replace_rows, where

import offbeat
from offbeat.runtime.advice import script_study
from offbeat.runtime.advice.choices import DDP, HOOKS, Choice
from offbeat.runtime.report.race_verdict import get_recorded, name_entrant
from offbeat.runtime.run.loop_folder import TRAINING_LOOP
from offbeat.runtime.studies.race import LENGTH, SECTION, Entrant, Race

SCRIPT = Path(__file__).parents[1] / "examples/language_model_ddp.py"
RATES, STEPS = "0.01,0.02,0.04", 400
GPT2 = "4 500ms parameters=124M"  # the job for which the script's model stands in
CLUSTERS = {
    "slow links": f"{GPT2} bandwidth=1Gbit/s",
    "straggler": f"{GPT2} bandwidth=10Gbit/s stragglers=1x3",
    "random delays": "4 lognormal(0.7, mean=0.5) parameters=124M bandwidth=100Gbit/s",
}
GROUPS = {
    "hooks": HOOKS,
    "int4": {"int4 all-reduce": Choice("allreduce", "int4", is_balanced=True)},
    "two-bits": {"2-bit all-reduce": Choice("allreduce", "rotated2", is_balanced=True)},
    "core": {
        "AsGrad": Choice("asgrad", "int4", is_balanced=True),
        "delayed Nesterov": Choice("delayed-nesterov-auto", "int4", is_balanced=True),
        "MoTEF": Choice("motef-pairs", is_balanced=True),
        "async DiLoCo": Choice("async-diloco", "int4", is_balanced=True, local_steps=4),
    },
    "asynchronous": {
        "async all-reduce": Choice("async-allreduce", "int4"),
        "AsGrad": Choice("asgrad", "int4"),
    },
}
# A synchronous method waits for each delay as DDP does, and gains nothing on fast links.
CLUSTER_GROUPS = dict.fromkeys(CLUSTERS, ("hooks", "int4", "two-bits", "core"))
CLUSTER_GROUPS["random delays"] = ("asynchronous",)


def run_race(cluster: str, group: str, steps: int, rates: str, folder: Path) -> Race:
    """Return the race of a group against DDP, which reuses the runs in the folder."""
    choices = GROUPS[group]
    if cluster != "straggler":
        choices = {name: choice._replace(is_balanced=False) for name, choice in choices.items()}
    request = script_study.make_request(
        SCRIPT,
        ["--steps", "{length}", "--lr", "{lr}", "--seed", "{seed}"],
        CLUSTERS[cluster],
        length=str(steps),
        tune=[f"lr={rates}"],
        metrics=["val loss"],
    )
    table = script_study.make_study_table(request, DDP | choices, "val_loss")
    table["tune"]["widen"] = True  # further rates, if the best one is at the edge
    table[SECTION].pop("equal_speeds", None)  # the other cluster has them
    table[SECTION].pop("compressors", None)  # each has a group of its own
    return offbeat.study(table, folder, retry=True).study.race


def compare_at_equal_steps(race: Race, entrant: Entrant) -> float:
    """Return by what share a method's loss exceeds DDP's after DDP's steps, on the first seed."""
    seed = race.seeds[0]
    line = race.read_line(entrant.axes | {LENGTH: race.length}, seed)
    return line["final"][race.metric] / race.ddp.average(race.metric, [seed]) - 1


def describe_entrant(race: Race, entrant: Entrant) -> dict[str, Any]:
    """Return a method's row, from the last runs that the race has given it."""
    if entrant.errors:
        raise SystemExit(f"{name_entrant(entrant)} has failed on these seeds: {entrant.errors}")
    return {
        "method": name_entrant(entrant),
        "algorithm": entrant.axes["algorithm"],
        "balance": "yes" if entrant.axes["balance"] else "",
        "local_steps": get_recorded(entrant).get(TRAINING_LOOP, {}).get("local_steps", 1),
        "lr": entrant.axes["lr"],
        "steps": entrant.axes["length"],
        "seeds": len(entrant.seeds),
        "seconds": f"{entrant.average('time_s'):.2f}",
        "gain": f"{race.find_gain(entrant):.3f}",
        "loss": f"{entrant.average(race.metric):.4f}",
        "ddp_loss": f"{race.ddp.average(race.metric, entrant.seeds):.4f}",
        "limit": f"{race.limit:.4f}",
        "ends_well": "yes" if race.ends_well(entrant) else "no",
        "excess_at_equal_steps": f"{compare_at_equal_steps(race, entrant):.4f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--groups", nargs="+", choices=GROUPS, help="by default the cluster's")
    parser.add_argument("--steps", type=int, default=STEPS, help="of DDP")
    parser.add_argument("--rates", default=RATES, help="the first learning rates that are tried")
    parser.add_argument("--out", type=Path, default=Path("runs/time-to-loss"))
    parser.add_argument("--save", action="store_true", help="replace these rows of the docs")
    args = parser.parse_args()
    if args.save and args.steps != STEPS:
        parser.error("--save needs the docs' runs. Remove --steps.")
    print(where(), flush=True)
    for cluster in args.clusters:
        for group in args.groups or CLUSTER_GROUPS[cluster]:
            folder = args.out / cluster.replace(" ", "-")
            race = run_race(cluster, group, args.steps, args.rates, folder)
            rows = [{"cluster": cluster} | describe_entrant(race, one) for one in race.entrants]
            for row in rows:
                print(*row.values(), sep=", ", flush=True)
            if args.save:
                replace_rows("time_to_loss.csv", rows, ("cluster", "method"))


if __name__ == "__main__":
    main()
