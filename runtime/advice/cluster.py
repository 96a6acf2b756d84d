"""Measures what the user's fleet leaves open: step time, fixed cost and the methods' costs."""

from functools import partial

from offbeat.algorithms.base import ALGORITHMS, get_method_name
from offbeat.core.errors import ConfigError
from offbeat.runtime.advice.candidates import CANDIDATES
from offbeat.runtime.advice.trials import Trials
from offbeat.runtime.advice.workload import IDLE_RATE, Setting, Workload
from offbeat.runtime.calibration.calibrate import run_calibration
from offbeat.runtime.calibration.experiments import build_experiments
from offbeat.runtime.calibration.fixed_cost import measure_fixed_cost
from offbeat.runtime.experiment.components import fleet_table, make_fleet, make_part
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.plan import measure_task
from offbeat.workers.fleet.fleet_file import LINK_SETTINGS
from offbeat.workers.fleet.links import describe_switch
from offbeat.workers.tasks import TASKS

CALIBRATION_SHARE = 0.35  # of the budget, at most
CALIBRATION_S = 1.0  # per method
PASSES = 2
START_S = 5.0  # about what the processes of one pass take to start
PASS_GRADIENTS = 30  # about what a pass computes in a row
MAX_PROCESSES = 8


def complete_fleet(trials: Trials, fits_memory: bool) -> float:
    """Fill in the workload's fleet, and return the seconds of one gradient on this machine."""
    workload = trials.workload
    timed = trials.measure("timing the model", {"measure": "step"}, partial(_time_step, workload))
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
    if missing := _list_unmeasured(workload):
        needed_s = PASSES * len(missing) * (START_S + PASS_GRADIENTS * step_s) / CALIBRATION_SHARE
        if not fits_memory:
            found = {"error": "the model needs more memory"}
        elif needed_s > trials.budget_s:
            found = {"error": f"that needs a budget of {needed_s / 60 + 0.5:,.0f} minutes"}
        else:
            calibrate = partial(_calibrate, workload, list(missing.values()))
            found = trials.measure("measuring the methods", {"measure": list(missing)}, calibrate)
        table |= _add_costs(workload, table.get("costs", {}), found, list(missing))
    workload.fleet = make_fleet(table)
    return step_s


def _time_step(workload: Workload) -> Line:
    _, step_s = measure_task(workload.reference.task)
    return {"step_s": float(f"{step_s:.3g}"), "fixed_cost": measure_fixed_cost(workload.reference)}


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


def _calibrate(workload: Workload, settings: list[Setting]) -> Line:
    """Measure the methods on two processes, or on as many as the task is divided among."""
    task = make_part(TASKS, workload.task, workers=2, seed=workload.seed)
    workers = task.workers if getattr(task, "has_own_workers", True) else 2
    if workers > MAX_PROCESSES:
        return {"error": f"the task would need {workers} processes"}
    experiments = []
    try:
        for setting in settings:
            table = workload.describe_run(setting._replace(rate=IDLE_RATE), 1, workload.seed)
            table.pop("topology", None)  # which may have the size of the real fleet
            experiments += build_experiments(table | {"task": task}, None, workers)[0]
            experiments[-1].notes.clear()
        found = run_calibration(experiments, [], CALIBRATION_S, None, False, False, passes=PASSES)
    except ConfigError as error:
        return {"error": str(error).rstrip(".")}
    return {"costs": found.fleet["costs"], "notes": found.notes}


def _add_costs(workload: Workload, given: Table, found: Line, names: list[str]) -> Table:
    """Return the keys of the fleet that a calibration changes."""
    if "error" in found:
        workload.notes.append(
            f"The own costs of {', '.join(names)} were not measured: {found['error']}. "
            "Their times are too short, most of all with compression."
        )
        return {}
    workload.notes.extend(found["notes"])
    measured = found["costs"]
    methods = measured["methods"]
    if workload.has_speeds:  # the factors refer to this machine's gradients
        methods = {name: one | {"compute_factor": 1.0} for name, one in methods.items()}
        workload.notes.append("The methods' own costs are this machine's, not the cluster's.")
    costs = {"parameters": measured["parameters"], **given}
    costs["methods"] = methods | given.get("methods", {})
    costs["spread"] = max(measured.get("spread", 0.0), given.get("spread", 0.0))
    return {"costs": costs}
