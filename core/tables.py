"""Reads text tables as people and spreadsheets save them.

``csv`` splits the cells. This module decides which delimiter it gets, which row is the header, and
what is a title, a comment or a remark. Anything ambiguous raises a ConfigError that names the line.
"""

import csv
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError
from offbeat.core.names import normalize_name
from offbeat.core.quotes import check_quotes
from offbeat.core.text_files import read_text

NUMBER = re.compile(r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
DECIMAL_COMMA = re.compile(r"[+-]?\d*,\d+(?:[eE][+-]?\d+)?", re.ASCII)
THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2},\d{3}")  # such as 1,234, whose comma is ambiguous
DELIMITERS = {";": "semicolon", "\t": "tab", ",": "comma"}  # besides these, spaces separate cells
DELIMITER_ADVICE = "use one delimiter between columns, and a decimal point in numbers"
# What a # means, by the first alternative that fits. In GPU #1 it is a part of the name.
HASH = re.compile(
    r"""(?P<quoted> (?<![^\s,;|]) "(?:[^"]++|"")*+" )
    | (?P<error> (?<![^\s,;]) \#(?:DIV/0!|N/A|NAME\?|NULL!|NUM!|REF!|VALUE!) (?=[,;\t]|$) )
    | ^[ \t]*+ [#%] .*
    | (?P<number> (?<![^\t\n,;]) [ ]*+ \d[\d.eE+ -]*+ ) (?<=[ ]) \# .*
    | (?P<unclear> (?<=[,;]) \#.* | (?<=[ \t]) \#(?:[^\W\d].*|[ ]\d+(?=[,;\t]|$)) )
    | (?<=[ \t]) \#(?!\d) .*""",
    re.MULTILINE | re.VERBOSE,
)
# The headings of columns that are ignored. Any other, such as "unit", might change the meaning.
REMARKS = re.compile(r"((my|extra)[ _])?(notes?|remarks?|comments?|description|memo)")
SUMMARY = re.compile(r"((grand )?total|sum|mean|average):?", re.IGNORECASE)  # in a last row
MAX_TITLE_LINES = 50  # above a header
MAX_DIGITS = 60  # of an integer

Roles = Mapping[str, Sequence[str]]  # the role of a column -> the headings that mean it


def parse_integer(word: str) -> int | None:
    """Parse an integer, also if it is written as 2.0 or 2.000e+00; return None otherwise.

    >>> parse_integer("2.000e+00"), parse_integer("2.5"), parse_integer("two")
    (2, None, None)
    """
    if len(word) > 2 * MAX_DIGITS or not NUMBER.fullmatch(word):
        return None
    digits, _, exponent = word.lower().partition("e")
    if len(digits) + abs(int(exponent or 0)) > MAX_DIGITS:
        return None
    number = Fraction(word)
    return int(number) if number.denominator == 1 else None


def parse_integers(words: Iterable[str]) -> list[int] | None:
    """Parse all words as integers; return None if one is not an integer."""
    numbers = [parse_integer(word) for word in words]
    present = [number for number in numbers if number is not None]
    return present if len(present) == len(numbers) else None


def is_index(cells: Sequence[str]) -> bool:
    """Return whether a column holds distinct whole numbers, as the index of pandas or R does."""
    return all(map(str.isdecimal, cells)) and len(set(cells)) == len(cells)


@dataclass
class Table:
    """The rows of a text table, all with the same number of cells.

    Args:
        path: The file, for error messages.
        delimiter: What separates the cells in the file.
        lines: The line number of each row in the file.
        rows: The cells of each row below the header, without quotes.
        header: The heading of each column, if there is a header; after ``named``, its role.
    """

    path: str
    delimiter: str
    lines: list[int]
    rows: list[list[str]]
    header: list[str] = field(default_factory=list)

    @property
    def columns(self) -> int:
        """The number of columns."""
        return len(self.rows[0] if self.rows else self.header)

    @property
    def has_names(self) -> bool:
        """Whether there is a header that does more than number the columns."""
        return any(word and not word.isdecimal() for word in self.header)

    def at(self, row: int) -> str:
        """Return the file, line number and start of a row, for an error message."""
        start = self.delimiter.join(self.rows[row])[:40].replace("\n", " ")
        return f'{self.path} line {self.lines[row]}: "{start}"'

    def column(self, role: str) -> list[str]:
        """Return the cells of the column that has this role."""
        place = self.header.index(role)
        return [row[place] for row in self.rows]

    def numbers(self, role: str) -> list[float]:
        """Return the column that has this role as finite numbers, or raise ConfigError."""
        for at, word in enumerate(words := self.column(role)):
            if not NUMBER.fullmatch(word) or math.isinf(float(word)):
                raise ConfigError(f'{self.at(at)}: its {role} "{word[:40]}" is not a number')
        return [float(word) for word in words]

    def split_header(self) -> "Table":
        """Return the table whose header is the first row of this one."""
        return replace(self, lines=self.lines[1:], rows=self.rows[1:], header=self.rows[0])

    def may_begin_with_column_numbers(self) -> bool:
        """Return whether the first row is 0,1,... above a column without whole numbers.

        That is the header that pandas writes for columns without names.
        """
        if self.header or len(self.rows) < 2 or self.rows[0] != _count_columns(self.columns):
            return False
        columns = zip(*self.rows[1:], strict=True)
        return any(not any(map(str.isdecimal, column)) for column in columns)

    def named(self, roles: Roles, expected: str, *orders: Sequence[str]) -> "Table":
        """Return the table with a role for each column, taken from its heading or its place.

        Args:
            roles: The possible columns.
            expected: The expected layout, as the end of an error message.
            orders: The roles of the columns if they have no names, for each possible width.

        Raises:
            ConfigError: A column is unknown or repeated, or no order has the table's width.
        """
        table = self
        if self.header[:1] == [""] and is_index([row[0] for row in self.rows]):
            table = replace(self, header=self.header[1:], rows=[row[1:] for row in self.rows])
        if table.header in ([], _count_columns(table.columns)):
            where = table.at(0) if table.rows else f"{self.path}:"
            order = next((order for order in orders if len(order) == table.columns), None)
            if order is None:
                raise ConfigError(f"{where} has {table.columns} columns and no header; {expected}")
            if table.may_begin_with_column_numbers() and input_rules.refuses_ambiguity():
                raise ConfigError(
                    f"{where} may be a header or data; write {self.delimiter.join(order)} in its "
                    "place, or above it"
                )
            return replace(table, header=list(order))
        known = {name: role for role, names in roles.items() for name in names}
        header: list[str] = []
        for word in map(str.casefold, table.header):
            if word not in known:
                raise ConfigError(
                    f'{self.path}: unknown column "{word}"; {expected}. A column is ignored if you '
                    'call it "notes".'
                )
            if known[word] in header:
                raise ConfigError(f"{self.path}: two columns are the {known[word]}; {expected}")
            header.append(known[word])
        return replace(table, header=header)


class Header(NamedTuple):
    """Where a table's header is, counting lines from 1, and how it is split."""

    line: int
    delimiter: str
    cells: list[str]


def split_rows(
    lines: Iterable[str], delimiter: str, first: int = 1
) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the cells of each row that is not empty; may raise csv.Error."""
    tab = " " if delimiter == " " else "\t"
    ended = (line.replace("\t", tab) + "\n" for line in lines)
    reader = csv.reader(ended, delimiter=delimiter, skipinitialspace=True)
    number = first
    for row in reader:
        cells = [normalize_name(cell.strip()) for cell in row]
        if any(cells):
            yield number, [c[1:-1] if len(c) > 1 and c[0] == c[-1] == "'" else c for c in cells]
        number = first + reader.line_num


def find_header(
    text: str, delimiters: Iterable[str], is_header: Callable[[Header, list[list[str]]], bool]
) -> list[Header]:
    """Return the first row that ``is_header`` accepts, for each delimiter with which it does.

    ``is_header`` also receives the rows above the candidate, which would be titles.
    """
    lines = text.split("\n", MAX_TITLE_LINES)[:MAX_TITLE_LINES]
    found = []
    for delimiter in delimiters:
        above: list[list[str]] = []
        with suppress(csv.Error):  # a cell of more than 128 KB, so this is not the delimiter
            for line, cells in split_rows(lines, delimiter):
                if is_header(candidate := Header(line, delimiter, cells), above):
                    found.append(candidate)
                    break
                above.append(cells)
    return [header for header in found if header.line == min(found).line]


def find_named_header(text: str, roles: Roles, sole: str = "") -> Header | None:
    """Return the first row that has at least two of the headings in ``roles``, if there is one.

    If a table needs only the column ``sole``, then its heading beside any other is enough.
    """
    known = {name for names in roles.values() for name in names}

    def has_sole_heading(row: Header, above: list[list[str]]) -> bool:
        words = [word for word in map(str.casefold, row.cells) if word]
        others = [word for word in words if word not in roles[sole]]
        is_sentence = row.delimiter == " " and not all(map(REMARKS.fullmatch, others))
        return 0 < len(others) < len(words) and not is_sentence

    def is_header(row: Header, above: list[list[str]]) -> bool:
        words = [word for word in map(str.casefold, row.cells) if word]
        names = known.intersection(words)
        has_others = any(word not in known and not REMARKS.fullmatch(word) for word in words)
        if len(names) < 2 or (has_others and row.delimiter == " "):  # "links from here to there"
            return False
        if max(map(len, names)) > 1:
            return True
        # Nodes may be called "u" and "v" too.
        rows = split_rows(text.split("\n"), row.delimiter)
        cells = (cell.casefold() for line, cells in rows if line != row.line for cell in cells)
        return names.isdisjoint(cells) and all(sum(map(bool, c)) != len(words) for c in above)

    delimiters = [*DELIMITERS, "|", " "]
    found = find_header(text, delimiters, is_header)
    if sole and not found:
        found = find_header(text, delimiters, has_sole_heading)
    return next(iter(found), None)


def read_table(path: str | Path, roles: Roles, text: str | None = None, sole: str = "") -> Table:
    """Read a table whose cells are separated by semicolons, tabs, commas or spaces.

    Comments, titles above a header, empty rows and columns, and columns of remarks are left out.
    Decimal commas become points.

    Args:
        path: The file.
        roles: The headings by which a header is recognised.
        text: The file's text, if it has been read already.
        sole: The role of a column that is enough for a table, if there is one.

    Raises:
        ConfigError: The file cannot be read, or its lines differ in delimiter or width.
    """
    original = read_text(path) if text is None else text
    text = remove_comments(path, original)
    header = find_named_header(text, roles, sole)
    lines = text.split("\n")
    first, delimiter = header[:2] if header else (1, _find_delimiter(path, lines))
    check_quotes(path, text, delimiter, first)
    try:
        *rows, (_, end) = split_rows([*lines[first - 1 :], "END"], delimiter, first)
    except csv.Error as error:
        raise ConfigError(f"{path}: cannot be split into columns ({error})") from None
    if end != ["END"]:  # the last cell has swallowed it
        raise ConfigError(f'{path}: "{end[-1].splitlines()[0][:40]}" lacks its closing quote')
    table = Table(str(path), delimiter, [line for line, _ in rows], [cells for _, cells in rows])
    table = _keep_filled_cells(table, header.cells if header else [])
    _replace_decimal_commas(table)
    if header or _begins_with_header(table):
        return table.split_header()
    if table.rows:  # the last comment above the table may be its header, as NumPy writes it
        above = "\n".join(original.split("\n")[: table.lines[0] - 1]).strip()
        header = find_named_header(above.rpartition("\n")[2].lstrip("#% "), roles)
        if header and len(header.cells) == table.columns:
            table.header = header.cells
    return table


def remove_comments(path: str | Path, text: str) -> str:
    """Remove the lines that start with # or %, and the comments at the ends of lines."""
    if not input_rules.refuses_ambiguity():
        return re.sub(r"(?m)^[ \t]*%.*|(?<!\S)#.*", "", text)

    def remove(match: re.Match[str]) -> str:
        if match["error"] or match["unclear"]:
            line = text[text.rfind("\n", 0, match.start()) + 1 : match.end()]
            if match["error"] or any(delimiter in line for delimiter in DELIMITERS):
                number = text.count("\n", 0, match.start()) + 1
                problem = (
                    "has an error value of a spreadsheet; correct it"
                    if match["error"]
                    else "may have a comment or a name that begins with #; put quotes around "
                    "names, and comments on lines of their own"
                )
                raise ConfigError(f'{path} line {number}: "{line[:40]}" {problem}')
        return match["quoted"] or match["number"] or ""

    return HASH.sub(remove, text)


def check_decimal_commas(
    path: str | Path, commas: Sequence[str], has_points: bool, delimiter: str
) -> None:
    """Raise ConfigError unless the commas in the numbers ``commas`` are surely decimal marks."""
    if commas and has_points:
        raise ConfigError(
            f'{path}: some numbers have a comma, as "{commas[0]}", and others a point. Use one '
            "decimal mark, and no thousands separators."
        )
    if commas and delimiter != ";" and all(map(THOUSANDS.fullmatch, commas)):
        raise ConfigError(
            f'{path}: the comma in "{commas[0]}" may be a decimal mark or a thousands separator. '
            "Write numbers with a decimal point and without separators."
        )


def _count_columns(count: int) -> list[str]:
    return [str(place) for place in range(count)]


def _find_delimiter(path: str | Path, lines: list[str]) -> str:
    """Return the delimiter of a table without known headings; all its lines must have it."""
    bare = {
        number: re.sub(r'"[^"]*"', "x", line).strip(" ")
        for number, line in enumerate(lines, 1)
        if line.strip(' \t,;"')
    }
    for delimiter, name in DELIMITERS.items():
        lacking = [number for number, line in bare.items() if delimiter not in line]
        if len(lacking) == len(bare) or (lacking and delimiter == "\t"):  # a tab is also a space
            continue
        if lacking:
            raise ConfigError(
                f'{path} line {lacking[0]}: "{lines[lacking[0] - 1][:40]}" has no {name}, but '
                f"other lines do; {DELIMITER_ADVICE}, and a header below any title"
            )
        number, line = next(iter(bare.items()))
        words = [word for word in line.split() if "," in word]
        if delimiter == "," and " " in line and all(map(DECIMAL_COMMA.fullmatch, words)):
            raise ConfigError(
                f'{path} line {number}: "{words[0]}" may be one number or two; {DELIMITER_ADVICE}'
            )
        return delimiter
    return " "


def _keep_filled_cells(table: Table, headings: list[str]) -> Table:
    """Return the table without remarks and empty columns, and check that it is rectangular."""
    remarks = {at for at, word in enumerate(headings) if REMARKS.fullmatch(word.casefold())}
    places = {at for row in table.rows for at, cell in enumerate(row) if cell} - remarks
    if table.delimiter == " " and remarks and not any(headings[max(remarks) + 1 :]):
        places = {at for at in places if at < max(remarks)}  # the last remark has several words
    kept = replace(table, lines=[], rows=[])
    for line, row in zip(table.lines, table.rows, strict=True):
        if any(cells := [cell for at, cell in enumerate(row) if at in places]):
            kept.lines.append(line)
            kept.rows.append(cells)
            if len(cells) != kept.columns:
                raise ConfigError(
                    f"{kept.at(-1)} has {len(cells)} columns, and line {kept.lines[0]} has "
                    f"{kept.columns}"
                )
    return kept


def _begins_with_header(table: Table) -> bool:
    """Return whether the first row is a header, although it has no known headings."""
    if len(table.rows) < 2:
        return False
    first, *body = table.rows
    columns = list(zip(*body, strict=True))
    if first == ["", *_count_columns(len(first) - 1)]:  # of pandas, with its index
        return True
    if first == _count_columns(len(first)):  # without it
        is_text = [not any(map(NUMBER.fullmatch, column)) for column in columns]
        is_sure = sum(is_text) > 1 or (is_text[0] and not any("0" in row for row in body))
        return is_sure and input_rules.refuses_ambiguity()
    has_numbers_below = any(all(map(NUMBER.fullmatch, column)) for column in columns)
    return has_numbers_below and not any(map(NUMBER.fullmatch, first))


def _replace_decimal_commas(table: Table) -> None:
    commas = []
    has_points = False
    for at, row in enumerate(table.rows):
        for place, word in enumerate(row):
            if table.delimiter == "," and " " in word and all(map(NUMBER.fullmatch, word.split())):
                raise ConfigError(
                    f"{table.at(at)} has commas and spaces between numbers; {DELIMITER_ADVICE}"
                )
            if "," in word and DECIMAL_COMMA.fullmatch(word):
                commas.append(word)
                row[place] = word.replace(",", ".")
            elif "." in word and NUMBER.fullmatch(word):
                has_points = True
    check_decimal_commas(table.path, commas, has_points, table.delimiter)
