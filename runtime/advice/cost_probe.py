"""Calibrates methods on two workers, with a plain vector of the model's size.

It runs as a program of its own. A process that has imported torch makes the workers of every run
import it too, which would take several times as long as the measurements.
"""

import json
import subprocess
import sys
from collections.abc import Mapping
from statistics import median
from typing import Any

import numpy as np

from offbeat.core.errors import ComputeError
from offbeat.core.randomness import rng
from offbeat.runtime.calibration.calibrate import run_calibration
from offbeat.runtime.calibration.experiments import build_experiments
from offbeat.workers.tasks.quadratic import Quadratic

SECONDS = 0.6  # per method
PASSES = 2


def measure_costs(parameters: int, methods: Mapping[str, int]) -> dict[str, Any]:
    """Return the costs of the ``methods``, which are given with their local steps.

    Returns:
        "methods" has the costs by name, "job_s" the typical seconds of a job, and "spread_s" by
        how much those varied between the passes.

    Raises:
        ComputeError: The measurement failed.
    """
    command = [sys.executable, "-P", "-m", __name__, str(parameters), json.dumps(methods)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"
        raise ComputeError(
            f"advise could not measure the methods' costs on local processes ({reason}). Pass a "
            "fleet file with a [fleet.costs] table instead."
        )
    return dict(json.loads(done.stdout))


def _calibrate(parameters: int, methods: Mapping[str, int]) -> dict[str, Any]:
    task = Quadratic(rng(0, "advice").standard_normal((2, parameters), np.float32), noise=1.0)
    experiments = []
    for algorithm, steps in methods.items():
        work = f"local-steps(steps={steps})" if steps > 1 else "gradient"
        table = {"task": task, "algorithm": algorithm, "work": work}
        experiments += build_experiments(table, workers=2)[0]
    found = run_calibration(experiments, [], SECONDS, None, False, False, passes=PASSES)
    job_s = median(fit.real_s for fit in found.fits.values())
    costs = found.fleet["costs"]
    return {"methods": costs["methods"], "job_s": job_s, "spread_s": costs["spread"] * job_s}


if __name__ == "__main__":
    print(json.dumps(_calibrate(int(sys.argv[1]), json.loads(sys.argv[2]))))
