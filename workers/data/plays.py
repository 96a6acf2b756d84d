"""LEAF's Shakespeare as running text. The hub stores it as overlapping windows of 80 characters."""

from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.workers.data import hub

NAME = "shakespeare"
# The download, and the copy of it in a deployment.
FOLDER_NAMES = (Path(hub.place(NAME)).name, f"{NAME}.dataset")


def locate(source: str) -> str:
    """Return the download's folder for "shakespeare", unless a file has that name."""
    return hub.place(source) if source == NAME and not Path(source).is_file() else source


def holds_plays(path: Path) -> bool:
    """Return whether ``path`` is the folder of the data set."""
    return path.name in FOLDER_NAMES and path.is_dir()


def list_files(path: Path) -> list[Path]:
    """Return the data set's files if ``path`` is its folder, and else ``path`` itself."""
    return sorted(path.glob("*.parquet")) if holds_plays(path) else [path]


def read_plays(folder: Path) -> bytes:
    """Return the text, with a line for each run of windows that continue one another.

    Raises:
        ConfigError: A file is damaged, or lacks the windows ``x`` or their next characters ``y``.
    """
    from pyarrow import ArrowException, parquet

    text = bytearray()
    expected = None  # the window that would continue the previous one
    for path in list_files(folder):
        try:
            with parquet.ParquetFile(path) as file:
                for rows in file.iter_batches(columns=["x", "y"]):
                    columns = rows.to_pydict()
                    for window, following in zip(columns["x"], columns["y"], strict=True):
                        if window != expected:
                            text += f"\n{window}".encode()
                        text += following.encode()
                        expected = window[1:] + following
        except (OSError, ArrowException, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(
                f"{path}: cannot be read as texts in the columns x and y ({error}). Remove its "
                "folder to download it again."
            ) from None
    return bytes(text[1:])
