"""Reads quantities that are written with a unit, such as 20ms, 1Gbit/s and 7B."""

import re
from decimal import Decimal

from pydantic_core import PydanticCustomError

NUMBER = r"(?:\d+(?:\.\d+)?|\.\d+)(?:[eE][+-]?\d{1,3})?"
SECONDS = {"us": "1e-6", "µs": "1e-6", "ms": "1e-3", "s": "1", "min": "60", "h": "3600"}
DURATION = rf"({NUMBER}) ?({'|'.join(SECONDS)})"
# "mb/s" is left out, because people write it for both bits and bytes.
BITS = r"(?i:bits?(?:/s)?)|bps|(?<=[KMGT])b/s"
BANDWIDTH = rf"({NUMBER}) ?(?:([kKmMgGtT])(i)?)?(?:({BITS})|B/s|Bps)"
COUNT = re.compile(r"(\d[\d_]*(?:\.\d+)?(?:e\+?\d\d?)?) ?([kmbt]?)", re.IGNORECASE)


def read_count[T](given: str | float | T) -> int | T:
    """Return the count in a text or a float, and any other type of value unchanged.

    >>> read_count("1.5B"), read_count(82e6)
    (1500000000, 82000000)
    """
    if isinstance(given, float) and given.is_integer():
        return int(given)
    if not isinstance(given, str | float):
        return given
    if (match := COUNT.fullmatch(str(given).strip())) is None or isinstance(given, float):
        raise PydanticCustomError("unit", "Input should be a whole number, or like 125M or 7B")
    return round(float(match[1].replace("_", "")) * 1000 ** " kmbt".index(match[2].lower() or " "))


def read_seconds[T](given: str | T) -> float | T:
    """Return the seconds of a text with a unit, and any other type of value unchanged.

    >>> read_seconds("20ms")
    0.02
    """
    if not isinstance(given, str):
        return given
    if (match := re.fullmatch(DURATION, given.strip())) is None:
        raise PydanticCustomError("unit", "Input should be a valid number of seconds, or like 20ms")
    return float(Decimal(match[1]) * Decimal(SECONDS[match[2]]))


def read_bandwidth[T](given: str | T) -> float | T:
    """Return the bytes per second of a text with a unit, and any other type of value unchanged.

    >>> read_bandwidth("1Gbit/s"), read_bandwidth("2 MiB/s")
    (125000000.0, 2097152.0)
    """
    if not isinstance(given, str):
        return given
    if (match := re.fullmatch(BANDWIDTH, given.strip())) is None:
        raise PydanticCustomError(
            "unit", "Input should be a valid number of bytes per second, or like 1Gbit/s or 125MB/s"
        )
    number, prefix, binary, bits = match.groups()
    power = " kmgt".index((prefix or " ").lower())
    return float(Decimal(number) * (1024 if binary else 1000) ** power / (8 if bits else 1))


def quote_quantities(spec: str) -> str:
    """Put quotes around the arguments of a spec string that have a unit, so that it parses.

    >>> quote_quantities("direct(latency_s=[1ms, '2ms'])")
    "direct(latency_s=['1ms', '2ms'])"
    """
    argument = rf"""'[^']*'|"[^"]*"|(?<=[=(\[,:\s])({DURATION}|{BANDWIDTH})(?=\s*[,)\]}}])"""
    return re.sub(argument, lambda match: repr(match[1]) if match[1] else match[0], spec)
