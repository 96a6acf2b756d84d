"""Ask ``offbeat advise --script`` how soon each method has DDP's result, on three clusters.

The script is ``examples/language_model.py``. An interrupted benchmark continues when the command is
repeated. Emulated time does not depend on the host, which need not be idle.
"""

import argparse
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

from common import RESULTS, SAVE, save_rows, where

import offbeat
from offbeat.runtime.advice import script_study
from offbeat.runtime.advice.script_race import STUDY_FILE
from offbeat.runtime.report.race_verdict import get_recorded, is_hook, name_entrant
from offbeat.runtime.run.loop_folder import TRAINING_LOOP
from offbeat.runtime.studies.race import LENGTH, Entrant, Race

ROOT = Path(__file__).parents[1]
SCRIPT = "examples/language_model.py"
RATES = "0.01,0.02,0.04"
STEPS = 400

# Each fleet, and the script's arguments for it. The model stands in for 2M parameters with steps of
# 8 ms. That is GPT-2's ratio at 0.5 s, without its many buckets, which are slow to emulate.
CLUSTERS = {
    "straggler": ("4 2ms stragglers=1x3 bandwidth=10Gbit/s", ["--accumulate", "4"]),
    "slow links": ("4 8ms bandwidth=1Gbit/s", []),
    "own text": ("8 8ms bandwidth=200Mbit/s latency_s=0.5ms", ["--own-text"]),
}


def list_arguments(cluster: str, steps: int, rates: str, folder: Path) -> list[str]:
    """Return the arguments of ``offbeat`` for a cluster."""
    fleet, own = CLUSTERS[cluster]
    return [
        *("advise", "--script", str(ROOT / SCRIPT), f"{fleet} parameters=2M"),
        *("--length", str(steps), "--tune", f"lr={rates}", "--out", str(folder), "--"),
        *("--steps", "{length}", "--lr", "{lr}", "--seed", "{seed}", *own),
    ]


def race_hooks(folder: Path) -> Race:
    """Return the race of PyTorch's hooks alone, which reuses the runs in the folder.

    Among all methods, a hook gets further seeds and longer runs only if it can be first. Here it
    also tries further rates if its best one is at the edge of the candidates.
    """
    table = tomllib.loads((folder / STUDY_FILE).read_text())
    choices = script_study.DDP | script_study.HOOKS
    table["zip"] = [
        {
            "label": {"method": list(choices)},
            "algorithm": [choice.algorithm for choice in choices.values()],
            "balance": [False] * len(choices),
            "local_steps": [""] * len(choices),
        }
    ]
    table["tune"]["widen"] = True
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


def read_rows(cluster: str, folder: Path) -> list[dict[str, Any]]:
    """Return a row for each method. The hooks have the results of their own race."""
    hooks = race_hooks(folder)
    race = offbeat.study(folder / STUDY_FILE, folder).study.race  # last, so that its report stays
    rows = [describe_entrant(race, one) for one in race.entrants if not is_hook(one)]
    rows += [describe_entrant(hooks, one) for one in hooks.rivals]
    return [{"cluster": cluster} | row for row in rows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--steps", type=int, default=STEPS, help="of DDP")
    parser.add_argument("--rates", default=RATES, help="the learning rates that each method tries")
    parser.add_argument("--out", type=Path, default=Path("runs/advised-times"))
    parser.add_argument("--save", **SAVE)
    args = parser.parse_args()
    if args.save and args.clusters != list(CLUSTERS):
        parser.error(
            f"--save replaces all of {RESULTS.name}/advised_times.csv. Leave out --clusters."
        )
    print(where(), flush=True)
    rows = []
    for cluster in args.clusters:
        folder = args.out / cluster.replace(" ", "-")
        arguments = list_arguments(cluster, args.steps, args.rates, folder)
        print(f"\n$ offbeat {shlex.join(arguments)}", flush=True)
        subprocess.run([sys.executable, "-m", "offbeat", *arguments], check=True)
        rows += read_rows(cluster, folder)
    if args.save:
        save_rows("advised_times.csv", rows)


if __name__ == "__main__":
    main()
