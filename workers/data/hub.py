"""Downloads data sets from the Hugging Face hub as parquet files, and caches them."""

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

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.imports import import_optional

__all__ = ["Known", "fetch", "place"]

HUB = "hf:"
ENDPOINT = "https://huggingface.co"
CACHE = "~/.cache/offbeat/hf"
TIMEOUT_S = 30.0


class Known(NamedTuple):
    """A data set of the hub that has a short name."""

    source: str
    target: str
    """The label column."""
    user: str | None
    """The column that identifies a sample's user. A partition may also call it "user"."""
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
    """Return the cache folder of a data set of the hub; any other source is already a path.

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
    """Download ``hf:owner/name`` or ``hf:owner/name/subset/split``, unless it is cached.

    The subset may be omitted if there is only one, and the split defaults to "train". The hub
    offers
    public data sets as parquet, up to the first 5 GB. HF_ENDPOINT selects a mirror.

    Raises:
        ConfigError: The data set does not exist, needs a subset, or the hub is unreachable.
    """
    folder = Path(place(source)).expanduser()
    if folder.exists():
        return
    _download(source, {_parse_source(source)[3] or "train": ""}, folder)


def fetch_splits(source: str, splits: Sequence[str], folder: Path) -> None:
    """Download several splits of ``hf:owner/name`` into a new folder, as SPLIT-NUMBER.parquet.

    Raises:
        ConfigError: The hub is unreachable, or does not have the data set or one of the splits.
    """
    _download(source, {split: f"{split}-" for split in splits}, folder)


def _download(source: str, prefixes: Mapping[str, str], folder: Path) -> None:
    """Create ``folder`` atomically; ``prefixes`` maps each split to the start of its file names."""
    owner, name, subset, _ = _parse_source(source)
    import_optional("pyarrow", "data", source)  # fail before the download, not after
    address = os.environ.get("HF_ENDPOINT", ENDPOINT)
    try:
        with urlopen(
            f"{address}/api/datasets/{quote(f'{owner}/{name}')}/parquet", None, TIMEOUT_S
        ) as response:
            subsets = json.load(response)
        splits = _select(source, subsets, "subset", subset)
        urls = {
            f"{prefix}{number:04}.parquet": url
            for split, prefix in prefixes.items()
            for number, url in enumerate(_select(source, splits, "split", split))
        }
        folder.parent.mkdir(parents=True, exist_ok=True)
        staging = Path(mkdtemp(dir=folder.parent))
        try:
            for file_name, url in urls.items():
                with urlopen(url, None, TIMEOUT_S) as file:
                    (staging / file_name).write_bytes(file.read())
            staging.rename(folder)  # atomic
        except OSError:
            if not folder.exists():  # otherwise another process finished first
                raise
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    except (OSError, HTTPException, json.JSONDecodeError) as error:
        raise ConfigError(
            f"{source}: cannot be downloaded from {address} ({error}); download it on a machine "
            f"with a network, and copy the folder {folder}"
        ) from None


def _parse_source(source: str) -> tuple[str, str, str, str]:
    parts = source.removeprefix(HUB).split("/")
    if not 2 <= len(parts) <= 4 or not all(parts):
        raise ConfigError(f"{source}: write hf:owner/name, or hf:owner/name/subset/split")
    owner, name, subset, split = [*parts, "", ""][:4]
    return owner, name, subset, split


def _select(source: str, available: dict[str, Any], what: str, wanted: str) -> Any:
    if not wanted and len(available) == 1:
        return next(iter(available.values()))
    if wanted not in available:
        which = f'has no {what} "{wanted}"' if wanted else f"which {what}?"
        raise ConfigError(f"{source}: {which}{suggest_name(wanted, available)}")
    return available[wanted]
