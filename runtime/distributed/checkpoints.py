"""Saves and restores a replica with one of its optimisers, also on another number of ranks.

Accelerate and ``torch.distributed.checkpoint`` are recognised among the callers of ``state_dict``,
because their hooks need objects that a script does not pass to offbeat.
"""

import inspect
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from offbeat.core.errors import ConfigError
from offbeat.core.modules import unwrap_names
from offbeat.runtime.distributed.comm.groups import open_host_group
from offbeat.runtime.distributed.comm.ranks import find_difference
from offbeat.runtime.distributed.model.optimizer_state import (
    load_optimizer_state,
    read_optimizer_state,
)
from offbeat.runtime.distributed.model.parameters import compute_checksums
from offbeat.runtime.distributed.replica import Replica
from offbeat.runtime.distributed.state import state_dicts
from offbeat.runtime.distributed.state.gathering import gather_entries
from offbeat.runtime.distributed.state.state_dicts import ALL_RANKS, Entry, name_rank
from offbeat.runtime.distributed.torch_internals import map_leaves
from offbeat.runtime.experiment.training import has_outer_rounds, is_all_reduce_sgd
from offbeat.runtime.formats.method_names import upgrade_method

# These libraries assume that all ranks hold the same model and state, and offer no hook.
TORCH_CHECKPOINT = "torch.distributed.checkpoint"
ACCELERATE_CHECKPOINT = "accelerate.checkpointing"
WORLD_SIZE = "the world size"


def is_called_by(package: str) -> bool:
    """Return whether a function of ``package`` is among the callers."""
    frame = inspect.currentframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(package):
        frame = frame.f_back
    return frame is not None


def save_state(
    replica: Replica, optimizer: Optimizer, settings: Mapping[str, Any], is_gathered: bool = False
) -> dict[str, Any]:
    """Return this rank's state dict. If it ``is_gathered``, that of rank 0 has all ranks."""
    # Accelerate writes only the state of rank 0, and knows no model that it has not wrapped.
    is_for_accelerate = is_called_by(ACCELERATE_CHECKPOINT)
    is_gathered = replica.uses_node and (is_gathered or is_for_accelerate)
    is_alone = replica.own_parameters is None and not _meet_to_save(replica, is_gathered)
    plain = read_optimizer_state(optimizer)
    entry: Entry = {"format": state_dicts.FORMAT, "settings": dict(settings)}
    with replica.connection.lock:
        if replica.uses_node:
            entry |= replica.stepper.state()
            entry |= {"index": replica.transport.index, "optimizer": plain.get("state")}
            entry["is_alone"] = is_alone
        if replica.uses_node or is_for_accelerate:
            entry |= _copy_model(replica)
        entry |= {"steps": replica.optimizers.steps, "bytes": replica.connection.counts["bytes"]}
        entry["loop"] = replica.loop.position.state()
    if is_called_by(TORCH_CHECKPOINT):  # its async_save writes while the optimiser steps
        entry = _copy_to_host(entry)
        if entry.get("optimizer"):
            plain = {**plain, "state": _pad_state(optimizer, plain["state"])}
    is_shared = not (replica.uses_node or replica.connection.ranks.is_in_island)
    entries = {ALL_RANKS if is_shared else name_rank(dist.get_rank()): entry}
    if is_gathered:
        all_entries = gather_entries(entry, open_host_group())
        entries |= {name_rank(rank): one for rank, one in enumerate(all_entries)}
    return state_dicts.add_entries(plain, entries)


def _meet_to_save(replica: Replica, is_gathered: bool) -> bool:
    """Bring all ranks to one round if they may not be. Return False if the others do not save."""
    if not (is_gathered or replica.monitor.is_out_of_step):
        return True
    if is_gathered or replica.meetings.do_all_call(is_optional=True):
        replica.synchronize()
        return True
    replica.connection.warn_once(
        "state_dict(): not all ranks have called it here, so a resumed run loses the others' "
        "latest steps, and may repeat or skip what loader workers had fetched ahead. For an exact "
        "state, call gather_state_dict() on all ranks, and save it on rank 0."
    )
    return False


def _pad_state(optimizer: Optimizer, state: dict[int, Any]) -> dict[int, Any]:
    """Add placeholders for unused parameters, which torch's loader expects. Loading drops them."""
    parameters = [p for group in optimizer.param_groups for p in group["params"]]
    first, example = next(iter(state.items()))
    padded = dict(state)
    for index, p in enumerate(parameters if isinstance(first, int) else ()):
        if p.requires_grad and index not in state:
            padded[index] = {
                key: torch.zeros_like(p) if isinstance(value, Tensor) and value.ndim else value
                for key, value in example.items()
            }
    return padded


def _broadcast_entry(replica: Replica, entry: Entry) -> Entry:
    """Return the entry of the first node."""
    ranks = replica.connection.ranks
    first = [_copy_to_host(entry)]
    dist.broadcast_object_list(first, ranks.members[0], ranks.group, replica.transport.device)
    return first[0]


def _copy_to_host(entry: Entry) -> Entry:
    return map_leaves(Tensor, lambda tensor: tensor.detach().to("cpu", copy=True), entry)


def _copy_model(replica: Replica) -> Entry:
    """Return this rank's parameters, buffers, and those frozen parameters that have changed."""
    parameters = replica.parameters
    hidden = replica.own_parameters
    # The script's model.state_dict() has the merged weights, which loading this has to replace.
    sums = zip(
        compute_checksums(parameters.list_frozen()), parameters.frozen_checksums, strict=True
    )
    changed = [index for index, (now, first) in enumerate(sums) if now != first]
    with parameters.unmerging_adapters():
        frozen = parameters.list_frozen()
        return {
            "parameters": parameters.copy_parameters() if hidden is None else hidden.clone(),
            "buffers": {name: parameters.copy_own(one) for name, one in parameters.name_buffers()},
            "frozen": {index: parameters.copy_own(frozen[index]) for index in changed},
        }


@torch.no_grad()
def _restore_model(replica: Replica, entry: Entry) -> None:
    parameters = replica.parameters
    with parameters.unmerging_adapters():
        parameters.write(entry["parameters"])
        if buffers := entry.get("buffers", {}):
            module = parameters.module
            parameters.load_buffers(buffers, unwrap_names(module, module.state_dict()))
        frozen = parameters.list_frozen()
        for index, saved in entry.get("frozen", {}).items():
            frozen[index].copy_(saved)
            parameters.frozen_checksums[index] = None  # so that it is saved again


def load_state(
    replica: Replica, optimizer: Optimizer, settings: Mapping[str, Any], state_dict: Any
) -> None:
    """Continue from a state dict. Every rank must call it, and all raise if one state is wrong."""
    ranks = replica.connection.ranks
    replica.check_not_averaged("load_state_dict()")
    replica.synchronize(checks_model=False)
    plain, entry = ranks.run_on_all(lambda: _select_entry(replica, settings, state_dict))
    if len(set(ranks.gather("format" in entry))) > 1:
        raise ConfigError(
            "load_state_dict: on some ranks this is not the state of a DistributedOptimizer, but "
            "a plain optimiser's. Load the same checkpoint on all."
        )
    if any(ranks.gather(entry.get("is_alone"))):  # two such states may have different anchors
        entry = _broadcast_entry(replica, entry)
    saved = ranks.gather((entry["steps"], entry["settings"][WORLD_SIZE], entry.get("index")))
    steps, sizes, indices = map(list, zip(*saved, strict=True))
    if len(sizes) > sizes[0] and any(steps) and not any(steps[sizes[0] :]):
        # torch.distributed.checkpoint has left the new ranks' own, empty entries in place.
        first = _broadcast_entry(replica, entry)
        entry = entry if entry["steps"] else first
        steps = steps[: sizes[0]]
    ranks.run_on_all(lambda: _check_same_checkpoint(replica, steps, sizes[0], indices))
    ranks.run_on_all(lambda: _check_same_round(ranks.gather(state_dicts.count_sent_updates(entry))))
    if (state := entry.get("optimizer")) is not None and "param_groups" in plain:
        plain["state"] = _rename_state(state, plain["param_groups"])
    ranks.run_on_all(lambda: load_optimizer_state(optimizer, plain))
    if "parameters" in entry:
        _restore_model(replica, entry)
    if "format" not in entry:  # a checkpoint of DDP, whose step only the script knows
        if replica.setup.holds_one_model:  # other methods begin their own state at the next step
            replica.restore(entry)
        replica.loop.position.has_plain_state = True
        return
    replica.restore(entry)
    if replica.uses_node and is_called_by(f"{TORCH_CHECKPOINT}.state_dict"):
        _restore_after_model(replica, entry)


def _select_entry(
    replica: Replica, settings: Mapping[str, Any], state_dict: Any
) -> tuple[dict[str, Any], Entry]:
    """Return the plain optimiser's state, and this rank's entry or the nearest thing to it."""
    plain, entries = state_dicts.split_entries(state_dict)
    if not entries:  # a checkpoint of DDP
        return plain, state_dicts.add_position({"settings": settings, "steps": 0, "bytes": 0})
    rank = dist.get_rank()
    entry = entries.get(name_rank(rank)) or list(entries.values())[rank % len(entries)]
    saved = dict(entry["settings"])
    if _has_shared_anchor(replica):
        saved |= {key: settings[key] for key in (WORLD_SIZE, "topology")}
    saved = upgrade_method(saved, settings)
    if difference := find_difference({"fragments": 1, **saved}, {"fragments": 1, **settings}):
        name, before, now = difference
        raise ConfigError(
            f"load_state_dict: {name} was {before} when the state was saved, and is {now} now. "
            "Resume with the same, or start a new optimiser from a model saved in averaged()."
        )
    return plain, entry


def _has_shared_anchor(replica: Replica) -> bool:
    """Return whether any rank's state will do for another, because the method only all-reduces."""
    method = replica.setup.method
    return is_all_reduce_sgd(method) or has_outer_rounds(method) or replica.setup.holds_one_model


def _check_same_checkpoint(replica: Replica, steps: list[int], size: int, indices: list) -> None:
    index = replica.transport.index
    if indices[index] not in (None, index) and size == len(indices):
        text = (
            f"load_state_dict: node {index} was given the state of node {indices[index]}. Each "
            "rank has its own model and messages, so save and load one file per rank, or save "
            "gather_state_dict() on rank 0."
        )
        if not _has_shared_anchor(replica):
            raise ConfigError(text)
        if not (replica.setup.averages_gradients or replica.setup.holds_one_model):
            replica.connection.warn_once(
                "%s It continues with that node's local steps and moments.", text
            )
    if len(set(steps)) > 1:
        raise ConfigError(
            f"load_state_dict: the ranks' states are of different steps, {steps}. Load a "
            "checkpoint that all ranks completed. If they have unequal numbers of batches, call "
            "optimizer.synchronize() before saving."
        )


def _check_same_round(rounds: list[int]) -> None:
    if len(set(rounds)) > 1:
        raise ConfigError(
            f"load_state_dict: the ranks' states are of different rounds, {rounds}. Load one of "
            "them on all ranks. With unequal step_counts, call optimizer.synchronize() before "
            "saving."
        )


def _rename_state(
    state: Mapping[int, object], groups: list[dict[str, Any]]
) -> dict[int | str, object]:
    """Return a state by position under the keys of ``groups``, which a loader may have changed."""
    keys = dict(enumerate(key for group in groups for key in group["params"]))
    return {keys.get(position, position): value for position, value in state.items()}


def _restore_after_model(replica: Replica, entry: Entry) -> None:
    """Undo the loading of the model that follows in ``set_state_dict``: it mixes all ranks'."""

    def restore(*_: object) -> None:
        if is_called_by(TORCH_CHECKPOINT):
            _restore_model(replica, entry)
        remove()

    def remove() -> None:
        hook.remove()
        replica.optimizers.after_step.pop("restore", None)

    if earlier := replica.optimizers.after_step.get(
        "restore"
    ):  # that of the model's other optimiser
        earlier()
    hook = replica.parameters.module.register_load_state_dict_post_hook(restore)
    replica.optimizers.after_step["restore"] = remove
