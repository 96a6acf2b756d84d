"""Expands ranges of hosts such as gpu[01-03,07], as Slurm and pdsh write them."""

import re
from itertools import product

from offbeat.core.errors import ConfigError

RANGES = re.compile(r"\[(\d{1,18}(?:-\d{1,18})?(?:, ?\d{1,18}(?:-\d{1,18})?)*+)\]", re.ASCII)


def count_hosts(pattern: str, limit: int) -> int:
    """Return how many hosts ``pattern`` names, without expanding it.

    Raises:
        ConfigError: A range falls, or there are more than ``limit`` hosts.
    """
    count = 1
    for ranges in map(_parse_ranges, RANGES.findall(pattern)):
        count *= sum(len(numbers) for numbers, _ in ranges)
        if count > limit or not all(numbers for numbers, _ in ranges):
            raise ConfigError(f'"{pattern[:60]}" needs rising ranges of at most {limit} hosts.')
    return count


def expand_hosts(pattern: str) -> list[str]:
    """Return the hosts of a pattern that ``count_hosts`` has accepted.

    >>> expand_hosts("cn[08-10,12]")
    ['cn08', 'cn09', 'cn10', 'cn12']
    """
    parts = [[part] for part in RANGES.split(pattern)]
    parts[1::2] = [
        [f"{number:0{width}}" for numbers, width in _parse_ranges(text) for number in numbers]
        for (text,) in parts[1::2]
    ]
    return ["".join(pieces) for pieces in product(*parts)]


def _parse_ranges(text: str) -> list[tuple[range, int]]:
    """Return the numbers and the count of digits of each range in "08-10,12"."""
    ends = (part.strip().partition("-") for part in text.split(","))
    return [(range(int(first), int(last or first) + 1), len(first)) for first, _, last in ends]
