"""Applies edited options of a server method to its checkpoint, for ``resume(changed=True)``.

A checkpoint holds all attributes of the method, options such as the learning rate among them, so
restoring it would undo the edit. Comparing a new method with the old options to one with the
edited options shows which attributes the edit concerns.
"""

from collections.abc import Mapping
from typing import Any

from offbeat.algorithms.server import ALGORITHMS
from offbeat.core.errors import ConfigError
from offbeat.core.registry import PYTHON_OBJECT_PREFIX
from offbeat.core.state import Tree, dump_state, hash_tree
from offbeat.runtime.experiment import files
from offbeat.runtime.experiment.components import make_part
from offbeat.runtime.experiment.experiment import Experiment
from offbeat.runtime.experiment.overrides import set_key
from offbeat.runtime.formats.identity import upgrade_identity

PREFIX = "algorithm."
# Built-in methods read these at every step. From other options they derive state at the start.
EDITABLE = ("lr", "momentum", "beta1", "beta2", "eps", "clip")
KEEPS_ATTRIBUTES = (
    "The method differs from the run's, but its attributes are restored from the checkpoint, "
    "because the options that it had before are not known."
)


class _ConflictError(Exception):
    """An attribute depends on an edited option, and has also changed during the run."""


def read_method_options(state: Mapping[str, Any], experiment: Experiment) -> dict[str, Any]:
    """Return the method's options by dotted key, from a checkpoint that is not yet upgraded."""
    if "experiment" not in state:  # format 1 has no record of them
        return {}
    return _select_options(upgrade_identity(state["experiment"], state["format"], experiment))


def apply_method_options(
    state: dict[str, Any], before: Mapping[str, Any], experiment: Experiment
) -> list[str]:
    """Update the method's attributes in an upgraded checkpoint to the experiment's options.

    Args:
        state: The checkpoint, which is changed in place.
        before: What ``read_method_options`` returned.
        experiment: The edited experiment.

    Returns:
        A warning if the edit could not be applied.

    Raises:
        ConfigError: The method's state depends on the earlier value of an edited option.
    """
    stored = state.get("loop", {}).get("algorithm")  # gossip checkpoints hold no options
    if stored is None or not before:
        return []
    after = _select_options(experiment.identity())
    if before == after:
        return []
    name = str(before[f"{PREFIX}name"])
    if name.startswith(PYTHON_OBJECT_PREFIX):
        return [KEEPS_ATTRIBUTES]
    edited = {
        key.removeprefix(PREFIX) for key in {*before, *after} if before.get(key) != after.get(key)
    }
    if ":" not in name and not edited <= set(EDITABLE):
        raise _describe_refusal(before, after)
    table: dict[str, Any] = {}
    for key, value in before.items():
        set_key(table, key.removeprefix(PREFIX), value)
    if ":" in name:  # the identity has a digest in place of the file, which may have changed
        table["name"] = experiment.table()["algorithm"]["name"]
    try:
        method = make_part(ALGORITHMS, table)
        original = dump_state(method)
    except ConfigError:  # such as an option that the edited file no longer has
        return [KEEPS_ATTRIBUTES]
    if getattr(method, "default_work", None) != getattr(experiment.algorithm, "default_work", None):
        raise ConfigError(
            f"{files.describe_differences(before, after)}: this option only sets the default work, "
            "which the run has stored. Restore it, and edit the section [work] instead."
        )
    try:
        state["loop"]["algorithm"] = _merge(stored, original, dump_state(experiment.algorithm))
    except _ConflictError:
        raise _describe_refusal(before, after) from None
    return []


def _describe_refusal(before: Mapping[str, Any], after: Mapping[str, Any]) -> ConfigError:
    return ConfigError(
        f"The method's state cannot follow this change in mid-run: "
        f"{files.describe_differences(before, after)}. Restore it, or start a new run. Of a "
        f"built-in method, only these options can change: {', '.join(EDITABLE)}."
    )


def _select_options(identity: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in identity.items() if key.startswith(PREFIX)}


def _merge(stored: Tree, original: Tree, edited: Tree) -> Tree:
    """Return ``stored`` with the difference between ``original`` and ``edited`` applied."""
    if hash_tree(edited) in (hash_tree(original), hash_tree(stored)):  # a run may have derived it
        return stored
    if hash_tree(original) == hash_tree(stored):
        return edited
    versions = stored, original, edited
    if all(isinstance(tree, dict) for tree in versions):
        if original.keys() == edited.keys() <= stored.keys():
            return stored | {key: _merge(stored[key], original[key], edited[key]) for key in edited}
    elif all(isinstance(tree, list) for tree in versions) and len({*map(len, versions)}) == 1:
        return [_merge(*items) for items in zip(*versions, strict=True)]
    raise _ConflictError
