"""A run of ``race.py`` in the simulator, from the nominal speeds and links of its case."""

import math
from functools import partial
from typing import Any

from race_problems import PROBLEMS, scale_rate
from race_settings import CASES, CONTENDERS, FIXED_COST, SLOWDOWN, Outcome, Run

import offbeat


def build_fleet(run: Run) -> offbeat.Fleet:
    case = CASES[run.case]
    options: dict[str, Any] = {}
    if case.stragglers:
        options["stragglers"] = f"{case.stragglers}x{SLOWDOWN}"
    if case.has_slow_links:
        options["bandwidth"] = run.bandwidth
    return offbeat.Fleet(workers=case.ranks, speeds=case.step_s, fixed_cost=FIXED_COST, **options)


def simulate_run(run: Run) -> Outcome:
    """Return the simulated loss and seconds. The method ``allreduce`` stands for DDP."""
    problem = PROBLEMS[run.problem]
    contender = CONTENDERS[run.contender]
    ranks = CASES[run.case].ranks
    gradients = ranks * run.steps
    work = f"local-steps(steps={contender.local_steps})"
    try:
        result = offbeat.run(
            problem.build_task(run.seed, ranks),
            contender.method or "allreduce",
            build_fleet(run),
            work=work if contender.local_steps > 1 else None,
            optimizer=partial(problem.build_optimizer, lr=run.lr),
            scheduler=lambda step: scale_rate(step, run.steps),
            balance="batch(weights=samples)" if contender.is_balanced else None,
            stop={"gradients": gradients} if contender.is_asynchronous else {"steps": run.steps},
            evaluate={"steps": gradients, "samples": 256},
            seed=run.seed,
            progress=False,
        )
    except offbeat.Diverged:
        return Outcome(math.inf)
    return Outcome(*problem.evaluate_model(result.model()), float(result.final["time_s"]))
