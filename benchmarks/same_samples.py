"""Measure how soon an unchanged DDP script has DDP's loss from DDP's samples, on emulated clusters.

The script is ``examples/language_model_ddp.py``. Each compressed all-reduce races DDP alone, so
that all get a tuned rate and three seeds. PyTorch's hooks may also take longer runs. An interrupted
benchmark continues when the command is repeated. The host need not be idle.
"""

import argparse
from pathlib import Path
from typing import Any

from advised_times import RATES, ROOT, STEPS, describe_entrant
from common import RESULTS, SAVE, save_rows, where

import offbeat
from offbeat.runtime.advice.script_study import DDP, HOOKS, Choice, make_request, make_study_table
from offbeat.runtime.studies import race

SCRIPT = ROOT / "examples/language_model_ddp.py"
GPT2 = "4 500ms parameters=124M"  # the job for which the script's model stands in
CLUSTERS = {
    "slow links": f"{GPT2} bandwidth=1Gbit/s",
    "straggler": f"{GPT2} bandwidth=10Gbit/s stragglers=1x3",
}
METHODS = {
    "int4 all-reduce": "allreduce(compressor=int4)",
    "2-bit all-reduce": "allreduce(compressor=rotated2)",
}


def run_race(
    cluster: str, choices: dict[str, Choice], steps: int, rates: str, folder: Path
) -> race.Race:
    """Return the race of these methods against DDP, which reuses the runs in the folder."""
    fleet = CLUSTERS[cluster]
    arguments = ["--steps", "{length}", "--lr", "{lr}", "--seed", "{seed}"]
    request = make_request(
        SCRIPT, arguments, fleet, length=str(steps), tune=[f"lr={rates}"], metrics=["val loss"]
    )
    table = make_study_table(request, DDP | choices, "val_loss")
    table["tune"]["widen"] = True  # further rates, if the best one is at the edge
    table[race.SECTION].pop("equal_speeds", None)  # the other cluster has them
    return offbeat.study(table, folder, retry=True).study.race


def measure_cluster(cluster: str, steps: int, rates: str, folder: Path) -> list[dict[str, Any]]:
    """Return a row for DDP, for each of its hooks, and for each of our methods."""
    groups = [{name: Choice(spec, cluster == "straggler")} for name, spec in METHODS.items()]
    rows = {}
    for choices in HOOKS, *groups:
        finished = run_race(cluster, choices, steps, rates, folder)
        for entrant in finished.entrants:
            row = describe_entrant(finished, entrant)
            rows[row["method"]] = {"cluster": cluster} | row
            print(*row.values(), sep=", ", flush=True)
    return list(rows.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--steps", type=int, default=STEPS, help="of DDP")
    parser.add_argument("--rates", default=RATES, help="the first learning rates that are tried")
    parser.add_argument("--out", type=Path, default=Path("runs/same-samples"))
    parser.add_argument("--save", **SAVE)
    args = parser.parse_args()
    if args.save and args.clusters != list(CLUSTERS):
        parser.error(
            f"--save replaces all of {RESULTS.name}/same_samples.csv. Leave out --clusters."
        )
    print(where(), flush=True)
    rows = []
    for cluster in args.clusters:
        folder = args.out / cluster.replace(" ", "-")
        rows += measure_cluster(cluster, args.steps, args.rates, folder)
    if args.save:
        save_rows("same_samples.csv", rows)


if __name__ == "__main__":
    main()
