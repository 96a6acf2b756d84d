"""Race DistributedDataParallel (DDP) and its remedies against offbeat, to DDP's held-out loss.

Eight real gloo ranks compute real gradients of a tiny transformer or CNN. They sleep in place of a
GPU, until a step has taken 50 ms. There are four cases:

    neither      equal ranks on unlimited links
    stragglers   two ranks are four times slower
    slow links   the bytes of one all-reduce take as long as four steps
    both

The first stage tunes each contender's learning rate and length, without sleeps. The second measures
time, and needs an idle machine. A contender whose loss depends on time is run in full on three
seeds. For the others, a short run gives the time per step.

It needs Linux with `unshare`, `ip` and `tc`, Fashion-MNIST, and the Debian package bible-kjv.
"""

import math
import os
from pathlib import Path
from statistics import fmean

os.environ |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}

import torch
from common import arguments, finish, where
from race_cluster import enter_cluster
from race_problems import IID_PROBLEMS, PROBLEMS
from race_report import Entry, Standings, draw_race, print_table
from race_results import Results
from race_search import LENGTHS, SEEDS, Search, adjust_length
from race_settings import ASYNC, CONTENDERS, DDP, RACE_CASES, RANKS, Run
from race_training import SETTLING_STEPS

AIMS = {"stragglers": 3.0, "slow links": 2.5, "both": 3.5}  # times the speed of DDP
MAX_WAITING_SHARE = 0.1
TIMED_STEPS = 16  # of a short run; at least one period of local steps
MOVING_STEPS = 320  # enough for the straggler to visit every rank
QUICK_STEPS = 24


def plan_run(search: Search, name: str, case: str) -> Run | None:
    """Return the untimed or simulated run with which a contender reaches the target."""
    tuned = search.tune_rate(name, case)
    return search.predict_length(tuned) if tuned.is_simulated else search.find_length(tuned)


def predict_seconds(search: Search, name: str, case: str) -> float | None:
    """Return the simulator's time to the target. For DDP it is given the real number of steps."""
    if name != DDP and not CONTENDERS[name].is_asynchronous:
        return None
    if (run := plan_run(search, name, case)) is None:
        return math.inf
    return search.measure(run._replace(case=case, is_simulated=True)).seconds


def extrapolate_seconds(search: Search, run: Run) -> float:
    """Return the time of a synchronous run: that of a short one, plus the remaining steps."""
    steps = SETTLING_STEPS + max(TIMED_STEPS, CONTENDERS[run.contender].local_steps)
    short = search.measure(run._replace(steps=steps))
    if math.isinf(short.loss):
        raise SystemExit(f"{run} diverges in a run of {steps} steps, so it cannot be timed.")
    return short.seconds + (run.steps - steps) * short.step_s


def summarize_run(search: Search, run: Run) -> Entry:
    outcomes = search.measure_seeds(run)
    loss = fmean(one.loss for one in outcomes)
    return Entry(run.lr, run.steps, loss, fmean(one.seconds for one in outcomes))


def time_contender(search: Search, name: str, case: str) -> Entry:
    """Return a contender's real time to the target."""
    contender = CONTENDERS[name]
    tuned = search.tune_rate(name, case)
    run = plan_run(search, name, case)
    predicted_s = predict_seconds(search, name, case)
    if contender.depends_on_time:  # the simulator only suggests where to start
        run = run or tuned._replace(steps=LENGTHS[-1])
        full_case = "stragglers" if contender.is_balanced else case  # links do not change batches
        run = adjust_length(run._replace(case=full_case, is_simulated=False), search.reaches_target)
    if run is None:
        return Entry(tuned.lr, predicted_s=predicted_s)
    entry = summarize_run(search, run)._replace(predicted_s=predicted_s)
    if run.case == case:
        return entry
    return entry._replace(seconds=extrapolate_seconds(search, run._replace(case=case)))


def list_contenders(case: str) -> list[str]:
    return [name for name, contender in CONTENDERS.items() if case in contender.cases]


def tune_contenders(search: Search) -> None:
    """Make all the runs that do not need an idle machine."""
    for case in RACE_CASES:
        for name in list_contenders(case):
            plan_run(search, name, case)
            predict_seconds(search, name, case)


def judge_standings(problem: str, standings: Standings) -> dict[str, bool]:
    """Return which aims the best of offbeat's contenders meets."""
    verdicts = {}
    for case, aim in AIMS.items():
        entries = standings[case]
        offbeat_s = min(one.seconds for name, one in entries.items() if CONTENDERS[name].method)
        pytorch_s = min(one.seconds for name, one in entries.items() if CONTENDERS[name].hook)
        verdicts[f"{problem}, {case}: {aim} times DDP"] = aim * offbeat_s <= entries[DDP].seconds
        verdicts[f"{problem}, {case}: ahead of PyTorch"] = offbeat_s < pytorch_s
    return verdicts


def check_extrapolation(search: Search, standings: Standings) -> None:
    """Run DDP and the best of its remedies in full, and compare with the extrapolated times."""
    entries = standings["slow links"]
    baselines = [name for name in entries if CONTENDERS[name].hook]
    for name in (DDP, min(baselines, key=lambda name: entries[name].seconds)):
        entry = entries[name]
        run = Run(search.problem, name, "slow links", entry.lr, entry.steps, SEEDS[0])
        full_s = search.measure(run).seconds
        print(f"{name} on slow links: {full_s:.1f} s in full, {entry.seconds:.1f} s extrapolated")


def check_moving_straggler(search: Search) -> bool:
    """Return whether ranks rarely wait when the straggler moves from rank to rank."""
    lr = search.tune_rate(ASYNC).lr
    outcome = search.measure(Run(search.problem, ASYNC, "moving", lr, MOVING_STEPS, SEEDS[0]))
    print(
        f"With a moving straggler, ranks wait for {outcome.waiting_share:.1%} of the time, "
        f"and spend {outcome.idle_share:.1%} outside their passes"
    )
    return outcome.waiting_share < MAX_WAITING_SHARE


def check_computing_ranks(search: Search) -> None:
    """Race two ranks that never sleep, with the global batch, rates and target of the eight."""
    entries = {}
    for name in (DDP, ASYNC):
        tuned = search.tune_rate(name)._replace(case="computing", is_simulated=False)
        run = search.find_length(tuned)
        entries[name] = summarize_run(search, run) if run else Entry(tuned.lr)
    print_table(search.problem, {"two computing ranks": entries})


def run_quick_race() -> None:
    """Compare DDP and async-diloco for a few steps, without tuning or a target."""
    results = Results(None)
    figures = {}
    for name in (DDP, ASYNC):
        run = Run("cnn", name, "both", PROBLEMS["cnn"].lr, QUICK_STEPS, SEEDS[0])
        real = results.measure_run(run)
        predicted_s = results.measure_run(run._replace(is_simulated=True)).seconds
        figures[name] = {"loss": real.loss, "seconds": real.seconds, "predicted_s": predicted_s}
    finish(figures, {"faster steps than DDP": figures[ASYNC]["seconds"] < figures[DDP]["seconds"]})


def main() -> None:
    args = arguments(
        __doc__,
        picture={"type": Path, "default": Path("race.png")},
        results={
            "type": Path,
            "default": Path("race.jsonl"),
            "help": "keeps every run, so that none is repeated; delete it after changing the code",
        },
        untimed={"action": "store_true", "help": "stop after the first stage"},
    )
    enter_cluster(RANKS)
    print(f"{where()}, torch {torch.__version__}")
    if args.quick:
        run_quick_race()
        return
    results = Results(args.results)
    searches = {problem: Search(problem, results.measure_run) for problem in IID_PROBLEMS}
    for problem, search in searches.items():
        print(f"{problem}: the target is a held-out loss of {search.target:.3f}")
        tune_contenders(search)
    if args.untimed:
        return

    problems = {}
    figures = {}
    targets = {}
    for problem, search in searches.items():
        problems[problem] = standings = {
            case: {name: time_contender(search, name, case) for name in list_contenders(case)}
            for case in RACE_CASES
        }
        print_table(problem, standings)
        targets |= judge_standings(problem, standings)
        for case, entries in standings.items():
            figures[f"{problem}, {case}"] = {
                name: round(entry.seconds, 2) for name, entry in entries.items() if entry.steps
            }
    draw_race(problems, args.picture)
    print()
    targets["ranks rarely wait"] = check_moving_straggler(searches["transformer"])
    check_extrapolation(searches["transformer"], problems["transformer"])
    check_computing_ranks(searches["transformer"])
    finish(figures, targets)


if __name__ == "__main__":
    main()
