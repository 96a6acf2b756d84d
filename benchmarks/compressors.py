"""Measure the time and message size of every compressor on a million values.

Times are medians of repeated single-threaded calls on one float32 Gaussian vector. Sizes are
compared with a lower bound. For a sparse message it is log2 C(d, k) bits for the indices (a 64-bit
seed for rand-k) plus 32 or 16 bits per value. For a dense message it is the empirical entropy of
its codes. For a combination it is the sum over the parts. Exact top-k is also timed against
torch.topk, and sign packing against a plain copy.

Last comes one rank's arithmetic in an all-reduce of four ranks, per parameter of a bucket.
"""

import statistics
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from common import SAVE, ResultsTable, arguments, finish, where

from offbeat.algorithms.compression import COMPRESSORS, decode
from offbeat.algorithms.compression.coding import entropy_bits
from offbeat.algorithms.compression.entry_scales import EAGER_ROUNDS, UPDATE_PERIOD
from offbeat.algorithms.compression.partition import Partition, PartReducer
from offbeat.algorithms.compression.sign import sign_bits
from offbeat.algorithms.compression.topk import largest_of_many

TEXTS = [
    "identity", "topk(0.01)", "topk(0.001)", "randk(0.01)", "threshold(2.576)", "bernoulli(1.0)",
    "sign", "scaled-sign", "qsgd(4)", "qsgd(128)", "qsgd(7, norm='max')", "terngrad", "natural",
    "natural-dithering(8)", "absmax(8)", "absmax(4)",
    "bf16", "fp16", "blocks(quantile, 4096)", "powersgd(2)", "kashin", "contractive(natural)",
    "compose(topk(0.01), bf16)",
    "compose(topk(0.01), qsgd(16))", "induced(topk(0.01), natural)", "blocks(scaled-sign, 1024)",
]  # fmt: skip
RANKS = 4
BUCKET = [1021 * 1021, 1021] * 4  # weights and biases, whose lengths are no multiples of a block


def median_ms(
    functions: list[Callable[[], Any]], repeats: int, prepare: Callable[[], Any] = lambda: None
) -> list[float]:
    """Return each function's median time, calling them alternately after an untimed ``prepare``."""
    times: list[list[float]] = [[] for _ in functions]
    for _ in range(repeats + 1):  # the first call is a warm-up
        for function, taken in zip(functions, times, strict=True):
            prepare()
            start = time.perf_counter()
            function()
            taken.append(1e3 * (time.perf_counter() - start))
    return [statistics.median(taken[1:]) for taken in times]


def entropy_bytes(codes: np.ndarray) -> float:
    """Return the empirical entropy of ``codes`` in bytes."""
    _, counts = np.unique(codes, return_counts=True)
    share = counts / counts.sum()
    return float(-(share * np.log2(share)).sum() * codes.size / 8)


def bound(text: str, message: Any) -> float:
    """Return a lower bound on the message's size in bytes."""
    if text.startswith("induced"):
        return bound("topk", message.one) + bound("natural", message.two)
    if text.startswith("kashin"):
        return 8 + entropy_bytes(message.inner.dense())
    if text.startswith("absmax"):
        return message.most.nbytes + entropy_bytes(message.steps)
    if text.startswith("powersgd"):
        return float(message.p.nbytes + message.q.nbytes)
    if text == "blocks(quantile, 4096)":
        rows = (row for part in message.parts for row in zip(part.codes, part.which, strict=True))
        return sum(codes.nbytes + entropy_bytes(which) for codes, which in rows)
    if text.startswith("blocks"):
        return sum(part.n * (4 + part.d / 8) for part in message.parts)
    dense = message.dense().ravel()
    d, k = len(dense), int(np.count_nonzero(dense))
    if text == "compose(topk(0.01), qsgd(16))":
        inner = message.values
        return entropy_bits(d, inner.d) / 8 + entropy_bytes(inner.dense())
    if text.startswith(("topk", "threshold")):
        return entropy_bits(d, k) / 8 + 4 * k
    if text == "compose(topk(0.01), bf16)":
        return entropy_bits(d, k) / 8 + 2 * k
    if text.startswith("randk"):
        return 8 + 4 * k
    if text.startswith(("identity", "bernoulli", "bf16", "fp16")):
        return d * (4 if text.startswith(("identity", "bernoulli")) else 2)
    return entropy_bytes(dense)


def prepare_rounds(text: str, has_scales: bool, gradients: np.ndarray) -> Callable[[], None]:
    """Return a function that does a rank's work for each of the ``gradients``, in steady state."""
    compressor = COMPRESSORS.parse(text)
    partition = Partition(compressor, BUCKET, gradients.dtype, RANKS, scales_entries=has_scales)
    reducer, mean = PartReducer(partition, 0), np.zeros_like(gradients[0])

    def run_rounds() -> None:
        nonlocal reducer
        for gradient in gradients:
            reducer = reducer.copy()  # as the training loop does, in case the round is cancelled
            data = reducer.encode(gradient, 0.3)  # these bytes also stand for the other ranks'
            reducer.average_parts([data[partition.parts[0]]] * RANKS)
            reducer.decode(data, mean)

    for _ in range(EAGER_ROUNDS // len(gradients) if has_scales else 0):
        run_rounds()
    return run_rounds


def time_all_reduce(repeats: int) -> dict[str, float]:
    """Return the nanoseconds per parameter to encode all, average a part, and decode all."""
    rng = np.random.default_rng(0)
    gradients = rng.standard_normal((UPDATE_PERIOD, sum(BUCKET)), np.float32)
    cases = {text: (text, False) for text in ("identity", "bf16", "int8", "int4")}
    cases |= {f"{text} with scales": (text, True) for text in ("int8", "int4")}
    times = median_ms([prepare_rounds(*case, gradients) for case in cases.values()], repeats)
    return {name: 1e6 * ms / gradients.size for name, ms in zip(cases, times, strict=True)}


def main() -> None:
    options = arguments(__doc__ or "", save=SAVE)
    repeats = 5 if options.quick else 25
    d = 10**6
    x = np.random.default_rng(0).standard_normal(d).astype(np.float32)
    torch.set_num_threads(1)
    print(where())
    table = ResultsTable(
        "Compressor", "Compress, ms", "Encode, ms", "Decode, ms", "Bytes", "vs. the lower bound"
    )
    figures: dict[str, Any] = {}
    for text in TEXTS:
        compressor, rng = COMPRESSORS.parse(text), np.random.default_rng(1)
        message = compressor.compress(x, rng)
        frames = message.encode()
        assert message.nbytes == sum(map(len, frames))
        times = median_ms(
            [
                lambda c=compressor, g=rng: c.compress(x, g),  # type: ignore[misc]
                message.encode,
                lambda f=frames: decode(f, d).dense(),  # type: ignore[misc]
            ],
            repeats,
        )
        ratio = message.nbytes / bound(text, message)
        cells = [f"{milliseconds:.1f}" for milliseconds in times]
        table.add_row(f"`{text}`", *cells, f"{message.nbytes:,}", f"{ratio:.2f}")
        figures[text] = {
            **dict(zip(("compress_ms", "encode_ms", "decode_ms"), times, strict=True)),
            "bytes": message.nbytes, "ratio": ratio,
        }  # fmt: skip
    if options.save:
        table.save()
    tensor, out = torch.from_numpy(x), np.empty_like(x)
    speedups = {}
    for k in (10**4, 10**3):
        ours, theirs = median_ms(
            [
                lambda k=k: largest_of_many(x, k),  # type: ignore[misc]
                lambda k=k: torch.topk(tensor.abs(), k),  # type: ignore[misc]
            ],
            4 * repeats,
            x.sum,  # so that both start with the same cache contents
        )
        found = torch.topk(tensor.abs(), k).indices.sort().values.numpy()
        assert np.array_equal(largest_of_many(x, k)[0], found)
        speedups[k] = theirs / ours
        print(f"top-k, k = {k}: {ours:.2f} ms, torch.topk {theirs:.2f} ms, {theirs / ours:.1f} x")
    signs, copy = median_ms([lambda: sign_bits(x[None]), lambda: np.copyto(out, x)], 4 * repeats)
    print(f"signs: {signs:.3f} ms, copy {copy:.3f} ms, {copy / signs:.2f} x the copy's speed")
    figures |= {"topk_speedup": speedups, "signs_of_copy": copy / signs}
    figures["all_reduce_ns"] = time_all_reduce(3 if options.quick else 9)
    for name, nanoseconds in figures["all_reduce_ns"].items():
        print(f"all-reduce, {name}: {nanoseconds:.1f} ns per parameter")
    targets = {
        "top-k 1 % within 1 % of its bound": figures["topk(0.01)"]["ratio"] <= 1.01,
        "top-k 1 % in 52 kB": figures["topk(0.01)"]["bytes"] <= 52_000,
    }
    finish(figures, targets)


if __name__ == "__main__":
    main()
