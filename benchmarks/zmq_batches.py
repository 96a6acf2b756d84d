"""Whole runs of a tiny model over ZeroMQ: results in batches, beside one at a time.

Steps a second, and steps a second of the server's processor time, which is what bounds a run whose
workers have machines of their own.  Here all share this one.
"""

import statistics
import time

from common import arguments, finish, where

import offbeat
from offbeat.runtime.on_zeromq import server

BATCH_BYTES = server.BATCH_BYTES


def rates(n: int, steps: int, batch_bytes: int) -> tuple[float, float]:
    """Steps a second, of the run and of the server's processor time."""
    server.BATCH_BYTES, began_s = batch_bytes, time.process_time()
    length = {"stop": {"steps": steps}, "evaluate": {"steps": steps}}
    result = offbeat.run("quadratic(2)", "pure(lr=0.001)", f"{n} real", engine="zmq", **length)
    return steps / result.final["time_s"], steps / (time.process_time() - began_s)


def main() -> None:
    """Run it."""
    turns = 3 if arguments(str(__doc__)).quick else 9
    print(f"{where()}\none at a time, in batches, ratio")
    figures = {}
    for n in (2, 8, 16):
        runs = [(rates(n, 10_000, 0), rates(n, 10_000, BATCH_BYTES)) for _ in range(turns)]
        for at, what in enumerate(("run", "server")):
            rows = [(one[at], many[at], many[at] / one[at]) for one, many in runs]
            alone, batched, ratio = map(statistics.median, zip(*rows, strict=True))
            figures[f"{n} workers, {what}"] = round(ratio, 2)
            print(f"{n:2} workers, {what:6} {alone:8,.0f} {batched:8,.0f} {ratio:5.2f}", flush=True)
    finish(figures, {})


if __name__ == "__main__":
    main()
