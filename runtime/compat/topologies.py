"""The first release's reader of text tables."""

from pathlib import Path

from offbeat.core.errors import ConfigError


def table(path: str) -> list[tuple[int, list[str]]]:
    """Return the number and the fields of each line that has any.

    Commas and spaces separate fields, and ``#`` starts a comment.
    """
    try:
        lines = Path(path).expanduser().read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read ({error})") from None
    rows = []
    for number, line in enumerate(lines, start=1):
        if fields := line.partition("#")[0].replace(",", " ").split():
            rows.append((number, fields))
    return rows
