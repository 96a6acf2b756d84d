"""Fingerprints of a task's data, by which a resumed run notices that it was given other data.

A fingerprint is quick to take of any data set. It covers the number of samples, a few hundred of
them, and all labels and indices that can be read without loading a sample. Integers and text are
compared exactly. Floating-point values are compared through projections, with a tolerance, because
preprocessing rounds differently on other processors.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.workers.tasks.torch.samples import Batch, Samples, generators

Fingerprint = dict[str, Any]  # an exact "digest" and floating-point "projections", as JSON

LOADED_SAMPLES = 256  # that are loaded from any data set,
MIN_LOADED_SAMPLES = 32  # or as few as this if they are large
LOADED_VALUES = 2**20
LISTED_SAMPLES = 4096  # that are read from a list
STORED_VALUES = 2**22  # that are read from tensors in memory
CHUNK = 8  # samples per batch
FREQUENCIES = (0.7390851, 1.2020569)  # of the cosines to project on
TOLERANCE = 1e-5  # of a projection, relative to the norm


def fingerprint_samples(samples: Samples) -> dict[str, dict[str, Fingerprint]]:
    """Return fingerprints of a data set's "samples" and "labels", by the way they were read.

    Which ways are possible depends on the data set's class, and not only on its contents.
    """
    count = len(samples)
    sample_values = max(1, sum(map(_count_values, _walk(_load(samples, np.zeros(2, int))))) // 2)
    loaded = min(LOADED_SAMPLES, max(MIN_LOADED_SAMPLES, LOADED_VALUES // sample_values))
    found: dict[str, dict[str, Fingerprint]] = {"samples": {}, "labels": {}}

    def add(way: str, limit: int, chunk: int) -> None:
        for part, fingerprint in _fingerprint_rows(
            samples, _choose_rows(count, limit), chunk
        ).items():
            found[part][way] = fingerprint

    add("loaded", loaded, CHUNK)
    stored = STORED_VALUES // sample_values
    if min(count, stored) > loaded and samples.direct:
        add("in tensors", stored, stored)
    elif min(count, stored) > loaded and samples.is_list:
        add("in a list", min(stored, LISTED_SAMPLES), CHUNK)
    if (targets := samples.list_targets(STORED_VALUES)) is not None:
        found["labels"]["listed"] = fingerprint_values([targets])
    if (indices := samples.list_indices()) is not None:
        found["samples"]["by index"] = fingerprint_values([indices])
    return found


def _choose_rows(count: int, limit: int) -> NDArray:
    """Return up to ``limit`` rows from the first to the last."""
    return np.linspace(0, count - 1, min(count, limit)).round().astype(np.int64)


def _load(samples: Samples, rows: NDArray) -> Batch:
    """Load with a fixed seed, so that random augmentation gives the same batch every time."""
    assert samples.device is not None
    with generators(samples.device) as seed:
        seed(0)
        return samples.batch(rows)


def _fingerprint_rows(samples: Samples, rows: NDArray, chunk: int) -> dict[str, Fingerprint]:
    chunks = np.array_split(rows, math.ceil(len(rows) / chunk))
    batches = [_load(samples, part) for part in chunks]
    again = batches[0] if samples.direct else _load(samples, chunks[0])
    found = {}
    for index, name in enumerate(("samples", "labels")):
        # Augmentation with a generator of its own gives other values every time.
        if samples.direct or _hash_exactly(batches[0][index]) == _hash_exactly(again[index]):
            found[name] = fingerprint_values(batch[index] for batch in batches)
    return found


def fingerprint_values(trees: Iterable[object]) -> Fingerprint:
    """Return the fingerprint of tensors, arrays and text, which may be nested."""
    values = [value for tree in trees for value in _walk(tree)]
    stride = 1 + sum(map(_count_values, values)) // STORED_VALUES
    digest = hashlib.blake2b(digest_size=8)
    floats = [np.zeros(0)]
    for value in values:
        digest.update(repr(tuple(value.shape)).encode())
        chosen = _to_array(value.reshape(-1)[::stride])
        if chosen.dtype.kind in "fc":
            floats.append(chosen.real.astype(np.float64))
        elif chosen.dtype.kind in "biu":
            digest.update(chosen.astype("<i8").tobytes())
        elif chosen.dtype.kind in "US":
            digest.update(repr(chosen.tolist()).encode())
    # arcsinh keeps a feature on a huge scale from hiding the changes of the others.
    joined = np.arcsinh(np.nan_to_num(np.concatenate(floats)))
    positions = np.arange(len(joined))
    projections = [np.cos(frequency * positions) @ joined for frequency in FREQUENCIES]
    numbers = [float(number) for number in (np.linalg.norm(joined), *projections)]
    return {"digest": digest.hexdigest(), "projections": numbers}


def fingerprints_agree(one: Fingerprint, other: Fingerprint) -> bool:
    """Return whether two fingerprints are of the same values, up to rounding."""
    margin = TOLERANCE * one["projections"][0]  # the first is the norm
    pairs = zip(one["projections"], other["projections"], strict=True)
    return one["digest"] == other["digest"] and all(abs(a - b) <= margin for a, b in pairs)


def hash_samples(samples: Samples, rows: NDArray) -> list[bytes]:
    """Return a digest of the contents of each of ``rows``."""
    if not samples.direct:
        return [_hash_exactly(_load(samples, np.array([row, row]))) for row in rows]
    digests = []
    for chunk in np.array_split(rows, math.ceil(len(rows) / LOADED_SAMPLES)):
        inputs, targets = map(_to_array, samples.batch(chunk))
        digests += [_hash_exactly(sample) for sample in zip(inputs, targets, strict=True)]
    return digests


def _hash_exactly(tree: object) -> bytes:
    digest = hashlib.blake2b(digest_size=8)
    for value in _walk(tree):
        digest.update(_to_array(value).tobytes())
    return digest.digest()


def _walk(tree: Any) -> Iterator[Any]:
    """Yield the dense tensors, arrays, numbers and strings in ``tree``, as tensors or arrays."""
    import torch

    if isinstance(tree, Mapping):
        yield from _walk([tree[key] for key in sorted(tree, key=str)])
    elif isinstance(tree, list | tuple):
        for part in tree:
            yield from _walk(part)
    elif isinstance(tree, torch.Tensor):
        if tree.layout == torch.strided and not (tree.is_quantized or tree.is_nested):
            yield tree.detach()
    elif isinstance(tree, np.ndarray | np.generic | str | int | float):
        array = np.asarray(tree)
        if array.dtype.kind != "O":
            yield array


def _count_values(value: Any) -> int:
    return math.prod(value.shape)


def _to_array(value: Any) -> NDArray:
    if isinstance(value, np.ndarray):
        return value
    tensor = value.cpu()
    if tensor.is_floating_point() and tensor.itemsize < 4:  # NumPy lacks bfloat16
        tensor = tensor.float()
    array: NDArray = tensor.numpy()
    return array
