"""CSV data sets: ``core.tables`` finds their layout, and pandas parses their many cells."""

import io
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from offbeat.core.errors import ConfigError
from offbeat.core.input_rules import is_legacy, is_lenient, refuses_ambiguity
from offbeat.core.quotes import check_quotes
from offbeat.core.tables import (
    DECIMAL_COMMA,
    NUMBER,
    SUMMARY,
    Header,
    check_decimal_commas,
    find_header,
    is_index,
)
from offbeat.core.text_files import read_text

if TYPE_CHECKING:
    import pandas as pd


# What pandas reads as missing, except "None", which is a common name of a class.
MISSING = (
    *("", "NA", "N/A", "n/a", "<NA>", "#NA", "#N/A", "#N/A N/A", "NULL", "null"),
    *("NaN", "nan", "-NaN", "-nan", "1.#IND", "-1.#IND", "1.#QNAN", "-1.#QNAN"),
)
SAVED_INDEX = re.compile(
    r"Unnamed: \d+(\.\d+)*", re.IGNORECASE
)  # what pandas calls a nameless column
FLAGS = {"true": True, "false": False}


def read_frame(path: Path, separators: Sequence[str], target: str | None) -> "pd.DataFrame":
    """Read a table with a header. Each column becomes numbers, booleans or text.

    Titles above the header, empty rows and columns, an index without a name, and spaces around
    cells are left out. Missing values are NaN.

    Args:
        path: The file.
        separators: The characters that may separate its columns.
        target: The name of one column, by which the header is told from a title.
    """
    import pandas

    text = read_text(path)
    line, separator, names = _locate_header(path, text, separators, target)
    check_quotes(path, text, separator, line)
    # Blank the titles, and then the rows of empty cells. pandas skips blank lines but counts them,
    # so its error messages have the file's line numbers.
    text = "\n" * (line - 1) + text.split("\n", line - 1)[-1]
    text = re.sub(rf'(?m)^(?:[{separator} \t]|"")+$', "", text)
    try:
        with warnings.catch_warnings(action="error", category=pandas.errors.ParserWarning):
            frame = pandas.read_csv(
                io.StringIO(text),
                sep=separator,
                skipinitialspace=True,
                index_col=False,
                low_memory=False,
                keep_default_na=False,
                na_values=MISSING,
            )
    except pandas.errors.ParserWarning:
        raise ConfigError(f"{path}: its rows have more values than its header has names") from None
    except ValueError as error:  # pandas' errors derive from it
        raise ConfigError(f"{path}: cannot be read: {str(error).strip()}") from None
    if not is_lenient():
        _check_last_row(path, frame)
    kept = _list_data_columns(frame, names, target)
    frame = frame.iloc[:, kept]
    frame.columns = pandas.Index([names[at] for at in kept])
    if is_lenient() and refuses_ambiguity():
        _check_last_row(path, frame.iloc[:, :1])
    if not is_legacy():  # a run stored under the first input rules keeps pandas' own types
        _convert_text(path, frame, separator)
    return frame


def _list_data_columns(frame: "pd.DataFrame", names: list[str], target: str | None) -> list[int]:
    """Return the places of all columns but empty ones and indices, unless they have a name."""

    def is_saved_index(name: str) -> bool:
        is_target = name.casefold() == str(target).casefold()
        return bool(SAVED_INDEX.fullmatch(name)) and not (is_target or is_lenient())

    def has_data(at: int) -> bool:
        cells = frame.iloc[:, at]
        if not is_saved_index(names[at]):
            return bool(names[at] or cells.notna().any())
        # The index of joined tables repeats its numbers.
        return bool(cells.notna().any()) and not cells.astype(str).str.isdecimal().all()

    kept = list(filter(has_data, range(len(names))))
    if kept and not names[kept[0]] and is_index([str(cell) for cell in frame.iloc[:, kept[0]]]):
        del kept[0]
    return kept


def _check_last_row(path: Path, frame: "pd.DataFrame") -> None:
    """Refuse a last row with a word such as "Total" that no other row has in that column."""
    for _, cells in frame.select_dtypes(exclude="number").items():
        word = str(cells.iloc[-1]).strip() if len(cells) else ""
        if SUMMARY.fullmatch(word) and (cells.astype(str).str.strip() == word).sum() == 1:
            raise ConfigError(f'{path}: its row "{word}" summarises the others. Remove it.')


def _locate_header(path: Path, text: str, separators: Sequence[str], target: str | None) -> Header:
    """Return the row that names ``target``, else the first with several cells, else the first."""

    def has_several_cells(row: Header, above: list[list[str]]) -> bool:
        return sum(map(bool, row.cells)) > 1

    def names_target(row: Header, above: list[list[str]]) -> bool:
        # A row of data may have it as a value. That has a number, and is as wide as its header.
        is_like_above = sum(map(bool, row.cells)) in (sum(map(bool, cells)) for cells in above)
        is_data = is_like_above and any(map(NUMBER.fullmatch, row.cells))
        is_named = str(target).casefold() in map(str.casefold, row.cells)
        return is_named and has_several_cells(row, above) and not is_data

    found = (
        find_header(text, separators, names_target)
        or find_header(text, separators, has_several_cells)
        or find_header(text, separators[:1], lambda row, above: True)
    )
    if not found:
        raise ConfigError(f"{path}: cannot be read: it has no header")
    if len(found) > 1:
        marks = " and ".join(header.delimiter for header in found).replace("\t", "tab")
        raise ConfigError(f"{path}: its header has both {marks}; keep one")
    return found[0]


def _convert_text(path: Path, frame: "pd.DataFrame", separator: str) -> None:
    """Strip the text columns of ``frame``, and convert those that hold numbers or booleans.

    Raises:
        ConfigError: It is unclear whether the file's commas are decimal marks.
    """
    import pandas

    kinds = [dtype.kind for dtype in frame.dtypes]
    fractional = (frame.iloc[:, at].dropna() % 1 for at, kind in enumerate(kinds) if kind == "f")
    has_points = any(column.any() for column in fractional)
    commas: list[str] = []  # the numbers that were written with a comma
    text_columns = [at for at, kind in enumerate(kinds) if kind not in "biuf"]  # not bool or number
    for at in text_columns:
        cells = frame.iloc[:, at].dropna().astype(str).str.strip()
        cells = cells[~cells.isin(MISSING)]
        with_comma = cells.str.fullmatch(DECIMAL_COMMA.pattern)
        numeric = with_comma | cells.str.fullmatch(NUMBER.pattern)
        if (numeric | (cells == "None")).all() and numeric.any():
            commas += cells[with_comma].tolist()
            has_points |= cells.str.contains(".", regex=False).any()
            cells = pandas.to_numeric(cells[numeric].str.replace(",", "."))
        elif cells.str.lower().isin(FLAGS).all():
            cells = cells.str.lower().map(FLAGS)
        frame.isetitem(at, cells.reindex(frame.index))
    check_decimal_commas(path, commas, has_points, separator)
