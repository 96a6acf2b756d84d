"""The gradients that PyTorch's ``bf16_compress_hook`` and ``powerSGD_hook`` leave.

Both follow from one exact all-reduce. The first rounds before and after it. In the second, worker i
adds its error e_i to its gradient g_i, and with M_i = g_i + e_i and the last step's Q:

    P = orthogonalise(sum_i M_i Q) ;  Q = mean_i M_i^T P ;  g = P Q^T ;  e_i = M_i - g

(Vogels, Karimireddy and Jaggi, PowerSGD, NeurIPS 2019). That depends only on the mean of the M_i,
so every worker keeps the mean of the errors, and computes g from the exact mean gradient.

Two things differ from torch. Its ring rounds the bfloat16 sum at every hop, and this one rounds it
once. And after a gradient that is not finite, its errors stay NaN, while these skip that step.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from offbeat.algorithms.gossip.ddp_hooks import DDPHook
from offbeat.core.errors import ConfigError
from offbeat.runtime.distributed.model.parameters import LoopParameters
from offbeat.runtime.distributed.steppers.gradients import set_gradient
from offbeat.runtime.emulation.ddp import divide_into_ddp_buckets

TORCH_SEED, SEED_LIMIT = 0, 1_000_000_000  # with which PowerSGDState draws each bucket's seed


class HookState(NamedTuple):
    """What a hook carries from one averaging to the next. It is the same on all workers.

    Attributes:
        steps: The averagings so far.
        errors: For each compressed parameter's index, the mean of the workers' errors.
        factors: For each, the factor Q with which the next averaging begins.
    """

    steps: int = 0
    errors: Mapping[int, Tensor] = {}
    factors: Mapping[int, Tensor] = {}

    def dump(self) -> dict[str, Any]:
        """Return it as plain values and tensors."""
        return {"steps": self.steps, "errors": dict(self.errors), "factors": dict(self.factors)}


def load_hook_state(saved: Mapping[str, Any], device: torch.device) -> HookState:
    """Invert ``HookState.dump``."""
    errors, factors = (
        {index: tensor.to(device, copy=True) for index, tensor in saved[key].items()}
        for key in ("errors", "factors")
    )
    return HookState(saved["steps"], errors, factors)


class EmulatedHook:
    """Changes the gradients of ``parameters`` as the ``hook`` does among so many ``workers``."""

    def __init__(self, hook: DDPHook, parameters: LoopParameters, workers: int) -> None:
        self._hook = hook
        self._workers = workers
        self._trainable = parameters.parameters()
        self._names = list(parameters.trainable)
        shapes = [hook.find_factor_shape(p.shape) for p in self._trainable]
        self._shapes = {index: one for index, one in enumerate(shapes) if one and hook.rank}

    def is_compressing(self, state: HookState) -> bool:
        """Return whether the next averaging is compressed."""
        return state.steps >= self._hook.start_step

    def prepare_gradients(self) -> None:
        """Give the parameters the gradients to send, in new tensors.

        Raises:
            ConfigError: torch's hook would fail on one of them.
        """
        for name, p in zip(self._names, self._trainable, strict=True):
            if p.grad is None:
                continue
            if self._hook.name == "bf16":
                share = p.grad.to(torch.bfloat16) / self._workers
                p.grad = share.to(p.grad.dtype) * self._workers
            elif p.grad.is_sparse or not p.ndim:
                kind = "a sparse gradient" if p.grad.is_sparse else "no dimensions"
                raise ConfigError(
                    f'hook: "{name}" has {kind}, on which PyTorch\'s PowerSGD hook fails. Use '
                    "hook=bf16, or give the parameter a dense gradient and at least one dimension."
                )
            else:
                p.grad = p.grad.clone()

    def change_means(self, state: HookState, order: Sequence[int]) -> HookState:
        """Turn the exact mean gradients into those of the hook, and return the next state.

        ``order`` has the parameters' indices as the first backward pass has reached them.
        """
        if self._hook.name == "bf16":
            for p in self._trainable:
                if p.grad is not None:
                    p.grad = p.grad.to(torch.bfloat16).to(p.grad.dtype)
        elif not state.steps:
            state = state._replace(factors=self._draw_factors(order))
        elif self.is_compressing(state):
            state = self._approximate_means(state)
        return state._replace(steps=state.steps + 1)

    def _draw_factors(self, order: Sequence[int]) -> dict[int, Tensor]:
        """Draw torch's first factors: with a seed for each bucket, and shape by shape in it."""
        order = list(dict.fromkeys([*order, *reversed(range(len(self._trainable)))]))
        seeds, factors = np.random.RandomState(TORCH_SEED), {}
        for bucket in divide_into_ddp_buckets([self._trainable[index].nbytes for index in order]):
            by_shape: dict[tuple[int, int, int], list[int]] = {}
            for index in (order[place] for place in bucket if order[place] in self._shapes):
                by_shape.setdefault(self._shapes[index], []).append(index)
            generator = torch.Generator().manual_seed(int(seeds.randint(SEED_LIMIT)))
            for (_, columns, rank), indices in by_shape.items():
                for index in indices:
                    p = self._trainable[index]
                    q = torch.randn(columns, rank, generator=generator, device="cpu", dtype=p.dtype)
                    factors[index] = q.to(p.device, torch.promote_types(p.dtype, torch.float32))
        return factors

    def _approximate_means(self, state: HookState) -> HookState:
        if not all(p.grad is None or p.grad.isfinite().all() for p in self._trainable):
            return state
        errors, factors = {}, {}
        for index, (rows, columns, _) in self._shapes.items():
            p, q = self._trainable[index], state.factors[index]
            matrix = q.new_zeros(rows, columns) if p.grad is None else p.grad.reshape(rows, columns)
            matrix = matrix.to(q.dtype) + state.errors.get(index, 0)
            left = torch.linalg.qr(matrix @ torch.linalg.qr(q).Q).Q
            factors[index] = matrix.T @ left
            approximation = left @ factors[index].T
            errors[index] = matrix - approximation
            if p.grad is not None:  # DDP leaves a parameter that no worker has used as it is
                set_gradient(p, approximation.to(p.dtype).view(p.shape), sparse_dims=0)
        return HookState(state.steps, errors, factors)
