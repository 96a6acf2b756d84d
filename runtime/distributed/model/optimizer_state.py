"""Reads and loads the state dict of a script's optimiser, with the entry that offbeat adds."""

from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from offbeat.workers.work.optimizers.master_weights import find_master, is_of_torch

REMAINDER = "offbeat_remainder"  # see steppers/rounded_weights.py


def _list_parameters(optimizer: Optimizer) -> list[Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _has_own_format(optimizer: Optimizer) -> bool:
    """Return whether it has its own ``state_dict``, which may fail on an unknown entry."""
    return type(optimizer).state_dict is not Optimizer.state_dict


def take_remainders(optimizer: Optimizer) -> dict[int, Tensor]:
    """Remove the remainders from an optimiser with its own format, and return them by index."""
    if not _has_own_format(optimizer):
        return {}
    states = map(getattr(optimizer, "state", {}).get, _list_parameters(optimizer))
    return {
        index: state.pop(REMAINDER)
        for index, state in enumerate(states)
        if isinstance(state, dict) and REMAINDER in state
    }


def read_optimizer_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return ``optimizer.state_dict()``, without showing the remainders to a custom method."""
    parameters, remainders = _list_parameters(optimizer), take_remainders(optimizer)
    try:
        saved = optimizer.state_dict()
    finally:
        for index, remainder in remainders.items():
            optimizer.state[parameters[index]][REMAINDER] = remainder
    if any(index not in saved.get("state", ()) for index in remainders):
        return optimizer.state_dict()  # its layout is not torch's, so it must place them itself
    for index, remainder in remainders.items():
        saved["state"][index] = {**saved["state"][index], REMAINDER: remainder}
    return saved


def load_optimizer_state(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Load what ``read_optimizer_state`` has returned, also under the parameters' names."""
    states = saved.get("state")
    if is_of_torch(optimizer) or not isinstance(states, dict) or "param_groups" not in saved:
        optimizer.load_state_dict(saved)
        return
    keys = [key for group in saved["param_groups"] for key in group["params"]]
    owners = {
        key: parameter
        for key, parameter in zip(keys, _list_parameters(optimizer), strict=False)
        if isinstance(states.get(key), dict)
    }
    plain = {key: _drop_remainder(states[key]) for key in owners}
    optimizer.load_state_dict(saved | {"state": states | plain})
    for key, parameter in owners.items():
        if REMAINDER in states[key]:
            remainder = states[key][REMAINDER]
            optimizer.state[parameter][REMAINDER] = remainder.to(parameter.device, parameter.dtype)
        master = find_master(optimizer, parameter)
        if master is not None and master.dtype == parameter.dtype:
            _restore_precision(optimizer.state[parameter], plain[key], parameter)


def _drop_remainder(state: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in state.items() if name != REMAINDER}


def _restore_precision(state: dict[str, Any], saved: dict[str, Any], parameter: Tensor) -> None:
    """Undo torch's cast of the master weights and their moments to the parameter's dtype."""
    for name, value in saved.items():
        loaded = state.get(name)
        is_cast = isinstance(loaded, Tensor) and loaded.dtype == parameter.dtype
        if is_cast and isinstance(value, Tensor) and value.itemsize > parameter.itemsize:
            state[name] = value.to(parameter.device, copy=True)
