"""Check that the method of `offbeat.advise` is within 20% of the best in each case of ``race.py``.

The advice gets the race's model, DDP's tuned rate, and the nominal speeds and links. Its budget
counts processor time. Its winner then enters the race with the advised settings, and all are timed
to DDP's loss. Runs that the race's results file lacks are made, which needs an idle machine. With
--simulated, offbeat's contenders run in the simulator instead, and PyTorch's hooks are left out.
"""

import math
import os
import time
from pathlib import Path
from unittest.mock import patch

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

from common import arguments, finish, where
from race import FIELDS, Race
from race_cluster import enter_cluster
from race_prediction import build_fleet
from race_problems import PROBLEMS, compute_loss
from race_report import print_table
from race_results import Results
from race_settings import CONTENDERS, DDP, RANKS, Contender, Outcome, Run

import offbeat
from offbeat.runtime.advice.workload import DEFAULT_TOPOLOGY, DIVIDED

STEPS = 600
MAX_LAG = 0.2  # behind the best contender


def ask_advice(ddp: Run, minutes: float, folder: Path) -> offbeat.Advice:
    problem = PROBLEMS[ddp.problem]
    train, held_out = problem.load_data()
    data = {"test": held_out, "batch": problem.batch, "partition": problem.partition}
    with patch("offbeat.runtime.advice.trials.perf_counter", time.process_time):
        advice = offbeat.advise(
            offbeat.TorchTask(problem.build_model(0), compute_loss, train, **data),
            build_fleet(ddp),
            optimizer={"name": problem.optimizer, "lr": ddp.lr, **problem.options},
            scheduler=f"cosine(warmup={problem.warmup_share * STEPS})",
            stop={"steps": STEPS},
            minutes=minutes,
            folder=folder,
        )
    print(f"\n{ddp.case}: {advice.verdict}", flush=True)
    return advice


def enter_winner(advice: offbeat.Advice, ddp: Run) -> Run:
    """Return the winner's run in the race, and add it to the contenders if it is new."""
    if advice.winner is advice.reference:
        return ddp
    setting = advice.winner.settings[0]
    has_server = "offbeat serve" in advice.command
    graphs = [one for one in (DEFAULT_TOPOLOGY, "one-peer-hypercube") if one in (advice.code or "")]
    contender = Contender(
        method=setting.algorithm,
        topology=graphs[0] if graphs else None,
        local_steps=setting.local_steps,
        is_balanced=setting.balance not in (None, DIVIDED),
        divides_steps=setting.balance == DIVIDED,
        is_on_zmq=has_server,
        steps_on_server=has_server and setting.local_steps == 1,
    )
    known = (name for name, one in CONTENDERS.items() if one == contender)
    name = next(known, f"{setting.algorithm}, {setting.local_steps} steps")
    CONTENDERS[name] = contender
    lr = ddp.lr * setting.rate / (RANKS if setting.algorithm == "pure" else 1)
    return ddp._replace(contender=name, lr=lr)


def main() -> None:
    args = arguments(
        __doc__,
        model={"choices": ["transformer", "cnn"], "default": "transformer"},
        cases={"nargs": "+", "choices": list(FIELDS), "default": list(FIELDS)},
        minutes={"type": float, "default": 10.0, "help": "the budget of each advice"},
        simulated={"action": "store_true", "help": "race in the simulator"},
        untimed={"action": "store_true", "help": "stop after the advice"},
        results={"type": Path, "default": Path("race.jsonl"), "help": "the runs of race.py"},
        out={"type": Path, "default": Path("runs/race-advice"), "help": "keeps the trials"},
    )
    if args.quick:
        raise SystemExit("This benchmark has no quick form. Select one case with --cases.")
    if not args.simulated:
        enter_cluster(RANKS)
    print(where())
    results = Results(args.results)

    def measure(run: Run) -> Outcome:
        if not args.simulated:
            return results.measure_run(run)
        case = "untimed" if run.case == "one rank" else run.case
        outcome = results.measure_run(run._replace(case=case, is_simulated=True))
        return outcome._replace(step_s=outcome.seconds / run.steps)

    race = Race(measure, args.model, STEPS, seeds=1)
    rows = []
    lags = {}
    for case in args.cases:
        ddp = race.plan_run(DDP, case)
        advice = ask_advice(ddp, args.minutes, args.out)
        if args.untimed:
            continue
        hooks = {name for name, one in CONTENDERS.items() if one.hook and name != DDP}
        names = [name for name in FIELDS[case] if not (args.simulated and name in hooks)]
        times_s = {name: race.reach_target(race.plan_run(name, case)).seconds for name in names}
        best = min(times_s, key=times_s.get)
        advised = enter_winner(advice, ddp)
        seconds = race.reach_target(advised).seconds
        lags[case] = seconds / times_s[best] - 1
        predicted = advice.reference.seconds / advice.winner.seconds
        lag = f"{lags[case]:+.0%}" if math.isfinite(seconds) else "not reached"
        speeds = f"{predicted:.2f}, {times_s[DDP] / seconds:.2f}"
        rows.append([case, advised.contender, best, lag, speeds])
        print(*rows[-1], sep=" | ", flush=True)
    print_table(["Case", "Advice", "The race's best", "Behind it", "Speed: predicted, found"], rows)
    finish(lags, {case: lag <= MAX_LAG for case, lag in lags.items()})


if __name__ == "__main__":
    main()
