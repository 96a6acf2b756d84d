"""LEAF's JSON files (Caldas et al. 2018, arXiv:1812.01097), which keep samples by their users."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from offbeat.core.errors import ConfigError
from offbeat.core.tables import read_utf8

__all__ = ["Leaf", "OfUser", "one_hot", "read_leaf"]

USER = "user"  # what a partition calls the column


class OfUser(msgspec.Struct):
    """A user's samples: numbers, or text of one length."""

    x: list[list[float] | str]
    y: list[int | float | str | list[int | float | str]]


class Leaf(msgspec.Struct):
    """A file."""

    users: list[str | int]
    num_samples: list[int | float]
    user_data: dict[str, OfUser]


def read_leaf(paths: Sequence[Path]) -> tuple[NDArray, NDArray, NDArray]:
    """Samples ``x [N, f]``, or texts ``[N]``, their labels ``[N]`` and their users ``[N]``.

    Raises:
        ConfigError: a file is none of LEAF's, or says two things of one user.
    """
    x = list[NDArray]()
    y = list[object]()
    users = list[str]()
    for path in paths:
        try:
            file = msgspec.json.decode(read_utf8(path), type=Leaf)
            counts = dict(zip(map(str, file.users), file.num_samples, strict=False))
            if counts.keys() != file.user_data.keys():
                raise ValueError("users, num_samples and user_data are not of the same")
            for user, count in counts.items():
                mine = file.user_data[user]
                if not len(mine.x) == len(mine.y) == count:
                    raise ValueError(f"{user} has {len(mine.x)} x, {len(mine.y)} y, not {count}")
                x += [np.array(mine.x)] if count else []
                y += mine.y
                users += [user] * len(mine.y)
        except ValueError as error:  # msgspec's are
            raise ConfigError(f"{path}: not one of LEAF's files ({error})") from None
    try:
        samples = np.concatenate(x)
        labels = np.array(y)
        if samples.dtype.kind == "U":
            _check_texts(samples)
    except ValueError as error:
        raise ConfigError(f"{paths[0]}: not one of LEAF's files that are read ({error})") from None
    return samples, labels, np.array(users)


def _check_texts(texts: NDArray) -> None:
    if np.strings.endswith(texts, ".jpg").all():
        raise ValueError("its x are names of images")
    if np.ptp(np.strings.str_len(texts)):
        raise ValueError("its x are texts of several lengths")


def one_hot(texts: NDArray) -> csr_array:
    """``[N, length * C]`` of texts ``[N]`` of one length, C the characters that are in them.

    >>> one_hot(np.array(["ab", "bb"])).toarray().astype(int).tolist()
    [[1, 0, 0, 1], [0, 1, 0, 1]]
    """
    letters = texts.view(np.uint32).reshape(len(texts), -1)  # [N, length]
    there = np.bincount(letters.ravel()) > 0
    (count, length) = letters.shape
    c = int(there.sum())
    indices = np.arange(length) * c + (there.cumsum() - 1)[letters]
    starts = np.arange(count + 1) * length
    values = np.ones(indices.size, np.float32)
    return csr_array((values, indices.ravel(), starts), shape=(count, length * c))
