"""Opening a study that names Python files, without running them.

A cell's settings spell out the defaults of its parts, which only such a file knows. So a study
records them in its study.toml. For a study without that record they come from the finished cells.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from offbeat.core.registry import WHOLE_FILE_REFERENCE, parse_call
from offbeat.runtime.studies.lines import Table

CODE_PARTS_KEY = "code_parts"  # in study.toml: a part as given -> with all options, both as JSON

Call = tuple[str, list[Any], Table]  # name, positional arguments, keyword arguments


def make_part_key(part: str, given: object) -> str | None:
    """Return the key under which a part is recorded; None unless it is from a Python file."""
    if _read_call(given, part) is None:
        return None
    return json.dumps([part, given], sort_keys=True, default=str)


def infer_code_parts(study: Table, parts: Iterable[str], cells: Sequence[Table]) -> dict[str, str]:
    """Return the record that a study lacks, from the settings of its finished ``cells``."""
    tune = study.get("tune")
    sections = [study.get("experiment"), study.get("grid"), *_as_list(study.get("zip"))]
    sections.append(tune.get("grid") if isinstance(tune, dict) else None)
    record = {}
    for part in parts:
        values = (one.get(part) for one in sections if isinstance(one, dict))
        given = [item for value in values for item in _as_list(value)]
        calls = {make_part_key(part, item): _read_call(item, part) for item in given}
        stored = [cell[part] for cell in cells if isinstance(cell.get(part), dict)]
        for key, call in calls.items():
            if key is not None and call is not None:
                others = [other for other in calls.values() if other not in (None, call)]
                record[key] = json.dumps(_find_table(call, [*filter(None, others)], stored))
    return record


def _as_list(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _read_call(given: object, part: str) -> Call | None:
    """Return the name and arguments of a part, if it is from a Python file."""
    call: Call
    if isinstance(given, str) and ".py:" in given:
        call = parse_call(given, part)
    elif isinstance(given, Mapping):
        call = str(given.get("name")), [], {k: v for k, v in given.items() if k != "name"}
    else:
        return None
    return call if WHOLE_FILE_REFERENCE.fullmatch(call[0]) else None


def _find_table(call: Call, others: Sequence[Call], stored: Sequence[Table]) -> Table:
    """Return the stored table that fits ``call``, and no other call with as many arguments."""
    name, args, options = call
    rivals = [
        other for other in others if len(other[1]) + len(other[2]) >= len(args) + len(options)
    ]
    for table in stored:
        if _fits(call, table) and not any(_fits(rival, table) for rival in rivals):
            return table
    return {"name": name, "unfinished": repr(call)}


def _fits(call: Call, table: Table) -> bool:
    """Return whether ``table`` has the call's name, its keywords, and its arguments in order."""
    name, args, options = call
    if table.get("name") != name or any(table.get(key) != one for key, one in options.items()):
        return False
    values = iter(value for key, value in table.items() if key not in options)
    return all(argument in values for argument in args)
