"""Emulate DDP's steps with each all-reduce, ported, on two clusters with slow links.

The model stands in for 2M parameters with steps of 8 ms, which is GPT-2's ratio. Emulated time
does not depend on the host, which need not be idle.
"""

import tempfile
from pathlib import Path

from common import SAVE, ResultsTable, arguments

import offbeat

METHODS = [
    "ddp",
    "ddp(hook=bf16)",
    "allreduce(compressor=int4)",
    "allreduce(compressor=rotated2)",
    "async-allreduce(compressor=rotated2, overlap=true)",
]
SCRIPT = Path(__file__).parents[1] / "examples/language_model.py"
CLUSTERS = {  # each fleet, and the script's arguments for it
    "slow links": ("4 8ms bandwidth=1Gbit/s", []),
    "own text": ("8 8ms bandwidth=200Mbit/s latency_s=0.5ms", ["--own-text"]),
}
STEPS = 60


def time_methods(cluster: str) -> dict[str, float]:
    """Return the seconds of each method's run."""
    fleet, own = CLUSTERS[cluster]
    experiment = {
        "script": " ".join([str(SCRIPT), "--steps", str(STEPS), *own]),
        "fleet": f"{fleet} parameters=2M evaluations=free rates={{}} device=cuda",
    }
    with tempfile.TemporaryDirectory() as folder:
        study = offbeat.study({"experiment": experiment, "grid": {"algorithm": METHODS}}, folder)
        return {row["algorithm"]: row["time_s"] for row in study.rows}


def main() -> None:
    args = arguments(__doc__, quick_help="only the first cluster", save=SAVE)
    table = ResultsTable("Cluster", "Method", "Milliseconds per step", "Times DDP's speed")
    for cluster in list(CLUSTERS)[: 1 if args.quick else None]:
        times_s = time_methods(cluster)
        for method, seconds in times_s.items():
            step_ms, gain = 1000 * seconds / STEPS, times_s["ddp"] / seconds
            table.add_row(cluster, f"`{method}`", f"{step_ms:.1f}", f"{gain:.1f}")
    if args.save:
        table.save()


if __name__ == "__main__":
    main()
