"""Keeps the random numbers of an optimiser's steps equal on all replicas.

An optimiser that rounds stochastically or adds noise draws from the global generators. So do
dropout and loaders, of which replicas with unequal numbers of batches draw unequally many. Once a
step has drawn from a generator, the steps therefore continue a stream of their own.
"""

import random
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim import Optimizer


class GeneratorAccess(NamedTuple):
    """How to read and set the state of a random generator."""

    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]


def _are_equal(first: Any, second: Any) -> bool:
    if isinstance(first, torch.Tensor):
        return torch.equal(first, second)
    if isinstance(first[1], np.ndarray):  # NumPy's global generator
        return first[2:] == second[2:] and np.array_equal(first[1], second[1])
    return bool(first == second)


def _access(value: object) -> GeneratorAccess | None:
    if isinstance(value, torch.Generator | np.random.RandomState):
        return GeneratorAccess(value.get_state, value.set_state)
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return GeneratorAccess(value.getstate, value.setstate)
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return GeneratorAccess(lambda: bits.state, partial(setattr, bits, "state"))
    return None


def _list_own_generators(optimizers: Iterable[Optimizer]) -> dict[str, GeneratorAccess]:
    """Return those that optimisers have as attributes, which their state dicts leave out."""
    found = {
        f"{index}.{name}": _access(value)
        for index, optimizer in enumerate(optimizers)
        for name, value in vars(optimizer).items()
    }
    return {name: access for name, access in found.items() if access is not None}


class StepRandomness:
    """The streams of the steps of a model on this ``device``."""

    def __init__(self, device: torch.device) -> None:
        self._generators = {
            "torch": GeneratorAccess(torch.get_rng_state, torch.set_rng_state),
            "python": GeneratorAccess(random.getstate, random.setstate),
            "numpy": GeneratorAccess(np.random.get_state, np.random.set_state),
        }
        if device.type == "cuda" and torch.cuda.is_initialized():
            self._generators["cuda"] = GeneratorAccess(
                partial(torch.cuda.get_rng_state, device),
                partial(torch.cuda.set_rng_state, device=device),
            )
        self._streams: dict[str, Any] = {}  # the states of those from which a step has drawn
        self._of_script: dict[str, Any] = {}

    def begin_step(self) -> None:
        """Switch the generators to the steps' streams."""
        self._of_script = {name: one.get_state() for name, one in self._generators.items()}
        for name, state in self._streams.items():
            self._generators[name].set_state(state)

    def end_step(self) -> None:
        """Switch them back to the script's."""
        for name, generator in self._generators.items():
            state = generator.get_state()
            if name in self._streams:
                self._streams[name] = state
                generator.set_state(self._of_script[name])
            elif not _are_equal(state, self._of_script[name]):
                self._streams[name] = state

    def read(self, optimizers: Iterable[Optimizer]) -> dict[str, Any]:
        """Return what another replica needs to draw the same numbers in its next step."""
        own = {name: one.get_state() for name, one in _list_own_generators(optimizers).items()}
        return {"global": dict(self._streams), "own": own}

    def load(self, state: dict[str, Any], optimizers: Iterable[Optimizer]) -> None:
        """Load what ``read`` returned."""
        self._streams = {n: one for n, one in state["global"].items() if n in self._generators}
        for name, generator in _list_own_generators(optimizers).items():
            if name in state["own"]:
                generator.set_state(state["own"][name])
