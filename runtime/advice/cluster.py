"""The user's fleet as each method meets it: the path of its messages, and machines."""

import math
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.components import component_to_table, fleet_table, make_fleet
from offbeat.runtime.experiment.exchange_paths import Deployment, charge_path, count_replicated_s
from offbeat.runtime.experiment.training import has_replicated_server
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.links import MACHINE, Links

DEVICES = "cpu", "cuda", "mps", "xpu"
SAMPLED_STEPS = 64
SHARDED_PASSES = 3  # of the model in a step of fully_shard: two all-gathers, one reduce-scatter


def adapt_fleet(fleet: Fleet, algorithm: str, deployment: Deployment) -> Fleet:
    """Return the fleet on which ``algorithm`` is simulated."""
    method = ALGORITHMS.parse(algorithm)
    if not isinstance(method, Gossip):
        assert has_replicated_server(method)
        return _replace_server(fleet, count_replicated_s(fleet, method, deployment))
    name = get_method_name(method)
    given = fleet.costs or Costs()
    if name not in given.methods:  # it must not win because it seems to cost nothing
        given = given.for_method("allreduce")
    charged = charge_path(replace(fleet, costs=given), method, deployment).costs or given
    costs = charged.for_method(name)
    if name not in ("allreduce", "async-allreduce"):  # the others send after the backward pass
        costs = replace(costs, backward_share=0.0)
    table = fleet_table(replace(fleet, costs=costs))
    if not name.startswith("async-"):
        table["on_outage"] = "pause"  # the others wait for a failed node
    return make_fleet(table)


def _replace_server(fleet: Fleet, exchange_s: float) -> Fleet:
    """Return a fleet whose server is free, and whose workers pay ``exchange_s`` after each job.

    A round includes all ranks, so it has the latency of the worst route.
    """
    costs = (fleet.costs or Costs()).for_method("allreduce")  # a calibrated server's do not apply
    table = fleet_table(fleet)
    table["costs"] = {"staging_s": exchange_s, "compute_factor": costs.compute_factor}
    if fleet.links is not None:
        routes = [fleet.links.route(0, other) for other in range(1, fleet.workers)]
        table |= {
            key: max(getattr(one, key) for one in routes) for key in ("latency_s", "jitter_s")
        }
    return make_fleet({key: one for key, one in table.items() if key not in ("links", "bandwidth")})


def count_machines(fleet: Fleet) -> int:
    """Return the fleet's ``machines``; 1 if it does not state them."""
    names = list(component_to_table(fleet.links).get("regions", ())) if fleet.links else []
    sizes = {len(region) for region in fleet.links.regions} if fleet.links else set()
    are_machines = len(sizes) == 1 and names == [MACHINE.format(at) for at in range(len(names))]
    return len(names) if are_machines else 1


def merge_regions(fleet: Fleet, parameters: int) -> Fleet | None:
    """Return the fleet in which each machine or site is one worker, with a sharded model.

    Returns:
        None unless there are several regions, each with the same number of consecutive workers.
    """
    links = fleet.links
    if links is None or not 1 < len(links.regions) < fleet.workers or fleet.unsteady:
        return None
    size = len(links.regions[0])
    firsts = range(0, fleet.workers, size)
    if sorted(map(sorted, links.regions)) != [list(range(one, one + size)) for one in firsts]:
        return None
    slowest_s = sample_steps(fleet).reshape(len(firsts), size, -1).max(axis=1).mean(axis=1)
    speeds = []
    for first, step_s in zip(firsts, slowest_s.tolist(), strict=True):
        route = links.route(first, first + 1)
        piece_s = route.latency_s + 4 * parameters / size / route.bandwidth
        speeds.append(step_s + SHARDED_PASSES * (size - 1) * piece_s)
    link = _find_worst_link(links, firsts)
    same = {"costs": fleet.costs, "rates": fleet.rates, "fixed_cost": fleet.fixed_cost}
    return make_fleet({"workers": len(firsts), "speeds": speeds, **same, **link})


def has_unequal_workers(fleet: Fleet) -> bool:
    """Return whether some workers take longer than others, at least at times."""
    steps_s = sample_steps(fleet)
    return not np.allclose(steps_s, steps_s[0])


def find_equal_speeds(fleet: Fleet) -> float | str | None:
    """Return the speeds of the fleet if all were like its fastest worker; None if they are."""
    if fleet.law().measured:
        return "real" if fleet.stragglers else None
    if not has_unequal_workers(fleet):
        return None
    return float(f"{sample_steps(fleet).mean(axis=1).min():.4g}")


def sample_steps(fleet: Fleet) -> NDArray:
    """Return the seconds of each worker's first steps, ``[n, SAMPLED_STEPS]``."""
    timing = fleet.timing(0, 0)
    ends_s = [np.zeros(fleet.workers)]
    for number in range(SAMPLED_STEPS):
        ends_s.append(timing.finish_all(number, ends_s[-1]))
    return np.diff(ends_s, axis=0).T


def _find_worst_link(links: Links, firsts: range) -> dict[str, float]:
    """Return the settings of the worst link between regions, whose workers all send at once."""
    routes = [links.route(a, b) for a in firsts for b in firsts if a != b]
    rates = [firsts.step * route.bandwidth for route in routes]
    rates += [links.capacity[index] for route in routes for index in route.shared]
    link = {key: max(getattr(one, key) for one in routes) for key in ("latency_s", "jitter_s")}
    return link | ({"bandwidth": min(rates)} if math.isfinite(min(rates)) else {})
