"""The optimisers that train one model, such as Muon and AdamW, whose calls make up one step."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from torch import Tensor, strided, uint8
from torch.optim import Optimizer

from offbeat.core.parameter_vector import get_dense, get_local
from offbeat.runtime.distributed.model.optimizer_state import take_remainders
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.model.step_randomness import StepRandomness
from offbeat.runtime.distributed.model.weight_copies import WeightCopyCheck
from offbeat.workers.work.optimizers.master_weights import (
    MASTER_KEYS,
    is_of_torch,
    iterate_masters,
    update_masters,
)


def list_parameter_ids(optimizer: Optimizer) -> set[int]:
    """Return the ids of the parameters that ``optimizer`` has."""
    return {id(p) for group in optimizer.param_groups for p in group["params"]}


def has_gradient(optimizer: Optimizer) -> bool:
    """Return False for a step that only creates the state, as in torch.distributed.checkpoint."""
    gradients = [p.grad for group in optimizer.param_groups for p in group["params"]]
    return any(g is not None and (g.layout != strided or get_local(g).any()) for g in gradients)


def _list_plain_parts(tensor: Any) -> list[Tensor]:
    """Return a local tensor, or those of which it consists, as a moment of torchao does."""
    if not hasattr(tensor, "__tensor_flatten__"):
        return [tensor]
    parts = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    return [part.view(uint8) if part.itemsize == 1 else part for part in parts]  # gloo lacks float8


def list_state_tensors(optimizers: Iterable[Optimizer], parameters: LoopParameters) -> list[Tensor]:
    """Return the memory of the optimisers' states, in one order on all ranks."""
    states = (
        getattr(one, "state", {}).get(p, {})
        for one in optimizers
        for p in parameters.trainable.values()
    )
    tensors = (get_local(v) for state in states for v in state.values() if isinstance(v, Tensor))
    return [part for tensor in tensors for part in _list_plain_parts(tensor)]


def is_trained(optimizer: Optimizer) -> bool:
    """Return whether its state shows a step. A new one has only zeros and master weights."""
    states = [one for one in getattr(optimizer, "state", {}).values() if isinstance(one, dict)]
    return any(
        part.any()
        for state in states
        if float(state.get("step", 1))
        for key, value in state.items()
        if isinstance(value, Tensor) and value.ndim and key not in MASTER_KEYS
        for part in _list_plain_parts(get_dense(value))
    )


class OptimizerSet:
    """The optimisers of one model, by the number of their wrapper.

    A step of the model ends when all optimisers in use have stepped, or when one steps again.

    Args:
        parameters: The model's parameters.
        writes_weights: Whether the method changes the weights between the optimisers' steps.

    Attributes:
        allowed: Those that may step. One of an earlier stage is in use again once it does.
        in_use: Those that a step waits for.
        frozen: The parameters that had no ``requires_grad`` when their optimiser last stepped.
        with_gradient: The parameters that a backward pass has reached.
        steps: The steps of the model. They are the same on all ranks after a meeting.
        after_step: Functions to call after each step, by their purpose.
        on_add: Is called with each optimiser that is put into use.
        find_weight: Returns the weight of the current step, if ranks are weighted by samples.
        randomness: The streams that their steps draw from, if machines come and go.
        is_stepping: Whether a step on a mean is under way, or has failed halfway.
        copied_groups: The ids of the parameters in each group that has come with a peer's state,
            and that the script has yet to add itself.
        given_weight: The weight that the script has given the current step, which comes first.
    """

    def __init__(self, parameters: LoopParameters, writes_weights: bool = False) -> None:
        self._parameters = parameters
        self._writes_weights = writes_weights
        self._copy_checks: WeakKeyDictionary[Optimizer, WeightCopyCheck] = WeakKeyDictionary()
        self._trainable = list(parameters.trainable.values())
        self._stepped: set[int] = set()
        self.allowed: WeakValueDictionary[int, Optimizer] = WeakValueDictionary()
        self.in_use: dict[int, Optimizer] = {}
        self.frozen: set[int] = set()
        self.with_gradient: set[int] = set()
        self.steps = 0
        self.after_step: dict[str, Callable[[], None]] = {}
        self.on_add: Callable[[Optimizer], None] = lambda optimizer: None
        self.find_weight: Callable[[], float] | None = None
        self.given_weight: float | None = None
        self._weights: list[float] = []  # of this round's steps
        self.randomness: StepRandomness | None = None
        self.is_stepping = False
        self.copied_groups: list[set[int]] = []

    def step(
        self,
        optimizer: Optimizer,
        closure: Callable[[], Any] | None = None,
        is_shortened: bool = False,
    ) -> Any:
        """Step an optimiser from the model's current weights, also if it has master weights.

        ``is_shortened`` is whether the caller will shorten the step by writing to the weights.
        """
        arguments = () if closure is None else (closure,)
        if is_of_torch(optimizer):
            return optimizer.step(*arguments)
        is_first = optimizer not in self._copy_checks
        if is_first:
            self._copy_checks[optimizer] = WeightCopyCheck(
                self._writes_weights or is_shortened, copies_state=self.randomness is not None
            )
        if self._writes_weights or is_first:  # every method starts from the first rank's weights
            update_masters(optimizer)
        with self._copy_checks[optimizer].watching(optimizer):
            return optimizer.step(*arguments)

    def close(self) -> None:
        """Leave plain optimisers, which continue from the model's final weights."""
        for optimizer in self._copy_checks:
            take_remainders(optimizer)
            if self._writes_weights:
                for weights, master in iterate_masters(optimizer):
                    master.copy_(weights)
        self.in_use.clear()

    @contextmanager
    def stepping(self, is_stepping: bool = True) -> Iterator[None]:
        """Mark the block as a step that all replicas take alike, or as a closure within one."""
        self._set_stepping(is_stepping)
        yield
        self._set_stepping(not is_stepping)

    def _set_stepping(self, is_stepping: bool) -> None:
        self.is_stepping = is_stepping
        if self.randomness is not None:
            (self.randomness.begin_step if is_stepping else self.randomness.end_step)()

    @property
    def lr(self) -> float | Tensor | None:
        """The scheduled learning rate, if there is one."""
        return next(reversed(self.in_use.values())).param_groups[0].get("lr")

    def get_weight(self) -> float | None:
        """Return the weight of this rank's current step; None if all ranks have the same."""
        if self.given_weight is not None:
            return self.given_weight
        return None if self.find_weight is None else self.find_weight()

    def add_weight(self) -> None:
        """Note the weight of the current step for ``take_mean_weight``."""
        if self.find_weight is not None:
            self._weights.append(self.find_weight())

    def take_mean_weight(self) -> float | None:
        """Return the mean weight of the steps since the last call; None if they have none."""
        weights, self._weights = self._weights, []
        return fmean(weights) if weights else None

    def add(self, number: int, optimizer: Optimizer) -> None:
        """Put an optimiser into use, in place of any that has the same parameters."""
        own = list_parameter_ids(optimizer)
        others = self.in_use.items()
        self.in_use = {key: one for key, one in others if own.isdisjoint(list_parameter_ids(one))}
        self.in_use[number] = self.allowed[number] = optimizer
        self._parameters.note_optimizer(optimizer)
        self.on_add(optimizer)

    def remove(self, number: int) -> None:
        """Forget an optimiser whose wrapper was closed."""
        self.allowed.pop(number, None)
        self.in_use.pop(number, None)

    def update_frozen(self, optimizer: Optimizer) -> None:
        """Note which of its parameters are frozen. A GAN freezes the others during this step."""
        if self.frozen or not all(p.requires_grad for p in self._trainable):
            own = self.find_indices(optimizer)
            self.frozen -= own
            self.frozen |= {index for index in own if not self._trainable[index].requires_grad}

    def find_foreign(self) -> set[int]:
        """Return the parameters that have gradients, but are in none of the optimisers."""
        return self.with_gradient.difference(*map(self.find_indices, self.in_use.values()))

    def find_indices(self, optimizer: Optimizer) -> set[int]:
        """Return the trainable parameters that ``optimizer`` has."""
        own = list_parameter_ids(optimizer)
        return {index for index, p in enumerate(self._trainable) if id(p) in own}

    def list_waiting(self, number: int) -> list[Optimizer]:
        """Return the other optimisers that have yet to step, while that of ``number`` does."""
        return [one for key, one in self.in_use.items() if key not in {number, *self._stepped}]

    def list_unstepped(self) -> list[Optimizer]:
        """Return the optimisers that have yet to step in the model's current step."""
        return [one for key, one in self.in_use.items() if key not in self._stepped]

    def count_call(self, number: int) -> bool:
        """Record that an optimiser has stepped, and return whether that ends the model's step."""
        is_repeated = number in self._stepped
        self._stepped.add(number)
        if self._stepped.issuperset(self.in_use):
            self._stepped.clear()
            return True
        if is_repeated:
            self._stepped = {number}
        return is_repeated
