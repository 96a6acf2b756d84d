"""Load the state that workers keep between jobs from a checkpoint."""

from offbeat.core.state import check_keys
from offbeat.workers.work.compressed import WARM
from offbeat.workers.work.contract import WorkerState
from offbeat.workers.work.optimizers.custom import INSTANCE

# Checkpoints before format 4 lack these, which then start afresh.
ADDED_KEYS = (INSTANCE, WARM)


def merge_worker_state(fresh: WorkerState, saved: WorkerState) -> WorkerState:
    """Return the ``saved`` state of workers whose state at the start of a run is ``fresh``.

    Raises:
        StorageError: A key is missing, and would silently keep its initial value.
    """
    missing = fresh.keys() - saved.keys()
    if missing.difference(ADDED_KEYS) or (missing and saved.keys() - fresh.keys()):
        check_keys("the workers", saved, fresh)
    return fresh | saved
