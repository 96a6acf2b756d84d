"""Reader for LEAF's JSON files (Caldas et al. 2018, arXiv:1812.01097): samples grouped by user."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from offbeat.core.errors import ConfigError
from offbeat.core.text_files import read_text

USER = "user"  # the column name by which a partition refers to the users


class OfUser(msgspec.Struct):
    """One user's samples: vectors of numbers, or texts of equal length."""

    x: list[list[float] | str]
    y: list[int | float | str | list[int | float | str]]


class Leaf(msgspec.Struct):
    """The contents of one LEAF file."""

    users: list[str | int]
    num_samples: list[int | float]
    user_data: dict[str, OfUser]


def read_leaf(paths: Sequence[Path]) -> tuple[NDArray, NDArray, NDArray]:
    """Return the samples (``[N, f]`` numbers or ``[N]`` texts), labels and users of LEAF files.

    Raises:
        ConfigError: A file is not in LEAF's format, or its counts contradict its data.
    """
    x = list[NDArray]()
    y = list[object]()
    users = list[str]()
    for path in paths:
        try:
            file = msgspec.json.decode(read_text(path), type=Leaf)
            counts = dict(zip(map(str, file.users), file.num_samples, strict=False))
            if counts.keys() != file.user_data.keys():
                raise ValueError("users, num_samples and user_data list different users")
            for user, count in counts.items():
                data = file.user_data[user]
                if not len(data.x) == len(data.y) == count:
                    raise ValueError(f"{user} has {len(data.x)} x, {len(data.y)} y, not {count}")
                x += [np.array(data.x)] if count else []
                y += data.y
                users += [user] * len(data.y)
        except (ValueError, RecursionError) as error:  # msgspec's errors are ValueErrors
            raise ConfigError(f"{path}: not one of LEAF's files ({error})") from None
    try:
        samples = np.concatenate(x)
        labels = np.array(y)
        if samples.dtype.kind == "U":
            _check_texts(samples)
    except ValueError as error:
        raise ConfigError(
            f"{paths[0]}: this kind of LEAF file is not supported ({error})"
        ) from None
    return samples, labels, np.array(users)


def _check_texts(texts: NDArray) -> None:
    if np.strings.endswith(texts, ".jpg").all():
        raise ValueError("its x are names of images")
    if np.ptp(np.strings.str_len(texts)):
        raise ValueError("its x are texts of several lengths")


def one_hot(texts: NDArray) -> csr_array:
    """One-hot encode N texts of equal length as ``[N, length * C]``, for their C characters.

    >>> one_hot(np.array(["ab", "bb"])).toarray().astype(int).tolist()
    [[1, 0, 0, 1], [0, 1, 0, 1]]
    """
    letters = texts.view(np.uint32).reshape(len(texts), -1)  # [N, length]
    occurs = np.bincount(letters.ravel()) > 0
    (count, length) = letters.shape
    alphabet_size = int(occurs.sum())
    indices = np.arange(length) * alphabet_size + (occurs.cumsum() - 1)[letters]
    starts = np.arange(count + 1) * length
    values = np.ones(indices.size, np.float32)
    return csr_array((values, indices.ravel(), starts), shape=(count, length * alphabet_size))
