"""The entries that ``DistributedOptimizer`` adds to a state dict. They load with ``weights_only``.

Each rank's entry is in the first parameter group, which torch's loaders pass on:

    state_dict["param_groups"][0]["offbeat"] = {"rank 3": (entry,)}

``torch.distributed.checkpoint`` assumes that equal keys have equal values on all ranks, and does
not look into a tuple. So it stores every rank's entry whole. If all ranks have the same entry, its
key is "all ranks". ``state_dict["offbeat"]`` has a summary.

The formats differ as follows:

- In format 1, ``state_dict["offbeat"]`` was the entry itself.
- Format 3 adds the run's position, and stores DiLoCo's round without a gossip node around it.
- Format 4 adds the positions of all ranks in their own loaders, where ``balance`` has made them
  unequal. It also has a round's rounding errors by bucket, and the scales of small entries.
- Format 5 adds a gossip node that has mixed its next messages already, gossip under
  ``offbeat launch``, and the server methods.
- Format 6 adds the meters of "motef-auto" and "shuffled-auto". A state of "motef-auto" without them
  continues with the fixed factor.
  It may also have the control variates of ``correct_drift``, and the lengths of the epochs under
  ``offbeat launch``. A state without those lengths continues with each machine's own.
- Format 7 adds the count of finished epochs and the size of a step. In a state without that count,
  it follows from the run's step.
- Format 8 adds the form of AsGrad's steps, its incomplete mean gradient and the scales of its small
  entries. ``formats/step_forms.py`` has the form of an earlier state. Delayed Nesterov's control
  variates start from zero if a state lacks them.
- Format 9 adds the rounding errors of two bits, for the parameters of SGD and Muon. They start from
  zero if a state lacks them.
"""

import json
from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from offbeat.core.errors import ConfigError
from offbeat.core.state import Tree, extract_arrays, insert_arrays
from offbeat.core.tensors import to_numpy

KEY = "offbeat"
FORMAT = 9
ALL_RANKS = "all ranks"
SUMMARY_KEYS = ("format", "settings", "steps", "bytes", "index", "parameters")


class StoredTree(TypedDict):
    """A state tree whose arrays are held separately, as tensors."""

    structure: Tree
    tensors: dict[str, Tensor]


class DetectorState(TypedDict):
    """The state of an ``EditDetector``: samples that show which parameters a script replaces."""

    tensors: list[Tensor]
    is_first: bool
    checksums: NotRequired[list[Tensor]]  # from format 3 on


class AnchorState(TypedDict):
    """The state of ``Anchors``. ``sets`` lists the flagged, unequal and frozen parameters."""

    sets: list[list[int]]
    sent: NotRequired[list[int]]  # the flags of the last update; from format 3 on
    detector: DetectorState


class Entry(TypedDict, total=False):
    """One rank's state. Without a gossip node, it may have only the first five keys."""

    format: int
    settings: Mapping[str, Any]
    steps: int
    bytes: int
    loop: str
    is_alone: bool  # whether it was saved without a meeting, so other ranks may be at other rounds
    index: int
    optimizer: Mapping[int, object] | None
    node: StoredTree
    anchors: AnchorState | None
    server: dict[str, Any]  # the server of AsGrad or delayed Nesterov
    errors: Any  # the rounding errors of a quantised all-reduce
    meters: dict[str, Tensor]  # the measured length of the steps; from format 6 on
    unwritten: list[int]
    parameters: Tensor
    buffers: dict[str, Tensor]
    frozen: dict[int, Tensor]


def name_rank(rank: int) -> str:
    """Return the key of a rank's entry."""
    return f"rank {rank}"


def add_entries(plain: Mapping[str, Any], entries: Mapping[str, Entry]) -> dict[str, Any]:
    """Return the state dict of a plain optimiser with the ``entries`` of some ranks."""
    stored = {name: (entry,) for name, entry in entries.items()}
    first: Mapping[str, object] = next(iter(entries.values()))
    summary = {key: first[key] for key in SUMMARY_KEYS if key in first}
    if "param_groups" not in plain:  # an optimiser with a layout of its own
        return {**plain, KEY: {**summary, KEY: stored}}
    first_group, *other_groups = plain["param_groups"]
    return {**plain, "param_groups": [{**first_group, KEY: stored}, *other_groups], KEY: summary}


def split_entries(state_dict: Any) -> tuple[dict[str, Any], dict[str, Entry]]:
    """Invert ``add_entries``, for any format. A plain optimiser's state has no entries.

    Raises:
        ConfigError: ``state_dict`` is not an optimiser's state, or a later release wrote it.
    """
    if not isinstance(state_dict, Mapping) or not state_dict.keys() & {"param_groups", KEY}:
        raise ConfigError(
            "load_state_dict: this is not the state of a DistributedOptimizer. Pass what its "
            "state_dict() returned."
        )
    plain = dict(state_dict)
    if groups := [dict(group) for group in plain.get("param_groups", ())]:
        plain["param_groups"] = groups
    summary = dict(plain.pop(KEY, {"format": FORMAT}))
    places = [*groups, summary]
    # Each entry is wrapped in a tuple of length 1, which does not survive flattening.
    stored = {name: wrapped for place in places for name, wrapped in place.pop(KEY, {}).items()}
    entries = {name: wrapped[0] for name, wrapped in stored.items()}
    if any("node" in wrapped[0] and not isinstance(wrapped, tuple) for wrapped in stored.values()):
        raise ConfigError(
            "load_state_dict: the state has been flattened and rebuilt, which loses parts of it. "
            "With torch.distributed.checkpoint, leave full_state_dict and broadcast_from_rank0 off."
        )
    if (newest := max(part["format"] for part in (summary, *entries.values()))) > FORMAT:
        raise ConfigError(
            f"load_state_dict: the state has format {newest}, but this release reads "
            f"formats up to {FORMAT}. Upgrade offbeat."
        )
    if summary["format"] == 1:
        entries = {ALL_RANKS: {"anchors": None, "unwritten": [], **summary}}
    return plain, {name: add_position(entry) for name, entry in entries.items()}


def add_position(entry: Entry) -> Entry:
    """Return an entry with the run's position, which formats 1 and 2 lack."""
    if "loop" in entry:
        return entry
    step = entry["steps"]  # the fastest rank's step count
    if (pacer := _find_pacer(entry)) is not None and pacer["durations_s"]:
        step = round(pacer["run_position"]) + pacer["steps"] + (pacer["sent_steps"] or 0)
    return entry | {"loop": json.dumps({"step": step, "epochs": {}, "feeds": {}})}


def _find_pacer(entry: Entry) -> Tree:
    tree = entry["node"]["structure"] if "node" in entry else {}
    return tree.get("pacer") or tree.get("fields", {}).get("pacer", {}).get("state")


def count_sent_updates(entry: Entry) -> int:
    """Return how many DiLoCo rounds the entry's rank has contributed to; 0 for other methods."""
    pacer = _find_pacer(entry)
    return 0 if pacer is None else int(pacer["rounds"]) + (pacer["sent_steps"] is not None)


def migrate_round(tree: Tree, version: int) -> Tree:
    """Return the state of a DiLoCo round, given an entry's "node" tree in format ``version``."""
    if version >= 3:
        return tree
    vectors = tree["node"]["peer"]["fields"]
    pacer = tree["fields"].get("pacer", {}).get("state")  # plain diloco had none, and no anchor
    unread = 0
    if pacer is not None:
        unread = pacer["steps"] - (pacer["carried_steps"] if pacer["sent_steps"] is None else 0)
    return {
        "vectors": {"anchor": vectors["x"], **vectors},
        "pacer": pacer,
        "means": tree["node"].get("means"),
        "unread_steps": unread,
    }


def convert_to_tensors(tree: Tree) -> StoredTree:
    """Return a state tree as plain Python values and copies of its arrays as tensors."""
    arrays: dict[str, NDArray] = {}
    structure = extract_arrays(tree, arrays)
    tensors = {key: torch.from_numpy(np.array(array)) for key, array in arrays.items()}
    return {"structure": structure, "tensors": tensors}


def convert_to_arrays(stored: StoredTree) -> Tree:
    """Invert ``convert_to_tensors``. The tensors may be on any device."""
    arrays = {key: np.array(to_numpy(tensor)) for key, tensor in stored["tensors"].items()}
    return insert_arrays(stored["structure"], arrays)
