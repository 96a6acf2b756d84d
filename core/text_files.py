"""Opens the files that users provide, which may be compressed, and decodes their text."""

import bz2
import gzip
import io
import lzma
import math
import re
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

from offbeat.core.errors import ConfigError

DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {  # magic number -> how to open such a file
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
READ_ERRORS = (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error)  # what reading may raise
# In order of preference. An unrestricted guess takes a few accented names for Chinese.
ENCODINGS = ["utf_8", "utf_16", "cp1252"]


def get_suffix(path: str | Path) -> str:
    """Return a file's suffix in lower case, ignoring .gz, .bz2 and .xz.

    >>> get_suffix("a9a.T.bz2"), get_suffix("w.npy"), get_suffix("a.gz")
    ('.t', '.npy', '')
    """
    return Path(re.sub(r"\.(gz|bz2|xz)$", "", Path(path).name.lower())).suffix


def open_decompressed(path: str | Path) -> BinaryIO:
    """Open a file for reading bytes, decompressing it if its contents are gzip, bzip2 or xz."""
    path = Path(path).expanduser()
    with path.open("rb") as file:
        start = file.read(max(map(len, DECOMPRESSORS)))
    opener = next((o for magic, o in DECOMPRESSORS.items() if start.startswith(magic)), open)
    stream: BinaryIO = opener(path, "rb")
    return stream


def read_bytes(path: str | Path) -> bytes:
    """Return a file's decompressed contents; raises ConfigError if it cannot be read."""
    try:
        with open_decompressed(path) as file:
            return file.read()
    except READ_ERRORS as error:
        raise ConfigError(f"{path}: cannot be read ({error})") from None


def read_text(path: str | Path) -> str:
    """Return a file's text, from UTF-8, UTF-16 or Windows-1252. Every line ends with "\\n".

    Raises:
        ConfigError: The file cannot be read, or is not text.
    """
    from charset_normalizer import from_bytes

    matches = from_bytes(
        read_bytes(path), cp_isolation=ENCODINGS, threshold=math.inf, preemptive_behaviour=False
    )
    try:
        text = str(min(matches, key=lambda match: ENCODINGS.index(match.encoding)))
    except ValueError:
        raise ConfigError(f"{path}: cannot be read (unknown encoding; save it as UTF-8)") from None
    if "\0" in text:
        raise ConfigError(
            f"{path}: cannot be read (it is not text; if it is an archive, pass the file inside "
            "it, and if it is a workbook, save it as CSV)"
        )
    return text.replace("\r\n", "\n").replace("\r", "\n")


def open_utf8(path: str | Path) -> BinaryIO:
    """Open a text file as UTF-8. One that begins in ASCII is streamed, since it may be huge."""
    with open_decompressed(path) as file:
        is_plain = file.read(1).isascii()
    return open_decompressed(path) if is_plain else io.BytesIO(read_text(path).encode())
