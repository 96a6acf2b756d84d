"""Recognises the schedulers among the registered objects, and moves them to a saved position."""

import hashlib
import heapq
import inspect
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import FunctionType, MethodType
from typing import Any
from unittest.mock import patch

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from offbeat.runtime.distributed.state.trees import Group, iterate_leaves

MAX_FUNCTION_DEPTH = 4  # how many calls and attributes are followed from a schedule's function
MAX_LISTED_NUMBERS = 64
# Bytecode differs between versions of Python. Under different keys, digests are not compared.
CODE = f"code in Python {sys.version_info.major}.{sys.version_info.minor}"


def unwrap_scheduler(candidate: Any) -> Any:
    """Return the scheduler inside Accelerate's wrapper, and any other object as it is."""
    return candidate.scheduler if type(candidate).__name__ == "AcceleratedScheduler" else candidate


def find_scheduled_groups(candidate: Any, optimizers: Iterable[Optimizer]) -> list[Group]:
    """Return the parameter groups that an object schedules; empty if it is not a scheduler."""
    if isinstance(candidate, Optimizer) or not hasattr(candidate, "step"):
        return []
    held = _list_held_optimizers(candidate)
    # A wrapper such as Lookahead holds the optimiser too, but has weights in its state.
    if held and not isinstance(candidate, LRScheduler):
        leaves = iterate_leaves(candidate.state_dict())
        if any(isinstance(leaf, Tensor) and leaf.ndim for _, leaf in leaves):
            return []
    for optimizer in optimizers:
        if any(value.param_groups is optimizer.param_groups for value in held):
            return optimizer.param_groups
    return []


def _list_held_optimizers(owner: object) -> list[Optimizer]:
    return [value for value in _read_attributes(owner).values() if isinstance(value, Optimizer)]


def _read_attributes(owner: object) -> dict[str, Any]:
    return dict(getattr(owner, "__dict__", {}))


def list_parts(scheduler: Any) -> list[Any]:
    """Return ``scheduler``, and all schedulers that it chains or runs in sequence."""
    inner = getattr(scheduler, "_schedulers", ())
    return [scheduler, *(part for child in inner for part in list_parts(child))]


def mark_position(scheduler: Any) -> list[object]:
    """Return a value that each step of a scheduler changes."""
    if isinstance(scheduler, LRScheduler):
        return [getattr(part, "last_epoch", None) for part in list_parts(scheduler)]
    return [value for value in _read_attributes(scheduler).values() if type(value) in (int, float)]


def can_step_alone(scheduler: Any) -> bool:
    """Return whether the scheduler's ``step`` needs no argument, such as a metric."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError, ValueError:
        return False
    return True


# -- Replaying -----------------------------------------------------------------------------------


@contextmanager
def replaying(schedulers: Iterable[object]) -> Iterator[None]:
    """Disable the optimisers' steps in the block, so that stepping a scheduler only sets rates.

    Some schedulers, such as the usual Noam wrapper, also step their optimiser.
    """
    with warnings.catch_warnings(), ExitStack() as patches:
        warnings.simplefilter("ignore", UserWarning)  # torch warns of steps before the optimiser's
        optimizers = {held for scheduler in schedulers for held in _list_held_optimizers(scheduler)}
        for optimizer in optimizers:
            patches.enter_context(patch.object(optimizer, "step", lambda *_, **__: None))
        yield


def _read_last_epoch(state: Any) -> int | None:
    if not isinstance(state, dict):
        return None
    if "last_epoch" not in state and state.get("_schedulers"):
        return _read_last_epoch(state["_schedulers"][0])
    return state.get("last_epoch")


def count_steps_to(scheduler: Any, saved: Any) -> int | None:
    """Return how many steps take ``scheduler`` to a ``saved`` state, or None if unknown.

    To find the counter of a custom scheduler, this may step the scheduler once.
    """
    if not can_step_alone(scheduler):
        return None
    own, target = _read_last_epoch(scheduler.state_dict()), _read_last_epoch(saved)
    if own is not None and target is not None:
        return int(target - own)
    before, targets = dict(iterate_leaves(scheduler.state_dict())), dict(iterate_leaves(saved))
    scheduler.step()  # the entry that grows by 1 is its counter
    for path, value in iterate_leaves(scheduler.state_dict()):
        if type(value) is int and before.get(path) == value - 1 and path in targets:
            return int(targets[path] - before[path])
    return None


def replay_steps(
    schedulers: Mapping[str, Any], counts: Mapping[str, int], moves: Mapping[str, Sequence[int]]
) -> None:
    """Step each scheduler ``counts[name]`` times, interleaved as in the original run.

    A scheduler's steps are spread evenly between the first and the last step of the run in its
    ``moves``.
    """

    def list_turns(order: int, name: str) -> Iterator[tuple[float, int, str]]:
        first, *_, last = moves.get(name, (0, 1))
        for turn in range(counts[name]):
            yield first + (last - first) * turn / max(counts[name] - 1, 1), order, name

    turns = [list_turns(order, name) for order, name in enumerate(counts)]
    for _, _, name in heapq.merge(*turns):
        schedulers[name].step()


# -- Functions -----------------------------------------------------------------------------------


def describe_functions(scheduler: Any) -> dict[str, Any]:
    """Return the numbers that a scheduler's functions refer to, and a digest of their code.

    The digest is under the key ``CODE``. This is needed because a state dict has nothing of a
    ``LambdaLR``'s closure. The functions are not called, since they may count their calls, or be
    undefined beyond the run's end.
    """
    found: dict[str, Any] = {}
    digest = hashlib.blake2b(digest_size=4)

    def visit(label: str, value: Any, used: Sequence[str], depth: int) -> None:
        if _is_numeric(value):
            while found.get(label, value) != value:  # another group's function has that name too
                label += "'"
            found[label] = value
            return
        if isinstance(value, FunctionType | MethodType) and hasattr(value, "__code__"):
            code = value.__code__
            constants = [
                item for item in code.co_consts if isinstance(item, str) or _is_numeric(item)
            ]
            used = [*code.co_names, *(item for item in constants if isinstance(item, str))]
            digest.update(code.co_code + repr((code.co_names, constants)).encode())
        if depth:
            for name, member in _list_members(label, value, used):
                visit(name, member, used, depth - 1)

    for part in list_parts(scheduler):
        values = [*getattr(part, "lr_lambdas", ()), *_read_attributes(part).values()]
        for value in values:
            if isinstance(value, FunctionType | MethodType | partial):
                visit("", value, (), MAX_FUNCTION_DEPTH)
                found[CODE] = digest.hexdigest()
    return found


def _is_numeric(value: object) -> bool:
    if isinstance(value, list | tuple):
        return len(value) <= MAX_LISTED_NUMBERS and all(map(_is_numeric, value))
    return type(value) in (int, float) and value == value


def _list_members(label: str, value: Any, used: Sequence[str]) -> list[tuple[str, Any]]:
    """Return the named members of ``value`` that code with the ``used`` names can read."""
    if isinstance(value, partial):
        given = [(f"argument {index}", argument) for index, argument in enumerate(value.args)]
        return [(label, value.func), *given, *value.keywords.items()]
    if isinstance(value, MethodType):
        return [("self", value.__self__), *_list_members(label, value.__func__, used)]
    if isinstance(value, FunctionType):
        code = value.__code__
        members = {name: value.__globals__.get(name) for name in code.co_names}
        arguments = reversed(code.co_varnames[: code.co_argcount])
        members |= zip(arguments, reversed(value.__defaults__ or ()), strict=False)
        for name, cell in zip(code.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable has no value yet
                members[name] = cell.cell_contents
        return [*members.items(), *(value.__kwdefaults__ or {}).items()]
    # A property is not called either, but its value often has its name behind an underscore.
    members = value if isinstance(value, dict) else _read_attributes(value)
    named = ((name, members.get(name, members.get(f"_{name}"))) for name in used)
    return [(f"{label}.{name}", member) for name, member in named if member is not None]
