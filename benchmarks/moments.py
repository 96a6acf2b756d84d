"""Measure the seconds per job over ZeroMQ with and without sending AdamW's moments.

One local worker takes one step per job on a 100 MB quadratic. Without the moments, results should
be a third of the size and a job should take two thirds of the time.
"""

import statistics
from typing import Any

import numpy as np
from common import arguments, finish, where

import offbeat
from offbeat.runtime.run.records import get_column

D, JOBS = 10**8 // 8, 10


class Counted(offbeat.Callback):
    """Records the bytes received for each result."""

    def on_progress(self, status: Any) -> None:
        self.each = status["bytes_in"] / max(1, status["jobs"])


def job(travel: bool) -> tuple[float, float]:
    """Return the seconds per job and the number of vectors in a result."""
    result = offbeat.run(
        f"quadratic({D})", "pure", "1 real", work="local-steps(adamw, steps=1)", engine="zmq",
        record={"moments": travel}, stop={"steps": JOBS}, evaluate={"steps": JOBS},
        callbacks=[counted := Counted()],
    )  # fmt: skip
    return float(np.median(np.diff(get_column(result.trace, "time_s")))), counted.each / (8 * D)


def main() -> None:
    turns = 1 if arguments(str(__doc__)).quick else 3
    print(where())
    found = [(*job(False), *job(True)) for _ in range(turns)]
    stay_s, one, travel_s, three = map(statistics.median, zip(*found, strict=True))
    print(f"stay: {stay_s:.2f} s, {one:.2f} vectors; travel: {travel_s:.2f} s, {three:.2f} vectors")
    finish({"stay_s": stay_s, "travel_s": travel_s}, {"one vector a result": one < 1.01})


if __name__ == "__main__":
    main()
