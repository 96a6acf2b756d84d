"""The memory, cores, storage and time to save that the recipes request for each node."""

import math
import re
from collections.abc import Collection
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.memory import Role, estimate_experiment_memory

MIN_MEMORY_MB = 4096  # that any node requests
HEADROOM_MB = 2048  # for activations and message queues
MARGIN = 1.3  # the estimate's largest error
DATA_EXPANSION = 8  # from the bytes of a data file to its arrays
CORES_PER_GPU = 3  # of a script: its own thread with autograd's, and two loader workers
NETWORK_CORES = 1  # for the round thread and encryption
# A script does not show the size of its state, but a copy of that has to fit into its memory.
STORED_STATES = 2  # the last one, and the one that is being written
RECORDS_GB = 2
SAVED_MB_PER_S = 200  # an assumption, for a network volume
LEAVE_S = 60  # to finish a batch and a round before the last save
MAX_GRACE_S = 1800
UNITS_MB = {"K": 2**-10, "M": 1, "G": 2**10, "T": 2**20}


def request_memory_mb(experiment: Experiment, role: Role, data: Collection[Path] = ()) -> int:
    """Return the MiB to request for one process, which loads the files ``data``."""
    data_bytes = DATA_EXPANSION * sum(path.stat().st_size for path in data)
    needed = MARGIN * estimate_experiment_memory(experiment, role) + data_bytes
    return max(MIN_MEMORY_MB, HEADROOM_MB + math.ceil(needed / 2**20))


def request_storage_gb(memory_mb: int) -> int:
    """Return the GiB for the run folder of a script that has this much memory."""
    return math.ceil(STORED_STATES * memory_mb / 1024) + RECORDS_GB


def estimate_grace_s(memory_mb: int) -> int:
    """Return how long scripts with this much memory may need to save to one volume."""
    return min(LEAVE_S + math.ceil(memory_mb / SAVED_MB_PER_S), MAX_GRACE_S)


def parse_memory_mb(text: str, option: str) -> int:
    """Return a size in MiB. As in Slurm, 16G means 16Gi.

    >>> parse_memory_mb("16G", "--memory"), parse_memory_mb("1.5Gi", "--memory")
    (16384, 1536)

    Raises:
        ConfigError: It is not a size. The message names ``option``.
    """
    if not (match := re.fullmatch(r"([1-9]\d{0,9}(?:\.\d+)?)([KMGT])i?", text)):
        raise ConfigError(f'{option}: "{text}" is not a size; write 4Gi or 512Mi')
    return math.ceil(float(match[1]) * UNITS_MB[match[2]])
