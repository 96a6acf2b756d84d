"""CSV data sets as people and spreadsheets save them, read into a clean pandas frame."""

import csv
import io
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from offbeat.core.errors import ConfigError
from offbeat.core.imports import import_optional
from offbeat.core.input_rules import is_legacy
from offbeat.core.names import normalize_name
from offbeat.core.tables import MAX_TITLE_LINES, NUMBER, read_text

if TYPE_CHECKING:
    import pandas as pd

__all__: list[str] = []

# What pandas reads as missing, except "None", which is a common name of a class.
MISSING = (
    "",
    "NA",
    "N/A",
    "n/a",
    "<NA>",
    "#NA",
    "#N/A",
    "#N/A N/A",
    "NULL",
    "null",
    "NaN",
    "nan",
    "-NaN",
    "-nan",
    "1.#IND",
    "-1.#IND",
    "1.#QNAN",
    "-1.#QNAN",
)
DECIMAL_COMMA = r"[+-]?\d*,\d+(?:[eE][+-]?\d+)?"
THOUSANDS = r"[+-]?[1-9]\d{0,2},\d{3}"  # such as 1,234, whose comma is ambiguous
FLAGS = {"true": True, "false": False}


def read_frame(path: Path, separators: Sequence[str], target: str | None) -> "pd.DataFrame":
    """Read a table with a header. Each column becomes numbers, booleans or text.

    Titles above the header, empty rows and columns, and spaces around cells are left out. Missing
    values are NaN.

    Args:
        path: The file.
        separators: The characters that may separate its columns.
        target: The name of one column, by which the header is told from a title.
    """
    pandas = import_optional("pandas", "data", f"{path}")
    text = read_text(path).replace("\r\n", "\n").replace("\r", "\n")
    lines = text.split("\n", MAX_TITLE_LINES)[:MAX_TITLE_LINES]
    header_line = _find_header(lines, separators, target)
    used = [one for one in separators if len(_split(lines[header_line], one)) > 1]
    if len(used) > 1:
        marks = " and ".join(used).replace("\t", "tab")
        raise ConfigError(f"{path}: its header has both {marks}; keep one")
    separator = (used or separators)[0]
    # Blank the titles, and then the rows of empty cells. pandas skips blank lines but counts them,
    # so its error messages have the file's line numbers.
    text = "\n" * header_line + text.split("\n", header_line)[-1]
    text = re.sub(rf'(?m)^(?:[{separator} \t]|"")+$', "", text)

    def read(**options: object) -> "pd.DataFrame":
        return pandas.read_csv(
            io.StringIO(text),
            sep=separator,
            skipinitialspace=True,
            keep_default_na=False,
            **options,
        )

    try:
        header = read(header=None, nrows=1, dtype=str).iloc[0]
        with warnings.catch_warnings(action="error", category=pandas.errors.ParserWarning):
            frame = read(index_col=False, low_memory=False, na_values=MISSING)
    except pandas.errors.ParserWarning:
        raise ConfigError(f"{path}: its rows have more values than its header has names") from None
    except ValueError as error:  # pandas' errors derive from it
        raise ConfigError(f"{path}: cannot be read: {str(error).strip()}") from None
    names = [normalize_name(name) for name in header]
    filled = [at for at, name in enumerate(names) if name or frame.iloc[:, at].notna().any()]
    frame = frame.iloc[:, filled]
    frame.columns = pandas.Index([names[at] for at in filled])
    if not is_legacy():  # a run stored under the first input rules keeps pandas' own types
        _convert_text(path, frame, separator)
    return frame


def _split(line: str, separator: str) -> list[str]:
    try:
        return next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])
    except csv.Error:  # a field of more than 128 KB, which cannot be a column name
        return []


def _find_header(lines: Sequence[str], separators: Sequence[str], target: str | None) -> int:
    """Return the index of the line that names ``target``, else of the first with several cells.

    A row of data may contain ``target`` as a value. It is recognised by having a number, and as
    many cells as an earlier line, which is then the header.
    """
    first = None
    for at, line in enumerate(lines):
        if first is not None and lines[at - 1].count('"') % 2:
            break  # a quoted cell continues on this line
        for separator in separators:
            cells = [cell for cell in map(normalize_name, _split(line, separator)) if cell]
            if len(cells) < 2:
                continue
            first = at if first is None else first
            widths_above = (sum(map(bool, _split(above, separator))) for above in lines[:at])
            is_data = any(map(NUMBER.fullmatch, cells)) and len(cells) in widths_above
            if target in cells and not is_data:
                return at
    return first or 0


def _convert_text(path: Path, frame: "pd.DataFrame", separator: str) -> None:
    """Strip the text columns of ``frame``, and convert those that hold numbers or booleans.

    Raises:
        ConfigError: It is unclear whether the file's commas are decimal marks.
    """
    pandas = import_optional("pandas", "data", f"{path}")
    kinds = [dtype.kind for dtype in frame.dtypes]
    fractional = (frame.iloc[:, at].dropna() % 1 for at, kind in enumerate(kinds) if kind == "f")
    has_points = any(column.any() for column in fractional)
    commas: list[str] = []  # the numbers that were written with a comma
    text_columns = [at for at, kind in enumerate(kinds) if kind not in "biuf"]  # not bool or number
    for at in text_columns:
        cells = frame.iloc[:, at].dropna().astype(str).str.strip()
        cells = cells[~cells.isin(MISSING)]
        with_comma = cells.str.fullmatch(DECIMAL_COMMA)
        numeric = with_comma | cells.str.fullmatch(NUMBER.pattern)
        if (numeric | (cells == "None")).all() and numeric.any():
            commas += cells[with_comma].tolist()
            has_points |= cells.str.contains(".", regex=False).any()
            cells = pandas.to_numeric(cells[numeric].str.replace(",", "."))
        elif cells.str.lower().isin(FLAGS).all():
            cells = cells.str.lower().map(FLAGS)
        frame.isetitem(at, cells.reindex(frame.index))
    if commas and has_points:
        raise ConfigError(
            f'{path}: some numbers have a comma, as "{commas[0]}", and others a point. Use one '
            "decimal mark, and no thousands separators."
        )
    if commas and separator != ";" and all(re.fullmatch(THOUSANDS, cell) for cell in commas):
        raise ConfigError(
            f'{path}: the comma in "{commas[0]}" may be a decimal mark or a thousands separator. '
            "Write numbers with a decimal point and without separators."
        )
