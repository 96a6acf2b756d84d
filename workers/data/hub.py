"""Data sets of the Hugging Face hub: their parquet files, fetched once."""

import json
import os
import shutil
from collections.abc import Mapping, Sequence
from http.client import HTTPException
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple
from urllib.parse import quote
from urllib.request import urlopen

from offbeat.core.errors import ConfigError, extra, nearest

__all__ = ["Known", "fetch", "place"]

HUB = "hf:"
ENDPOINT = "https://huggingface.co"
CACHE = "~/.cache/offbeat/hf"
SILENT_S = 30.0


class Known(NamedTuple):
    """A data set with a name of its own."""

    source: str
    target: str
    """The column of its labels."""
    user: str | None
    """The column that says whose a sample is; a partition may call it "user", too."""
    about: str


KNOWN = {
    "mnist": Known("hf:ylecun/mnist", "label", None, "60,000 digits of 28x28 pixels"),
    "fashion-mnist": Known(
        "hf:zalando-datasets/fashion_mnist",
        "label",
        None,
        "60,000 pieces of clothing of 28x28 pixels, 10 classes",
    ),
    "cifar-10": Known(
        "hf:uoft-cs/cifar10", "label", None, "50,000 images of 32x32 pixels, 10 classes"
    ),
    "femnist": Known(
        "hf:flwrlabs/femnist",
        "character",
        "writer_id",
        "814,277 characters of 28x28 pixels, 62 classes, by their writers",
    ),
    "shakespeare": Known(
        "hf:flwrlabs/shakespeare",
        "y",
        "character_id",
        "the next character after 80 others, 4 million times, by the plays' roles",
    ),
}


def place(source: str) -> str:
    """The path that a text stands for: of what the hub has their folder in the cache.

    >>> place("hf:ylecun/mnist"), place("a.csv")
    ('~/.cache/offbeat/hf/ylecun--mnist', 'a.csv')
    >>> place("mnist")
    '~/.cache/offbeat/hf/ylecun--mnist'
    """
    source = KNOWN[source].source if source in KNOWN else source
    if not source.startswith(HUB):
        return source
    return f"{CACHE}/{source.removeprefix(HUB).replace('/', '--')}"


def fetch(source: str) -> None:
    """Put the files of ``hf:owner/name``, or ``hf:owner/name/subset/split``, in their place.

    A subset need not be named where there is one, and the split is "train" if none is.  The hub
    has public data as parquet, of large ones the first 5 GB; HF_ENDPOINT names a mirror.

    Raises:
        ConfigError: no such data, which subset is not said, or the hub does not answer.
    """
    folder = Path(place(source)).expanduser()
    if folder.exists():
        return
    _download(source, {_parts(source)[3] or "train": ""}, folder)


def fetch_splits(source: str, splits: Sequence[str], folder: Path) -> None:
    """Download several splits of ``hf:owner/name`` into a new folder, as SPLIT-NUMBER.parquet.

    Raises:
        ConfigError: The hub is unreachable, or does not have the data set or one of the splits.
    """
    _download(source, {split: f"{split}-" for split in splits}, folder)


def _download(source: str, prefixes: Mapping[str, str], folder: Path) -> None:
    """Create ``folder`` atomically; ``prefixes`` maps each split to the start of its file names."""
    owner, name, subset, _ = _parts(source)
    extra("pyarrow", "data", source)  # said before anything is fetched
    address = os.environ.get("HF_ENDPOINT", ENDPOINT)
    try:
        with urlopen(
            f"{address}/api/datasets/{quote(f'{owner}/{name}')}/parquet", None, SILENT_S
        ) as said:
            subsets = json.load(said)
        splits = _chosen(source, subsets, "subset", subset)
        urls = {
            f"{prefix}{number:04}.parquet": url
            for split, prefix in prefixes.items()
            for number, url in enumerate(_chosen(source, splits, "split", split))
        }
        folder.parent.mkdir(parents=True, exist_ok=True)
        fresh = Path(mkdtemp(dir=folder.parent))
        try:
            for file_name, url in urls.items():
                with urlopen(url, None, SILENT_S) as file:
                    (fresh / file_name).write_bytes(file.read())
            fresh.rename(folder)  # whole, or not there
        except OSError:
            if not folder.exists():  # else another process was quicker
                raise
        finally:
            shutil.rmtree(fresh, ignore_errors=True)
    except (OSError, HTTPException, json.JSONDecodeError) as error:
        raise ConfigError(
            f"{source}: {address} does not give it ({error}); fetch it where there is a network, "
            f"and bring the folder {folder}"
        ) from None


def _parts(source: str) -> tuple[str, str, str, str]:
    parts = source.removeprefix(HUB).split("/")
    if not 2 <= len(parts) <= 4 or not all(parts):
        raise ConfigError(f"{source}: write hf:owner/name, or hf:owner/name/subset/split")
    owner, name, subset, split = [*parts, "", ""][:4]
    return owner, name, subset, split


def _chosen(source: str, there: dict[str, Any], what: str, wanted: str) -> Any:
    if not wanted and len(there) == 1:
        return next(iter(there.values()))
    if wanted not in there:
        which = f'has no {what} "{wanted}"' if wanted else f"which {what}?"
        raise ConfigError(f"{source}: {which}{nearest(wanted, there)}")
    return there[wanted]
