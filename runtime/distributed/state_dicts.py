"""The entry that ``DistributedOptimizer`` adds to a state dict. It loads with ``weights_only``."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from offbeat.core.errors import ConfigError
from offbeat.core.state import Tree, extract_arrays, insert_arrays
from offbeat.core.tensors import to_numpy
from offbeat.runtime.distributed.ranks import find_difference

KEY = "offbeat"
FORMAT = 1


def make_entry(settings: Mapping[str, Any], own: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entry with a rank's ``own`` state."""
    return {KEY: {"format": FORMAT, "settings": dict(settings), **own}}


def read_entry(
    state_dict: Mapping[str, Any], settings: Mapping[str, Any], index: int
) -> dict[str, Any]:
    """Return the entry of ``state_dict``, if it is that of node ``index`` with these ``settings``.

    Raises:
        ConfigError: It is not.
    """
    if not isinstance(state_dict, Mapping) or KEY not in state_dict:
        raise ConfigError(
            "load_state_dict: this is not the state of a DistributedOptimizer. Load the state of a "
            "plain optimiser into that optimiser, before wrapping it."
        )
    entry: dict[str, Any] = state_dict[KEY]
    if entry["format"] > FORMAT:
        raise ConfigError(
            f"load_state_dict: the state has format {entry['format']}, but this release reads "
            f"formats up to {FORMAT}. Upgrade offbeat."
        )
    if difference := find_difference(entry["settings"], settings):
        name, saved, current = difference
        raise ConfigError(
            f"load_state_dict: {name} was {saved} when the state was saved, and is {current} now. "
            "Resume with the same, or start a new optimiser from a model saved in averaged()."
        )
    if entry.get("index", index) != index:
        raise ConfigError(
            f"load_state_dict: node {index} was given the state of node {entry['index']}. Each "
            "rank has its own model and messages, so save and load one file per rank."
        )
    return entry


def check_same_step(steps: list[int]) -> None:
    """Raise ConfigError unless the ranks saved their states after equal numbers of ``steps``."""
    if len(set(steps)) > 1:
        raise ConfigError(
            f"load_state_dict: the ranks' states are of different steps, {steps}. Load a "
            "checkpoint that all ranks completed. If they have unequal numbers of batches, call "
            "optimizer.synchronize() before saving."
        )


def convert_to_tensors(tree: Tree) -> dict[str, Any]:
    """Return a state tree as plain Python values and copies of its arrays as tensors."""
    arrays: dict[str, Any] = {}
    structure = extract_arrays(tree, arrays)
    tensors = {key: torch.from_numpy(np.array(array)) for key, array in arrays.items()}
    return {"structure": structure, "tensors": tensors}


def convert_to_arrays(stored: Mapping[str, Any]) -> Tree:
    """Invert ``convert_to_tensors``. The tensors may be on any device."""
    arrays = {key: np.array(to_numpy(tensor)) for key, tensor in stored["tensors"].items()}
    return insert_arrays(stored["structure"], arrays)
