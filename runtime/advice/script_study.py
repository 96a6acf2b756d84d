"""The study with which ``offbeat advise --script`` compares the methods for a user's script.

A first run with ``ddp`` shows whether the links are slow, whether the script accumulates gradients,
and whether each worker has its own data. The other methods' settings follow from that.
"""

import json
import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from offbeat.algorithms.base import ALGORITHMS
from offbeat.core.errors import ConfigError
from offbeat.runtime.advice.candidates import MIN_GAIN
from offbeat.runtime.advice.cluster import has_unequal_workers
from offbeat.runtime.emulation.fleets import needs_emulation, parse_fleet
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.fitting import get_own_topology
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.experiment.memory import count_neighbours
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.run.loop_folder import TRAINING_LOOP
from offbeat.runtime.studies import script_metrics
from offbeat.runtime.studies.lines import Line, Table
from offbeat.runtime.studies.plan import format_gigabytes
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet


class Choice(NamedTuple):
    """A method with its options, and whether it divides each step's micro-batches."""

    algorithm: str
    is_balanced: bool = False


DDP = {"ddp": Choice("ddp")}


def make_study_table(
    script: Path, arguments: Sequence[str], fleet: str, choices: Mapping[str, Choice]
) -> Table:
    """Return a study of these labelled methods. The arguments may have {out} and {seed}."""
    if not needs_emulation(parse_fleet(fleet)):
        raise ConfigError(
            f'the fleet "{fleet}" has no speeds or links to emulate. Describe your cluster, as in '
            '"16 1s bandwidth=1Gbit/s parameters=350M".'
        )
    command = shlex.join([str(script), *arguments])
    command = re.sub(r"(\{out\}|\{seed\})|[{}]", lambda found: found[1] or 2 * found[0], command)
    columns = {
        "label": {"method": list(choices)},
        "algorithm": [one.algorithm for one in choices.values()],
        "balance": [one.is_balanced for one in choices.values()],
    }
    fleet = fleet if "evaluations=" in fleet else f"{fleet} evaluations=free"
    experiment = {"script": command, "fleet": fleet}
    return {"name": f"{script.stem}-advice", "seeds": 1, "experiment": experiment, "zip": [columns]}


def check_first_run(line: Line) -> None:
    """Raise ConfigError unless the script has run, and has an evaluation that can rank methods."""
    if "error" in line:
        raise ConfigError(f"--script: its first run, with ddp, has failed: {line['error']}")
    names = script_metrics.list_evaluated_names(line)
    if len(line["evaluations"].get("step", ())) < 2:
        raise ConfigError(
            f"--script: it records {'only one' if names else 'no'} evaluation, so the methods "
            f"cannot be ranked by their time to a target. {script_metrics.RECORD_EVALUATIONS}"
        )
    if not any(name in line["better"] for name in names):
        raise ConfigError(
            f'--script: it is not known whether a higher or lower "{names[0]}" is better. Pass '
            f"--set better.{names[0]}=higher or lower."
        )


def choose_methods(fleet: Fleet, ddp_folder: Path) -> dict[str, Choice]:
    """Return the methods by their labels, each with the settings that suit the run of ``ddp``."""
    summary = json.loads((ddp_folder / "summary.json").read_bytes())
    workers = summary["workers"]
    communicating_s = sum(worker["communicating_s"] for worker in workers)
    computing_s = sum(worker["computing_s"] for worker in workers)
    has_slow_links = computing_s + communicating_s > MIN_GAIN * computing_s
    accumulates = sum(worker["batches"] for worker in workers) >= 1.5 * summary["gradients"]
    balances = accumulates and has_unequal_workers(fleet)

    def add_options(name: str, *further: str) -> str:
        options = [*(["compressor=int4"] if has_slow_links else []), *further]
        return f"{name}({', '.join(options)})" if options else name

    overlap = ["overlap=true"] if has_slow_links else []
    choices = DDP | {
        "all-reduce": Choice(add_options("allreduce"), balances),
        "async all-reduce": Choice(add_options("async-allreduce", *overlap), balances),
        "AsGrad": Choice(add_options("shuffled-auto"), balances),
        "delayed Nesterov": Choice(add_options("delayed-nesterov-auto")),
        "MoTEF": Choice("motef-pairs", balances),
    }
    if summary["has_own_data"]:  # which may or may not be alike
        corrected = add_options("delayed-nesterov-auto", "correct_drift=true")
        choices["corrected Nesterov"] = Choice(corrected, balances)
    return choices


def describe_memory(choice: Choice, fleet: Fleet) -> list[str]:
    """Return what a method adds on the GPU and on the host, in float32 copies of the model."""
    method, neighbours = ALGORITHMS.parse(choice.algorithm), 0
    if graph := get_own_topology(method):
        neighbours = count_neighbours(make_part(TOPOLOGIES, graph, n=fleet.workers))
    cells = []
    for models in estimate_loop_memory(method, neighbours=neighbours, is_fixed=False):
        size = 4 * models * (fleet.parameters or 0)
        cells.append(f"{models:g} ({format_gigabytes(size)} GB)" if size else f"{models:g}")
    return cells


def write_optimizer_line(choice: Choice, run: RecordedRun) -> str:
    """Return the line of a script that trains as this run did."""
    words = ["model", "optimizer", json.dumps(choice.algorithm)]
    settings = run.line["settings"]
    if settings.get("graph") not in (None, get_own_topology(ALGORITHMS.parse(choice.algorithm))):
        words.append("topology")  # the script's own
    if (steps := settings[TRAINING_LOOP]["local_steps"]) > 1:
        words.append(f"local_steps={steps}")
    if choice.is_balanced:
        words.append('balance="micro-batches"')
    return f"optimizer = offbeat.DistributedOptimizer({', '.join(words)})"
