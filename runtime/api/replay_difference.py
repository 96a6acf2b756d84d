"""Explains why the model of a replay differs from the one that its run recorded."""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from offbeat.runtime.experiment.engines import uses_process_group
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.gossip.live.replayed import find_peer_folders
from offbeat.runtime.run.environment import list_environment_changes, read_environments

AMPLIFICATION = "Top-k, signs and quantisation can amplify a difference in the last bit."


def describe_difference(replayed: NDArray, recorded: NDArray) -> str | None:
    """Return a sentence with the size of the models' difference, or None if they are identical."""
    if replayed.shape != recorded.shape:
        return f"the replay has {replayed.size:,} parameters, and the run had {recorded.size:,}."
    if np.array_equal(replayed, recorded, equal_nan=True):
        return None
    differs = replayed != recorded
    largest = np.abs(replayed[differs] - recorded[differs]).max()
    return (
        f"the replay differs from the run (by up to {largest:.3g}) in {differs.sum():,} of "
        f"{differs.size:,} parameters."
    )


def describe_likely_cause(folder: Path, experiment: Experiment) -> str:
    """Return why the replay of the run in ``folder`` differs, if no correction explains that."""
    if uses_process_group(experiment.engine):
        return "The all-reduce of torch.distributed rounds differently from the replay's."
    parts = find_peer_folders(folder) or [folder]
    environments = [environment for part in parts for environment in read_environments(part)]
    if changes := list_environment_changes(environments):
        return (
            f"The likely cause is different rounding: {'; '.join(changes)}. {AMPLIFICATION} "
            "For the same bits, replay it with the run's processor, libraries and settings."
        )
    if not all(environments):
        return (
            "The likely cause is the rounding of another processor or library version; the folder "
            f"does not record which ones the run started with. {AMPLIFICATION}"
        )
    return (
        "The recorded processor and libraries match this process's. Likely causes are workers on "
        "other machines, a GPU's kernels, another number of threads, or a custom component that "
        "has changed or is not deterministic."
    )
