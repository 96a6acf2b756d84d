"""Runs a generated script with offbeat and with plain DDP, and says how the results differ.

    python tests/support/generated_runs.py FIRST_SEED COUNT

The ranks are forks of the calling process, which must not have used gloo or autograd's threads.
"""

import faulthandler
import gc
import json
import os
import random
import re
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from forks import run_forked
from processes import command
from script_generator import Script, draw_habits

from offbeat.runtime.unchanged.resizing import BatchResizer

GUIDE = Path(__file__).parents[2] / "docs" / "howto" / "unchanged-scripts.md"
METHODS = {  # and how often each is drawn
    "allreduce": 12,
    "ddp": 2,
    "allreduce(compressor=int4)": 2,
    "allreduce(compressor=rotated2)": 3,
}
# The relative error of a mean gradient of these tiny tensors, which share no blocks.
GRADIENT_ERRORS = {"allreduce(compressor=int4)": 0.3, "allreduce(compressor=rotated2)": 1.2}
BALANCED_SHARE, LAUNCHED_SHARE = 0.45, 0.08
APPROXIMATE_LAYERS = "batch_norm", "dropout", "counter"  # a sample's rank or batch matters
SLOWDOWN = 3  # of the last rank
LIMIT_S = 120
# A part of each refusal that these scripts may get, and the guide's words for it.
REFUSALS = {
    "no_sync() has kept local": "steps within `no_sync()`",
    "within the backward pass": "within the backward pass",
    "do not come from a DataLoader": "one `DataLoader`",
    "does not shuffle": "shuffling sampler",
    "may group its samples": "shuffling sampler",
    "neither a mean nor a sum": "neither a mean nor a sum",
    "compares the samples": "compares the samples",
    "summed term that only some": "summed term that only some",
    "shape follows its batch": "shape follows the batch",
    "a statistic that it adds up": "statistic",
}
PRELOADED = (
    *("torch._dynamo", "torch.distributed.checkpoint", "offbeat.runtime.unchanged.patch"),
    *("offbeat.runtime.distributed.torchrun.backend", "torch.optim.swa_utils"),
    *("offbeat.algorithms.gossip.motef_pairs", "offbeat.algorithms.server.nesterov_auto"),
    *("offbeat.algorithms.gossip.async_allreduce", "offbeat.algorithms.gossip.async_diloco"),
    *("offbeat.algorithms.server.asgrad", "offbeat.algorithms.compression.partition"),
)


class Case(NamedTuple):
    """A script's habits, and how offbeat runs it."""

    habits: dict
    method: str = "allreduce"
    is_balanced: bool = False
    is_launched: bool = False
    delay_seed: int | None = None  # of the ranks' random delays
    local_steps: int | None = None
    has_real_links: bool = False  # if it is launched

    @property
    def script(self):
        return Script(self.habits)


class Run(NamedTuple):
    """Each rank's records, as lists of arrays by their kind, and the output of all."""

    ranks: list
    output: str

    @property
    def has_ended(self):
        return all("end" in rank for rank in self.ranks)


class Outcome(NamedTuple):
    """What is wrong with a case, and why it was refused; both may be ""."""

    fault: str = ""
    refusal: str = ""
    is_valid: bool = True  # else the script fails under plain DDP too


def draw_case(seed):
    generator = random.Random(seed)
    habits, (method,) = draw_habits(generator), generator.choices([*METHODS], METHODS.values())
    is_balanced = generator.random() < BALANCED_SHARE and method != "ddp"
    return Case(habits, method, is_balanced, generator.random() < LAUNCHED_SHARE)


def add_delays(seed):
    """Let each backward pass begin a random time late."""
    generator, backward = random.Random(seed), torch.autograd.backward

    def run_late(*given, **named):
        time.sleep(0.002 * generator.lognormvariate(0, 1.2))
        backward(*given, **named)

    torch.autograd.backward = run_late


def run_rank(folder, rank, ranks, patch, delay_seed):
    os.chdir(folder)
    output = os.open("output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1), os.dup2(output, 2)
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(ranks), STORE=(folder / "store").as_uri())
    os.environ.update(GLOO_SOCKET_IFNAME="lo", **({"PATCH": json.dumps(patch)} if patch else {}))
    add_time, slowdown = BatchResizer.add_time, SLOWDOWN if rank == ranks - 1 else 1
    BatchResizer.add_time = lambda self, _, size: add_time(self, 0.01 * size * slowdown, size)
    faulthandler.enable(), faulthandler.dump_traceback_later(0.9 * LIMIT_S)
    if delay_seed is not None:
        add_delays(ranks * delay_seed + rank)
    exec(compile(Path("train.py").read_text(), "train.py", "exec"), names := {})
    # With plain gloo too, an exit can reset a connection whose last message is yet to be read.
    Path(f"{rank}.ended").touch()
    while len(list(folder.glob("*.ended"))) < ranks:
        time.sleep(0.002)
    return names


def fork_ranks(folder, ranks, patch, delay_seed=None):
    for name in PRELOADED:
        import_module(name)
    gc.freeze()
    sys.stdout.flush()
    children, end_s = [], time.monotonic() + LIMIT_S
    for rank in range(ranks):
        if pid := os.fork():
            children.append(pid)
            continue
        try:
            _kept = run_rank(folder, rank, ranks, patch, delay_seed)
            os._exit(0)
        except BaseException:
            traceback.print_exc(limit=-4)
            sys.stderr.flush()
        finally:
            os._exit(1)
    while children and time.monotonic() < end_s:
        for pid in list(children):
            if (ended := os.waitpid(pid, os.WNOHANG))[0]:
                children.remove(pid)
                end_s = min(end_s, time.monotonic() + 1) if ended[1] else end_s  # as torchrun does
        time.sleep(0.005)
    for pid in children:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return (folder / "output").read_text()


def launch(folder, ranks, case):
    speeds = "100ms" if case.delay_seed is None else "lognormal(0.7, mean=0.1)"
    fleet = f"{ranks}" if case.has_real_links else f"{ranks} {speeds} stragglers=1x{SLOWDOWN}"
    words = ["launch", "--fleet", fleet, "--out", "run"]
    words += ["--local-steps", str(case.local_steps)] * bool(case.local_steps)
    words += ["--algorithm", case.method, *["--balance", "batch-size"] * case.is_balanced]
    done = run_forked(command(*words, "--ddp", "train.py"), cwd=folder, capture_output=True, text=True, timeout=LIMIT_S)  # fmt: skip # noqa: E501
    return done.stderr + "".join(path.read_text() for path in folder.glob("run/logs/*"))


def read_logs(folder, count):
    """Return each rank's records. A kill may have cut off its last line."""
    ranks = [{} for _ in range(count)]
    for path in folder.glob("*.log"):
        for kind, values in map(json.loads, path.read_text().split("\n")[:-1]):
            ranks[int(path.stem)].setdefault(kind, []).append(np.array(values, float))
    return ranks


def run_script(case, is_plain=False):
    script = case.script
    with tempfile.TemporaryDirectory() as name:
        (folder := Path(name)).joinpath("train.py").write_text(script.write())
        patch = {"method": case.method, "balance": "batch-size" if case.is_balanced else None}
        patch |= {"local_steps": case.local_steps} if case.local_steps else {}
        if case.is_launched and not is_plain:
            output = launch(folder, script.ranks, case)
        else:
            options = (None,) if is_plain else (patch, case.delay_seed)
            output = fork_ranks(folder, script.ranks, *options)
        return Run(read_logs(folder, script.ranks), output)


def measure_error(actual, expected, origin=0):
    if actual.shape != expected.shape or (np.isfinite(actual) != np.isfinite(expected)).any():
        return np.inf
    known = np.isfinite(expected)
    size = np.linalg.norm((expected - origin)[known])
    return np.linalg.norm(actual[known] - expected[known]) / (size + 1e-9)


def list_tolerances(case):
    """Return the relative error that each kind of record may have. Other kinds are not compared."""
    script = case.script
    is_approximate = script.layer in APPROXIMATE_LAYERS or script.loss == "own_tokens"
    if case.method in GRADIENT_ERRORS:
        return {"count": 0, "end": 0}
    if case.is_balanced and is_approximate:
        return {"count": 0, "end": 0, "evaluation": 0.15}
    return dict.fromkeys(["count", "end", "evaluation", "weights", "average"], 1e-6)


def compare_runs(case, run, reference):
    """Return how a run differs from DDP's, as far as it has got; "" if it does not."""
    for number, (own, plain) in enumerate(zip(run.ranks, reference.ranks, strict=True)):
        for kind, tolerance in list_tolerances(case).items():
            found, expected = own.get(kind, []), plain.get(kind, [])
            if run.has_ended and len(found) != len(expected):
                return f"rank {number} has {len(found)} records of {kind}, not {len(expected)}"
            origin = plain["start"][0] if kind in ("weights", "average") else 0
            for index, pair in enumerate(zip(found, expected, strict=False)):
                if not (error := measure_error(*pair, origin)) <= tolerance:
                    return f"{kind} {index} of rank {number} differs from DDP's by {error:.2g}"
        if case.method in GRADIENT_ERRORS and "gradient" in own and not case.is_balanced:
            error = measure_error(own["gradient"][0], plain["gradient"][0])
            if not error <= GRADIENT_ERRORS[case.method]:
                return f"the first gradient of rank {number} has the error {error:.2g}"
        steps = (run.ranks[0], own, reference.ranks[0], plain)
        for first, other, *theirs in zip(*(one.get("weights", []) for one in steps), strict=False):
            if np.allclose(*theirs, 0, 1e-12) and not np.array_equal(first, other, equal_nan=True):
                return f"the weights of rank {number} differ from those of rank 0"
    return ""


def describe_errors(output):
    """Return the lines that name exceptions, or else the end of the output."""
    lines = re.findall(r"^.*\w(?:Error|Exception)\b: .*", output, re.MULTILINE)
    return "\n".join(line[:300] for line in dict.fromkeys(lines)) or output[-4000:]


def find_kept_batches(case, run, reference):
    """Return a fault if the balance has not relieved the straggler, although it could or said so.

    The guide leaves it no batch to resize if a script reads ahead in an epoch of two steps.
    """
    own, plain = (sum(one.ranks[-1]["size"]) for one in (run, reference))
    is_too_short = case.script.accumulate >= 12 and case.script.loader == "read_ahead"
    is_expected = not is_too_short or "Its batches now have" in run.output
    is_kept = case.is_balanced and own >= plain
    return "the straggler has kept its batches" if is_kept and is_expected else ""


def check_case(case, reference=None):
    """Run a case. After a refusal, follow its remedy."""
    reference = reference or run_script(case, is_plain=True)
    if not reference.has_ended:
        return Outcome(is_valid=False)
    run = run_script(case)
    if fault := compare_runs(case, run, reference):
        return Outcome(fault)
    if run.has_ended:
        return Outcome(find_kept_batches(case, run, reference))
    pattern = r"because (.*?)\. (Use ddp|Leave balance out)"
    if not (found := re.search(pattern, run.output)) or "AssertionError" in run.output:
        return Outcome(f"it hangs, or fails without a refusal:\n{describe_errors(run.output)}")
    reason, remedy = found.groups()
    guide = GUIDE.read_text()
    if not any(part in reason and words in guide for part, words in REFUSALS.items()):
        return Outcome(f"the guide does not list this refusal: {reason}")
    method = "ddp" if remedy == "Use ddp" else case.method
    if (followed := case._replace(method=method, is_balanced=False)) == case:
        return Outcome(f"the remedy changes nothing: {found[0]}")
    return check_case(followed, reference)._replace(refusal=reason)


def shrink(case, check_case=check_case):
    """Return a case that still fails, without every habit that is not needed for that."""
    for name in list(case.habits):
        smaller = case._replace(habits={k: v for k, v in case.habits.items() if k != name})
        case = smaller if check_case(smaller).fault else case
    for change in {"is_launched": False}, {"is_balanced": False}, {"method": "allreduce"}:
        if (smaller := case._replace(**change)) != case and check_case(smaller).fault:
            case = smaller
    return case


def check_seeds(seeds, shows_scripts=True, draw_case=draw_case, check_case=check_case):
    """Print every fault and the totals, and return the number of faults."""
    totals = Counter()
    for seed in seeds:
        outcome = check_case(case := draw_case(seed))
        group = "with balance" if case.is_balanced else "without balance"
        totals[group if outcome.is_valid else "invalid"] += 1
        totals[f"refused {group}"] += bool(outcome.refusal)
        if outcome.fault:
            totals["faults"] += 1
            print(f"seed {seed} fails, and is being shrunk", flush=True)
            small = shrink(case, check_case)
            print(f"seed {seed}: {small}: {check_case(small).fault or outcome.fault}", flush=True)
            print(small.script.write() if shows_scripts else "")
    print(json.dumps(totals))
    return totals["faults"]


def main(draw_case=draw_case, check_case=check_case):
    first, count = map(int, sys.argv[1:3])
    seeds = range(first, first + count)
    faults = check_seeds(seeds, "--brief" not in sys.argv, draw_case, check_case)
    gc.unfreeze()
    sys.exit(faults > 0)


if __name__ == "__main__":
    main()
