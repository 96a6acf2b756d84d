"""Gives a run folder the state that an unchanged script's machines have saved after a loss."""

import pickle
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from offbeat.core import system
from offbeat.runtime.distributed.peers.disk.attempts import LAST_STATE


def _load(path: Path) -> dict[str, Any]:
    """Return a machine's state; nothing if it has objects whose loading would run code."""
    import torch

    try:
        return dict(torch.load(path, mmap=True, weights_only=True))
    except pickle.UnpicklingError:
        return {}


def is_own_copy(path: Path) -> bool:
    """Return whether a machine's file has only that machine's own copy of the model."""
    return bool(_load(path).get("is_own_copy"))


def _average(paths: Sequence[Path], target: Path) -> None:
    import torch

    from offbeat.runtime.distributed.torch_internals import list_tensors

    states = list(map(_load, paths))
    for tensors in zip(*(list_tensors(state["model"]) for state in states), strict=True):
        if tensors[0].is_floating_point():
            tensors[0].copy_(torch.stack(tensors).mean(0))
    torch.save(states[0] | {"is_own_copy": False}, target)


def publish_last_state(paths: Sequence[Path], out: Path) -> str:
    """Turn the machines' files into one in ``out``, and return what to tell the user, or "".

    It is the first of them. If each has only its own copy of the model, it gets their mean.
    """
    if not paths:
        return ""
    chosen = paths[0]
    if len(paths) > 1 and is_own_copy(chosen):
        _average(paths, chosen := chosen.with_suffix(".mean"))
    system.replace_file(chosen, out / LAST_STATE)
    for path in paths:
        path.unlink(missing_ok=True)
    return (
        f"the last weights and the optimiser's state are in {out / LAST_STATE}. Load them with "
        'model.load_state_dict(torch.load(PATH)["model"]).'
    )
