"""Splits a CSV or parquet table into features, labels and the column that partitions it."""

import io
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from offbeat.core.errors import ConfigError, suggest_name
from offbeat.core.input_rules import is_legacy
from offbeat.core.logs import log
from offbeat.core.names import list_names, normalize_name
from offbeat.core.tables import REMARKS
from offbeat.workers.data.csv_files import read_frame

if TYPE_CHECKING:
    import pandas as pd


Columns = tuple[NDArray, NDArray, NDArray | None]  # features, labels, the partition column


def read_csv(
    path: Path, separators: tuple[str, ...], target: str | None, column: str | None
) -> Columns:
    """Return the features, labels and partition column of a text table with a header.

    Args:
        path: The file.
        separators: The characters that may separate its columns.
        target: The name of the label column.
        column: The name of the column that partitions the rows, if any. All others are features.

    Raises:
        ConfigError: A column is missing, a value is missing, or a feature is not a number.
    """
    target, column = (name and normalize_name(name) for name in (target, column))
    frame = read_frame(path, separators, target)
    folded = {name.casefold(): name for name in frame}
    target, column = (
        name if not name or name in frame else folded.get(name.casefold(), name)
        for name in (target, column)
    )
    remarks = [
        name
        for name, values in frame.items()
        if REMARKS.fullmatch(name.casefold())
        and name not in (target, column)
        and (values.dtype.kind not in "biuf" or values.isna().all())
    ]
    _warn_unused(path, remarks, "remarks")
    return _split_columns(path, frame.drop(columns=remarks), target, column)


def read_parquet(
    paths: Sequence[Path], target: str | None, column: str | None, texts: bool = False
) -> Columns:
    """Return the features, the labels ``target`` and the partition ``column`` of parquet files.

    A column of images is the only feature. A column of lists of numbers is joined with the numeric
    columns. Columns that are left out are named in a warning, unless ``texts`` is set: then it is
    a known data set, whose features may be one column of texts, which are returned as they are.
    """
    import pandas

    try:
        frame = pandas.concat([pandas.read_parquet(path) for path in paths])
    except (OSError, ValueError) as error:  # pyarrow's errors derive from these
        raise ConfigError(f"{paths[0]}: cannot be read: {error}") from None
    # pandas turns the columns that were its index into an index again.
    indexed = [name for name in frame.index.names if name is not None and name not in frame]
    if wanted := [name for name in indexed if name in (target, column)]:
        frame = frame.reset_index(wanted)
    _warn_unused(paths[0], [name for name in indexed if name not in wanted], "the table's index")
    return _split_columns(paths[0], frame.reset_index(drop=True), target, column, texts)


def _warn_unused(path: Path, names: Sequence[str], reason: str) -> None:
    if names:
        log.warning("%s: not used as features: %s (%s).", path, list_names(names), reason)


def _split_columns(
    path: Path, frame: "pd.DataFrame", target: str | None, column: str | None, texts: bool = False
) -> Columns:
    """Return the features (all other columns, which must be numbers), ``target``, ``column``."""
    header = list(frame)
    _check_header(path, header, target, column)
    if frame.empty:
        raise ConfigError(f"{path}: has no rows below its header")
    missing = frame.isna().to_numpy()
    if missing.any():
        row, at = np.argwhere(missing)[0]
        raise ConfigError(
            f'{path}: row {row + 1}, column "{header[at]}": there is no value '
            f"({int(missing.any(axis=1).sum())} such rows); remove or fill them. Empty cells and "
            "NA, N/A, NaN and null count as missing."
        )
    labels = _to_array(frame[target])
    by = None if column is None else _to_array(frame[column])
    frame = frame.drop(columns={target, column} - {None})
    if wide := [name for name in frame if isinstance(frame[name].iloc[0], dict | np.ndarray)]:
        if len(wide) > 1:
            raise ConfigError(f"{path}: {' and '.join(wide)} both hold arrays; leave one")
        arrays = _stack_cells(path, frame[wide[0]])
        known = texts or is_legacy()
        return arrays if known else _join_columns(path, frame, wide[0], arrays), labels, by
    if texts:
        return _to_array(frame.iloc[:, 0]), labels, by
    for name, values in frame.items():
        if values.dtype.kind not in "biuf":
            _refuse_text(path, name, values)
    return frame.to_numpy(float), labels, by


def _join_columns(path: Path, frame: "pd.DataFrame", wide: str, arrays: NDArray) -> NDArray:
    """Return ``arrays``, of the column ``wide``, with the numeric columns in the table's order."""
    others = [name for name in frame if name != wide]
    if isinstance(frame[wide].iloc[0], dict):
        _warn_unused(path, others, f'the images in "{wide}" are the features')
        return arrays
    numeric = [name for name in others if frame[name].dtype.kind in "biuf"]
    _warn_unused(path, [name for name in others if name not in numeric], "not numbers")
    if not numeric or arrays.dtype.kind not in "biuf":
        return arrays
    used = (name for name in frame if name == wide or name in numeric)
    return np.column_stack(
        [arrays if name == wide else frame[name].to_numpy(float) for name in used]
    )


def _to_array(column: "pd.Series") -> NDArray:
    """Return a column as numbers or strings. A list of one value counts as that value."""
    if not is_legacy() and all(isinstance(cell, np.ndarray) and len(cell) == 1 for cell in column):
        return np.array([cell.tolist()[0] for cell in column])
    return np.array((column if column.dtype.kind in "biuf" else column.astype(str)).tolist())


def _refuse_text(path: Path, name: str, values: "pd.Series") -> None:
    cells = (str(value).replace(",", ".", 1) for value in values)  # a decimal comma is allowed
    row = next((row for row, cell in enumerate(cells) if not is_number(cell)), 0)
    raise ConfigError(
        f'{path}: column "{name}" is text ("{values.iloc[row]}" in row {row + 1}), and features '
        "must be numbers; make a column of 0 and 1 for each of its values, or leave it out"
    )


def _stack_cells(path: Path, column: "pd.Series") -> NDArray:
    """Return a column of lists of numbers, or of encoded images, as an array ``[N, f]``."""
    pictures = isinstance(column.iloc[0], dict)
    rows = map(_decode_image, column) if pictures else (np.array(one.tolist()) for one in column)
    try:
        return np.stack([row.ravel() for row in rows])
    except (KeyError, OSError, ValueError) as error:  # Pillow's errors derive from these
        raise ConfigError(f'{path}: column "{column.name}" cannot be read: {error}') from None


def _decode_image(picture: dict[str, bytes]) -> NDArray:
    from PIL import Image

    image = Image.open(io.BytesIO(picture["bytes"]))
    if image.mode not in ("L", "RGB"):
        raise ValueError(f"an image is {image.mode}, neither grey nor RGB")
    return np.asarray(image)


def is_number(text: str) -> bool:
    """Return whether ``float`` can parse ``text``.

    >>> is_number("4e1"), is_number("4,5")
    (True, False)
    """
    try:
        float(text)
    except ValueError:
        return False
    return True


def _check_header(path: Path, header: list[str], target: str | None, column: str | None) -> None:
    """Raise ConfigError if the header has empty or repeated names, or lacks a requested one."""
    is_numbered = header == [str(at) for at in range(len(header))]  # as pandas names columns
    if all(map(is_number, header)) and not is_numbered:
        raise ConfigError(f"{path}: its first line has numbers; a header with names is needed")
    if "" in header:
        raise ConfigError(
            f"{path}: column {header.index('') + 1} has no name; remove it where it only counts "
            "the rows (pandas writes none with index=False)"
        )
    if twice := [name for name in header if header.count(name) > 1]:
        raise ConfigError(f'{path}: two columns are called "{twice[0]}"')
    if target is None:
        raise ConfigError(
            f'{path}: which column is the label? Set target = "{header[-1]}", or '
            f"another one of {', '.join(header)}"
        )
    for name in (target, column):
        if name is not None and name not in header:
            raise ConfigError(f'{path}: no column is called "{name}"{suggest_name(name, header)}')
    if not set(header) - {target, column}:
        raise ConfigError(f'{path}: has no column besides "{target}"')
