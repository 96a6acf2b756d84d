"""Gives a GPU that the CPU stands in for random numbers of its own, after ``cuda.manual_seed``.

There is only the CPU's generator. So each draw on the GPU takes one number from that, and combines
it with the GPU's seed. The ranks' CPU generators then stay alike, and code that saves and restores
their state, such as activation checkpointing, repeats the GPU's numbers too.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from offbeat.runtime.launch.devices import torch_internals
from offbeat.runtime.launch.devices.callers import sees_mapped_gpus
from offbeat.runtime.launch.devices.moves import is_on_gpu, names_gpu

SEED_BITS = 32  # that the CPU's generator uses
SPREAD = 0x9E3779B1  # odd, so different seeds stay different
DRAW_INTEGERS = torch.randint  # before it is wrapped
FACTORIES = "rand", "randn", "randint", "randperm"
# Those that draw where their first argument is.
DRAWS = {
    torch: """
        alpha_dropout bernoulli dropout feature_alpha_dropout feature_dropout multinomial normal
        poisson rand_like randint_like randn_like
    """,
    nn.functional: """
        alpha_dropout dropout dropout1d dropout2d dropout3d feature_alpha_dropout
        scaled_dot_product_attention
    """,
    Tensor: "bernoulli bernoulli_ exponential_ multinomial normal_ random_ uniform_",
}


class GPUSeed:
    """The seed that the script has given its GPU, if that differs from the CPU's."""

    def __init__(self) -> None:
        self._seed: int | None = None
        self._is_wrapped = False

    def set(self, seed: int) -> None:
        """Stand in for ``torch.cuda.manual_seed``, which ``torch.manual_seed`` calls too."""
        self._seed = int(seed)
        if not self._is_wrapped and self._is_own and sees_mapped_gpus(sys._getframe(2)):
            self._is_wrapped = True
            for name in FACTORIES:
                self._wrap(torch, name)
            for owner, names in DRAWS.items():
                for name in names.split():
                    self._wrap(owner, name)

    def get(self) -> int:
        """Stand in for ``torch.cuda.initial_seed``."""
        return torch.initial_seed() if self._seed is None else self._seed

    @property
    def _is_own(self) -> bool:
        return self.get() != torch.initial_seed()

    def _wrap(self, owner: Any, name: str) -> None:
        draw: Callable[..., Any] = getattr(owner, name)

        @functools.wraps(draw)
        def draw_own_numbers(*args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_dynamo_compiling() or not self._is_own:
                return draw(*args, **kwargs)
            if kwargs.get("generator") is not None or not _draws_on_gpu(name, args, kwargs):
                return draw(*args, **kwargs)
            generator, seed = torch.default_generator, self.get()
            before = generator.get_state()
            number = int(DRAW_INTEGERS(2**SEED_BITS, (), device="cpu"))
            after = generator.get_state()
            generator.manual_seed((number + SPREAD * seed) % 2**SEED_BITS)
            unused = generator.get_state()
            try:
                return draw(*args, **kwargs)
            finally:  # dropout in an evaluation has drawn nothing
                generator.set_state(before if generator.get_state().equal(unused) else after)

        torch_internals.keep_scriptable(draw, draw_own_numbers)
        setattr(owner, name, draw_own_numbers)


def _draws_on_gpu(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether a draw may be on the GPU. One in place without gradients makes new weights."""
    if kwargs.get("device") is not None:
        return names_gpu(kwargs["device"]) is not False
    first = next((one for one in args if isinstance(one, Tensor)), None)
    if first is None:
        return False
    if (place := is_on_gpu(first)) is not None:
        return place
    return not name.endswith("_") or torch.is_grad_enabled()
