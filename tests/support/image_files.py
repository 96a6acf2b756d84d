"""Writers of tiny image data sets in the formats that offbeat reads."""

import gzip
import struct

import numpy as np


def make_images(count, shape=(8, 8), seed=0, classes=4):
    """Return noisy images whose brightness reveals their label, and the labels."""
    labels = np.arange(count) % classes
    noise = np.random.default_rng(seed).integers(40, size=(count, *shape))
    brightness = labels.reshape(-1, *[1] * len(shape)) * (200 // classes)
    return (noise + brightness).astype(np.uint8), labels


def encode_idx(array):
    header = struct.pack(f">BBBB{array.ndim}I", 0, 0, 8, array.ndim, *array.shape)
    return header + array.astype(np.uint8).tobytes()


def write_idx(folder, train=None, test=None, name="{split}-{kind}-idx{ndim}-ubyte"):
    """Write both splits, each a pair of images and labels, and return the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    splits = {"train": train or make_images(64), "t10k": test or make_images(20, seed=1)}
    for split, arrays in splits.items():
        for kind, array in zip(("images", "labels"), arrays, strict=True):
            data = encode_idx(array)
            path = folder / name.format(split=split, kind=kind, ndim=array.ndim)
            path.write_bytes(gzip.compress(data, mtime=0) if name.endswith(".gz") else data)
    return folder
