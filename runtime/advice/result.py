"""The outcome of ``advise``: its ranking and its verdict."""

import math
from dataclasses import dataclass
from pathlib import Path

from offbeat.algorithms.base import ALGORITHMS
from offbeat.runtime.advice.candidates import MIN_GAIN, Candidate
from offbeat.runtime.advice.search import Search
from offbeat.runtime.advice.trials import find_metric
from offbeat.runtime.advice.workload import DIVIDED, REFERENCE, Setting, Workload
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.fitting import needs_topology
from offbeat.runtime.experiment.loop_memory import estimate_loop_memory
from offbeat.runtime.experiment.memory import count_neighbours
from offbeat.runtime.studies.plan import format_gigabytes
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.fleet import Fleet


@dataclass
class Advice:
    """What ``offbeat.advise`` found.

    Args:
        verdict: The conclusion, in a few sentences.
        ranking: All candidates, the advised one first. Each has a ``name``, its ``steps`` and
            ``seconds`` for the whole job, ``is_confirmed`` by trials, and otherwise a ``reason``.
        reference: The candidate "allreduce", which stands for DDP.
        winner: The advised candidate.
        fleet: The simulated fleet, with what was measured.
        notes: What was assumed, and warnings.
        page: The HTML page.
        experiment: The winner's experiment file.
        command: The shell command that runs the method of the verdict on real processes.
        code: Its training loop with ``DistributedOptimizer``.
    """

    verdict: str
    ranking: list[Candidate]
    reference: Candidate
    winner: Candidate
    fleet: Fleet
    notes: list[str]
    page: Path
    experiment: Path | None = None
    command: str | None = None
    code: str | None = None

    def tabulate(self) -> list[list[str]]:
        """Return the ranking as rows of text, after their headings. "~" marks an estimate."""
        rows = [["method", "outcome", "s per batch", "local steps", "lr", "seconds", "speed-up"]]
        for one in self.ranking:
            row = [one.name, one.reason or f"needs {one.steps:,} steps", "", "", "", "", ""]
            if math.isfinite(one.batch_s):
                row[2:4] = f"{one.batch_s:.3g}", str(one.settings[0].local_steps)
            if one.lines:
                row[4] = f"{one.lines[0]['settings']['optimizer']['lr']:.3g}"
            if math.isfinite(one.seconds):
                mark = "~" if one.lines and not one.is_confirmed else ""
                row[5] = mark + format_number(one.seconds)
                row[6] = f"{mark}{self.reference.seconds / one.seconds:.2f}"
            rows.append(row)
        return rows

    def __repr__(self) -> str:
        return "\n\n".join(filter(None, [self.verdict, self.command, self.code, str(self.page)]))


def format_number(number: float) -> str:
    """Return at least three digits, without an exponent for a large number."""
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def _format_duration(seconds: float) -> str:
    for name, unit_s in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * unit_s:
            return f"{format_number(seconds / unit_s)} {name}"
    return f"{format_number(seconds)} s"


def choose_for_loop(search: Search) -> Candidate:
    """Return the winner, unless one replica per machine is better. Only a loop can run that."""
    merged = search.merged
    winner = search.winner
    return merged if merged and MIN_GAIN * merged.seconds < winner.seconds else winner


def describe_memory(candidate: Candidate, workload: Workload) -> str:
    """Return the memory that a candidate adds to a rank's loop."""
    method = ALGORITHMS.parse(candidate.settings[0].algorithm)
    workers = workload.fleet.workers
    shard_bytes = 4 * workload.parameters * (candidate.replicas or workers) / workers
    neighbours, is_fixed = 0, True
    if needs_topology(method):
        graph = make_part(TOPOLOGIES, workload.choose_topology(method), n=workers)
        neighbours, is_fixed = count_neighbours(graph), graph.period == 1
    memory = estimate_loop_memory(method, neighbours=neighbours, is_fixed=is_fixed)
    gpu, host = (format_gigabytes(shard_bytes * models) for models in (memory.gpu, memory.host))
    return f"In a rank's loop, {candidate.name} adds {gpu} GB on the GPU and {host} GB on the host."


def _name_setting(setting: Setting) -> str:
    if setting.balance == DIVIDED:
        return f'{setting.algorithm} with balance="{DIVIDED}"'
    return setting.name if setting.balance else setting.algorithm


def describe_verdict(search: Search, workload: Workload) -> str:
    """Return what to use, how sure that is, and what could still be gained."""
    winner = search.winner
    setting = winner.settings[0]

    def compare(candidate: Candidate) -> str:
        return f"{search.plain[0].seconds / candidate.seconds:.1f} times as fast as DDP"

    job = f"{winner.steps:,} steps take {_format_duration(winner.seconds)}"
    if setting == REFERENCE:
        sentences = [f"Use plain DDP, which is allreduce. Your {job}."]
    elif not winner.lines:
        sentences = [
            f"Use {_name_setting(setting)}, with DDP's settings. Your {job}: {compare(winner)}."
        ]
        if not workload.has_shuffled_data and winner.name.startswith("async-"):
            sentences.append("On non-IID data it may need a longer run for DDP's loss.")
    else:
        name = _name_setting(setting)
        local = f" with {setting.local_steps} local steps" if setting.local_steps > 1 else ""
        metric = find_metric(winner.lines[0]).replace("_", " ")
        sentences = [
            f"Use {name}{local}. Its {job}: {compare(winner)}.",
            f"It reached the {metric} of DDP's {search.steps:,} steps with "
            f"{winner.steps / workload.steps:.2f} times the samples.",
        ]
        if search.steps < workload.steps:
            sentences.append(f"That is assumed to hold for your {workload.steps:,} steps.")
        if winner is not search.safe and search.safe is not search.plain[0]:
            sentences.append(f"The safe choice, {search.safe.name}, is {compare(search.safe)}.")
    if (merged := choose_for_loop(search)) is not winner:
        sentences[0] = (
            f"Use {_name_setting(merged.settings[0])}, with one replica per machine or site. "
            f"That is {compare(merged)}, and needs a sharded model. Otherwise use"
        ) + sentences[0].removeprefix("Use")
    if search.rivals and not search.steps:
        fastest_s = min(one.batch_s for one in search.rivals)
        rival = next(one for one in search.rivals if one.batch_s <= MIN_GAIN * fastest_s)
        if (gain := merged.batch_s / rival.batch_s) >= MIN_GAIN:
            sentences.append(
                f"{rival.name} takes its steps another {gain:.1f} times as fast, but may need more."
            )
    elif search.steps and winner is search.safe:
        sentences.append(f"No other method was clearly sooner in trials of {search.steps:,} steps.")
    return "\n".join(filter(None, [*sentences, search.ending]))
