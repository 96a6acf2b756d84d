"""The outcome of ``advise``: its ranking and verdict, as text and as a page."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from statistics import fmean

from offbeat.runtime.advice.candidates import MIN_GAIN, Candidate
from offbeat.runtime.advice.trials import find_metric, get_loss
from offbeat.runtime.report import report
from offbeat.runtime.report.collection import RunCollection
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.studies.lines import Table
from offbeat.runtime.studies.table import build_row
from offbeat.workers.fleet.fleet import Fleet

NO_CONVERGENCE = "This ranking is by time per sample, and says nothing about convergence."


@dataclass
class Advice:
    """What ``offbeat.advise`` found.

    Args:
        verdict: The conclusion, in a few sentences.
        ranking: All candidates, the best first. Each has a ``name``, its ``seconds`` to the target,
            ``is_confirmed``, and the ``reason`` why it left the race.
        reference: The candidate "allreduce".
        winner: The advised candidate; None if none was confirmed.
        fleet: The simulated fleet, with what was measured.
        notes: What was assumed, and warnings.
        page: The HTML page.
        experiment: The winner's experiment file.
        command: The shell command that runs it on real processes.
        code: Its training loop with ``DistributedOptimizer``, unless it needs a server.
    """

    verdict: str
    ranking: list[Candidate]
    reference: Candidate
    winner: Candidate | None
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
            outcome = f"reached the target in {one.steps:,} steps" if one.is_confirmed else ""
            row = [one.name, outcome or one.reason or "not trained", "", "", "", "", ""]
            if math.isfinite(one.batch_s):
                row[2:4] = f"{one.batch_s:.3g}", str(one.settings[0].local_steps)
            if math.isfinite(one.seconds):
                mark = "" if one.is_confirmed else "~"
                row[4] = f"{one.lines[0]['settings']['optimizer']['lr']:.3g}"
                row[5] = mark + _format_seconds(one.seconds)
                row[6] = f"{mark}{self.reference.seconds / one.seconds:.2f}"
            rows.append(row)
        return rows if self.reference.lines else [row[:4] for row in rows]

    def __repr__(self) -> str:
        return "\n\n".join(filter(None, [self.verdict, self.command, self.code, str(self.page)]))


def _format_seconds(seconds: float) -> str:
    return f"{seconds:,.0f}" if seconds >= 100 else f"{seconds:.3g}"


def judge_candidates(
    candidates: Sequence[Candidate], spread: float, is_complete: bool
) -> tuple[Candidate | None, str]:
    """Return the advised candidate and the verdict. All-reduce, the first, wins a tie.

    Args:
        candidates: The results of a search.
        spread: By what share the measured times varied.
        is_complete: Whether the budget covered the search.
    """
    reference = candidates[0]
    too_small = "The budget was too small to tell which method is best. Allow more minutes."
    confirmed = sorted((one for one in candidates if one.is_confirmed), key=lambda c: c.seconds)
    if not is_complete and len(confirmed) < 2:
        return None, too_small if reference.lines else f"{too_small} {NO_CONVERGENCE}"
    best = confirmed[0]
    tied = []
    for one in confirmed:
        noise = math.hypot(best.uncertainty, one.uncertainty)
        if one.seconds <= best.seconds * max(MIN_GAIN, 1 + spread, 1 + noise):
            tied.append(one.name)
    winner = reference if reference.name in tied else best
    target = fmean(map(get_loss, reference.lines))
    goal = f"a {find_metric(reference.lines[0]).replace('_', ' ')} of {target:.4g}"
    reaches = f"It reaches {goal} in {_format_seconds(winner.seconds)} s"
    opening = "Use" if is_complete else f"{too_small} So far, the best is"
    if winner is reference:
        verdict = f"{opening} plain DDP, which is allreduce. {reaches}"
        verdict += ", and no other method was clearly sooner."
    else:
        speed_up = reference.seconds / winner.seconds
        verdict = f"{opening} {winner.name}. {reaches}, {speed_up:.1f} times sooner than DDP."
    if len(tied) > 1:
        tied.remove(winner.name)
        verdict += f" It ties with {' and '.join(tied)}, within the noise of seeds and timings."
    return winner, verdict


def render_page(advice: Advice, task: Table) -> str:
    """Return the report of each candidate's best runs, below the verdict and the ranking."""
    runs = []
    for one in advice.ranking:
        for line in one.lines:
            shown = line | {"settings": {"task": task, **line["settings"]}}
            seed = line["settings"]["seed"]
            runs.append(RecordedRun({"method": one.name}, seed, shown, build_row(line, None)))
    data = report.describe_collection(RunCollection(runs, notes=advice.notes), "Advice")
    rows = ""
    for index, row in enumerate(advice.tabulate()):
        tag = "td" if index else "th"
        rows += "<tr>" + "".join(f"<{tag}>{escape(text)}</{tag}>" for text in row) + "</tr>"
    blocks = "".join(f"<pre>{escape(one)}</pre>" for one in (advice.command, advice.code) if one)
    preface = f"<h2>{escape(advice.verdict)}</h2><table>{rows}</table>{blocks}"
    return report.render_page(data, f'<section class="advice">{preface}</section>')
