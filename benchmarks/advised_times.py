"""Ask ``offbeat advise --script`` how soon each method has DDP's result, on three clusters.

The script is ``examples/language_model.py``. An interrupted benchmark continues when the command is
repeated. Emulated time does not depend on the host, which need not be idle.
"""

import argparse
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any

from common import RESULTS, SAVE, save_rows, where

import offbeat
from offbeat.runtime.cli.advise_script import STUDY_FILE

ROOT = Path(__file__).parents[1]
SCRIPT = "examples/language_model.py"
RATES = "0.01,0.02,0.04"
STEPS = 400

# Each fleet, and the script's arguments for it. The model stands in for 2M parameters with steps of
# 8 ms. That is GPT-2's ratio at 0.5 s, without its many buckets, which are slow to emulate.
CLUSTERS = {
    "straggler": ("4 2ms stragglers=1x3 bandwidth=10Gbit/s", ["--accumulate", "4"]),
    "slow links": ("4 8ms bandwidth=1Gbit/s", []),
    "own text": ("8 8ms bandwidth=200Mbit/s latency=0.5ms", ["--own-text"]),
}


def list_arguments(cluster: str, steps: int, rates: str, folder: Path) -> list[str]:
    """Return the arguments of ``offbeat`` for a cluster."""
    fleet, own = CLUSTERS[cluster]
    return [
        *("advise", "--script", str(ROOT / SCRIPT), f"{fleet} parameters=2M"),
        *("--length", str(steps), "--tune", f"lr={rates}", "--out", str(folder), "--"),
        *("--steps", "{length}", "--lr", "{lr}", "--seed", "{seed}", *own),
    ]


def read_rows(cluster: str, folder: Path) -> list[dict[str, Any]]:
    """Return a row for each method, from the last runs that the race has given it."""
    race = offbeat.study(folder / STUDY_FILE, folder).study.race
    rows = []
    for entrant in race.entrants:
        outcome = "as good" if race.ends_well(entrant) else "ends worse"
        outcome = "failed" if entrant.errors else "advised" if entrant is race.winner else outcome
        rows.append(
            {
                "cluster": cluster,
                "method": entrant.axes["label.method"],
                "algorithm": entrant.axes["algorithm"],
                "balance": "micro-batches" if entrant.axes["balance"] else "",
                "local_steps": entrant.axes["local_steps"],
                "lr": entrant.axes["lr"],
                "steps": entrant.axes["length"],
                "seeds": len(entrant.seeds),
                "outcome": outcome,
                "seconds": f"{entrant.average('time_s'):.2f}",
                "gain": f"{race.find_gain(entrant):.3f}",
                "loss": f"{entrant.average(race.metric):.4f}",
                "ddp_loss": f"{race.ddp.average(race.metric, entrant.seeds):.4f}",
                "limit": f"{race.limit:.4f}",
            }
        )
    return rows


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
