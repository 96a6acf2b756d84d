"""The results file of ``race.py``, from which an interrupted race continues."""

import json
import math
import sys
import time
from pathlib import Path

from race_prediction import simulate_run
from race_settings import CONTENDERS, Outcome, Run
from race_training import train_on_ranks
from race_zmq import train_on_zmq


class Postponed(Exception):
    """A timed run is not in the results file, and there is no time left to make it."""


class Results:
    """Makes each run once, and keeps it as a line of JSON in ``path``, if that is given.

    Attributes:
        deadline_s: The ``time.monotonic()`` after which no timed run starts.
    """

    def __init__(self, path: Path | None) -> None:
        self.deadline_s = math.inf
        self._path = path
        lines = path.read_text().splitlines() if path and path.exists() else []
        records = map(json.loads, lines)
        self._outcomes = {Run(**one["run"]): Outcome(**one["outcome"]) for one in records}

    def measure_run(self, run: Run) -> Outcome:
        if run in self._outcomes:
            return self._outcomes[run]
        start_s = time.monotonic()
        if run.is_timed and start_s > self.deadline_s:
            raise Postponed(run)
        train = train_on_zmq if CONTENDERS[run.contender].is_on_zmq else train_on_ranks
        outcome = simulate_run(run) if run.is_simulated else train(run)
        wall_s = time.monotonic() - start_s
        self._outcomes[run] = outcome
        print(
            *run, f"loss {outcome.loss:.4f} in {outcome.seconds:.1f} s", sep=" | ", file=sys.stderr
        )
        if self._path:
            record = {"run": run._asdict(), "outcome": outcome._asdict(), "wall_s": wall_s}
            with self._path.open("a") as file:
                print(json.dumps(record), file=file)
        return outcome
