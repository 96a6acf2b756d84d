"""Lists the values of a configuration file, without its keys and comments."""

import json
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import yaml

# In the other formats, such as INI, Gin and Jsonnet:
COMMENT = re.compile(r"(?:^|\s)(?:#|;|//).*")
KEY = re.compile(r"""^\s*(?:\[.*\]\s*$|["']?[\w./@% -]+["']?\s*[:=])""")


def list_values(path: Path) -> set[str]:
    """Return the texts that a script gets if it loads the file."""
    text = path.read_text("utf-8-sig", "replace")
    try:
        if path.suffix == ".json":
            return set(_iterate_texts(json.loads(text), set()))
        if path.suffix in (".yaml", ".yml"):  # this loader builds no objects
            return set(_iterate_texts(list(yaml.load_all(text, yaml.BaseLoader)), set()))
        if path.suffix == ".toml":
            return set(_iterate_texts(tomllib.loads(text), set()))
    except yaml.YAMLError, ValueError:  # as with a template
        return _list_line_ends(text)
    return _list_line_ends(text)


def _list_line_ends(text: str) -> set[str]:
    return {KEY.sub("", COMMENT.sub("", line)).strip() for line in text.splitlines()}


def _iterate_texts(value: object, seen: set[int]) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list) and id(value) not in seen:  # YAML can repeat a part
        seen.add(id(value))
        for part in value.values() if isinstance(value, dict) else value:
            yield from _iterate_texts(part, seen)
