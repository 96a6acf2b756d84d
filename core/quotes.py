"""Tells a stray quotation mark in a text table from a quoted cell with line breaks.

A ditto mark opens a quoted cell, which ends at the next quotation mark. That is valid CSV, so no
parser complains, and the rows in between become the text of one cell.
"""

import re
from pathlib import Path

from offbeat.core import input_rules
from offbeat.core.errors import ConfigError

CLOSED_CELL = r'"(?:[^"\n]++|"")*+"'
NUMERIC = re.compile(r"[+-]?[.,]?\d[\d.,eE+-]*")


def check_quotes(path: str | Path, text: str, delimiter: str, header_line: int = 1) -> None:
    """Raise ConfigError if a quotation mark in or below the header is likely to swallow rows.

    Among many cells with line breaks, a few look like rows by chance. So in a file that has real
    ones, only a mark that stands alone in its cell counts as stray.
    """
    if input_rules.is_lenient():
        return
    text = "\n" * (header_line - 1) + text.split("\n", header_line - 1)[-1]
    separators = " \t" if delimiter == " " else delimiter
    cell = re.compile(rf'(?<![^\n{separators}]) *+("(?:[^"]++|"")*+)(" *+)?')
    suspects, has_real_ones = [], False
    for found in cell.finditer(text):
        if "\n" not in found[1] and found[2]:
            continue
        start = text.rfind("\n", 0, found.start()) + 1
        rest = text[found.end() : text.find("\n", found.end()) % (len(text) + 1)]
        if not found[2] or rest[:1] not in delimiter or delimiter == " ":
            raise _describe_stray_mark(path, text, start)
        if start < header_line:  # a heading such as "weight\n(kg)"
            continue
        column = re.sub(CLOSED_CELL, "", text[start : found.start()]).count(delimiter)
        lines = (text[start : found.end()] + rest).split("\n")
        if not _are_rows(lines, delimiter, column):
            has_real_ones = True
        elif found[1][1:].lstrip(" ")[0] in (delimiter, "\n"):
            raise _describe_stray_mark(path, text, start)
        else:
            suspects.append(start)
    if suspects and not has_real_ones:
        raise _describe_stray_mark(path, text, suspects[0])


def _are_rows(lines: list[str], delimiter: str, column: int) -> bool:
    """Return whether lines have like cells, apart from the ``column`` in which a quote opens."""
    first = lines[0].split(delimiter)
    others = [line.split(delimiter) for line in lines[1:] if line.strip(f' {delimiter}"')]
    is_spaced = any(cell.startswith(" ") for cell in first[1 : column + 1])

    def is_like_first(cells: list[str]) -> bool:
        lacks_last_cell = len(cells) == column == len(first) - 1
        if len(cells) < 2 or not (len(cells) == len(first) or lacks_last_cell):
            return False
        if not is_spaced and cells[1].startswith(" "):  # a comma of a sentence
            return False
        pairs = enumerate(zip(first, cells, strict=False))
        filled = [(a.strip(), b.strip()) for at, (a, b) in pairs if at != column and a and b]
        return all(bool(NUMERIC.fullmatch(a)) == bool(NUMERIC.fullmatch(b)) for a, b in filled)

    return bool(others) and all(map(is_like_first, others))


def _describe_stray_mark(path: str | Path, text: str, start: int) -> ConfigError:
    number, line = text.count("\n", 0, start) + 1, text[start : start + 40].partition("\n")[0]
    return ConfigError(
        f"{path} line {number}: a cell of {line!r} lacks its closing quote, so the rows below it "
        'would become its text. Remove the quotation mark, or write """" for a cell with only that.'
    )
