"""Downloads data sets from the Hugging Face hub as parquet files, and caches them."""

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NamedTuple
from urllib.parse import quote

import msgspec

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.input_rules import is_lenient

HUB = "hf:"
ENDPOINT = "https://huggingface.co"
CACHE = "~/.cache/offbeat/hf"
TIMEOUT_S = 30.0
RETRIES = 5  # of each request
RETRY_S = 1.0  # the first pause, which doubles, unless the hub names one
RETRIED_STATUSES = (429, 500, 502, 503, 504)
PARQUET_MAGIC = b"PAR1"  # starts and ends every parquet file
PARTIAL = "partial-"  # the hub's prefix for a split that it has cut off; cached files keep it
PARTIAL_FILE = re.compile(rf"/{PARTIAL}[^/]+/\d+\.parquet")
NO_FILES = (
    "the hub lists no parquet files for it. It may still be converting them; try again later."
)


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
        "the next character after 80 others, 4 million times, by the plays' roles; for lm",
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

    The subset may be omitted if there is only one, and the split defaults to "train". Of some data
    sets the hub offers only the first 5 GB, which is refused. HF_ENDPOINT selects a mirror.
    HF_TOKEN, or the token of ``hf auth login``, opens private and gated data sets.

    Raises:
        ConfigError: The data set does not exist, needs a subset or a token, or the hub is
            unreachable.
    """
    folder = Path(place(source)).expanduser()
    if not folder.exists():
        _download(source, {_parse_source(source)[3] or "train": ""}, folder)
    if any(folder.glob(f"{PARTIAL}*")) and not is_lenient():
        raise ConfigError(
            f"{source}: the hub offers only the first 5 GB as parquet. Download all of the data "
            f'yourself and pass their folder, or pass "{folder}" to train on that part.'
        )


def fetch_splits(source: str, splits: Sequence[str], folder: Path) -> None:
    """Download several splits of ``hf:owner/name`` into a new folder, as SPLIT-NUMBER.parquet.

    Raises:
        ConfigError: The hub is unreachable, or does not have the data set or one of the splits.
    """
    _download(source, {split: f"{split}-" for split in splits}, folder)


def _download(source: str, prefixes: Mapping[str, str], folder: Path) -> None:
    """Create ``folder`` atomically; ``prefixes`` maps each split to the start of its file names."""
    owner, name, subset, _ = _parse_source(source)
    listing_url = f"{_get_endpoint()}/api/datasets/{quote(f'{owner}/{name}')}/parquet"
    listing, _ = _request(source, listing_url, folder, is_first=True)
    splits = _select(source, _parse_listing(source, listing), "subset", subset)
    urls = {prefix: _list_files(source, splits, split) for split, prefix in prefixes.items()}
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        staging = Path(mkdtemp(dir=folder.parent))
        try:
            for prefix, split_urls in urls.items():
                for number, url in enumerate(split_urls):
                    data, is_partial = _request(source, url, folder)
                    if not (data.startswith(PARQUET_MAGIC) and data.endswith(PARQUET_MAGIC)):
                        raise ConfigError(f"{source}: {url} is not a complete parquet file")
                    file_name = f"{prefix}{PARTIAL if is_partial else ''}{number:04}.parquet"
                    (staging / file_name).write_bytes(data)
            staging.rename(folder)  # atomic
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        if not folder.exists():  # otherwise another process finished first
            raise ConfigError(f"{source}: cannot be saved in {folder} ({error})") from None


def _get_endpoint() -> str:
    return os.environ.get("HF_ENDPOINT", ENDPOINT).rstrip("/")


def _request(source: str, url: str, folder: Path, is_first: bool = False) -> tuple[bytes, bool]:
    """Return the contents of ``url``, and whether it belongs to a split that is cut off.

    Rate limits and passing faults are waited out. If the first request cannot connect, there is
    probably no network, and it fails at once.
    """
    from huggingface_hub import constants, get_token
    from huggingface_hub.utils import http_backoff

    token = None
    is_hub = url.startswith((f"{_get_endpoint()}/", f"{ENDPOINT}/"))
    if is_hub and not constants.HF_HUB_DISABLE_IMPLICIT_TOKEN:
        token = get_token()
    options: dict[str, Any] = {"retry_on_exceptions": ()} if is_first else {}
    try:
        response = http_backoff(
            "GET",
            url,
            headers={"Authorization": f"Bearer {token}"} if token else {},
            timeout=TIMEOUT_S,
            max_retries=RETRIES,
            base_wait_time=RETRY_S,
            retry_on_status_codes=RETRIED_STATUSES,
            **options,
        )
    except Exception as error:  # the types depend on the HTTP library of this huggingface_hub
        reply = getattr(error, "response", None)
        if reply is None:
            raise ConfigError(
                f"{source}: cannot be downloaded from {_get_endpoint()} ({error}); download it on "
                f"a machine with a network, and copy the folder {folder}"
            ) from None
        response = reply
    if response.status_code != 200:
        raise ConfigError(f"{source}: {_describe_status(response.status_code, bool(token))}")
    visited = [url, *(str(step.url) for step in (*response.history, response))]
    return response.content, any(PARTIAL_FILE.search(address) for address in visited)


def _describe_status(status: int, has_token: bool) -> str:
    """Return the cause of an HTTP error, and its fix."""
    if status in (401, 403) and has_token:
        problem = "the token is invalid or has no access. Check HF_TOKEN, and accept any terms"
    elif status in (401, 403):
        problem = "it is private, gated or misspelt. Check the name, or set HF_TOKEN"
    elif status == 429:
        problem = "there were too many requests. Try again later, or set HF_TOKEN"
    elif status >= 500:
        problem = "it has a fault. Try again later"
    else:
        problem = "it has no such data set, or has not converted it to parquet. Check the name"
    return f"the hub at {_get_endpoint()} replied with HTTP {status}: {problem}."


def _parse_listing(source: str, text: bytes) -> dict[str, dict[str, list[str]]]:
    """Return the addresses of the files by subset and split."""
    try:
        listing = msgspec.json.decode(text, type=dict[str, dict[str, list[str]]])
    except msgspec.MsgspecError as error:
        raise ConfigError(
            f"{source}: {_get_endpoint()} did not return a list of files ({error}). Check "
            "HF_ENDPOINT and any proxy."
        ) from None
    if not listing:
        raise ConfigError(f"{source}: {NO_FILES}")
    return listing


def _list_files(source: str, splits: dict[str, list[str]], split: str) -> list[str]:
    if split not in splits and PARTIAL + split in splits:
        split = PARTIAL + split
    urls: list[str] = _select(source, splits, "split", split)
    if not urls:
        raise ConfigError(f"{source}: {NO_FILES}")
    return urls


def _parse_source(source: str) -> tuple[str, str, str, str]:
    parts = source.removeprefix(HUB).split("/")
    if not 2 <= len(parts) <= 4 or not all(parts):
        raise ConfigError(f"{source}: write hf:owner/name, or hf:owner/name/subset/split")
    owner, name, subset, split = [*parts, "", ""][:4]
    return owner, name, subset, split


def _select[Choice](source: str, available: dict[str, Choice], what: str, wanted: str) -> Choice:
    if not wanted and len(available) == 1:
        return next(iter(available.values()))
    if wanted not in available:
        which = f'has no {what} "{wanted}"' if wanted else f"which {what}?"
        raise ConfigError(f"{source}: {which}{suggest_name(wanted, available)}")
    return available[wanted]
