"""Finds what holds a planned setting back, by simulating each cause of waiting by itself."""

from collections.abc import Mapping

from offbeat.runtime.api import api
from offbeat.runtime.studies.cell import build_experiment
from offbeat.runtime.studies.lines import Table

COMPUTING = "computing"
OUTAGES = "outages"
STRAGGLERS = "stragglers"
MIN_BUSY = 0.8  # from this share of their time on, the workers' own speed is the limit
JOBS = 16  # per worker, in each simulation
SPEED_KEYS = ("workers", "speeds", "stragglers", "fixed_cost")
# A cause of waiting, and the keys of a fleet that describe it.
EXCHANGE_KEYS = {
    "bandwidth": ("bandwidth",),
    "latency": ("latency_s", "jitter_s"),
    "links": ("links",),
    "copying": ("costs",),
}


def find_bottleneck(table: Table, steps: int, busy: float) -> str:
    """Return the cause that alone would leave the workers least busy.

    Args:
        table: The experiment of the setting's stand-in.
        steps: Its local steps per job.
        busy: The predicted share of the workers' time that is spent computing.
    """
    if busy >= MIN_BUSY:
        return COMPUTING
    fleet = table["fleet"]
    workers = fleet["workers"]

    def simulate(*keys: str, **changes: float) -> Mapping[str, float]:
        reduced = {key: fleet[key] for key in keys if key in fleet} | changes
        stop = {"gradients": JOBS * steps * workers}
        experiment = build_experiment(table | {"fleet": reduced, "stop": stop})
        experiment.notes.clear()  # they are about a fleet that the user has not asked for
        return api.execute(experiment).final

    final = simulate(*SPEED_KEYS)
    shares = {STRAGGLERS: final["busy"]}
    step_s = final["busy"] * final["time_s"] * workers / final["gradients"]
    for cause, keys in EXCHANGE_KEYS.items():
        if any(fleet.get(key) for key in keys):
            shares[cause] = simulate("workers", "fixed_cost", *keys, speeds=step_s)["busy"]
    if "outages" in fleet or "availability" in fleet:  # so short a simulation would miss them
        steady = fleet.keys() - {"outages", "availability", "on_outage"}
        shares[OUTAGES] = busy / simulate(*steady)["busy"]
    return min(shares, key=shares.__getitem__)
