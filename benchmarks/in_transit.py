"""Jobs a second of one worker whose updates travel as 8 or 4 bits, over a line of 1 Gbit/s.

A job is a gradient of a quadratic of 100 MB, compressed with EF21; one at a time, so nothing else
hides the rounding.  *Update*: the worker has the model already; *both*: it goes out first.  The
line is that of ``long_links.py``, and needs root and ``ip``.
``python benchmarks/against.py REVISION in_transit.py`` compares with another build.
"""

import ctypes
import os
import statistics
import tempfile
import time
from functools import partial
from multiprocessing.sharedctypes import RawArray
from pathlib import Path

import numpy as np
from common import arguments, finish, where
from long_links import NAMESPACE, SERVER, WITH_PARENT, WORKER, carry, host, libc
from zmq_engine import forked, reap

from offbeat.runtime.base.tensors import keep_freed
from offbeat.runtime.compute.backend import Back
from offbeat.runtime.compute.jobs import Job
from offbeat.runtime.experiment.engines import ENGINES
from offbeat.runtime.experiment.experiment import from_table
from offbeat.runtime.on_zeromq.server import ZmqBackend
from offbeat.runtime.on_zeromq.worker import Worker
from offbeat.runtime.transport import keys

D = 10**8 // 8
WARM = 2  # jobs that are not timed


def rates(bits: int, address: str, jobs: int, there: int, folder: Path) -> dict[str, float]:
    def work() -> None:
        libc.prctl(*WITH_PARENT)
        libc.setns(there, NAMESPACE)
        Worker(address, "w", folder).run()

    pid = forked(work)
    table = {"task": f"quadratic({D})", "algorithm": "pure", "fleet": {"workers": 1}}
    (experiment,) = from_table(table | {"work": f"compressed(absmax({bits}))"})
    engine = ENGINES["zmq"](address, keys=str(folder), processes=0, suspect_after_s=5.0)
    backend = ZmqBackend(experiment, engine, None)
    while not any(isinstance(event, Back) for event in backend.collect(1.0)):
        pass
    models, found = [np.zeros(D), np.ones(D)], {}
    for name, among in (("update", 1), ("both", 2)):
        taken = []
        for serial in range(WARM + jobs):
            began_s = time.perf_counter()
            backend.submit(job := Job(serial, 0, serial, models[serial % among], serial))
            assert backend.collect(60.0) == [job]
            taken.append(time.perf_counter() - began_s)
        found[name] = 1 / statistics.median(taken[WARM:])
    reap([pid])
    backend.close()
    return found


def main() -> None:
    asked = arguments(
        str(__doc__),
        streams={"type": int, "default": 1},
        delay={"type": float, "default": 0.002, "help": "seconds, each way"},
    )
    print(where())
    keep_freed()  # as a run does
    ends = [host(WORKER)]
    there = os.open("/proc/self/ns/net", os.O_RDONLY)
    ends.append(host(SERVER))
    seen = RawArray(ctypes.c_uint64, 2)
    line = [forked(partial(carry, *way, seen, 0.0, 1.0, asked.delay)) for way in (ends, ends[::-1])]
    address, jobs = f"tcp://{SERVER}:5555?streams={asked.streams}", 3 if asked.quick else 7
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for one in (keys.SERVER, "w"):
            keys.new(folder, one)
            keys.authorize(folder, one, keys.show(folder, one))
        figures = {f"{bits} bits": rates(bits, address, jobs, there, folder) for bits in (8, 4)}
    reap(line)
    finish(figures, {})


if __name__ == "__main__":
    main()
