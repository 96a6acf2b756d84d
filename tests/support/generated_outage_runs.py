"""Runs a generated script on an emulated fleet that loses machines, with ``--min-replicas``.

    python tests/support/generated_outage_runs.py FIRST_SEED COUNT

No run may hang, the survivors must agree, and a model must be on disk at the end. All runs share
one fork server, since importing torch takes longer than a run.
"""

import atexit
import os
import random
import re
import signal
import tempfile
from contextlib import chdir, closing, redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path
from typing import NamedTuple

import generated_core_runs
import generated_runs
import numpy as np
import torch
from generated_runs import Outcome, describe_errors, read_logs, run_script
from script_generator import Script, draw_habits

from offbeat.core.script_kinds import ScriptKind
from offbeat.runtime.emulation.fleets import parse_fleet
from offbeat.runtime.forking.server import ForkServer
from offbeat.runtime.launch.fleet import supervised
from offbeat.runtime.launch.fleet.driver import FleetDriver
from offbeat.runtime.launch.fleet.emulator import Emulator
from offbeat.runtime.launch.fleet.folder import FleetFolder
from offbeat.runtime.launch.fleet.plan import FleetPlan
from offbeat.runtime.launch.start_method import PRELOADED

METHODS = {"allreduce": None, "allreduce(compressor=int4)": None, **generated_core_runs.METHODS}
BATCH_S = 0.1
# What a script cannot do without a certain rank: receive from it, or load the file that it saves.
NEEDS_A_RANK = r"needs the values of rank|FileNotFoundError"


class Case(NamedTuple):
    """A script's habits, its method, and the shares of the run after which ranks are ``lost``."""

    habits: dict
    method: str
    lost: dict
    is_balanced: bool = False
    is_launched: bool = True
    seed: int = 0

    @property
    def script(self):
        return Script(self.habits)


def draw_case(seed):
    generator = random.Random(seed)
    habits = draw_habits(generator) | {"ranks": generator.choice([2, 3, 3, 4])}
    count = generator.choice([1, 1, 2]) if habits["ranks"] > 2 else 1
    ranks = generator.sample(range(habits["ranks"]), count)
    lost = {rank: round(generator.uniform(0.25, 0.8), 3) for rank in ranks}
    method = generator.choice([*METHODS, "allreduce"])
    return Case(habits, method, lost, generator.random() < 0.1, seed=seed)


@cache
def start_fork_server():
    server = ForkServer([*PRELOADED, supervised.__name__], os.environ | {"OMP_NUM_THREADS": "1"})
    atexit.register(server.close)
    return server.address


def give_up(number, frame):
    raise TimeoutError


def launch(case, batches, limit_s):
    """Run the script of the current folder, and return the exit code; None if it hangs."""
    ranks = case.script.ranks
    outages = (f"{{worker={rank}, from_s={share * batches * BATCH_S:.4f}}}" for rank, share in case.lost.items())  # fmt: skip # noqa: E501
    Path("fleet.toml").write_text(
        f'[fleet]\nworkers = {ranks}\nspeeds = "lognormal(0.3, mean={BATCH_S})"\n'
        f"latency_s = 0.01\noutages = [{', '.join(outages)}]\n"
    )
    options = {"kind": ScriptKind.UNCHANGED, "algorithm": case.method}
    options |= {"min_replicas": max(ranks - len(case.lost), 1)}
    options |= {"local_steps": METHODS[case.method] or 0}
    options |= {"balance": "batch-size"} if case.is_balanced else {}
    fleet, out = parse_fleet("fleet.toml"), Path("run")
    plan = FleetPlan(fleet, "fleet.toml", None, Path("train.py"), [], out, options=options, seed=case.seed)  # fmt: skip # noqa: E501
    signal.signal(signal.SIGALRM, give_up), signal.alarm(limit_s)
    try:
        with (
            open("output", "w") as output,
            redirect_stdout(output),
            redirect_stderr(output),
            closing(FleetFolder(plan)) as folder,
            closing(Emulator(plan)) as emulator,
        ):
            return FleetDriver(plan, folder, emulator, start_fork_server()).run()
    except TimeoutError:
        return None
    finally:
        signal.alarm(0)


def compare_survivors(case, survivors, reference):
    """Return where the ranks that have finished differ, although they do not under DDP."""
    last = -1 - (case.script.average in ("module", "wrapper"))
    for kind, index in ("shown", last), ("count", slice(None)):
        own, plain = ([rank.get(kind, [0])[index] for rank in one] for one in (survivors, reference.ranks))  # fmt: skip # noqa: E501
        if generated_core_runs.are_equal(plain) and not generated_core_runs.are_equal(own):
            return f"the survivors differ in their records of {kind}"
    return ""


def check_case(case):
    """Run a case. ``Outcome.refusal`` also says why a run has ended early."""
    if max(case.lost) >= case.script.ranks:  # it has been shrunk too far
        return Outcome(is_valid=False)
    reference = run_script(generated_runs.Case(case.habits), is_plain=True)
    if not reference.has_ended:
        return Outcome(is_valid=False)
    with tempfile.TemporaryDirectory() as name, chdir(name):
        Path("train.py").write_text(case.script.write())
        code = launch(case, len(reference.ranks[0]["size"]), generated_runs.LIMIT_S)
        output = "".join(path.read_text() for path in [Path("output"), *Path().glob("run/logs/*")])
        ranks = read_logs(Path(), case.script.ranks)
        saved = Path("run/last_state.pt")
        model = torch.load(saved)["model"] if saved.exists() else None
    if code is None:
        return Outcome(f"it hangs:\n{output[-3000:]}")
    if found := re.search(r"(?:because|algorithm:) (.*?)\. (?:Use \w+|Leave balance out)", output):
        is_listed = any(part in found[1] for part in generated_core_runs.REFUSALS)
        return Outcome("" if is_listed else f"an unknown refusal: {found[1]}", found[1])
    has_trained = any("weights" in rank for rank in ranks)  # before a step, nothing is saved
    if has_trained and not (model or "end" in ranks[0]):
        return Outcome(f"no model is on disk:\n{describe_errors(output)}")
    if code:
        found = re.search(NEEDS_A_RANK, output)
        return Outcome(refusal=found[0]) if found else Outcome(describe_errors(output))
    survivors = [rank for rank in ranks if "end" in rank]
    if len(survivors) < len(ranks) - len(case.lost):
        return Outcome("a survivor has not finished")
    last = -1 - (case.script.average in ("module", "wrapper"))
    loss, plain = (one["evaluation"][last][0] for one in (survivors[0], reference.ranks[0]))
    if np.isfinite(plain) and not loss < plain + generated_core_runs.LOSS_MARGIN:
        return Outcome(f"it ends at the loss {loss:.2f}, and DDP at {plain:.2f}")
    return Outcome(compare_survivors(case, survivors, reference))


if __name__ == "__main__":
    generated_runs.main(draw_case, check_case)
