"""MicroAdam: Adam that keeps its last few sparse gradients, and rebuilds its moments of them.

Of the gradient and what was left of those before, each block's largest entries go into a window of
the last m; the rest is left, in 4 bits a number:

    a = g + read(e) ;  I = TopK(|a|) ;  V = a[I] ;  a[I] = 0 ;  e = write(a)
    first  = (1 - beta1) sum_age beta1^age scatter(I, V)   / (1 - beta1^t)
    second = (1 - beta2) sum_age beta2^age scatter(I, V V) / (1 - beta2^t)
    y <- (1 - lr decay) y - lr first / (sqrt(second) + eps)

Modoranu, Safaryan, Malinovsky, Kurtic, Robert, Richtarik, Alistarh, MicroAdam: Accurate Adaptive
Optimization with Low Space Overhead and Provable Convergence, NeurIPS 2024 (arXiv:2405.15593).
As in the authors' code, every tensor gets its share of the largest entries.  They round each share
up; here a block of the flat model has a fixed number of places, which its tensors divide by size,
with at least one each, so that the state's size follows from the model's alone.
Values stay in the model's precision here, where the authors' are of 16 bits: with 32, ten windows
of 1 % and what is left are 1.2 bytes a parameter, where AdamW keeps 8.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.algorithms.compression.sparse import count
from offbeat.algorithms.compression.topk import largest, largest_there
from offbeat.core.registry import Count, Fraction, NonNegative, Positive, Share
from offbeat.core.tensors import is_tensor, library
from offbeat.workers.tasks.contract import Task
from offbeat.workers.work.contract import INNERS, Inner, Kept, column

__all__ = ["MicroAdam", "microadam", "read", "write"]

BLOCK = 2**15  # numbers whose places 16 bits can tell
BUCKET = 64  # numbers whose rest has one scale


class MicroAdam(Inner):
    """See the module."""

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
        self.lr, self.share, self.window = lr, share, window
        self.beta1, self.beta2, self.eps = beta1, beta2, eps
        self.weight_decay = weight_decay

    def _blocks(self, d: int) -> tuple[int, int]:
        """How many, and how long, in whole buckets: what is beyond d is zero."""
        many = -(-d // BLOCK)
        return many, -(-d // (many * BUCKET)) * BUCKET

    def blank(self, n: int, x: NDArray) -> Kept:
        """See ``Inner``: the window, and what is left, two numbers a byte."""
        many, size = self._blocks(len(x))
        window = n, self.window, many, count(self.share, min(size, len(x)))
        buckets = many * size // BUCKET
        lib, device = library(x), x.device
        return {
            "places": lib.zeros(window, dtype=lib.int16, device=device),
            "values": lib.zeros(window, dtype=x.dtype, device=device),
            "rest": lib.zeros((n, buckets, BUCKET // 2), dtype=lib.uint8, device=device),
            "scales": lib.zeros((n, buckets, 2), dtype=x.dtype, device=device),
        }

    def rows(
        self, task: Task, y: NDArray, g: NDArray, rate: NDArray, t: list[int], *m: NDArray
    ) -> None:
        """See ``Inner``: largest entries are looked for in each tensor."""
        if type(self).step is MicroAdam.step and sum(task.tensors) == y.shape[1]:
            self._step_tensors(tuple(task.tensors), y, g, rate, t, m)
        else:
            self.step(y, g, rate, t, *m)

    def step(self, y: Any, g: Any, rate: Any, t: list[int], *m: Any) -> None:
        self._step_tensors((y.shape[1],), y, g, rate, t, m)

    def _step_tensors(
        self, tensors: tuple[int, ...], y: Any, g: Any, rate: Any, t: list[int], m: Sequence[Any]
    ) -> None:
        (places, values, rest, scales), (k, d), lib = m, y.shape, library(y)
        many, size = self._blocks(d)
        a = read(rest, scales).reshape(k, -1)
        a[:, :d] += g
        blocks = a.reshape(k * many, size)
        find_largest = largest_there if is_tensor(a) else largest
        top = find_largest(blocks, values.shape[3]).reshape(k, many, -1)
        for block, quotas in divide_places(tensors, size, values.shape[3]).items():
            own = a[:, block * size : (block + 1) * size]
            found = [first + find_largest(own[:, first:end], n) for first, end, n in quotas]
            top[:, block] = lib.concatenate(found, 1)
        starts = lib.arange(0, k * many * size, size, device=y.device).reshape(k, many, 1)
        flat, at = a.reshape(-1), top.reshape(k, many, -1) + starts
        row, slot = list(range(k)), [(s - 1) % self.window for s in t]
        places[row, slot] = lib.asarray(top.reshape(k, many, -1), dtype=lib.int16)
        values[row, slot] = flat[at]
        flat[at] = 0
        write(a.reshape(rest.shape[0], -1, BUCKET), rest, scales)
        first, second = lib.zeros_like(flat), lib.zeros_like(flat)
        for s in range(self.window):  # of which some may be empty: zeros at the first places
            ages = [((now - 1 - s) % self.window, now) for now in t]
            at, v = lib.asarray(places[:, s], dtype=lib.int64) + starts, values[:, s]
            for moment, beta, seen in ((first, self.beta1, v), (second, self.beta2, v * v)):
                weights = [(1 - beta) * beta**age / (1 - beta**now) for age, now in ages]
                moment[at] += column(weights, y)[:, :, None] * seen
        if self.weight_decay:
            y *= 1 - rate * self.weight_decay
        moved = (first / (lib.sqrt(second) + self.eps)).reshape(k, -1)[:, :d]
        y -= rate * moved


@lru_cache(maxsize=16)
def divide_places(
    tensors: tuple[int, ...], size: int, places: int
) -> dict[int, list[tuple[int, int, int]]]:
    """Return (first, end, places) of the tensors within each block that holds several.

    A block with more tensors than places is left out: its largest entries are taken as a whole.

    >>> divide_places((90, 6, 4), 128, 10)
    {0: [(0, 90, 8), (90, 96, 1), (96, 100, 1)]}
    """
    ends, divided = list(accumulate(tensors)), {}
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


def read(rest: Any, scales: Any) -> Any:
    """``[n, buckets, BUCKET]`` of what ``write`` wrote."""
    lib = library(rest)
    codes = lib.stack([rest >> 4, rest & 15], -1).reshape(*rest.shape[:2], BUCKET)
    return codes * scales[..., 1:] + scales[..., :1]


def write(a: Any, rest: Any, scales: Any) -> None:
    """The nearest of 16 levels from each bucket's least to its largest number."""
    lib = library(a)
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
    window: Count = 10,
    beta1: Fraction = 0.9,
    beta2: Fraction = 0.999,
    eps: Positive = 1e-8,
    weight_decay: NonNegative = 0.0,
) -> MicroAdam:
    """Adam in a sixth of its memory: of each gradient the largest entries are kept, for a while.

    Args:
        lr, beta1, beta2, eps, weight_decay: as of ``adamw``.
        share: of the entries that are kept of a gradient.
        window: gradients.
    """
    return MicroAdam(lr, share, window, beta1, beta2, eps, weight_decay)
