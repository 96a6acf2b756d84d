"""The user's fleet as each method meets it: the path of its messages, and its speeds."""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.algorithms.gossip import Gossip
from offbeat.runtime.experiment.components import fleet_table, make_fleet
from offbeat.runtime.experiment.exchange_paths import Deployment, charge_path, count_replicated_s
from offbeat.runtime.experiment.training import has_replicated_server
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.fleet.fleet import Fleet

DEVICES = "cpu", "cuda", "mps", "xpu"
SAMPLED_STEPS = 64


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
