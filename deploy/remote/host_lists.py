"""Reads ``--hosts``: a list, offbeat's host file, or a host file of DeepSpeed or MPI."""

import ipaddress
import os
import re
from collections import Counter
from functools import cache
from pathlib import Path

from offbeat.core.errors import ConfigError
from offbeat.core.host_ranges import count_hosts, expand_hosts
from offbeat.core.limits import check_limit
from offbeat.core.tables import SUMMARY, find_named_header, parse_integer, read_table
from offbeat.core.text_files import read_text
from offbeat.runtime.network.hosts import (
    ADDRESS,
    MAX_HOSTS,
    MAX_NAME_LENGTH,
    MAX_SLOTS,
    Hosts,
    read_hosts,
)

LOCALHOST = "localhost"
MAX_SLOTS_AFTER_COLON = 16  # a larger number is probably meant as a port
FILE_NAME = re.compile(r".*/.*|.*\.(toml|txt|csv|cfg|list|ya?ml|json)|(host|machine)(s|_?file)")
ENTRY = re.compile(r"(?:\[[^\[\]]*+\]|[^\s,;])+")
COLUMNS = {
    "host": (
        *("host", "hosts", "hostname", "hostnames", "host name", "name"),
        *("node", "nodes", "machine", "machines", "address", "ip", "ip address"),
    ),
    "slots": ("slots", "gpus"),
    "user": ("user", "username", "login"),
}
USER = r"[A-Za-z0-9_][A-Za-z0-9_.@-]*"
EXAMPLE = 'Write gpu1,user@gpu2 or, in a file, a line such as "gpu1 slots=4" for each host.'

Slots = dict[str, int]  # the number of processes for each ssh destination, in the user's order


def read_host_list(text: str, processes: int = 1) -> Hosts | Slots:
    """Return the machines of ``--hosts``. An entry without slots has so many ``processes``.

    >>> read_host_list("gpu[1-2]:4, localhost, localhost")
    {'gpu1': 4, 'gpu2': 4, 'localhost': 2}

    Raises:
        ConfigError: It is invalid or ambiguous.
    """
    path = os.path.expanduser(text)
    is_file = os.path.exists(path) and not os.path.isdir(path)
    if is_file:
        text = read_text(path)
        if path.endswith(".toml") or re.search(r"^\s*(\[\[|hosts\s*=)", text, re.MULTILINE):
            return read_hosts(Path(path))
    elif FILE_NAME.fullmatch(text) and "://" not in text:
        raise ConfigError(f"--hosts: there is no file {text}. {EXAMPLE}")
    slots: Counter[str] = Counter()
    parse_line = cache(_parse_line)  # a file may repeat a line for each slot
    for number, line in _list_lines(path, text) if is_file else enumerate(text.splitlines(), 1):
        try:
            entries = parse_line(line)
            if is_file and len({_is_address(host) for host, _ in entries}) > 1:
                raise ConfigError("a name and an address may be one host. Put one host on a line.")
            for destination, count in entries:
                slots[destination] += count or processes
                check_limit(destination, slots[destination], MAX_SLOTS, "slots")
            check_limit("the list", len(slots), MAX_HOSTS, "hosts")
        except ConfigError as error:
            place = f"{path}, line {number}: " if is_file else ""
            raise ConfigError(f"--hosts: {place}{error}") from None
    if not slots:
        raise ConfigError(f"--hosts needs 1 to {MAX_HOSTS} hosts, not 0. {EXAMPLE}")
    for destination, count in slots.items():
        if count % processes:
            raise ConfigError(
                f"--hosts: {destination} has {count} slots. Use a multiple of --nproc-per-node "
                f"({processes})."
            )
    return dict(slots)


def _list_lines(path: str, text: str) -> list[tuple[int, str]]:
    """Return a file's numbered lines. The rows below a header become lines as MPI writes them."""
    if find_named_header(text, COLUMNS) is None and not _has_further_column(text):
        lines = enumerate(text.splitlines(), 1)
        filled = [(at, line) for at, line in lines if line.partition("#")[0].strip(' \t,;"')]
        has_header = len(filled) > 1 and filled[0][1].strip(' \t,;"').casefold() in COLUMNS["host"]
        return filled[1:] if has_header else filled
    expected = "a table of hosts has the columns host, and optionally slots and user"
    table = read_table(path, COLUMNS, text, "host").named(COLUMNS, expected)
    converted = []
    for at, cells in enumerate(table.rows):
        row = dict(zip(table.header, cells, strict=True))
        host, user, slots = (row.get(role, "") for role in ("host", "user", "slots"))
        if not ENTRY.fullmatch(host) or SUMMARY.fullmatch(host):
            raise ConfigError(f"{table.at(at)} does not name one host; {expected}")
        line = f"{user}@{host}" if user else host
        if "slots" in row:
            if (count := parse_integer(slots) or 0) < 1:
                raise ConfigError(
                    f'{table.at(at)}: its slots "{slots}" must be a whole number from 1.'
                )
            line += f" slots={count}"
        converted.append((table.lines[at], line))
    return converted


def _has_further_column(text: str) -> bool:
    """Return whether a heading of hosts stands beside another. A comment may have such words."""
    return find_named_header(re.sub(r"(?m)#.*", "", text), COLUMNS, "host") is not None


def _parse_line(line: str) -> list[tuple[str, int]]:
    """Return a line's destinations with their slots, which are 0 where it gives none."""
    entries: list[tuple[str, dict[str, int]]] = []
    for word in ENTRY.findall("=".join(map(str.strip, line.partition("#")[0].split("=")))):
        key, equals, value = word.lower().replace("-", "_").partition("=")
        if not equals:
            entries.append(_split_slots(word.strip("\"'")))
        elif key not in ("slots", "max_slots") or not entries or key in entries[-1][1]:
            raise ConfigError(f'"{word}" is not expected here. {EXAMPLE}')
        elif not re.fullmatch(r"0*[1-9][0-9]{0,8}", value):
            raise ConfigError(f'"{word}" needs a whole number from 1, as in slots=4.')
        elif not all(options for _, options in entries[:-1]):
            raise ConfigError(f'"{word}" follows several hosts. Give each its own slots.')
        else:
            entries[-1][1][key] = int(value)
    count = sum(count_hosts(pattern, MAX_HOSTS) for pattern, _ in entries)
    check_limit("the list", count, MAX_HOSTS, "hosts")
    return [
        (_parse_destination(name), options.get("slots", options.get("max_slots", 0)))
        for pattern, options in entries
        for name in expand_hosts(pattern)
    ]


def _split_slots(word: str) -> tuple[str, dict[str, int]]:
    """Split host:4, as MPI and Horovod write it."""
    if not (match := re.fullmatch(r"([^:]+|.*\]):([0-9]{1,9})", word)):
        return word, {}
    host, count = match[1], int(match[2])
    if not 1 <= count <= MAX_SLOTS_AFTER_COLON:
        raise ConfigError(
            f'"{word}": a colon is followed by 1 to {MAX_SLOTS_AFTER_COLON} slots. For more, write '
            f"\"{host} slots=32\". Set ssh's port in ~/.ssh/config, and offbeat's in hosts.toml."
        )
    return host, {"slots": count}


def _parse_destination(word: str) -> str:
    user, at, host = word.rpartition("@")
    try:
        host = str(ipaddress.ip_address(host.removeprefix("[").removesuffix("]")))
        is_valid = "%" not in host
    except ValueError:
        host = host.removesuffix(".")
        is_valid = bool(re.fullmatch(rf"(?![\d.]+$){ADDRESS}", host))
    if not is_valid or (at and not re.fullmatch(USER, user)):
        raise ConfigError(f"{word!a} is not a host name or an address. {EXAMPLE}")
    return LOCALHOST if not at and is_loopback(host) else f"{user}{at}{host}"


def _is_address(destination: str) -> bool:
    return bool(re.fullmatch(r"[\d.]+|.*:.*", destination.rpartition("@")[2]))


def is_loopback(address: str) -> bool:
    """Return whether a host name or an address always means the machine that uses it."""
    return bool(re.fullmatch(r"localhost|127(\.\d+){3}|::1", address.lower()))


def name_hosts(destinations: list[str]) -> list[str]:
    """Return a valid and distinct name for each destination.

    >>> name_hosts(["ops@GPU_1.example.org", "10.0.0.2", "a.paris", "a.tokyo"])
    ['gpu-1', 'host-10-0-0-2', 'a-paris', 'a-tokyo']
    """

    def make_name(text: str) -> str:
        name = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
        name = name if name[:1].isalpha() else f"host-{name}"
        return name[:MAX_NAME_LENGTH].rstrip("-")

    hosts = [destination.rpartition("@")[2] for destination in destinations]
    short = [make_name(host if host[0].isdigit() else host.partition(".")[0]) for host in hosts]
    names = [
        name if short.count(name) == 1 else make_name(destination)
        for name, destination in zip(short, destinations, strict=True)
    ]
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise ConfigError(
            f'--hosts: two hosts would be called "{repeated[0]}". If they are one, spell it the '
            "same. Otherwise name them in hosts.toml."
        )
    return names
