"""Reading TOML as editors save it, with errors that name the file."""

import tomllib
from pathlib import Path
from typing import Any

from offbeat.core.errors import ConfigError
from offbeat.core.limits import MAX_NESTING, check_nesting
from offbeat.core.tables import read_text

TOO_DEEP = f"its lists and tables exceed the limit of {MAX_NESTING} levels of nesting."


def load_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file in UTF-8, with or without a byte order mark, or in UTF-16 with one.

    Raises:
        ConfigError: The file cannot be read, is not TOML, or is nested too deeply.
    """
    text = read_text(path).replace("\r\n", "\n").replace("\r", "\n")
    try:
        table = tomllib.loads(text)
        check_nesting("", table)
    except RecursionError:
        raise ConfigError(f"{path}: {TOO_DEEP}") from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    except ValueError as error:  # also of an integer with thousands of digits
        raise ConfigError(f"{path}: is not TOML: {error}") from None
    return table
