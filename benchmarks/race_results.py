"""The results file of ``race.py``, from which an interrupted race continues."""

import json
import sys
import time
from pathlib import Path

from race_prediction import simulate_run
from race_settings import CONTENDERS, Outcome, Run
from race_training import train_on_ranks
from race_zmq import train_on_zmq


class Results:
    """Makes each run once, and keeps it as a line of JSON in ``path``, if that is given."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        lines = path.read_text().splitlines() if path and path.exists() else []
        records = map(json.loads, lines)
        self._outcomes = {Run(**one["run"]): Outcome(**one["outcome"]) for one in records}

    def measure_run(self, run: Run) -> Outcome:
        if run in self._outcomes:
            return self._outcomes[run]
        start_s = time.monotonic()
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
