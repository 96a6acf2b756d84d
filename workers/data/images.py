"""Image data sets with a training and a test split, given by name or as a folder."""

import io
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, NamedTuple

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.registry import Reads
from offbeat.workers.data import cifar, hub, idx

NAMES = ("mnist", "fashion-mnist", "cifar-10")
SPLITS = ("train", "test")
SYSTEM_FOLDERS = {"fashion-mnist": Path("/usr/share/datasets/fashion-mnist")}  # Debian's package
CACHE = "~/.cache/offbeat/images"
# Where torchvision and the CIFAR archives put the files, below the folder that a user names.
SUBFOLDERS = ("raw", "MNIST/raw", "FashionMNIST/raw", "cifar-10-batches-bin", "cifar-10-batches-py")
ACCEPTED = (
    "a folder of IDX files (train-images-idx3-ubyte.gz and the like), of CIFAR-10 batches, or of "
    "train*.parquet and test*.parquet files"
)


class Images(NamedTuple):
    """One split of an image data set."""

    pixels: NDArray[np.uint8]
    """``[N, channels, height, width]``"""
    labels: NDArray[np.int64]
    """``[N]``"""


class ImageFormat(NamedTuple):
    """How to find the files of a split in a folder, and how to read them."""

    find: Callable[[Path, str], list[Path]]
    read: Callable[[list[Path]], tuple[NDArray[np.uint8], NDArray[np.int64]]]


class ImageFolder(NamedTuple):
    """A folder that holds an image data set."""

    path: Path
    format: ImageFormat

    def list_files(self, split: str) -> list[Path]:
        """Return the files of a split; empty if the folder does not have it."""
        return self.format.find(self.path, split)

    def read_split(self, split: str) -> Images:
        """Read "train" or "test"; raises ConfigError if it is missing, empty or damaged."""
        files = self.list_files(split)
        if not files:
            raise ConfigError(
                f"{self.path}: has no {split} split. Copy the data set's {split} files into it."
            )
        images = Images(*self.format.read(files))
        if not images.pixels.size:
            raise ConfigError(f"{files[0]}: holds no images. Download it again.")
        return images


def _find_parquet_files(folder: Path, split: str) -> list[Path]:
    return sorted(path for path in folder.glob(f"{split}*") if path.suffix.lower() == ".parquet")


def _read_parquet_split(files: list[Path]) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Read encoded images and their labels, as the Hugging Face hub stores them."""
    from PIL import Image
    from pyarrow import parquet

    pixels: list[NDArray[np.uint8]] = []
    labels: list[int] = []
    for path in files:
        try:
            table = parquet.read_table(path).to_pydict()
            column = next((name for name in ("image", "img") if name in table), None)
            if column is None or "label" not in table:
                raise ValueError(f"its columns are {', '.join(table)}")
            for row, (cell, label) in enumerate(zip(table[column], table["label"], strict=True), 1):
                image = Image.open(io.BytesIO(cell["bytes"]))
                if image.mode not in ("L", "RGB") or type(label) is not int or label < 0:
                    raise ValueError(f"row {row} has a {image.mode} image with label {label!r}")
                pixels.append(np.atleast_3d(np.asarray(image)).transpose(2, 0, 1))
                if pixels[-1].shape != pixels[0].shape:
                    raise ValueError(f"the image in row {row} differs in shape from the first")
                labels.append(label)
        except (KeyError, OSError, TypeError, ValueError) as error:  # pyarrow's and Pillow's
            raise ConfigError(
                f'{path}: cannot be read as images ({error}). It needs a column "image" or "img" '
                'of grey or RGB images of one size, and a column "label" of integers from 0.'
            ) from None
    return np.array(pixels, np.uint8), np.array(labels, np.int64)


RAW_FORMATS = (
    ImageFormat(idx.find_files, idx.read_split),
    ImageFormat(cifar.find_files, cifar.read_split),
)
FORMATS = (*RAW_FORMATS, ImageFormat(_find_parquet_files, _read_parquet_split))


def find_folder(path: Path, formats: tuple[ImageFormat, ...] = FORMATS) -> ImageFolder | None:
    """Find the training images in ``path`` or in one of ``SUBFOLDERS``; None if there are none.

    Raises:
        ConfigError: There are several data sets, the files are incomplete, or a folder is
            unreadable.
    """
    for folders in ([path], [path / name for name in SUBFOLDERS]):
        candidates = [ImageFolder(one, kind) for one in folders if one.is_dir() for kind in formats]
        try:
            found = [candidate for candidate in candidates if candidate.list_files("train")]
        except OSError as error:
            raise ConfigError(f"{error.filename}: cannot be listed ({error.strerror}).") from None
        if len(found) > 1:
            examples = " and ".join(str(one.list_files("train")[0]) for one in found)
            raise ConfigError(
                f"{path}: holds several image data sets ({examples}). Name a folder with only one."
            )
        if found:
            return found[0]
    return None


def resolve_source(source: str) -> str:
    """Return the folder that a name stands for; any other source is already a path.

    A downloaded copy comes before a system package, so that installing the package later does not
    change the files of an existing run.
    """
    if source not in NAMES:
        return source
    cached = f"{CACHE}/{source}"
    system = SYSTEM_FOLDERS.get(source)
    if system is not None and system.is_dir() and not Path(cached).expanduser().exists():
        return str(system)
    return cached


def list_files(path: Path) -> list[Path]:
    """Return the files that ``load_images`` reads from a folder."""
    folder = find_folder(path)
    return [file for split in SPLITS for file in folder.list_files(split)] if folder else []


ImageData = Annotated[str, Reads(place=resolve_source, files=list_files)]


def load_images(source: str) -> tuple[Images, Images]:
    """Load the training and the test split of an image data set.

    Args:
        source: "mnist", "fashion-mnist", "cifar-10", or a folder. A name is downloaded once from
            the Hugging Face hub, unless Debian's package of it is installed.

    Raises:
        ConfigError: The data cannot be found or read, or the splits do not belong together.
    """
    path = Path(resolve_source(source)).expanduser()
    if source in NAMES and not path.exists():
        try:
            hub.fetch_splits(hub.KNOWN[source].source, SPLITS, path)
        except ConfigError as error:
            package = " install dataset-fashion-mnist, or" if source in SYSTEM_FOLDERS else ""
            raise ConfigError(f"{error}. Without a network,{package} pass {ACCEPTED}.") from None
    folder = find_folder(path)
    if folder is None:
        if path.exists():
            problem = "has no training images" if path.is_dir() else "is a file, not a folder"
        else:
            hint = suggest_name(source, NAMES) if path.name == source else ""
            problem = f"is neither an image data set nor a folder{hint}"
        raise ConfigError(f'data "{source}" {problem}\nUse {", ".join(NAMES)}, or {ACCEPTED}.')
    train, test = (folder.read_split(split) for split in SPLITS)
    advice = "Use both splits of the same data set."
    if train.pixels.shape[1:] != test.pixels.shape[1:]:
        raise ConfigError(
            f"{folder.path}: training images have the shape {list(train.pixels.shape[1:])} but "
            f"test images {list(test.pixels.shape[1:])}. {advice}"
        )
    if test.labels.max() > train.labels.max():
        raise ConfigError(
            f"{folder.path}: the test split has the label {test.labels.max()}, but the training "
            f"labels end at {train.labels.max()}. {advice}"
        )
    return train, test
