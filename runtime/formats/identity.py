"""Compare an experiment with the identity that an earlier release stored in a checkpoint."""

import inspect
from collections.abc import Mapping
from typing import Any

from offbeat.algorithms.server import ALGORITHMS
from offbeat.core.registry import to_plain
from offbeat.core.state import hash_tree
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.overrides import set_key
from offbeat.runtime.formats.attributes import dump_as_of
from offbeat.runtime.formats.settings import migrate_settings
from offbeat.runtime.formats.versions import CHECKPOINT_FORMAT
from offbeat.topologies import TOPOLOGIES
from offbeat.workers.fleet.links import LINKS
from offbeat.workers.tasks import TASKS
from offbeat.workers.work.contract import WORK

REGISTRIES = {
    "task": TASKS,
    "algorithm": ALGORITHMS,
    "topology": TOPOLOGIES,
    "work": WORK,
    "fleet.links": LINKS,
}
LAST_FORMAT_OF_UNVERSIONED_FOLDERS = 3


def upgrade_identity(
    stored: Mapping[str, Any], version: int, experiment: Experiment
) -> dict[str, Any]:
    """Return the identity in a checkpoint of format ``version`` as this release would write it.

    Options that did not exist then count as having had their defaults.
    """
    current = experiment.identity()
    identity = dict(stored)
    if version <= LAST_FORMAT_OF_UNVERSIONED_FOLDERS:
        identity |= {k: v for k, v in _migrate(stored).items() if k in current}
    for key, value in current.items():
        if key not in identity and _is_default(key, value, current):
            identity[key] = value
    if current.get("algorithm.correct_drift") is False:  # which ``upgrade_settings`` may have added
        identity.setdefault("algorithm.correct_drift", False)
    identity = drop_derived_total(identity, experiment)
    if version < CHECKPOINT_FORMAT:  # the digest of a part made in Python covers its attributes
        for name, part in (("algorithm", experiment.algorithm), ("work", experiment.given_work)):
            key = f"{name}.digest"
            if key in current and identity.get(key) == hash_tree(dump_as_of(part, version)):
                identity[key] = current[key]
    return identity


def drop_derived_total(identity: dict[str, Any], experiment: Experiment) -> dict[str, Any]:
    """Remove the ``total`` that release 0.2.0 stored for a cosine that ends with the run."""
    is_open = experiment.scheduler is not None and experiment.scheduler.open_ended
    if not is_open or identity.get("scheduler.total") != experiment.estimate_schedule_end():
        return identity
    return {key: value for key, value in identity.items() if key != "scheduler.total"}


def _migrate(identity: Mapping[str, Any]) -> dict[str, Any]:
    table: dict[str, Any] = {"record": {}}
    for key, value in identity.items():
        set_key(table, key, value)
    migrate_settings(table, 1)
    return dict(files.flatten(table))


def _is_default(key: str, value: object, identity: Mapping[str, Any]) -> bool:
    part, _, option = key.rpartition(".")
    name = identity.get(f"{part}.name")
    if part not in REGISTRIES or name not in set(REGISTRIES[part]):
        return False
    parameter = inspect.signature(REGISTRIES[part][name]).parameters.get(option)
    return parameter is not None and to_plain(parameter.default) == value
