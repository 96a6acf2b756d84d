"""Reading small text tables (edge lists, traces) as people and spreadsheets save them.

Handles compression, byte order marks, comments, optional headers, four delimiters and decimal
commas. Anything ambiguous raises a ConfigError that names the file and line.
"""

import bz2
import codecs
import csv
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from itertools import pairwise
from pathlib import Path
from typing import Any, BinaryIO

from offbeat.core.errors import ConfigError
from offbeat.core.input_rules import is_legacy
from offbeat.core.names import normalize_name

NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?", re.ASCII)
DECIMAL_COMMA = re.compile(
    r"[+-]?\d+,\d+([eE][+-]?\d+)?", re.ASCII
)  # a number with a decimal comma
QUOTED = re.compile(r'"[^"]*"')
ERROR_CELL = re.compile(r"\s*#(DIV/0!|N/A|NAME\?|NULL!|NUM!|REF!|VALUE!)[,;\t]")  # of a spreadsheet
COMMENT = re.compile(r"(^|\s)#.*")
DECOMPRESSORS: dict[bytes, Callable[..., Any]] = {  # magic number -> how to open such a file
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
READ_ERRORS = (OSError, EOFError, ValueError, lzma.LZMAError, zlib.error)  # what reading may raise
UTF16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
MAX_TITLE_LINES = 50  # above a header
EMPTY_ROW = re.compile(r'(?:[,;\s]|"")*')
DELIMITER_ADVICE = "use one delimiter between columns, and a decimal point in numbers"
# The headings of columns that are ignored. Any other, such as "unit", might change the meaning.
REMARKS = re.compile(
    r"((my|extra)[ _])?(notes?|remarks?|comments?|description|memo)", re.IGNORECASE
)
MAX_DIGITS = 60  # of an integer

Roles = Mapping[str, Sequence[str]]  # the role of a column -> the header names that mean it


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


def read_utf8(path: str | Path) -> bytes:
    """Return a text file's contents in UTF-8, without a byte order mark."""
    data = read_bytes(path)
    return read_text(path).encode() if data[:2] in UTF16 else data.removeprefix(codecs.BOM_UTF8)


def open_utf8(path: str | Path) -> BinaryIO:
    """Open what ``read_utf8`` returns; a file in UTF-8 is not read into memory."""
    with open_decompressed(path) as file:
        start = file.read(len(codecs.BOM_UTF8))
    if start[:2] in UTF16:
        return io.BytesIO(read_utf8(path))
    file = open_decompressed(path)
    file.read(len(start) if start == codecs.BOM_UTF8 else 0)
    return file


def read_text(path: str | Path) -> str:
    """Return a file's decompressed text, from UTF-8 or from UTF-16 with a byte order mark.

    Raises:
        ConfigError: The file cannot be read, or is not text.
    """
    data = read_bytes(path)
    try:
        text = data.decode("utf-16" if data[:2] in UTF16 else "utf-8-sig")
        if "\0" in text:
            raise ValueError("it is not text; if it is an archive, pass the file inside it")
        return text
    except ValueError as error:
        raise ConfigError(f"{path}: cannot be read ({error})") from None


def parse_integer(word: str) -> int | None:
    """Parse an integer, also if it is written as 2.0 or 2.000e+00; return None otherwise.

    >>> parse_integer("2.000e+00"), parse_integer("2.5"), parse_integer("two")
    (2, None, None)
    """
    if not NUMBER.fullmatch(word):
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


def natural_sort_key(name: str) -> list[tuple[int, int, str]]:
    """Return a sort key that orders digits by value, so that "w2" comes before "w10"."""
    parts = re.findall(r"\d+|\D+", name)
    return [(0, int(part), "") if part.isdecimal() else (1, 0, part) for part in parts]


@dataclass
class Table:
    """The rows of a text table, all with the same number of fields.

    Args:
        path: The file, for error messages.
        sign: The delimiter: tab, semicolon, comma or space.
        lines: The line number of each row in the file.
        rows: The fields of each row, without quotes.
        remarks: The comment lines above the first row, without their ``#`` or ``%``.
        header: The role of each column, once it is known.
    """

    path: str
    delimiter: str
    lines: list[int]
    rows: list[list[str]]
    remarks: list[str] = field(default_factory=list)
    header: list[str] = field(default_factory=list)

    @property
    def columns(self) -> int:
        """The number of columns."""
        return len(self.rows[0]) if self.rows else 0

    def at(self, row: int) -> str:
        """Return the file, line number and start of a row, for an error message."""
        return f'{self.path} line {self.lines[row]}: "{self.delimiter.join(self.rows[row])[:40]}"'

    def column(self, role: str) -> list[str]:
        """Return the fields of the column that has this role."""
        place = self.header.index(role)
        return [row[place] for row in self.rows]

    def numbers(self, role: str) -> list[float]:
        """Return the column that has this role as finite numbers, or raise ConfigError."""
        values = []
        for at, word in enumerate(self.column(role)):
            if not NUMBER.fullmatch(word) or not abs(number := float(word)) < float("inf"):
                raise ConfigError(f'{self.at(at)}: its {role} "{word[:40]}" is not a number')
            values.append(number)
        return values

    def named(self, roles: Roles, expected: str, *orders: Sequence[str]) -> "Table":
        """Return the table with a role for each column, taken from its header row or its width.

        Args:
            roles: The possible columns.
            taken: The expected layout, as the end of an error message.
            orders: The roles of the columns if there is no header, for each possible width.

        Raises:
            ConfigError: A column is unknown or repeated, or no order has the table's width.
        """
        words, body = self.titles(roles)
        if not words:
            for order in orders:
                if len(order) == self.columns:
                    return replace(self, header=list(order))
            where = self.at(0) if self.rows else f"{self.path}:"
            raise ConfigError(f"{where} has {self.columns} columns and no header; {expected}")
        known = {name: role for role, names in roles.items() for name in names}
        if words[0] == "" and body._is_index(0):
            known[""] = ""  # an index column, as pandas writes it
        header: list[str] = []
        for word in words:
            if word not in known:
                raise ConfigError(
                    f'{self.path}: unknown column "{word}"; {expected}. A column is ignored if you '
                    'call it "notes".'
                )
            if known[word] in header:
                raise ConfigError(f"{self.path}: two columns are the {known[word]}; {expected}")
            header.append(known[word])
        return replace(body, header=header)

    def titles(self, roles: Roles) -> tuple[list[str], "Table"]:
        """Return the header names in lower case (empty if there are none), and the rest of the
        table.

        The header is the first row if it has known names, or only words above a column of numbers.
        Otherwise it is the last comment above the table, if that has known names.
        """
        if not self.rows:
            return [], self
        known = {name for names in roles.values() for name in names}
        first = [word.casefold() for word in self.rows[0]]
        body = replace(self, lines=self.lines[1:], rows=self.rows[1:])
        used = {word.casefold() for row in body.rows for word in row}
        if {*first} - {""} <= known and not {*first} & used - {""}:
            return first, body
        has_no_numbers = not any(NUMBER.fullmatch(word) for word in first)
        columns = zip(*body.rows, strict=True)
        if has_no_numbers and any(
            all(NUMBER.fullmatch(word) for word in column) for column in columns
        ):
            return first, body
        for remark in self.remarks[-1:]:
            above = [word.casefold() for word in _split_fields(remark.strip(), self.delimiter)]
            if len(above) == self.columns and len({*above} & known) > 1:
                return above, self
        return [], self

    def _is_index(self, place: int) -> bool:
        """Return whether a column holds consecutive integers."""
        numbers = parse_integers(row[place] for row in self.rows)
        return numbers is not None and all(b - 1 == a for a, b in pairwise(numbers))


def read_table(path: str | Path, content: str | None = None, roles: Roles | None = None) -> Table:
    """Read a table whose fields are separated by tabs, semicolons, commas or spaces.

    Lines that start with ``#`` or ``%`` are comments, as is anything after a space and ``#``. With
    semicolons, numbers may have decimal commas. Empty rows and empty outer columns are dropped.

    Args:
        path: The file.
        content: Its text, if it has been read already.
        roles: If given, title lines above a header with these names are skipped, and so are its
            columns of remarks.

    Raises:
        ConfigError: The file cannot be read, or its lines differ in delimiter or field count.
    """
    lines: list[tuple[int, str]] = []
    remarks: list[str] = []
    text = read_text(path) if content is None else content
    for number, line in enumerate(text.splitlines(), 1):
        if ERROR_CELL.match(line) and not is_legacy():
            raise ConfigError(f'{path} line {number}: "{line[:40]}" begins with an error value.')
        if line.lstrip().startswith(("#", "%")):
            if lines and line.strip() == "#":
                raise ConfigError(
                    f'{path} line {number}: is "#" alone, which separates nodes from edges in '
                    "TGF; use a file with one table"
                )
            if not lines:
                remarks.append(line.lstrip().lstrip("#% "))
        elif not EMPTY_ROW.fullmatch(bare := COMMENT.sub("", line).strip(" \r\n")):
            lines.append((number, bare))
    if roles is not None and not is_legacy():
        lines = _drop_remarks(lines, roles)
        lines = lines[_count_titles([line for _, line in lines], roles) :]
    for number, line in lines:
        if re.search(r"[,;]#", QUOTED.sub("x", line)):
            raise ConfigError(
                f'{path} line {number}: "{line[:40]}" has a comment or a name that begins with #; '
                "put a space before comments, and quotes around names"
            )
    delimiter = _find_delimiter(str(path), lines)
    rows = [_split_fields(line, delimiter) for _, line in lines]
    rows = _drop_empty_columns(rows)
    table = Table(str(path), delimiter, [number for number, _ in lines], rows, remarks)
    for at, row in enumerate(rows):
        if len(row) != table.columns:
            raise ConfigError(
                f"{table.at(at)} has {len(row)} columns, and line {table.lines[0]} has "
                f"{table.columns}"
            )
    return _replace_decimal_commas(table)


def _drop_remarks(lines: list[tuple[int, str]], roles: Roles) -> list[tuple[int, str]]:
    """Return the numbered lines without the columns that their header calls notes or the like."""
    known = {name for names in roles.values() for name in names}
    for at, (_, line) in enumerate(lines[:MAX_TITLE_LINES]):
        delimiter = next((delimiter for delimiter in ";\t," if delimiter in line), " ")
        header = [word.casefold() for word in _split_fields(line, delimiter)]
        dropped = {place for place, word in enumerate(header) if REMARKS.fullmatch(word)}
        if not dropped or len(known.intersection(header)) < 2:
            continue
        ends_with_words = delimiter == " " and len(header) - 1 in dropped
        shortened = lines[:at]
        for number, text in lines[at:]:
            row = _split_fields(text, delimiter)[: len(header) if ends_with_words else None]
            cells = [cell for place, cell in enumerate(row) if place not in dropped]
            if any(cells):
                shortened.append((number, delimiter.join(map(_quote_field, cells))))
        return shortened
    return lines


def _quote_field(word: str) -> str:
    return '"' + word.replace('"', '""') + '"' if re.search(r'[\s,;#"]', word) else word


def _count_titles(lines: list[str], roles: Roles) -> int:
    """Return how many lines stand above the header; 0 if no line is surely a header."""
    known = {name for names in roles.values() for name in names}
    for at, line in enumerate(lines[:MAX_TITLE_LINES]):
        delimiter = next((delimiter for delimiter in ";\t," if delimiter in line), " ")
        words = {word.casefold() for word in _split_fields(line, delimiter)} - {""}
        if len(words) < 2 or not words <= known:
            continue
        others = (
            [_split_fields(other, delimiter) for other in lines[:at] + lines[at + 1 :]]
            if at
            else []
        )
        # Nodes may be called "u" and "v" too.
        recur = any(cell.casefold() in words for row in others for cell in row)
        like_rows = any(sum(map(bool, row)) == len(words) for row in others[:at])
        return 0 if recur or (like_rows and max(map(len, words)) == 1) else at
    return 0


def _drop_empty_columns(rows: list[list[str]]) -> list[list[str]]:
    """Remove the columns at either side in which no row has a value."""
    filled = {at for row in rows for at, cell in enumerate(row) if cell}
    return [row[min(filled) : max(filled) + 1] for row in rows] if filled else rows


def _find_delimiter(path: str, lines: list[tuple[int, str]]) -> str:
    """Return the delimiter of the lines; raises ConfigError if they use different ones."""
    bare = [QUOTED.sub("x", line) for _, line in lines]
    for delimiter, name in ((";", "semicolon"), ("\t", "tab"), (",", "comma")):
        has = [delimiter in line for line in bare]
        if not any(has) or (delimiter == "\t" and not all(has)):  # a tab also counts as a space
            continue
        if not all(has):
            number, line = lines[has.index(False)]
            raise ConfigError(
                f'{path} line {number}: "{line[:40]}" has no {name}, but other lines do; '
                f"{DELIMITER_ADVICE}"
            )
        words = [word for word in bare[0].split() if "," in word]
        if (
            delimiter == ","
            and len(bare[0].split()) > 1
            and all(map(DECIMAL_COMMA.fullmatch, words))
        ):
            raise ConfigError(
                f'{path} line {lines[0][0]}: "{words[0]}" may be one number or two; '
                f"{DELIMITER_ADVICE}"
            )
        return delimiter
    return " "


def _split_fields(line: str, delimiter: str) -> list[str]:
    if delimiter == " ":
        line = line.replace("\t", " ")
    try:
        (row,) = csv.reader([line], delimiter=delimiter, skipinitialspace=True)
    except csv.Error as error:
        raise ConfigError(f'"{line[:40]}" cannot be split into columns ({error})') from None
    words = [normalize_name(word.strip()) for word in row]
    return [w[1:-1] if len(w) > 1 and w[0] == w[-1] == "'" else w for w in words]


def _replace_decimal_commas(table: Table) -> Table:
    """Replace decimal commas by points; raises ConfigError where a comma is ambiguous."""
    commas = points = ""
    for at, row in enumerate(table.rows):
        for place, word in enumerate(row):
            if table.delimiter == "," and " " in word and all(map(NUMBER.fullmatch, word.split())):
                raise ConfigError(
                    f"{table.at(at)} has commas and spaces between numbers; {DELIMITER_ADVICE}"
                )
            if "," in word and DECIMAL_COMMA.fullmatch(word):
                commas = word
            elif "." in word and NUMBER.fullmatch(word):
                points = word
            if commas and (points or table.delimiter != ";"):
                raise ConfigError(
                    f'{table.at(at)}: numbers have commas as in "{commas}"; write a point in all '
                    "of them, or a comma in all and semicolons between columns"
                )
            if commas is word:
                row[place] = word.replace(",", ".")
    return table
