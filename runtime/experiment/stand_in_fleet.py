"""Lets a small model stand in for a large one, on links that are slower by the same factor."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.components import fleet_table
from offbeat.workers.fleet.fleet import Fleet
from offbeat.workers.fleet.units import read_bandwidth

Table = dict[str, Any]

RATES = {"bandwidth", "down", "shared"}  # the keys of fleets and links in bytes per second


def fit_fleet_to_model(fleet: Fleet, parameters: int) -> Fleet:
    """Return a fleet on which a model of that size takes the times of ``fleet.parameters``."""
    assert fleet.parameters is not None
    table = scale_bandwidths(fleet_table(fleet), fleet.parameters / parameters)
    changes = {key: table[key] for key in ("bandwidth", "links", "costs") if key in table}
    return replace(fleet, parameters=None, **changes)


def scale_bandwidths(table: Table, factor: float) -> Table:
    """Return the table of a fleet, or of its links, with every bandwidth divided by ``factor``."""
    if (name := table.get("name", "direct")) != "direct":
        raise ConfigError(
            f"links: plan, advise and fleet.parameters do not support {name}. Use "
            "direct(bandwidth=...)."
        )

    def divide(rate: Any) -> Any:
        if isinstance(rate, Mapping):
            return {region: divide(one) for region, one in rate.items()}
        return [*map(divide, rate)] if isinstance(rate, list) else read_bandwidth(rate) / factor

    slower = {key: divide(table[key]) for key in RATES & table.keys()}
    if "links" in table:
        slower["links"] = scale_bandwidths(table["links"], factor)
    if "costs" in table:
        slower["costs"] = _scale_byte_costs(table["costs"], factor)
    return {key: value for key, value in table.items() if key != "parameters"} | slower


def _scale_byte_costs(costs: Table, factor: float) -> Table:
    """Return a table of ``Costs`` in which each byte takes ``factor`` times as long."""
    scaled = {**costs, "byte_s": costs["byte_s"] * factor} if "byte_s" in costs else dict(costs)
    scaled.pop("parameters", None)  # which the stand-in does not have
    scaled.pop("evaluation_s", None)  # a plan does not know how often the run will evaluate
    if "methods" in costs:
        methods = costs["methods"].items()
        scaled["methods"] = {name: _scale_byte_costs(one, factor) for name, one in methods}
    return scaled
