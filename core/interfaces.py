"""Chooses the network interface of the gloo connections that offbeat opens.

gloo knows only ``GLOO_SOCKET_IFNAME``, and otherwise binds to the host name's address. On a cluster
that is set up for NCCL alone, that may be a slow management network, or unreachable.
"""

import logging
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from ipaddress import ip_address
from pathlib import Path

import psutil

log = logging.getLogger("offbeat")

GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
USER_NCCL_FILE = "~/.nccl.conf"
SYSTEM_NCCL_FILE = "/etc/nccl.conf"


@contextmanager
def follow_nccl_interface() -> Iterator[None]:
    """Let the gloo groups that are made in the block use NCCL's interface, unless gloo has its own.

    ``new_group`` ignores options for gloo, so the variable is set, and restored afterwards. Use it
    only on the script's thread, which cannot make a group of its own meanwhile.
    """
    before = os.environ.get(GLOO_VARIABLE)
    if before or (name := find_nccl_interface()) is None:
        yield
        return
    os.environ[GLOO_VARIABLE] = name
    try:
        yield
    finally:
        if before is None:
            del os.environ[GLOO_VARIABLE]
        else:
            os.environ[GLOO_VARIABLE] = before


def find_interface(address: str) -> str:
    """Return the network interface of this computer that has an IP address; "" if none has."""
    owners = (
        name
        for name, addresses in psutil.net_if_addrs().items()
        if any(one.address == address for one in addresses)
    )
    return next(owners, "")


def find_nccl_interface() -> str | None:
    """Return the interface that ``NCCL_SOCKET_IFNAME`` selects here, if it is set and selects any.

    It is only the first that matches, because gloo needs equally many on all ranks.
    """
    if not (setting := _read_nccl_setting()):
        return None
    names = _list_interfaces()
    found = next((name for name in names if matches_nccl_setting(name, setting)), None)
    if found is None:
        _warn_of_no_match(setting, ", ".join(names))
    return found


def matches_nccl_setting(name: str, setting: str) -> bool:
    """Return whether NCCL may use an interface. ``^`` excludes a list, and ``=`` makes it exact.

    >>> [matches_nccl_setting("eth10", one) for one in ("ib,eth1", "=eth1", "^eth", "^=eth1")]
    [True, False, False, True]
    """
    listed = setting.removeprefix("^")
    entries = [entry.partition(":")[0] for entry in listed.removeprefix("=").split(",")]  # no port
    patterns = tuple(filter(None, entries))
    is_listed = name in patterns if listed.startswith("=") else name.startswith(patterns)
    return (is_listed or not patterns) != setting.startswith("^")


def _read_nccl_setting() -> str:
    """Return the variable's value, or else that in NCCL's configuration files."""
    if NCCL_VARIABLE in os.environ:
        return os.environ[NCCL_VARIABLE]
    for path in (os.environ.get("NCCL_CONF_FILE") or USER_NCCL_FILE, SYSTEM_NCCL_FILE):
        with suppress(OSError):
            text = Path(os.path.expanduser(path)).read_text(encoding="utf-8", errors="replace")
            for line in text.splitlines():
                key, _, value = line.partition("=")
                if key == NCCL_VARIABLE:
                    return value.strip()
    return ""


def _list_interfaces() -> list[str]:
    """Return those that are up and have an IP address, in the system's order.

    But one that may reach other machines comes first: ``^docker`` also matches the loopback device.
    """
    states, order = psutil.net_if_stats(), {}
    for name, entries in psutil.net_if_addrs().items():
        families = socket.AF_INET, socket.AF_INET6
        addresses = [ip_address(one.address) for one in entries if one.family in families]
        if addresses and (name not in states or states[name].isup):
            is_loopback = any(one.is_loopback for one in addresses)
            order[name] = all(one.is_link_local for one in addresses), is_loopback
    return sorted(order, key=order.__getitem__)


@cache
def _warn_of_no_match(setting: str, names: str) -> None:
    log.warning(
        "%s=%s matches none of this machine's interfaces (%s), so offbeat's gloo connections use "
        "the host name's address. Correct it, or set %s.",
        NCCL_VARIABLE,
        setting,
        names,
        GLOO_VARIABLE,
    )
