"""Compare the times of simulated runs with those of real runs of the same experiment."""

from collections.abc import Sequence
from itertools import product
from pathlib import Path

import numpy as np

from offbeat.runtime.api.result_groups import describe_without_seed
from offbeat.runtime.report.recorded import RecordedRun
from offbeat.runtime.studies.table import label_setting

# A simulation predicts a real run if they agree in these settings, the task and the workers.
SHARED_SETTINGS = ("algorithm", "topology", "work", "optimizer", "scheduler", "balance")


def describe_predictions(runs: Sequence[RecordedRun]) -> list[str]:
    """Return a sentence on the error of each simulated setting that also has a real run.

    Times are medians over seeds, at the largest number of gradients that all those runs reached.
    """
    simulated: dict[str, list[RecordedRun]] = {}
    real: dict[str, list[RecordedRun]] = {}
    for run in runs:
        if not run.is_peer:  # which counts only its own gradients
            groups = real if run.has_real_clock else simulated
            groups.setdefault(label_setting(run.axes), []).append(run)
    sentences = []
    for (name, predicted), (real_name, measured) in product(simulated.items(), real.items()):
        training = _identify_training(predicted[0])
        if training is None or training != _identify_training(measured[0]):
            continue
        gradients = min(run.line["curve"]["gradients"][-1] for run in predicted + measured)
        if not gradients:
            continue
        predicted_s = _interpolate_seconds(predicted, gradients)
        real_s = _interpolate_seconds(measured, gradients)
        sentences.append(
            f"Prediction error: {predicted_s / real_s - 1:+.0%}. For {gradients:,.0f} gradients, "
            f'"{name}" takes {predicted_s:,.2f} s and "{real_name}" takes {real_s:,.2f} s.'
        )
    return sentences


def _identify_training(run: RecordedRun) -> str | None:
    """Return a text that is equal for the same training on any machine; None if it is unknown."""
    settings = run.line["settings"]
    task = settings["task"]
    shared = {key: settings.get(key) for key in SHARED_SETTINGS}
    shared["task"] = task | {"device": None, "file": Path(str(task.get("file"))).name}
    shared["workers"] = settings["fleet"]["workers"]
    shared["asynchronous"] = run.line["asynchronous"]
    return describe_without_seed(shared)


def _interpolate_seconds(runs: Sequence[RecordedRun], gradients: float) -> float:
    curves = [run.line["curve"] for run in runs]
    return float(np.median([np.interp(gradients, c["gradients"], c["time_s"]) for c in curves]))
