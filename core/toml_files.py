"""Reading TOML as editors save it, with errors that name the file."""

import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_NESTING, TOO_DEEP, check_nesting
from offbeat.core.text_files import read_text

TEXT_OR_COMMENT = re.compile(
    r'''"""(?:[^\\]|\\.)*?"{3,5}|'{3}.*?'{3,5}|"(?:[^"\\\n]|\\.)*+"?|'[^'\n]*+'|#[^\n]*''',
    re.DOTALL,
)
DEEP_KEY = re.compile(rf"(?:\.[ \t]*+[\w-]++[ \t]*+){{{MAX_NESTING}}}")


def parse_toml(text: str, setting: str = "") -> dict[str, Any]:
    """Parse TOML whose nesting is limited; error messages begin with ``setting``.

    Raises:
        ConfigError: It is nested too deeply.
        ValueError: It is not TOML.
    """
    too_deep = ConfigError(f"{setting}: {TOO_DEEP}" if setting else TOO_DEEP)
    # The time and memory that tomllib needs grow with the square of a dotted key's length.
    if DEEP_KEY.search(TEXT_OR_COMMENT.sub("x", text)):
        raise too_deep
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    check_nesting(setting, table)
    return table


def load_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        ConfigError: The file cannot be read, is not TOML, or is nested too deeply.
    """
    text = read_text(path)
    try:
        return parse_toml(text)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    except ValueError as error:  # also of an integer with thousands of digits
        raise ConfigError(f"{path}: is not TOML: {error}{_name_character(text, error)}") from None


def _name_character(text: str, error: ValueError) -> str:
    """Name the character at the error's position if it only looks like TOML, else return "".

    Text that was copied from a web page often has no-break spaces or typographic quotes.
    """
    position = re.search(r"at line (\d+), column (\d+)", str(error))
    if position is None:
        return ""
    line, column = map(int, position.groups())
    character = text.split("\n")[line - 1][column - 1 : column]
    if character.isascii() or character.isalnum():
        return ""
    name = unicodedata.name(character, "character").lower()
    return f". There is a {name} (U+{ord(character):04X}); use a plain space or quote instead."
