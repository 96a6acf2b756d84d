"""Measures what the user's fleet leaves open: step time, fixed cost and the methods' costs."""

import math
from dataclasses import replace
from functools import partial

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.core.errors import ConfigError
from offbeat.core.limits import find_memory_limit
from offbeat.runtime.advice.candidates import CANDIDATES
from offbeat.runtime.advice.cost_probe import PASSES, measure_costs
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import Setting, Workload
from offbeat.runtime.calibration.fixed_cost import measure_fixed_cost
from offbeat.runtime.calibration.measure import measure_mean_step
from offbeat.runtime.experiment.components import fleet_table, make_fleet
from offbeat.runtime.experiment.training import find_optimizer_use
from offbeat.runtime.studies.lines import Line
from offbeat.runtime.studies.plan import measure_task
from offbeat.workers.fleet.costs import Costs
from offbeat.workers.fleet.fleet_file import LINK_SETTINGS
from offbeat.workers.fleet.links import describe_switch

CALIBRATION_SHARE = 0.35  # of the budget, at most
START_S = 4.0  # about what one pass of one method takes with a tiny model,
PARAMETER_S = 5e-7  # and what each parameter adds to that
WORKER_BYTES = 80  # per parameter: about twenty copies, for motef with Adam


def fits_memory(parameters: int, workers: int) -> bool:
    """Return whether this machine can hold that many workers of any candidate."""
    return WORKER_BYTES * parameters * workers <= find_memory_limit()


def complete_fleet(trials: Trials) -> float:
    """Fill in the workload's fleet, and return the seconds of one step on this machine."""
    workload = trials.workload
    timed = trials.measure("timing the model", {"measure": "model"}, partial(_time_step, workload))
    step_s = float(timed["step_s"])
    table = fleet_table(workload.fleet)
    if not workload.has_speeds:
        table["speeds"] = step_s
        workload.notes.append(
            f"The step time is this machine's, {step_s:.3g} s. If your cluster's differs, put it "
            f'after the number of workers, as in "{workload.fleet.workers} 0.05".'
        )
    if timed["fixed_cost"] is not None:
        table.setdefault("fixed_cost", round(timed["fixed_cost"], 3))
    if "bandwidth" in table:  # otherwise a server's link would be unlimited
        link = {key: table.pop(key) for key in LINK_SETTINGS if key in table}
        table["links"] = describe_switch(link["bandwidth"]) | link
    elif "links" not in table:
        workload.notes.append("The fleet has no bandwidth, so a message's size costs no time.")
    workload.fleet = make_fleet(table)
    if missing := _list_unmeasured(workload):
        _complete_costs(trials, missing, timed["optimizer_s"])
    return step_s


def _time_step(workload: Workload) -> Line:
    reference = workload.reference
    _, gradient_s = measure_task(reference.task)
    optimizer_s = measure_mean_step(reference)
    step_s = gradient_s + optimizer_s
    fixed_cost = measure_fixed_cost(reference)
    if fixed_cost is not None:
        fixed_cost = (fixed_cost * gradient_s + optimizer_s) / step_s
    return {"step_s": float(f"{step_s:.3g}"), "optimizer_s": optimizer_s, "fixed_cost": fixed_cost}


def _complete_costs(trials: Trials, missing: dict[str, Setting], optimizer_s: float) -> None:
    """Calibrate the ``missing`` methods, or note why that is not possible."""
    workload = trials.workload
    parameters = workload.reference.task.dim
    needed_s = PASSES * len(missing) * (START_S + PARAMETER_S * parameters) / CALIBRATION_SHARE
    if fits_memory(parameters, workers=2) and needed_s <= trials.budget_s:
        methods = {one.algorithm: one.local_steps for one in missing.values()}
        calibrate = partial(measure_costs, parameters, methods)
        found = trials.measure("measuring the methods", {"measure": list(missing)}, calibrate)
        _add_costs(workload, found, optimizer_s)
        return
    needed = (
        f"{math.ceil(needed_s / 60):,} minutes" if fits_memory(parameters, 2) else "more memory"
    )
    names = ", ".join(missing) if workload.fleet.costs else "the methods"
    workload.notes.append(
        f"The own costs of {names} were not measured, which needs {needed}. Their times are too "
        "short, most of all with compression."
    )


def _list_unmeasured(workload: Workload) -> dict[str, Setting]:
    """Return a setting of each method whose costs the fleet lacks, by the method's name."""
    costs = workload.fleet.costs
    if costs is not None and costs.parameters not in (None, workload.reference.task.dim):
        raise ConfigError(
            f"fleet: it was calibrated with a model of {costs.parameters:,} parameters, and this "
            f"one has {workload.reference.task.dim:,}. Calibrate again."
        )
    missing: dict[str, Setting] = {}
    for first, *_ in CANDIDATES:
        name = get_method_name(ALGORITHMS.parse(first.algorithm))
        if costs is None or (costs.methods and name not in costs.methods):
            missing.setdefault(name, first)
    return missing


def _add_costs(workload: Workload, found: Line, optimizer_s: float) -> None:
    """Give the workload's fleet the costs that ``measure_costs`` found."""
    fleet = workload.fleet
    costs = fleet.costs.table() if fleet.costs else {}
    methods = dict(costs.get("methods", {}))
    for name, measured in found["methods"].items():
        methods[name] = {key: value for key, value in measured.items() if key.endswith("_s")}
        if find_optimizer_use(ALGORITHMS.parse(name)) == "server":
            methods[name]["step_s"] = measured.get("step_s", 0.0) + optimizer_s
    step_s = fleet.law().clock(fleet.workers, 0, fleet.factors()).finish(0, 0, 0.0)
    spread = round(float(found["spread_s"] / (found["job_s"] + step_s)), 3)
    costs |= {"methods": methods, "spread": max(spread, costs.get("spread", 0.0))}
    workload.fleet = replace(fleet, costs=Costs(**costs))
    if workload.has_speeds:
        workload.notes.append("The methods' own costs are this machine's, not the cluster's.")
