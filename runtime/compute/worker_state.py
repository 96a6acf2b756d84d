"""Load the state that workers keep between jobs from a checkpoint."""

from offbeat.runtime.base.trees import check_keys
from offbeat.workers.compressed import WARM
from offbeat.workers.custom_inner import INSTANCE
from offbeat.workers.work import Kept

# Checkpoints before format 4 lack these, which then start afresh.
ADDED_KEYS = (INSTANCE, WARM)


def merge_worker_state(fresh: Kept, saved: Kept) -> Kept:
    """Return the ``saved`` state of workers whose state at the start of a run is ``fresh``.

    Raises:
        StorageError: A key is missing, and would silently keep its initial value.
    """
    missing = fresh.keys() - saved.keys()
    if missing.difference(ADDED_KEYS) or (missing and saved.keys() - fresh.keys()):
        check_keys("the workers", saved, fresh)
    return fresh | saved
