"""A run of ``race.py`` in the simulator, from the nominal speeds and links of its case."""

import math
from functools import partial
from typing import Any

from race_problems import PROBLEMS, scale_rate
from race_settings import CASES, CONTENDERS, FIXED_COST, SLOWDOWN, Outcome, Run

import offbeat
from offbeat.workers.fleet.links import describe_switch


def build_fleet(run: Run) -> offbeat.Fleet:
    case = CASES[run.case]
    step_s = PROBLEMS[run.problem].step_s
    options: dict[str, Any] = {}
    if case.stragglers:
        options["stragglers"] = f"{case.stragglers}x{SLOWDOWN}"
    if run.bandwidth is not None and CONTENDERS[run.contender].is_on_zmq:
        options["links"] = describe_switch(run.bandwidth)
    elif run.bandwidth is not None:
        options["bandwidth"] = run.bandwidth
    speeds = f"lognormal({case.sigma}, mean={step_s})" if case.sigma else step_s
    return offbeat.Fleet(workers=case.ranks, speeds=speeds, fixed_cost=FIXED_COST, **options)


def describe_training(run: Run) -> dict[str, Any]:
    """Return the arguments of ``offbeat.run``. The method ``allreduce`` stands for DDP."""
    problem = PROBLEMS[run.problem]
    contender = CONTENDERS[run.contender]
    gradients = CASES[run.case].ranks * run.steps
    optimizer = {"name": problem.optimizer, "lr": run.lr, "fused": True, **problem.options}
    scheduler: Any = partial(scale_rate, steps=run.steps, warmup_share=problem.warmup_share)
    if contender.is_on_zmq:  # the same schedule, but it ends with the run on fast and slow workers
        steps = gradients if contender.steps_on_server else run.steps
        scheduler = f"cosine(warmup={math.ceil(problem.warmup_share * steps)})"
    if contender.steps_on_server:
        optimizer["betas"] = 0.0, problem.options["betas"][1]
    local_steps = contender.local_steps
    return {
        "algorithm": contender.method or "allreduce",
        "topology": contender.topology,
        "work": f"local-steps(steps={local_steps})" if local_steps > 1 else None,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "balance": "batch(weights=samples)" if contender.is_balanced else None,
        "stop": {"gradients": gradients} if contender.is_asynchronous else {"steps": run.steps},
        "evaluate": {"steps": gradients, "samples": 256},
        "seed": run.seed,
        "progress": False,
    }


def simulate_run(run: Run) -> Outcome:
    """Return the simulated loss and seconds."""
    problem = PROBLEMS[run.problem]
    task = problem.build_task(run.seed, CASES[run.case].ranks)
    try:
        result = offbeat.run(task, fleet=build_fleet(run), **describe_training(run))
    except offbeat.Diverged:
        return Outcome(math.inf)
    return Outcome(*problem.evaluate_model(result.model()), float(result.final["time_s"]))
