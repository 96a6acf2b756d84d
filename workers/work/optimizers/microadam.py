"""MicroAdam: Adam that stores its last few sparse gradients and rebuilds its moments from them.

The largest entries of each block of gradient plus error go into a sliding window of the last m
steps. The remainder becomes the new error e, stored with 4 bits per entry:

    a = g + read(e) ;  I = TopK(|a|) ;  V = a[I] ;  a[I] = 0 ;  e = write(a)
    first  = (1 - beta1) sum_age beta1^age scatter(I, V)   / (1 - beta1^t)
    second = (1 - beta2) sum_age beta2^age scatter(I, V V) / (1 - beta2^t)
    y <- (1 - lr decay) y - lr first / (sqrt(second) + eps)

Modoranu, Safaryan, Malinovsky, Kurtic, Robert, Richtarik, Alistarh, MicroAdam: Accurate Adaptive
Optimization with Low Space Overhead and Provable Convergence, NeurIPS 2024 (arXiv:2405.15593).
As in the authors' code, every tensor gets its share of the largest entries. They round each share
up. Here a block of the flat model has a fixed number of slots, which its tensors divide by size
with at least one each, so the state's size depends only on the model's size. Values keep the
model's precision, whereas the authors use 16 bits. In float32, a window of ten gradients at 1% plus
the error takes 1.2 bytes per parameter, compared with 8 for AdamW.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.sparse import count
from offbeat.algorithms.compression.topk import largest, largest_there
from offbeat.core.array_types import Array
from offbeat.core.registry import Fraction, NonNegative, Positive, PositiveInt, Share
from offbeat.core.tensors import get_namespace, is_tensor
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import WorkerState
from offbeat.workers.work.optimizers.builtin import column
from offbeat.workers.work.optimizers.contract import INNERS, InnerOptimizer

BLOCK = 2**15  # positions within a block fit in 16 bits
BUCKET = 64  # entries of the error that share one scale


def _find_largest(x: Array, k: int) -> Array:
    return largest_there(x, k) if is_tensor(x) else largest(x, k)


class MicroAdam(InnerOptimizer):
    """Memory-efficient Adam over a window of sparse gradients; built by ``microadam``."""

    # The window's indices and values, and the quantised error with its scales.
    moments = ("places", "values", "rest", "scales")

    def __init__(
        self,
        lr: float,
        share: float,
        window: int,
        beta1: float,
        beta2: float,
        eps: float,
        weight_decay: float,
    ) -> None:
        self.lr = lr
        self.share = share
        self.window = window
        self.beta1 = beta1
        self.beta2 = beta2
        self.eps = eps
        self.weight_decay = weight_decay

    def _plan_blocks(self, d: int) -> tuple[int, int]:
        """Return the number and size of the blocks: whole buckets, zero-padded beyond ``d``."""
        num_blocks = -(-d // BLOCK)
        return num_blocks, -(-d // (num_blocks * BUCKET)) * BUCKET

    def blank(self, n: int, x: NDArray) -> WorkerState:
        """Return an empty window, and a zero error with two entries per byte."""
        num_blocks, size = self._plan_blocks(len(x))
        window = n, self.window, num_blocks, count(self.share, min(size, len(x)))
        buckets = num_blocks * size // BUCKET
        lib = get_namespace(x)
        device = x.device
        return {
            "places": lib.zeros(window, dtype=lib.int16, device=device),
            "values": lib.zeros(window, dtype=x.dtype, device=device),
            "rest": lib.zeros((n, buckets, BUCKET // 2), dtype=lib.uint8, device=device),
            "scales": lib.zeros((n, buckets, 2), dtype=x.dtype, device=device),
        }

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """Take a step in which the largest entries are selected within each tensor."""
        if type(self).step is MicroAdam.step and sum(task.tensors) == y.shape[1]:
            self._step_tensors(tuple(task.tensors), y, g, rate, t, m)
        else:
            self.step(y, g, rate, t, *m)

    def step(self, y: Array, g: Array, rate: Array, t: list[int], *m: Array) -> None:
        self._step_tensors((y.shape[1],), y, g, rate, t, m)

    def _step_tensors(
        self,
        tensors: tuple[int, ...],
        y: Array,
        g: Array,
        rate: Array,
        t: list[int],
        m: Sequence[Array],
    ) -> None:
        places, values, rest, scales = m
        k, d = y.shape
        lib = get_namespace(y)
        num_blocks, size = self._plan_blocks(d)
        a = read(rest, scales).reshape(k, -1)
        a[:, :d] += g
        blocks = a.reshape(k * num_blocks, size)
        top = _find_largest(blocks, values.shape[3]).reshape(k, num_blocks, -1)
        for block, quotas in divide_places(tensors, size, values.shape[3]).items():
            entries = a[:, block * size : (block + 1) * size]
            found = [first + _find_largest(entries[:, first:end], n) for first, end, n in quotas]
            top[:, block] = lib.concatenate(found, 1)
        starts = lib.arange(0, k * num_blocks * size, size, device=y.device).reshape(
            k, num_blocks, 1
        )
        flat = a.reshape(-1)
        positions = top.reshape(k, num_blocks, -1) + starts
        row = list(range(k))
        slot = [(s - 1) % self.window for s in t]
        places[row, slot] = lib.asarray(top.reshape(k, num_blocks, -1), dtype=lib.int16)
        values[row, slot] = flat[positions]
        flat[positions] = 0
        write(a.reshape(rest.shape[0], -1, BUCKET), rest, scales)
        first = lib.zeros_like(flat)
        second = lib.zeros_like(flat)
        for s in range(self.window):  # unused slots hold zeros, which add nothing
            ages = [((now - 1 - s) % self.window, now) for now in t]
            positions = lib.asarray(places[:, s], dtype=lib.int64) + starts
            v = values[:, s]
            for moment, beta, terms in ((first, self.beta1, v), (second, self.beta2, v * v)):
                weights = [(1 - beta) * beta**age / (1 - beta**now) for age, now in ages]
                moment[positions] += column(weights, y)[:, :, None] * terms
        if self.weight_decay:
            y *= 1 - rate * self.weight_decay
        direction = (first / (lib.sqrt(second) + self.eps)).reshape(k, -1)[:, :d]
        y -= rate * direction


@lru_cache(maxsize=16)
def divide_places(
    tensors: tuple[int, ...], size: int, places: int
) -> dict[int, list[tuple[int, int, int]]]:
    """Return (first, end, places) of the tensors within each block that holds several.

    A block with more tensors than places is left out: its largest entries are taken as a whole.

    >>> divide_places((90, 6, 4), 128, 10)
    {0: [(0, 90, 8), (90, 96, 1), (96, 100, 1)]}
    """
    ends = list(accumulate(tensors))
    divided = {}
    for block, start in enumerate(range(0, ends[-1], size)):
        stop = min(start + size, ends[-1])
        cuts = sorted({0, stop - start, *(end - start for end in ends if start < end < stop)})
        lengths = np.diff(cuts)
        if not 1 < len(lengths) <= places <= lengths.sum():
            continue
        shares = places * lengths / lengths.sum()
        quotas = np.ceil(shares).astype(int)
        while quotas.sum() > places:  # from the tensor that is furthest above its share
            quotas[np.where(quotas > 1, quotas - shares, -np.inf).argmax()] -= 1
        pieces = zip(pairwise(cuts), quotas.tolist(), strict=True)
        divided[block] = [(first, end, quota) for (first, end), quota in pieces]
    return divided


def read(rest: Array, scales: Array) -> Array:
    """Return the error ``[n, buckets, BUCKET]``, decoded from its 4-bit codes and scales."""
    lib = get_namespace(rest)
    codes = lib.stack([rest >> 4, rest & 15], -1).reshape(*rest.shape[:2], BUCKET)
    return codes * scales[..., 1:] + scales[..., :1]


def write(a: Array, rest: Array, scales: Array) -> None:
    """Quantise ``a`` into ``rest`` and ``scales``: 16 levels over each bucket's range."""
    lib = get_namespace(a)
    least = lib.amin(a, -1)[..., None]
    step = (lib.amax(a, -1)[..., None] - least) / 15
    codes = lib.floor((a - least) / lib.where(step > 0, step, 1) + 0.5)
    codes = lib.asarray(codes, dtype=lib.uint8)
    rest[:] = codes[..., ::2] * 16 + codes[..., 1::2]
    scales[:] = lib.concatenate([least, step], -1)


@INNERS.register("microadam")
def microadam(
    lr: Positive = 1e-3,
    *,
    share: Share = 0.01,
    window: PositiveInt = 10,
    beta1: Fraction = 0.9,
    beta2: Fraction = 0.999,
    eps: Positive = 1e-8,
    weight_decay: NonNegative = 0.0,
) -> MicroAdam:
    """Adam in a sixth of the memory: it keeps only the largest entries of recent gradients.

    Args:
        lr: Learning rate.
        share: Fraction of each gradient's entries that is kept.
        window: Number of recent gradients that are kept.
        beta1: Decay of the first moment.
        beta2: Decay of the second moment.
        eps: Added to the square root of the second moment.
        weight_decay: Decoupled weight decay.
    """
    return MicroAdam(lr, share, window, beta1, beta2, eps, weight_decay)
