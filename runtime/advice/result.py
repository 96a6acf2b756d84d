"""The outcome of ``offbeat.advise``."""

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from offbeat.runtime.report.race_verdict import ResultTable
from offbeat.workers.fleet.fleet import Fleet


class Candidate(NamedTuple):
    """A method's label and spec string, and its steps and seconds for the whole job."""

    name: str
    algorithm: str
    steps: float
    seconds: float


@dataclass
class Advice:
    """What ``offbeat.advise`` found.

    Args:
        verdict: The conclusion, and how to follow it.
        ranking: All candidates, the advised one first. Each has a ``name``, an ``algorithm``, and
            its ``steps`` and ``seconds`` for the whole job, which are NaN if it has failed.
        table: The ranking as it is printed.
        code: The line that puts the advised method into a training loop.
        fleet: The cluster, with its step time if that was measured.
        notes: What was assumed, and warnings.
        assumptions: Those of the notes that are about the job, and not about a method.
        page: The report of the race; None if this is the quick answer, from timing alone.
    """

    verdict: str
    ranking: list[Candidate]
    table: ResultTable
    code: str
    fleet: Fleet
    notes: list[str]
    assumptions: list[str]
    page: Path | None = None

    @property
    def winner(self) -> Candidate:
        """The advised candidate."""
        return self.ranking[0]

    @property
    def reference(self) -> Candidate:
        """The candidate that is DDP."""
        return next(one for one in self.ranking if one.algorithm == "ddp")

    def __repr__(self) -> str:
        return self.verdict if self.page is None else f"{self.verdict}\nreport: {self.page}"
