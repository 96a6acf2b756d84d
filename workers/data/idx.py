"""Reader for IDX files, the format of MNIST and Fashion-MNIST."""

import math
import re
import struct
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError
from offbeat.core.text_files import read_bytes

FILE_NAME = re.compile(
    r"(?P<prefix>.*?)(?P<split>train|t10k|test)[-_.](?P<kind>images|labels)"
    r"[-_.]idx[13](?:[-_.]ubyte)?(?P<compression>\.gz|\.bz2|\.xz)?",
    re.IGNORECASE,
)
UNSIGNED_BYTE = 0x08  # type code in the third byte of the header


def find_files(folder: Path, split: str) -> list[Path]:
    """Find the IDX files of a split, "train" or "test".

    An uncompressed file is preferred to its compressed copy; torchvision keeps both.

    Returns:
        The image file and the label file, or an empty list if the folder has neither.

    Raises:
        ConfigError: One of the two is missing, or the folder holds several data sets.
    """
    matches = [
        (match, path)
        for path in sorted(folder.iterdir())
        if (match := FILE_NAME.fullmatch(path.name))
        and (match["split"].lower() == "train") == (split == "train")
        and not path.name.startswith(".")  # macOS leaves "._NAME" beside copied files
        and path.is_file()
    ]
    if not matches:
        return []
    if len({match["prefix"] for match, _ in matches}) > 1:
        names = ", ".join(path.name for _, path in matches)
        raise ConfigError(
            f"{folder}: holds IDX files of several data sets ({names}). "
            "Put each data set in its own folder."
        )
    matches.sort(key=lambda pair: pair[0]["compression"] is not None)
    files = []
    for kind in ("images", "labels"):
        candidates = [path for match, path in matches if match["kind"].lower() == kind]
        if not candidates:
            raise ConfigError(
                f"{folder}: has {matches[0][1].name} but no matching file of {kind}. "
                "Copy both files of the split into the folder."
            )
        files.append(candidates[0])
    return files


def read_split(files: list[Path]) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Read the files from ``find_files`` as images ``[N, 1, H, W]`` and labels ``[N]``.

    Raises:
        ConfigError: A file is damaged, or the two hold different numbers of samples.
    """
    image_file, label_file = files
    images = read_array(image_file, 3)
    labels = read_array(label_file, 1)
    if len(images) != len(labels):
        raise ConfigError(
            f"{image_file} has {len(images):,} images but {label_file.name} has {len(labels):,} "
            "labels. Use two files of the same data set and split."
        )
    return images[:, None], labels.astype(np.int64)


def read_array(path: Path, dimensions: int) -> NDArray[np.uint8]:
    """Read a plain or compressed IDX file of unsigned bytes into a read-only array.

    Raises:
        ConfigError: The header is not that of such an array, or the file's length contradicts it.
    """
    data = read_bytes(path)
    header_size = 4 + 4 * dimensions
    if data[:2] != b"\0\0" or len(data) < 4:
        raise ConfigError(
            f"{path}: is not an IDX file (it starts with {data[:16]!r}). Download it again."
        )
    if data[2] != UNSIGNED_BYTE:
        raise ConfigError(
            f"{path}: has IDX type code {data[2]:#04x}, but only unsigned bytes (0x08) are "
            "supported. Convert the values to uint8."
        )
    if data[3] != dimensions:
        raise ConfigError(
            f"{path}: holds a {data[3]}-dimensional array, but its name calls for {dimensions} "
            "dimensions. Check that the image and label files are not swapped."
        )
    if len(data) < header_size:
        raise ConfigError(f"{path}: is truncated inside its header. Download it again.")
    shape = struct.unpack_from(f">{dimensions}I", data, 4)
    expected = math.prod(shape)
    actual = len(data) - header_size
    if actual != expected:
        problem = "is truncated" if actual < expected else "is too long"
        raise ConfigError(
            f"{path}: {problem}: the shape {list(shape)} in its header needs {expected:,} bytes, "
            f"but {actual:,} follow. Download it again."
        )
    return np.frombuffer(data, np.uint8, offset=header_size).reshape(shape)
