"""Which of the simulator's fleets a script can run on."""

import math
from itertools import permutations

from offbeat.core.errors import ConfigError
from offbeat.workers.fleet.fleet import TRACE_PREFIX, Fleet, build_fleet
from offbeat.workers.fleet.fleet_file import expand_file

NOT_EMULATED = {
    "attackers": "every machine runs your script as it is",
    "fixed_cost": "every batch of the loader takes the fleet's whole time",
}


def parse_fleet(text: str) -> Fleet:
    """Return the fleet in a text or a file, or raise ConfigError if it cannot be emulated.

    Without speeds, batches take their real time, and not the simulator's second.
    """
    if text.startswith(TRACE_PREFIX):
        return Fleet.parse(text)
    options = Fleet.parse_options(text)
    given = expand_file(options)
    fleet = build_fleet(options if "speeds" in given else options | {"speeds": "real"})
    refused = {key: why for key, why in NOT_EMULATED.items() if getattr(fleet, key)}
    if fleet.costs and not fleet.rates:  # calibrate writes both
        refused["costs"] = "they are the simulator's, and a script is charged the fleet's rates"
    if fleet.lossy:
        refused["loss"] = "its connections deliver every message"
    if given.get("on_outage") == "pause" and fleet.unsteady:
        refused["on_outage=pause"] = "an outage kills the script"
    if refused:
        problems = (
            f"{key} cannot be emulated for a script: {why}." for key, why in refused.items()
        )
        raise ConfigError(
            f"--fleet: {' '.join(problems)} Remove that from the fleet, or simulate it with "
            "offbeat run."
        )
    return fleet


def needs_emulation(fleet: Fleet) -> bool:
    """Return whether it has more than a number of workers."""
    has_links = fleet.latency_s or fleet.bandwidth or fleet.jitter_s or fleet.links
    has_speeds = fleet.stragglers or not fleet.law().measured
    has_costs = fleet.rates or fleet.parameters or fleet.evaluations == "free"
    return bool(has_links or has_speeds or fleet.unsteady or has_costs)


def check_can_finish(fleet: Fleet, min_replicas: int) -> None:
    """Raise ConfigError if two workers have no route, or too many never return."""
    if fleet.links is not None:
        for pair in permutations(range(fleet.workers), 2):
            fleet.links.route(*pair)
    left = fleet.workers - sum(own[-1][1] == math.inf for own in fleet.windows().values())
    if left < min_replicas:
        raise ConfigError(
            f"--fleet: outages without an end leave {left} of {fleet.workers} machines, but "
            f"training pauses with fewer than {min_replicas}. Give an outage a to_s, or lower "
            "--min-replicas."
        )
