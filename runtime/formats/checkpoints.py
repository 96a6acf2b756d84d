"""The chain of migrations that brings a checkpoint's state to the current format, in memory.

Every format has the model ``x``, ``step``, ``gradients`` and ``records`` at the top level, so only
resuming needs the chain. To change the format: raise ``CHECKPOINT_FORMAT``, add a step here or an
entry in ``attributes.py``, and write fixtures for the release.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.base import get_method_name
from offbeat.core.errors import StorageError
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.training import corrects_drift, spreads_steps
from offbeat.runtime.formats.attributes import upgrade_attributes
from offbeat.runtime.formats.format1 import upgrade_1_to_2
from offbeat.runtime.formats.format2 import upgrade_2_to_3
from offbeat.runtime.formats.format4 import upgrade_4_to_5
from offbeat.runtime.formats.step_forms import find_earlier_form
from offbeat.runtime.formats.versions import CHECKPOINT_FORMAT
from offbeat.workers.work.compressed import SENT
from offbeat.workers.work.contract import get_update_size, make_worker_state

State = dict[str, Any]


def _upgrade_3_to_4(state: State, experiment: Experiment) -> None:
    """Format 4 adds the revision, buffers, and the optimiser state of live gossip nodes.

    The latter used to restart at zero on every resume, and does so once more.
    """
    for hosted in state.get("nodes", [state["node"]] if "node" in state else []):
        hosted["node"].setdefault("worker_state", None)


def _upgrade_5_to_6(state: State, experiment: Experiment) -> None:
    """Format 6 adds a meter to the optimiser's state of "motef-auto" and "shuffled-auto".

    An earlier state stays without one, and so continues with the fixed factor.
    """


def _widen_worker_state(workers: State, x: NDArray, experiment: Experiment) -> None:
    """Give the workers' rows and results zeros for what their work has gained."""
    fresh = make_worker_state(experiment.work, experiment.fleet.workers, x)

    def widen(values: NDArray, size: int) -> NDArray:
        return np.pad(values, [(0, 0)] * (values.ndim - 1) + [(0, size - values.shape[-1])])

    rows = workers["counters"]["_kept"]
    if SENT in fresh:
        rows.setdefault(SENT, fresh[SENT])
    for kept in filter(None, [rows, *(job["kept"] for job in workers["jobs"])]):
        if "error" in kept:
            kept["error"] = widen(kept["error"], fresh["error"].shape[-1])
    for job in workers["jobs"]:
        if job["payload"] is not None:
            job["payload"] = widen(job["payload"], get_update_size(experiment.work, len(x)))


def _upgrade_6_to_7(state: State, experiment: Experiment) -> None:
    """In format 7, "shuffled-auto" keeps the momentum, and some optimisers take whole steps.

    The workers of AsGrad may also scale their entries, and those of delayed Nesterov may send
    control variates.
    """
    if spreads_steps(experiment.algorithm) or corrects_drift(experiment.algorithm):
        _widen_worker_state(state["loop"]["workers"]["state"], state["x"], experiment)
    optimizer = experiment.mean_optimizer
    if optimizer is not None and spreads_steps(experiment.algorithm):
        form = find_earlier_form(get_method_name(experiment.algorithm))
        state["optimizer"] = optimizer.convert_state(state["x"], state["optimizer"], form)


def _upgrade_7_to_8(state: State, experiment: Experiment) -> None:
    """Format 8 adds the rounding errors of an all-reduce of two bits, for SGD and Muon.

    An earlier state has none, so they start from zero.
    """


MIGRATIONS: Mapping[int, Callable[[State, Experiment], None]] = {
    1: upgrade_1_to_2,
    2: upgrade_2_to_3,
    3: _upgrade_3_to_4,
    4: upgrade_4_to_5,
    5: _upgrade_5_to_6,
    6: _upgrade_6_to_7,
    7: _upgrade_7_to_8,
}


def upgrade_checkpoint(folder: Path, state: State, experiment: Experiment) -> None:
    """Convert the ``state`` that was read from a run folder to the current format, in place.

    Raises:
        StorageError: The state is not what its format prescribes for this experiment.
    """
    found = state["format"]
    try:
        for version in range(found, CHECKPOINT_FORMAT):
            MIGRATIONS[version](state, experiment)
            method = state.get("loop", state).get("algorithm")  # a server's; gossip has none
            upgrade_attributes(experiment.algorithm, method, version + 1, experiment)
    except (KeyError, TypeError, ValueError) as error:
        raise StorageError(
            f"{folder}: its checkpoint of format {found} does not fit this experiment "
            f"({type(error).__name__}: {error}). Resume it with the settings it was written with."
        ) from error
    state["format"] = CHECKPOINT_FORMAT
