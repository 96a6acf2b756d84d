"""Reader for CIFAR-10 batches, in the binary and in the Python version."""

import io
import pickle
import re
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.text_files import read_bytes

BATCHES = {"train": [f"data_batch_{number}" for number in range(1, 6)], "test": ["test_batch"]}
IMAGE_SHAPE = (3, 32, 32)
IMAGE_BYTES = 3 * 32 * 32
CLASSES = 10

Batch = tuple[NDArray[np.uint8], NDArray[np.int64]]


def find_files(folder: Path, split: str) -> list[Path]:
    """Find the batches of a split, "train" or "test"; the binary version is preferred.

    Returns:
        All batches of the split, or an empty list if the folder has none of them.

    Raises:
        ConfigError: Only some of the batches are present.
    """
    versions = [[folder / f"{name}{suffix}" for name in BATCHES[split]] for suffix in (".bin", "")]
    files = max(versions, key=lambda paths: sum(path.is_file() for path in paths))
    missing = [path.name for path in files if not path.is_file()]
    if len(missing) == len(files):
        return []
    if missing:
        raise ConfigError(
            f"{folder}: the CIFAR-10 data lack {', '.join(missing)}. Unpack the archive again."
        )
    return files


def read_split(files: list[Path]) -> Batch:
    """Read the files from ``find_files`` as images ``[N, 3, 32, 32]`` and labels ``[N]``.

    Raises:
        ConfigError: A batch is damaged, or is not a CIFAR-10 batch.
    """
    batches = [_read_batch(path) for path in files]
    longest = max(len(labels) for _, labels in batches)
    for path, (_, labels) in zip(files, batches, strict=True):
        if len(labels) < longest:
            raise ConfigError(
                f"{path}: is truncated: it has {len(labels):,} images and another batch has "
                f"{longest:,}. Unpack the archive again."
            )
    pixels, labels = map(np.concatenate, zip(*batches, strict=True))
    return pixels.reshape(-1, *IMAGE_SHAPE), labels


def _read_batch(path: Path) -> Batch:
    pixels, labels = _read_binary(path) if path.suffix == ".bin" else _read_pickled(path)
    if len(invalid := np.flatnonzero((labels < 0) | (labels >= CLASSES))):
        raise ConfigError(
            f"{path}: image {invalid[0] + 1} has the label {labels[invalid[0]]}, but CIFAR-10 "
            "labels are 0 to 9. Use the files of the CIFAR-10 archive."
        )
    return pixels, labels


def _read_binary(path: Path) -> Batch:
    data = read_bytes(path)
    record_size = 1 + IMAGE_BYTES
    if not data or len(data) % record_size:
        raise ConfigError(
            f"{path}: is truncated or not a CIFAR-10 batch: its {len(data):,} bytes are not a "
            f"positive multiple of {record_size:,}. Unpack the archive again."
        )
    records = np.frombuffer(data, np.uint8).reshape(-1, record_size)
    return records[:, 1:], records[:, 0].astype(np.int64)


def _read_pickled(path: Path) -> Batch:
    data = read_bytes(path)
    try:
        loaded = _BatchUnpickler(io.BytesIO(data), encoding="bytes").load()
        batch = {_to_text(key): value for key, value in loaded.items()}
        pixels = batch["data"].to_array()
        labels = np.array(batch["labels"])
        if labels.dtype.kind != "i" or labels.ndim != 1:
            raise ValueError("its labels are not a list of integers")
        if pixels.shape != (len(labels), IMAGE_BYTES):
            raise ValueError(f"it has {len(labels)} labels for data of shape {list(pixels.shape)}")
    except Exception as error:  # a damaged pickle can raise almost any exception
        raise ConfigError(
            f"{path}: is not a readable CIFAR-10 batch ({type(error).__name__}: {error}). "
            "Unpack the archive again, or use the binary version."
        ) from None
    return pixels, labels.astype(np.int64)


def _to_text(value: str | bytes) -> str:
    return value.decode("latin1") if isinstance(value, bytes) else value


class _PickledDtype:
    """Stands in for ``numpy.dtype`` while unpickling; accepts only uint8."""

    def __init__(self, code: str | bytes, *flags: object) -> None:
        if _to_text(code) != "u1":
            raise ValueError(f"it holds an array of type {_to_text(code)}, not uint8")

    def __setstate__(self, state: object) -> None:
        """Ignore the byte order, which single bytes do not have."""


class _PickledArray:
    """Stands in for ``numpy.ndarray`` while unpickling; only stores the bytes and the shape."""

    def __init__(self, *arguments: Any) -> None:
        if len(arguments) == 4:  # protocol 5 passes the contents here, older ones as state
            self.data, _, self.shape, self.order = arguments

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, self.shape, _, fortran, self.data = state
        self.order = "F" if fortran else "C"

    def to_array(self) -> NDArray[np.uint8]:
        return np.frombuffer(self.data, np.uint8).reshape(self.shape, order=self.order)


class _BatchUnpickler(pickle.Unpickler):
    """Unpickles plain containers and byte arrays without importing or calling anything else."""

    def find_class(self, module: str, name: str) -> Any:
        if re.fullmatch(r"numpy(\._?core\.(multiarray|numeric))?", module):
            if name in ("ndarray", "_reconstruct", "_frombuffer"):
                return _PickledArray
            if name == "dtype":
                return _PickledDtype
        if (module, name) == ("_codecs", "encode"):  # how Python 3 writes bytes in protocol 2
            return lambda text, encoding: text.encode("latin1")
        raise pickle.UnpicklingError(f"it refers to {module}.{name}, which is never loaded")
